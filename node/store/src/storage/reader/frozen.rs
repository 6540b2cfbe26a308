//! `ReadView`, a frozen, consistent view of one replica. Every read of more than one key uses a view.
//!
//! The newest durable changes are not in RocksDB yet. They are *deferred*: buffered in sorted in-memory maps, called
//! *tables* here. A view lays these tables over a RocksDB snapshot.

use super::{bounds, corrupt, current, read_error};
use crate::storage::deferred::{Entries, Tables};
use crate::storage::keys::{self, Family, KeyRange};
use crate::storage::open::Database;
use bytes::Bytes;
use rocksdb::{DBRawIterator, Snapshot};
use understudy_proto::{LogPosition, ShardId};
use understudy_protocol::codec::Malformed;
use understudy_protocol::store::{Meta, Page, PageBudget, StoreError};

/// The families that are needed to read objects, records and the replica's log position.
pub(in crate::storage) const STATE_FAMILIES: &[Family] =
    &[Family::Meta, Family::Log, Family::Objects];

pub(in crate::storage) struct ReadView<'a> {
    database: &'a Database,
    snapshot: Snapshot<'a>,
    shard: ShardId,
    deferred: Vec<(Family, Tables)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::storage) enum Order {
    Ascending,
    Descending,
}

impl Database {
    /// Takes a view in which only these families may be read. The view shares their in-memory tables copy-on-write, so
    /// the next change of a table clones it while the view exists.
    pub(in crate::storage) fn view(&self, shard: ShardId, families: &[Family]) -> ReadView<'_> {
        let snapshot = || self.db.snapshot();
        let (deferred, snapshot) = self.deferred.tables_with(shard, families, snapshot);
        ReadView {
            database: self,
            snapshot,
            shard,
            deferred,
        }
    }
}

impl ReadView<'_> {
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    pub fn database(&self) -> &Database {
        self.database
    }

    pub fn meta(&self) -> Result<Meta, StoreError> {
        let at = keys::meta(self.shard);
        match self.get(Family::Meta, &at)? {
            Some(bytes) => Meta::decode(&bytes).map_err(|e| corrupt(Family::Meta, &at, e)),
            None => Ok(Meta::empty()),
        }
    }

    /// Returns the log position of the last record. Its epoch is the last one that started at or before it.
    pub fn end(&self, meta: &Meta) -> Result<LogPosition, StoreError> {
        let log = keys::of_generation(self.shard, meta.live.generation);
        let last = self.first(Family::Log, &log, Order::Descending, |key, _| {
            let malformed = |what| corrupt(Family::Log, key, Malformed(what));
            let version = keys::parse_record(key).map_err(|_| malformed("an unknown key"))?;
            let starts = meta.live.epoch_starts.iter().rev();
            let start = starts.copied().find(|start| start.version <= version);
            let start = start.ok_or_else(|| malformed("a record before the first epoch"))?;
            Ok(LogPosition { version, ..start })
        })?;
        Ok(last.unwrap_or(meta.live.base))
    }

    pub fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if let Some(value) = self.tables(family).iter().find_map(|it| it.get(key)) {
            return Ok(value.map(|value| Bytes::copy_from_slice(value)));
        }
        let value = self
            .snapshot
            .get_pinned_cf(self.database.family(family), key)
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
        self.walk(family, range, order, true, &mut |key, value| {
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
        let done = self.walk(family, range, order, false, &mut |key, value| {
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
        self.walk(family, range, Order::Ascending, false, visit)
    }

    fn tables(&self, family: Family) -> &Tables {
        let entry = self.deferred.iter().find(|(other, _)| *other == family);
        &entry.expect("the view includes the family").1
    }

    /// Visits a range, merging the in-memory tables with RocksDB. The newest source that has a key wins. `fill` allows
    /// the blocks that are read to enter RocksDB's cache.
    fn walk(
        &self,
        family: Family,
        range: &KeyRange,
        order: Order,
        fill: bool,
        visit: Visit<'_>,
    ) -> Result<bool, StoreError> {
        if range.from >= range.to {
            return Ok(true);
        }
        let tables = self.tables(family);
        let mut iters: Vec<_> = tables.iter().map(|table| table.within(range)).collect();
        let mut heads: Vec<_> = iters.iter_mut().map(|iter| order.next(iter)).collect();
        let (handle, options) = (self.database.family(family), bounds(range, fill));
        let mut stored = self.snapshot.raw_iterator_cf_opt(handle, options);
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
            let keys = heads.iter().flatten().map(|(key, _)| *key);
            let keys = keys.chain(db_entry.map(|(key, _)| key));
            let Some(key) = order.nearest(keys) else {
                return Ok(true);
            };
            let db_value = db_entry
                .filter(|(at, _)| *at == key)
                .map(|(_, value)| value);
            let mut newest = None;
            for ((table, head), iter) in tables.iter().zip(&mut heads).zip(&mut iters) {
                let in_table = match *head {
                    Some((at, value)) if at == key => {
                        *head = order.next(iter);
                        Some(value)
                    }
                    _ => table.covering_range(key).map(|_| None),
                };
                newest = newest.or(in_table);
            }
            if let Some(value) = newest.unwrap_or(db_value)
                && !visit(key, value)?
            {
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

impl Order {
    fn next<'a>(self, entries: &mut Entries<'a>) -> Option<(&'a [u8], Option<&'a [u8]>)> {
        let (key, value) = match self {
            Order::Ascending => entries.next(),
            Order::Descending => entries.next_back(),
        }?;
        Some((key, value.as_deref()))
    }

    fn nearest<'a>(self, keys: impl Iterator<Item = &'a [u8]>) -> Option<&'a [u8]> {
        match self {
            Order::Ascending => keys.min(),
            Order::Descending => keys.max(),
        }
    }

    /// Whether a scan of `range` in this order starts inside `other`.
    fn begins_in(self, range: &KeyRange, other: &KeyRange) -> bool {
        match self {
            Order::Ascending => other.from <= range.from && range.from < other.to,
            Order::Descending => other.from < range.to && range.to <= other.to,
        }
    }

    fn begin(self, stored: &mut DBRawIterator<'_>) {
        match self {
            Order::Ascending => stored.seek_to_first(),
            Order::Descending => stored.seek_to_last(),
        }
    }

    fn step(self, stored: &mut DBRawIterator<'_>) {
        match self {
            Order::Ascending => stored.next(),
            Order::Descending => stored.prev(),
        }
    }

    fn skip_range(self, stored: &mut DBRawIterator<'_>, range: &KeyRange) {
        match self {
            Order::Ascending => stored.seek(&range.to),
            Order::Descending => {
                stored.seek_for_prev(&range.from);
                if stored.key() == Some(&range.from[..]) {
                    stored.prev();
                }
            }
        }
    }
}
