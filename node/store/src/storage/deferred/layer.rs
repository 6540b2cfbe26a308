//! A layer of the deferred buffer: consecutive rounds (group commits), with a table for each shard.

use super::log::Logs;
use super::sorted::{Sorted, Value, Written};
use super::table::Table;
use crate::journal::Checkpoint;
use crate::storage::changes::{Encoded, Entry};
use crate::storage::keys::Family;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::sync::Arc;
use understudy_proto::ShardId;

/// The memory of a change, a round and a table beyond the encoded bytes, once all indexes exist.
const CHANGE_BYTES: usize = 192;
const ROUND_BYTES: usize = 96;
const TABLE_BYTES: usize = 2_048;

/// Where a round comes from, which determines how its layer is written to RocksDB.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::storage) enum Origin {
    /// The round was journaled as it is.
    Journaled,
    /// The round was journaled as a `WriteBatch`, whose replay expects each record under its own key.
    Converted,
    /// The round was read from the journal, so RocksDB may have parts of it.
    Replayed,
}

#[derive(Debug, Default)]
pub(in crate::storage) struct Layer {
    rounds: Vec<Encoded>,
    tables: FxHashMap<ShardId, Mutex<Table>>,
    /// The memory in use, including overwritten values.
    pub(super) bytes: usize,
    /// The number of puts minus single-key deletions, per family.
    pub(super) key_deltas: [i64; Family::ALL.len()],
    /// The journal checkpoint after the last round.
    pub(super) checkpoint: Option<Checkpoint>,
    pub(super) has_converted: bool,
    pub(super) has_replayed: bool,
}

impl Layer {
    /// Returns `None` if a patch has no base. The layer is then unusable.
    #[must_use]
    pub fn append(&mut self, round: Encoded, origin: Origin, checkpoint: Checkpoint) -> Option<()> {
        self.bytes += ROUND_BYTES + round.memory();
        let index = self.rounds.len();
        self.rounds.push(round);
        for entry in self.rounds[index].entries() {
            let table = self.tables.entry(entry.shard).or_insert_with(|| {
                self.bytes += TABLE_BYTES;
                Mutex::new(Table::new())
            });
            if let Some((key, patch)) = entry.patch() {
                self.bytes += table.get_mut().patch(&self.rounds, key, patch)?;
            }
            table.get_mut().append(index, &entry);
            self.bytes += CHANGE_BYTES;
            self.key_deltas[entry.family as usize] += entry.key_delta();
            self.key_deltas[Family::Objects as usize] += i64::from(entry.is_plain_put());
        }
        self.checkpoint = Some(checkpoint);
        self.has_converted |= origin == Origin::Converted;
        self.has_replayed |= origin == Origin::Replayed;
        Some(())
    }

    /// Returns the last change of a key, or `None` if the layer has none.
    pub(super) fn get(&self, shard: ShardId, family: Family, key: &[u8]) -> Option<Written<Value>> {
        let mut table = self.tables.get(&shard)?.lock();
        table.get(&self.rounds, family, key)
    }

    /// Sorts some of the shard's changes in these families if there are many unsorted ones. Returns whether it did.
    pub(super) fn sort_step(&self, shard: ShardId, families: &[Family]) -> bool {
        self.tables.get(&shard).is_some_and(|table| {
            let mut table = table.lock();
            let mut families = families.iter();
            families.any(|family| table.sort_step(&self.rounds, *family))
        })
    }

    pub(super) fn sorted(&self, shard: ShardId, family: Family) -> Option<Arc<Sorted>> {
        let mut table = self.tables.get(&shard)?.lock();
        table.sorted(&self.rounds, family).cloned()
    }

    pub(super) fn logs(&self, shard: ShardId) -> Option<Arc<Logs>> {
        self.tables.get(&shard)?.lock().logs(&self.rounds).cloned()
    }

    /// Frees the indexes that only range reads and drains need.
    pub(super) fn drop_sorted(&self) {
        for table in self.tables.values() {
            let indexes = table.lock().take_sorted();
            drop(indexes);
        }
    }

    pub(super) fn changes_of(&self, shard: ShardId) -> usize {
        let table = self.tables.get(&shard);
        table.map_or(0, |table| table.lock().changes())
    }

    /// Visits the shard's changes after the first `count`.
    pub(super) fn each_since(&self, shard: ShardId, count: usize, visit: impl FnMut(Entry<'_>)) {
        if let Some(table) = self.tables.get(&shard) {
            table.lock().since(&self.rounds, count).for_each(visit);
        }
    }

    /// Returns the shards and families that have changes, in no particular order.
    pub(super) fn changed(&self) -> impl Iterator<Item = (ShardId, Family)> {
        self.tables.iter().flat_map(|(shard, table)| {
            let families = table.lock().families();
            families.map(|family| (*shard, family))
        })
    }
}
