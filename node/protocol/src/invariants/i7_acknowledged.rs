//! I7 (lazy): an acknowledged write is in the primary's log, an orphan log, a conflict, or on a listed store of an open cut.
//!
//! It need not stand under the log position with which it was answered: what counts is its request id with the same outcome and the same
//! operations, or a conflict that has it. The operations matter because two attempts of a computed request can differ in nothing else.
//! A store that is lost stays in the shadow: it counts as a place only while an open cut lists it.
//! `i7_secondaries.rs` checks that whoever may be promoted has what is kept nowhere else.
//! An acknowledged write of an in_sync shard has one place, the primary's log (I6), but for what a forced promotion passed
//! over: that may be in all of these.
//!
//! # Why it holds
//!
//! What is acknowledged in a lazy shard is on the primary's disk. It could get lost when it leaves that log, or when another copy is
//! promoted:
//!
//! 1. Call *candidates* the secondaries of the managers' newest row. The primary may not know that row. But within an epoch a copy becomes
//!    a secondary only when the primary asks for it, at the very revision that it knows. So whoever is a candidate is a secondary of the
//!    row that the primary has, or was asked for upon it: the primary counts both (`shard/primary/tracker.rs`).
//! 2. The primary trims only what every candidate has on its disk, in its own contents: what is staged beside them may be given up, and
//!    does not count. It asks for a copy only while its log has all that the copy lacks, and counts it from before it asks. The other
//!    copies trim what the primary did.
//! 3. So the promoted copy, a candidate, lacks nothing that was trimmed anywhere. What it lacks is past the cut, in the logs of others. Of
//!    those that were sealed it is the most advanced (I14); all others are in the open cut. Only where a cut lists the promoted copy
//!    can a sealed one be of another branch, and then the new cut lists that, too.
//! 4. While a cut is open, nobody trims what comes after it, and nothing is lost on the way back (`shard/local/orphans.rs`,
//!    `shard/primary/reconcile.rs`).
//!
//! A secondary that counts for an answer of the level `copies` has the record and the start of the answering epoch. So in the next failover
//! only a copy of the same log can be more advanced, and that has the record too.

use super::{Branches, Checked, CopyShadow, Row, Violation};
use crate::dedup::DedupEntry;
use crate::outcome::Outcome;
use crate::record::conflict::{Conflict, is_reserved};
use crate::record::{Body, Record};
use crate::request::Op;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{CopyId, LogPosition, NodeId, ProcessId, RequestId, ShardId, StoreId};

#[derive(Debug, Default)]
pub(super) struct Acknowledged {
    writes: BTreeMap<ShardId, BTreeMap<LogPosition, RequestId>>,
    /// Stores that a person declared lost.
    given_up: BTreeSet<CopyId>,
}

/// The lowest and the highest copy id, for ranges over one shard.
const FIRST: CopyId = CopyId {
    node: NodeId(0),
    store: StoreId(0),
};
const LAST: CopyId = CopyId {
    node: NodeId(u64::MAX),
    store: StoreId(u128::MAX),
};

pub(super) type CopyShadows = BTreeMap<(ShardId, CopyId), CopyShadow>;

/// What a client was told of a request.
pub(super) struct AcknowledgedOutcome<'a> {
    pub id: RequestId,
    pub fingerprint: u64,
    pub outcome: &'a Outcome,
    /// The operations of the attempt that had this outcome.
    ops: &'a [Op],
}

/// The operations of the attempt whose outcome is in the dedup entry of that record.
fn ops_at(pair: LogPosition, shard: ShardId, branches: &Branches) -> &[Op] {
    match branches.get(shard, pair).map(|known| &known.record.body) {
        Some(Body::Request(body)) => &body.ops,
        Some(Body::Conflict(body)) => match &body.replaced {
            Some(replaced) => ops_at(replaced.pair, shard, branches),
            None => ops_of_conflict(&body.conflict, pair, shard, branches),
        },
        _ => &[],
    }
}

/// A salvaged conflict has only some of the operations. The tree still has the record that was lost.
fn ops_of_conflict<'a>(
    conflict: &'a Conflict,
    logged_at: LogPosition,
    shard: ShardId,
    branches: &'a Branches,
) -> &'a [Op] {
    match conflict.lacks_its_record() && conflict.cut_off.pair < logged_at {
        true => ops_at(conflict.cut_off.pair, shard, branches),
        false => &conflict.request().ops,
    }
}

impl<'a> AcknowledgedOutcome<'a> {
    /// What the record says; of a conflict, the side that was cut off.
    pub fn by(
        record: &'a Record,
        shard: ShardId,
        branches: &'a Branches,
    ) -> Option<AcknowledgedOutcome<'a>> {
        let (body, ops) = match &record.body {
            Body::Request(body) => (&**body, &body.ops[..]),
            Body::Conflict(body) => (
                body.conflict.request(),
                ops_of_conflict(&body.conflict, record.pair, shard, branches),
            ),
            Body::EpochStart | Body::Expiry(_) => return None,
        };
        Some(AcknowledgedOutcome {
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
            ops: ops_at(entry.pair, shard, branches),
        }
    }

    /// The operations that changed objects of clients.
    fn effect(&self) -> impl Iterator<Item = &Op> {
        let applied = matches!(self.outcome, Outcome::Applied(_));
        let ops = self.ops.iter();
        ops.filter(move |op| applied && !is_reserved(op.key()) && !matches!(op, Op::Get { .. }))
    }

    /// Whether nothing is lost if only `other` is kept.
    fn is_kept_by(&self, other: &AcknowledgedOutcome<'_>) -> bool {
        self.id == other.id
            && self.fingerprint == other.fingerprint
            && self.outcome.is_same_as(other.outcome)
            && (self.effect().next().is_none() || self.effect().eq(other.effect()))
    }

    /// Whether the copy's log has it, logged or recorded again at any position; or says that the record there was lost.
    pub fn is_in_log(
        &self,
        pair: LogPosition,
        copy: &CopyShadow,
        shard: ShardId,
        branches: &Branches,
    ) -> bool {
        let entry = copy.ever(self.id);
        copy.says_lost(pair, shard, branches)
            || entry.is_some_and(|entry| self.is_in(entry, shard, branches))
    }

    /// Whether a log whose dedup entry for the request is this one has it: as what took effect, or as a conflict.
    pub fn is_in(&self, entry: &DedupEntry, shard: ShardId, branches: &Branches) -> bool {
        let stands = AcknowledgedOutcome::of_entry(self.id, entry, shard, branches);
        let cut_off = |pair: &LogPosition| {
            let record = branches.get(shard, *pair).map(|known| &known.record);
            record
                .and_then(|record| AcknowledgedOutcome::by(record, shard, branches))
                .is_some_and(|told| self.is_kept_by(&told))
        };
        self.is_kept_by(&stands) || entry.conflicts.iter().any(cut_off)
    }

    /// Whether one of the copy's orphans has it.
    pub fn is_orphan_of(&self, copy: &CopyShadow, shard: ShardId, branches: &Branches) -> bool {
        copy.orphans.iter().any(|pair| {
            let record = branches.get(shard, *pair).map(|known| &known.record);
            // A conflict speaks also for what stood under its id when it was logged.
            let entry = record.and_then(Record::dedup);
            entry.is_some_and(|(id, entry)| id == self.id && self.is_in(&entry, shard, branches))
        })
    }
}

impl Acknowledged {
    pub(super) fn add(&mut self, shard: ShardId, pair: LogPosition, id: RequestId) {
        self.writes.entry(shard).or_default().insert(pair, id);
    }

    pub(super) fn give_up(&mut self, copy: CopyId) {
        self.given_up.insert(copy);
    }

    pub(super) fn newest(&self, shard: ShardId) -> LogPosition {
        let writes = self.writes.get(&shard);
        let newest = writes.and_then(|writes| writes.last_key_value());
        newest.map_or(LogPosition::ZERO, |(pair, _)| *pair)
    }

    pub(super) fn count(&self) -> usize {
        self.writes.values().map(BTreeMap::len).sum()
    }

    pub(super) fn all_are_kept(
        &self,
        shard: ShardId,
        row: &Row,
        copies: &CopyShadows,
        branches: &Branches,
    ) -> Checked {
        let pairs = self.writes.get(&shard).into_iter().flatten();
        for (pair, _) in pairs {
            self.one_is_kept(shard, *pair, row, copies, branches)?;
        }
        Ok(())
    }

    pub(super) fn one_is_kept(
        &self,
        shard: ShardId,
        pair: LogPosition,
        row: &Row,
        copies: &CopyShadows,
        branches: &Branches,
    ) -> Checked {
        let id = self.writes[&shard][&pair];
        let primary = row.primary.map(ProcessId::copy);
        // Most writes stand where they were answered.
        let as_answered = |copy: CopyId| copies.get(&(shard, copy)).is_some_and(|c| c.holds(pair));
        if primary.is_some_and(as_answered) {
            return Ok(());
        }
        let record = branches.get(shard, pair).map(|known| &known.record);
        // What was told with a conflict's log position is what its entry says.
        let entry = record.and_then(Record::dedup).map(|(_, entry)| entry);
        let told = entry
            .as_ref()
            .map(|entry| AcknowledgedOutcome::of_entry(id, entry, shard, branches));
        let in_log = |shadow: &CopyShadow| {
            let has = |told: &AcknowledgedOutcome| told.is_in_log(pair, shadow, shard, branches);
            shadow.holds(pair) || told.as_ref().is_some_and(has)
        };
        let holds = |copy: CopyId| copies.get(&(shard, copy)).is_some_and(in_log);
        if primary.is_some_and(holds) || row.listed.iter().any(|copy| holds(*copy)) {
            return Ok(());
        }
        if row.in_sync.is_some() && !row.may_be_passed_over(pair) {
            let id = self.writes[&shard][&pair];
            let what = format!(
                "shard {shard}: the acknowledged {pair} ({id}) is not in the log of the primary {primary:?}"
            );
            return Err(Violation::new("I6", what));
        }
        let of_shard = copies.range((shard, FIRST)..=(shard, LAST));
        let orphan = |copy: &CopyShadow| {
            copy.has_orphan(pair)
                || (told.as_ref()).is_some_and(|told| told.is_orphan_of(copy, shard, branches))
        };
        if of_shard.clone().any(|(_, copy)| orphan(copy)) {
            return Ok(());
        }
        if self.given_up.iter().any(|copy| holds(*copy)) {
            return Ok(());
        }
        let elsewhere: Vec<String> = of_shard
            .filter(|(_, copy)| in_log(copy))
            .map(|((_, copy), _)| copy.to_string())
            .collect();
        Err(Violation::new(
            "I7",
            format!(
                "shard {shard}: the acknowledged {pair} ({id}) is neither with the primary {primary:?} nor an orphan nor a \
                 conflict nor on a listed store {:?}; only with {elsewhere:?}",
                row.listed
            ),
        ))
    }
}

/// A record of a request leaves a log only into the orphan log; an undone epoch start or expiry is nobody's write.
pub(super) fn only_own_records_go(
    copy: CopyId,
    shard: ShardId,
    pair: LogPosition,
    branches: &Branches,
) -> Checked {
    let known = branches.get(shard, pair);
    if known.is_none_or(|known| known.record.is_own()) {
        return Ok(());
    }
    let what = format!("shard {shard} at {copy}: {pair} is removed and not kept as an orphan");
    Err(Violation::new("I7", what))
}
