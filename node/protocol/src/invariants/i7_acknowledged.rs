//! I7 (lazy): an acknowledged write is in the primary's log, in an orphan log, in a conflict, or on a store that an
//! open cut lists.
//!
//! A *shadow* is the checker's model of a replica's disk. A *computed* request calls a function, which returns the
//! operations. A snapshot is *staged* beside the replica's live contents until it is complete.
//!
//! The write need not be at the log position with which it was acknowledged. It counts as kept if its request id
//! appears with the same outcome and the same operations, or if a conflict contains it. The operations matter because
//! two attempts of a computed request can differ in nothing else. A lost store keeps its shadow, but counts only while
//! an open cut lists it. `i7_secondaries.rs` checks that every promotable replica has the records that are kept nowhere
//! else. A discard record counts as a conflict, and `i7_acknowledged/discarded.rs` checks that the policy allows it.
//!
//! An acknowledged write of an in_sync epoch must be in the primary's log (I6). If a forced promotion orphaned it, the
//! rules for lazy shards apply.
//!
//! # Why it holds
//!
//! An acknowledged write of a lazy shard is on the primary's disk. It could be lost when it leaves that log, or when
//! another replica is promoted:
//!
//! 1. The *candidates* are the secondaries in the managers' newest row. The primary may not know that row. But within
//!    an epoch a replica becomes a secondary only at the primary's request, at exactly the revision that the primary
//!    knows. So every candidate is either a secondary in the primary's row or was requested on top of it, and the
//!    primary counts both (`shard/primary/tracker.rs`).
//! 2. The primary trims only records that every candidate has on disk, in its live contents. Staged contents may be
//!    discarded, and do not count. The primary requests a new secondary only while its log has everything that the
//!    replica lacks, and counts the replica from before the request. The other replicas trim as far as the primary did.
//! 3. So the promoted replica, a candidate, lacks nothing that was trimmed anywhere. Whatever it lacks is after the
//!    divergence point, in other replicas' logs. It is the most advanced of the sealed replicas (I14), and all unsealed
//!    ones are in the open cut. A sealed replica can be on another branch only if a cut lists the promoted replica, and
//!    then the new cut lists the sealed one too.
//! 4. While a cut is open, no replica trims the records after it, and resubmission loses nothing
//!    (`shard/local/orphans.rs`, `shard/primary/reconcile.rs`).
//!
//! A secondary that counts towards the durability level `copies` has the record and the start of the responding epoch.
//! So in the next failover only a replica with the same log can be more advanced, and that one has the record too.

mod discarded;

pub(super) use discarded::check_discard;

use super::{Branches, Checked, ReplicaShadow, Row, Violation};
use crate::dedup::DedupEntry;
use crate::outcome::Outcome;
use crate::record::conflict::{Conflict, is_reserved};
use crate::record::{Body, Record};
use crate::request::Op;
use crate::transaction::writing_intent;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{
    Epoch, LogPosition, NodeId, ProcessId, ReplicaId, RequestId, ShardId, StoreId,
};

#[derive(Debug, Default)]
pub(super) struct Acknowledged {
    writes: BTreeMap<ShardId, BTreeMap<LogPosition, RequestId>>,
    /// The stores that the operator declared lost.
    lost: BTreeSet<ReplicaId>,
    in_sync_epochs: BTreeSet<(ShardId, Epoch)>,
}

/// The lowest and the highest replica id, for ranges over one shard.
const FIRST: ReplicaId = ReplicaId {
    node: NodeId(0),
    store: StoreId(0),
};
const LAST: ReplicaId = ReplicaId {
    node: NodeId(u64::MAX),
    store: StoreId(u128::MAX),
};

pub(super) type ReplicaShadows = BTreeMap<(ShardId, ReplicaId), ReplicaShadow>;

/// The outcome of a request as it was acknowledged to the client.
pub(super) struct AcknowledgedOutcome<'a> {
    pub id: RequestId,
    pub fingerprint: u64,
    pub outcome: &'a Outcome,
    /// The operations of the attempt that had this outcome.
    ops: &'a [Op],
    /// For a participant's part of a transaction across shards, its intent. The part's conflict has that position.
    intent: Option<LogPosition>,
}

/// Returns the operations of the attempt whose outcome is in the dedup entry of the record at `position`.
fn ops_at(position: LogPosition, shard: ShardId, branches: &Branches) -> &[Op] {
    match branches
        .get(shard, position)
        .map(|known| &known.record.body)
    {
        Some(Body::Request(body)) => &body.ops,
        Some(Body::Conflict(body)) => match &body.replaced {
            Some(replaced) => ops_at(replaced.position, shard, branches),
            None => ops_of_conflict(&body.conflict, position, shard, branches),
        },
        _ => &[],
    }
}

/// Returns a conflict's operations. A conflict that was salvaged from a lost record has only some of them, so they are
/// taken from that record in `branches`.
fn ops_of_conflict<'a>(
    conflict: &'a Conflict,
    logged_at: LogPosition,
    shard: ShardId,
    branches: &'a Branches,
) -> &'a [Op] {
    match conflict.lacks_its_record() && conflict.orphan.position < logged_at {
        true => ops_at(conflict.orphan.position, shard, branches),
        false => &conflict.request().ops,
    }
}

impl<'a> AcknowledgedOutcome<'a> {
    /// Returns the outcome in a record. For a conflict, that is the orphan's outcome.
    pub fn of_record(
        record: &'a Record,
        shard: ShardId,
        branches: &'a Branches,
    ) -> Option<AcknowledgedOutcome<'a>> {
        let (body, ops) = match &record.body {
            Body::Request(body) => (&**body, &body.ops[..]),
            Body::Conflict(body) => (
                body.conflict.request(),
                ops_of_conflict(&body.conflict, record.position, shard, branches),
            ),
            Body::EpochStart | Body::Expiry(_) => return None,
        };
        let is_intent = |at: &LogPosition| {
            let known = branches.get(shard, *at);
            known.is_some_and(|it| writing_intent(&it.record).is_some())
        };
        let intent = match &record.body {
            Body::Conflict(it) => Some(it.conflict.orphan.position).filter(is_intent),
            _ => body.finished_intent(),
        };
        Some(AcknowledgedOutcome {
            intent,
            id: body.id,
            fingerprint: body.fingerprint,
            outcome: &body.outcome,
            ops,
        })
    }

    fn of_entry(
        id: RequestId,
        entry: &'a DedupEntry,
        shard: ShardId,
        branches: &'a Branches,
    ) -> AcknowledgedOutcome<'a> {
        AcknowledgedOutcome {
            id,
            fingerprint: entry.fingerprint,
            outcome: &entry.outcome,
            ops: ops_at(entry.position, shard, branches),
            intent: None,
        }
    }

    /// Returns the operations that changed clients' objects. Each attempt computes its own expiry times, so these are
    /// left out.
    fn writes(&self) -> impl Iterator<Item = Op> {
        let applied = matches!(self.outcome, Outcome::Applied(_));
        let ops = self.ops.iter();
        ops.filter(move |op| applied && !is_reserved(op.key()) && !matches!(op, Op::Get { .. }))
            .cloned()
            .map(|mut op| {
                if let Op::Expire { at_ms, .. } = &mut op {
                    *at_ms = 0;
                }
                op
            })
    }

    /// Returns whether nothing is lost if only `other` is kept.
    fn is_kept_by(&self, other: &AcknowledgedOutcome<'_>) -> bool {
        self.id == other.id
            && self.fingerprint == other.fingerprint
            && self.outcome.is_same_as(other.outcome)
            && (self.writes().next().is_none() || self.writes().eq(other.writes()))
    }

    /// Returns whether the replica's log has this outcome at any position, or reports the record at `position` as lost.
    pub fn is_in_log(
        &self,
        position: LogPosition,
        replica: &ReplicaShadow,
        shard: ShardId,
        branches: &Branches,
    ) -> bool {
        let mut entries = replica.all_entries(self.id);
        replica.marks_lost(position, shard, branches)
            || entries.any(|entry| self.is_in(entry, shard, branches))
    }

    /// Returns whether a log with this dedup entry has the outcome, either applied or as a conflict.
    pub fn is_in(&self, entry: &DedupEntry, shard: ShardId, branches: &Branches) -> bool {
        let current = AcknowledgedOutcome::of_entry(self.id, entry, shard, branches);
        let in_conflict = |position: &LogPosition| {
            let record = branches.get(shard, *position).map(|known| &known.record);
            record
                .and_then(|record| AcknowledgedOutcome::of_record(record, shard, branches))
                .is_some_and(|orphan| self.is_kept_by(&orphan))
        };
        self.is_kept_by(&current)
            || entry.conflicts.iter().any(in_conflict)
            || self.intent.is_some_and(|at| entry.conflicts.contains(&at))
    }

    /// Returns whether one of the replica's orphans has this outcome.
    pub fn is_orphan_of(
        &self,
        replica: &ReplicaShadow,
        shard: ShardId,
        branches: &Branches,
    ) -> bool {
        replica.orphans.iter().any(|position| {
            let record = branches.get(shard, *position).map(|known| &known.record);
            // A conflict also covers the dedup entry that it replaced.
            let entry = record.and_then(Record::dedup);
            entry.is_some_and(|(id, entry)| id == self.id && self.is_in(&entry, shard, branches))
        })
    }
}

impl Acknowledged {
    pub(super) fn add(&mut self, shard: ShardId, position: LogPosition, id: RequestId) {
        self.writes.entry(shard).or_default().insert(position, id);
    }

    pub(super) fn on_row(&mut self, shard: ShardId, row: &Row) {
        if row.in_sync.is_some() {
            self.in_sync_epochs.insert((shard, row.epoch));
        }
    }

    /// Returns whether the record at `position` was written in mode in_sync, whatever the shard's mode is now.
    pub(super) fn was_in_sync(&self, shard: ShardId, position: LogPosition) -> bool {
        self.in_sync_epochs.contains(&(shard, position.epoch))
    }

    pub(super) fn mark_lost(&mut self, replica: ReplicaId) {
        self.lost.insert(replica);
    }

    pub(super) fn newest(&self, shard: ShardId) -> LogPosition {
        let writes = self.writes.get(&shard);
        let newest = writes.and_then(|writes| writes.last_key_value());
        newest.map_or(LogPosition::ZERO, |(position, _)| *position)
    }

    pub(super) fn count(&self) -> usize {
        self.writes.values().map(BTreeMap::len).sum()
    }

    pub(super) fn all_are_kept(
        &self,
        shard: ShardId,
        row: &Row,
        replicas: &ReplicaShadows,
        branches: &Branches,
    ) -> Checked {
        let positions = self.writes.get(&shard).into_iter().flatten();
        for (position, _) in positions {
            self.one_is_kept(shard, *position, row, replicas, branches)?;
        }
        Ok(())
    }

    pub(super) fn one_is_kept(
        &self,
        shard: ShardId,
        position: LogPosition,
        row: &Row,
        replicas: &ReplicaShadows,
        branches: &Branches,
    ) -> Checked {
        let id = self.writes[&shard][&position];
        let primary = row.primary.map(ProcessId::copy);
        // Most writes are still at the position with which they were acknowledged.
        let has_position = |replica: ReplicaId| {
            replicas
                .get(&(shard, replica))
                .is_some_and(|c| c.holds(position))
        };
        if primary.is_some_and(has_position) {
            return Ok(());
        }
        let record = branches.get(shard, position).map(|known| &known.record);
        // If the position is a conflict's, the client got the outcome in its dedup entry.
        let entry = record.and_then(Record::dedup).map(|(_, entry)| entry);
        let acked = entry
            .as_ref()
            .map(|entry| AcknowledgedOutcome::of_entry(id, entry, shard, branches));
        let in_log = |shadow: &ReplicaShadow| {
            let has_outcome =
                |acked: &AcknowledgedOutcome| acked.is_in_log(position, shadow, shard, branches);
            shadow.holds(position) || acked.as_ref().is_some_and(has_outcome)
        };
        let holds = |replica: ReplicaId| replicas.get(&(shard, replica)).is_some_and(in_log);
        if primary.is_some_and(holds) || row.cut_stores.iter().any(|replica| holds(*replica)) {
            return Ok(());
        }
        if self.was_in_sync(shard, position) && !row.precedes_forced(position) {
            let id = self.writes[&shard][&position];
            let what = format!(
                "shard {shard}: the acknowledged {position} ({id}) is not in the log of the primary {primary:?}"
            );
            return Err(Violation::new("I6", what));
        }
        let of_shard = replicas.range((shard, FIRST)..=(shard, LAST));
        let has_orphan = |replica: &ReplicaShadow| {
            replica.has_orphan(position)
                || (acked.as_ref())
                    .is_some_and(|acked| acked.is_orphan_of(replica, shard, branches))
        };
        if of_shard.clone().any(|(_, replica)| has_orphan(replica)) {
            return Ok(());
        }
        if self.lost.iter().any(|replica| holds(*replica)) {
            return Ok(());
        }
        let elsewhere: Vec<String> = of_shard
            .filter(|(_, replica)| in_log(replica))
            .map(|((_, replica), _)| replica.to_string())
            .collect();
        Err(Violation::new(
            "I7",
            format!(
                "shard {shard}: the acknowledged {position} ({id}) is neither with the primary {primary:?} nor an orphan nor a \
                 conflict nor on a listed store {:?}; only with {elsewhere:?}",
                row.cut_stores
            ),
        ))
    }
}

/// Checks that a request's record leaves a log only for the orphan log. Internal records, such as an epoch start or an
/// expiry, may be dropped.
pub(super) fn only_internal_dropped(
    replica: ReplicaId,
    shard: ShardId,
    position: LogPosition,
    branches: &Branches,
) -> Checked {
    let known = branches.get(shard, position);
    if known.is_none_or(|known| known.record.is_internal()) {
        return Ok(());
    }
    let what =
        format!("shard {shard} at {replica}: {position} is removed and not kept as an orphan");
    Err(Violation::new("I7", what))
}
