//! Rebuilds the nodes' rows in a recovery of the managers. `recovery/stores.rs` chooses each node's current store.

use super::{LaunchId, Membership, NodeRow, NodeState, Registration, is_member, new_row};
use crate::tables::recovery::{Inventory, Jump};
use std::collections::BTreeMap;
use understudy_proto::ids::{Incarnation, NodeId, Revision};

impl Membership {
    pub fn adopt(&mut self, rows: &[NodeRow]) {
        self.nodes = rows.iter().map(|it| (it.id, it.clone())).collect();
    }

    /// Updates the rows from the inventories of the current stores.
    pub fn recover(
        &mut self,
        by_node: &BTreeMap<NodeId, &Inventory>,
        jump: Jump,
    ) -> Result<(), String> {
        for (id, inventory) in by_node {
            match (self.get(*id), &inventory.registration) {
                (Some(_), _) => {}
                (None, Some(registration)) => self.add_node(*id, registration),
                // Only a running process reports the node's name.
                (None, None) => {
                    return Err(format!(
                        "no tables know node {id}, whose directory was read: start that node, and name its address with --nodes"
                    ));
                }
            }
        }
        for node in self.nodes.values_mut().filter(|it| is_member(it)) {
            node.recover(by_node.get(&node.id).copied(), jump);
        }
        Ok(())
    }

    /// Adds a node that the source lacks. Of two nodes with one name or store, the one with the higher id is newer, and
    /// the other must have been removed.
    fn add_node(&mut self, id: NodeId, registration: &Registration) {
        let is_same = |other: &NodeRow| {
            is_member(other)
                && (other.name == registration.name || other.store == registration.store)
        };
        let nodes = &mut self.nodes;
        if nodes.range(id..).any(|(_, newer)| is_same(newer)) {
            return;
        }
        for older in nodes.values_mut().filter(|it| is_same(it)) {
            older.state = NodeState::Removed;
        }
        nodes.insert(id, new_row(id, registration));
    }

    /// Advances the node ids, and gives every row the revision.
    pub fn advance(&mut self, inventories: &[Inventory], jump: Jump, revision: Revision) {
        let nodes = inventories.iter().filter_map(|it| it.node);
        let nodes = nodes.chain(self.nodes.keys().copied());
        self.last_id = jump.node(nodes.fold(self.last_id, NodeId::max));
        self.revision = revision;
        for node in self.nodes.values_mut() {
            node.revision = revision;
        }
    }
}

impl NodeRow {
    /// A registered process keeps its incarnation. All processes of any other store count as ended: a directory admits
    /// only one process, and the operator vouches for the unresponsive stores.
    fn recover(&mut self, inventory: Option<&Inventory>, jump: Jump) {
        self.store = inventory.map_or(self.store, |it| it.store);
        // The name stays, because a process may use its host's name until managers correct it.
        if let Some(registration) = inventory.and_then(|it| it.registration.as_ref()) {
            self.public = registration.public.clone();
            self.internal = registration.internal.clone();
            self.site = registration.site.clone();
            self.launch = registration.launch.clone();
            self.agent = registration.agent.clone();
            self.store_damaged = registration.store_damaged;
        }
        if let Some(process) = inventory.and_then(|it| it.process) {
            self.incarnation = self.incarnation.max(process.incarnation);
            self.ended = self.ended.min(Incarnation(self.incarnation.0 - 1));
            self.state = self.alive_state();
            return;
        }
        self.launch = LaunchId::default();
        self.ended = jump.incarnation(self.incarnation);
        (self.incarnation, self.state) = match inventory {
            // The node is about to register, so the leader should not treat it as down.
            Some(_) => (self.ended.next(), NodeState::Joining),
            None => (self.ended, NodeState::Down),
        };
    }
}
