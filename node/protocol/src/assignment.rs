//! A shard's *assignment*: the part of its row in the managers' tables that its replicas need.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use understudy_proto::{Epoch, LogPosition, ProcessId, ReplicaId, Revision, ShardId};

/// The epoch, primary and followers of a shard, at one revision of the managers' tables.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Assignment {
    pub revision: Revision,
    pub epoch: Epoch,
    /// The process that acts as primary, or `None` if the shard has no primary at the moment.
    pub primary: Option<ProcessId>,
    pub secondaries: Vec<ReplicaId>,
    /// The followers that cannot be promoted: those that are still catching up, and those that are leaving and still
    /// submit their orphans.
    pub joining: Vec<ReplicaId>,
    /// The members of `joining` that are leaving, and never become secondaries.
    pub leaving: Vec<ReplicaId>,
    /// The divergence point of the oldest *open cut*: a failover after which some store may still have orphans (records
    /// that the new primary lacks). No record after this position may be trimmed.
    pub oldest_open_cut: Option<LogPosition>,
    /// The open cuts that list this replica's store as one that may have orphans: each divergence point, with the epoch that
    /// began there.
    pub own_cuts: Vec<(LogPosition, Epoch)>,
    /// The in-sync set, or `None` for a `lazy` shard.
    pub in_sync: Option<InSyncSet>,
    /// The replicas whose responses the primary's witness lease requires. If the set is empty, there is no such lease.
    pub witnesses: BTreeSet<ReplicaId>,
    /// The newest epoch that began with a forced promotion. Records of earlier epochs that an `in_sync` replica undoes
    /// may have been acknowledged.
    pub forced: Option<Epoch>,
    /// Whether the shard was deleted. An empty replica list does not imply that: a lagging manager may still send an
    /// assignment from before the shard was placed.
    pub deleted: bool,
    /// The shards that will replace this one, while its namespace grows.
    pub children: Option<Children>,
    /// Whether this replica's store received the shard's first contents from its replica of the parent.
    pub is_heir: bool,
}

/// The shards into which one shard, their *parent*, is split when its namespace grows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Children {
    /// The child that keeps the parent's index.
    pub first: ShardId,
    /// The namespace's old number of shards, which is the distance between the ids of two children.
    pub stride: u32,
    pub count: u32,
}

impl Children {
    pub fn ids(self) -> impl Iterator<Item = ShardId> {
        let id = move |number: u32| ShardId(self.first.0 + u64::from(number * self.stride));
        (0..self.count).map(id)
    }
}

/// The replicas that must have a record before it is committed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InSyncSet {
    /// The members, including the primary.
    pub members: BTreeSet<ReplicaId>,
    /// Former members that have all committed records, and may be promoted. Empty while the set is large enough to
    /// commit.
    pub eligible: BTreeSet<ReplicaId>,
    /// The minimum number of members that a commit requires.
    pub min: u32,
}

impl InSyncSet {
    pub fn can_commit(&self) -> bool {
        self.members.len() >= self.min as usize
    }
}

impl Assignment {
    /// Whether the shard was deleted.
    pub fn is_deleted(&self) -> bool {
        self.deleted
    }

    /// Returns the assignment of a deleted shard.
    pub fn for_deleted(revision: Revision) -> Assignment {
        Assignment {
            revision,
            epoch: Epoch::ZERO,
            primary: None,
            secondaries: Vec::new(),
            joining: Vec::new(),
            leaving: Vec::new(),
            oldest_open_cut: None,
            own_cuts: Vec::new(),
            in_sync: None,
            witnesses: BTreeSet::new(),
            forced: None,
            deleted: true,
            children: None,
            is_heir: false,
        }
    }

    pub fn open_cut_lists_me(&self) -> bool {
        !self.own_cuts.is_empty()
    }

    /// Whether this assignment replaces `known`. Every change of the tables has a higher revision than all earlier
    /// ones.
    pub fn is_newer_than(&self, known: Option<&Assignment>) -> bool {
        known.is_none_or(|known| known.revision < self.revision)
    }

    /// Whether the replica is a secondary or a joining replica.
    pub fn has_follower(&self, replica: ReplicaId) -> bool {
        self.secondaries.contains(&replica) || self.joining.contains(&replica)
    }

    /// Whether the assignment lists this replica in any role.
    pub fn lists(&self, replica: ReplicaId) -> bool {
        self.primary
            .is_some_and(|primary| primary.copy() == replica)
            || self.has_follower(replica)
    }
}
