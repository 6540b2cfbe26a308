//! Namespaces that the tables lack, though they may not be deleted: an earlier recovery did not know them, or a restore brought them since.
//!
//! Later tables of the same managers lack a shard only if it was deleted. Those of managers that were recovered since may never have had
//! it: they kept its id among the unknown ones, but nodes are not told of these. So where the nodes follow another recovery than the
//! folder does, no shard counts as deleted, and a namespace of the folder comes back if its copies are still there. Only a node that
//! missed a deletion can bring one back that is not wanted, and then a person deletes it again.
//!
//! A restore gives the ids of its backup again, so whatever any tables count as deleted may have come back after them. A deletion holds
//! only if all stores answered, and no copy without a row has an epoch as high as a restore gives. Then nobody has written to a restored
//! shard, and a restore that was under way can be repeated. Otherwise a node that missed a deletion keeps those copies.

use super::{HeldCopy, Inventories};
use crate::tables::apply::EPOCHS;
use crate::tables::membership::{NodeRow, NodeState};
use crate::tables::naming::{Namespace, Naming};
use crate::tables::state::Tables;
use understudy_proto::ids::{NodeId, ShardId};

impl Tables {
    /// These tables were taken over from a node, in place of the `folder`'s.
    pub(super) fn keep_what_was_left_out(&mut self, folder: &Tables, found: &mut Inventories) {
        let copies = found.copies();
        let is_held = |shard: ShardId| {
            let mut held = copies.get(&shard).into_iter().flatten();
            held.any(|(_, held)| held.present)
        };
        for namespace in folder.namespaces() {
            if namespace.shard_ids().any(is_held) && self.naming.has_room_for(namespace) {
                self.take_back(folder, namespace);
                // Its rows are as old as the folder.
                found.current = false;
            }
        }
        self.naming.unknown = self.naming.gaps();
    }

    /// These tables are the newest that anybody remembers.
    pub(super) fn keep_what_may_be_restored(&mut self, found: &Inventories) {
        let mut held = found.stores.values().flat_map(|store| &store.copies);
        let has_served =
            |held: &HeldCopy| self.shard(held.shard).is_none() && held.last.epoch.0 >= EPOCHS;
        if !found.all || held.any(has_served) {
            self.naming.unknown = self.naming.gaps();
        }
    }

    fn take_back(&mut self, folder: &Tables, namespace: &Namespace) {
        for shard in namespace.shard_ids() {
            let row = folder.naming.shards[&shard].clone();
            let listed = row.open_cuts.iter().flat_map(|cut| &cut.stores).copied();
            for copy in row.copies().chain(listed) {
                self.take_node_back(folder, copy.node);
            }
            self.naming.shards.insert(shard, row);
        }
        let naming = &mut self.naming;
        naming.names.insert(namespace.name.clone(), namespace.id);
        naming.namespaces.insert(namespace.id, namespace.clone());
    }

    /// One that the earlier recovery did not know either.
    fn take_node_back(&mut self, folder: &Tables, id: NodeId) {
        let Some(mut node) = folder.node(id).filter(|_| self.node(id).is_none()).cloned() else {
            return;
        };
        let took_its_place = |other: &NodeRow| other.name == node.name || other.store == node.store;
        let lives = |other: &&NodeRow| other.state != NodeState::Removed;
        if self.nodes().filter(lives).any(took_its_place) {
            node.state = NodeState::Removed;
        }
        self.membership.nodes.insert(id, node);
    }
}

impl Naming {
    /// Whether no namespace has its name or one of its ids.
    fn has_room_for(&self, namespace: &Namespace) -> bool {
        let mut shards = namespace.shard_ids();
        !self.names.contains_key(&namespace.name)
            && !self.namespaces.contains_key(&namespace.id)
            && !shards.any(|shard| self.shards.contains_key(&shard))
    }

    /// First and last ids of the shards that were given and have no row.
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
