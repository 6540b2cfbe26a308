//! Finds the current and the missing stores in a recovery.
//!
//! Each node has at most one *current* store among those that respond: the store that the source names, or else one
//! that no tables know, which must be newer than they are. Every other store is *missing* if the source names it
//! anywhere or if it responds, because it may have writes and cannot be promoted. The stores of removed nodes are
//! ignored: a node is removed only when no shard needs it.

use super::{HeldReplica, Inventory, Jump, NodeFound, NodeResponse};
use crate::tables::membership::{Membership, NodeRow, is_member};
use crate::tables::naming::Naming;
use crate::tables::state::Tables;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::{NodeId, ReplicaId, ShardId};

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

/// Updates the nodes' rows from the inventories. `nodes` and `naming` must be those of the source.
pub(super) fn recover_stores<'a>(
    nodes: &mut Membership,
    naming: &mut Naming,
    directory: &Tables,
    responses: &'a [Inventory],
    jump: Jump,
) -> Result<Stores<'a>, String> {
    let mut known: BTreeSet<ReplicaId> = nodes.rows().map(NodeRow::copy).collect();
    known.extend(responses.iter().filter_map(Inventory::copy));
    known.retain(|replica| nodes.get(replica.node).is_none_or(is_member));
    for row in naming.shards().values() {
        known.extend(row.copies());
        known.extend(row.open_cuts.iter().flat_map(|cut| &cut.stores));
    }
    let by_node = current_stores(nodes, directory, responses);
    nodes.recover(&by_node, jump)?;
    let members = nodes.rows().filter(|it| is_member(it));
    let current = members.filter_map(|node| Some((node.copy(), *by_node.get(&node.id)?)));
    let current = BTreeMap::from_iter(current);
    // Nodes do not receive the list of lost stores, so the operator may have taken any of these back since.
    naming.take_back(&known);
    known.retain(|replica| !current.contains_key(replica));
    Ok(Stores {
        responses,
        current,
        missing: known,
    })
}

fn current_stores<'a>(
    nodes: &Membership,
    directory: &Tables,
    responses: &'a [Inventory],
) -> BTreeMap<NodeId, &'a Inventory> {
    let cached = responses.iter().filter_map(|it| it.tables.as_ref());
    let rows = cached.flat_map(|it| &it.nodes).chain(directory.nodes());
    let mut seen: BTreeSet<ReplicaId> = rows.map(NodeRow::copy).collect();
    seen.extend(directory.naming.lost());
    let is_named = |replica: ReplicaId| {
        nodes
            .get(replica.node)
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
