//! Applies the operator's commands that declare a store lost and undo that declaration.
//!
//! A lost store gets no replicas, and no open cut (a failover whose orphans are not collected yet) waits for it. A
//! store that is taken back resubmits the records that the other replicas lack.

use super::Naming;
use crate::tables::changes::Changes;
use crate::tables::membership::{Membership, NodeState};
use crate::tables::refusal::{Refusal, check_count, not_allowed, not_found};
use understudy_proto::ids::{Incarnation, LogPosition, ProcessId, ReplicaId};
use understudy_proto::limits::LOST_STORES_MAX;

impl Naming {
    pub fn declare_lost(
        &mut self,
        nodes: &Membership,
        replica: ReplicaId,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        if nodes.get(replica.node).is_none() {
            return Err(unknown_node(replica));
        }
        let is_running = nodes
            .process_of(replica)
            .is_some_and(|p| !nodes.has_ended(p));
        let state = nodes.get(replica.node).map(|n| n.state);
        if is_running && !matches!(state, Some(NodeState::Down | NodeState::Removed)) {
            return Err(not_allowed("the store is in use: its node is not down"));
        }
        if changes.is_strict() {
            self.check_may_be_lost(nodes, replica)?;
        }
        self.lost.insert(replica);
        for (shard, row) in &mut self.shards {
            if row.declare_lost(replica, changes.is_strict()) {
                changes.push_row(*shard, row);
            }
        }
        Ok(())
    }

    /// Guards against an operator's slip, such as the wrong line of a list, which names a healthy store or an unknown
    /// one.
    fn check_may_be_lost(&self, nodes: &Membership, replica: ReplicaId) -> Result<(), Refusal> {
        let ReplicaId { node, store } = replica;
        let mut members = nodes.rows().filter(|n| n.state != NodeState::Removed);
        if let Some(owner) = members.find(|n| n.store == store && n.id != node) {
            let (name, owner) = (&owner.name, owner.id);
            let why = format!("store {store} is not of node {node}, but of {name} (node {owner})");
            return Err(not_allowed(&why));
        }
        let mut rows = self.shards.values();
        let is_known = nodes.process_of(replica).is_some()
            || self.lost.contains(&replica)
            || rows.any(|row| row.has_replica(replica) || row.is_in_open_cut(replica));
        if !is_known {
            let what = format!("store {store} of node {node}, nor a shard that waits for it");
            return Err(Refusal::NotFound { what });
        }
        let field = "stores that were declared lost";
        check_count(field, self.lost.len() + 1, LOST_STORES_MAX)
    }

    /// Undoes `declare_lost`, so that the store's replicas resubmit the records that others lack.
    ///
    /// A replica that is still a secondary may be promoted before it has done so, and the open cuts with its divergence
    /// point are gone. So it gets an open cut before the first record. The same holds for a replica that a recovery
    /// named as placeholder primary (incarnation zero).
    pub fn take_store_back(
        &mut self,
        nodes: &mut Membership,
        replica: ReplicaId,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let Some(node) = nodes.get(replica.node).cloned() else {
            return Err(unknown_node(replica));
        };
        // Rewriting the node's row makes the leader check the node's replicas again.
        if self.lost.remove(&replica) {
            nodes.publish(node, changes);
            let is_placeholder =
                |it: ProcessId| it.copy() == replica && it.incarnation == Incarnation::ZERO;
            let rows = self.shards.iter_mut();
            let rows = rows.filter(|(_, row)| {
                row.is_secondary(replica) || row.primary.is_some_and(is_placeholder)
            });
            for (shard, row) in rows {
                row.open_cut(row.epoch, LogPosition::ZERO, [replica].into());
                changes.push_row(*shard, row);
            }
        }
        Ok(())
    }
}

fn unknown_node(replica: ReplicaId) -> Refusal {
    not_found(format!("node {}", replica.node))
}
