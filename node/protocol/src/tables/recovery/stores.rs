//! Rebuilds the nodes' rows in a recovery, and finds the missing stores.
//!
//! Each node has at most one *current* store among those that respond: the store that the source names, or else one
//! that no tables know, which must be newer than they are. Every other store is *missing* if the source names it
//! anywhere or if it responds, because it may have writes and cannot be promoted. The stores of removed nodes are
//! ignored: a node is removed only when no shard needs it.

use super::counters::Jump;
use super::{HeldReplica, Inventory, NodeFound, NodeResponse};
use crate::tables::membership::{LaunchId, NodeRow, NodeState, Registration, new_row};
use crate::tables::state::Tables;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::{Incarnation, NodeId, ReplicaId, ShardId};

/// The stores that a recovery knows.
pub(super) struct Stores<'a> {
    /// All inventories, including those of replaced stores.
    pub(super) responses: &'a [Inventory],
    pub(super) current: BTreeMap<ReplicaId, &'a Inventory>,
    pub(super) missing: BTreeSet<ReplicaId>,
}

impl Stores<'_> {
    /// Returns the replicas in the current stores, by shard.
    pub(super) fn replicas(&self) -> BTreeMap<ShardId, BTreeMap<ReplicaId, HeldReplica>> {
        let mut replicas: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for (replica, inventory) in &self.current {
            for held in &inventory.copies {
                replicas
                    .entry(held.shard)
                    .or_default()
                    .insert(*replica, *held);
            }
        }
        replicas
    }

    pub(super) fn report(&self, tables: &Tables) -> Vec<NodeFound> {
        let found = tables.nodes().filter(|it| is_member(it)).map(|node| {
            let inventory = self.current.get(&node.copy());
            let held = inventory.into_iter().flat_map(|it| &it.copies);
            NodeFound {
                node: node.id,
                name: node.name.clone(),
                address: node.internal.inside.clone(),
                response: match inventory.map(|it| it.process) {
                    Some(Some(_)) => NodeResponse::Running,
                    Some(None) => NodeResponse::Inactive,
                    None => NodeResponse::No,
                },
                store: node.store,
                incarnation: node.incarnation,
                copies: held.filter(|it| it.present).count(),
            }
        });
        found.collect()
    }
}

pub(super) fn is_member(node: &NodeRow) -> bool {
    node.state != NodeState::Removed
}

impl Tables {
    /// Updates the nodes' rows from the inventories. `self` must be the source.
    pub(super) fn recover_stores<'a>(
        &mut self,
        directory: &Tables,
        responses: &'a [Inventory],
        jump: Jump,
    ) -> Result<Stores<'a>, String> {
        let mut known: BTreeSet<ReplicaId> = self.nodes().map(NodeRow::copy).collect();
        known.extend(responses.iter().filter_map(Inventory::copy));
        known.retain(|replica| self.node(replica.node).is_none_or(is_member));
        for row in self.shards().values() {
            known.extend(row.copies());
            known.extend(row.open_cuts.iter().flat_map(|cut| &cut.stores));
        }
        let by_node = self.current_stores(directory, responses);
        for (id, inventory) in &by_node {
            match (self.node(*id), &inventory.registration) {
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
        let mut current = BTreeMap::new();
        for node in (self.membership.nodes.values_mut()).filter(|it| is_member(it)) {
            let inventory = by_node.get(&node.id).copied();
            node.recover(inventory, jump);
            current.extend(inventory.map(|it| (node.copy(), it)));
        }
        // Nodes do not receive the list of lost stores, so the operator may have taken any of these back since.
        self.naming.lost.retain(|replica| !known.contains(replica));
        known.retain(|replica| !current.contains_key(replica));
        Ok(Stores {
            responses,
            current,
            missing: known,
        })
    }

    fn current_stores<'a>(
        &self,
        directory: &Tables,
        responses: &'a [Inventory],
    ) -> BTreeMap<NodeId, &'a Inventory> {
        let cached = responses.iter().filter_map(|it| it.tables.as_ref());
        let rows = cached.flat_map(|it| &it.nodes).chain(directory.nodes());
        let mut seen: BTreeSet<ReplicaId> = rows.map(NodeRow::copy).collect();
        seen.extend(&directory.naming.lost);
        let is_named = |replica: ReplicaId| {
            self.node(replica.node)
                .is_none_or(|it| it.copy() == replica)
        };
        let stores = responses.iter().filter_map(|it| Some((it.copy()?, it)));
        let stores = stores.filter(|(replica, _)| is_named(*replica) || !seen.contains(replica));
        let mut stores: Vec<_> = stores.collect();
        // The map keeps the last store of each node.
        stores.sort_by_key(|(replica, it)| (is_named(*replica), it.process.is_some()));
        stores
            .into_iter()
            .map(|(replica, it)| (replica.node, it))
            .collect()
    }

    /// Adds a node that the source lacks. Of two nodes with one name or store, the one with the higher id is newer, and
    /// the other must have been removed.
    fn add_node(&mut self, id: NodeId, registration: &Registration) {
        let is_same = |other: &NodeRow| {
            is_member(other)
                && (other.name == registration.name || other.store == registration.store)
        };
        let nodes = &mut self.membership.nodes;
        if nodes.range(id..).any(|(_, newer)| is_same(newer)) {
            return;
        }
        for older in nodes.values_mut().filter(|it| is_same(it)) {
            older.state = NodeState::Removed;
        }
        nodes.insert(id, new_row(id, registration));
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
