//! A copy at one moment: what is deferred of it, over a snapshot of RocksDB. Every read of more than one key goes through here.

use super::{bounds, corrupt, current, read_error};
use crate::storage::deferred::{Entries, Tables};
use crate::storage::keys::{self, Family, KeyRange};
use crate::storage::open::Database;
use bytes::Bytes;
use rocksdb::{DBRawIterator, Snapshot};
use understudy_proto::{LogPosition, ShardId};
use understudy_protocol::codec::Malformed;
use understudy_protocol::store::{Meta, Page, PageBudget, StoreError};

/// Enough to read objects and records, and to know where the copy stands.
pub(in crate::storage) const STATE: &[Family] = &[Family::Meta, Family::Log, Family::Objects];

pub(in crate::storage) struct Frozen<'a> {
    database: &'a Database,
    snapshot: Snapshot<'a>,
    shard: ShardId,
    deferred: Vec<(Family, Tables)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::storage) enum Order {
    Rising,
    Falling,
}

impl Database {
    /// Only these families may be read of it. While it is held, the next change copies what is deferred of them.
    pub(in crate::storage) fn frozen(&self, shard: ShardId, families: &[Family]) -> Frozen<'_> {
        let snapshot = || self.db.snapshot();
        let (deferred, snapshot) = self.deferred.tables_with(shard, families, snapshot);
        Frozen {
            database: self,
            snapshot,
            shard,
            deferred,
        }
    }
}

impl Frozen<'_> {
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

    /// The pair of the last record: its epoch is the last that began at or before it.
    pub fn end(&self, meta: &Meta) -> Result<LogPosition, StoreError> {
        let log = keys::of_generation(self.shard, meta.live.generation);
        let last = self.first(Family::Log, &log, Order::Falling, |key, _| {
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
        if let Some(found) = self.tables(family).iter().find_map(|it| it.get(key)) {
            return Ok(found.map(|value| Bytes::copy_from_slice(value)));
        }
        let found = self
            .snapshot
            .get_pinned_cf(self.database.family(family), key)
            .map_err(|e| read_error(family, key, &e))?;
        Ok(found.map(|value| Bytes::copy_from_slice(&value)))
    }

    /// What `read` makes of the key and value with which a range begins in that order.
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

    /// Takes items while they fit; `read` gives an item and its bytes.
    pub fn page<T>(
        &self,
        family: Family,
        range: &KeyRange,
        bytes_max: usize,
        items_max: usize,
        mut read: impl FnMut(&[u8], &[u8]) -> Result<(usize, T), StoreError>,
    ) -> Result<Page<T>, StoreError> {
        let (mut budget, mut items) = (PageBudget::new(bytes_max), Vec::new());
        let done = self.each(family, range, &mut |key, value| {
            let (bytes, item) = read(key, value)?;
            let fits = budget.takes(bytes) && items.len() < items_max;
            items.extend(fits.then_some(item));
            Ok(fits)
        })?;
        Ok(Page { items, done })
    }

    /// Gives a range in pages. False: nobody wanted more.
    pub fn pages<T>(
        &self,
        family: Family,
        range: &KeyRange,
        bytes_max: usize,
        read: impl Fn(&[u8], &[u8]) -> Result<(usize, T), StoreError>,
        mut give: impl FnMut(Vec<T>) -> bool,
    ) -> Result<bool, StoreError> {
        let (mut budget, mut page) = (PageBudget::new(bytes_max), Vec::new());
        let done = self.each(family, range, &mut |key, value| {
            let (bytes, item) = read(key, value)?;
            if !budget.takes(bytes) {
                if !give(std::mem::take(&mut page)) {
                    return Ok(false);
                }
                budget = PageBudget::new(bytes_max);
                budget.takes(bytes);
            }
            page.push(item);
            Ok(true)
        })?;
        Ok(done && (page.is_empty() || give(page)))
    }

    /// In rising order, and round the cache. False: `visit` ended it.
    pub fn each(
        &self,
        family: Family,
        range: &KeyRange,
        visit: Visit<'_>,
    ) -> Result<bool, StoreError> {
        self.walk(family, range, Order::Rising, false, visit)
    }

    fn tables(&self, family: Family) -> &Tables {
        let found = self.deferred.iter().find(|(of, _)| *of == family);
        &found.expect("the family was frozen").1
    }

    /// Merges the tables and RocksDB: the newest that says anything of a key counts. `fill`: as in [`bounds`].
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
        let mut rests: Vec<_> = tables.iter().map(|table| table.within(range)).collect();
        let mut heads: Vec<_> = rests.iter_mut().map(|rest| order.next(rest)).collect();
        let (handle, options) = (self.database.family(family), bounds(range, fill));
        let mut stored = self.snapshot.raw_iterator_cf_opt(handle, options);
        // What is deleted is not even read: it may be damaged.
        let mut deleted = tables.iter().flat_map(|table| table.deleted());
        match deleted.find(|deleted| order.begins_in(range, deleted)) {
            // An iterator that is set nowhere has nothing.
            Some(deleted) if deleted.from <= range.from && range.to <= deleted.to => {}
            Some(deleted) => order.pass(&mut stored, deleted),
            None => order.begin(&mut stored),
        }
        loop {
            let below = current(&stored, family)?;
            let hiding = |key| tables.iter().find_map(|table| table.deleted_around(key));
            if let Some(deleted) = below.and_then(|(key, _)| hiding(key)) {
                order.pass(&mut stored, deleted);
                continue;
            }
            let keys = heads.iter().flatten().map(|(key, _)| *key);
            let keys = keys.chain(below.map(|(key, _)| key));
            let Some(key) = order.nearest(keys) else {
                return Ok(true);
            };
            let below = below.filter(|(at, _)| *at == key).map(|(_, value)| value);
            let mut newest = None;
            for ((table, head), rest) in tables.iter().zip(&mut heads).zip(&mut rests) {
                let here = match *head {
                    Some((at, value)) if at == key => {
                        *head = order.next(rest);
                        Some(value)
                    }
                    _ => table.deleted_around(key).map(|_| None),
                };
                newest = newest.or(here);
            }
            if let Some(value) = newest.unwrap_or(below)
                && !visit(key, value)?
            {
                return Ok(false);
            }
            if below.is_some() {
                order.step(&mut stored);
            }
        }
    }
}

/// Gets a key and its value, and says whether it wants more.
type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<bool, StoreError>;

impl Order {
    fn next<'a>(self, entries: &mut Entries<'a>) -> Option<(&'a [u8], Option<&'a [u8]>)> {
        let (key, value) = match self {
            Order::Rising => entries.next(),
            Order::Falling => entries.next_back(),
        }?;
        Some((key, value.as_deref()))
    }

    fn nearest<'a>(self, keys: impl Iterator<Item = &'a [u8]>) -> Option<&'a [u8]> {
        match self {
            Order::Rising => keys.min(),
            Order::Falling => keys.max(),
        }
    }

    fn begins_in(self, range: &KeyRange, other: &KeyRange) -> bool {
        match self {
            Order::Rising => other.from <= range.from && range.from < other.to,
            Order::Falling => other.from < range.to && range.to <= other.to,
        }
    }

    fn begin(self, stored: &mut DBRawIterator<'_>) {
        match self {
            Order::Rising => stored.seek_to_first(),
            Order::Falling => stored.seek_to_last(),
        }
    }

    fn step(self, stored: &mut DBRawIterator<'_>) {
        match self {
            Order::Rising => stored.next(),
            Order::Falling => stored.prev(),
        }
    }

    fn pass(self, stored: &mut DBRawIterator<'_>, range: &KeyRange) {
        match self {
            Order::Rising => stored.seek(&range.to),
            Order::Falling => {
                stored.seek_for_prev(&range.from);
                if stored.key() == Some(&range.from[..]) {
                    stored.prev();
                }
            }
        }
    }
}
