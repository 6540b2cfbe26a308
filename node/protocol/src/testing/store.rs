//! An in-memory replacement for a node's store. Writes are volatile until they are synced, and a crash loses unsynced
//! writes.
//!
//! Batches are atomic, and are lost newest first, as in a write-ahead log. Unlike the real store, this one also asserts
//! a replica's obligations: batch numbers have no gaps, and records are appended in order.

use super::tables::MemoryTables;
use crate::codec::Malformed;
use crate::dedup::DedupEntry;
use crate::features::FeatureLevel;
use crate::object::Object;
use crate::record::{EncodedRecord, Record};
use crate::store::{
    Batch, DiskSpace, Generation, MARKER, Meta, Orphan, Page, PageBudget, Saved, Staged,
    StoreChange, StoreError, Stored,
};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use understudy_proto::failure::Reason;
use understudy_proto::{ClientId, LogPosition, RequestId, Sequence, ShardId, Version};

/// Selects which writes are visible to reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Reads {
    /// Only synced batches, as in the real store.
    #[default]
    Durable,
    /// Unsynced batches too. This is harsher than the contract allows, and exposes code that relies on the contract.
    Written,
}

/// Identifies a stored value that a test corrupts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Part {
    Object(Generation, Bytes),
    Record(Generation, Version),
    Dedup(Generation, RequestId),
    Orphan(LogPosition),
    Meta,
}

/// Only every nth batch has its dedup entries compared with its records, because checking all would be slow.
const ENTRIES_COMPARED_EVERY: u64 = 8;

/// Asserts that the batch's dedup entries follow from its records, since a store may derive them from the log
/// ([`Batch`]).
fn assert_entries_match_records(batch: &Batch) {
    let (mut derived, mut put, mut appends) = (BTreeMap::new(), BTreeMap::new(), false);
    for change in batch.expanded().iter() {
        match change {
            StoreChange::AppendRecord { record, .. } => {
                let (record, _) = Record::decode(&record.bytes).expect("the record is well-formed");
                derived.extend(record.dedup_after());
                appends = true;
            }
            StoreChange::PutDedup { id, entry, .. } => drop(put.insert(*id, entry.clone())),
            StoreChange::PutObject { .. }
            | StoreChange::PutMeta(_)
            | StoreChange::DropOrphan { .. }
            | StoreChange::InChild { .. }
            | StoreChange::TrimLog { .. } => {}
            _ => return,
        }
    }
    assert!(
        !appends || put == derived,
        "shard {}: batch {} has dedup entries that do not match its records",
        batch.shard,
        batch.number
    );
}

/// One node's store. A clone is a copy of the whole disk.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore {
    durable: MemoryTables,
    /// Written and not synced, oldest first.
    unsynced: VecDeque<Batch>,
    /// Durable plus unsynced; kept only for [`Reads::Written`].
    written: Option<MemoryTables>,
    /// The number of each shard's last batch since the shard was opened.
    numbers: BTreeMap<ShardId, u64>,
    fail_next: Option<Reason>,
    failed: Option<Reason>,
    fail_reads: Option<StoreError>,
    /// The free space that the store reports.
    pub disk_space: DiskSpace,
    /// The size that the store reports for each replica.
    pub replica_bytes: u64,
    /// Durable as soon as it is set.
    pub feature_level: FeatureLevel,
}

impl MemoryStore {
    /// An empty disk.
    pub fn new() -> MemoryStore {
        MemoryStore::default()
    }

    /// Selects which writes are visible to reads.
    pub fn set_reads(&mut self, reads: Reads) {
        self.written = match reads {
            Reads::Durable => None,
            Reads::Written => {
                let mut tables = self.durable.clone();
                self.unsynced.iter().for_each(|batch| tables.apply(batch));
                Some(tables)
            }
        };
    }

    /// Writes a batch, which a crash before the next sync may lose. On an error the batch is not written. After any
    /// error but `StorageFull`, all writes fail until the store is reopened ([`MemoryStore::crash`]).
    pub fn write(&mut self, batch: Batch) -> Result<(), Reason> {
        if let Some(reason) = self.failed {
            return Err(reason);
        }
        if let Some(reason) = self.fail_next.take() {
            self.failed = (reason != Reason::StorageFull).then_some(reason);
            return Err(reason);
        }
        let previous = self.numbers.insert(batch.shard, batch.number);
        assert!(
            previous.is_none_or(|previous| previous + 1 == batch.number),
            "shard {} wrote batch {} after batch {previous:?}",
            batch.shard,
            batch.number
        );
        if batch.number.is_multiple_of(ENTRIES_COMPARED_EVERY) {
            assert_entries_match_records(&batch);
        }
        if let Some(written) = &mut self.written {
            written.apply(&batch);
        }
        self.unsynced.push_back(batch);
        Ok(())
    }

    /// Makes all batches durable. Returns the last synced batch number of each shard.
    pub fn sync(&mut self) -> Vec<(ShardId, u64)> {
        self.sync_upto(usize::MAX)
    }

    /// Makes the oldest `count` unsynced batches durable.
    pub fn sync_upto(&mut self, count: usize) -> Vec<(ShardId, u64)> {
        let mut persisted = BTreeMap::new();
        for batch in self.unsynced.drain(..count.min(self.unsynced.len())) {
            self.durable.apply(&batch);
            persisted.insert(batch.shard, batch.number);
        }
        persisted.into_iter().collect()
    }

    /// Simulates a crash of the process or machine. The oldest `keep` unsynced batches survive, and the others are
    /// lost. Injected faults end, and every shard must be reopened.
    pub fn crash(&mut self, keep: usize) {
        self.sync_upto(keep);
        self.unsynced.clear();
        self.numbers.clear();
        self.fail_next = None;
        self.failed = None;
        self.fail_reads = None;
        if self.written.is_some() {
            self.written = Some(self.durable.clone());
        }
    }

    /// The next write fails with this reason.
    pub fn fail_next_write(&mut self, reason: Reason) {
        self.fail_next = Some(reason);
    }

    /// Makes all reads fail with this error, or succeed again with `None`.
    pub fn fail_reads(&mut self, error: Option<StoreError>) {
        self.fail_reads = error;
    }

    /// Corrupts the stored bytes of one value. Returns false if the value does not exist.
    pub fn damage(&mut self, shard: ShardId, part: &Part, mutate: impl Fn(&mut Vec<u8>)) -> bool {
        let damage = |tables: &mut MemoryTables| {
            let value = match part {
                Part::Object(g, key) => tables.objects.get_mut(&(shard, *g, key.clone())),
                Part::Record(g, version) => tables.log.get_mut(&(shard, *g, *version)),
                Part::Dedup(g, id) => tables.dedup.get_mut(&(shard, *g, *id)),
                Part::Orphan(position) => tables.orphans.get_mut(&(shard, *position)),
                Part::Meta => tables.meta.get_mut(&shard),
            };
            value.is_some_and(|value| {
                let mut bytes = value.to_vec();
                mutate(&mut bytes);
                *value = bytes.into();
                true
            })
        };
        if let Some(written) = &mut self.written {
            damage(written);
        }
        damage(&mut self.durable)
    }

    /// Silently removes a stored object, as corruption might. Returns false if the object does not exist.
    pub fn lose_object(&mut self, shard: ShardId, generation: Generation, key: &[u8]) -> bool {
        let key = (shard, generation, Bytes::copy_from_slice(key));
        if let Some(written) = &mut self.written {
            written.objects.remove(&key);
        }
        self.durable.objects.remove(&key).is_some()
    }

    /// Loads the state of a starting replica. Its batch numbers restart.
    pub fn open_shard(&mut self, shard: ShardId) -> Result<Saved, StoreError> {
        self.numbers.remove(&shard);
        let tables = self.tables()?;
        let Some(bytes) = tables.meta.get(&shard) else {
            return self.without_meta(shard);
        };
        let meta = Meta::decode(bytes).map_err(|error| corrupt(shard, "meta", error))?;
        let staged = meta.staging.as_ref().map(|s| s.contents.generation);
        Ok(Saved {
            last: self.last_record(shard, meta.live.generation)?,
            staged_last: match staged {
                Some(generation) => self.last_record(shard, generation)?,
                None => None,
            },
            orphans: self.orphan_range(tables, shard, None).count() as u64,
            meta,
        })
    }

    /// Loads a shard without metadata. Data without metadata is corruption, because the replica's promise would be
    /// lost.
    fn without_meta(&self, shard: ShardId) -> Result<Saved, StoreError> {
        let tables = self.tables()?;
        let has_data = tables.log.keys().any(|key| key.0 == shard)
            || tables.objects.keys().any(|key| key.0 == shard)
            || tables.dedup.keys().any(|key| key.0 == shard);
        if has_data && !tables.is_unborn(shard) {
            return Err(corrupt(shard, "meta", Malformed("missing beside data")));
        }
        Ok(Saved {
            meta: Meta::empty(),
            last: None,
            staged_last: None,
            orphans: self.orphan_range(tables, shard, None).count() as u64,
        })
    }

    fn last_record(
        &self,
        shard: ShardId,
        generation: Generation,
    ) -> Result<Option<EncodedRecord>, StoreError> {
        match self.tables()?.last_version(shard, generation) {
            None => Ok(None),
            Some(version) => self.record(shard, generation, version),
        }
    }

    /// Returns the shards that have any stored data.
    pub fn shards(&self) -> Result<Vec<ShardId>, StoreError> {
        let tables = self.tables()?;
        let mut shards: Vec<ShardId> = tables.meta.keys().copied().collect();
        shards.extend(tables.log.keys().map(|key| key.0));
        shards.extend(tables.objects.keys().map(|key| key.0));
        shards.extend(tables.dedup.keys().map(|key| key.0));
        shards.extend(tables.orphans.keys().map(|key| key.0));
        shards.sort_unstable();
        shards.dedup();
        shards.retain(|shard| !tables.is_unborn(*shard));
        Ok(shards)
    }

    /// Returns the children whose data still belongs to their parents' replicas.
    pub fn marked_children(&self) -> Vec<ShardId> {
        let keys = self.durable.objects.keys();
        let markers = keys.filter(|(_, generation, _)| *generation == MARKER.0);
        markers.map(|(shard, ..)| *shard).collect()
    }

    /// Returns a page of the orphans after a log position, in order.
    pub fn orphans(
        &self,
        shard: ShardId,
        after: Option<LogPosition>,
        bytes_max: usize,
    ) -> Result<Page<Orphan>, StoreError> {
        let range = self.orphan_range(self.tables()?, shard, after);
        page(bytes_max, range, |(key, bytes)| {
            let orphan = Orphan::decode(shard, key.1, bytes)
                .map_err(|error| corrupt(shard, &format!("orphan {}", key.1), error))?;
            Ok((bytes.len(), orphan))
        })
    }

    fn orphan_range<'a>(
        &self,
        tables: &'a MemoryTables,
        shard: ShardId,
        after: Option<LogPosition>,
    ) -> impl Iterator<Item = (&'a (ShardId, LogPosition), &'a Bytes)> + use<'a> {
        let from = match after {
            None => Bound::Included((shard, LogPosition::ZERO)),
            Some(position) => Bound::Excluded((shard, position)),
        };
        let upto = Bound::Included((shard, LogPosition::new(u64::MAX, u64::MAX)));
        tables.orphans.range((from, upto))
    }

    fn tables(&self) -> Result<&MemoryTables, StoreError> {
        match &self.fail_reads {
            Some(error) => Err(error.clone()),
            None => Ok(self.written.as_ref().unwrap_or(&self.durable)),
        }
    }
}

impl Stored for MemoryStore {
    fn disk_space(&self) -> DiskSpace {
        self.disk_space
    }

    fn replica_bytes(&self, _shard: ShardId, _generation: Generation) -> u64 {
        self.replica_bytes
    }

    fn feature_level(&self) -> FeatureLevel {
        self.feature_level
    }

    fn object(
        &self,
        shard: ShardId,
        generation: Generation,
        key: &[u8],
    ) -> Result<Option<Object>, StoreError> {
        let at = (shard, generation, Bytes::copy_from_slice(key));
        let bytes = self.tables()?.objects.get(&at);
        bytes
            .map(|bytes| decode_object(shard, key, bytes))
            .transpose()
    }

    fn dedup(
        &self,
        shard: ShardId,
        generation: Generation,
        id: RequestId,
    ) -> Result<Option<DedupEntry>, StoreError> {
        let bytes = self.tables()?.dedup.get(&(shard, generation, id));
        bytes
            .map(|bytes| decode_dedup(shard, id, bytes))
            .transpose()
    }

    fn newest_request(
        &self,
        shard: ShardId,
        generation: Generation,
        client: ClientId,
    ) -> Result<Sequence, StoreError> {
        let at = |sequence| (shard, generation, RequestId { client, sequence });
        let of_client = at(Sequence::ZERO)..=at(Sequence(u64::MAX));
        let newest = self.tables()?.dedup.range(of_client).next_back();
        Ok(newest.map_or(Sequence::ZERO, |((_, _, id), _)| id.sequence))
    }

    fn record(
        &self,
        shard: ShardId,
        generation: Generation,
        version: Version,
    ) -> Result<Option<EncodedRecord>, StoreError> {
        let bytes = self.tables()?.log.get(&(shard, generation, version));
        bytes
            .map(|bytes| decode_record(shard, version, bytes))
            .transpose()
    }

    fn records(
        &self,
        shard: ShardId,
        generation: Generation,
        from: Version,
        bytes_max: usize,
    ) -> Result<Vec<EncodedRecord>, StoreError> {
        let range = (shard, generation, from)..=(shard, generation, Version(u64::MAX));
        let mut expected = None;
        let page = page(
            bytes_max,
            self.tables()?.log.range(range),
            |(key, bytes)| {
                let version = key.2;
                if expected.is_some_and(|expected| expected != version) {
                    let what = format!("log before version {version}");
                    return Err(corrupt(shard, &what, Malformed("records are missing")));
                }
                expected = Some(Version(version.0.saturating_add(1)));
                Ok((bytes.len(), decode_record(shard, version, bytes)?))
            },
        )?;
        Ok(page.items)
    }

    fn objects_after(
        &self,
        shard: ShardId,
        generation: Generation,
        after: Option<&[u8]>,
        bytes_max: usize,
    ) -> Result<Page<(Bytes, Object)>, StoreError> {
        let from = match after {
            None => Bound::Included((shard, generation, Bytes::new())),
            Some(key) => Bound::Excluded((shard, generation, Bytes::copy_from_slice(key))),
        };
        let range = self.tables()?.objects.range((from, Bound::Unbounded));
        let range = range.take_while(|(key, _)| (key.0, key.1) == (shard, generation));
        page(bytes_max, range, |((_, _, key), bytes)| {
            let object = decode_object(shard, key, bytes)?;
            Ok((key.len() + bytes.len(), (key.clone(), object)))
        })
    }

    fn dedup_after(
        &self,
        shard: ShardId,
        generation: Generation,
        after: Option<RequestId>,
        bytes_max: usize,
    ) -> Result<Page<(RequestId, DedupEntry)>, StoreError> {
        let first = RequestId {
            client: Default::default(),
            sequence: Sequence::ZERO,
        };
        let from = match after {
            None => Bound::Included((shard, generation, first)),
            Some(id) => Bound::Excluded((shard, generation, id)),
        };
        let range = self.tables()?.dedup.range((from, Bound::Unbounded));
        let range = range.take_while(|(key, _)| (key.0, key.1) == (shard, generation));
        dedup_page(shard, bytes_max, range)
    }

    fn dedup_of_client(
        &self,
        shard: ShardId,
        generation: Generation,
        after: RequestId,
        bytes_max: usize,
    ) -> Result<Page<(RequestId, DedupEntry)>, StoreError> {
        let last = RequestId {
            sequence: Sequence(u64::MAX),
            ..after
        };
        let from = Bound::Excluded((shard, generation, after));
        let upto = Bound::Included((shard, generation, last));
        let range = self.tables()?.dedup.range((from, upto));
        dedup_page(shard, bytes_max, range)
    }

    fn orphans(
        &self,
        shard: ShardId,
        after: Option<LogPosition>,
        bytes_max: usize,
    ) -> Result<Page<Orphan>, StoreError> {
        MemoryStore::orphans(self, shard, after, bytes_max)
    }

    fn staged(
        &self,
        shard: ShardId,
        generation: Generation,
        key: &[u8],
    ) -> Result<Option<Staged>, StoreError> {
        let at = (shard, generation, Bytes::copy_from_slice(key));
        let bytes = self.tables()?.objects.get(&at);
        bytes
            .map(|bytes| decode_staged(shard, key, bytes))
            .transpose()
    }

    fn staged_after(
        &self,
        shard: ShardId,
        generation: Generation,
        after: Option<&[u8]>,
        bytes_max: usize,
    ) -> Result<Page<Staged>, StoreError> {
        let from = match after {
            None => Bound::Included((shard, generation, Bytes::new())),
            Some(key) => Bound::Excluded((shard, generation, Bytes::copy_from_slice(key))),
        };
        let range = self.tables()?.objects.range((from, Bound::Unbounded));
        let range = range.take_while(|(key, _)| (key.0, key.1) == (shard, generation));
        page(bytes_max, range, |((_, _, key), bytes)| {
            let item = decode_staged(shard, key, bytes)?;
            Ok((key.len() + bytes.len(), item))
        })
    }
}

/// The size of an id in a page: client (16) and sequence (8), as in the real store's key.
const DEDUP_ID_BYTES: usize = 24;

/// Collects items while they fit. `read` returns an item's size and the item.
fn page<T, I: Iterator>(
    bytes_max: usize,
    range: I,
    mut read: impl FnMut(I::Item) -> Result<(usize, T), StoreError>,
) -> Result<Page<T>, StoreError> {
    let mut budget = PageBudget::new(bytes_max);
    let mut items = Vec::new();
    for entry in range {
        let (bytes, item) = read(entry)?;
        if !budget.try_add(bytes) {
            return Ok(Page { items, done: false });
        }
        items.push(item);
    }
    Ok(Page { items, done: true })
}

fn decode_object(shard: ShardId, key: &[u8], bytes: &Bytes) -> Result<Object, StoreError> {
    Object::decode(bytes.clone())
        .map_err(|error| corrupt(shard, &format!("object {}", key.escape_ascii()), error))
}

fn decode_staged(shard: ShardId, key: &[u8], bytes: &Bytes) -> Result<Staged, StoreError> {
    Staged::decode(key, bytes)
        .map_err(|error| corrupt(shard, &format!("staged {}", key.escape_ascii()), error))
}

fn dedup_page<'a>(
    shard: ShardId,
    bytes_max: usize,
    range: impl Iterator<Item = (&'a (ShardId, Generation, RequestId), &'a Bytes)>,
) -> Result<Page<(RequestId, DedupEntry)>, StoreError> {
    page(bytes_max, range, |((_, _, id), bytes)| {
        let entry = decode_dedup(shard, *id, bytes)?;
        Ok((DEDUP_ID_BYTES + bytes.len(), (*id, entry)))
    })
}

fn decode_dedup(shard: ShardId, id: RequestId, bytes: &Bytes) -> Result<DedupEntry, StoreError> {
    DedupEntry::decode(bytes.clone())
        .map_err(|error| corrupt(shard, &format!("dedup entry {id}"), error))
}

fn decode_record(
    shard: ShardId,
    version: Version,
    bytes: &Bytes,
) -> Result<EncodedRecord, StoreError> {
    EncodedRecord::check(shard, bytes.clone())
        .and_then(|record| match record.position.version == version {
            true => Ok(record),
            false => Err(Malformed("record under another version")),
        })
        .map_err(|error| corrupt(shard, &format!("record {version}"), error))
}

fn corrupt(shard: ShardId, what: &str, error: Malformed) -> StoreError {
    StoreError::Corrupt(format!("shard {shard}, {what}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::LastWrite;
    use crate::record::{Body, Format};
    use crate::store::StoreChange;
    use understudy_proto::Epoch;

    const SHARD: ShardId = ShardId(4);

    fn record(version: u64) -> EncodedRecord {
        let record = Record {
            format: Format::default(),
            shard: SHARD,
            position: LogPosition::new(1, version),
            previous: LogPosition::ZERO,
            previous_epoch_start: LogPosition::ZERO,
            previous_checksum: 0,
            time_ms: 0,
            body: Body::EpochStart,
        };
        record.encode()
    }

    fn batch(number: u64) -> Batch {
        let last = LastWrite {
            pair: LogPosition::new(1, number),
            request: RequestId {
                client: ClientId(1),
                sequence: Sequence(number),
            },
        };
        let meta = Meta {
            promise: Epoch(1),
            ..Meta::empty()
        };
        Batch {
            shard: SHARD,
            number,
            changes: vec![
                StoreChange::PutMeta(meta.into()),
                StoreChange::AppendRecord {
                    generation: 0,
                    record: record(number),
                },
                StoreChange::PutObject {
                    generation: 0,
                    key: Bytes::from(format!("k{number}")),
                    object: Some(Object::plain(Bytes::from_static(b"v"), last)),
                },
            ],
        }
    }

    fn with_batches(count: u64) -> MemoryStore {
        let mut store = MemoryStore::new();
        for number in 1..=count {
            store.write(batch(number)).unwrap();
        }
        store
    }

    fn version_and_objects(store: &mut MemoryStore) -> (u64, usize) {
        let saved = store.open_shard(SHARD).unwrap();
        let objects = store.objects_after(SHARD, 0, None, usize::MAX).unwrap();
        let version = saved.last.map_or(0, |record| record.position.version.0);
        (version, objects.items.len())
    }

    #[test]
    fn a_crash_keeps_a_prefix_of_the_batches() {
        for (synced, kept, expected) in [(0, 0, 0), (0, 2, 2), (1, 0, 1), (2, 1, 3), (3, 9, 4)] {
            let mut store = with_batches(4);
            store.sync_upto(synced);
            store.crash(kept);
            assert_eq!(
                version_and_objects(&mut store),
                (expected, expected as usize)
            );
        }
    }

    #[test]
    fn unsynced_writes_are_invisible_by_default() {
        let mut store = with_batches(2);
        assert_eq!(version_and_objects(&mut store), (0, 0));
        store.set_reads(Reads::Written);
        assert_eq!(version_and_objects(&mut store), (2, 2));
        assert_eq!(store.sync(), vec![(SHARD, 2)]);
        store.set_reads(Reads::Durable);
        assert_eq!(version_and_objects(&mut store), (2, 2));
    }

    #[test]
    fn a_failed_store_rejects_later_writes_but_a_full_one_does_not() {
        let mut store = with_batches(1);
        store.fail_next_write(Reason::StorageFull);
        assert_eq!(store.write(batch(2)), Err(Reason::StorageFull));
        assert_eq!(store.write(batch(2)), Ok(()));
        store.fail_next_write(Reason::StorageFailed);
        assert_eq!(store.write(batch(3)), Err(Reason::StorageFailed));
        assert_eq!(store.write(batch(3)), Err(Reason::StorageFailed));
        store.sync();
        store.crash(0);
        assert_eq!(version_and_objects(&mut store), (2, 2));
    }

    #[test]
    #[should_panic(expected = "wrote batch 3 after batch Some(1)")]
    fn a_gap_in_batch_numbers_panics() {
        let mut store = with_batches(1);
        let _ = store.write(batch(3));
    }

    #[test]
    fn a_missing_record_is_corruption_and_not_the_end_of_the_log() {
        let mut store = with_batches(3);
        store.sync();
        store.durable.log.remove(&(SHARD, 0, Version(2)));
        assert!(matches!(
            store.records(SHARD, 0, Version(1), usize::MAX),
            Err(StoreError::Corrupt(_))
        ));
    }
}
