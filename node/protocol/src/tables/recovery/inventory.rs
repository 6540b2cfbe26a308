//! A node's inventory for a recovery of the managers: the replicas in its store, and the newest tables that it has
//! cached.

use super::{LeaderMark, SeenTables, TablesVersion};
use crate::features::FeatureLevel;
use crate::store::{Contents, Saved};
use crate::tables::{AccessTable, ClusterSettings, Namespace, NodeRow, Registration, ShardRow};
use serde::{Deserialize, Serialize};
use understudy_proto::ids::{
    ClientId, ClusterId, Epoch, LogPosition, NodeId, ProcessId, ReplicaId, Revision, ShardId,
    StoreId,
};

/// The contents of one store, as far as a recovery needs them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inventory {
    /// `None` if the store never joined a cluster. `node` is then `None` too.
    pub cluster: Option<ClusterId>,
    pub node: Option<NodeId>,
    pub store: StoreId,
    /// The registered process of the store. `None` if the process is waiting for managers, or a stopped node's
    /// directory was read. No process of the store then acts as primary or witness.
    pub process: Option<ProcessId>,
    /// The process's registration. `None` if a stopped node's directory was read.
    pub registration: Option<Registration>,
    pub copies: Vec<HeldReplica>,
    /// The timestamp of the newest client id that wrote to this store.
    pub newest_client_ms: u64,
    /// The newest revision of the tables based on which a replica here deleted the dedup entries of a closed session.
    pub forgot_by: Revision,
    pub tables: Option<CachedTables>,
    /// The highest level of data that the store may hold, as allowed by the lost managers.
    pub feature_level: FeatureLevel,
    /// The number of the newest recovery that has fenced the node, or 0. `None` if the node's version has no fence.
    pub fence: Option<u64>,
    /// An upper bound for the cluster time, or 0 if the process has none.
    pub cluster_time_ms: u64,
}

impl Inventory {
    pub fn copy(&self) -> Option<ReplicaId> {
        let store = self.store;
        self.node.map(|node| ReplicaId { node, store })
    }

    /// Reports replicas whose deletion is in progress as empty. The disk shows a replica until its deletion is written,
    /// and the surviving tables may not mention the deletion.
    ///
    /// `end` returns the end of a log in the process's memory, and is called after the disk was read. A replica without
    /// records there cannot become primary. It stays `present`, because its records are back if the process ends before
    /// the deletion is durable.
    pub fn mask_deleted(&mut self, end: impl Fn(ShardId) -> Option<LogPosition>) {
        for held in &mut self.copies {
            if held.last > LogPosition::ZERO && end(held.shard) == Some(LogPosition::ZERO) {
                (held.base, held.last) = (LogPosition::ZERO, LogPosition::ZERO);
                held.complete = false;
            }
        }
    }
}

/// The on-disk state of one replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HeldReplica {
    pub shard: ShardId,
    pub promise: Epoch,
    /// The log holds the records after this one, and ends with `last`.
    pub base: LogPosition,
    pub last: LogPosition,
    /// False during a rebuild.
    pub complete: bool,
    /// False if only the promise is left.
    pub present: bool,
    pub orphans: u64,
    /// Whether the contents are in mode `in_sync`. `None` if the node's version cannot change the mode.
    pub in_sync: Option<bool>,
}

impl HeldReplica {
    pub fn of(shard: ShardId, saved: &Saved) -> HeldReplica {
        let meta = &saved.meta;
        let last = saved.last.as_ref().map_or(meta.live.base, |r| r.position);
        let data = last > LogPosition::ZERO || meta.live != Contents::default();
        HeldReplica {
            shard,
            promise: meta.promise,
            base: meta.live.base,
            last,
            complete: meta.staging.is_none(),
            present: data || meta.staging.is_some() || saved.orphans > 0,
            orphans: saved.orphans,
            in_sync: Some(meta.live.applied.is_some()),
        }
    }

    /// Whether the replica has contents that could serve as primary. As in any failover, a staged rebuild does not
    /// invalidate them.
    pub(super) fn is_usable(&self) -> bool {
        self.present && (self.complete || self.last > LogPosition::ZERO)
    }
}

/// A node's cached tables. Complete as of their revision, except for the parts that only managers need.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CachedTables {
    /// The managers' recovery number; see [`TablesVersion`](super::TablesVersion).
    pub recovery: u64,
    pub revision: Revision,
    /// The last leader that the process heard from.
    pub led: LeaderMark,
    pub settings: Option<ClusterSettings>,
    pub nodes: Vec<NodeRow>,
    pub namespaces: Vec<Namespace>,
    pub shards: Vec<(ShardId, ShardRow)>,
    /// The sessions; the flag is true for open ones.
    pub sessions: Vec<(ClientId, bool)>,
    /// The owners of the sessions that have one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub owners: Vec<(ClientId, Box<str>)>,
    pub registration_floor_ms: u64,
    /// Ids of managers.
    pub managers: Vec<u64>,
    /// `None` if the node's version has no access control.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access: Option<AccessTable>,
}

impl CachedTables {
    pub fn version(&self) -> TablesVersion {
        TablesVersion {
            recovery: self.recovery,
            revision: self.revision,
        }
    }

    pub fn seen(&self) -> SeenTables {
        SeenTables {
            newest: self.version(),
            leader: self.led,
        }
    }
}
