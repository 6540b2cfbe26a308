//! One data folder, its process, and what it tells a recovery.
//!
//! As in the server, a process tells the tables that it follows, or else those of the file `TABLES`. That file is written a while after a
//! change, or never, and it stays when a damaged store is set aside.

use super::super::registration;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record {
    pub position: LogPosition,
    /// `None`: an epoch start.
    pub write: Option<usize>,
}

/// What a store has of a shard.
#[derive(Clone, Debug, Default)]
pub struct Replica {
    pub promise: Epoch,
    /// From the first record on, also where a full copy brought only what they led to.
    pub log: Vec<Record>,
    /// So many of them came by a full copy.
    pub base: usize,
    /// Of so many it knows that they are committed.
    pub committed: usize,
    pub orphans: Vec<Record>,
    pub staging: bool,
    /// Whose primary this process has followed.
    pub followed: Epoch,
}

impl Replica {
    pub fn last(&self) -> LogPosition {
        self.log.last().map_or(LogPosition::ZERO, |it| it.position)
    }

    pub fn is_whole(&self) -> bool {
        !self.staging || !self.log.is_empty()
    }

    pub fn is_present(&self) -> bool {
        !self.log.is_empty() || self.staging || !self.orphans.is_empty()
    }

    pub fn logs(&self, write: usize) -> bool {
        self.log.iter().any(|it| it.write == Some(write))
    }

    /// In the log, or among the orphans.
    pub fn position_of(&self, write: usize) -> Option<LogPosition> {
        let records = self.log.iter().chain(&self.orphans);
        let records = records.filter(|it| it.write == Some(write));
        records.map(|it| it.position).max()
    }

    pub fn append(&mut self, epoch: Epoch, write: Option<usize>) {
        let position = LogPosition::new(epoch.0, self.log.len() as u64 + 1);
        self.log.push(Record { position, write });
    }

    fn held(&self, shard: ShardId) -> HeldCopy {
        let base = self.log[..self.base].last();
        HeldCopy {
            shard,
            promise: self.promise,
            base: base.map_or(LogPosition::ZERO, |it| it.position),
            last: self.last(),
            complete: !self.staging,
            present: self.is_present(),
            orphans: self.orphans.len() as u64,
        }
    }
}

/// The tables at one moment.
#[derive(Debug)]
pub struct View {
    pub known: KnownTables,
    /// Nodes are not told this.
    pub lost: BTreeSet<CopyId>,
}

impl View {
    pub fn row(&self, shard: ShardId) -> Option<&ShardRow> {
        let mut rows = self.known.shards.iter();
        rows.find(|(id, _)| *id == shard).map(|(_, row)| row)
    }

    /// As the store of a node, in a row, or in an open cut.
    pub fn names(&self, copy: CopyId) -> bool {
        let (mut nodes, mut rows) = (self.known.nodes.iter(), self.known.shards.iter());
        nodes.any(|node| node.copy() == copy && node.state != NodeState::Removed)
            || rows.any(|(_, row)| row.names(copy) || row.cut_lists(copy))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Life {
    Stopped,
    /// Started, and no managers have taken its registration.
    Waits,
    Runs(ProcessId),
    /// Set aside or destroyed. The model still knows what it had.
    Gone,
}

pub struct Store {
    pub id: StoreId,
    pub name: String,
    pub site: &'static str,
    pub node: Option<NodeId>,
    pub life: Life,
    /// It reaches only the others that are cut off.
    pub is_cut_off: bool,
    /// It reaches no managers, though it may reach nodes that do.
    pub is_deaf: bool,
    pub follows: Option<Rc<View>>,
    /// The file `TABLES`.
    pub kept: Option<Rc<View>>,
    /// Of the tables that took its last registration.
    pub registered: TablesVersion,
    /// A recovery could not know of it.
    pub is_unheard_of: bool,
    pub copies: BTreeMap<ShardId, Replica>,
}

/// Ids are shown by their first bits.
const SHOWN_BITS: u32 = 96;

/// Which of the world's stores that is.
pub fn index(copy: CopyId) -> usize {
    (copy.store.0 >> SHOWN_BITS) as usize - 1
}

impl Store {
    pub fn new(index: usize, name: String, site: &'static str) -> Store {
        Store {
            id: StoreId((index as u128 + 1) << SHOWN_BITS),
            name,
            site,
            node: None,
            life: Life::Stopped,
            is_cut_off: false,
            is_deaf: false,
            follows: None,
            kept: None,
            registered: TablesVersion::default(),
            is_unheard_of: false,
            copies: BTreeMap::new(),
        }
    }

    pub fn copy(&self) -> Option<CopyId> {
        let store = self.id;
        self.node.map(|node| CopyId { node, store })
    }

    pub fn process(&self) -> Option<ProcessId> {
        match self.life {
            Life::Runs(process) => Some(process),
            _ => None,
        }
    }

    pub fn reaches_managers(&self) -> bool {
        !self.is_cut_off && !self.is_deaf
    }

    pub fn row(&self, shard: ShardId) -> Option<&ShardRow> {
        self.follows.as_ref()?.row(shard)
    }

    pub fn promise(&self, shard: ShardId) -> Epoch {
        self.copies.get(&shard).map_or(Epoch::ZERO, |it| it.promise)
    }

    /// The commit point reaches the disk only with the next record.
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

    pub fn tells(&self) -> Option<&Rc<View>> {
        self.follows.as_ref().or(self.kept.as_ref())
    }

    /// Of a store that is stopped the folder is read.
    pub fn inventory(&self, cluster: Option<ClusterId>) -> Inventory {
        let copies = self.copies.iter();
        Inventory {
            cluster: self.node.and(cluster),
            node: self.node,
            store: self.id,
            process: self.process(),
            registration: (self.life != Life::Stopped).then(|| self.registration(0)),
            copies: copies.map(|(shard, it)| it.held(*shard)).collect(),
            tables: self.tells().map(|view| view.known.clone()),
            follows: self.follows.is_some(),
            ..Inventory::default()
        }
    }
}

impl std::fmt::Display for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.name, self.id.0 >> SHOWN_BITS)
    }
}
