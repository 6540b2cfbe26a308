//! A shard's row in the naming table: its replicas and their roles, its open cuts, and its failover in progress.
//!
//! Every change is a [`RowOp`], applied as a compare-and-set on the row's revision, with checks before and after.
//! *Orphans* are records that a store has and the new primary lacks after a failover.

use super::command::RowOp;
use super::forced::Forced;
use super::in_sync::Present;
use super::refusal::{Refusal, not_allowed};
use crate::assignment::{Assignment, Children, InSyncSet};
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeSet;
use understudy_proto::ids::{Epoch, LogPosition, NamespaceId, ProcessId, ReplicaId, Revision};

/// The maximum number of open cuts per shard. Beyond it, a new cut is merged into the newest, which then closes with
/// the later of the two.
pub const OPEN_CUTS_MAX: usize = 64;

/// A failover after which some stores may still hold orphans. The cut stays open until each listed store has returned
/// and resubmitted them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenCut {
    pub old_epoch: Epoch,
    /// A listed store counts as returned once it has followed a primary of at least this epoch.
    pub new_epoch: Epoch,
    /// The divergence point: the last record that these stores' logs certainly share with the primary's.
    pub cut: LogPosition,
    /// The stores that may have orphans and have not returned yet. Never empty.
    pub stores: BTreeSet<ReplicaId>,
}

/// A failover in progress. No lease is granted for the shard until its epoch reaches `epoch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingFailover {
    pub epoch: Epoch,
    /// Wins a tie between equally advanced replicas. This is the target of a clean hand-over.
    pub preferred: Option<ReplicaId>,
    /// The operator's choice, in a forced promotion.
    #[serde(default)]
    pub forced: Option<Forced>,
    /// True if a recovery of the managers began this failover of an in_sync shard. The in-sync set may be stale, so any
    /// replica may have acknowledged writes that the members lack.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub uncertain: bool,
}

/// A shard's row. A replica is in at most one of `primary`, `secondaries` and `joining`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardRow {
    pub namespace: NamespaceId,
    /// The revision of the row's last change.
    pub revision: Revision,
    /// Zero until the first placement.
    pub epoch: Epoch,
    /// The one process that may act as primary. `None` exactly in epoch zero.
    pub primary: Option<ProcessId>,
    /// In the order of succession.
    pub secondaries: Vec<ReplicaId>,
    pub joining: BTreeSet<ReplicaId>,
    /// The subset of `joining` that follows only to resubmit its orphans, and is then deleted.
    pub leaving: BTreeSet<ReplicaId>,
    pub in_sync: BTreeSet<ReplicaId>,
    /// Former members of `in_sync` that still have every committed record. Empty unless the set is below its minimum.
    pub eligible: BTreeSet<ReplicaId>,
    /// The replicas whose responses the primary needs for its witness lease.
    pub witnesses: BTreeSet<ReplicaId>,
    /// Unused. Released managers reject a row without this field.
    #[serde(default)]
    relays: EmptyMap,
    /// Oldest first.
    pub open_cuts: Vec<OpenCut>,
    /// The failover in progress.
    pub begun: Option<PendingFailover>,
    /// The size that the in-sync set needs for commits; `None` in a lazy shard. Stored in the row so that it changes
    /// atomically with the set.
    #[serde(default)]
    pub min_in_sync: Option<u32>,
    /// The newest epoch that began with a forced promotion. Records of earlier epochs that an in_sync replica undoes
    /// may have been acknowledged. Never cleared. Zero means that a recovery left the shard unplaced although missing
    /// stores may have it.
    #[serde(default)]
    pub forced: Option<Epoch>,
    /// The shards that will replace this one, while its namespace grows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub children: Option<Children>,
    /// The stores that received the shard's first contents from their replicas of its parent. Never changes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub heirs: BTreeSet<ReplicaId>,
}

/// The state outside a row on which a change to the row depends.
#[derive(Clone, Copy)]
pub(super) struct RowContext<'a> {
    /// The stores that the operator declared lost.
    pub(super) lost: &'a BTreeSet<ReplicaId>,
    /// Returns whether a replica's store is the current store of its node.
    pub(super) present: Present<'a>,
    /// The epoch in which a new shard starts.
    pub(super) first_epoch: Epoch,
    /// The namespace's setting.
    pub(super) min_in_sync: Option<u32>,
    /// True if the cluster has no members of an earlier version, which would apply the change differently.
    pub(super) strict: bool,
}

/// Written as a map without entries, and ignored when read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct EmptyMap;

impl Serialize for EmptyMap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(std::iter::empty::<((), ())>())
    }
}

impl<'de> Deserialize<'de> for EmptyMap {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<EmptyMap, D::Error> {
        IgnoredAny::deserialize(deserializer).map(|_| EmptyMap)
    }
}

impl ShardRow {
    pub(crate) fn new(namespace: NamespaceId, min_in_sync: Option<u32>) -> ShardRow {
        ShardRow {
            namespace,
            revision: Revision::ZERO,
            epoch: Epoch::ZERO,
            primary: None,
            secondaries: Vec::new(),
            joining: BTreeSet::new(),
            leaving: BTreeSet::new(),
            in_sync: BTreeSet::new(),
            eligible: BTreeSet::new(),
            witnesses: BTreeSet::new(),
            relays: EmptyMap,
            open_cuts: Vec::new(),
            begun: None,
            min_in_sync,
            forced: None,
            children: None,
            heirs: BTreeSet::new(),
        }
    }

    /// Returns all replicas of the row: the primary, the secondaries in order, and the joining replicas.
    pub fn copies(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        let primary = self.primary.map(ProcessId::copy);
        primary
            .into_iter()
            .chain(self.secondaries.iter().copied())
            .chain(self.joining.iter().copied())
    }

    pub fn has_replica(&self, replica: ReplicaId) -> bool {
        self.copies().any(|c| c == replica)
    }

    /// Returns the view of the row that the replica in this store needs.
    pub fn assignment(&self, replica: ReplicaId) -> Assignment {
        Assignment {
            revision: self.revision,
            epoch: self.epoch,
            primary: self.primary,
            secondaries: self.secondaries.clone(),
            joining: self.joining.iter().copied().collect(),
            leaving: self.leaving.iter().copied().collect(),
            oldest_open_cut: self.open_cuts.iter().map(|cut| cut.cut).min(),
            own_cuts: self
                .open_cuts
                .iter()
                .filter(|it| it.stores.contains(&replica))
                .map(|it| (it.cut, it.new_epoch))
                .collect(),
            in_sync: self.min_in_sync.map(|min| InSyncSet {
                members: self.in_sync.clone(),
                eligible: self.eligible.clone(),
                min,
            }),
            witnesses: self.witnesses.clone(),
            forced: self.forced,
            deleted: false,
            children: self.children,
            is_heir: self.heirs.contains(&replica),
        }
    }

    pub fn is_secondary(&self, replica: ReplicaId) -> bool {
        self.secondaries.contains(&replica)
    }

    /// Whether an open cut waits for that store.
    pub fn is_in_open_cut(&self, replica: ReplicaId) -> bool {
        self.open_cuts.iter().any(|c| c.stores.contains(&replica))
    }

    /// Applies the operation, or returns why the row's state does not allow it.
    pub(super) fn change(&mut self, op: &RowOp, ctx: RowContext) -> Result<(), Refusal> {
        let present = ctx.present;
        match op {
            RowOp::Place {
                primary,
                secondaries,
            } => self.place_shard(*primary, secondaries, ctx.first_epoch),
            RowOp::BeginFailover { epoch, preferred } => {
                self.begin_failover(*epoch, *preferred, ctx)
            }
            RowOp::Promote {
                epoch,
                promoted,
                last,
                sealed,
                caught_up,
            } => {
                if !ctx.strict && self.joining.contains(&promoted.copy()) {
                    return Err(not_allowed("a copy that joins is not promoted"));
                }
                self.promote(*epoch, *promoted, *last, sealed, ctx)?;
                if ctx.strict && self.is_in_sync() {
                    self.min_in_sync = ctx.min_in_sync.or(self.min_in_sync);
                }
                self.promote_in_sync(promoted.copy(), sealed, present);
                self.change_mode(ctx.min_in_sync, caught_up);
                Ok(())
            }
            RowOp::AddJoining {
                copy: replica,
                leaving,
            } => self.add_joining(*replica, *leaving),
            RowOp::Complete {
                epoch,
                copy: replica,
            } => self.complete(*epoch, *replica),
            RowOp::MarkJoining { copy: replica } => self.mark_joining(*replica, false),
            RowOp::MarkLeaving { copy: replica } => self.mark_joining(*replica, true),
            RowOp::Remove { copy: replica } => self.remove(*replica),
            RowOp::CloseCuts {
                copy: replica,
                followed,
            } => self.close_cuts(*replica, *followed),
            RowOp::AddInSync {
                epoch,
                copy: replica,
            } => self.add_in_sync(*epoch, *replica),
            RowOp::DropInSync {
                epoch,
                copy: replica,
            } => self.drop_in_sync(*epoch, *replica, present),
            RowOp::AddWitness {
                epoch,
                copy: replica,
            } => self.add_witness(*epoch, *replica),
            RowOp::DropWitness { copy: replica } => self.drop_witness(*replica),
            RowOp::DropLastWitness {
                epoch,
                copy: replica,
            } => self.drop_last_witness(*epoch, *replica),
        }
    }

    pub(super) fn place_shard(
        &mut self,
        primary: ProcessId,
        secondaries: &[ReplicaId],
        epoch: Epoch,
    ) -> Result<(), Refusal> {
        if self.epoch != Epoch::ZERO {
            return Err(not_allowed("the shard is placed already"));
        }
        self.epoch = epoch;
        self.forced = self.forced.map(|_| epoch);
        self.primary = Some(primary);
        self.secondaries = secondaries.to_vec();
        self.init_witnesses(&secondaries.iter().copied().collect());
        self.init_in_sync();
        Ok(())
    }

    fn begin_failover(
        &mut self,
        epoch: Epoch,
        preferred: Option<ReplicaId>,
        ctx: RowContext,
    ) -> Result<(), Refusal> {
        let highest = self.begun.map_or(self.epoch, |b| b.epoch);
        if self.epoch == Epoch::ZERO || epoch <= highest {
            return Err(not_allowed("a failover begins above every earlier epoch"));
        }
        // If the operator's choice is gone, a lazy shard returns to the normal rules. In an in_sync shard the set may
        // be uncertain after a recovery, so the operator must choose again.
        let stays = |replica| !ctx.strict || self.is_in_sync() || (ctx.present)(replica);
        let forced = self.forcing().filter(|forced| stays(forced.copy));
        self.begun = Some(PendingFailover {
            epoch,
            preferred,
            forced,
            uncertain: self.is_uncertain(),
        });
        Ok(())
    }

    fn promote(
        &mut self,
        epoch: Epoch,
        promoted: ProcessId,
        last: LogPosition,
        sealed: &BTreeSet<ReplicaId>,
        ctx: RowContext,
    ) -> Result<(), Refusal> {
        if self.begun.map(|b| b.epoch) != Some(epoch) {
            return Err(not_allowed("no failover to that epoch has begun"));
        }
        let replica = promoted.copy();
        if !self.promotable().any(|c| c == replica) || !sealed.contains(&replica) {
            return Err(not_allowed("only a sealed candidate is promoted"));
        }
        if self.forcing().is_some_and(|forced| last < forced.least) {
            return Err(not_allowed("the chosen copy has less than was shown"));
        }
        assert!(epoch > self.epoch, "epoch {epoch} after {}", self.epoch);
        self.open_cut(epoch, last, self.cut_stores(replica, last, sealed, ctx));
        self.record_forced(epoch);
        self.clear_guessed_set();
        let old = self.primary.map(ProcessId::copy).filter(|c| *c != replica);
        self.clear_role(replica);
        self.secondaries.extend(old);
        self.epoch = epoch;
        self.primary = Some(promoted);
        self.begun = None;
        self.init_witnesses(sealed);
        Ok(())
    }

    pub(super) fn open_cut(
        &mut self,
        new_epoch: Epoch,
        cut: LogPosition,
        stores: BTreeSet<ReplicaId>,
    ) {
        if stores.is_empty() {
            return;
        }
        // A recovery may find orphans from a failover up to the row's current epoch.
        let old_epoch = self.epoch.min(Epoch(new_epoch.0.saturating_sub(1)));
        let opened = OpenCut {
            old_epoch,
            new_epoch,
            cut,
            stores,
        };
        if self.open_cuts.len() < OPEN_CUTS_MAX {
            self.open_cuts.push(opened);
        } else if let Some(newest) = self.open_cuts.last_mut() {
            newest.new_epoch = newest.new_epoch.max(new_epoch);
            newest.cut = newest.cut.min(cut);
            newest.stores.extend(opened.stores);
        }
    }

    /// Lowers the divergence points of the open cuts after a promotion. The promoted log may diverge from the others
    /// before its own end, and the listed stores diverge from it at or before that point.
    pub(super) fn lower_divergence_points(
        &mut self,
        before: &ShardRow,
        promoted: ReplicaId,
        last: LogPosition,
    ) {
        let diverged = before
            .divergence_point(promoted, last)
            .map_or(last, |at| at.min(last));
        for cut in &mut self.open_cuts {
            cut.cut = cut.cut.min(diverged);
        }
    }

    fn add_joining(&mut self, replica: ReplicaId, leaving: bool) -> Result<(), Refusal> {
        let stays = !leaving && self.leaving.contains(&replica);
        if self.has_replica(replica) && !stays || self.epoch == Epoch::ZERO {
            return Err(not_allowed("the copy is named already, or none is placed"));
        }
        self.joining.insert(replica);
        if leaving {
            self.leaving.insert(replica);
        } else {
            self.leaving.remove(&replica);
        }
        Ok(())
    }

    fn complete(&mut self, epoch: Epoch, replica: ReplicaId) -> Result<(), Refusal> {
        if epoch != self.epoch
            || !self.joining.contains(&replica)
            || self.leaving.contains(&replica)
        {
            return Err(not_allowed("that copy does not join in that epoch"));
        }
        self.joining.remove(&replica);
        self.secondaries.push(replica);
        Ok(())
    }

    pub(super) fn mark_joining(
        &mut self,
        replica: ReplicaId,
        leaving: bool,
    ) -> Result<(), Refusal> {
        let may_leave = leaving && self.joining.contains(&replica);
        if !(self.is_secondary(replica) || may_leave) {
            return Err(not_allowed("that copy is no secondary"));
        }
        self.leave_in_sync(replica);
        self.secondaries.retain(|c| *c != replica);
        self.joining.insert(replica);
        if leaving {
            self.leaving.insert(replica);
        }
        Ok(())
    }

    fn remove(&mut self, replica: ReplicaId) -> Result<(), Refusal> {
        if !self.has_replica(replica) || self.primary.map(ProcessId::copy) == Some(replica) {
            return Err(not_allowed("that copy is the primary or not named"));
        }
        if self.witnesses.contains(&replica) {
            return Err(not_allowed("that copy is in the witness set"));
        }
        self.drop_replica(replica);
        Ok(())
    }

    fn drop_replica(&mut self, replica: ReplicaId) {
        self.clear_role(replica);
        self.leave_in_sync(replica);
    }

    fn clear_role(&mut self, replica: ReplicaId) {
        self.secondaries.retain(|c| *c != replica);
        self.joining.remove(&replica);
        self.leaving.remove(&replica);
    }

    fn close_cuts(&mut self, replica: ReplicaId, followed: Epoch) -> Result<(), Refusal> {
        if followed > self.epoch {
            return Err(not_allowed("that epoch is not reached"));
        }
        self.remove_from_cuts(replica, followed)
            .then_some(())
            .ok_or_else(|| not_allowed("no open cut lists that copy"))
    }

    fn remove_from_cuts(&mut self, replica: ReplicaId, followed: Epoch) -> bool {
        let mut removed = false;
        for cut in &mut self.open_cuts {
            if cut.new_epoch <= followed {
                removed |= cut.stores.remove(&replica);
            }
        }
        self.open_cuts.retain(|c| !c.stores.is_empty());
        removed
    }

    /// Removes a store that the operator declared lost, and returns whether the row changed. A primary is left to the
    /// failover. During a failover no replica is removed: the operator may have meant another store, and may take back
    /// the only one that is left.
    pub(super) fn declare_lost(&mut self, replica: ReplicaId, strict: bool) -> bool {
        let before = (self.secondaries.len(), self.joining.len());
        let mut changed = self.remove_from_cuts(replica, Epoch(u64::MAX));
        let primary = self.primary.map(ProcessId::copy) == Some(replica);
        let is_needed = primary || self.witnesses.contains(&replica);
        let fails_over = strict && self.begun.is_some();
        if !(is_needed || fails_over) {
            self.drop_replica(replica);
            changed |= before != (self.secondaries.len(), self.joining.len());
        }
        changed
    }

    /// Returns one message per violated invariant of this row.
    pub fn violations(&self) -> Vec<String> {
        let mut faults = Vec::new();
        let mut check = |holds: bool, what: &str| {
            if !holds {
                faults.push(what.to_string());
            }
        };
        let all: Vec<ReplicaId> = self.copies().collect();
        let distinct: BTreeSet<ReplicaId> = all.iter().copied().collect();
        check(distinct.len() == all.len(), "a copy has two roles");
        check(
            (self.epoch == Epoch::ZERO) == self.primary.is_none(),
            "a primary exactly when the epoch is above zero",
        );
        check(self.leaving.is_subset(&self.joining), "leaving copies join");
        check(
            self.primary
                .is_none_or(|p| !self.witnesses.contains(&p.copy())),
            "a primary is never its own witness",
        );
        check(
            self.witnesses
                .iter()
                .all(|replica| distinct.contains(replica)),
            "a witness is a copy of the row",
        );
        check(
            self.begun.is_none_or(|b| b.epoch > self.epoch),
            "a begun failover leads to a higher epoch",
        );
        check(
            self.forced.is_none_or(|forced| forced <= self.epoch),
            "a forced promotion began an epoch that was reached",
        );
        check(self.open_cuts.len() <= OPEN_CUTS_MAX, "too many open cuts");
        // A recovery opens a cut for the failover that it starts.
        let newest = self.begun.map_or(self.epoch, |begun| begun.epoch);
        let sound = |c: &OpenCut| {
            !c.stores.is_empty() && c.old_epoch < c.new_epoch && c.new_epoch <= newest
        };
        check(self.open_cuts.iter().all(sound), "an open cut is unsound");
        faults.extend(self.in_sync_violations().into_iter().map(str::to_string));
        faults
    }
}
