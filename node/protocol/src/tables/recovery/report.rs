//! What a recovery found and what it makes of it, for the person who decides whether it is carried out.

use understudy_proto::ids::{Epoch, Incarnation, LogPosition, NodeId, Revision, ShardId, StoreId};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// Of the managers' folder, and what the tables get.
    pub revision: Revision,
    pub new_revision: Revision,
    /// A node that followed newer tables than the folder has, and their revision: they are taken over.
    pub newer: Option<(NodeId, Revision)>,
    pub nodes: Vec<NodeFound>,
    pub shards: Vec<ShardFound>,
    /// Copies of shards that no table knows. They stay on the nodes, and their ids are not given again.
    pub unknown: Vec<UnknownShard>,
    /// Client ids dated up to here that the tables do not know are refused.
    pub registration_floor_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeResponse {
    /// Its process is registered and may act as primary.
    Runs,
    /// Its store was read; no process of it acts.
    Holds,
    No,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeFound {
    pub node: NodeId,
    pub name: String,
    pub address: String,
    pub answered: NodeResponse,
    pub store: StoreId,
    pub incarnation: Incarnation,
    pub copies: usize,
}

/// How a shard goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryAction {
    /// Its primary runs and stays.
    Stays,
    /// The most advanced copy becomes primary.
    Failover,
    /// No candidate answers, or in_sync: copies that do not answer may have committed writes that the others lack. A person chooses.
    Person,
    /// It was not placed yet.
    Placement,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardFound {
    pub shard: ShardId,
    pub namespace: String,
    /// Inside its namespace.
    pub index: u32,
    /// As the tables had it.
    pub epoch: Epoch,
    pub new_epoch: Epoch,
    pub action: RecoveryAction,
    /// Who has most, and where its log ends.
    pub best: Option<(NodeId, LogPosition)>,
    /// Every copy that answered.
    pub copies: Vec<CopyFound>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyFound {
    pub node: NodeId,
    pub promise: Epoch,
    pub last: LogPosition,
    pub complete: bool,
    pub orphans: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownShard {
    pub shard: ShardId,
    pub copies: Vec<CopyFound>,
}
