//! The changes of some rounds in a row, by shard and family.

use super::table::{Sorted, Table};
use crate::journal::Mark;
use crate::storage::changes::{Change, PACKED_BYTES_MAX};
use crate::storage::keys::{self, Family};
use bytes::Bytes;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::sync::Arc;
use understudy_proto::ShardId;

/// What a change takes in memory beside its value, and a table beside its changes.
const CHANGE_BYTES: usize = 128;
const TABLE_BYTES: usize = 1_280;

#[derive(Debug, Default)]
pub(super) struct Layer {
    tables: FxHashMap<(ShardId, Family), Mutex<Table>>,
    /// Also of what was replaced since: it shares its memory with others.
    pub bytes: usize,
    /// By family: puts less deletions of single keys.
    pub keys: [i64; Family::ALL.len()],
    /// After the last of the rounds.
    pub mark: Option<Mark>,
}

fn shard_of(key: &[u8]) -> ShardId {
    let shard = keys::shard_of(key).expect("the key is one of the catalogue");
    shard.unwrap_or(keys::NO_SHARD)
}

impl Layer {
    /// Gives the shard, if its table is now due to be sorted.
    pub fn append(&mut self, family: Family, change: Change) -> Option<ShardId> {
        self.bytes += CHANGE_BYTES + change.first_key().len();
        if let Change::Key(_, value) = &change {
            self.bytes += value.as_ref().map_or(0, Bytes::len);
            self.keys[family as usize] += if value.is_some() { 1 } else { -1 };
        }
        let shard = shard_of(change.first_key());
        let table = self.tables.entry((shard, family));
        let table = table.or_insert_with(|| {
            self.bytes += TABLE_BYTES;
            Mutex::default()
        });
        table.get_mut().append(change).then_some(shard)
    }

    /// As [`Sorted::get`]. The value keeps no other one in memory.
    pub fn get(&self, family: Family, key: &[u8]) -> Option<Option<Bytes>> {
        let mut table = self.tables.get(&(shard_of(key), family))?.lock();
        let alone = |value: &Bytes| match value.len() <= PACKED_BYTES_MAX {
            true => Bytes::copy_from_slice(value),
            false => value.clone(),
        };
        Some(table.sorted().get(key)?.map(alone))
    }

    pub fn sorted(&self, shard: ShardId, family: Family) -> Option<Arc<Sorted>> {
        let table = self.tables.get(&(shard, family))?;
        Some(table.lock().sorted().clone())
    }

    /// In no order.
    pub fn tables(&self) -> impl Iterator<Item = (ShardId, Family)> {
        self.tables.keys().copied()
    }
}
