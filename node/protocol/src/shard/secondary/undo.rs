//! Undoes a follower's unreplicated tail after a failover: removes the records after the divergence point, newest
//! first, a few at a time.

use super::subscription::{Phase, Subscription};
use crate::shard::effect::{Context, Effect};
use crate::shard::local::{LocalReplica, Salvage};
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
    subscription: &mut Subscription,
    undo: &mut Undo,
    local: &mut LocalReplica,
    context: &Context<'_>,
    out: &mut Vec<Effect>,
) -> Result<(), StoreError> {
    let Phase::Undoing { to, then_rebuild } = subscription.phase() else {
        return Ok(());
    };
    if !local.is_flushed() || context.pace.is_writer_full() {
        return Ok(());
    }
    let salvage = &mut undo.salvage;
    if local.position().version > to.version && !local.cannot_undo() {
        if undo_round(local, context, to, &mut undo.checked_from, out)? {
            return Ok(());
        }
        salvage.get_or_insert_with(|| Salvage::new(to, local.base()));
        subscription.start_undo(to, true);
    }
    while let Some(pending) = salvage {
        if !local.is_flushed() {
            return Ok(());
        }
        if local.salvage(context, pending, out)? {
            *salvage = None;
        }
    }
    assert!(
        local.position() == to || local.cannot_undo(),
        "{}: the undo must end at the divergence point",
        local.shard()
    );
    if then_rebuild || local.cannot_undo() {
        let batch = local.begin_snapshot(out);
        subscription.on_staged(batch, context.now);
    } else {
        subscription.subscribe(local, context, out);
    }
    Ok(())
}

/// Undoes one round of records, which ends early if they or their objects are large. Returns false if a record is unreadable.
fn undo_round(
    local: &mut LocalReplica,
    context: &Context<'_>,
    to: LogPosition,
    checked_from: &mut Option<Version>,
    out: &mut Vec<Effect>,
) -> Result<bool, StoreError> {
    let last = local.position().version.0;
    let first = match checked_from.filter(|first| first.0 <= last) {
        Some(first) => first.0,
        None => {
            let first = last
                .saturating_sub(RECORDS_PER_ROUND as u64 - 1)
                .max(to.version.0 + 1);
            if !local.check_undo_from(context, Version(first))? {
                return Ok(false);
            }
            *checked_from = Some(Version(first));
            first
        }
    };
    let mut bytes = 0;
    for version in (first..=last).rev() {
        bytes += local.undo(context, Version(version), out)?;
        if bytes >= local.settings().steps.object_bytes {
            break;
        }
    }
    Ok(true)
}
