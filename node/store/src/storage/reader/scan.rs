//! Reads ranges of objects for scans and counts.

use crate::storage::decode::read_object;
use crate::storage::keys::{self, Family, KeyRange};
use crate::storage::view::{Order, ReadView};
use bytes::Bytes;
use understudy_proto::{LogPosition, ShardId};
use understudy_protocol::object::Object;
use understudy_protocol::store::{Generation, Page, StoreError};

pub use understudy_protocol::shard::effect::ObjectRange;

/// The result of reading a range, with the state from which it was read.
#[derive(Debug)]
pub struct Scanned<T = Page<(Bytes, Object)>> {
    pub result: T,
    pub generation: Generation,
    /// The result reflects exactly the log up to this position.
    pub position: LogPosition,
}

/// The number of keys at the start of a range.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyCount {
    pub keys: u64,
    /// The last key that was counted, if more keys follow.
    pub resume_after: Option<Bytes>,
}

/// Reads the first objects of a range in this order. `None` is the empty range.
pub(super) fn object_page(
    view: &ReadView<'_>,
    range: Option<KeyRange>,
    order: Order,
    objects_max: usize,
    bytes_max: usize,
) -> Result<Page<(Bytes, Object)>, StoreError> {
    let Some(range) = range else {
        return Ok(Page {
            items: Vec::new(),
            done: true,
        });
    };
    view.page_in_order(
        Family::Objects,
        &range,
        order,
        bytes_max,
        objects_max,
        read_object,
    )
}

/// Returns the stored keys for the part of the range after `after`, or `None` if that part is empty.
pub(super) fn within(
    shard: ShardId,
    generation: Generation,
    range: &ObjectRange,
    after: Option<&[u8]>,
) -> Option<KeyRange> {
    let mut within = keys::starting_with(&keys::object(shard, generation, &range.prefix));
    let start = keys::object(shard, generation, &range.start);
    within.from = within.from.max(start);
    if let Some(end) = &range.end {
        within.to = within.to.min(keys::object(shard, generation, end));
    }
    if let Some(key) = after {
        let next = keys::after(&keys::object(shard, generation, key));
        within.from = within.from.max(next);
    }
    (within.from < within.to).then_some(within)
}
