//! An in-memory buffer for changes that are durable in the journal but not yet in RocksDB. Reads see them here until
//! `drain` writes them in bulk.
//!
//! This keeps RocksDB off the write path. Keys reach RocksDB sorted, and an object that is overwritten in the meantime
//! is written only once.
//!
//! The buffer has two *layers*, young and old. Each layer has one in-memory *table* of changes per shard and column
//! family.
//!
//! # Why reads see all durable data, and a crash loses nothing
//!
//! 1. A round (group commit) is appended to the *young* layer atomically, after its sync and before it is reported.
//! 2. A drain turns the young layer into the *old* one. The old layer is written to RocksDB in chunks, and dropped only
//!    afterwards. The last chunk carries the journal checkpoint after the layer's last round. So RocksDB has everything
//!    before its checkpoint, and after it only parts of rounds that are in the journal. A start replays those rounds,
//!    which gives every key its latest value.
//! 3. A read checks the young layer, the old layer and RocksDB, in that order. Data that has left one of them is
//!    already in the next.
//! 4. RocksDB never gets anything newer than the old layer. So both layers on top of a snapshot form a consistent view,
//!    unless the layers rotated between taking the layers and the snapshot ([`Deferred::tables_with`]).

mod drain;
mod layer;
mod table;

pub(super) use drain::Drainer;
pub(super) use table::{Entries, Sorted};

use super::changes::Changes;
use super::keys::Family;
use crate::journal::Checkpoint;
use bytes::Bytes;
use drain::Drain;
use layer::Layer;
use parking_lot::RwLock;
use std::sync::Arc;
use understudy_proto::ShardId;

#[derive(Debug)]
pub(super) struct Deferred {
    layers: RwLock<Layers>,
    /// The size at which the young layer is drained. At twice this size, writes wait for the drain.
    bytes_max: usize,
    drain: Drain,
}

#[derive(Debug, Default)]
struct Layers {
    young: Layer,
    old: Option<Arc<Layer>>,
    /// The number of times that the young layer became the old one.
    rotations: u64,
}

impl Layers {
    /// Returns the layers, newest first.
    fn newest_first(&self) -> impl Iterator<Item = &Layer> {
        [&self.young].into_iter().chain(self.old.as_deref())
    }
}

/// The deferred changes of one shard in one family, newest layer first.
pub(super) type Tables = Vec<Arc<Sorted>>;

impl Deferred {
    pub fn new(bytes_max: usize) -> Deferred {
        Deferred {
            layers: RwLock::default(),
            bytes_max,
            drain: Drain::default(),
        }
    }

    /// Adds a durable round, with the journal checkpoint after it. Returns true if the round alone is as large as a
    /// layer, so that the caller should drain.
    pub fn append(&self, changes: Changes, checkpoint: Checkpoint) -> bool {
        let changes = changes.packed();
        let mut layers = self.layers.write();
        let young = &mut layers.young;
        let old_bytes = young.bytes;
        let append = |(family, change)| Some((young.append(family, change)?, family));
        let to_sort: Vec<(ShardId, Family)> = changes.filter_map(append).collect();
        young.checkpoint = Some(checkpoint);
        if young.bytes - old_bytes >= self.bytes_max {
            return true;
        }
        if old_bytes < self.bytes_max && young.bytes >= self.bytes_max {
            self.drain.request(|work| work.drain = true);
        }
        // Unlock, so that readers of other tables do not wait while a large round is sorted.
        drop(layers);
        for (shard, family) in to_sort {
            self.layers.read().young.sorted(shard, family);
        }
        false
    }

    /// Looks up a key. `Some(None)` is a deleted key. `None` means that the caller must read RocksDB.
    pub fn get(&self, family: Family, key: &[u8]) -> Option<Option<Bytes>> {
        let layers = self.layers.read();
        let mut all = layers.newest_first();
        all.find_map(|layer| layer.get(family, key))
    }

    /// Returns the shard's deferred changes in these families, with a RocksDB snapshot that is consistent with them.
    pub fn tables_with<S>(
        &self,
        shard: ShardId,
        families: &[Family],
        snapshot: impl Fn() -> S,
    ) -> (Vec<(Family, Tables)>, S) {
        loop {
            let layers = self.layers.read();
            let tables_of = |family: &Family| {
                let all = layers.newest_first();
                let tables = all.filter_map(|layer| layer.sorted(shard, *family));
                (*family, tables.collect())
            };
            let (tables, rotations) = (families.iter().map(tables_of).collect(), layers.rotations);
            // Unlock, so that writes do not wait for RocksDB's lock.
            drop(layers);
            let snapshot = snapshot();
            if self.layers.read().rotations == rotations {
                return (tables, snapshot);
            }
        }
    }

    /// Returns the shards and families that have deferred changes, including deletions. May contain duplicates.
    pub fn changed(&self) -> Vec<(ShardId, Family)> {
        let layers = self.layers.read();
        layers.newest_first().flat_map(Layer::tables).collect()
    }

    /// Estimates the net number of keys that the deferred changes add to a family.
    pub fn keys(&self, family: Family) -> i64 {
        let layers = self.layers.read();
        let all = layers.newest_first();
        all.map(|layer| layer.key_deltas[family as usize]).sum()
    }

    /// Whether RocksDB has everything that the journal has.
    pub fn is_empty(&self) -> bool {
        let layers = self.layers.read();
        layers.young.checkpoint.is_none() && layers.old.is_none()
    }

    /// Returns the next layer to drain, if any, and whether this call made it the old layer.
    fn next_to_drain(&self) -> Option<(Arc<Layer>, bool)> {
        let mut layers = self.layers.write();
        if let Some(old) = &layers.old {
            return Some((old.clone(), false));
        }
        layers.young.checkpoint?;
        let old = Arc::new(std::mem::take(&mut layers.young));
        layers.old = Some(old.clone());
        layers.rotations += 1;
        Some((old, true))
    }

    /// Drops the old layer once RocksDB has it.
    fn on_drained(&self) {
        self.layers.write().old = None;
    }

    fn young_bytes(&self) -> usize {
        self.layers.read().young.bytes
    }

    fn is_overfull(&self) -> bool {
        self.young_bytes() >= 2 * self.bytes_max
    }
}

#[cfg(test)]
mod range_tests;
#[cfg(test)]
mod tests;
