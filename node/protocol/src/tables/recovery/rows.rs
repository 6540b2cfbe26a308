//! How each shard goes on: with its primary where that one runs, else by a failover above every epoch that anybody promised.
//!
//! A row may be older than the copies. A record of a later epoch than the row's shows it; a changed in-sync set leaves no trace.
//! So an in_sync shard without a running primary takes as members only copies that are as far as any other, and that only where
//! so few copies are missing that no whole set can be among them. Otherwise the failover waits for a person's choice.
//!
//! That count speaks only of what was committed since the row's time. Before it the minimum may have been lower, and members may have been
//! lost and left the row. All of that is with the row's candidates, so one of them has to answer, too. Without one the shard may have been
//! placed or moved since, and any node that is missing may have it. So a shard is left to be placed only if no node can have it: a
//! placement takes all copies for empty. Where nobody answers, the row names one of the missing stores. If no store is at a site that the
//! namespace allows, the sites may have been changed since. Such a shard waits for its placement, which then counts as forced.
//!
//! Nobody can tell whether those that are missing were cut off together with the lost managers, and went on for a while: with other copies,
//! or with a lower minimum. So an open cut lists every missing store, whether the row names it or not, and what they bring back is judged like
//! after a forced failover. Their logs may part anywhere, so the cut is before the first record. No shard does without it, even if all copies
//! of its row answer: they may have restarted before they kept the row that added another, or a person may have promoted an old copy.
//! A listed store follows the shard until its cut is closed. So one at a site that the namespace excludes is listed only if the row names it.
//!
//! A row that is older than the copies has also forgotten the cuts of the failovers since, and whether a person forced one. So in either
//! mode any copy may have a tail that was acknowledged, also one that is sealed, and nobody knows where the logs part. A cut before the
//! first record lists them all, until each has followed.
//!
//! No log need show such a failover: a copy may have undone its tail for a primary whose records are gone. Its orphans show it. So whatever
//! the epochs say, a cut lists every store that has orphans, unless a person gave it up.
//!
//! A store that was given up is in no cut any more, and is taken back if it answers. An old folder does not even tell which store that is.
//! It may still be a secondary, or become a complete copy here, and a later cut or the primary's place would vouch for its log. So a cut
//! before the first record lists every complete copy whose log ends in an earlier epoch.
//!
//! A disk shows a copy until its deletion is written. So what a running process holds may be gone a moment later, unless the row has it
//! as a complete copy. Such a copy keeps the role that it has, as in every failover. But in an in_sync shard it may have entered the set
//! since. If it has more than all others it is chosen as a person would choose it: it is promoted only if it still has as much.
//!
//! A node that has restarted since it deleted a copy no longer knows the row that left the copy out, and no other tables need have it.
//! So a secondary that has nothing joins anew, also beside a primary that runs, and a candidate that has nothing does not count as one that
//! answered. Only in a lazy shard of which nobody has anything does it stay a secondary: the shard may be new, and a cut lists the missing
//! stores. A process tells a copy as empty from the moment in which it begins to delete it (`held`).

use super::report::{CopyFound, RecoveryAction, RecoveryReport, ShardFound};
use super::{HeldCopy, Inventories};
use crate::tables::state::Tables;
use crate::tables::{Begun, Forced, NodeRow, NodeState, ShardRow};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::{
    CopyId, Epoch, Incarnation, LogPosition, NodeId, ProcessId, ShardId, Version,
};

/// Further than any copy ever is: a forced promotion that asks for it waits until a person names a copy.
const FOR_A_PERSON: LogPosition = LogPosition {
    epoch: Epoch(u64::MAX),
    version: Version(u64::MAX),
};

impl ShardRow {
    /// Whether the failover of this row waits for a person's choice, because nobody can tell which copy has everything.
    pub fn awaits_a_person(&self) -> bool {
        let forced = self.forcing();
        forced.is_some_and(|forced| forced.least == FOR_A_PERSON)
    }
}

/// One shard, with what answered of it.
struct FoundShard<'a> {
    found: &'a Inventories<'a>,
    /// Only of nodes that the tables know.
    copies: BTreeMap<CopyId, HeldCopy>,
    /// Those of them that the lost managers may have let be deleted.
    may_go: BTreeSet<CopyId>,
    /// The highest epoch of a record, and of a promise.
    last: Epoch,
    promised: Epoch,
    /// With which it began, if the tables do not show it as placed.
    first: Epoch,
    /// Of a node that may have the shard: one that answered, if there is one.
    any_store: Option<CopyId>,
    /// The namespace's `min_in_sync`. A row that fails over gets it only with its next primary.
    next_minimum: Option<u32>,
    /// The complete copy that has most.
    best: Option<(CopyId, LogPosition)>,
    /// A copy answered that the row lets be promoted without a person: it has what was committed up to the row's time.
    has_candidate: bool,
}

impl Tables {
    pub(super) fn recover_rows(&mut self, found: &Inventories, report: &mut RecoveryReport) {
        let mut held = found.copies();
        let nodes: BTreeSet<NodeId> = self.nodes().map(|node| node.id).collect();
        let first = self.naming.spent_epoch.next();
        let mut rows = std::mem::take(&mut self.naming.shards);
        for (id, row) in &mut rows {
            let copies = held.remove(id).unwrap_or_default();
            let may_have = |copy: &CopyId| self.may_have(row, *copy);
            let any_store = self.any_store(row, found);
            let namespace = self.namespace(row.namespace);
            let next_minimum = namespace.and_then(|it| it.settings.row_min_in_sync());
            let shard = FoundShard {
                any_store,
                next_minimum,
                ..FoundShard::new(found, &nodes, copies, row, first)
            };
            let missing = found.missing.iter().copied().filter(may_have).collect();
            let epoch = row.epoch;
            shard.open_forgotten_cuts(row, &self.naming.lost);
            let action = shard.go_on(row);
            shard.list_who_may_have_more(row, &self.naming.lost);
            if let Some(begun) = row.begun.filter(|_| found.strict) {
                row.open_cut(begun.epoch, LogPosition::ZERO, missing);
            }
            report
                .shards
                .push(self.shown(*id, epoch, row, action, &shard));
        }
        self.naming.shards = rows;
    }

    /// Beside older members a placement would give the first epoch again. There a store at an excluded site is better than none.
    fn any_store(&self, row: &ShardRow, found: &Inventories) -> Option<CopyId> {
        let stores = || self.nodes().map(NodeRow::copy);
        let allowed = || stores().filter(|copy| self.may_have(row, *copy));
        let speaks = |copy: &CopyId| found.has_store(*copy);
        let excluded = || stores().find(speaks).filter(|_| !found.strict);
        let allowed = allowed().find(speaks).or_else(|| allowed().next());
        allowed.or_else(excluded)
    }

    /// Whether that store may have the shard, and no person gave it up.
    fn may_have(&self, row: &ShardRow, copy: CopyId) -> bool {
        let namespace = self.namespace(row.namespace);
        let is_allowed = |site| namespace.is_none_or(|it| it.settings.allows_site(site));
        let node = self
            .node(copy.node)
            .filter(|node| node.state != NodeState::Removed);
        node.is_some_and(|node| row.names(copy) || is_allowed(&node.site)) && !self.is_lost(copy)
    }

    fn shown(
        &self,
        shard: ShardId,
        epoch: Epoch,
        row: &ShardRow,
        action: RecoveryAction,
        found: &FoundShard,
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
            best: found.best.map(|(copy, last)| (copy.node, last)),
            copies: found
                .copies
                .iter()
                .map(|(c, held)| shown(&(*c, *held)))
                .collect(),
        }
    }
}

pub(super) fn shown((copy, held): &(CopyId, HeldCopy)) -> CopyFound {
    CopyFound {
        node: copy.node,
        promise: held.promise,
        last: held.last,
        complete: held.complete,
        orphans: held.orphans,
    }
}

impl<'a> FoundShard<'a> {
    fn new(
        found: &'a Inventories<'a>,
        nodes: &BTreeSet<NodeId>,
        copies: Vec<(CopyId, HeldCopy)>,
        row: &ShardRow,
        first: Epoch,
    ) -> FoundShard<'a> {
        let known = copies.iter().filter(|(copy, _)| nodes.contains(&copy.node));
        let known: BTreeMap<CopyId, HeldCopy> = known.copied().collect();
        let may_go = known.iter().filter(|(copy, held)| {
            let runs = found.stores[&copy.node].process.is_some();
            runs && held.last.epoch <= row.epoch && !row.full_copies().any(|full| full == **copy)
        });
        let may_go: BTreeSet<CopyId> = may_go.map(|(copy, _)| *copy).collect();
        let stays = |copy: &CopyId| !may_go.contains(copy);
        let whole = known.iter().filter(|(_, held)| held.is_whole());
        let whole = whole.filter(|(copy, _)| stays(copy) || row.is_in_sync());
        let was_primary = |copy: CopyId| row.primary.map(ProcessId::copy) == Some(copy);
        let best = whole.max_by_key(|(copy, held)| {
            (held.last, stays(copy), held.complete, was_primary(**copy))
        });
        let has_contents = |copy| known.get(&copy).is_some_and(HeldCopy::is_whole);
        let has_candidate = row.candidates().any(has_contents);
        FoundShard {
            has_candidate: has_candidate && row.forcing().is_none(),
            found,
            any_store: None,
            next_minimum: None,
            last: copies
                .iter()
                .map(|(_, held)| held.last.epoch)
                .max()
                .unwrap_or_default(),
            promised: copies
                .iter()
                .map(|(_, held)| held.promise)
                .max()
                .unwrap_or_default(),
            first,
            best: best.map(|(copy, held)| (*copy, held.last)),
            copies: known,
            may_go,
        }
    }

    /// The copies that can be counted on.
    fn staying(&self) -> impl Iterator<Item = (&CopyId, &HeldCopy)> {
        let copies = self.copies.iter();
        copies.filter(|(copy, _)| !self.may_go.contains(copy))
    }

    /// One cut for all failovers that the copies show and the row does not.
    fn open_forgotten_cuts(&self, row: &mut ShardRow, lost: &BTreeSet<CopyId>) {
        let known = match row.epoch {
            Epoch::ZERO => self.first,
            epoch => epoch,
        };
        if self.last <= known || self.best.is_none() {
            return;
        }
        let held = self.copies.iter().filter(|(_, held)| held.present);
        let stores = row.copies().chain(held.map(|(copy, _)| *copy));
        let stores = stores.filter(|copy| !lost.contains(copy)).collect();
        row.open_cut(self.last, LogPosition::ZERO, stores);
    }

    /// One cut for the stores that have orphans or may get some, unless another tells of that. The row has the epoch by now from which it goes on.
    fn list_who_may_have_more(&self, row: &mut ShardRow, lost: &BTreeSet<CopyId>) {
        let may_part = |copy: CopyId, last: LogPosition| {
            let is_old = last > LogPosition::ZERO && last.epoch < row.epoch;
            let mut cuts = row.open_cuts.iter();
            let is_told = cuts.any(|it| it.cut == LogPosition::ZERO && it.stores.contains(&copy));
            is_old && !is_told && row.full_copies().any(|full| full == copy)
        };
        let held = self.copies.iter().filter(|(copy, held)| {
            (held.orphans > 0 && !row.cut_lists(**copy)) || may_part(**copy, held.last)
        });
        let stores = held.map(|(copy, _)| *copy);
        let stores = stores.filter(|copy| !lost.contains(copy)).collect();
        row.open_cut(row.epoch, LogPosition::ZERO, stores);
    }

    fn go_on(&self, row: &mut ShardRow) -> RecoveryAction {
        let running = row.primary.filter(|primary| self.may_act(*primary, row));
        let runs = running.is_some() && self.last <= row.epoch;
        let speaks = running.is_some_and(|process| self.found.has_store(process.copy()));
        // Nobody could fill them, and no person could choose one that joins and has nothing.
        let is_all_empty = !speaks && self.best.is_none();
        if runs && !is_all_empty {
            self.let_the_empty_join(row);
        }
        let begun = row.begun.is_some() || self.promised > row.epoch;
        if runs && speaks && self.found.all && !begun {
            return RecoveryAction::Stays;
        }
        if row.epoch == Epoch::ZERO && !self.take_as_placed(row) {
            if self.found.strict && !self.found.all {
                row.forced = Some(Epoch::ZERO);
            }
            return RecoveryAction::Placement;
        }
        let mut action = RecoveryAction::Failover;
        if !runs {
            // Whoever was primary of the newest epoch ended, and so did its leases.
            row.witnesses.clear();
            self.name_who_has_most(row);
            if row.is_in_sync() && !self.choose_members(row) {
                action = RecoveryAction::Person;
            }
        } else if row.is_in_sync() {
            // It may be cut off and follow old tables, while others committed without it.
            if !self.is_certain(row) {
                action = RecoveryAction::Person;
            }
            self.drop_silent_members(row);
        }
        self.begin_failover(row, action);
        let is_here = |copy| self.found.has_store(copy);
        let mut witnesses = row.witnesses.iter().copied();
        let lease_ends = speaks || row.witnesses.is_empty() || witnesses.any(is_here);
        // The row needs no choice then: a candidate or a witness that comes back ends the failover.
        match lease_ends && row.promotable().any(is_here) {
            true => action,
            false => RecoveryAction::Person,
        }
    }

    /// Also on a machine that was replaced: it cannot stay, but its witnesses may still give it a lease. For that it needs all of them.
    fn may_act(&self, primary: ProcessId, row: &ShardRow) -> bool {
        let found = self.found;
        let is_witnessed =
            !row.witnesses.is_empty() && row.witnesses.iter().all(|copy| found.may_run(*copy));
        found.answers.iter().any(|it| it.process == Some(primary))
            || (is_witnessed && found.may_run_unasked(primary.copy()))
    }

    fn let_the_empty_join(&self, row: &mut ShardRow) {
        for (copy, held) in &self.copies {
            if row.is_secondary(*copy) && !held.is_whole() {
                let marked = row.mark_joining(*copy, false);
                marked.expect("a secondary may join anew");
            }
        }
    }

    /// Beside a primary that runs. They may have left the set since, or have deleted their copies, and would be promoted with what is left.
    fn drop_silent_members(&self, row: &mut ShardRow) {
        let primary = row.primary.map(ProcessId::copy);
        let stays = |copy: &CopyId| self.found.has_store(*copy) || primary == Some(*copy);
        row.in_sync.retain(stays);
        row.eligible.retain(stays);
    }

    /// A shard that the tables do not show as placed, though it may be. False: it certainly is not, or there is no node.
    fn take_as_placed(&self, row: &mut ShardRow) -> bool {
        let untouched = self.copies.is_empty() && self.found.all;
        let Some(copy) = self.somebody(row).or(self.any_store).filter(|_| !untouched) else {
            return false;
        };
        lead(row, copy);
        // Later epochs of its copies are failovers that the row has forgotten, like those of any old row.
        row.epoch = self.first;
        row.forced = row.forced.map(|_| self.first);
        true
    }

    /// Who has most, or else a store that answered and may have the shard, of the row if there is one.
    fn somebody(&self, row: &ShardRow) -> Option<CopyId> {
        let best = self.best.map(|(copy, _)| copy);
        let named = || row.copies().find(|copy| self.found.has_store(*copy));
        let any = self.any_store.filter(|copy| self.found.has_store(*copy));
        best.or_else(named).or(any)
    }

    /// The row may be older than the copies: they show who followed the last primary, and who went away since.
    fn name_who_has_most(&self, row: &mut ShardRow) {
        if self.last > row.epoch {
            row.epoch = self.last;
            // What its copies undo of earlier epochs may have been acknowledged, if one of those was begun by force.
            row.forced = Some(row.epoch);
        }
        let Some((best, _)) = self.best else { return };
        lead(row, best);
        let whole = |held: &&HeldCopy| held.is_whole();
        let logs = self.staying().map(|(_, held)| held).filter(whole);
        let base = logs.map(|held| held.base).max().unwrap_or_default();
        // With less, others could not undo what they have beyond it.
        let full = |copy: &CopyId| {
            let held = self.copies.get(copy).filter(whole);
            held.filter(|held| held.last >= base)
        };
        for (copy, _) in self.staying() {
            if full(copy).is_some_and(|held| held.last.epoch == self.last) {
                complete(row, *copy);
            }
        }
        let behind = |copy: &CopyId| self.found.has_store(*copy) && full(copy).is_none();
        let (behind, rest) = row.secondaries.iter().partition(|copy| behind(copy));
        row.joining.extend(behind);
        row.secondaries = rest;
    }

    /// The members of the in-sync set are those that have most. False: a whole set may be among the copies that are missing.
    fn choose_members(&self, row: &mut ShardRow) -> bool {
        let certain = self.is_certain(row);
        // Where nobody has anything, nothing was committed.
        if self.best.is_none()
            && let Some(copy) = self.somebody(row)
        {
            lead(row, copy);
        }
        row.eligible.clear();
        row.in_sync = row.primary.map(ProcessId::copy).into_iter().collect();
        let most = self.best.map(|(_, last)| last).filter(|_| certain);
        for (copy, held) in self.staying() {
            if held.is_whole() && Some(held.last) == most {
                complete(row, *copy);
                row.in_sync.insert(*copy);
            }
        }
        certain
    }

    /// Whether so few stores are missing that one of any set that committed something has answered. Where nobody remembers the newest
    /// tables, the minimum may have been lowered since, and a single copy may have committed alone. And what was committed before the row's
    /// time only its candidates have for sure.
    fn is_certain(&self, row: &ShardRow) -> bool {
        let least = row.min_in_sync.min(self.next_minimum);
        let least = least.filter(|_| self.row_counts()).unwrap_or(1);
        self.silent(row) < least as usize
    }

    /// Whether the row tells with how few a set may have committed.
    fn row_counts(&self) -> bool {
        self.found.current && self.has_candidate
    }

    /// The stores that are missing, and those of the row that do not speak. Any may have entered the set: those that answer may have been
    /// cut off, also if they run. So may two of one node: a member that was replaced stays one as long as it follows its primary.
    fn silent(&self, row: &ShardRow) -> usize {
        let missing = &self.found.missing;
        let is_other = |copy: &CopyId| !self.found.has_store(*copy) && !missing.contains(copy);
        missing.len() + row.copies().filter(is_other).count()
    }

    fn begin_failover(&self, row: &mut ShardRow, action: RecoveryAction) {
        let begun = row.begun.map_or(Epoch::ZERO, |begun| begun.epoch);
        let highest = row.epoch.max(self.promised).max(self.last).max(begun);
        let preferred = self.best.map(|(copy, _)| copy);
        let chosen = row.primary.map(ProcessId::copy);
        let may_go = |(best, _): &(CopyId, _)| chosen == Some(*best) && self.may_go.contains(best);
        let least = match action {
            RecoveryAction::Person => Some(FOR_A_PERSON),
            _ => self.best.filter(may_go).map(|(_, last)| last),
        };
        // What an earlier recovery missed may have been replaced since. No table names it any more, but it may be taken back.
        let is_sure = self.found.all && least.is_none() && !row.is_uncertain();
        row.begun = Some(Begun {
            epoch: self.found.epoch_after(highest),
            preferred,
            forced: chosen.zip(least).map(|(copy, least)| Forced {
                copy,
                least,
                stopped: None,
            }),
            uncertain: self.found.strict && row.is_in_sync() && !is_sure,
        });
    }
}

/// Names a copy in the primary's place, as of a process that never was: nobody acts by the row.
fn lead(row: &mut ShardRow, copy: CopyId) {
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

fn complete(row: &mut ShardRow, copy: CopyId) {
    row.joining.remove(&copy);
    row.leaving.remove(&copy);
    if !row.names(copy) {
        row.secondaries.push(copy);
    }
}
