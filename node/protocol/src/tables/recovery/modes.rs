//! Restores a change of mode that the surviving tables have missed.
//!
//! A replica converts its contents before it appends a record of an epoch with another mode. So if its log reaches
//! beyond the row's epoch, its mode is newer than the row's. The highest such epoch wins, and `in_sync` wins a tie.

use super::Inventory;
use crate::tables::{ReplicationMode, Tables};
use std::collections::BTreeMap;
use understudy_proto::ids::{Epoch, ProcessId, ShardId};

impl Tables {
    /// Must run before the rows are recovered. A row becomes `in_sync` at once, so that no write is acknowledged with
    /// the weaker guarantee. It becomes `lazy` later, by the usual hand-over, which demotes the stale secondaries.
    pub(super) fn recover_modes(&mut self, inventories: &[Inventory]) {
        let mut found: Vec<_> = newest_modes(inventories).into_iter().collect();
        // If the shards of a namespace disagree, `in_sync` comes last and wins.
        found.sort_by_key(|(_, (_, in_sync))| *in_sync);
        for (shard, (epoch, in_sync)) in found {
            let row = self.naming.shards.get_mut(&shard);
            let Some(row) = row.filter(|row| row.epoch < epoch && row.is_in_sync() != in_sync)
            else {
                continue;
            };
            let Some(namespace) = self.naming.namespaces.get_mut(&row.namespace) else {
                continue;
            };
            let settings = &mut namespace.settings;
            if in_sync {
                settings.mode = ReplicationMode::InSync;
                // A lazy namespace may have a minimum above its number of replicas.
                settings.min_in_sync = settings.min_in_sync.min(settings.copies);
                row.min_in_sync = Some(settings.min_in_sync);
                row.in_sync.extend(row.primary.map(ProcessId::copy));
            } else {
                settings.mode = ReplicationMode::Lazy;
            }
        }
    }
}

/// Returns each shard's highest epoch of any record, and whether a replica with such a record is `in_sync`.
fn newest_modes(inventories: &[Inventory]) -> BTreeMap<ShardId, (Epoch, bool)> {
    let mut newest = BTreeMap::new();
    for held in inventories.iter().flat_map(|inventory| &inventory.copies) {
        if let Some(in_sync) = held.in_sync {
            let entry = newest.entry(held.shard).or_insert((Epoch::ZERO, false));
            *entry = (held.last.epoch, in_sync).max(*entry);
        }
    }
    newest
}
