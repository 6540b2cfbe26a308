//! The size limits of a request's record, and the sizes that objects and results contribute to it.
//!
//! The sizes are estimated from lengths and fixed overheads, so a request is measured without encoding its record.

use super::is_resolution;
use super::working_object::WorkingObject;
use crate::object::Component;
use crate::outcome::{FailedOp, OpResult, Outcome};
use crate::record::conflict::is_reserved;
use crate::request::{Op, Precondition, Request};
use crate::transaction::is_transaction_key;
use crate::ttl;
use bytes::Bytes;
use understudy_proto::limits::{
    COMPUTED_ANSWER_BYTES_MAX, COMPUTED_CONTENT_BYTES_MAX, COMPUTED_OBJECTS_MAX,
    OPS_PER_REQUEST_MAX, PUBLIC_MESSAGE_BYTES_MAX, RECORD_BYTES_MAX, RESOLUTION_OPS_MAX,
    TRANSACTION_BYTES_MAX, TRANSACTION_SHARDS_MAX,
};

/// Old values, new values and results may fill half of a record. The other half is for operations, preconditions and
/// field headers.
pub(super) const RECORD_BYTES_HALF: usize = RECORD_BYTES_MAX / 2;
/// The operations and conditions of a client's request arrive in one message.
const _: () =
    assert!(PUBLIC_MESSAGE_BYTES_MAX + OPS_PER_REQUEST_MAX * OBJECT_OVERHEAD <= RECORD_BYTES_HALF);
/// A computed request has more operations, the preconditions that `compute.rs` adds, and a response with its own limit.
const _: () = assert!(
    COMPUTED_CONTENT_BYTES_MAX
        + (COMPUTED_OBJECTS_MAX + OPS_PER_REQUEST_MAX) * OBJECT_OVERHEAD
        + COMPUTED_ANSWER_BYTES_MAX
        <= RECORD_BYTES_HALF
);
/// The record of a failed request has each key twice, and no old values.
const _: () = assert!(
    COMPUTED_CONTENT_BYTES_MAX <= PUBLIC_MESSAGE_BYTES_MAX
        && 2 * (PUBLIC_MESSAGE_BYTES_MAX + RESOLUTION_OPS_MAX * OBJECT_OVERHEAD)
            <= RECORD_BYTES_MAX
);
/// Besides its operations and conditions, a part of a transaction across shards has its intent, or else the results of
/// all parts and the decision.
const _: () = assert!(
    2 * (TRANSACTION_BYTES_MAX + OPS_PER_REQUEST_MAX * OBJECT_OVERHEAD)
        + (OPS_PER_REQUEST_MAX + TRANSACTION_SHARDS_MAX) * OBJECT_OVERHEAD
        <= RECORD_BYTES_HALF
);

/// The overhead of a component besides its name and value: two lengths, two tags, and a log position of at most 20
/// bytes.
const COMPONENT_OVERHEAD: usize = 32;
/// The overhead of an object besides its key and components: lengths, tags, a log position and a request id.
const OBJECT_OVERHEAD: usize = 80;
/// The size of a change to the index of expiry times, besides the object's key.
const INDEX_OVERHEAD: usize = OBJECT_OVERHEAD + COMPONENT_OVERHEAD + ttl::INDEX_HEADER_BYTES;

/// Whether a put with this many bytes of keys and values certainly passes the size limits.
pub(crate) fn is_far_below_limit(bytes: usize) -> bool {
    bytes <= RECORD_BYTES_HALF / 2
}

/// Returns the outcome of a request that is too large as a whole. It names the last operation.
pub(super) fn record_too_large(request: &Request) -> Outcome {
    let last = request.ops.len().saturating_sub(1);
    Outcome::Failed(last as u32, FailedOp::TooLarge)
}

/// Returns the size limit for old values, new values and results. A resolution's record contains the conflict, which
/// alone may exceed half a record. So a request on reserved keys gets all the space that its own content leaves.
pub(super) fn bytes_max(request: &Request) -> usize {
    let lifts_limit = |op: &Op| is_reserved(op.key()) && !is_transaction_key(op.key());
    if !request.ops.iter().any(lifts_limit) {
        return RECORD_BYTES_HALF;
    }
    if is_resolution(request) && request.ops.len() == 1 && request.preconditions.len() == 1 {
        // Removing the conflict alone always works. Its record is within the limit (`record/abridge.rs`), unless an earlier
        // version logged a conflict that is beyond the limit itself.
        return usize::MAX;
    }
    let ops = request.ops.iter().map(Op::size);
    let conditions = request.preconditions.iter().map(Precondition::size);
    let content: usize = ops
        .chain(conditions)
        .map(|size| size + OBJECT_OVERHEAD)
        .sum();
    (RECORD_BYTES_MAX - 4 * OBJECT_OVERHEAD).saturating_sub(content)
}

impl WorkingObject {
    /// Returns the object's share of the record size. The whole old and new object count even for a partial change, so
    /// that anything that can be written can also be deleted.
    pub(super) fn record_size(&self, key: &Bytes) -> usize {
        let values = if self.touched.is_empty() {
            0
        } else {
            let with_index = |components: &[Component]| {
                let is_indexed = ttl::split(components).1.is_some();
                size_of(components) + usize::from(is_indexed) * (INDEX_OVERHEAD + key.len())
            };
            let before = self.before.as_ref();
            before.map_or(0, |o| with_index(&o.components)) + with_index(self.components())
        };
        OBJECT_OVERHEAD + key.len() + values
    }
}

pub(super) fn size_of(components: &[Component]) -> usize {
    let (visible, expiry) = ttl::split(components);
    let sizes = visible
        .iter()
        .map(|c| COMPONENT_OVERHEAD + c.name.len() + c.value.size());
    sizes.sum::<usize>() + expiry.map_or(0, |_| COMPONENT_OVERHEAD + 8)
}

pub(super) fn result_size(result: &OpResult) -> usize {
    match result {
        OpResult::Object(Some(object)) => OBJECT_OVERHEAD + size_of(&object.components),
        _ => 0,
    }
}
