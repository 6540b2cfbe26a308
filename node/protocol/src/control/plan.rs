//! What each shard needs next: its first place, its number of copies, its closed cuts. One change of a row at a time.
//!
//! At most 16 copies join at a node at a time. Damaged copies of a shard are rebuilt one after the other.

use super::leader::Leader;
use super::message::{Condition, CopyReport};
use super::shards::ShardActivity;
use super::turn::Turn;
use crate::features::Feature;
use crate::tables::{NodeState, RowOp, ShardRow};
use crate::time::Instant;
use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use understudy_proto::ids::{CopyId, Epoch, NodeId, ProcessId, ShardId};

/// With this many unreachable replacements a shard gets no further one: the fault is probably at its primary.
const UNREACHABLE_JOINS_MAX: usize = 3;

/// Shards to be looked at.
#[derive(Debug, Default)]
pub(super) struct Dirty {
    shards: BTreeSet<ShardId>,
    /// The last one that was looked at, so that all get their turn.
    cursor: ShardId,
}

impl Dirty {
    pub(super) fn insert(&mut self, shard: ShardId) {
        self.shards.insert(shard);
    }

    pub(super) fn extend(&mut self, shards: impl Iterator<Item = ShardId>) {
        self.shards.extend(shards);
    }

    fn next(&mut self) -> Option<ShardId> {
        let mut rest = self.shards.range((Excluded(self.cursor), Unbounded));
        let next = *rest.next().or(self.shards.first())?;
        self.cursor = next;
        self.shards.take(&next)
    }
}

/// How much a copy counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CopyState {
    Here,
    /// Its node is down, not yet for long.
    Away,
    /// Its node is down for long, or has another store now.
    Gone,
    /// Its node drains, or its site may not hold the namespace any more.
    Unwanted,
}

impl Leader {
    pub(super) fn plan_dirty(&mut self, turn: &mut Turn) {
        for _ in 0..turn.settings.plans_per_step {
            let Some(shard) = self.dirty.next() else {
                return;
            };
            self.plan(turn, shard);
        }
    }

    fn plan(&mut self, turn: &mut Turn, shard: ShardId) {
        let Some(row) = turn.tables.shard(shard) else {
            self.let_deleted_shards_go(turn, shard);
            return;
        };
        if self.is_latched(shard) {
            self.drive_failover(turn, shard);
            self.name_what_is_left(turn, shard, row);
            return;
        }
        if self.is_pending(turn, shard, row) {
            return;
        }
        self.settle(shard);
        self.let_strays_go(turn, shard, row);
        if let Some(op) = self.next_change(turn, shard, row) {
            self.change(turn, shard, row, op);
        } else {
            self.plan_hand_over(turn, shard);
        }
    }

    fn next_change(&mut self, turn: &Turn, shard: ShardId, row: &ShardRow) -> Option<RowOp> {
        if row.epoch == Epoch::ZERO {
            return self.first_place(turn, shard, row);
        }
        self.take_in_stray(turn, shard, row)
            .or_else(|| self.close_cut(shard, row))
            .or_else(|| self.finish_leaving(turn, shard, row))
            .or_else(|| remove_lost(turn, row))
            .or_else(|| self.give_up_damaged(turn, shard, row))
            .or_else(|| self.drop_lost_witness(turn, shard, row))
            .or_else(|| self.fill(turn, shard, row))
            .or_else(|| self.shed(turn, shard, row))
            .map(|op| release_witness(row, op))
    }

    /// A witness whose node is down keeps the primary from that lease. While none is heard all stay: whichever comes back
    /// first can then say that the lease is over. That another one is not down yet is not enough: it may have failed a moment later, or
    /// before this leader was elected. Nor is it that its node is heard: a copy that cannot be opened tells nothing, and promises nothing.
    fn drop_lost_witness(&self, turn: &Turn, shard: ShardId, row: &ShardRow) -> Option<RowOp> {
        let lost = |copy: &&CopyId| {
            let copy_state = self.copy_state(turn, row, **copy);
            matches!(copy_state, CopyState::Away | CopyState::Gone)
        };
        let is_open = |copy: &CopyId| self.nodes.report(shard, *copy).is_some();
        let stays = |copy: &CopyId| !lost(&copy) && self.is_heard(turn, *copy) && is_open(copy);
        let others = row.witnesses.iter().any(stays);
        let copy = *row.witnesses.iter().find(lost).filter(|_| others)?;
        Some(RowOp::DropWitness { copy })
    }

    /// The reports about that shard by copies that its row does not name.
    fn strays(&self, shard: ShardId, row: &ShardRow) -> Vec<(CopyId, CopyReport)> {
        let reports = self.nodes.statuses();
        let reports = reports.filter_map(|h| Some((h.process().copy(), *h.report(shard)?)));
        reports.filter(|(copy, _)| !row.names(*copy)).collect()
    }

    /// An old copy is better than none: it stays until those in its place are complete. But not where there is no room, or two shards
    /// could wait for each other's.
    fn let_strays_go(&mut self, turn: &Turn, shard: ShardId, row: &ShardRow) {
        let is_whole = self.has_all_copies(turn, row);
        for (copy, report) in self.strays(shard, row) {
            if let Some(status) = self.nodes.status_mut(copy.node) {
                let spared = is_whole || status.condition() == Condition::StoreUnwell;
                let goes = spared && has_given_all(&report, row, copy);
                status.may_delete(shard, goes.then_some(turn.tables.revision()));
            }
        }
        for copy in row.copies() {
            if let Some(status) = self.nodes.status_mut(copy.node)
                && status.process().copy() == copy
            {
                status.may_delete(shard, None);
            }
        }
    }

    /// Whether it has as many complete copies as it should, though one may be away for a moment.
    fn has_all_copies(&self, turn: &Turn, row: &ShardRow) -> bool {
        let namespace = turn.tables.namespace(row.namespace);
        let wanted = namespace.map_or(0, |it| it.settings.copies as usize);
        let stays = |copy: &CopyId| self.copy_state(turn, row, *copy) != CopyState::Gone;
        row.full_copies().filter(stays).count() >= wanted
    }

    fn let_deleted_shards_go(&mut self, turn: &Turn, shard: ShardId) {
        if !turn.tables.shard_is_deleted(shard) {
            return;
        }
        for status in self.nodes.statuses_mut() {
            status.may_delete(shard, Some(turn.tables.revision()));
        }
    }

    /// A copy that the row no longer names first follows and gives its orphans.
    fn take_in_stray(&self, turn: &Turn, shard: ShardId, row: &ShardRow) -> Option<RowOp> {
        let mut strays = self.strays(shard, row).into_iter();
        let (copy, _) = strays.find(|(copy, report)| {
            !has_given_all(report, row, *copy)
                && turn.tables.process_of(*copy).is_some()
                && self.copy_state(turn, row, *copy) != CopyState::Gone
        })?;
        let leaving = true;
        Some(RowOp::AddJoining { copy, leaving })
    }

    /// No complete copy is up, and none may ever be again. Those that had to make room may still be there: once the row names them, a person can
    /// choose one. They may have much more than the copies that join.
    fn name_what_is_left(&mut self, turn: &mut Turn, shard: ShardId, row: &ShardRow) {
        let is_up = row.full_copies().any(|copy| self.is_reachable(turn, copy));
        if is_up || !turn.tables.may_use(Feature::StrictTables) {
            return;
        }
        let mut strays = self.strays(shard, row).into_iter().map(|(copy, _)| copy);
        let is_here = |copy: &CopyId| self.is_reachable(turn, *copy);
        if let Some(copy) = strays.find(is_here) {
            if let Some(status) = self.nodes.status_mut(copy.node) {
                status.may_delete(shard, None);
            }
            let leaving = true;
            self.change(turn, shard, row, RowOp::AddJoining { copy, leaving });
        }
    }

    fn close_cut(&self, shard: ShardId, row: &ShardRow) -> Option<RowOp> {
        for cut in &row.open_cuts {
            for copy in &cut.stores {
                let report = self.nodes.report(shard, *copy);
                let back = report.is_some_and(|r| r.followed >= cut.new_epoch && r.orphans == 0);
                if back {
                    let followed = report.map_or(cut.new_epoch, |r| r.followed);
                    let followed = followed.max(cut.new_epoch).min(row.epoch);
                    let copy = *copy;
                    return Some(RowOp::CloseCuts { copy, followed });
                }
            }
        }
        None
    }

    fn finish_leaving(&self, turn: &Turn, shard: ShardId, row: &ShardRow) -> Option<RowOp> {
        let done = |copy: &&CopyId| {
            let report = self.nodes.report(shard, **copy);
            let given = report.is_some_and(|r| has_given_all(r, row, **copy));
            // The last witness goes at the primary's request; it makes one for whoever is no secondary.
            (given || self.copy_state(turn, row, **copy) == CopyState::Gone)
                && !row.is_bound(**copy)
        };
        let copy = *row.leaving.iter().find(done)?;
        Some(RowOp::Remove { copy })
    }

    /// A copy that its node could not go on with begins anew: one at a time, only beside a primary that is sound, and never one
    /// that may have what nobody else has. One that an in-sync set needs stays, unless it left the set, and stays out: it breaks
    /// whenever it follows, so nothing will commit with it. A primary that fell silent may be gone, whatever it reported last, and
    /// then the damaged copy may be the only one that can take over.
    fn give_up_damaged(&self, turn: &Turn, shard: ShardId, row: &ShardRow) -> Option<RowOp> {
        let report = |copy: CopyId| self.nodes.report(shard, copy);
        let damaged = |copy: &CopyId| {
            let here = self.copy_state(turn, row, *copy) == CopyState::Here;
            here && report(*copy).is_some_and(|r| r.damaged)
        };
        let primary = report(row.primary?.copy())?;
        // in_sync: it follows its epoch only once the start is committed, which may wait for this very copy.
        let has_begun =
            primary.followed == row.epoch || (row.is_in_sync() && primary.last.epoch == row.epoch);
        let is_sound = !primary.damaged && self.is_heard(turn, row.primary?.copy());
        let may = is_sound && has_begun && !row.joining.iter().any(&damaged);
        let given = |copy: &CopyId| {
            let report = report(*copy);
            report.is_some_and(|report| has_given_all(report, row, *copy))
        };
        let mut secondaries = row.secondaries.iter().copied().filter(|_| may);
        let stays_out = |copy| row.eligible.contains(&copy) && self.stands_still(turn, shard);
        let free = |copy| row.can_spare(copy) || stays_out(copy);
        let copy = secondaries.find(|c| damaged(c) && given(c) && free(*c))?;
        Some(RowOp::MarkJoining { copy })
    }

    /// Restores the number of copies.
    fn fill(&mut self, turn: &Turn, shard: ShardId, row: &ShardRow) -> Option<RowOp> {
        let wanted = turn.tables.namespace(row.namespace)?.settings.copies as usize;
        let counts = |c: &CopyId| {
            let copy_state = self.copy_state(turn, row, *c);
            !row.leaving.contains(c)
                && matches!(copy_state, CopyState::Here | CopyState::Away)
                && !self.is_to_be_replaced(shard, row, *c)
        };
        if row.copies().filter(counts).count() >= wanted {
            self.shards.change(shard, |it| it.short_since = None);
            return None;
        }
        self.note_short(shard, turn.now);
        let joins = row.joining.difference(&row.leaving);
        let unreachable = joins.filter(|copy| self.broken_link(row, **copy).is_some());
        if unreachable.count() >= UNREACHABLE_JOINS_MAX {
            return None;
        }
        let copy = self.place_for_one_more(turn, row);
        let copy = copy.or_else(|| self.one_that_may_stay(turn, row))?;
        let leaving = false;
        Some(RowOp::AddJoining { copy, leaving })
    }

    /// Who only gives its orphans still is a copy. Without it an in_sync shard might have too few members to commit them, and
    /// then it would never have given them.
    fn one_that_may_stay(&self, turn: &Turn, row: &ShardRow) -> Option<CopyId> {
        let here = |copy: &&CopyId| self.copy_state(turn, row, **copy) == CopyState::Here;
        row.leaving.iter().find(here).copied()
    }

    /// Takes away what is too much, once enough full copies are here.
    fn shed(&self, turn: &Turn, shard: ShardId, row: &ShardRow) -> Option<RowOp> {
        let wanted = turn.tables.namespace(row.namespace)?.settings.copies as usize;
        // A copy that the primary does not reach takes no other copy's place, and is the first to go.
        let copy_state = |c: CopyId| match self.copy_state(turn, row, c) {
            CopyState::Here if self.broken_link(row, c).is_some() => CopyState::Unwanted,
            state => state,
        };
        let joins = || row.joining.difference(&row.leaving).copied();
        let free = |c: &CopyId| copy_state(*c) == CopyState::Gone && !row.is_bound(*c);
        if let Some(copy) = joins().find(free) {
            return Some(RowOp::Remove { copy });
        }
        // In an in_sync shard one that is not a member yet takes nobody's place.
        let counts = |c: &CopyId| !row.is_in_sync() || row.in_sync.contains(c);
        let here = row.full_copies().filter(counts);
        let here = here.filter(|c| copy_state(*c) == CopyState::Here).count();
        if here < wanted {
            return None;
        }
        let mut secondaries = row.secondaries.iter().copied();
        if let Some(copy) = secondaries
            .clone()
            .find(|c| copy_state(*c) == CopyState::Gone)
        {
            return Some(RowOp::Remove { copy });
        }
        if let Some(copy) = joins().find(|copy| !self.is_awaited(turn, shard, *copy)) {
            return Some(RowOp::MarkLeaving { copy });
        }
        if let Some(copy) = secondaries.find(|c| copy_state(*c) == CopyState::Unwanted) {
            return Some(RowOp::MarkLeaving { copy });
        }
        if here == wanted {
            return None;
        }
        let present = row.secondaries.iter().copied();
        let present = present.filter(|c| copy_state(*c) == CopyState::Here);
        // The site with the most of its copies first, of those the least preferred, then the fullest node.
        let site = |c: &CopyId| turn.tables.node(c.node).map(|node| node.site.as_str());
        let in_site = |c: &CopyId| row.full_copies().filter(|o| site(o) == site(c)).count();
        let settings = &turn.tables.namespace(row.namespace)?.settings;
        let rank = |c: &CopyId| site(c).map(|site| settings.site_rank(site));
        let full = |c: &CopyId| turn.tables.node(c.node).map(|node| self.fullness(node));
        let copy = present.max_by_key(|c| (in_site(c), rank(c), full(c)))?;
        Some(RowOp::MarkLeaving { copy })
    }

    fn copy_state(&self, turn: &Turn, row: &ShardRow, copy: CopyId) -> CopyState {
        let Some(node) = turn.tables.node(copy.node) else {
            return CopyState::Gone;
        };
        let replaced = node.store != copy.store || turn.tables.is_lost(copy);
        if replaced || node.state == NodeState::Removed {
            return CopyState::Gone;
        }
        let away = self.nodes.away_since(copy.node);
        if away.is_some() && self.is_given_up(turn, copy.node) {
            return CopyState::Gone;
        }
        let namespace = turn.tables.namespace(row.namespace);
        if node.drain || namespace.is_some_and(|n| !n.settings.allows_site(&node.site)) {
            return CopyState::Unwanted;
        }
        // What cannot write follows nobody.
        match away {
            Some(_) => CopyState::Away,
            None => CopyState::Here,
        }
    }

    /// Whether this leader heard the copy's process, and does not suspect it. It goes by the node's row and not by the time: when
    /// that row changes, and at a process's first reports, its shards are looked at again.
    fn is_heard(&self, turn: &Turn, copy: CopyId) -> bool {
        let status = self.nodes.status(copy.node);
        let state = turn.tables.node(copy.node).map(|node| node.state);
        status.is_some_and(|status| status.process().copy() == copy)
            && matches!(state, Some(NodeState::Up | NodeState::Draining))
    }

    /// Since when the shard is known to lack a copy or a place.
    pub(super) fn note_short(&mut self, shard: ShardId, now: Instant) -> Instant {
        let note = |it: &mut ShardActivity| *it.short_since.get_or_insert(now);
        self.shards.change(shard, note)
    }

    /// Primaries of the node, also planned ones, weighted by its capacity; `but` are not counted.
    pub(super) fn load(&self, tables: &crate::tables::Tables, node: NodeId, but: usize) -> usize {
        let count = self.index.primaries_at(node) + self.shards.primaries_planned_at(node);
        let capacity = tables.node(node).map_or(1, |n| n.capacity.max(1)) as usize;
        count.saturating_sub(but) * 1_024 / capacity
    }
}

/// A store that a person declared lost has no role any more, whether it lives or not: who is asked for it is asked in vain.
fn remove_lost(turn: &Turn, row: &ShardRow) -> Option<RowOp> {
    let others = row.secondaries.iter().chain(&row.joining).copied();
    let mut lost = others.filter(|copy| turn.tables.is_lost(*copy));
    // The last witness leaves at the primary's request.
    let copy = lost.find(|copy| !(row.is_bound(*copy) && row.leaving.contains(copy)))?;
    Some(RowOp::Remove { copy })
}

/// A witness leaves the set before it leaves the row; the last one first stops being a secondary, whereupon the primary asks
/// to let it go.
fn release_witness(row: &ShardRow, op: RowOp) -> RowOp {
    match op {
        RowOp::Remove { copy } if row.is_bound(copy) => RowOp::MarkLeaving { copy },
        RowOp::Remove { copy } if row.witnesses.contains(&copy) => RowOp::DropWitness { copy },
        op => op,
    }
}

/// Whether a copy followed the present primary and has nothing that nobody else has. A recovery may leave a shard to be placed that has
/// copies. These have followed nobody.
fn has_given_all(report: &CopyReport, row: &ShardRow, copy: CopyId) -> bool {
    let has_followed = row.primary.is_some() && report.followed == row.epoch;
    report.orphans == 0 && has_followed && !row.cut_lists(copy)
}

/// The process that a first placement makes primary, and the other copies.
pub(super) struct FirstPlace {
    pub(super) primary: ProcessId,
    pub(super) secondaries: Vec<CopyId>,
}
