//! Judges nodes and replicas by the tables and by the leader's evidence. Each decision of the leader needs one of these
//! degrees of availability. Nothing here changes any state.

use super::message::{Condition, Link, LinkReport};
use super::step_context::StepContext;
use crate::detector::Liveness;
use crate::tables::{NodeRow, NodeState, ShardRow};
use understudy_proto::ids::{NodeId, ReplicaId, ShardId};

/// A replica's availability, for planning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplicaState {
    Available,
    /// The node is down or cannot write, but not yet for long.
    Unavailable,
    /// The node has been unavailable for too long, was removed, or no longer has this store.
    Gone,
    /// The node is draining, or its site is no longer allowed for the namespace.
    Unwanted,
}

impl StepContext<'_> {
    pub(super) fn liveness(&self, node: NodeId) -> Liveness {
        self.nodes.liveness(node, self.now, self.tables.settings())
    }

    /// Returns whether the replica's process sends heartbeats and its store accepts writes. Other replicas are reported
    /// as missing, not as degraded.
    pub(super) fn is_running(&self, replica: ReplicaId) -> bool {
        let status = self.nodes.status(replica.node);
        status.is_some_and(|it| it.process().copy() == replica && it.store_failed().is_none())
            && self.liveness(replica.node) == Liveness::Alive
    }

    /// Returns whether the replica is worth waiting for or promoting.
    pub(super) fn is_reachable(&self, replica: ReplicaId) -> bool {
        let Some(process) = self.tables.process_of(replica) else {
            return false;
        };
        let state = self.tables.node(replica.node).map(|n| n.state);
        !matches!(state, None | Some(NodeState::Down | NodeState::Removed))
            && !self.tables.has_ended(process)
            && self.nodes.store_failed_since(process).is_none()
            && !self.tables.is_lost(replica)
            && self.liveness(replica.node) != Liveness::Down
    }

    /// Returns whether the replica's process has sent this leader a heartbeat and is not suspect. This uses the node's
    /// state in the tables and not the age of its last heartbeat, because the shards are replanned when that state
    /// changes and on a process's first reports, but not when time passes.
    pub(super) fn is_alive(&self, replica: ReplicaId) -> bool {
        let status = self.nodes.status(replica.node);
        let state = self.tables.node(replica.node).map(|node| node.state);
        status.is_some_and(|status| status.process().copy() == replica)
            && matches!(state, Some(NodeState::Up | NodeState::Draining))
    }

    /// Returns whether the replicas that a node already has can take part in commits. The node may be draining.
    pub(super) fn can_replicate(&self, node: NodeId) -> bool {
        let Some(row) = self.tables.node(node) else {
            return false;
        };
        let status = self.nodes.status(node);
        matches!(row.state, NodeState::Up | NodeState::Draining)
            && !self.tables.is_lost(row.copy())
            && status.is_some_and(|h| h.condition() == Condition::Serving)
            && self.liveness(node) == Liveness::Alive
    }

    /// Returns whether a node may get new replicas and primaries: it is up, serving, not draining, and sends heartbeats
    /// to this leader.
    pub(super) fn is_usable(&self, node: NodeId) -> bool {
        let is_up = |row: &NodeRow| row.state == NodeState::Up && !row.drain;
        self.tables.node(node).is_some_and(is_up) && self.can_replicate(node)
    }

    /// Returns whether primaries should move off the node. Its other replicas move only if the operator requested that.
    pub(super) fn is_emptying(&self, node: NodeId) -> bool {
        let condition = self.nodes.status(node).map(|h| h.condition());
        let drains = self
            .tables
            .node(node)
            .is_some_and(|n| n.drain || n.state == NodeState::Removed);
        drains || condition.is_some_and(|c| c != Condition::Serving)
    }

    /// Returns whether the node's store is full or damaged.
    pub(super) fn is_unwell(&self, node: NodeId) -> bool {
        let status = self.nodes.status(node);
        status.is_some_and(|it| it.condition() == Condition::StoreUnwell)
    }

    /// Returns whether a node has been unavailable for so long, or has exited so often, that its replicas should be
    /// replaced.
    pub(super) fn is_abandoned(&self, node: NodeId) -> bool {
        let Some(since) = self.nodes.unavailable_since(node) else {
            return false;
        };
        let exits_often = self.exits.has_reached(node, self.settings.restarts_max);
        exits_often || self.now.since(since) >= self.tables.settings().replace_after
    }

    pub(super) fn replica_state(&self, row: &ShardRow, replica: ReplicaId) -> ReplicaState {
        let Some(node) = self.tables.node(replica.node) else {
            return ReplicaState::Gone;
        };
        let replaced = node.store != replica.store || self.tables.is_lost(replica);
        if replaced || node.state == NodeState::Removed {
            return ReplicaState::Gone;
        }
        let down_since = self.nodes.unavailable_since(replica.node);
        if down_since.is_some() && self.is_abandoned(replica.node) {
            return ReplicaState::Gone;
        }
        let namespace = self.tables.namespace(row.namespace);
        if node.drain || namespace.is_some_and(|n| !n.settings.allows_site(&node.site)) {
            return ReplicaState::Unwanted;
        }
        // A node that cannot write cannot replicate either.
        match down_since {
            Some(_) => ReplicaState::Unavailable,
            None => ReplicaState::Available,
        }
    }

    /// Returns whether the replica is no longer expected to return.
    pub(super) fn is_gone(&self, row: &ShardRow, replica: ReplicaId) -> bool {
        self.replica_state(row, replica) == ReplicaState::Gone
    }

    /// Returns whether the replica has reported no damage.
    pub(super) fn is_sound(&self, shard: ShardId, replica: ReplicaId) -> bool {
        let report = self.nodes.report(shard, replica);
        report.is_none_or(|report| !report.damaged)
    }

    /// Returns whether `replica` is a valid hand-over target. All code that chooses a target must filter by this.
    /// Otherwise a rejected target would be chosen forever, and the primary would never move.
    pub(super) fn may_take_over(&self, shard: ShardId, replica: ReplicaId) -> bool {
        let row = self.tables.shard(shard);
        row.is_some_and(|row| row.is_secondary(replica) && row.candidates().any(|c| c == replica))
            && row.is_some_and(|row| self.broken_link(row, replica).is_none())
            && self.is_sound(shard, replica)
            && self.is_usable(replica.node)
            && self.tables.process_of(replica).is_some()
    }

    /// Returns the broken link, if any, between the replica and the shard's primary.
    pub(super) fn broken_link(&self, row: &ShardRow, replica: ReplicaId) -> Option<Link> {
        self.outages.between(row.primary?.node, replica.node)
    }

    pub(super) fn link_report(&self, node: NodeId) -> Option<&LinkReport> {
        self.nodes.link_report(node, self.now, self.tables)
    }
}
