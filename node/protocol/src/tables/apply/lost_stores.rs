//! Applies the operator's commands that declare a store lost and undo that declaration.
//!
//! A lost store gets no replicas, and no open cut (a failover whose orphans are not collected yet) waits for it. A
//! store that is taken back resubmits the records that the other replicas lack.

use super::Changes;
use crate::tables::membership::NodeState;
use crate::tables::refusal::{Refusal, not_allowed};
use crate::tables::responses::CommandResult;
use crate::tables::state::Tables;
use crate::tables::watch::Changed;
use understudy_proto::ids::{Incarnation, LogPosition, ProcessId, ReplicaId, ShardId};
use understudy_proto::limits::LOST_STORES_MAX;

impl Tables {
    pub(super) fn declare_lost(
        &mut self,
        replica: ReplicaId,
        changes: &mut Changes,
    ) -> CommandResult {
        if self.node(replica.node).is_none() {
            return Err(unknown_node(replica));
        }
        let is_running = self.process_of(replica).is_some_and(|p| !self.has_ended(p));
        let state = self.node(replica.node).map(|n| n.state);
        if is_running && !matches!(state, Some(NodeState::Down | NodeState::Removed)) {
            return Err(not_allowed("the store is in use: its node is not down"));
        }
        if self.is_strict() {
            self.check_may_be_lost(replica)?;
        }
        let strict = self.is_strict();
        self.naming.lost.insert(replica);
        let rows: Vec<ShardId> = self.naming.shards.keys().copied().collect();
        for shard in rows {
            let row = self
                .naming
                .shards
                .get_mut(&shard)
                .expect("the key was listed above");
            if row.declare_lost(replica, strict) {
                row.revision = changes.revision;
                changes.push(Changed::Shard(shard, Box::new(row.clone())));
            }
        }
        self.done_response(changes)
    }

    /// Guards against an operator's slip, such as the wrong line of a list, which names a healthy store or an unknown
    /// one.
    fn check_may_be_lost(&self, replica: ReplicaId) -> Result<(), Refusal> {
        let ReplicaId { node, store } = replica;
        let mut nodes = self.nodes().filter(|n| n.state != NodeState::Removed);
        if let Some(owner) = nodes.find(|n| n.store == store && n.id != node) {
            let (name, owner) = (&owner.name, owner.id);
            let why = format!("store {store} is not of node {node}, but of {name} (node {owner})");
            return Err(not_allowed(&why));
        }
        let mut rows = self.naming.shards.values();
        let is_known = self.process_of(replica).is_some()
            || self.is_lost(replica)
            || rows.any(|row| row.has_replica(replica) || row.is_in_open_cut(replica));
        if !is_known {
            let what = format!("store {store} of node {node}, nor a shard that waits for it");
            return Err(Refusal::NotFound { what });
        }
        if self.naming.lost.len() >= LOST_STORES_MAX {
            return Err(Refusal::TooMany {
                field: "stores that were declared lost".to_string(),
                limit: LOST_STORES_MAX as u64,
            });
        }
        Ok(())
    }

    /// Undoes `declare_lost`, so that the store's replicas resubmit the records that others lack.
    ///
    /// A replica that is still a secondary may be promoted before it has done so, and the open cuts with its divergence
    /// point are gone. So it gets an open cut before the first record. The same holds for a replica that a recovery
    /// named as placeholder primary (incarnation zero).
    pub(super) fn take_store_back(
        &mut self,
        replica: ReplicaId,
        changes: &mut Changes,
    ) -> CommandResult {
        let Some(node) = self.node(replica.node).cloned() else {
            return Err(unknown_node(replica));
        };
        // Rewriting the node's row makes the leader check the node's replicas again.
        if self.naming.lost.remove(&replica) {
            self.set_node(node, changes);
            let is_placeholder =
                |it: ProcessId| it.copy() == replica && it.incarnation == Incarnation::ZERO;
            let rows = self.naming.shards.iter_mut();
            let rows = rows.filter(|(_, row)| {
                row.is_secondary(replica) || row.primary.is_some_and(is_placeholder)
            });
            for (shard, row) in rows {
                row.open_cut(row.epoch, LogPosition::ZERO, [replica].into());
                row.revision = changes.revision;
                changes.push(Changed::Shard(*shard, Box::new(row.clone())));
            }
        }
        self.done_response(changes)
    }
}

fn unknown_node(replica: ReplicaId) -> Refusal {
    Refusal::NotFound {
        what: format!("node {}", replica.node),
    }
}
