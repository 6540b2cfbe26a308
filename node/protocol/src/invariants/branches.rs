//! Every record that any replica ever formed. Each record names its predecessor, so a shard's records form a tree, with
//! a branch for each divergent log.
//!
//! Records stay here when a replica trims, undoes or loses them, so a replica's expected contents can be derived from
//! the tree alone.

use super::Violation;
use crate::outcome::Outcome;
use crate::policy::ConflictPolicy;
use crate::record::conflict::{ConflictReason, is_conflict_key};
use crate::record::{Body, EncodedRecord, Record};
use std::collections::BTreeMap;
use understudy_proto::{LogPosition, ShardId};

/// A record and its encoding.
#[derive(Debug)]
pub struct LoggedRecord {
    pub record: Record,
    pub encoded: EncodedRecord,
}

/// The numbers of notable records, over all branches.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecordCounts {
    pub reapplied: u64,
    pub conflicts: u64,
    pub resolved_conflicts: u64,
    /// The dedup entries that expired.
    pub expired_entries: u64,
    /// The conflicts that arose because a dedup entry had expired.
    pub may_have_run: u64,
}

#[derive(Debug, Default)]
pub struct Branches {
    records: BTreeMap<(ShardId, LogPosition), LoggedRecord>,
    pub(super) counts: RecordCounts,
    /// For each discarded orphan, the first record that discarded it.
    discards: BTreeMap<(ShardId, LogPosition), LogPosition>,
    /// The conflict policies of the shards that do not use the default.
    policies: BTreeMap<ShardId, ConflictPolicy>,
}

impl Branches {
    pub fn get(&self, shard: ShardId, position: LogPosition) -> Option<&LoggedRecord> {
        self.records.get(&(shard, position))
    }

    /// Adds a record. Returns false if a different record is known at its log position.
    pub fn insert(&mut self, shard: ShardId, encoded: &EncodedRecord) -> Result<bool, Violation> {
        let key = (shard, encoded.position);
        if let Some(known) = self.records.get(&key) {
            return Ok(known.encoded == *encoded);
        }
        let (record, reencoded) = Record::decode(&encoded.bytes).map_err(|error| {
            Violation::new(
                "I4",
                format!("shard {shard} {}: {error:?}", encoded.position),
            )
        })?;
        if reencoded != *encoded || record.shard != shard || record.position != encoded.position {
            let what = format!(
                "shard {shard} {}: the record does not match its shard, position or checksum",
                encoded.position
            );
            return Err(Violation::new("I4", what));
        }
        match &record.body {
            Body::Request(body) => {
                self.counts.reapplied += u64::from(!body.earlier.is_empty());
                let resolves = body.ops.iter().any(|op| is_conflict_key(op.key()));
                let applied = matches!(body.outcome, Outcome::Applied(_));
                self.counts.resolved_conflicts += u64::from(resolves && applied);
            }
            Body::Conflict(body) if body.is_decision() => {}
            Body::Conflict(body) => {
                self.counts.conflicts += 1;
                if body.change.is_none() {
                    let orphan = (shard, body.conflict.orphan.position);
                    self.discards.entry(orphan).or_insert(record.position);
                }
                self.counts.may_have_run +=
                    u64::from(body.conflict.reason == ConflictReason::MayHaveRun);
            }
            Body::Expiry(body) => self.counts.expired_entries += body.removed_count() as u64,
            _ => {}
        }
        let encoded = encoded.clone();
        self.records.insert(key, LoggedRecord { record, encoded });
        Ok(true)
    }

    /// Gives a child its parent's records, as `reduce` changes them, and an epoch start at `base` that follows `end`.
    pub(super) fn inherit(
        &mut self,
        parent: ShardId,
        child: ShardId,
        (end, base): (LogPosition, LogPosition),
        reduce: impl Fn(&mut Record),
    ) {
        let of_parent = self.records.iter().filter(|(key, _)| key.0 == parent);
        let mut records = Vec::from_iter(of_parent.map(|(_, it)| it.record.clone()));
        let last = self.get(parent, end).expect("the parent's log was formed");
        let encoded = last.encoded.clone();
        records.push(Record {
            position: base,
            previous: end,
            ..last.record.with_body(Body::EpochStart)
        });
        for mut record in records {
            record.shard = child;
            reduce(&mut record);
            // No replica of the child may store these records, so any encoding will do.
            let (key, encoded) = ((child, record.position), encoded.clone());
            self.records.insert(key, LoggedRecord { record, encoded });
        }
        let policy = self.known_policy(parent);
        self.policies.extend(policy.map(|it| (child, it)));
    }

    pub fn first_discard(&self, shard: ShardId, orphan: LogPosition) -> Option<LogPosition> {
        self.discards.get(&(shard, orphan)).copied()
    }

    pub fn set_policy(&mut self, shard: ShardId, policy: ConflictPolicy) {
        self.policies.insert(shard, policy);
    }

    pub fn policy(&self, shard: ShardId) -> ConflictPolicy {
        self.known_policy(shard).unwrap_or_default()
    }

    /// Returns the shard's policy, if it was set.
    pub fn known_policy(&self, shard: ShardId) -> Option<ConflictPolicy> {
        self.policies.get(&shard).copied()
    }

    /// Returns all log positions from the first record to `end`. The error is the position of a missing record.
    pub fn path(&self, shard: ShardId, end: LogPosition) -> Result<Vec<LogPosition>, LogPosition> {
        let mut path = Vec::with_capacity(end.version.0 as usize);
        let mut at = end;
        while at != LogPosition::ZERO {
            path.push(at);
            at = self.get(shard, at).ok_or(at)?.record.previous;
        }
        path.reverse();
        Ok(path)
    }
}
