//! In a recovery of lost managers, protects shards that the recovered tables lack, but that may not have been deleted.
//! The *base* tables come from a manager's directory.
//!
//! A deletion leaves no row: an id counts as deleted if it was assigned and has no row. That is only valid if no other
//! tables have a row for the id. So either all deletions are trusted, or all ids without a row become *unknown*, and a
//! node that missed a deletion keeps its replicas. Deletions are trusted if all stores responded and there is no sign
//! of other tables. Other tables have three sources:
//!
//! - **Another recovery.** Its managers may never have had the shard. They kept its id as unknown, but nodes are not
//!   sent the unknown ids. A namespace of the base tables is even reinstated if its replicas still exist. Only a node
//!   that missed a deletion can bring back an unwanted namespace, which the operator then deletes again.
//! - **A restore** reuses the ids of its backup. The sign is a replica without a row whose epoch is as high as a
//!   restore makes it. Without such a replica, no client has written to a restored shard, and an unfinished restore can
//!   be repeated.
//! - **Rolled-back managers** (`branch`) assigned ids twice, so the id counter of the base tables says nothing about a
//!   node's tables. A replica above all shards in the node's tables may belong to a namespace that was created after
//!   them.

use super::{HeldCopy, Inventories, Inventory};
use crate::tables::apply::EPOCH_MARGIN;
use crate::tables::membership::{NodeRow, NodeState};
use crate::tables::naming::{Namespace, Naming};
use crate::tables::state::Tables;
use understudy_proto::ids::{NodeId, ShardId};

impl Tables {
    /// Reinstates the namespaces of `base` that a later recovery left out and that still have replicas. `self` may have
    /// been adopted from a node.
    pub(super) fn reinstate_left_out(&mut self, base: &Tables, inputs: &mut Inventories) {
        if !inputs.were_recovered_since(base) {
            return;
        }
        let copies = inputs.copies();
        let is_held = |shard: ShardId| {
            let mut held = copies.get(&shard).into_iter().flatten();
            held.any(|(_, held)| held.present)
        };
        for namespace in base.namespaces() {
            if namespace.shard_ids().any(is_held) && self.naming.is_free_for(namespace) {
                self.reinstate(base, namespace);
                // The reinstated rows are as stale as the base tables.
                inputs.is_up_to_date = false;
            }
        }
    }

    /// Marks all shard ids without a row as unknown, unless deletions can be trusted. `self` must be the newest
    /// surviving tables. `adopted` is true if they came from a node.
    pub(super) fn distrust_deletions(
        &mut self,
        base: &Tables,
        inputs: &Inventories,
        adopted: bool,
    ) {
        let last_row = self
            .shards()
            .keys()
            .next_back()
            .copied()
            .unwrap_or_default();
        let shows_other_tables = |store: &Inventory| {
            let rows = store.tables.iter().flat_map(|cached| &cached.shards);
            let last_known = rows.map(|(shard, _)| *shard).fold(last_row, ShardId::max);
            let is_later = |held: &HeldCopy| adopted && held.present && held.shard > last_known;
            let mut held = store
                .copies
                .iter()
                .filter(|it| self.shard(it.shard).is_none());
            held.any(|held| {
                held.last.epoch.0 >= EPOCH_MARGIN
                    || (is_later(held) && held.shard <= base.naming.last_shard)
            })
        };
        let mut stores = inputs.stores.values();
        if !inputs.none_missing || stores.any(|it| shows_other_tables(it)) {
            self.naming.unknown = self.naming.gaps();
        }
    }

    fn reinstate(&mut self, base: &Tables, namespace: &Namespace) {
        for shard in namespace.shard_ids() {
            let row = base.naming.shards[&shard].clone();
            let listed = row.open_cuts.iter().flat_map(|cut| &cut.stores).copied();
            for copy in row.copies().chain(listed) {
                self.reinstate_node(base, copy.node);
            }
            self.naming.shards.insert(shard, row);
        }
        let naming = &mut self.naming;
        naming.names.insert(namespace.name.clone(), namespace.id);
        naming.namespaces.insert(namespace.id, namespace.clone());
    }

    /// Reinstates a node that the other recovery did not know either.
    fn reinstate_node(&mut self, base: &Tables, id: NodeId) {
        let Some(mut node) = base.node(id).filter(|_| self.node(id).is_none()).cloned() else {
            return;
        };
        let replaces = |other: &NodeRow| other.name == node.name || other.store == node.store;
        let is_member = |other: &&NodeRow| other.state != NodeState::Removed;
        if self.nodes().filter(is_member).any(replaces) {
            node.state = NodeState::Removed;
        }
        self.membership.nodes.insert(id, node);
    }
}

impl Naming {
    /// Whether the namespace's name and ids are all unused.
    fn is_free_for(&self, namespace: &Namespace) -> bool {
        let mut shards = namespace.shard_ids();
        !self.names.contains_key(&namespace.name)
            && !self.namespaces.contains_key(&namespace.id)
            && !shards.any(|shard| self.shards.contains_key(&shard))
    }

    /// Returns the inclusive ranges of shard ids that were assigned and have no row.
    fn gaps(&self) -> Vec<(ShardId, ShardId)> {
        let (mut gaps, mut next) = (Vec::new(), ShardId::ZERO.next());
        for shard in self.shards.keys().copied().chain([self.last_shard.next()]) {
            if shard > next {
                gaps.push((next, ShardId(shard.0 - 1)));
            }
            next = next.max(shard.next());
        }
        gaps
    }
}
