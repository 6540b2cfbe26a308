//! Rebuilds each shard's row after the managers were lost. The inputs are the newest surviving tables, which may be
//! stale, and an *inventory* of the replicas on each store that responded. A running primary stays. Otherwise a
//! failover starts above every epoch that any replica promised.
//!
//! A store is *authoritative* if it is its node's current data directory and responded. A store is *missing* if it may
//! have data that the authoritative stores lack (`stores.rs`). A cut *at zero* lies before the first record, so the
//! logs may diverge anywhere. In a *forced* promotion the replica is chosen in advance, and acknowledged writes may
//! become orphans.
//!
//! **Stale in-sync sets.** A row may be older than the replicas. A record of a later epoch reveals that, but a changed
//! in-sync set leaves no trace. So an in_sync shard without a running primary takes only the most advanced replicas as
//! members. This is safe only if fewer stores are missing than `min_in_sync`, because then every set that committed has
//! a member that responded. Otherwise the failover waits for the operator's choice.
//!
//! Counting the missing stores covers only commits since the row was written. Earlier, the minimum may have been lower,
//! and members may have been lost and removed. The row's candidates have those earlier commits, so one of them must
//! respond too. If none does, the shard may have been placed or moved since, and any missing node may have it.
//!
//! **Unplaced shards.** A placement assumes that all replicas are empty, so a shard is left unplaced only if no node
//! can have it. If no store responds, the row names one of the missing stores. If no store is at a site that the
//! namespace allows, the sites may have changed since. Such a shard waits for its placement, and the row marks its
//! first epoch as begun by a forced promotion.
//!
//! **Missing stores** may have been partitioned together with the lost managers, and may have continued with other
//! replicas or a lower minimum. So a cut at zero lists every missing store, whether or not the row names it, and their
//! orphans are treated as after a forced failover. Every shard needs this cut, even if all replicas of its row respond:
//! they may have restarted before they saved the row that added another replica, or the operator may have promoted an
//! old replica. A listed store follows the shard until its cut is closed. So a store at an excluded site is listed only
//! if the row names it.
//!
//! **Lost failovers.** A stale row also lacks the open cuts of later failovers, and whether they were forced. So in
//! lazy and in_sync shards alike, any replica, even a sealed one, may have acknowledged records that the new primary
//! lacks, and the divergence point is unknown. A cut at zero lists them all, until each has followed the new primary
//! and submitted its orphans.
//!
//! Such a failover may show in no log, because a replica may have undone its tail for a primary whose records are gone.
//! The replica's orphans show it. So regardless of epochs, a cut lists every store that has orphans, unless the store
//! was declared lost.
//!
//! **Stores declared lost** are in no cut, and are used again if they respond. Stale tables do not even show which
//! stores these are. Such a store may still be a secondary, or this recovery may make it one. Later failovers would
//! then assume that its log has not diverged. So a cut at zero lists every complete replica whose log ends in an
//! earlier epoch.
//!
//! **Pending deletions.** A disk shows a replica until its deletion is written. So a replica of a running process may
//! vanish at any moment, unless the row has it as complete. Such a replica keeps its role, as in any failover. But in
//! an in_sync shard it may have entered the set since. If it is ahead of all others, it is chosen as in a forced
//! promotion, which succeeds only if its log is still as long.
//!
//! **Empty replicas.** A node that restarted after deleting a replica no longer knows the row that removed the replica,
//! and no other tables may have that row. So an empty secondary becomes a joining replica, even if the primary runs,
//! and an empty candidate does not count as having responded. The exception is a lazy shard whose replicas are all
//! empty: the shard may be new, and a cut lists the missing stores. A process reports a replica as empty as soon as it
//! starts to delete it (`held`).

use super::report::{CopyFound, RecoveryAction, RecoveryReport, ShardFound};
use super::{HeldCopy, Inventories};
use crate::tables::state::Tables;
use crate::tables::{Forced, NodeRow, NodeState, PendingFailover, ShardRow};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::{
    CopyId, Epoch, Incarnation, LogPosition, NodeId, ProcessId, ShardId, Version,
};

/// A position that no log reaches. A forced promotion that requires it waits until the operator names a replica.
const AWAIT_OPERATOR: LogPosition = LogPosition {
    epoch: Epoch(u64::MAX),
    version: Version(u64::MAX),
};

impl ShardRow {
    /// Whether the failover waits for the operator's choice, because it is unknown which replica has all committed
    /// records.
    pub fn awaits_operator(&self) -> bool {
        let forced = self.forcing();
        forced.is_some_and(|forced| forced.least == AWAIT_OPERATOR)
    }
}

/// The evidence that the inventories give about one shard.
struct ShardEvidence<'a> {
    inputs: &'a Inventories<'a>,
    /// The replicas on nodes that the tables know.
    copies: BTreeMap<CopyId, HeldCopy>,
    /// The replicas whose deletion the lost managers may have ordered.
    may_vanish: BTreeSet<CopyId>,
    /// The highest epoch of any record.
    last_epoch: Epoch,
    /// The highest epoch that any replica has promised.
    promised: Epoch,
    /// The shard's first epoch, for the case that the tables show it as unplaced.
    first_epoch: Epoch,
    /// A store that may have the shard, preferably one that responded.
    any_store: Option<CopyId>,
    /// The namespace's `min_in_sync`. A row in failover gets this value only with its next primary.
    next_minimum: Option<u32>,
    /// The most advanced usable replica, and the end of its log.
    best: Option<(CopyId, LogPosition)>,
    /// True if a candidate of the row responded. A candidate has all commits up to the time of the row.
    has_candidate: bool,
}

impl Tables {
    pub(super) fn recover_rows(&mut self, inputs: &Inventories, report: &mut RecoveryReport) {
        let mut held = inputs.copies();
        let nodes: BTreeSet<NodeId> = self.nodes().map(|node| node.id).collect();
        // New shards start above the highest epoch of any deleted shard.
        let first_epoch = self.naming.spent_epoch.next();
        let mut rows = std::mem::take(&mut self.naming.shards);
        for (id, row) in &mut rows {
            let copies = held.remove(id).unwrap_or_default();
            let may_have = |copy: &CopyId| self.may_have(row, *copy);
            let any_store = self.any_store(row, inputs);
            let namespace = self.namespace(row.namespace);
            let next_minimum = namespace.and_then(|it| it.settings.row_min_in_sync());
            let evidence = ShardEvidence {
                any_store,
                next_minimum,
                ..ShardEvidence::new(inputs, &nodes, copies, row, first_epoch)
            };
            let missing = inputs.missing.iter().copied().filter(may_have).collect();
            let epoch = row.epoch;
            evidence.cut_for_lost_failovers(row, &self.naming.lost);
            let action = evidence.recover(row);
            evidence.cut_for_orphans(row, &self.naming.lost);
            if let Some(failover) = row.begun.filter(|_| inputs.strict) {
                row.open_cut(failover.epoch, LogPosition::ZERO, missing);
            }
            report
                .shards
                .push(self.shard_report(*id, epoch, row, action, &evidence));
        }
        self.naming.shards = rows;
    }

    /// Picks a store that may have the shard. If the cluster has members of an earlier version (it is not `strict`), a
    /// placement would reuse the first epoch. A store at a site that the namespace excludes is then better than none.
    fn any_store(&self, row: &ShardRow, inputs: &Inventories) -> Option<CopyId> {
        let stores = || self.nodes().map(NodeRow::copy);
        let allowed = || stores().filter(|copy| self.may_have(row, *copy));
        let responded = |copy: &CopyId| inputs.has_store(*copy);
        let excluded = || stores().find(responded).filter(|_| !inputs.strict);
        let allowed = allowed().find(responded).or_else(|| allowed().next());
        allowed.or_else(excluded)
    }

    /// Whether the store may have the shard and was not declared lost.
    fn may_have(&self, row: &ShardRow, copy: CopyId) -> bool {
        let namespace = self.namespace(row.namespace);
        let is_allowed = |site| namespace.is_none_or(|it| it.settings.allows_site(site));
        let node = self
            .node(copy.node)
            .filter(|node| node.state != NodeState::Removed);
        node.is_some_and(|node| row.has_copy(copy) || is_allowed(&node.site)) && !self.is_lost(copy)
    }

    fn shard_report(
        &self,
        shard: ShardId,
        epoch: Epoch,
        row: &ShardRow,
        action: RecoveryAction,
        evidence: &ShardEvidence,
    ) -> ShardFound {
        let namespace = self.namespace(row.namespace);
        let first = namespace.map_or(shard, |namespace| namespace.first_shard);
        ShardFound {
            shard,
            namespace: namespace.map_or_else(String::new, |namespace| namespace.name.clone()),
            index: (shard.0 - first.0) as u32,
            epoch,
            new_epoch: row.begun.map_or(row.epoch, |begun| begun.epoch),
            action,
            best: evidence.best.map(|(copy, last)| (copy.node, last)),
            copies: evidence
                .copies
                .iter()
                .map(|(c, held)| copy_report(&(*c, *held)))
                .collect(),
        }
    }
}

pub(super) fn copy_report((copy, held): &(CopyId, HeldCopy)) -> CopyFound {
    CopyFound {
        node: copy.node,
        promise: held.promise,
        last: held.last,
        complete: held.complete,
        orphans: held.orphans,
    }
}

impl<'a> ShardEvidence<'a> {
    fn new(
        inputs: &'a Inventories<'a>,
        nodes: &BTreeSet<NodeId>,
        copies: Vec<(CopyId, HeldCopy)>,
        row: &ShardRow,
        first_epoch: Epoch,
    ) -> ShardEvidence<'a> {
        let known = copies.iter().filter(|(copy, _)| nodes.contains(&copy.node));
        let known: BTreeMap<CopyId, HeldCopy> = known.copied().collect();
        let may_vanish = known.iter().filter(|(copy, held)| {
            let runs = inputs.stores[&copy.node].process.is_some();
            runs && held.last.epoch <= row.epoch
                && !row.complete_copies().any(|other| other == **copy)
        });
        let may_vanish: BTreeSet<CopyId> = may_vanish.map(|(copy, _)| *copy).collect();
        let stays = |copy: &CopyId| !may_vanish.contains(copy);
        let usable = known.iter().filter(|(_, held)| held.is_usable());
        let usable = usable.filter(|(copy, _)| stays(copy) || row.is_in_sync());
        let was_primary = |copy: CopyId| row.primary.map(ProcessId::copy) == Some(copy);
        let best = usable.max_by_key(|(copy, held)| {
            (held.last, stays(copy), held.complete, was_primary(**copy))
        });
        let has_contents = |copy| known.get(&copy).is_some_and(HeldCopy::is_usable);
        let has_candidate = row.candidates().any(has_contents);
        ShardEvidence {
            has_candidate: has_candidate && row.forcing().is_none(),
            inputs,
            any_store: None,
            next_minimum: None,
            last_epoch: copies
                .iter()
                .map(|(_, held)| held.last.epoch)
                .max()
                .unwrap_or_default(),
            promised: copies
                .iter()
                .map(|(_, held)| held.promise)
                .max()
                .unwrap_or_default(),
            first_epoch,
            best: best.map(|(copy, held)| (*copy, held.last)),
            copies: known,
            may_vanish,
        }
    }

    /// Returns the replicas that are not at risk of deletion.
    fn staying(&self) -> impl Iterator<Item = (&CopyId, &HeldCopy)> {
        let copies = self.copies.iter();
        copies.filter(|(copy, _)| !self.may_vanish.contains(copy))
    }

    /// Opens one cut for all failovers that the replicas show and the row lacks.
    fn cut_for_lost_failovers(&self, row: &mut ShardRow, lost: &BTreeSet<CopyId>) {
        let known = match row.epoch {
            Epoch::ZERO => self.first_epoch,
            epoch => epoch,
        };
        if self.last_epoch <= known || self.best.is_none() {
            return;
        }
        let held = self.copies.iter().filter(|(_, held)| held.present);
        let stores = row.copies().chain(held.map(|(copy, _)| *copy));
        let stores = stores.filter(|copy| !lost.contains(copy)).collect();
        row.open_cut(self.last_epoch, LogPosition::ZERO, stores);
    }

    /// Opens one cut for the stores that have orphans or may get some, unless another cut covers them. The row must
    /// already have its recovered epoch.
    fn cut_for_orphans(&self, row: &mut ShardRow, lost: &BTreeSet<CopyId>) {
        let may_diverge = |copy: CopyId, last: LogPosition| {
            let is_old = last > LogPosition::ZERO && last.epoch < row.epoch;
            let mut cuts = row.open_cuts.iter();
            let is_listed = cuts.any(|it| it.cut == LogPosition::ZERO && it.stores.contains(&copy));
            is_old && !is_listed && row.complete_copies().any(|other| other == copy)
        };
        let held = self.copies.iter().filter(|(copy, held)| {
            (held.orphans > 0 && !row.is_in_open_cut(**copy)) || may_diverge(**copy, held.last)
        });
        let stores = held.map(|(copy, _)| *copy);
        let stores = stores.filter(|copy| !lost.contains(copy)).collect();
        row.open_cut(row.epoch, LogPosition::ZERO, stores);
    }

    /// Updates the row's roles, starts a failover if one is needed, and returns the plan for the report.
    fn recover(&self, row: &mut ShardRow) -> RecoveryAction {
        let running = row.primary.filter(|primary| self.may_act(*primary, row));
        let runs = running.is_some() && self.last_epoch <= row.epoch;
        let responded = running.is_some_and(|process| self.inputs.has_store(process.copy()));
        // If all replicas are empty, none could fill the others, and the operator could not choose an empty joining
        // replica.
        let is_all_empty = !responded && self.best.is_none();
        if runs && !is_all_empty {
            self.demote_empty(row);
        }
        let needs_epoch = row.begun.is_some() || self.promised > row.epoch;
        if runs && responded && self.inputs.none_missing && !needs_epoch {
            return RecoveryAction::KeepPrimary;
        }
        if row.epoch == Epoch::ZERO && !self.assume_placed(row) {
            if self.inputs.strict && !self.inputs.none_missing {
                row.forced = Some(Epoch::ZERO);
            }
            return RecoveryAction::Placement;
        }
        let mut action = RecoveryAction::Failover;
        if !runs {
            // The primary of the newest epoch has ended, and so have its leases.
            row.witnesses.clear();
            self.assign_roles(row);
            if row.is_in_sync() && !self.choose_members(row) {
                action = RecoveryAction::OperatorChoice;
            }
        } else if row.is_in_sync() {
            // The primary may be partitioned and act on stale tables, while other replicas committed without it.
            if !self.has_all_commits(row) {
                action = RecoveryAction::OperatorChoice;
            }
            self.drop_silent_members(row);
        }
        self.begin_failover(row, action);
        let responded_at = |copy| self.inputs.has_store(copy);
        let mut witnesses = row.witnesses.iter().copied();
        let lease_ends = responded || row.witnesses.is_empty() || witnesses.any(responded_at);
        // If the lease cannot end or no candidate responded, only the report asks for the operator's choice. The row is
        // not marked, so a returning candidate or witness also completes the failover.
        match lease_ends && row.promotable().any(responded_at) {
            true => action,
            false => RecoveryAction::OperatorChoice,
        }
    }

    /// Whether the process may still act as primary. A primary on a replaced machine cannot keep its role, but may
    /// still get a lease if all its witnesses run.
    fn may_act(&self, primary: ProcessId, row: &ShardRow) -> bool {
        let inputs = self.inputs;
        let is_witnessed =
            !row.witnesses.is_empty() && row.witnesses.iter().all(|copy| inputs.may_run(*copy));
        inputs
            .responses
            .iter()
            .any(|it| it.process == Some(primary))
            || (is_witnessed && inputs.may_run_unnoticed(primary.copy()))
    }

    fn demote_empty(&self, row: &mut ShardRow) {
        for (copy, held) in &self.copies {
            if row.is_secondary(*copy) && !held.is_usable() {
                let marked = row.mark_joining(*copy, false);
                marked.expect("a secondary can always be marked as joining");
            }
        }
    }

    /// Drops unresponsive members while the primary runs. They may have left the set or deleted their replicas since,
    /// and could be promoted with incomplete data.
    fn drop_silent_members(&self, row: &mut ShardRow) {
        let primary = row.primary.map(ProcessId::copy);
        let stays = |copy: &CopyId| self.inputs.has_store(*copy) || primary == Some(*copy);
        row.in_sync.retain(stays);
        row.eligible.retain(stays);
    }

    /// Treats a shard that the tables show as unplaced as placed, since it may be. Returns false if it certainly is
    /// not, or if there is no node.
    fn assume_placed(&self, row: &mut ShardRow) -> bool {
        let untouched = self.copies.is_empty() && self.inputs.none_missing;
        let Some(copy) = self
            .pick_copy(row)
            .or(self.any_store)
            .filter(|_| !untouched)
        else {
            return false;
        };
        set_placeholder_primary(row, copy);
        // Later epochs in the replicas are handled as lost failovers, as for any stale row.
        row.epoch = self.first_epoch;
        row.forced = row.forced.map(|_| self.first_epoch);
        true
    }

    /// Returns the most advanced replica, or else a responding store that may have the shard, preferably one that the
    /// row names.
    fn pick_copy(&self, row: &ShardRow) -> Option<CopyId> {
        let best = self.best.map(|(copy, _)| copy);
        let named = || row.copies().find(|copy| self.inputs.has_store(*copy));
        let any = self.any_store.filter(|copy| self.inputs.has_store(*copy));
        best.or_else(named).or(any)
    }

    /// Assigns the roles by the replicas' logs. The row may be stale, and the logs show which replicas followed the
    /// last primary.
    fn assign_roles(&self, row: &mut ShardRow) {
        if self.last_epoch > row.epoch {
            row.epoch = self.last_epoch;
            // One of the lost failovers may have been forced, so undone records of earlier epochs may have been
            // acknowledged.
            row.forced = Some(row.epoch);
        }
        let Some((best, _)) = self.best else { return };
        set_placeholder_primary(row, best);
        let usable = |held: &&HeldCopy| held.is_usable();
        let logs = self.staying().map(|(_, held)| held).filter(usable);
        let base = logs.map(|held| held.base).max().unwrap_or_default();
        // If a replica whose log ends before `base` were promoted, the others could not undo their records back to it.
        let complete = |copy: &CopyId| {
            let held = self.copies.get(copy).filter(usable);
            held.filter(|held| held.last >= base)
        };
        for (copy, _) in self.staying() {
            if complete(copy).is_some_and(|held| held.last.epoch == self.last_epoch) {
                mark_complete(row, *copy);
            }
        }
        let behind = |copy: &CopyId| self.inputs.has_store(*copy) && complete(copy).is_none();
        let (behind, rest) = row.secondaries.iter().partition(|copy| behind(copy));
        row.joining.extend(behind);
        row.secondaries = rest;
    }

    /// Makes the most advanced replicas the in-sync set. Returns false if the missing replicas may include a whole set.
    fn choose_members(&self, row: &mut ShardRow) -> bool {
        let is_safe = self.has_all_commits(row);
        // If all replicas are empty, nothing was committed.
        if self.best.is_none()
            && let Some(copy) = self.pick_copy(row)
        {
            set_placeholder_primary(row, copy);
        }
        row.eligible.clear();
        row.in_sync = row.primary.map(ProcessId::copy).into_iter().collect();
        let best_end = self.best.map(|(_, last)| last).filter(|_| is_safe);
        for (copy, held) in self.staying() {
            if held.is_usable() && Some(held.last) == best_end {
                mark_complete(row, *copy);
                row.in_sync.insert(*copy);
            }
        }
        is_safe
    }

    /// Whether so few stores are missing that every set that committed has a responding member. The minimum counts as 1
    /// if the newest tables may be lost, because it may have been lowered since. The same holds if no candidate
    /// responded, because only candidates certainly have the commits from before the row.
    fn has_all_commits(&self, row: &ShardRow) -> bool {
        let minimum = row.min_in_sync.min(self.next_minimum);
        let minimum = minimum.filter(|_| self.is_minimum_reliable()).unwrap_or(1);
        self.silent_count(row) < minimum as usize
    }

    /// Whether the row's minimum is a reliable lower bound for the size of any set that committed.
    fn is_minimum_reliable(&self) -> bool {
        self.inputs.is_up_to_date && self.has_candidate
    }

    /// Counts the missing stores, and the row's stores that are not authoritative. Any of them may have entered the
    /// set, because the responding nodes may have been partitioned even if they run. Two stores of one node both count:
    /// a replaced member stays in the set as long as it follows its primary.
    fn silent_count(&self, row: &ShardRow) -> usize {
        let missing = &self.inputs.missing;
        let is_other = |copy: &CopyId| !self.inputs.has_store(*copy) && !missing.contains(copy);
        missing.len() + row.copies().filter(is_other).count()
    }

    fn begin_failover(&self, row: &mut ShardRow, action: RecoveryAction) {
        let begun = row.begun.map_or(Epoch::ZERO, |begun| begun.epoch);
        let highest = row.epoch.max(self.promised).max(self.last_epoch).max(begun);
        let preferred = self.best.map(|(copy, _)| copy);
        let chosen = row.primary.map(ProcessId::copy);
        let may_vanish =
            |(best, _): &(CopyId, _)| chosen == Some(*best) && self.may_vanish.contains(best);
        let min_position = match action {
            RecoveryAction::OperatorChoice => Some(AWAIT_OPERATOR),
            _ => self.best.filter(may_vanish).map(|(_, last)| last),
        };
        // The failover stays uncertain if an earlier recovery missed a store. That store may have been replaced since,
        // so that no table names it any more, but it may still come back.
        let is_complete = self.inputs.none_missing && min_position.is_none() && !row.is_uncertain();
        row.begun = Some(PendingFailover {
            epoch: self.inputs.epoch_after(highest),
            preferred,
            forced: chosen.zip(min_position).map(|(copy, min_position)| Forced {
                copy,
                least: min_position,
                stopped: None,
            }),
            uncertain: self.inputs.strict && row.is_in_sync() && !is_complete,
        });
    }
}

/// Makes the replica the placeholder primary, with incarnation zero, so that no process acts on the row.
fn set_placeholder_primary(row: &mut ShardRow, copy: CopyId) {
    let old = row.primary.map(ProcessId::copy);
    row.secondaries.retain(|other| *other != copy);
    row.joining.remove(&copy);
    row.leaving.remove(&copy);
    row.secondaries.extend(old.filter(|old| *old != copy));
    row.primary = Some(ProcessId {
        node: copy.node,
        store: copy.store,
        incarnation: Incarnation::ZERO,
    });
}

fn mark_complete(row: &mut ShardRow, copy: CopyId) {
    row.joining.remove(&copy);
    row.leaving.remove(&copy);
    if !row.has_copy(copy) {
        row.secondaries.push(copy);
    }
}
