//! Decides whether an orphan (a record that a failover left behind) had the same effect as the attempt that this log
//! has under its request id. Only then may the orphan be dropped.
//!
//! # Why no write is dropped silently (I7)
//!
//! The fingerprint of an ordinary request covers its operations. So two attempts with the same fingerprint and outcome
//! had the same effect.
//!
//! The fingerprint of a computed request covers only the function and its input, and the outcome is only the function's result. Two prefix
//! deletions can both return "1" for different keys. So a computed orphan counts as a duplicate only if one of these holds:
//!
//! 1. The outcomes are identical, including the log position at which the function ran. Both describe one execution.
//! 2. The orphan has no operations, so dropping it loses nothing.
//! 3. The record behind the dedup entry has the same operations.
//!
//! If that record was trimmed, was replaced by a full copy or a delta, or was salvaged without its operations, equality cannot be shown.
//! The orphan then becomes a conflict, which loses nothing and runs nothing twice (I8). The rule needs no field that older versions did not
//! write.

use crate::computed::answer_of;
use crate::dedup::DedupEntry;
use crate::record::{Body, Record, RequestBody};
use crate::request::Op;
use crate::store::StoreError;
use understudy_proto::LogPosition;

/// Whether the orphan had the same effect as the attempt behind `entry`. `is_salvaged` means that the orphan was
/// rebuilt from objects and dedup entries, so its operations are incomplete.
pub fn has_same_effect(
    orphan: &RequestBody,
    is_salvaged: bool,
    entry: &DedupEntry,
    record_at: impl Fn(LogPosition) -> Result<Option<Record>, StoreError>,
) -> Result<bool, StoreError> {
    // Salvaged without its dedup entry: fingerprint and outcome are placeholders.
    if is_salvaged && orphan.fingerprint == 0 {
        return Ok(false);
    }
    if entry.fingerprint != orphan.fingerprint || !entry.outcome.is_same_as(&orphan.outcome) {
        return Ok(false);
    }
    if !may_be_computed(orphan) || entry.outcome == orphan.outcome {
        return Ok(true);
    }
    if is_salvaged {
        return Ok(false);
    }
    if orphan.ops.is_empty() {
        return Ok(true);
    }
    Ok(operations_behind(entry, record_at)?.is_some_and(|ops| ops == orphan.ops))
}

/// Whether the request may have called a function. Records do not name the function. But an ordinary request returns an
/// object only for a `Get`, which a function never generates.
pub fn may_be_computed(request: &RequestBody) -> bool {
    let reads = request.ops.iter().any(|op| matches!(op, Op::Get { .. }));
    answer_of(&request.outcome).is_some() && !reads
}

/// Returns the operations of the attempt whose outcome the entry has, or `None` if they are no longer known.
fn operations_behind(
    entry: &DedupEntry,
    record_at: impl Fn(LogPosition) -> Result<Option<Record>, StoreError>,
) -> Result<Option<Vec<Op>>, StoreError> {
    let mut position = entry.position;
    // Each conflict moved the entry to its own record, and names the entry that it replaced.
    for _ in 0..=entry.conflicts.len() {
        match record_at(position)?.map(|record| record.body) {
            Some(Body::Request(body)) => return Ok(Some(body.ops)),
            Some(Body::Conflict(body)) => match &body.replaced {
                Some(replaced) => position = replaced.position,
                None if body.conflict.lacks_its_record() => break,
                None => return Ok(Some(body.conflict.orphan.body.ops)),
            },
            Some(Body::EpochStart | Body::Expiry(_)) | None => break,
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::computed::outcome_of;
    use crate::object::{LastWrite, Object};
    use crate::record::conflict::{Conflict, ConflictBody, ConflictReason};
    use crate::record::{Format, LogEntry};
    use bytes::Bytes;
    use understudy_proto::{ClientId, RequestId, Sequence, ShardId};

    /// An attempt of one prefix deletion, which ran in that epoch and deleted that key.
    fn attempt(epoch: u64, key: &'static str) -> RequestBody {
        let (client, sequence) = (ClientId(7), Sequence(1));
        let request = RequestId { client, sequence };
        let position = LogPosition::new(epoch, 5);
        RequestBody {
            id: request,
            fingerprint: 9,
            ops: vec![Op::Delete { key: key.into() }],
            preconditions: Vec::new(),
            outcome: outcome_of(Object::plain(
                Bytes::from("1"),
                LastWrite {
                    pair: position,
                    request,
                },
            )),
            changes: Vec::new(),
            earlier: Vec::new(),
            merged: None,
        }
    }

    fn at<B>(epoch: u64, version: u64, body: B) -> LogEntry<B> {
        LogEntry {
            format: Format::Whole,
            shard: ShardId(1),
            position: LogPosition::new(epoch, version),
            previous: LogPosition::ZERO,
            previous_epoch_start: LogPosition::ZERO,
            previous_checksum: 1,
            time_ms: 0,
            body,
        }
    }

    fn executed(key: &'static str) -> Record {
        at(3, 5, Body::Request(Box::new(attempt(3, key))))
    }

    fn conflict(key: &'static str, replaced: Option<&Record>) -> Record {
        let cut_off = at(2, 5, attempt(2, key));
        let conflict = Conflict::new(ConflictReason::ObjectChanged, cut_off, Vec::new());
        let replaced = replaced.map(|record| record.dedup().unwrap().1);
        let body = ConflictBody::new(conflict, replaced, None);
        at(3, 6, Body::Conflict(Box::new(body)))
    }

    /// The dedup entry is that of `last`, and `log` has the records that were not trimmed.
    fn is_same(orphan: &RequestBody, is_salvaged: bool, last: &Record, log: &[&Record]) -> bool {
        let find = |position| {
            Ok(log
                .iter()
                .find(|it| it.position == position)
                .copied()
                .cloned())
        };
        has_same_effect(orphan, is_salvaged, &last.dedup().unwrap().1, find).unwrap()
    }

    #[test]
    fn equal_counts_are_the_same_effect_only_for_equal_keys() {
        let here = executed("a");
        assert!(is_same(&attempt(1, "a"), false, &here, &[&here]));
        assert!(!is_same(&attempt(1, "b"), false, &here, &[&here]));
    }

    #[test]
    fn without_both_records_only_the_same_execution_is_the_same_effect() {
        let here = executed("a");
        assert!(!is_same(&attempt(1, "a"), false, &here, &[]));
        assert!(!is_same(&attempt(1, "a"), true, &here, &[&here]));
        assert!(is_same(&attempt(3, "a"), true, &here, &[]));
    }

    #[test]
    fn the_attempt_is_found_behind_a_conflict() {
        let here = executed("a");
        let later = conflict("b", Some(&here));
        assert!(is_same(&attempt(1, "a"), false, &later, &[&here, &later]));
        assert!(!is_same(&attempt(1, "c"), false, &later, &[&here, &later]));
        assert!(!is_same(&attempt(1, "a"), false, &later, &[&later]));
        let alone = conflict("b", None);
        assert!(is_same(&attempt(1, "b"), false, &alone, &[&alone]));
        assert!(!is_same(&attempt(1, "a"), false, &alone, &[&alone]));
    }
}
