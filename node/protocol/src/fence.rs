//! Fences: records that prevent a request that was not found from ever running.
//!
//! A client whose write timed out can look up its outcome. If the client learns that the request did not run, it
//! retries under a new id, so that response must stay true. But an attempt may still wait in a queue or on the network,
//! for an unbounded time. So the shard's primary first logs a failed precondition under the old id: the fence. The
//! fence is an ordinary record: replicas of every version understand it, failovers preserve it, and a late attempt
//! finds its dedup entry.
//!
//! Neither the caller of the lookup nor the sender of an attempt learns that the request will never run until every
//! promotable replica has the fence. Before that, a failover may orphan the fence, and another attempt may run.
//!
//! An orphaned fence is resubmitted like any record. It does not prove that the request never ran on another branch of
//! the log. So the response also waits while an open cut lists a store that may still hold orphans, because that store
//! may have run the request. If a record with the id became a conflict, the outcome stays unknown. That record is
//! either the request itself, or a fence that was resubmitted when the request may have run and its dedup entry
//! expired.

use crate::dedup::DedupEntry;
use crate::outcome::Outcome;
use crate::record::{Body, Record};
use crate::request::{Precondition, Request};
use bytes::Bytes;
use understudy_proto::{NamespaceId, RequestId, Sequence};

/// A reserved key that no object ever has, and that no client can name.
pub const FENCE_KEY: &[u8] = &[0xff, 0xff, b'f'];

/// Replaces the content hash, so that a replica can recognise a fence from its dedup entry alone.
const FINGERPRINT: u64 = u64::from_be_bytes(*b"neverran");

/// Builds the request that fences `id`. It has no effect if the original request has already run.
pub fn fence(id: RequestId) -> Request {
    let key = Bytes::from_static(FENCE_KEY);
    let never = Precondition::Absent { key, absent: false };
    let request = Request::new(id, NamespaceId(0), Vec::new(), vec![never], Sequence(0));
    Request {
        fingerprint: FINGERPRINT,
        ..request
    }
}

/// Returns whether the request was built by `fence`.
pub fn is_fence(request: &Request) -> bool {
    request.fingerprint == FINGERPRINT && request.ops.is_empty()
}

/// Returns whether the dedup entry belongs to a fence, so that the request can no longer run.
pub fn is_fenced(entry: &DedupEntry) -> bool {
    is_of_fence(entry.fingerprint, &entry.outcome)
}

/// Returns whether the record holds the request's outcome: the request ran, was logged again, or became a conflict. A
/// fence has the same id but not the request's outcome, because the request may have run on another branch or may still
/// run.
pub fn has_outcome_of(record: &Record, id: RequestId) -> bool {
    let is_finish = matches!(&record.body, Body::Request(body) if body.finished_intent().is_some());
    record.request_id() == Some(id) && !is_about_fence(record) && !is_finish
}

/// Returns whether the record is a fence, or a conflict that resulted from one.
pub fn is_about_fence(record: &Record) -> bool {
    let body = match &record.body {
        Body::Request(body) => &**body,
        Body::Conflict(body) => body.conflict.request(),
        Body::EpochStart | Body::Expiry(_) => return false,
    };
    is_of_fence(body.fingerprint, &body.outcome)
}

fn is_of_fence(fingerprint: u64, outcome: &Outcome) -> bool {
    fingerprint == FINGERPRINT && *outcome == Outcome::ConditionFailed(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::evaluate::perform;
    use crate::record::Format;
    use crate::record::conflict::{Conflict, ConflictBody, ConflictReason};
    use crate::store::StoreError;
    use understudy_proto::{ClientId, LogPosition, ShardId};

    fn id(sequence: u64) -> RequestId {
        RequestId {
            client: ClientId(7),
            sequence: Sequence(sequence),
        }
    }

    fn record(body: Body) -> Record {
        Record {
            format: Format::Whole,
            shard: ShardId(1),
            position: LogPosition::new(1, 2),
            previous: LogPosition::new(1, 1),
            previous_epoch_start: LogPosition::new(1, 1),
            previous_checksum: 0,
            time_ms: 0,
            body,
        }
    }

    /// Returns the request's record in an empty shard, and the record of its conflict.
    fn records(request: Request) -> [Record; 2] {
        let absent = |_: &_| Ok::<_, StoreError>(None);
        let (body, _) = perform(request, LogPosition::new(1, 2), absent).unwrap();
        let current = vec![None; body.changes.len()];
        let ran = record(Body::Request(Box::new(body)));
        let orphan = ran.clone().into_request().unwrap();
        let conflict = Conflict::new(ConflictReason::MayHaveRun, orphan, current);
        let conflict = ConflictBody::new(conflict, None, None);
        [ran, record(Body::Conflict(Box::new(conflict)))]
    }

    #[test]
    fn fence_is_not_the_outcome_of_the_fenced_request() {
        for record in records(fence(id(1))) {
            assert_eq!(record.request_id(), Some(id(1)));
            assert!(!has_outcome_of(&record, id(1)));
        }
    }

    #[test]
    fn failed_precondition_is_not_mistaken_for_a_fence() {
        let key = Bytes::from_static(b"x");
        let exists = vec![Precondition::Absent { key, absent: false }];
        let request = Request::new(id(1), NamespaceId(0), Vec::new(), exists, Sequence(0));
        for record in records(request) {
            assert!(has_outcome_of(&record, id(1)));
            assert!(!has_outcome_of(&record, id(2)));
        }
        assert!(!has_outcome_of(&record(Body::EpochStart), id(1)));
    }
}
