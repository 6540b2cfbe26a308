//! Translates the protocol's batches into changes of stored keys, and commits them as one *round* (group commit).

use super::changes::{self, Changes, LogChange};
use super::dedup_memtable::DedupFlush;
use super::keys::{self, Family};
use super::open::Database;
use super::writer::WriteFailure;
use bytes::Bytes;
use std::sync::atomic::Ordering::Relaxed;
use understudy_proto::ShardId;
use understudy_protocol::dedup::DedupEntry;
use understudy_protocol::features::Feature;
use understudy_protocol::object::{Component, Object};
use understudy_protocol::outcome::{OpResult, Outcome};
use understudy_protocol::store::{Batch, NO_GENERATION, Orphan, Staged, StoreChange, Stored};

/// Estimates the bytes that a batch adds to a round. Deletions cost almost nothing.
pub(super) fn weight(batch: &Batch) -> usize {
    batch.changes.iter().map(change_weight).sum::<usize>() + CHANGE_OVERHEAD
}

/// The approximate size of the key and header of an entry in the write-ahead log.
const CHANGE_OVERHEAD: usize = 64;

fn change_weight(change: &StoreChange) -> usize {
    CHANGE_OVERHEAD
        + match change {
            StoreChange::AppendRecord { record, .. }
            | StoreChange::MoveToOrphans { record, .. } => record.bytes.len(),
            // The object takes disk space too.
            StoreChange::ApplyPut { put, .. } => put.record().bytes.len() * 3 / 2,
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

/// Estimates the encoded size of a batch whose dedup entries stay in memory.
fn encoded_bytes(batch: &Batch) -> usize {
    let bytes = |change: &StoreChange| match change {
        StoreChange::ApplyPut { put, .. } => changes::OVERHEAD + put.record().bytes.len(),
        StoreChange::PutDedup { .. } => 0,
        other => changes::OVERHEAD + change_weight(other),
    };
    batch.changes.iter().map(bytes).sum()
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
    /// Writes the batches atomically and syncs them. Without batches, writes a probe that tests the disk.
    pub(super) fn write_synced<'a>(
        &self,
        batches: impl Iterator<Item = &'a Batch> + Clone,
    ) -> Result<(), WriteFailure> {
        let mut out = Changes::with_capacity(batches.clone().map(encoded_bytes).sum());
        let may_defer = self.feature_level().has(Feature::EntriesInLog);
        let dedup_flush = self.dedup_memtable.plan_flush(batches.clone(), may_defer);
        put_dedup_flush(&dedup_flush, &mut out);
        let mut has_drop = false;
        for batch in batches.clone() {
            let with_dedup = dedup_flush.writes_entries(batch.shard);
            for change in &batch.changes {
                put_change(batch.shard, change, with_dedup, &mut out);
                has_drop |= matches!(
                    change,
                    StoreChange::DropGeneration { .. } | StoreChange::DropCopy
                );
            }
        }
        let new_level = self.put_level(&mut out);
        self.sync(out, new_level.unwrap_or(self.feature_level()))?;
        if let Some(new_level) = new_level {
            self.set_durable_level(new_level);
        }
        if has_drop {
            self.dropped.store(true, Relaxed);
        }
        self.dedup_memtable.on_durable(dedup_flush, batches);
        Ok(())
    }

    /// Returns and clears the flag that replicas were dropped, so that the caller flushes their remains. The flag stays
    /// set while the disk lacks the space for that.
    pub(super) fn take_dropped(&self) -> bool {
        self.dropped.load(Relaxed)
            && self.fits(self.compaction_bytes)
            && self.dropped.swap(false, Relaxed)
    }

    /// Writes and syncs a repair from the startup check. Only allowed before a [`super::Writer`] exists.
    pub fn repair(&self, batch: &Batch) -> Result<(), WriteFailure> {
        self.write_synced(std::iter::once(batch))
    }
}

/// Adds the dedup entries that the round flushes, and the new dedup marks (the log versions up to which entries are
/// flushed).
fn put_dedup_flush(dedup_flush: &DedupFlush, out: &mut Changes) {
    for ((shard, generation), entries) in &dedup_flush.flushed {
        for (id, entry) in entries {
            let key = keys::dedup(*shard, *generation, *id);
            out.set(Family::Dedup, &key, entry.as_ref().map(DedupEntry::encode));
        }
    }
    for ((shard, generation), mark) in &dedup_flush.marks {
        let mark = mark.map(|mark| Bytes::from_iter(mark.0.to_be_bytes()));
        out.set(Family::Meta, &keys::dedup_mark(*shard, *generation), mark);
    }
}

/// The column families besides the log in which a generation (one set of a replica's objects, log and dedup entries)
/// has keys.
const CONTENTS: [Family; 2] = [Family::Objects, Family::Dedup];

/// Encodes one `StoreChange`. Dedup entries are left out unless `with_dedup` is true.
fn put_change(shard: ShardId, change: &StoreChange, with_dedup: bool, out: &mut Changes) {
    match change {
        StoreChange::ApplyPut { generation, put } => {
            out.apply_put(shard, *generation, put);
            if with_dedup {
                let key = keys::dedup(shard, *generation, put.id());
                out.put(Family::Dedup, &key, put.entry().encode());
            }
        }
        StoreChange::AppendRecord { generation, record } => {
            let append = LogChange::Append(record.position.version, &record.bytes);
            out.change_log(shard, *generation, append);
        }
        StoreChange::PutObject {
            generation,
            key,
            object,
        } => {
            let key = keys::inline_object(shard, *generation, key);
            match object {
                Some(object) => out.put_with(Family::Objects, &key, |out| object.encode_to(out)),
                None => out.delete(Family::Objects, &key),
            }
        }
        StoreChange::PutDedup {
            generation,
            id,
            entry,
        } => {
            if with_dedup {
                let key = keys::dedup(shard, *generation, *id);
                out.set(Family::Dedup, &key, entry.as_ref().map(DedupEntry::encode));
            }
        }
        StoreChange::PutMeta(meta) => out.put(Family::Meta, &keys::meta(shard), meta.encode()),
        StoreChange::MoveToOrphans {
            generation,
            record,
            epoch_starts,
        } => {
            if *generation != NO_GENERATION {
                let remove = LogChange::Remove(record.position.version);
                out.change_log(shard, *generation, remove);
            }
            let to = keys::orphan(shard, record.position);
            let orphan = Orphan {
                record: record.clone(),
                epoch_starts: epoch_starts.clone(),
            };
            out.put(Family::Orphans, &to, orphan.encode());
        }
        StoreChange::RemoveRecord {
            generation,
            version,
        } => out.change_log(shard, *generation, LogChange::Remove(*version)),
        StoreChange::DropOrphan { position: pair } => {
            out.delete(Family::Orphans, &keys::orphan(shard, *pair));
        }
        StoreChange::TrimLog { generation, upto } => {
            out.change_log(shard, *generation, LogChange::Trim(*upto));
        }
        StoreChange::DropGeneration { generation } => {
            out.change_log(shard, *generation, LogChange::Drop);
            for family in CONTENTS {
                out.delete_range(family, keys::of_generation(shard, *generation));
            }
        }
        StoreChange::PutStaged { generation, item } => {
            let key = keys::object(shard, *generation, &item.key());
            out.put(Family::Objects, &key, item.value());
        }
        StoreChange::DropCopy => {
            out.drop_logs(shard);
            for family in CONTENTS {
                out.delete_range(family, keys::of_shard(shard));
            }
            out.delete(Family::Meta, &keys::meta(shard));
        }
        StoreChange::DropPromise => out.delete(Family::Meta, &keys::meta(shard)),
    }
}
