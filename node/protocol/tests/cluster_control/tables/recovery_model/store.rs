//! Models one data directory, its process, and the inventory that it reports to a recovery.
//!
//! As in the server, a process reports the tables that it follows, or else those in the file `TABLES`. That file is
//! written some time after a change, or never, and is kept when a damaged store is set aside.

use super::super::registration;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record {
    pub position: LogPosition,
    /// `None` for an epoch-start record.
    pub write: Option<usize>,
}

/// A store's state for one shard.
#[derive(Clone, Debug, Default)]
pub struct Replica {
    pub promise: Epoch,
    /// All records from the first one, even if a snapshot transferred only the resulting state.
    pub log: Vec<Record>,
    /// The number of records that came by a snapshot.
    pub base: usize,
    /// The number of records that this replica knows to be committed.
    pub committed: usize,
    pub orphans: Vec<Record>,
    /// Whether a snapshot has begun and is not finished.
    pub staging: bool,
    /// The epoch of the last primary that this process followed.
    pub followed: Epoch,
}

impl Replica {
    pub fn last(&self) -> LogPosition {
        self.log.last().map_or(LogPosition::ZERO, |it| it.position)
    }

    pub fn is_intact(&self) -> bool {
        !self.staging || !self.log.is_empty()
    }

    pub fn is_present(&self) -> bool {
        !self.log.is_empty() || self.staging || !self.orphans.is_empty()
    }

    pub fn logs(&self, write: usize) -> bool {
        self.log.iter().any(|it| it.write == Some(write))
    }

    /// Finds the write in the log or among the orphans.
    pub fn position_of(&self, write: usize) -> Option<LogPosition> {
        let records = self.log.iter().chain(&self.orphans);
        let records = records.filter(|it| it.write == Some(write));
        records.map(|it| it.position).max()
    }

    pub fn append(&mut self, epoch: Epoch, write: Option<usize>) {
        let position = LogPosition::new(epoch.0, self.log.len() as u64 + 1);
        self.log.push(Record { position, write });
    }

    fn held(&self, shard: ShardId) -> HeldReplica {
        let base = self.log[..self.base].last();
        HeldReplica {
            shard,
            promise: self.promise,
            base: base.map_or(LogPosition::ZERO, |it| it.position),
            last: self.last(),
            complete: !self.staging,
            present: self.is_present(),
            orphans: self.orphans.len() as u64,
            in_sync: None,
        }
    }
}

/// The tables at one moment.
#[derive(Debug)]
pub struct View {
    pub known: CachedTables,
    /// The stores declared lost. Nodes do not receive this set.
    pub lost: BTreeSet<ReplicaId>,
}

impl View {
    pub fn row(&self, shard: ShardId) -> Option<&ShardRow> {
        let mut rows = self.known.shards.iter();
        rows.find(|(id, _)| *id == shard).map(|(_, row)| row)
    }

    /// Returns whether the store appears as a node's store, in a shard's row, or in an open cut.
    pub fn names(&self, replica: ReplicaId) -> bool {
        let (mut nodes, mut rows) = (self.known.nodes.iter(), self.known.shards.iter());
        nodes.any(|node| node.copy() == replica && node.state != NodeState::Removed)
            || rows.any(|(_, row)| row.has_replica(replica) || row.is_in_open_cut(replica))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Life {
    Stopped,
    /// Started, but not yet registered with the managers.
    Registering,
    Running(ProcessId),
    /// Set aside or destroyed. The model still knows the store's contents.
    Gone,
}

pub struct Store {
    pub id: StoreId,
    pub name: String,
    pub site: &'static str,
    pub node: Option<NodeId>,
    pub life: Life,
    /// The store reaches only other partitioned stores.
    pub is_partitioned: bool,
    /// The store reaches no managers, though it may reach nodes that do.
    pub lacks_managers: bool,
    /// The tables that the running process has last received.
    pub follows: Option<Rc<View>>,
    /// The file `TABLES`.
    pub persisted: Option<Rc<View>>,
    pub copies: BTreeMap<ShardId, Replica>,
    /// The clients whose dedup entries the store has deleted, and the revision at which it last deleted some.
    pub forgotten: BTreeSet<ClientId>,
    pub forgot_by: Revision,
    /// The file `RECOVERY`.
    pub fence: u64,
}

/// Store ids are displayed by their top bits, so the index is shifted there.
const INDEX_SHIFT: u32 = 96;

/// Returns the index of the replica's store in `World::stores`.
pub fn index(replica: ReplicaId) -> usize {
    (replica.store.0 >> INDEX_SHIFT) as usize - 1
}

impl Store {
    pub fn new(index: usize, name: String, site: &'static str) -> Store {
        Store {
            id: StoreId((index as u128 + 1) << INDEX_SHIFT),
            name,
            site,
            node: None,
            life: Life::Stopped,
            is_partitioned: false,
            lacks_managers: false,
            follows: None,
            persisted: None,
            copies: BTreeMap::new(),
            forgotten: BTreeSet::new(),
            forgot_by: Revision::ZERO,
            fence: 0,
        }
    }

    pub fn copy(&self) -> Option<ReplicaId> {
        let store = self.id;
        self.node.map(|node| ReplicaId { node, store })
    }

    pub fn process(&self) -> Option<ProcessId> {
        match self.life {
            Life::Running(process) => Some(process),
            _ => None,
        }
    }

    pub fn reaches_managers(&self) -> bool {
        !self.is_partitioned && !self.lacks_managers
    }

    pub fn row(&self, shard: ShardId) -> Option<&ShardRow> {
        self.follows.as_ref()?.row(shard)
    }

    pub fn promise(&self, shard: ShardId) -> Epoch {
        self.copies.get(&shard).map_or(Epoch::ZERO, |it| it.promise)
    }

    /// Ends the process. The commit point may regress, because it reaches the disk only with the next record.
    pub fn end_process(&mut self, life: Life) {
        (self.life, self.follows) = (life, None);
        for replica in self.copies.values_mut() {
            replica.followed = Epoch::ZERO;
            let on_disk = replica.log.len().saturating_sub(1).max(replica.base);
            replica.committed = replica.committed.min(on_disk);
        }
    }

    pub fn registration(&self, launch: usize) -> Registration {
        Registration {
            site: self.site.to_string(),
            node: self.node,
            ..registration(&self.name, self.id.0, &launch.to_string())
        }
    }

    pub fn reported_tables(&self) -> Option<&Rc<View>> {
        self.follows.as_ref().or(self.persisted.as_ref())
    }

    /// Returns the report for a recovery. For a stopped store, the report is read from its directory.
    pub fn inventory(&self, cluster: Option<ClusterId>) -> Inventory {
        let replicas = self.copies.iter();
        Inventory {
            cluster: self.node.and(cluster),
            node: self.node,
            store: self.id,
            process: self.process(),
            registration: (self.life != Life::Stopped).then(|| self.registration(0)),
            copies: replicas.map(|(shard, it)| it.held(*shard)).collect(),
            tables: self.reported_tables().map(|view| view.known.clone()),
            forgot_by: self.forgot_by,
            fence: Some(self.fence),
            ..Inventory::default()
        }
    }
}

impl std::fmt::Display for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.name, self.id.0 >> INDEX_SHIFT)
    }
}
