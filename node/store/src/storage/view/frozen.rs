//! `ReadView`, a frozen, consistent view of one replica. Every read of more than one key uses a view.
//!
//! The newest durable changes are not in RocksDB yet. They are *deferred*: buffered in sorted in-memory maps, called
//! *tables* here. A view lays these tables over a RocksDB snapshot. The log is read by version (`log`), and
//! the other families by key.

use super::gap_detection::Stretch;
use super::log_ends::LogEnds;
use super::order::Order;
use crate::storage::decode::{corrupt, current, read_error};
use crate::storage::deferred::{Deferred, Entries, Gap, Overlay, Value, Written};
use crate::storage::keys::{self, Family, KeyRange};
use crate::storage::rocks::{Rocks, bounds};
use bytes::Bytes;
use rocksdb::{DBRawIterator, Snapshot};
use understudy_proto::ShardId;
use understudy_proto::limits::SCRUB_PAGE_BYTES;
use understudy_protocol::store::{Meta, Page, PageBudget, StoreError};

/// The families that are needed to read objects, records and the replica's log position.
pub(in crate::storage) const STATE_FAMILIES: &[Family] =
    &[Family::Meta, Family::Log, Family::Objects];

const READAHEAD_BYTES: usize = 128 * 1024;

/// How a range is read from the files.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    /// The blocks enter the cache.
    Cached,
    Uncached,
    /// Uncached, and `READAHEAD_BYTES` at a time.
    Sequential,
}

pub(in crate::storage) struct ReadView<'a> {
    db: &'a Rocks,
    deferred: &'a Deferred,
    snapshot: Snapshot<'a>,
    /// Identifies the logs in the snapshot (`log_ends`).
    state: Option<u64>,
    shard: ShardId,
    overlay: Overlay,
}

impl<'a> ReadView<'a> {
    pub fn new(
        db: &'a Rocks,
        deferred: &'a Deferred,
        shard: ShardId,
        families: &[Family],
    ) -> ReadView<'a> {
        let snapshot = || db.log_ends.snapshot(db);
        let (overlay, (snapshot, state)) = deferred.overlay_with(shard, families, snapshot);
        ReadView {
            db,
            deferred,
            snapshot,
            state,
            shard,
            overlay,
        }
    }

    pub fn shard(&self) -> ShardId {
        self.shard
    }

    pub fn meta(&self) -> Result<Meta, StoreError> {
        let at = keys::meta(self.shard);
        match self.get(Family::Meta, &at)? {
            Some(bytes) => Meta::decode(&bytes).map_err(|e| corrupt(Family::Meta, &at, e)),
            None => Ok(Meta::empty()),
        }
    }

    pub fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let mut tables = self.overlay.tables(family).iter();
        if let Some(written) = tables.find_map(|it| it.get(key)) {
            return Ok(written.value().map(|value| value.copied().into_stored()));
        }
        let value = self
            .snapshot
            .get_pinned_cf(self.db.family(family), key)
            .map_err(|e| read_error(family, key, &e))?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    /// Applies `read` to the first key and value of the range in the given order.
    pub fn first<T>(
        &self,
        family: Family,
        range: &KeyRange,
        order: Order,
        read: impl Fn(&[u8], &[u8]) -> Result<T, StoreError>,
    ) -> Result<Option<T>, StoreError> {
        let mut first = None;
        self.walk(family, range, order, Access::Cached, &mut |key, value| {
            first = Some(read(key, value)?);
            Ok(false)
        })?;
        Ok(first)
    }

    /// Collects items in ascending order while they fit. `read` returns an item's size and the item.
    pub fn page<T>(
        &self,
        family: Family,
        range: &KeyRange,
        bytes_max: usize,
        items_max: usize,
        read: impl FnMut(&[u8], &[u8]) -> Result<(usize, T), StoreError>,
    ) -> Result<Page<T>, StoreError> {
        self.page_in_order(family, range, Order::Ascending, bytes_max, items_max, read)
    }

    /// Like [`ReadView::page`], in either order.
    pub fn page_in_order<T>(
        &self,
        family: Family,
        range: &KeyRange,
        order: Order,
        bytes_max: usize,
        items_max: usize,
        mut read: impl FnMut(&[u8], &[u8]) -> Result<(usize, T), StoreError>,
    ) -> Result<Page<T>, StoreError> {
        let (mut budget, mut items) = (PageBudget::new(bytes_max), Vec::new());
        // A seek reads a block in each level, which may hold a large value outside the range. The next page of a scan seeks
        // to the same blocks in most shards. Scrubs and snapshots, which have no limit of items, would only flush the cache.
        let access = match items_max == usize::MAX && bytes_max >= SCRUB_PAGE_BYTES {
            true => Access::Uncached,
            false => Access::Cached,
        };
        let done = self.walk(family, range, order, access, &mut |key, value| {
            let (bytes, item) = read(key, value)?;
            let fits = budget.try_add(bytes) && items.len() < items_max;
            items.extend(fits.then_some(item));
            Ok(fits)
        })?;
        Ok(Page { items, done })
    }

    /// Passes a range to `emit` in pages. Returns false if `emit` stopped the read.
    pub fn pages<T>(
        &self,
        family: Family,
        range: &KeyRange,
        bytes_max: usize,
        read: impl Fn(&[u8], &[u8]) -> Result<(usize, T), StoreError>,
        mut emit: impl FnMut(Vec<T>) -> bool,
    ) -> Result<bool, StoreError> {
        let (mut budget, mut page) = (PageBudget::new(bytes_max), Vec::new());
        let done = self.each(family, range, &mut |key, value| {
            let (bytes, item) = read(key, value)?;
            if !budget.try_add(bytes) {
                if !emit(std::mem::take(&mut page)) {
                    return Ok(false);
                }
                budget = PageBudget::new(bytes_max);
                budget.try_add(bytes);
            }
            page.push(item);
            Ok(true)
        })?;
        Ok(done && (page.is_empty() || emit(page)))
    }

    /// Visits a range in ascending order, without filling the cache. Returns false if `visit` stopped the read.
    pub fn each(
        &self,
        family: Family,
        range: &KeyRange,
        visit: Visit<'_>,
    ) -> Result<bool, StoreError> {
        self.walk(family, range, Order::Ascending, Access::Uncached, visit)
    }

    /// Like [`ReadView::each`], with few large reads.
    pub fn sweep(
        &self,
        family: Family,
        range: &KeyRange,
        visit: Visit<'_>,
    ) -> Result<bool, StoreError> {
        self.walk(family, range, Order::Ascending, Access::Sequential, visit)
    }

    /// Returns the cache, and the state of this view's snapshot.
    pub(super) fn log_ends(&self) -> (&LogEnds, Option<u64>) {
        (&self.db.log_ends, self.state)
    }

    pub(super) fn overlay(&self) -> &Overlay {
        &self.overlay
    }

    /// Returns an unpositioned iterator over the snapshot. `fill` allows the blocks that are read to enter RocksDB's
    /// cache.
    pub(super) fn stored(&self, family: Family, range: &KeyRange, fill: bool) -> DBRawIterator<'_> {
        let handle = self.db.family(family);
        self.snapshot
            .raw_iterator_cf_opt(handle, bounds(range, fill))
    }

    /// Visits a range. Among the objects it leaves out the known gaps, and records new ones.
    fn walk(
        &self,
        family: Family,
        range: &KeyRange,
        order: Order,
        access: Access,
        visit: Visit<'_>,
    ) -> Result<bool, StoreError> {
        if range.from >= range.to {
            return Ok(true);
        }
        let Some(moment) = self.overlay.moment.filter(|_| family == Family::Objects) else {
            return self.merge(family, range, order, access, &mut |key, value| {
                value.map_or(Ok(true), |value| visit(key, value))
            });
        };
        let record = |gap: Option<Gap>| {
            if let Some(gap) = gap {
                self.deferred.record_gap(self.shard, moment, gap);
            }
        };
        let gaps = self.overlay.gaps.as_ref();
        let mut gaps = gaps.map_or(&[][..], |gaps| gaps.within(range)).iter();
        let (mut stretch, mut rest) = (Stretch::new(range, order), range.clone());
        loop {
            let gap = order.next(&mut gaps);
            let part = order.take_until(&mut rest, gap.map(|gap| &gap.range));
            let done = self.merge(family, &part, order, access, &mut |key, value| {
                let Some(value) = value else {
                    stretch.on_deleted_key();
                    return Ok(true);
                };
                record(stretch.end_at(Some(key)));
                visit(key, value)
            })?;
            match gap {
                _ if !done => return Ok(false),
                Some(gap) => stretch.on_gap(gap),
                None => break,
            }
        }
        record(stretch.end_at(None));
        Ok(true)
    }

    /// Merges the in-memory tables with RocksDB. The newest source that has a key wins. Also visits the keys that the
    /// tables delete.
    fn merge(
        &self,
        family: Family,
        range: &KeyRange,
        order: Order,
        access: Access,
        visit: VisitAny<'_>,
    ) -> Result<bool, StoreError> {
        if range.from >= range.to {
            return Ok(true);
        }
        let tables = self.overlay.tables(family);
        let mut iters: Vec<Entries<'_>> = tables.iter().map(|table| table.within(range)).collect();
        let mut heads: Vec<_> = iters.iter_mut().map(|iter| order.next(iter)).collect();
        let mut options = bounds(range, access == Access::Cached);
        if access == Access::Sequential {
            options.set_readahead_size(READAHEAD_BYTES);
        }
        let mut stored = self
            .snapshot
            .raw_iterator_cf_opt(self.db.family(family), options);
        let mut scratch = Vec::new();
        // Deleted ranges are skipped without reading them, because they may be corrupt.
        let mut deleted = tables.iter().flat_map(|table| table.deleted());
        match deleted.find(|deleted| order.begins_in(range, deleted)) {
            // The whole range is deleted. An unpositioned iterator yields nothing.
            Some(deleted) if deleted.from <= range.from && range.to <= deleted.to => {}
            Some(deleted) => order.skip_range(&mut stored, deleted),
            None => order.begin(&mut stored),
        }
        loop {
            let db_entry = current(&stored, family)?;
            let deleted_by = |key| tables.iter().find_map(|table| table.covering_range(key));
            if let Some(deleted) = db_entry.and_then(|(key, _)| deleted_by(key)) {
                order.skip_range(&mut stored, deleted);
                continue;
            }
            let keys = heads.iter().flatten().map(|&(key, _)| &key[..]);
            let keys = keys.chain(db_entry.map(|(key, _)| key));
            let Some(key) = order.nearest(keys) else {
                return Ok(true);
            };
            let db_value = db_entry
                .filter(|(at, _)| *at == key)
                .map(|(_, value)| value);
            let mut newest: Option<Written<&Value>> = None;
            for ((table, head), iter) in tables.iter().zip(&mut heads).zip(&mut iters) {
                let in_table = match *head {
                    Some((at, value)) if at[..] == *key => {
                        *head = order.next(iter);
                        Some(value.as_ref().into())
                    }
                    _ => table.covering_range(key).map(|_| Written::Deleted),
                };
                newest = newest.or(in_table);
            }
            let value = match newest {
                Some(written) => written.value().map(|value| value.stored(&mut scratch)),
                None => db_value,
            };
            #[cfg(test)]
            STEPS.set(STEPS.get() + 1);
            if !visit(key, value)? {
                return Ok(false);
            }
            if db_value.is_some() {
                order.step(&mut stored);
            }
        }
    }
}

/// A callback for a key and its value. Returns whether to continue.
type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<bool, StoreError>;
/// Like [`Visit`]. A deleted key has no value.
type VisitAny<'a> = &'a mut dyn FnMut(&[u8], Option<&[u8]>) -> Result<bool, StoreError>;

#[cfg(test)]
thread_local! {
    /// The number of keys that this thread's range reads have merged.
    pub(in crate::storage) static STEPS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}
