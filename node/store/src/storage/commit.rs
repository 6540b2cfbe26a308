//! Translates the protocol's batches into changes of stored keys. `Database::write_synced` commits these as one
//! *round* (group commit).

use super::changes::{self, Changes, LogChange};
use super::dedup_memtable::DedupFlush;
use super::keys::{self, Family};
use bytes::Bytes;
use understudy_proto::ShardId;
use understudy_protocol::dedup::DedupEntry;
use understudy_protocol::object::{Component, Object};
use understudy_protocol::outcome::{OpResult, Outcome};
use understudy_protocol::store::{Batch, NO_GENERATION, Orphan, Staged, StoreChange};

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
            StoreChange::InChild { changes, .. } => changes.iter().map(change_weight).sum(),
            _ => 0,
        }
}

/// Estimates the encoded size of a batch whose dedup entries stay in memory.
pub(super) fn encoded_bytes(batch: &Batch) -> usize {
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
        Outcome::ConditionFailed(_) | Outcome::NotACounter(_) | Outcome::Failed(..) => 8,
        Outcome::Declined(declined) => declined.size(),
    }
}

pub(super) fn object_weight(object: &Object) -> usize {
    let component = |c: &Component| c.name.len() + c.value.size() + 24;
    object.components.iter().map(component).sum()
}

/// Adds the dedup entries that the round flushes, and the new dedup marks (the log versions up to which entries are
/// flushed).
pub(super) fn put_dedup_flush(dedup_flush: &DedupFlush, out: &mut Changes) {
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
pub(super) fn put_change(
    shard: ShardId,
    change: &StoreChange,
    with_dedup: bool,
    out: &mut Changes,
) {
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
        StoreChange::PutMeta(meta) => {
            out.put_with(Family::Meta, &keys::meta(shard), |out| meta.encode_to(out))
        }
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
        StoreChange::DropReplica => {
            out.drop_logs(shard);
            for family in CONTENTS {
                out.delete_range(family, keys::of_shard(shard));
            }
            out.delete(Family::Meta, &keys::meta(shard));
        }
        StoreChange::DropPromise => out.delete(Family::Meta, &keys::meta(shard)),
        // A child has no log from which its dedup entries could be derived.
        StoreChange::InChild { child, changes } => {
            for change in changes {
                put_change(*child, change, true, out);
            }
        }
    }
}
