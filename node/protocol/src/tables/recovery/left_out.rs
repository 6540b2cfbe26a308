//! Shards that the tables lack, though they may not be deleted.
//!
//! A deletion leaves no row: an id counts as deleted because it was given, and has none. So it is as certain as it is that nobody has that
//! id with a row in other tables. Either all deletions hold, or none does and all ids without a row are unknown. Then a node that missed
//! a deletion keeps its copies. They hold if all stores answered, and nothing shows other tables:
//!
//! - **Another recovery.** Its managers may never have had the shard. They kept its id among the unknown ones, but nodes are not told of
//!   these. A namespace of the folder even comes back if its copies are still there. Only a node that missed a deletion can bring one
//!   back that is not wanted, and then a person deletes it again.
//! - **A restore** gives the ids of its backup again. A copy without a row shows it by an epoch as high as a restore gives. Without one
//!   nobody has written to a restored shard, and a restore that was under way can be repeated.
//! - **Managers that were set back** (`branch`) gave ids a second time, so the folder's count of ids says nothing of the tables of a node.
//!   A copy above all shards that these show may be of a namespace that was made after them.

use super::{HeldCopy, Inventories, Inventory};
use crate::tables::apply::EPOCHS;
use crate::tables::membership::{NodeRow, NodeState};
use crate::tables::naming::{Namespace, Naming};
use crate::tables::state::Tables;
use understudy_proto::ids::{NodeId, ShardId};

impl Tables {
    /// These tables may have been taken over from a node, in place of the `folder`'s.
    pub(super) fn take_back_what_was_left_out(&mut self, folder: &Tables, found: &mut Inventories) {
        if !found.were_recovered_since(folder) {
            return;
        }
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
    }

    /// These tables are the newest that anybody remembers. `of_a_node`: they were taken over, in place of the `folder`'s.
    pub(super) fn doubt_deletions(
        &mut self,
        folder: &Tables,
        found: &Inventories,
        of_a_node: bool,
    ) {
        let named = self
            .shards()
            .keys()
            .next_back()
            .copied()
            .unwrap_or_default();
        let shows_other_tables = |store: &Inventory| {
            let rows = store.tables.iter().flat_map(|known| &known.shards);
            let shown = rows.map(|(shard, _)| *shard).fold(named, ShardId::max);
            let is_later = |held: &HeldCopy| of_a_node && held.present && held.shard > shown;
            let mut held = store
                .copies
                .iter()
                .filter(|it| self.shard(it.shard).is_none());
            held.any(|held| {
                held.last.epoch.0 >= EPOCHS
                    || (is_later(held) && held.shard <= folder.naming.last_shard)
            })
        };
        let mut stores = found.stores.values();
        if !found.all || stores.any(|it| shows_other_tables(it)) {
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
