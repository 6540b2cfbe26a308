//! The findings and the plan of a recovery, for the operator who decides whether to run it.

use std::collections::BTreeSet;
use understudy_proto::ids::{
    Epoch, Incarnation, LogPosition, NodeId, ReplicaId, Revision, ShardId, StoreId,
};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// The revision found in the manager's directory. The recovered tables get `new_revision`.
    pub revision: Revision,
    pub new_revision: Revision,
    /// The node whose cached tables are adopted, and their revision.
    pub newer: Option<(NodeId, Revision)>,
    /// True if acknowledged writes may be missing: a store is missing, the operator forced the recovery, or shards
    /// still wait after an earlier forced recovery.
    pub forced: bool,
    pub nodes: Vec<NodeFound>,
    /// The known stores that did not respond, or that another store of their node has replaced.
    pub missing: BTreeSet<ReplicaId>,
    pub shards: Vec<ShardFound>,
    /// Replicas of shards that no tables know. They stay on the nodes, and their ids are not reused.
    pub unknown: Vec<UnknownShard>,
    /// True if all client sessions are closed.
    pub sessions_closed: bool,
    /// Unknown client ids with a timestamp up to this time are rejected.
    pub registration_floor_ms: u64,
    /// The namespaces whose transactions across shards a forced recovery may leave half applied.
    pub transactions_at_risk: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeResponse {
    /// The node's process is registered and may act as primary.
    Running,
    /// The node's store was read, and no process of it is active.
    Inactive,
    No,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeFound {
    pub node: NodeId,
    pub name: String,
    pub address: String,
    pub response: NodeResponse,
    pub store: StoreId,
    pub incarnation: Incarnation,
    pub copies: usize,
}

/// The recovery's plan for a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryAction {
    /// The primary is running and keeps its role.
    KeepPrimary,
    /// The most advanced replica becomes primary.
    Failover,
    /// The operator must choose a primary: the shard is in_sync and the recovery is forced, or the failover needs a
    /// missing store.
    OperatorChoice,
    /// The shard has not been placed yet.
    Placement,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardFound {
    pub shard: ShardId,
    pub namespace: String,
    /// The shard's index in its namespace.
    pub index: u32,
    /// The epoch before the recovery.
    pub epoch: Epoch,
    pub new_epoch: Epoch,
    pub action: RecoveryAction,
    /// The node with the most advanced replica, and the end of its log.
    pub best: Option<(NodeId, LogPosition)>,
    /// Every replica that responded.
    pub copies: Vec<ReplicaFound>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaFound {
    pub node: NodeId,
    pub promise: Epoch,
    pub last: LogPosition,
    pub complete: bool,
    pub orphans: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownShard {
    pub shard: ShardId,
    pub copies: Vec<ReplicaFound>,
}
