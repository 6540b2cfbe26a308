//! Changes the naming table in a recovery of the managers. The modules in `tables/recovery` decide what changes.

use super::Naming;
use crate::tables::recovery::{CachedTables, Inventory, Jump};
use crate::tables::row::ShardRow;
use std::collections::BTreeSet;
use understudy_proto::ids::{Epoch, NamespaceId, ReplicaId, Revision, ShardId};

impl Naming {
    pub fn adopt(&mut self, cached: &CachedTables) {
        let namespaces = || cached.namespaces.iter();
        self.namespaces = namespaces().map(|it| (it.id, it.clone())).collect();
        self.names = namespaces().map(|it| (it.name.clone(), it.id)).collect();
        self.shards = cached.shards.iter().cloned().collect();
    }

    /// No longer counts these stores as lost.
    pub fn take_back(&mut self, stores: &BTreeSet<ReplicaId>) {
        self.lost.retain(|replica| !stores.contains(replica));
    }

    pub fn replace_rows(&mut self, rows: Vec<(ShardId, ShardRow)>) {
        self.shards.extend(rows);
    }

    /// Advances the ids and the first epoch of new shards, and gives every row the revision. Every shard id without a row
    /// becomes *unknown*, which keeps its replicas on the disks: a deleted namespace cannot be distinguished from one
    /// whose creation was lost. Growths are cancelled, because their ids become unknown, and could never be deleted.
    pub fn advance(&mut self, inventories: &[Inventory], jump: Jump, revision: Revision) {
        let held = || inventories.iter().flat_map(|it| &it.copies);
        let shards = self.shards.keys().copied().chain(held().map(|it| it.shard));
        self.last_shard = ShardId(jump.id(shards.fold(self.last_shard, ShardId::max).0));
        // An unfinished restore may have finished since, so its ids become unknown too.
        self.restores.clear();
        self.unknown = self.ids_without_row();

        let namespaces = self.namespaces.keys().copied();
        let last = namespaces.fold(self.last_namespace, NamespaceId::max);
        self.last_namespace = NamespaceId(jump.id(last.0));

        let epochs = self.shards.values().map(|row| row.epoch);
        let epochs = epochs.chain(held().map(|it| it.promise));
        self.spent_epoch = jump.epoch(epochs.fold(self.spent_epoch, Epoch::max));

        self.revision = revision;
        for namespace in self.namespaces.values_mut() {
            (namespace.growth, namespace.revision) = (None, revision);
        }
        for row in self.shards.values_mut() {
            (row.children, row.revision) = (None, revision);
        }
    }

    /// Returns the inclusive ranges of shard ids up to the last assigned one that have no row.
    fn ids_without_row(&self) -> Vec<(ShardId, ShardId)> {
        let (mut gaps, mut next) = (Vec::new(), ShardId::ZERO.next());
        for shard in self.shards.keys().copied().chain([self.last_shard.next()]) {
            if shard > next {
                gaps.push((next, ShardId(shard.0 - 1)));
            }
            next = shard.next();
        }
        gaps
    }
}
