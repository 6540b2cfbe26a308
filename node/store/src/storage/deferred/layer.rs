//! A layer of the deferred buffer: the changes of consecutive rounds (group commits), by shard and column family.

use super::table::{Sorted, Table};
use crate::journal::Checkpoint;
use crate::storage::changes::{Change, PACKED_BYTES_MAX};
use crate::storage::keys::{self, Family};
use bytes::Bytes;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::sync::Arc;
use understudy_proto::ShardId;

/// The memory overhead of a change beyond its value, and of a table beyond its changes.
const CHANGE_BYTES: usize = 128;
const TABLE_BYTES: usize = 1_280;

#[derive(Debug, Default)]
pub(super) struct Layer {
    tables: FxHashMap<(ShardId, Family), Mutex<Table>>,
    /// The memory in use. Includes overwritten values, which share their allocation with others.
    pub bytes: usize,
    /// The number of puts minus single-key deletions, per family.
    pub key_deltas: [i64; Family::ALL.len()],
    /// The journal checkpoint after the last round.
    pub checkpoint: Option<Checkpoint>,
}

fn shard_of(key: &[u8]) -> ShardId {
    let shard = keys::shard_of(key).expect("every stored key starts with a shard id");
    shard.unwrap_or(keys::NO_SHARD)
}

impl Layer {
    /// Adds a change. Returns the shard if its table should now be sorted.
    pub fn append(&mut self, family: Family, change: Change) -> Option<ShardId> {
        self.bytes += CHANGE_BYTES + change.first_key().len();
        if let Change::Key(_, value) = &change {
            self.bytes += value.as_ref().map_or(0, Bytes::len);
            self.key_deltas[family as usize] += if value.is_some() { 1 } else { -1 };
        }
        let shard = shard_of(change.first_key());
        let table = self.tables.entry((shard, family));
        let table = table.or_insert_with(|| {
            self.bytes += TABLE_BYTES;
            Mutex::default()
        });
        table.get_mut().append(change).then_some(shard)
    }

    /// Like [`Sorted::get`]. Short values are copied, so that the result keeps no other value alive.
    pub fn get(&self, family: Family, key: &[u8]) -> Option<Option<Bytes>> {
        let mut table = self.tables.get(&(shard_of(key), family))?.lock();
        let detached = |value: &Bytes| match value.len() <= PACKED_BYTES_MAX {
            true => Bytes::copy_from_slice(value),
            false => value.clone(),
        };
        Some(table.sorted().get(key)?.map(detached))
    }

    pub fn sorted(&self, shard: ShardId, family: Family) -> Option<Arc<Sorted>> {
        let table = self.tables.get(&(shard, family))?;
        Some(table.lock().sorted().clone())
    }

    /// Returns the shard and family of each table, in no particular order.
    pub fn tables(&self) -> impl Iterator<Item = (ShardId, Family)> {
        self.tables.keys().copied()
    }
}
