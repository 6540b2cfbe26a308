//! The in-sync set in a shard's row: the replicas that must have a record before it is committed, and that may be
//! promoted.
//!
//! A replica enters only by a compare-and-set on the exact revision that the requesting primary knew. So a request that
//! got no response cannot take effect after the row has changed. A replica may leave at any time: a primary that still
//! waits for its acknowledgements is only stricter than necessary. The primary is always a member. Replicas that leave
//! while the set is too small to commit still have every committed record, and are called *eligible*.
//!
//! A damaged replica gets a snapshot when the set does not need it, or when it has left the set and nothing was
//! committed for 5 s. A damaged replica that can still accept records re-enters within that time. Any other fails on
//! each record, and would block commits forever. Its old contents stay until the snapshot is complete, so the operator
//! can still promote them.
//!
//! A minimum that is changed during a failover applies from the next primary on. After a failover the set consists of
//! the new primary and the sealed members.

use super::refusal::{Refusal, not_allowed};
use super::row::ShardRow;
use std::collections::BTreeSet;
use understudy_proto::ids::{Epoch, ProcessId, ReplicaId};

/// A predicate: whether the replica's store is the current store of its node.
pub(super) type Present<'a> = &'a dyn Fn(ReplicaId) -> bool;

impl ShardRow {
    /// Whether the shard's mode is `in_sync`. During a change of mode, its namespace already has the other one.
    pub fn is_in_sync(&self) -> bool {
        self.min_in_sync.is_some()
    }

    /// Returns the complete replicas: the secondaries in order, then the primary.
    pub fn complete_replicas(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        let primary = self.primary.map(ProcessId::copy);
        self.secondaries.iter().copied().chain(primary)
    }

    /// Returns the replicas that may be promoted. In a lazy shard these are all complete replicas. In an in_sync shard
    /// they are the members and the eligible replicas, which exist only while the set is below its minimum.
    pub fn candidates(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        let any = !self.is_in_sync();
        self.complete_replicas()
            .filter(move |c| any || self.in_sync.contains(c) || self.eligible.contains(c))
    }

    /// Whether the set is large enough for anything to commit.
    pub fn can_commit(&self) -> bool {
        self.min_in_sync
            .is_none_or(|min| self.in_sync.len() >= min as usize)
    }

    /// Whether a complete replica may be rebuilt by a snapshot.
    ///
    /// A replica that the in-sync set needs is not rebuilt while another replica could still enter the set. Nothing
    /// would commit until one of the two is complete, and no replica could take over. An eligible replica counts as
    /// needed too: one that was briefly unreachable, or was damaged when it was to be sealed, re-enters at once.
    pub fn can_spare(&self, replica: ReplicaId) -> bool {
        let Some(min) = self.min_in_sync else {
            return true;
        };
        let counts = self.in_sync.contains(&replica) || self.eligible.contains(&replica);
        let others = self.in_sync.iter().filter(|c| **c != replica);
        let is_outside = |c: &ReplicaId| *c != replica && !self.in_sync.contains(c);
        let mut may_enter = self.copies().filter(|c| !self.leaving.contains(c));
        !counts || others.count() >= min as usize || !may_enter.any(|c| is_outside(&c))
    }

    pub(super) fn add_in_sync(&mut self, epoch: Epoch, replica: ReplicaId) -> Result<(), Refusal> {
        if !self.is_in_sync() || epoch != self.epoch || !self.is_secondary(replica) {
            return Err(not_allowed("that copy is no secondary in that epoch"));
        }
        if !self.in_sync.insert(replica) {
            return Err(not_allowed("that copy is in the in-sync set already"));
        }
        self.eligible.remove(&replica);
        self.prune_eligible();
        Ok(())
    }

    pub(super) fn drop_in_sync(
        &mut self,
        epoch: Epoch,
        replica: ReplicaId,
        present: Present,
    ) -> Result<(), Refusal> {
        let primary = self.primary.map(ProcessId::copy) == Some(replica);
        if epoch != self.epoch || primary || !self.in_sync.contains(&replica) {
            return Err(not_allowed("that copy is no other member in that epoch"));
        }
        let rest = self.in_sync.iter().copied().filter(|c| *c != replica);
        self.set_in_sync(rest.collect(), present);
        Ok(())
    }

    /// Initializes the set at the first placement. All replicas are empty, so all are in sync.
    pub(super) fn init_in_sync(&mut self) {
        if self.is_in_sync() {
            self.in_sync = self.complete_replicas().collect();
        }
    }

    /// Sets the members after a promotion: the sealed members of the old set, and the promoted replica.
    pub(super) fn promote_in_sync(
        &mut self,
        promoted: ReplicaId,
        sealed: &BTreeSet<ReplicaId>,
        present: Present,
    ) {
        if self.is_in_sync() {
            let mut members: BTreeSet<ReplicaId> =
                self.in_sync.intersection(sealed).copied().collect();
            members.insert(promoted);
            self.set_in_sync(members, present);
        }
    }

    /// Replaces the members. Replicas that leave a set that is or becomes too small to commit become eligible: they
    /// have every committed record until the set is large enough again.
    fn set_in_sync(&mut self, members: BTreeSet<ReplicaId>, present: Present) {
        let left = self.in_sync.iter().filter(|c| !members.contains(c));
        let left: Vec<ReplicaId> = left.copied().filter(|c| present(*c)).collect();
        self.in_sync = members;
        self.eligible.extend(left);
        self.eligible.retain(|c| !self.in_sync.contains(c));
        self.prune_eligible();
    }

    fn prune_eligible(&mut self) {
        if self.can_commit() {
            self.eligible.clear();
        }
    }

    /// Removes a replica that rejoins or is deleted. The replica does not become eligible.
    pub(super) fn leave_in_sync(&mut self, replica: ReplicaId) {
        self.in_sync.remove(&replica);
        self.eligible.remove(&replica);
    }

    /// Applies the namespace's new minimum, and returns whether the row changed. During a failover the change waits for
    /// the next primary: the eligible replicas may be the only survivors, and the old primary must not commit without
    /// them. `None` means `lazy`. Only an unplaced shard changes its mode here.
    pub(super) fn set_min_in_sync(&mut self, min: Option<u32>, strict: bool) -> bool {
        let is_deferred = strict && self.begun.is_some();
        let needs_epoch = self.primary.is_some() && self.is_in_sync() != min.is_some();
        if is_deferred || needs_epoch || self.min_in_sync == min {
            return false;
        }
        self.min_in_sync = min;
        self.prune_eligible();
        true
    }

    /// Returns the invariants of the in-sync set that are violated.
    pub(super) fn in_sync_violations(&self) -> Vec<&'static str> {
        let mut faults = Vec::new();
        let mut check = |holds: bool, what: &'static str| {
            if !holds {
                faults.push(what);
            }
        };
        let are_complete = |set: &BTreeSet<ReplicaId>| {
            set.iter()
                .all(|c| self.complete_replicas().any(|d| d == *c))
        };
        check(
            are_complete(&self.in_sync),
            "the in-sync set holds full copies",
        );
        check(
            are_complete(&self.eligible),
            "the eligible hold full copies",
        );
        check(
            self.in_sync.is_disjoint(&self.eligible),
            "an eligible copy is no member",
        );
        let none = self.in_sync.is_empty() && self.eligible.is_empty();
        check(self.is_in_sync() || none, "a lazy shard has no in-sync set");
        let member = |p: ProcessId| self.in_sync.contains(&p.copy());
        check(
            !self.is_in_sync() || self.primary.is_none_or(member),
            "the primary is in the in-sync set",
        );
        check(
            !self.can_commit() || self.eligible.is_empty(),
            "nobody is eligible beside a set that commits",
        );
        faults
    }
}
