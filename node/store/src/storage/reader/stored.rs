//! Implements the protocol's read interface `Stored` for the database.

use super::dedup::{dedup_between, last_flushed, old_entries};
use super::scan::{ObjectRange, within};
use crate::storage::database::Database;
use crate::storage::decode::{corrupt, read_error, read_object, unknown_key};
use crate::storage::keys::{self, Family, KeyRange};
use bytes::Bytes;
use understudy_proto::{ClientId, LogPosition, RequestId, Sequence, ShardId, Version};
use understudy_protocol::dedup::DedupEntry;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::object::Object;
use understudy_protocol::record::EncodedRecord;
use understudy_protocol::store::{
    DiskSpace, Generation, OldEntries, Orphan, Page, Staged, StoreError, Stored,
};

impl Database {
    /// Returns the bytes that can be written before disk space is tight.
    pub fn spare_bytes(&self) -> u64 {
        self.disk.gauge.spare_bytes()
    }

    /// Estimates the disk space of a replica's copy into this many children. Each child gets all dedup entries.
    pub fn split_bytes(&self, shard: ShardId, generation: Generation, children: u32) -> u64 {
        self.family_bytes(Family::Objects, shard, generation)
            + self.family_bytes(Family::Dedup, shard, generation) * u64::from(children)
    }

    /// Returns an upper limit for the bytes that `split_bytes` misses in all replicas together, because no file has them yet.
    pub fn unflushed_split_bytes(&self, children: u32) -> u64 {
        let bytes = |family| (self.db).int_property(family, "rocksdb.cur-size-all-mem-tables");
        let deferred = self.deferred.young_bytes() as u64;
        deferred + bytes(Family::Objects) + bytes(Family::Dedup) * u64::from(children)
    }

    fn family_bytes(&self, family: Family, shard: ShardId, generation: Generation) -> u64 {
        let all = keys::of_generation(shard, generation);
        let range = [rocksdb::Range::new(&all.from, &all.to)];
        self.db
            .get_approximate_sizes_cf(self.family(family), &range)[0]
    }
}

impl Stored for Database {
    fn disk_space(&self) -> DiskSpace {
        self.disk.gauge.space()
    }

    fn replica_bytes(&self, shard: ShardId, generation: Generation) -> u64 {
        self.split_bytes(shard, generation, 1)
    }

    fn feature_level(&self) -> FeatureLevel {
        self.level.durable()
    }

    fn object(
        &self,
        shard: ShardId,
        generation: Generation,
        key: &[u8],
    ) -> Result<Option<Object>, StoreError> {
        let at = keys::inline_object(shard, generation, key);
        let value = self.find_value(Family::Objects, &at);
        let value = value.map_err(|e| read_error(Family::Objects, &at, &e))?;
        let object = value.map(|value| value.into_object()).transpose();
        object.map_err(|e| corrupt(Family::Objects, &at, e))
    }

    fn dedup(
        &self,
        shard: ShardId,
        generation: Generation,
        id: RequestId,
    ) -> Result<Option<DedupEntry>, StoreError> {
        // A flushed entry reaches the family before it leaves memory, so this order misses nothing.
        if let Some(recent) = self.dedup_memtable.get((shard, generation), id) {
            return Ok(recent);
        }
        let at = keys::dedup(shard, generation, id);
        let value = self.get(Family::Dedup, &at)?;
        value
            .map(|bytes| DedupEntry::decode(bytes).map_err(|e| corrupt(Family::Dedup, &at, e)))
            .transpose()
    }

    fn newest_request(
        &self,
        shard: ShardId,
        generation: Generation,
        client: ClientId,
    ) -> Result<Sequence, StoreError> {
        // A flushed entry reaches the family before it leaves memory, so this order misses nothing.
        let recent = self.dedup_memtable.newest_of((shard, generation), client);
        let at = |sequence| keys::dedup(shard, generation, RequestId { client, sequence });
        let of_client = KeyRange {
            from: at(Sequence::ZERO).to_vec(),
            to: keys::after(&at(Sequence(u64::MAX))),
        };
        let flushed = last_flushed(self, shard, &of_client)?.map(|id| id.sequence);
        Ok(recent.max(flushed).unwrap_or_default())
    }

    fn record(
        &self,
        shard: ShardId,
        generation: Generation,
        version: Version,
    ) -> Result<Option<EncodedRecord>, StoreError> {
        self.view(shard, &[Family::Log]).record(generation, version)
    }

    fn records(
        &self,
        shard: ShardId,
        generation: Generation,
        from: Version,
        bytes_max: usize,
    ) -> Result<Vec<EncodedRecord>, StoreError> {
        let view = self.view(shard, &[Family::Log]);
        view.records(generation, from, bytes_max)
    }

    fn objects_after(
        &self,
        shard: ShardId,
        generation: Generation,
        after: Option<&[u8]>,
        bytes_max: usize,
    ) -> Result<Page<(Bytes, Object)>, StoreError> {
        let all = ObjectRange::default();
        match within(shard, generation, &all, after) {
            Some(within) => self.page(shard, Family::Objects, &within, bytes_max, read_object),
            None => Ok(Page {
                items: Vec::new(),
                done: true,
            }),
        }
    }

    fn dedup_after(
        &self,
        shard: ShardId,
        generation: Generation,
        after: Option<RequestId>,
        bytes_max: usize,
    ) -> Result<Page<(RequestId, DedupEntry)>, StoreError> {
        dedup_between(self, shard, generation, after, None, bytes_max)
    }

    fn old_dedup(
        &self,
        shard: ShardId,
        generation: Generation,
        after: RequestId,
        upto: Version,
        bytes_max: usize,
    ) -> Result<OldEntries, StoreError> {
        old_entries(self, (shard, generation), after, upto, bytes_max)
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
        dedup_between(self, shard, generation, Some(after), Some(last), bytes_max)
    }

    fn orphans(
        &self,
        shard: ShardId,
        after: Option<LogPosition>,
        bytes_max: usize,
    ) -> Result<Page<Orphan>, StoreError> {
        Database::orphans(self, shard, after, bytes_max)
    }

    fn staged(
        &self,
        shard: ShardId,
        generation: Generation,
        key: &[u8],
    ) -> Result<Option<Staged>, StoreError> {
        let at = keys::object(shard, generation, key);
        let value = self.get(Family::Objects, &at)?;
        value
            .map(|bytes| Staged::decode(key, &bytes).map_err(|e| corrupt(Family::Objects, &at, e)))
            .transpose()
    }

    fn staged_after(
        &self,
        shard: ShardId,
        generation: Generation,
        after: Option<&[u8]>,
        bytes_max: usize,
    ) -> Result<Page<Staged>, StoreError> {
        let mut range = keys::of_generation(shard, generation);
        if let Some(key) = after {
            range.from = keys::after(&keys::object(shard, generation, key));
        }
        self.page(shard, Family::Objects, &range, bytes_max, |key, value| {
            let name = keys::parse_object(key).map_err(|e| unknown_key(Family::Objects, key, e))?;
            let item = Staged::decode(name, &Bytes::copy_from_slice(value))
                .map_err(|e| corrupt(Family::Objects, key, e))?;
            Ok((name.len() + value.len(), item))
        })
    }
}

impl Database {
    /// Returns a page of the orphans after a log position, in order.
    pub fn orphans(
        &self,
        shard: ShardId,
        after: Option<LogPosition>,
        bytes_max: usize,
    ) -> Result<Page<Orphan>, StoreError> {
        let mut range = keys::of_shard(shard);
        if let Some(position) = after {
            range.from = keys::after(&keys::orphan(shard, position));
        }
        self.page(shard, Family::Orphans, &range, bytes_max, |key, value| {
            let position =
                keys::parse_orphan(key).map_err(|e| unknown_key(Family::Orphans, key, e))?;
            let orphan = Orphan::decode(shard, position, &Bytes::copy_from_slice(value))
                .map_err(|e| corrupt(Family::Orphans, key, e))?;
            Ok((value.len(), orphan))
        })
    }
}
