//! A shard's row in the managers' tables, as far as its copies need it.

use std::collections::BTreeSet;
use understudy_proto::{CopyId, Epoch, LogPosition, ProcessId, Revision};

/// A shard's row in the naming table, as far as a replica needs it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Assignment {
    pub revision: Revision,
    pub epoch: Epoch,
    /// The process that acts; `None`: the shard has no primary at the moment.
    pub primary: Option<ProcessId>,
    pub secondaries: Vec<CopyId>,
    /// Copies that follow and are not complete, and those that leave and still give their orphans.
    pub joining: Vec<CopyId>,
    /// Those of `joining` that leave: they never become secondaries.
    pub leaving: Vec<CopyId>,
    /// The lowest old epoch of an open cut: nothing logged after its cut may be trimmed.
    pub oldest_open_cut: Option<LogPosition>,
    /// Whether an open cut lists this copy's store.
    pub open_cut_lists_me: bool,
    /// Of an `in_sync` shard; `None`: lazy.
    pub in_sync: Option<InSyncSet>,
    /// Whose answers the lease from the witnesses needs; with none there is no such lease.
    pub witnesses: BTreeSet<CopyId>,
    /// The newest epoch that a forced promotion began: what an in_sync copy undoes of earlier epochs may have been acknowledged.
    pub forced: Option<Epoch>,
    /// There is no such shard any more. A row from before its placement names nobody either, and a manager that is behind may still tell it.
    pub deleted: bool,
}

/// Who has to have a record before it is committed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InSyncSet {
    /// The primary's copy is one of them.
    pub members: BTreeSet<CopyId>,
    /// They left it, have all that was committed, and may be promoted. There are none while it commits.
    pub eligible: BTreeSet<CopyId>,
    /// With fewer members nothing commits.
    pub min: u32,
}

impl InSyncSet {
    pub fn commits(&self) -> bool {
        self.members.len() >= self.min as usize
    }
}

impl Assignment {
    /// Whether there is no such shard any more.
    pub fn is_of_nobody(&self) -> bool {
        self.deleted
    }

    /// Of a shard that was deleted.
    pub fn of_nobody(revision: Revision) -> Assignment {
        Assignment {
            revision,
            epoch: Epoch::ZERO,
            primary: None,
            secondaries: Vec::new(),
            joining: Vec::new(),
            leaving: Vec::new(),
            oldest_open_cut: None,
            open_cut_lists_me: false,
            in_sync: None,
            witnesses: BTreeSet::new(),
            forced: None,
            deleted: true,
        }
    }

    /// Whether it takes the place of the row that is known. Every change of the tables has a higher revision than those before.
    pub fn is_newer_than(&self, known: Option<&Assignment>) -> bool {
        known.is_none_or(|known| known.revision < self.revision)
    }

    /// Whether the copy is one that follows, complete or not.
    pub fn has_follower(&self, copy: CopyId) -> bool {
        self.secondaries.contains(&copy) || self.joining.contains(&copy)
    }

    /// Whether the row wants a copy on that store, in whatever role.
    pub fn names(&self, copy: CopyId) -> bool {
        self.primary.is_some_and(|primary| primary.copy() == copy) || self.has_follower(copy)
    }
}
