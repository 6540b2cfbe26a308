//! Fences: what nobody has is kept from ever running.
//!
//! Whoever hears that nobody has a request repeats it under another id, and must be able to rely on it. But an attempt may
//! still wait in a queue or on the network, longer than any clock tells. So the shard's primary first records an outcome under
//! that id, as of a precondition that does not hold. It is a record like any other: copies of every version know it, failovers
//! keep it, and an attempt that comes later meets it.
//!
//! Nobody is told that the request never runs before every copy that may be promoted has that record: neither who asked, nor who sent
//! an attempt. Until then a failover may cut the record off, and another attempt may run.
//!
//! A fence that was cut off comes back like any record, and says nothing of the other branches. So nobody is told either while a cut before
//! it is open: a listed store may have run the request. And if a record under the id became a conflict, the outcome stays unknown: that
//! is the request itself, or a fence that came back when the request may have run and been forgotten.

use crate::dedup::DedupEntry;
use crate::outcome::Outcome;
use crate::record::{Body, Record};
use crate::request::{Precondition, Request};
use bytes::Bytes;
use understudy_proto::{NamespaceId, RequestId, Sequence};

/// No object ever has this key, and no client can name it.
pub const FENCE_KEY: &[u8] = &[0xff, 0xff, b'f'];

/// In place of that of a content, so that a copy can tell a fence without its record.
const FINGERPRINT: u64 = u64::from_be_bytes(*b"neverran");

/// What records that the request never ran, unless it did.
pub fn fence(id: RequestId) -> Request {
    let key = Bytes::from_static(FENCE_KEY);
    let never = Precondition::Absent { key, absent: false };
    let request = Request::new(id, NamespaceId(0), Vec::new(), vec![never], Sequence(0));
    Request {
        fingerprint: FINGERPRINT,
        ..request
    }
}

pub fn is_fence(request: &Request) -> bool {
    request.fingerprint == FINGERPRINT && request.ops.is_empty()
}

/// Whether the entry is that of a fence: the request does not run from then on.
pub fn is_fenced(entry: &DedupEntry) -> bool {
    is_of_fence(entry.fingerprint, &entry.outcome)
}

/// Whether the record tells what became of that request: it ran, was recorded again, or became a conflict. A fence bears the id, too,
/// and its outcome is not the request's, which may have run on another branch or may still run.
pub fn tells_of_request(record: &Record, id: RequestId) -> bool {
    record.request_id() == Some(id) && !is_about_fence(record)
}

/// Whether the record is a fence, or the conflict that became of one.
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
            pair: LogPosition::new(1, 2),
            previous: LogPosition::new(1, 1),
            previous_epoch_start: LogPosition::new(1, 1),
            previous_checksum: 0,
            time_ms: 0,
            body,
        }
    }

    /// Its record in an empty shard, and that of its conflict.
    fn records(request: Request) -> [Record; 2] {
        let absent = |_: &_| Ok::<_, StoreError>(None);
        let (body, _) = perform(request, LogPosition::new(1, 2), absent).unwrap();
        let stands = vec![None; body.changes.len()];
        let ran = record(Body::Request(Box::new(body)));
        let cut_off = ran.clone().into_request().unwrap();
        let conflict = Conflict::new(ConflictReason::MayHaveRun, cut_off, stands);
        let conflict = ConflictBody::new(conflict, None, None);
        [ran, record(Body::Conflict(Box::new(conflict)))]
    }

    #[test]
    fn a_fence_does_not_tell_of_the_request_whose_id_it_bears() {
        for record in records(fence(id(1))) {
            assert_eq!(record.request_id(), Some(id(1)));
            assert!(!tells_of_request(&record, id(1)));
        }
    }

    #[test]
    fn a_request_that_fails_like_a_fence_tells_of_itself_and_of_no_other() {
        let key = Bytes::from_static(b"x");
        let exists = vec![Precondition::Absent { key, absent: false }];
        let request = Request::new(id(1), NamespaceId(0), Vec::new(), exists, Sequence(0));
        for record in records(request) {
            assert!(tells_of_request(&record, id(1)));
            assert!(!tells_of_request(&record, id(2)));
        }
        assert!(!tells_of_request(&record(Body::EpochStart), id(1)));
    }
}
