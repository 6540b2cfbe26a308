//! An in-memory buffer for changes that are durable in the journal but not yet in RocksDB. Reads see them here until
//! a drain (`storage/drain.rs`) writes them in bulk.
//!
//! This keeps RocksDB off the write path. Keys reach RocksDB sorted, records reach it in runs, and an object that is
//! overwritten in the meantime is written only once.
//!
//! The buffer has two *layers*, young and old. A layer keeps the encoded rounds (group commits), and has one `table`
//! for each shard, which only lists the locations of the shard's changes. Readers build the indexes that they need.
//!
//! # Why reads see all durable data
//!
//! 1. A round is appended to the *young* layer atomically, after its sync and before it is reported.
//! 2. A drain turns the young layer into the *old* one (a *rotation*), and writes it to RocksDB in chunks. The next
//!    rotation waits until RocksDB has all of it. So RocksDB never has anything newer than the old layer.
//! 3. A read of one key checks the young layer, the old layer and RocksDB, in that order. Data that has left one of
//!    them is already in the next. A drained old layer agrees with RocksDB by rule 2, and serves as a cache.
//! 4. Both layers on top of a snapshot form a consistent view, unless the layers rotated between taking the layers and
//!    the snapshot ([`Deferred::overlay_with`]). Whatever part of the old layer the snapshot has, the layer hides it.
//!
//! # Why a crash loses nothing
//!
//! 1. The last chunk carries the journal checkpoint after the layer's last round. So RocksDB has everything before its
//!    checkpoint, and after it only some chunks of one layer, whose rounds are in the journal.
//! 2. A start collects all rounds after the checkpoint in one layer, and writes it with one atomic write.
//! 3. That layer changes every key that the interrupted one changed, and gives it its latest value. No value depends
//!    on what RocksDB has: the object of a plain put follows from the record alone, and that of a patch from rule 5.
//! 4. The same holds for logs, although the two layers may cut them into different runs (`bulk`).
//! 5. The base of a patch (`storage/patch.rs`) is in the same layer as the patch, because the layers do not rotate between
//!    choosing the base and appending the round. A checkpoint ends a layer, so a start reads the base before the patch.
//! 6. A frame whose write failed is in no layer, so a checkpoint may pass its bases. But the next round overwrites that
//!    frame. A start that still finds it therefore finds RocksDB exactly at the checkpoint, and takes the bases from there.

mod absent;
mod bulk;
mod drain_state;
mod gaps;
mod layer;
mod log;
mod sorted;
mod table;

pub(super) use bulk::{Bulk, Write};
pub(super) use drain_state::{Refusal, Work};
pub(super) use gaps::{Gap, Gaps};
pub(super) use layer::{Layer, Origin};
pub(super) use log::{ALL_VERSIONS, Logs, Versions};
pub(super) use sorted::{Entries, Sorted, Value, Written};

use super::changes::{Change, Encoded, Entry};
use super::keys::{self, Family};
use super::patch;
use crate::journal::Checkpoint;
use absent::AbsentKeys;
use drain_state::DrainState;
use parking_lot::{Mutex, MutexGuard, RwLock};
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;
use std::sync::Arc;
use understudy_proto::ShardId;

/// A gap is not recorded if the shard had more changes since it was seen. Each would have to be checked under the lock.
const GAP_AGE_MAX: usize = 4_096;

#[derive(Debug)]
pub(super) struct Deferred {
    layers: RwLock<Layers>,
    /// Held during a rotation, and to prevent one. Taken before `layers`.
    rotation: Mutex<()>,
    absent: AbsentKeys,
    /// The size at which the young layer is drained. At twice this size, writes wait for the drain.
    pub bytes_max: usize,
    pub drain: DrainState,
}

#[derive(Debug, Default)]
struct Layers {
    young: Layer,
    old: Option<Arc<Layer>>,
    /// True if RocksDB has all of the old layer.
    is_drained: bool,
    /// The number of times that the young layer became the old one.
    rotations: u64,
    /// True once all writes pass through here. Before that, gaps and absent keys could not be kept true.
    sees_all_writes: bool,
    gaps: FxHashMap<ShardId, Arc<Gaps>>,
}

impl Layers {
    /// Returns the layers that RocksDB may lack, newest first.
    fn pending(&self) -> impl Iterator<Item = &Layer> {
        let old = self.old.as_deref().filter(|_| !self.is_drained);
        [&self.young].into_iter().chain(old)
    }

    fn overlay(&self, shard: ShardId, families: &[Family]) -> Overlay {
        let mut overlay = Overlay {
            tables: Vec::with_capacity(families.len()),
            logs: None,
            gaps: self.gaps.get(&shard).cloned(),
            moment: self.sees_all_writes.then(|| Moment {
                rotations: self.rotations,
                changes: self.young.changes_of(shard),
            }),
        };
        for &family in families {
            let layers = self.pending();
            if family == Family::Log {
                overlay.logs = Some(layers.filter_map(|layer| layer.logs(shard)).collect());
            } else {
                let tables = layers.filter_map(|layer| layer.sorted(shard, family));
                overlay.tables.push((family, tables.collect()));
            }
        }
        overlay
    }
}

/// The deferred changes of one shard at one moment. The lists begin with the newest layer.
#[derive(Debug)]
pub(super) struct Overlay {
    tables: Vec<(Family, Vec<Arc<Sorted>>)>,
    logs: Option<Vec<Arc<Logs>>>,
    pub gaps: Option<Arc<Gaps>>,
    pub moment: Option<Moment>,
}

/// A point in the sequence of one shard's changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moment {
    rotations: u64,
    changes: usize,
}

impl Overlay {
    pub fn tables(&self, family: Family) -> &[Arc<Sorted>] {
        let entry = self.tables.iter().find(|(other, _)| *other == family);
        &entry.expect("the view includes the family").1
    }

    pub fn logs(&self) -> &[Arc<Logs>] {
        self.logs.as_ref().expect("the view includes the log")
    }
}

impl Deferred {
    pub fn new(bytes_max: usize) -> Deferred {
        Deferred {
            layers: RwLock::default(),
            rotation: Mutex::default(),
            absent: AbsentKeys::new(),
            bytes_max,
            drain: DrainState::default(),
        }
    }

    /// Records that the store has a journal, so that no write goes to RocksDB directly any more.
    pub fn on_journal_opened(&self) {
        self.layers.write().sees_all_writes = true;
    }

    /// Replaces large objects by patches, if the young layer or the round has their bases. Keep the result until the round is
    /// appended.
    pub fn shorten(&self, round: &mut Encoded) -> Option<MutexGuard<'_, ()>> {
        let mut keys = patch::large_objects(round).peekable();
        keys.peek()?;
        let (no_rotation, layers) = (self.rotation.lock(), self.layers.read());
        let base = |key| {
            layers
                .young
                .get(keys::owner(key), Family::Objects, key)?
                .value()
        };
        let bases = BTreeMap::from_iter(keys.map(|key| (key, base(key).map(Value::into_stored))));
        drop(layers);
        *round = patch::rewrite(round, bases)?;
        Some(no_rotation)
    }

    /// Adds a durable round, with the journal checkpoint after it. Returns true if the round alone is as large as a
    /// layer, so that the caller should drain.
    pub fn append(&self, round: Encoded, origin: Origin, checkpoint: Checkpoint) -> bool {
        let mut layers = self.layers.write();
        if !layers.gaps.is_empty() {
            for entry in round.entries() {
                update_gaps(&mut layers.gaps, &entry);
            }
        }
        let young = &mut layers.young;
        let old_bytes = young.bytes;
        let appended = young.append(round, origin, checkpoint);
        appended.expect("the young layer has the base of each patch");
        if young.bytes - old_bytes >= self.bytes_max {
            return true;
        }
        if old_bytes < self.bytes_max && young.bytes >= self.bytes_max {
            self.drain.request(|work| work.drain = true);
        }
        false
    }

    /// Looks up a key outside the log. `read` reads it from RocksDB, if that is necessary.
    pub fn get_or<E>(
        &self,
        family: Family,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Value>, E>,
    ) -> Result<Option<Value>, E> {
        let (shard, layers) = (keys::owner(key), self.layers.read());
        let young = layers.young.get(shard, family, key);
        if let Some(written) = young.or_else(|| layers.old.as_ref()?.get(shard, family, key)) {
            return Ok(written.value());
        }
        let (rotations, sees_all_writes) = (layers.rotations, layers.sees_all_writes);
        drop(layers);
        match family == Family::Objects && sees_all_writes {
            true => self.absent.read_through(key, rotations, read),
            false => read(),
        }
    }

    /// Returns the shard's deferred changes in these families, with a RocksDB snapshot that is consistent with them.
    pub fn overlay_with<S>(
        &self,
        shard: ShardId,
        families: &[Family],
        snapshot: impl Fn() -> S,
    ) -> (Overlay, S) {
        loop {
            let layers = self.layers.read();
            // Unlock between the steps, so that writes do not wait while a large table is sorted.
            let mut pending = layers.pending();
            if pending.any(|layer| layer.sort_step(shard, families)) {
                continue;
            }
            drop(pending);
            let (overlay, rotations) = (layers.overlay(shard, families), layers.rotations);
            // Unlock, so that writes do not wait for RocksDB's lock.
            drop(layers);
            let snapshot = snapshot();
            if self.layers.read().rotations == rotations {
                return (overlay, snapshot);
            }
        }
    }

    /// Remembers a range that had no objects at the given moment, without the objects that were written since.
    pub fn record_gap(&self, shard: ShardId, seen_at: Moment, gap: Gap) {
        let layers = &mut *self.layers.write();
        if layers.rotations != seen_at.rotations
            || layers.young.changes_of(shard) - seen_at.changes > GAP_AGE_MAX
        {
            return;
        }
        Arc::make_mut(layers.gaps.entry(shard).or_default()).add(gap);
        let update = |entry: Entry<'_>| update_gaps(&mut layers.gaps, &entry);
        layers.young.each_since(shard, seen_at.changes, update);
    }

    /// Returns the shards and families that have deferred changes, including deletions. May contain duplicates.
    pub fn changed(&self) -> Vec<(ShardId, Family)> {
        let layers = self.layers.read();
        layers.pending().flat_map(Layer::changed).collect()
    }

    /// Estimates the net number of keys that the deferred changes add to a family.
    pub fn keys(&self, family: Family) -> i64 {
        let layers = self.layers.read();
        let all = layers.pending();
        all.map(|layer| layer.key_deltas[family as usize]).sum()
    }

    /// Whether RocksDB has everything that the journal has.
    pub fn is_empty(&self) -> bool {
        let layers = self.layers.read();
        let mut pending = layers.pending();
        pending.all(|layer| layer.checkpoint.is_none())
    }

    /// Returns the next layer to drain, if any, and whether this call made it the old layer.
    pub fn next_to_drain(&self) -> Option<(Arc<Layer>, bool)> {
        let rotation = self.rotation.lock();
        let mut layers = self.layers.write();
        if let Some(old) = layers.old.as_ref().filter(|_| !layers.is_drained) {
            return Some((old.clone(), false));
        }
        layers.young.checkpoint?;
        let old = Arc::new(std::mem::take(&mut layers.young));
        let drained = layers.old.replace(old.clone());
        layers.is_drained = false;
        layers.rotations += 1;
        // Unlock, so that nothing waits while the memory is freed.
        drop((layers, rotation));
        drop(drained);
        Some((old, true))
    }

    /// Records that RocksDB has the old layer. It stays as a cache, unless a large round made it exceed the bound.
    pub fn on_drained(&self, old: &Layer) {
        let mut layers = self.layers.write();
        layers.is_drained = true;
        layers.old.take_if(|_| old.bytes >= 2 * self.bytes_max);
        drop(layers);
        old.drop_sorted();
    }

    pub fn young_bytes(&self) -> usize {
        self.layers.read().young.bytes
    }

    pub fn is_overfull(&self) -> bool {
        self.young_bytes() >= 2 * self.bytes_max
    }
}

/// Removes an object that the change writes from the gaps of its shard.
fn update_gaps(all: &mut FxHashMap<ShardId, Arc<Gaps>>, entry: &Entry<'_>) {
    let Some(gaps) = all.get_mut(&entry.shard) else {
        return;
    };
    match entry.change() {
        Change::Key(key, Some(_)) if entry.family == Family::Objects => Gaps::exclude(gaps, key),
        Change::Put(put) => Gaps::exclude(gaps, &put.object_key(entry.shard)),
        Change::Range(..) => drop(all.remove(&entry.shard)),
        _ => {}
    }
}

#[cfg(test)]
mod log_tests;
#[cfg(test)]
mod lookup_tests;
#[cfg(test)]
mod range_tests;
#[cfg(test)]
pub(super) mod tests;
