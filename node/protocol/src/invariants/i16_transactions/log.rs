//! One shard's committed log, with the objects, intents and decisions that result from it.

use super::super::Violation;
use super::super::i5_fold::fold;
use super::timeline::{content, promised};
use super::{Checked, Objects, RequestKey, describe, violation};
use crate::evaluate::evaluate;
use crate::object::Object;
use crate::record::conflict::is_reserved;
use crate::record::{Record, RequestBody};
use crate::request::{Op, Precondition, Request, internal_request};
use crate::transaction::{Decision, Intent, Stored, is_transaction_key, writes};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use understudy_proto::LogPosition;

#[derive(Debug, Default)]
pub(super) struct Log {
    /// The position and the time of each record.
    records: Vec<(LogPosition, u64)>,
    objects: BTreeMap<Bytes, Object>,
    /// The content of each slot, with the position of the record that wrote it.
    slots: BTreeMap<Bytes, (LogPosition, Stored)>,
    /// The intents that the timeline already includes, by position.
    pub promised: BTreeSet<LogPosition>,
}

impl Log {
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Returns the records from `position` on, or `None` if the log lacks that position.
    fn records_from(&self, position: LogPosition) -> Option<&[(LogPosition, u64)]> {
        let rest = self
            .records
            .get(position.version.0.checked_sub(1)? as usize..)?;
        (rest.first()?.0 == position).then_some(rest)
    }

    pub fn contains(&self, position: LogPosition) -> bool {
        self.records_from(position).is_some()
    }

    pub fn object(&self, key: &[u8]) -> Option<&Object> {
        self.objects.get(key)
    }

    /// Returns the object together with the additions that are decided, and not finished yet.
    pub fn decided_object(&self, key: &Bytes) -> Option<Object> {
        let decided = self.intents().filter(|it| self.promised.contains(&it.0));
        let ops = decided
            .flat_map(|it| &it.1.part.ops)
            .filter(|op| op.key() == key && is_bare_add(op));
        let request = internal_request(promised(), ops.cloned().collect());
        let Ok(added) = evaluate(&request, promised(), |key| {
            Ok::<_, Infallible>(self.object(key).cloned())
        });
        let added = added.written.after.into_iter().find(|it| it.0 == key);
        added.map_or_else(|| self.object(key).cloned(), |it| it.1)
    }

    pub fn intents(&self) -> impl Iterator<Item = (LogPosition, &Intent)> {
        self.slots.values().filter_map(|(at, stored)| match stored {
            Stored::Intent(intent) => Some((*at, intent)),
            Stored::Decision(_) => None,
        })
    }

    pub fn decision_at(&self, position: LogPosition) -> Option<&Decision> {
        self.slots.values().find_map(|(at, stored)| match stored {
            Stored::Decision(decision) if *at == position => Some(decision),
            _ => None,
        })
    }

    /// Appends the record. Returns the intents and decisions that it deletes or overwrites.
    pub fn apply(&mut self, record: &Record) -> Result<Vec<(LogPosition, Stored)>, Violation> {
        let (position, mut removed) = (record.position, Vec::new());
        self.records.push((position, record.time_ms));
        let Some(request) = record.request_id() else {
            return Ok(removed);
        };
        for change in record.changes().iter().filter(|it| it.is_write()) {
            let (key, old) = (&change.key, self.objects.remove(&change.key));
            removed.extend(self.slots.remove(key));
            let Some(new) = fold(old.as_ref(), change, position, request) else {
                continue;
            };
            if is_transaction_key(key) {
                let stored = Stored::of_object(&new)
                    .map_err(|error| violation(record.shard, format!("{position}: {error}")))?;
                self.slots.insert(key.clone(), (position, stored));
            }
            self.objects.insert(key.clone(), new);
        }
        Ok(removed)
    }

    /// Checks that the last record, and the intent that it may have written, conflict with no earlier intent.
    pub fn check_locks(&self, record: &Record, body: &RequestBody) -> Checked {
        // A transaction that only reads is logged after it has released its locks.
        if body.is_part() && !writes(&body.ops) {
            return Ok(());
        }
        let position = record.position;
        let changes = body.changes.iter().filter(|it| !is_reserved(&it.key));
        let mut used = Vec::from_iter(changes.map(|it| {
            (
                &it.key,
                it.is_write(),
                only_adds(&body.ops, &body.preconditions, &it.key),
            )
        }));
        for (_, intent) in self.intents().filter(|it| it.0 == position) {
            let part = &intent.part;
            used.extend(part.keys().map(|key| {
                (
                    key,
                    writes_key(part, key),
                    only_adds(&part.ops, &part.preconditions, key),
                )
            }));
        }
        for (at, intent) in self.intents().filter(|it| it.0 != position) {
            let (attempt, part) = (intent.attempt, &intent.part);
            let conflicts = |(key, is_write, adds): &&(&Bytes, bool, bool)| {
                let commutes = *adds && only_adds(&part.ops, &part.preconditions, key);
                !commutes
                    && (writes_key(part, key) || (*is_write && part.keys().any(|it| it == *key)))
            };
            if let Some((key, ..)) = used.iter().find(conflicts) {
                let part = describe(part);
                let what = format!(
                    "{position} uses {key:?}, which is locked by the intent {at} of {attempt:?}, {part}"
                );
                return Err(violation(record.shard, what));
            }
        }
        Ok(())
    }

    pub fn check_has_intent(&self, request: RequestKey) -> Result<(), String> {
        let mut parts = self.intents().map(|(_, intent)| &intent.part);
        match parts.any(|part| (part.id, part.fingerprint) == request) {
            true => Ok(()),
            false => Err("has no intent of it".to_string()),
        }
    }

    pub fn check_objects(&self, expected: &Objects) -> Result<(), String> {
        for (key, expected) in expected {
            let actual = self.decided_object(key);
            let actual = actual.as_ref().map(content);
            let expected = expected.as_ref().map(content);
            if actual != expected {
                return Err(format!(
                    "{key:?} becomes {actual:?} instead of {expected:?}"
                ));
            }
        }
        Ok(())
    }

    /// Checks that a cut at `time_ms` includes the record `cause`, or that a backup can detect that it does not (`times.rs`).
    pub fn check_precedes(&self, cause: LogPosition, time_ms: u64) -> Result<(), String> {
        let records = self.records_from(cause);
        let records = records.ok_or_else(|| format!("has not committed {cause}"))?;
        match records.iter().any(|(_, at_ms)| *at_ms <= time_ms) {
            true => Ok(()),
            false => Err(format!(
                "has the earlier step {cause} at the later time {}, so the cut at {time_ms} is inconsistent",
                records[0].1
            )),
        }
    }
}

fn writes_key(part: &Request, key: &Bytes) -> bool {
    let mut ops = part.ops.iter();
    ops.any(|op| op.key() == key && !matches!(op, Op::Get { .. }))
}

fn is_bare_add(op: &Op) -> bool {
    matches!(
        op,
        Op::Add {
            no_result: true,
            ..
        }
    )
}

/// Whether a request that names the key only adds to it, without a result.
pub fn only_adds(ops: &[Op], conditions: &[Precondition], key: &Bytes) -> bool {
    conditions.iter().all(|it| it.key() != key)
        && ops.iter().filter(|it| it.key() == key).all(is_bare_add)
}
