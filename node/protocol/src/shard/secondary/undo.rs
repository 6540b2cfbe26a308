//! Undoes a follower's unreplicated tail after a failover: removes the records after the divergence point, newest
//! first, a few at a time.

use super::subscription::{Phase, Subscription};
use crate::shard::local::{LocalReplica, Salvage};
use crate::shard::step::Step;
use crate::store::StoreError;
use understudy_proto::{LogPosition, Version};

/// The most records that are undone before waiting for the disk.
const RECORDS_PER_ROUND: usize = 256;

/// The progress of an undo.
#[derive(Debug, Default)]
pub struct Undo {
    /// The salvage of the diverged records that the undo cannot save before the rebuild.
    salvage: Option<Salvage>,
    /// The version from which on all records were found readable.
    checked_from: Option<Version>,
}

/// Starts an undo back to the divergence point.
pub fn begin(
    subscription: &mut Subscription,
    local: &LocalReplica,
    diverged_at: LogPosition,
    rebuild: bool,
) -> Undo {
    let base = local.base();
    let to = diverged_at.max(base);
    let can_undo = !local.cannot_undo() || local.position() == to;
    let after = match local.may_have_acked_after(diverged_at) {
        true => diverged_at,
        false => to,
    };
    subscription.start_undo(to, rebuild || base > diverged_at || !can_undo);
    Undo {
        salvage: (base > after || !can_undo).then(|| Salvage::new(after, base)),
        checked_from: None,
    }
}

/// Undoes the next records once all emitted batches are durable. When the undo is complete, resubscribes or starts a
/// snapshot.
pub fn advance(
    step: &mut Step<'_>,
    subscription: &mut Subscription,
    undo: &mut Undo,
) -> Result<(), StoreError> {
    let Phase::Undoing { to, then_rebuild } = subscription.phase() else {
        return Ok(());
    };
    if !step.local.is_flushed() || step.pace.is_writer_full() {
        return Ok(());
    }
    let salvage = &mut undo.salvage;
    if step.local.position().version > to.version && !step.local.cannot_undo() {
        if undo_round(step, to, &mut undo.checked_from)? {
            return Ok(());
        }
        salvage.get_or_insert_with(|| Salvage::new(to, step.local.base()));
        subscription.start_undo(to, true);
    }
    while let Some(pending) = salvage {
        if !step.local.is_flushed() {
            return Ok(());
        }
        if step.local.salvage(step.context, pending, step.out)? {
            *salvage = None;
        }
    }
    assert!(
        step.local.position() == to || step.local.cannot_undo(),
        "{}: the undo must end at the divergence point",
        step.shard()
    );
    if then_rebuild || step.local.cannot_undo() {
        let batch = step.local.begin_snapshot(step.out);
        subscription.on_staged(batch, step.now);
    } else {
        subscription.subscribe(step);
    }
    Ok(())
}

/// Undoes one round of records, which ends early if they or their objects are large. Returns false if a record is unreadable.
fn undo_round(
    step: &mut Step<'_>,
    to: LogPosition,
    checked_from: &mut Option<Version>,
) -> Result<bool, StoreError> {
    let last = step.local.position().version.0;
    let first = match checked_from.filter(|first| first.0 <= last) {
        Some(first) => first.0,
        None => {
            let first = last
                .saturating_sub(RECORDS_PER_ROUND as u64 - 1)
                .max(to.version.0 + 1);
            if !step.local.check_undo_from(step.context, Version(first))? {
                return Ok(false);
            }
            *checked_from = Some(Version(first));
            first
        }
    };
    let mut bytes = 0;
    for version in (first..=last).rev() {
        bytes += step.local.undo(step.context, Version(version), step.out)?;
        if bytes >= step.local.settings().steps.object_bytes {
            break;
        }
    }
    Ok(true)
}
