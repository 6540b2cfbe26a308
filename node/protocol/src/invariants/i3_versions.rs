//! I3: along a log, versions rise by one and epochs never fall. A log position is never used for two different records.
//!
//! This file also checks that each epoch begins with its epoch-start record, and that a replica's list of epoch starts
//! matches its log. Divergence points are computed from that list.
//!
//! # Why it holds
//!
//! Only an epoch's primary assigns log positions, and there is only one (I1). It appends the epoch start to its log,
//! and counts on from there. After a restart it may have lost the last positions that it assigned. So it assigns no
//! more in that epoch, and requests a new one.

use super::{Branches, Checked, ReplicaShadow, Violation};
use crate::record::{EncodedRecord, Record};
use crate::store::Stored;
use understudy_proto::{Epoch, LogPosition, ProcessId, ReplicaId, ShardId};

fn violation(what: String) -> Checked {
    Err(Violation::new("I3", what))
}

/// Checks a record when its batch is formed, because a record that a crash destroyed has still used up its position.
pub(super) fn position_is_used_once(
    branches: &mut Branches,
    shard: ShardId,
    replica: ReplicaId,
    record: &EncodedRecord,
) -> Checked {
    if branches.insert(shard, record)? {
        return Ok(());
    }
    let position = record.position;
    violation(format!(
        "shard {shard} at {replica}: {position} is used for a second attempt"
    ))
}

/// Checks that `record` directly continues a log that ends at `last`.
pub(super) fn check_next(
    replica: ReplicaId,
    shard: ShardId,
    last: LogPosition,
    record: &Record,
) -> Checked {
    let position = record.position;
    let at = format!("shard {shard} at {replica}");
    if record.previous != last {
        let previous = record.previous;
        return violation(format!(
            "{at}: {position} follows {previous}, the log ends with {last}"
        ));
    }
    if position.version != last.version.next() || position.epoch < last.epoch {
        return violation(format!("{at}: {position} after {last}"));
    }
    if record.is_epoch_start() != (position.epoch > last.epoch) {
        return violation(format!(
            "{at}: {position} after {last}, and an epoch begins with its start"
        ));
    }
    Ok(())
}

/// Checks that the replica's list of epoch starts matches its log.
pub(super) fn check_epoch_starts(
    replica: ReplicaId,
    shard: ShardId,
    shadow: &ReplicaShadow,
    branches: &Branches,
) -> Checked {
    let Some(meta) = &shadow.meta else {
        return Ok(());
    };
    let mut expected = Vec::new();
    let mut epoch = Epoch::ZERO;
    for position in &shadow.path {
        if position.epoch > epoch {
            epoch = position.epoch;
            expected.push(*position);
        }
    }
    assert!(expected.iter().all(|p| branches.get(shard, *p).is_some()));
    if meta.live.epoch_starts != expected {
        let have = &meta.live.epoch_starts;
        return violation(format!(
            "shard {shard} at {replica}: epoch starts {have:?} are kept, the log has {expected:?}"
        ));
    }
    Ok(())
}

/// Checks that a primary responds only once its epoch has a durable record. Otherwise (epoch, version) would not order
/// the branches.
pub(super) fn responding_epoch_has_a_record(
    process: ProcessId,
    shard: ShardId,
    serving: Option<Epoch>,
    position: LogPosition,
) -> Checked {
    match serving {
        Some(epoch) if position.epoch != epoch => violation(format!(
            "shard {shard}: {process} answers in epoch {epoch}, its log ends with {position}"
        )),
        _ => Ok(()),
    }
}

/// Checks that the log on disk is a suffix, without gaps, of the log in the shadow (the checker's model of the
/// replica).
pub(super) fn check_log(
    replica: ReplicaId,
    shard: ShardId,
    shadow: &ReplicaShadow,
    stored: &dyn Stored,
) -> Checked {
    let base = shadow
        .meta
        .as_ref()
        .map_or(LogPosition::ZERO, |meta| meta.live.base);
    let records = stored
        .records(shard, shadow.generation(), base.version.next(), usize::MAX)
        .map_err(|error| Violation::new("I3", format!("shard {shard} at {replica}: {error}")))?;
    let expected = &shadow.path[(base.version.0 as usize).min(shadow.path.len())..];
    if !records
        .iter()
        .map(|r| r.position)
        .eq(expected.iter().copied())
    {
        let (have, needed) = (records.len(), expected.len());
        return violation(format!(
            "shard {shard} at {replica}: {have} records after {base} are on disk, {needed} should be"
        ));
    }
    Ok(())
}
