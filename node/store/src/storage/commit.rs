//! From the protocol's batches to one RocksDB batch.

use super::dedup_memtable::DedupFlush;
use super::keys::{self, Family, KeyRange};
use super::open::Database;
use super::recent_objects;
use super::writer::WriteFailure;
use bytes::Bytes;
use rocksdb::WriteBatch;
use std::sync::atomic::Ordering::Relaxed;
use understudy_proto::{RequestId, ShardId};
use understudy_protocol::dedup::DedupEntry;
use understudy_protocol::features::Feature;
use understudy_protocol::object::{Component, Object};
use understudy_protocol::outcome::{OpResult, Outcome};
use understudy_protocol::store::{Batch, Generation, Orphan, Staged, StoreChange, Stored};

/// About how many bytes a batch puts into a round; what it removes costs next to nothing.
pub(super) fn weight(batch: &Batch) -> usize {
    batch.changes.iter().map(change_weight).sum::<usize>() + CHANGE_HEAD
}

/// Key and head of an entry in the write-ahead log, about.
const CHANGE_HEAD: usize = 64;

fn change_weight(change: &StoreChange) -> usize {
    CHANGE_HEAD
        + match change {
            StoreChange::AppendRecord { record, .. }
            | StoreChange::MoveToOrphans { record, .. } => record.bytes.len(),
            StoreChange::PutObject { key, object, .. } => {
                key.len() + object.as_ref().map_or(0, object_weight)
            }
            StoreChange::PutDedup { entry, .. } => entry.as_ref().map_or(0, outcome_weight),
            StoreChange::PutMeta(meta) => meta.live.epoch_starts.len() * 4,
            StoreChange::PutStaged { item, .. } => match item {
                Staged::Object { key, object } => {
                    key.len() + object.as_ref().map_or(0, object_weight)
                }
                Staged::Dedup { entry, .. } => entry.as_ref().map_or(0, outcome_weight),
            },
            _ => 0,
        }
}

fn outcome_weight(entry: &DedupEntry) -> usize {
    let result = |result: &OpResult| match result {
        OpResult::Object(Some(object)) => object_weight(object),
        _ => 8,
    };
    match &entry.outcome {
        Outcome::Applied(results) => results.iter().map(result).sum(),
        Outcome::ConditionFailed(_) | Outcome::Failed(..) => 8,
        Outcome::Declined(declined) => declined.size(),
    }
}

fn object_weight(object: &Object) -> usize {
    let component = |c: &Component| c.name.len() + c.value.size() + 24;
    object.components.iter().map(component).sum()
}

impl Database {
    /// Whether the primary of the shard is here: then what is written of it is read again soon.
    pub fn serves(&self, shard: ShardId, is_primary: bool) {
        match is_primary {
            true => self.recent_objects.serve(shard),
            false => self.recent_objects.serve_no_more(shard),
        }
    }

    /// Writes the batches as one, durable when it returns. Without batches it writes the probe.
    pub(super) fn write_synced<'a>(
        &self,
        batches: impl Iterator<Item = &'a Batch> + Clone,
        bytes: usize,
    ) -> Result<(), WriteFailure> {
        let mut out = WriteBatch::with_capacity_bytes(bytes);
        let tells = self.feature_level().has(Feature::EntriesInLog);
        let dedup_flush = self.dedup_memtable.dedup_flush(batches.clone(), tells);
        self.put_turn(&dedup_flush, &mut out);
        let mut objects = Vec::new();
        let mut drops = false;
        for batch in batches.clone() {
            let entries = dedup_flush.writes_entries(batch.shard);
            for change in &batch.changes {
                if entries || !matches!(change, StoreChange::PutDedup { .. }) {
                    self.put_change(batch.shard, change, &mut objects, &mut out);
                }
                drops |= matches!(
                    change,
                    StoreChange::DropGeneration { .. } | StoreChange::DropCopy
                );
            }
        }
        let risen = self.put_level(&mut out);
        self.sync(out, risen.unwrap_or(self.feature_level()))?;
        if let Some(risen) = risen {
            self.level_is_kept(risen);
        }
        match drops {
            true => {
                // Also of what was put before it was dropped.
                self.recent_objects.clear();
                self.dropped.store(true, Relaxed);
            }
            false => self.recent_objects.put(objects.into_iter()),
        }
        self.dedup_memtable.done(dedup_flush, batches);
        Ok(())
    }

    /// What a round files, and the marks that it moves.
    fn put_turn(&self, dedup_flush: &DedupFlush, out: &mut WriteBatch) {
        for ((shard, generation), entries) in &dedup_flush.flushed {
            for (id, entry) in entries {
                self.put_entry(*shard, *generation, *id, entry.as_ref(), out);
            }
        }
        for ((shard, generation), mark) in &dedup_flush.marks {
            let key = keys::mark(*shard, *generation);
            match mark {
                Some(mark) => out.put_cf(self.family(Family::Meta), key, mark.0.to_be_bytes()),
                None => out.delete_cf(self.family(Family::Meta), key),
            }
        }
    }

    /// Whether copies were dropped since this was asked last, and their remains may leave the memory: not on a disk without room.
    pub(super) fn takes_dropped(&self) -> bool {
        self.dropped.load(Relaxed)
            && self.fits(self.compaction_bytes)
            && self.dropped.swap(false, Relaxed)
    }

    /// Writes what the check at start repairs, durable when it returns. Only before there is a [`super::Writer`].
    pub fn repair(&self, batch: &Batch) -> Result<(), WriteFailure> {
        self.write_synced(std::iter::once(batch), weight(batch))
    }

    /// `objects`: takes what is written of them.
    fn put_change(
        &self,
        shard: ShardId,
        change: &StoreChange,
        objects: &mut Vec<recent_objects::Stored>,
        out: &mut WriteBatch,
    ) {
        match change {
            StoreChange::AppendRecord { generation, record } => out.put_cf(
                self.family(Family::Log),
                keys::record(shard, *generation, record.pair.version),
                &record.bytes,
            ),
            StoreChange::PutObject {
                generation,
                key,
                object,
            } => {
                let key = keys::object(shard, *generation, key);
                let (key, value) = self.put_object(key, object.as_ref(), out);
                objects.push((shard, key, value));
            }
            StoreChange::PutDedup {
                generation,
                id,
                entry,
            } => self.put_entry(shard, *generation, *id, entry.as_ref(), out),
            StoreChange::PutMeta(meta) => {
                out.put_cf(self.family(Family::Meta), keys::meta(shard), meta.encode());
            }
            StoreChange::MoveToOrphans {
                generation,
                record,
                epoch_starts,
            } => {
                let version = record.pair.version;
                let from = keys::record(shard, *generation, version);
                out.delete_cf(self.family(Family::Log), from);
                let to = keys::orphan(shard, record.pair);
                let orphan = Orphan {
                    record: record.clone(),
                    epoch_starts: epoch_starts.clone(),
                };
                out.put_cf(self.family(Family::Orphans), to, orphan.encode());
            }
            StoreChange::RemoveRecord {
                generation,
                version,
            } => {
                let key = keys::record(shard, *generation, *version);
                out.delete_cf(self.family(Family::Log), key);
            }
            StoreChange::DropOrphan { pair } => {
                out.delete_cf(self.family(Family::Orphans), keys::orphan(shard, *pair));
            }
            StoreChange::TrimLog { generation, upto } => {
                let mut range = keys::of_generation(shard, *generation);
                range.to = keys::after(&keys::record(shard, *generation, *upto));
                self.delete_range(Family::Log, &range, out);
            }
            StoreChange::DropGeneration { generation } => {
                self.drop_generation(shard, *generation, out);
            }
            StoreChange::PutStaged { generation, item } => out.put_cf(
                self.family(Family::Objects),
                keys::object(shard, *generation, &item.key()),
                item.value(),
            ),
            StoreChange::DropCopy => {
                let range = keys::of_shard(shard);
                for family in [Family::Objects, Family::Log, Family::Dedup] {
                    self.delete_range(family, &range, out);
                }
                out.delete_cf(self.family(Family::Meta), keys::meta(shard));
            }
            StoreChange::DropPromise => {
                out.delete_cf(self.family(Family::Meta), keys::meta(shard));
            }
        }
    }

    /// What is written of the object, and where.
    fn put_object(
        &self,
        key: Vec<u8>,
        object: Option<&Object>,
        out: &mut WriteBatch,
    ) -> (Vec<u8>, Option<Bytes>) {
        let value = object.map(Object::encode);
        self.put_or_delete(Family::Objects, &key, value.as_deref(), out);
        if value.is_none() {
            let (from, to) = (key.clone(), keys::after(&key));
            self.dead.note(Family::Objects, KeyRange { from, to });
        }
        (key, value)
    }

    fn put_entry(
        &self,
        shard: ShardId,
        generation: Generation,
        id: RequestId,
        entry: Option<&DedupEntry>,
        out: &mut WriteBatch,
    ) {
        let key = keys::dedup(shard, generation, id);
        let value = entry.map(DedupEntry::encode);
        self.put_or_delete(Family::Dedup, &key, value.as_deref(), out);
    }

    fn drop_generation(&self, shard: ShardId, generation: Generation, out: &mut WriteBatch) {
        let range = keys::of_generation(shard, generation);
        for family in [Family::Objects, Family::Log, Family::Dedup] {
            self.delete_range(family, &range, out);
        }
    }

    fn put_or_delete(
        &self,
        family: Family,
        key: &[u8],
        value: Option<&[u8]>,
        out: &mut WriteBatch,
    ) {
        match value {
            Some(value) => out.put_cf(self.family(family), key, value),
            None => out.delete_cf(self.family(family), key),
        }
    }

    fn delete_range(&self, family: Family, range: &KeyRange, out: &mut WriteBatch) {
        out.delete_range_cf(self.family(family), &range.from, &range.to);
        self.dead.note(family, range.clone());
    }
}
