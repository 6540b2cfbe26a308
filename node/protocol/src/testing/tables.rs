//! The five column families of the in-memory store, as ordered maps with typed keys and encoded values.
//!
//! Values are kept encoded so that tests exercise the formats of the real store, and corrupt values hit the same
//! checks.

use crate::record::EncodedRecord;
use crate::store::{Batch, Generation, MARKER, NO_GENERATION, Orphan, StoreChange};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use understudy_proto::{LogPosition, RequestId, ShardId, Version};

type ObjectKey = (ShardId, Generation, Bytes);
type LogKey = (ShardId, Generation, Version);
type DedupKey = (ShardId, Generation, RequestId);

#[derive(Clone, Debug, Default)]
pub(super) struct MemoryTables {
    pub objects: BTreeMap<ObjectKey, Bytes>,
    pub log: BTreeMap<LogKey, Bytes>,
    pub dedup: BTreeMap<DedupKey, Bytes>,
    pub orphans: BTreeMap<(ShardId, LogPosition), Bytes>,
    pub meta: BTreeMap<ShardId, Bytes>,
}

impl MemoryTables {
    pub fn apply(&mut self, batch: &Batch) {
        for change in batch.expanded().iter() {
            self.apply_change(batch.shard, change);
        }
    }

    fn apply_change(&mut self, shard: ShardId, change: &StoreChange) {
        match change {
            StoreChange::ApplyPut { .. } => unreachable!("the batch is expanded"),
            StoreChange::AppendRecord { generation, record } => {
                self.append(shard, *generation, record);
            }
            StoreChange::PutObject {
                generation,
                key,
                object,
            } => set(
                &mut self.objects,
                (shard, *generation, key.clone()),
                object.as_ref().map(|object| object.encode()),
            ),
            StoreChange::PutDedup {
                generation,
                id,
                entry,
            } => set(
                &mut self.dedup,
                (shard, *generation, *id),
                entry.as_ref().map(|entry| entry.encode()),
            ),
            StoreChange::PutMeta(meta) => {
                self.meta.insert(shard, meta.encode());
            }
            StoreChange::MoveToOrphans {
                generation,
                record,
                epoch_starts,
            } => {
                let removed = self
                    .log
                    .remove(&(shard, *generation, record.position.version));
                assert!(
                    *generation == NO_GENERATION || removed.as_ref() == Some(&record.bytes),
                    "shard {shard} moves record {} to the orphan log, but its log does not hold it",
                    record.position
                );
                let orphan = Orphan {
                    record: record.clone(),
                    epoch_starts: epoch_starts.clone(),
                };
                self.orphans
                    .insert((shard, record.position), orphan.encode());
            }
            StoreChange::RemoveRecord {
                generation,
                version,
            } => {
                self.log.remove(&(shard, *generation, *version));
            }
            StoreChange::DropOrphan { position } => {
                self.orphans.remove(&(shard, *position));
            }
            StoreChange::TrimLog { generation, upto } => {
                let range = (shard, *generation, Version::ZERO)..=(shard, *generation, *upto);
                remove_range(&mut self.log, range);
            }
            StoreChange::DropGeneration { generation } => {
                self.drop_generations(shard, *generation..=*generation);
            }
            StoreChange::PutStaged { generation, item } => {
                self.objects
                    .insert((shard, *generation, item.key()), item.value());
            }
            StoreChange::DropReplica => {
                self.drop_generations(shard, 0..=Generation::MAX);
                self.meta.remove(&shard);
            }
            StoreChange::DropPromise => drop(self.meta.remove(&shard)),
            StoreChange::InChild { child, changes } => {
                changes.iter().for_each(|it| self.apply_change(*child, it));
            }
        }
    }

    fn append(&mut self, shard: ShardId, generation: Generation, record: &EncodedRecord) {
        let last = self.last_version(shard, generation);
        assert!(
            last.is_none_or(|last| last.next() == record.position.version),
            "shard {shard} appends record {} after version {last:?}",
            record.position
        );
        self.log.insert(
            (shard, generation, record.position.version),
            record.bytes.clone(),
        );
    }

    fn drop_generations(&mut self, shard: ShardId, generations: RangeInclusive<Generation>) {
        let is_dropped = |other: ShardId, generation: &Generation| {
            other == shard && generations.contains(generation)
        };
        self.objects
            .retain(|(other, g, _), _| !is_dropped(*other, g));
        self.dedup.retain(|(other, g, _), _| !is_dropped(*other, g));
        self.log.retain(|(other, g, _), _| !is_dropped(*other, g));
    }

    /// Whether the shard is only a child that its parent's replica has written.
    pub fn is_unborn(&self, shard: ShardId) -> bool {
        let marker = (shard, MARKER.0, Bytes::from_static(MARKER.1));
        !self.meta.contains_key(&shard) && self.objects.contains_key(&marker)
    }

    pub fn last_version(&self, shard: ShardId, generation: Generation) -> Option<Version> {
        let range = (shard, generation, Version::ZERO)..=(shard, generation, Version(u64::MAX));
        let ((_, _, version), _) = self.log.range(range).next_back()?;
        Some(*version)
    }
}

fn set<K: Ord>(table: &mut BTreeMap<K, Bytes>, key: K, value: Option<Bytes>) {
    match value {
        Some(value) => table.insert(key, value),
        None => table.remove(&key),
    };
}

fn remove_range<K: Ord + Clone>(table: &mut BTreeMap<K, Bytes>, range: RangeInclusive<K>) {
    let keys: Vec<K> = table.range(range).map(|(key, _)| key.clone()).collect();
    for key in keys {
        table.remove(&key);
    }
}
