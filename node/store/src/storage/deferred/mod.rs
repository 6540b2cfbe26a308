//! What is durable in the journal and not yet in RocksDB: readers find it here, until `drain` hands it over in bulk.
//!
//! That takes RocksDB out of a write's way. Keys get there in their order, and an object that is written again meanwhile only once.
//!
//! # Why a read sees all that is durable, and a crash loses nothing
//!
//! 1. A round is appended to the *young* layer as a whole, after its sync and before its report.
//! 2. To be drained, the young layer becomes the *old* one. That goes into RocksDB piece by piece, and is forgotten only then. The last
//!    piece has the journal's mark after the layer's last round. So RocksDB has all before its mark, and after it only parts of rounds
//!    that are in the journal. A start writes those rounds again, which leaves every key as the last of them did.
//! 3. A read asks young, old and RocksDB in that order. What has left a layer is in the next place by then.
//! 4. RocksDB never gets anything newer than the old layer. So both layers over a snapshot are the store at one moment, if no other layer
//!    became the old one between taking the two ([`Deferred::tables_with`]).

mod drain;
mod layer;
mod table;

pub(super) use drain::Drainer;
pub(super) use table::{Entries, Sorted};

use super::changes::Changes;
use super::keys::Family;
use crate::journal::Mark;
use bytes::Bytes;
use drain::Drain;
use layer::Layer;
use parking_lot::RwLock;
use std::sync::Arc;
use understudy_proto::ShardId;

#[derive(Debug)]
pub(super) struct Deferred {
    layers: RwLock<Layers>,
    /// At this size the young layer is drained. At twice as much writes wait for that.
    bytes_max: usize,
    drain: Drain,
}

#[derive(Debug, Default)]
struct Layers {
    young: Layer,
    old: Option<Arc<Layer>>,
    /// How many layers have become the old one.
    turns: u64,
}

impl Layers {
    /// The newest first.
    fn both(&self) -> impl Iterator<Item = &Layer> {
        [&self.young].into_iter().chain(self.old.as_deref())
    }
}

/// What is deferred of a shard in a family, the newest first.
pub(super) type Tables = Vec<Arc<Sorted>>;

impl Deferred {
    pub fn new(bytes_max: usize) -> Deferred {
        Deferred {
            layers: RwLock::default(),
            bytes_max,
            drain: Drain::default(),
        }
    }

    /// A round is durable, and that is the journal's mark after it. True: it is as large as a layer, and for the caller to drain.
    pub fn append(&self, changes: Changes, mark: Mark) -> bool {
        let changes = changes.packed();
        let mut layers = self.layers.write();
        let young = &mut layers.young;
        let before = young.bytes;
        let append = |(family, change)| Some((young.append(family, change)?, family));
        let due: Vec<(ShardId, Family)> = changes.filter_map(append).collect();
        young.mark = Some(mark);
        if young.bytes - before >= self.bytes_max {
            return true;
        }
        if before < self.bytes_max && young.bytes >= self.bytes_max {
            self.drain.ask(|wanted| wanted.drain = true);
        }
        // Readers of other tables do not wait for the sorting of a large round.
        drop(layers);
        for (shard, family) in due {
            self.layers.read().young.sorted(shard, family);
        }
        false
    }

    /// `None`: RocksDB knows. `Some(None)`: there is nothing under that key.
    pub fn get(&self, family: Family, key: &[u8]) -> Option<Option<Bytes>> {
        let layers = self.layers.read();
        let mut all = layers.both();
        all.find_map(|layer| layer.get(family, key))
    }

    /// Of these families of a shard, with the snapshot of RocksDB over which they lie.
    pub fn tables_with<S>(
        &self,
        shard: ShardId,
        families: &[Family],
        snapshot: impl Fn() -> S,
    ) -> (Vec<(Family, Tables)>, S) {
        loop {
            let layers = self.layers.read();
            let of = |family: &Family| {
                let all = layers.both();
                let tables = all.filter_map(|layer| layer.sorted(shard, *family));
                (*family, tables.collect())
            };
            let (tables, turns) = (families.iter().map(of).collect(), layers.turns);
            // Writes do not wait for RocksDB's lock.
            drop(layers);
            let snapshot = snapshot();
            if self.layers.read().turns == turns {
                return (tables, snapshot);
            }
        }
    }

    /// The shards and families of which anything is here, be it only deletions. Some are named twice.
    pub fn changed(&self) -> Vec<(ShardId, Family)> {
        let layers = self.layers.read();
        layers.both().flat_map(Layer::tables).collect()
    }

    /// About how many keys it adds to a family.
    pub fn keys(&self, family: Family) -> i64 {
        let layers = self.layers.read();
        let all = layers.both();
        all.map(|layer| layer.keys[family as usize]).sum()
    }

    /// Whether RocksDB has all that the journal has.
    pub fn is_empty(&self) -> bool {
        let layers = self.layers.read();
        layers.young.mark.is_none() && layers.old.is_none()
    }

    /// The layer that RocksDB is to get next, and whether it has just become the old one. `None`: there is none.
    fn next_to_drain(&self) -> Option<(Arc<Layer>, bool)> {
        let mut layers = self.layers.write();
        if let Some(old) = &layers.old {
            return Some((old.clone(), false));
        }
        layers.young.mark?;
        let old = Arc::new(std::mem::take(&mut layers.young));
        layers.old = Some(old.clone());
        layers.turns += 1;
        Some((old, true))
    }

    /// RocksDB has the old layer.
    fn is_drained(&self) {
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
mod tests;
