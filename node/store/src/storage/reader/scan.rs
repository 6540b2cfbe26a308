//! Reads ranges of objects for scans and counts.

use super::{Order, ReadView, STATE_FAMILIES, read_object, unknown_key};
use crate::storage::keys::{self, Family, KeyRange};
use crate::storage::open::Database;
use bytes::Bytes;
use understudy_proto::{LogPosition, ShardId};
use understudy_protocol::object::Object;
use understudy_protocol::store::{Generation, Page, PageBudget, StoreError};

/// Selects the objects whose keys have the prefix and lie in `start..end`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ObjectRange {
    pub prefix: Bytes,
    pub start: Bytes,
    pub end: Option<Bytes>,
}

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

impl Database {
    /// Returns a page of the live generation's objects in the range after a key, with the replica's log position at the
    /// same moment.
    pub fn scan(
        &self,
        shard: ShardId,
        range: &ObjectRange,
        after: Option<&[u8]>,
        objects_max: usize,
        bytes_max: usize,
    ) -> Result<Scanned, StoreError> {
        self.read_live(shard, |view, generation| {
            let within = within(shard, generation, range, after);
            object_page(view, within, Order::Ascending, objects_max, bytes_max)
        })
    }

    /// Like [`Database::scan`], in descending order. The page has only keys below `before`.
    pub fn scan_reverse(
        &self,
        shard: ShardId,
        range: &ObjectRange,
        before: Option<&[u8]>,
        objects_max: usize,
        bytes_max: usize,
    ) -> Result<Scanned, StoreError> {
        let end = range.end.as_deref().into_iter().chain(before).min();
        let range = ObjectRange {
            end: end.map(Bytes::copy_from_slice),
            ..range.clone()
        };
        self.read_live(shard, |view, generation| {
            let within = within(shard, generation, &range, None);
            object_page(view, within, Order::Descending, objects_max, bytes_max)
        })
    }

    /// Counts the keys in the range after a key, without decoding or copying their values. The count stops at either
    /// limit, but includes at least one key. `bytes_max` includes the values, because RocksDB reads them with the keys.
    pub fn count_keys(
        &self,
        shard: ShardId,
        range: &ObjectRange,
        after: Option<&[u8]>,
        keys_max: u64,
        bytes_max: usize,
    ) -> Result<Scanned<KeyCount>, StoreError> {
        self.read_live(shard, |view, generation| {
            let Some(within) = within(shard, generation, range, after) else {
                return Ok(KeyCount::default());
            };
            let (mut budget, mut count, mut last) = (PageBudget::new(bytes_max), 0, Vec::new());
            let done = view.each(Family::Objects, &within, &mut |key, value| {
                let name =
                    keys::parse_object(key).map_err(|e| unknown_key(Family::Objects, key, e))?;
                let fits = count < keys_max.max(1) && budget.try_add(name.len() + value.len());
                if fits {
                    count += 1;
                    name.clone_into(&mut last);
                }
                Ok(fits)
            })?;
            Ok(KeyCount {
                keys: count,
                resume_after: (!done).then(|| last.into()),
            })
        })
    }

    /// Runs `read` on a consistent view of the live generation.
    fn read_live<T>(
        &self,
        shard: ShardId,
        read: impl FnOnce(&ReadView<'_>, Generation) -> Result<T, StoreError>,
    ) -> Result<Scanned<T>, StoreError> {
        let view = self.view(shard, STATE_FAMILIES);
        let meta = view.meta()?;
        let generation = meta.live.generation;
        // In an in_sync shard the objects reflect the log up to the commit point.
        let position = match meta.live.applied {
            Some(applied) => applied,
            None => view.end(&meta)?,
        };
        Ok(Scanned {
            result: read(&view, generation)?,
            generation,
            position,
        })
    }
}

/// Reads the first objects of a range in this order. `None` is the empty range.
fn object_page(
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
