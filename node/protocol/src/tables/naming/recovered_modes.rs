//! Restores a change of mode that the surviving tables have missed.
//!
//! A replica converts its contents before it appends a record of an epoch with another mode. So if its log reaches
//! beyond the row's epoch, its mode is newer than the row's. The highest such epoch wins, and `in_sync` wins a tie.

use super::Naming;
use crate::tables::ReplicationMode;
use crate::tables::recovery::Inventory;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::{Epoch, ProcessId, ShardId};

impl Naming {
    /// Must run before the rows are recovered.
    ///
    /// One shard is enough to make its namespace `in_sync`. The rows follow at once, because the change may have been
    /// complete. A namespace becomes `lazy` only if all its shards have, and no missing store can hide a change back.
    /// Its rows follow by the usual hand-over, which demotes the stale secondaries.
    pub fn recover_modes(&mut self, inventories: &[Inventory], is_forced: bool) {
        let rows = &mut self.shards;
        let mut newer = newest_modes(inventories);
        newer.retain(|shard, (epoch, _)| rows.get(shard).is_some_and(|row| row.epoch < *epoch));
        let found_in_sync = |shard: ShardId| newer.get(&shard).map(|(_, in_sync)| *in_sync);
        let running: BTreeSet<ProcessId> = inventories.iter().filter_map(|it| it.process).collect();
        for namespace in self.namespaces.values_mut() {
            let found: Vec<Option<bool>> = namespace.shard_ids().map(found_in_sync).collect();
            if found.contains(&Some(true)) {
                let settings = &mut namespace.settings;
                // A lazy namespace may have a minimum above its number of replicas.
                let min = settings.min_in_sync.min(settings.copies);
                (settings.mode, settings.min_in_sync) = (ReplicationMode::InSync, min);
                for (shard, found) in namespace.shard_ids().zip(found) {
                    let Some(row) = rows.get_mut(&shard).filter(|row| !row.is_in_sync()) else {
                        continue;
                    };
                    // A primary that still runs in the newest known epoch keeps that epoch's mode until a hand-over.
                    if found.is_some() || row.primary.is_none_or(|it| !running.contains(&it)) {
                        row.min_in_sync = Some(min);
                        row.in_sync.extend(row.primary.map(ProcessId::copy));
                    }
                }
            } else if !is_forced && !found.contains(&None) && !namespace.settings.transactions {
                // Rows that were still lazy show no change: their namespace is on its way to `in_sync`.
                let was_in_sync = |shard| rows.get(&shard).is_some_and(|row| row.is_in_sync());
                if namespace.shard_ids().any(was_in_sync) {
                    namespace.settings.mode = ReplicationMode::Lazy;
                }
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
