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
    entry.fingerprint == FINGERPRINT && entry.outcome == Outcome::ConditionFailed(0)
}
