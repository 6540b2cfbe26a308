//! The public reads of a store. `stored` has those of the protocol's interface `Stored`.
//!
//! Reads see only durable data, because a round (group commit) becomes visible after its sync. Each page comes from one
//! consistent `ReadView`. The steps of a read are in the submodules, and in `saved.rs`, `subscribed.rs` and
//! `large_files.rs`.

mod cache;
mod dedup;
mod scan;
mod shards;
mod size;
mod stored;

pub use cache::Lookup;
pub use scan::{KeyCount, ObjectRange, Scanned};
pub(super) use shards::readable_records;
pub use size::{Size, SizePass};

use super::database::Database;
use super::decode::unknown_key;
use super::keys::{self, Family};
use super::large_files::file_of;
use super::saved::PartSink;
use super::subscribed::{self, CatchUp, Changed, HeldState, OpenUpdates};
use super::view::{Order, ReadView, STATE_FAMILIES};
use bytes::Bytes;
use scan::{object_page, within};
use understudy_proto::large_file::{FileHash, LargeFile};
use understudy_proto::scope::Scope;
use understudy_proto::{ClientId, LogPosition, ShardId, SubscriberId};
use understudy_protocol::backup::{LogEnd, SavedPart};
use understudy_protocol::consent::Subscriber;
use understudy_protocol::object::{Object, Value};
use understudy_protocol::store::{Generation, PageBudget, Saved, StoreError};

impl Database {
    /// Returns the first or last objects of the range without reading the log, which may be lost.
    pub fn salvage_page(
        &self,
        shard: ShardId,
        range: &ObjectRange,
        is_forward: bool,
        objects_max: usize,
        bytes_max: usize,
    ) -> Result<understudy_protocol::store::Page<(Bytes, Object)>, StoreError> {
        let view = self.view(shard, &[Family::Meta, Family::Objects]);
        let within = within(shard, view.meta()?.live.generation, range, None);
        object_page(
            &view,
            within,
            if is_forward {
                Order::Ascending
            } else {
                Order::Descending
            },
            objects_max,
            bytes_max,
        )
    }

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

    /// Loads the state of a starting replica.
    pub fn open_shard(&self, shard: ShardId) -> Result<Saved, StoreError> {
        shards::open_shard(self, shard)
    }

    /// Returns the position up to which the stored log is trimmed, or `None` if the store has no log of the shard.
    pub fn log_base(&self, shard: ShardId) -> Result<Option<LogPosition>, StoreError> {
        let live = self.view(shard, &[Family::Meta]).meta()?.live;
        Ok((!live.epoch_starts.is_empty()).then_some(live.base))
    }

    /// Returns the error that kept some of the replica's dedup entries from being rebuilt from its log.
    pub fn log_damage(&self, shard: ShardId) -> Option<StoreError> {
        self.dedup_memtable.damage(shard)
    }

    /// Returns the shards that have any stored data.
    pub fn shards(&self) -> Result<Vec<ShardId>, StoreError> {
        shards::shards(self)
    }

    /// Returns the newest client id of a session that has an entry in the generation. These ids begin with a timestamp.
    pub fn newest_client(
        &self,
        shard: ShardId,
        generation: Generation,
    ) -> Result<Option<ClientId>, StoreError> {
        dedup::newest_client(self, shard, generation)
    }

    /// Streams the replica's current state in parts of about `bytes_max`, validating every entry. `since` is the end of
    /// the log that the consumer already has. If this log contains that record, only the later records are streamed.
    pub fn save_replica(
        &self,
        shard: ShardId,
        since: Option<LogEnd>,
        bytes_max: usize,
        sink: PartSink<'_>,
    ) -> Result<(), StoreError> {
        self.view(shard, &Family::ALL)
            .save(&self.level, since, bytes_max, sink)
    }

    /// Like [`Database::save_replica`], but streams only the objects in these ranges.
    pub fn save_objects(
        &self,
        shard: ShardId,
        ranges: &[ObjectRange],
        bytes_max: usize,
        sink: PartSink<'_>,
    ) -> Result<(), StoreError> {
        let view = self.view(shard, STATE_FAMILIES);
        let generation = view.meta()?.live.generation;
        let ranges = ranges.iter();
        let ranges = ranges.filter_map(|range| within(shard, generation, range, None));
        view.save_objects(&self.level, ranges, bytes_max, sink)
    }

    /// Streams the orphans of all shards.
    pub fn save_orphans(&self, bytes_max: usize, sink: PartSink<'_>) -> Result<(), StoreError> {
        for shard in self.shards()? {
            let mut after = None;
            loop {
                let page = self.orphans(shard, after, bytes_max)?;
                after = page.items.last().map(|orphan| orphan.record.position);
                if after.is_some() && !sink((shard, SavedPart::Orphans(page.items))) {
                    return Ok(());
                }
                if page.done {
                    break;
                }
            }
        }
        sink((ShardId::ZERO, SavedPart::End));
        Ok(())
    }

    /// Returns the changes after a position, for all subscribers that have the state at that position.
    pub fn changed_after(
        &self,
        shard: ShardId,
        after: LogPosition,
        bytes_max: usize,
    ) -> Result<Changed, StoreError> {
        let view = self.view(shard, STATE_FAMILIES);
        subscribed::changed_after(&view, after, bytes_max)
    }

    /// Streams the data that a subscriber lacks in its scope, in parts. `sink` returns false to stop.
    pub fn catch_up(
        &self,
        shard: ShardId,
        scope: &Scope,
        held: Option<&HeldState>,
        bytes_max: usize,
        sink: &mut dyn FnMut(CatchUp) -> bool,
    ) -> Result<(), StoreError> {
        let view = self.view(shard, STATE_FAMILIES);
        subscribed::catch_up(&view, scope, held, bytes_max, sink)
    }

    /// Returns the current open updates. `known` are the opening records of those that the caller already has.
    pub fn open_updates(
        &self,
        shard: ShardId,
        known: &[LogPosition],
    ) -> Result<OpenUpdates, StoreError> {
        let view = self.view(shard, STATE_FAMILIES);
        subscribed::open_updates(&view, known)
    }

    /// Returns the given subscribers that are registered in the log, and so take part in consent.
    pub fn subscribers(
        &self,
        shard: ShardId,
        ids: &[SubscriberId],
    ) -> Result<Vec<(SubscriberId, Subscriber)>, StoreError> {
        let view = self.view(shard, STATE_FAMILIES);
        subscribed::subscribers(&view, ids)
    }

    /// Returns the file with this hash, if the object refers to it or will once an update that waits for consent takes
    /// effect. Also returns a file that the object referred to earlier, so that a slow subscriber can still download it
    /// while its parts exist.
    pub fn referenced_file(
        &self,
        shard: ShardId,
        key: &[u8],
        hash: FileHash,
    ) -> Result<Option<LargeFile>, StoreError> {
        let view = self.view(shard, &[Family::Meta, Family::Objects]);
        let object = view.object(key)?;
        let components = object.iter().flat_map(Object::visible_components);
        let referenced = file_of(components.map(|component| (&component.name, &component.value)));
        match referenced.filter(|file| file.hash == hash) {
            Some(file) => Ok(Some(file)),
            None => match view.pending_file(key, hash)? {
                Some(file) => Ok(Some(file)),
                None => view.replaced_file(key, hash),
            },
        }
    }

    /// Returns the contents of a part, or `None` if the part does not exist.
    pub fn file_part(
        &self,
        shard: ShardId,
        hash: FileHash,
        number: u32,
    ) -> Result<Option<Bytes>, StoreError> {
        let object = self
            .view(shard, &[Family::Meta, Family::Objects])
            .object(&hash.part_key(number))?;
        let value = object.and_then(|object| object.components.into_iter().next());
        Ok(value.and_then(|component| match component.value {
            Value::Data(data) => Some(data),
            Value::Counter(_) => None,
        }))
    }

    /// Estimates the number of keys in a family, over all shards. In the log a key may hold many records.
    pub fn estimated_keys(&self, family: Family) -> u64 {
        let estimate = rocksdb::properties::ESTIMATE_NUM_KEYS;
        let in_db = self.db.property_int_value_cf(self.family(family), estimate);
        let dedup_memtable = match family {
            Family::Dedup => self.dedup_memtable.len() as u64,
            _ => 0,
        };
        let stored = in_db.ok().flatten().unwrap_or(0) + dedup_memtable;
        stored.saturating_add_signed(self.deferred.keys(family))
    }

    /// Memory of the block cache, memtables included.
    pub fn memory(&self) -> u64 {
        self.cache.get_usage().max(self.write_buffers.get_usage()) as u64
    }
}
