//! The conditions that I7 (no acknowledged write is lost) places on promotable replicas. They are checked as soon as a
//! replica becomes promotable, so a loss is detected when it becomes possible.
//!
//! A *shadow* is the checker's model of a replica's disk. A log's *base* is the last position that was trimmed from it.

use super::i7_acknowledged::ReplicaShadows;
use super::{Checked, ReplicaShadow, Row, Violation};
use crate::shard::effect::WriteResponse;
use crate::store::{Batch, StoreChange};
use understudy_proto::{Epoch, LogPosition, ProcessId, ReplicaId, ShardId};

/// A replica whose log has not grown for this long may be left behind. This is ten of the shortest heartbeat intervals.
const LEFT_BEHIND_US: u64 = 500_000;

/// Checks a response's count of the secondaries that have the write. Only promotable replicas count: the secondaries in
/// the row that the primary knows. One that has left the newest row had the write, but may have been deleted since.
pub(super) fn counted_replicas_have_it(
    shard: ShardId,
    response: &WriteResponse,
    secondaries: &[ReplicaId],
    row: &Row,
    copies: &ReplicaShadows,
) -> Checked {
    let has_write = |replica: &&ReplicaId| {
        let shadow = copies.get(&(shard, **replica));
        let left = !row.secondaries.contains(replica);
        left || shadow.is_some_and(|shadow| shadow.holds(response.pair))
    };
    let count = secondaries.iter().filter(has_write).count();
    if count >= response.copies_durable as usize {
        return Ok(());
    }
    let (position, claimed) = (response.pair, response.copies_durable);
    let what = format!(
        "shard {shard}: {position} is said to be on {claimed} secondaries, and {count} have it"
    );
    Err(Violation::new("I7", what))
}

/// Checks that after a clean shutdown of all nodes, any replica can be promoted without orphaning an acknowledged
/// write.
pub(super) fn all_replicas_have(
    shard: ShardId,
    newest: LogPosition,
    row: &Row,
    replicas: &ReplicaShadows,
    knows_epoch: impl Fn(ReplicaId, Epoch) -> bool,
) -> Checked {
    let has_newest = |replica: &ReplicaId| {
        let shadow = replicas.get(&(shard, *replica));
        shadow.is_some_and(|shadow| shadow.holds(newest))
    };
    let primary = row.primary.map(ProcessId::copy);
    let all = row.secondaries.iter().copied().chain(primary);
    let all = all.filter(|replica| knows_epoch(*replica, newest.epoch));
    // A write that an earlier failover orphaned is at a different position in all logs, or in none.
    let (have, lack): (Vec<ReplicaId>, Vec<ReplicaId>) = all.partition(has_newest);
    let Some(replica) = lack.first().filter(|_| !have.is_empty()) else {
        return Ok(());
    };
    let what =
        format!("shard {shard}: all nodes stopped, and {replica} lacks the acknowledged {newest}");
    Err(Violation::new("I7", what))
}

/// Checks that a primary trims only records that every secondary in the managers' newest row has. A secondary that
/// lacks one could be promoted, and the old primary could then no longer undo the record.
pub(super) fn check_trim(
    replica: ReplicaId,
    batch: &Batch,
    row: &Row,
    replicas: &ReplicaShadows,
) -> Checked {
    let [StoreChange::TrimLog { .. }, StoreChange::PutMeta(meta)] = &batch.changes[..] else {
        return Ok(());
    };
    if row.primary.map(ProcessId::copy) != Some(replica) {
        return Ok(());
    }
    all_have(
        batch.shard,
        row.secondaries.iter(),
        meta.live.base,
        replicas,
    )
}

/// Checks that a new secondary has all records that its primary has trimmed.
pub(super) fn check_new_secondaries(
    shard: ShardId,
    old: Option<&Row>,
    row: &Row,
    replicas: &ReplicaShadows,
) -> Checked {
    let Some(old) = old.filter(|old| old.epoch == row.epoch && old.primary == row.primary) else {
        return Ok(());
    };
    let primary = row.primary.and_then(|it| replicas.get(&(shard, it.copy())));
    let base = primary.map_or(LogPosition::ZERO, ReplicaShadow::base);
    let entering = row.secondaries.difference(&old.secondaries);
    all_have(shard, entering, base, replicas)
}

fn all_have<'a>(
    shard: ShardId,
    mut secondaries: impl Iterator<Item = &'a ReplicaId>,
    base: LogPosition,
    replicas: &ReplicaShadows,
) -> Checked {
    let has_base = |replica: &ReplicaId| {
        replicas
            .get(&(shard, *replica))
            .is_some_and(|it| it.holds(base))
    };
    let Some(replica) = secondaries.find(|replica| base != LogPosition::ZERO && !has_base(replica))
    else {
        return Ok(());
    };
    let what = format!(
        "shard {shard}: {replica} may be promoted, and lacks {base}, which its primary trims"
    );
    Err(Violation::new("I7", what))
}

/// Checks that the secondaries have the base of a primary whose log starts late, because it came from a snapshot.
/// Stalled secondaries are exempt, because nothing waited for them. So are forced promotions, where the operator
/// accepts the risk.
pub(super) fn check_base(
    shard: ShardId,
    row: &Row,
    replicas: &ReplicaShadows,
    now_us: u64,
) -> Checked {
    let Some(primary) = row.primary.map(ProcessId::copy) else {
        return Ok(());
    };
    let base = replicas.get(&(shard, primary)).map(ReplicaShadow::base);
    let Some(base) = base.filter(|base| *base != LogPosition::ZERO) else {
        return Ok(());
    };
    if row.in_sync.is_some() || row.forced.is_some() {
        return Ok(());
    }
    for replica in &row.secondaries {
        let shadow = replicas.get(&(shard, *replica));
        // A replica that never had any record is left behind too.
        let lacks = |shadow: &&ReplicaShadow| {
            !shadow.holds(base) && now_us < shadow.advanced_us + LEFT_BEHIND_US
        };
        if let Some(shadow) = shadow.filter(lacks) {
            let at = shadow.position();
            let what = format!(
                "shard {shard}: {replica} may be promoted with {at}, and the log of the primary {primary} begins after {base}"
            );
            return Err(Violation::new("I7", what));
        }
    }
    Ok(())
}
