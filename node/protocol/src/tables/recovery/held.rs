//! What a node tells while no manager is there: the copies in its store, and the newest tables that it knows.

use super::{Led, SeenTables, TablesVersion};
use crate::features::FeatureLevel;
use crate::store::{Contents, Saved};
use crate::tables::{AccessTable, ClusterSettings, Namespace, NodeRow, Registration, ShardRow};
use serde::{Deserialize, Serialize};
use understudy_proto::ids::{
    ClientId, ClusterId, CopyId, Epoch, LogPosition, NodeId, ProcessId, Revision, ShardId, StoreId,
};

/// All that one store holds, as far as new managers have to know it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inventory {
    /// `None`, like the node's id: it never joined a cluster.
    pub cluster: Option<ClusterId>,
    pub node: Option<NodeId>,
    pub store: StoreId,
    /// The process that acts for the store. `None`: it waits for managers, or the folder of a stopped node was read. Then no
    /// process of the store acts as primary or as witness.
    pub process: Option<ProcessId>,
    /// How the process registers; `None`: a folder was read.
    pub registration: Option<Registration>,
    pub copies: Vec<HeldCopy>,
    /// The time in the newest client id that wrote anything here.
    pub newest_client_ms: u64,
    /// The newest tables by which a copy here found that a session had ended, and forgot its requests.
    pub forgot_by: Revision,
    pub tables: Option<KnownTables>,
    /// The process follows these tables; otherwise an earlier one did.
    pub follows: bool,
    /// What the store may hold: the lost managers had allowed it.
    pub feature_level: FeatureLevel,
}

impl Inventory {
    pub fn copy(&self) -> Option<CopyId> {
        let store = self.store;
        self.node.map(|node| CopyId { node, store })
    }

    /// A disk shows a copy until its deletion is written, and no tables that are left need tell of it. `end`: where a log ends in the
    /// memory of the process, asked after the disk was read. A copy that has no record there has nothing to lead with. It stays present:
    /// if the process ends before the disk has done it, its records are back.
    pub fn leave_out_deleted(&mut self, end: impl Fn(ShardId) -> Option<LogPosition>) {
        for held in &mut self.copies {
            if held.last > LogPosition::ZERO && end(held.shard) == Some(LogPosition::ZERO) {
                (held.base, held.last) = (LogPosition::ZERO, LogPosition::ZERO);
                held.complete = false;
            }
        }
    }
}

/// One copy as it is on the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HeldCopy {
    pub shard: ShardId,
    pub promise: Epoch,
    /// The log holds the records after this one, and ends with `last`.
    pub base: LogPosition,
    pub last: LogPosition,
    /// Not being rebuilt.
    pub complete: bool,
    /// It has more than a promise.
    pub present: bool,
    pub orphans: u64,
}

impl HeldCopy {
    pub fn of(shard: ShardId, saved: &Saved) -> HeldCopy {
        let meta = &saved.meta;
        let last = saved.last.as_ref().map_or(meta.live.base, |r| r.pair);
        let data = last > LogPosition::ZERO || meta.live != Contents::default();
        HeldCopy {
            shard,
            promise: meta.promise,
            base: meta.live.base,
            last,
            complete: meta.staging.is_none(),
            present: data || meta.staging.is_some() || saved.orphans > 0,
            orphans: saved.orphans,
        }
    }

    /// Whether it has contents to lead with. What is staged beside them takes nothing from them, as in every failover.
    pub(super) fn is_whole(&self) -> bool {
        self.present && (self.complete || self.last > LogPosition::ZERO)
    }
}

/// The tables as a node followed them, whole as of their revision but for what only managers need.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownTables {
    /// Of the managers, as in [`TablesVersion`](super::TablesVersion).
    pub recovery: u64,
    pub revision: Revision,
    /// What the process last heard of a leader.
    pub led: Led,
    pub settings: Option<ClusterSettings>,
    pub nodes: Vec<NodeRow>,
    pub namespaces: Vec<Namespace>,
    pub shards: Vec<(ShardId, ShardRow)>,
    /// With whether each is open.
    pub sessions: Vec<(ClientId, bool)>,
    /// Whose some of them are.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub owners: Vec<(ClientId, Box<str>)>,
    pub registration_floor_ms: u64,
    /// Ids of managers.
    pub managers: Vec<u64>,
    /// `None`: the node's version knew none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access: Option<AccessTable>,
}

impl KnownTables {
    pub fn version(&self) -> TablesVersion {
        TablesVersion {
            recovery: self.recovery,
            revision: self.revision,
        }
    }

    /// Of the last change of a row or a namespace, as far as those that are there tell.
    pub(super) fn naming_revision(&self) -> Revision {
        let rows = self.shards.iter().map(|(_, row)| row.revision);
        let namespaces = self.namespaces.iter().map(|namespace| namespace.revision);
        rows.chain(namespaces).max().unwrap_or_default()
    }

    pub fn seen(&self) -> SeenTables {
        SeenTables {
            newest: self.version(),
            led: self.led,
        }
    }
}
