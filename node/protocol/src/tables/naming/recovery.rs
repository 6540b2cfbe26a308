//! Changes the naming table in a recovery of the managers. The modules in `tables/recovery` decide what changes.

use super::{Namespace, Naming};
use crate::tables::apply::EPOCH_MARGIN;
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

    /// Keeps the unfinished restores that have certainly not served a write.
    ///
    /// Only the manager's directory lists the restores, and it may be stale. A restore that has finished since may have
    /// acknowledged writes, which a resumed restore would overwrite. But a restored shard serves only after a replica has
    /// promised an epoch at least `EPOCH_MARGIN` above the backup's. So a restore is kept if every store has responded, and
    /// no replica has such a promise. The shard ids of any other restore become unknown, which keeps their replicas.
    ///
    /// A kept restore may also have been removed since, and its data deleted. So none of its shards counts as stored.
    pub fn recover_restores(&mut self, inventories: &[Inventory], is_forced: bool) {
        self.restores.retain(|_, pending| {
            pending.stored.clear();
            let namespace = &pending.reservation.namespace;
            let may_have_served = (inventories.iter().flat_map(|it| &it.copies))
                .filter(|held| namespace.shard_range().contains(&held.shard))
                .any(|held| held.promise.0 >= pending.source.epoch.0 + EPOCH_MARGIN);
            !(is_forced || may_have_served || self.names.contains_key(&namespace.name))
        });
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
        // The revision identifies a restore's attempt, so each gets its own, which no earlier command has.
        for (offset, pending) in (0..).zip(self.restores.values_mut()) {
            pending.reservation.namespace.revision = Revision(revision.0 - offset);
        }
        for row in self.shards.values_mut() {
            (row.children, row.revision) = (None, revision);
        }
    }

    /// Returns the inclusive ranges of shard ids up to the last assigned one that have no row and no reservation.
    fn ids_without_row(&self) -> Vec<(ShardId, ShardId)> {
        let reserved = self.reserved().flat_map(Namespace::shard_ids);
        let known: BTreeSet<ShardId> = self.shards.keys().copied().chain(reserved).collect();
        let (mut gaps, mut next) = (Vec::new(), ShardId::ZERO.next());
        for shard in known.into_iter().chain([self.last_shard.next()]) {
            if shard > next {
                gaps.push((next, ShardId(shard.0 - 1)));
            }
            next = shard.next();
        }
        gaps
    }
}
