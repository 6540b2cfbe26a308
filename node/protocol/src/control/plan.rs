//! Plans each shard's next change: its first placement, adding and removing replicas, and closing open cuts. Each
//! shard's row gets one change at a time.
//!
//! A *leaving* replica is to be removed once it has submitted its orphans. An *unassigned* replica exists on a node,
//! but the shard's row does not name it. A shard is *latched* while its failover is in progress.
//!
//! `place_extra_replica` chooses the node for a new replica, and limits how many replicas join one node at a time. A
//! shard's damaged replicas are rebuilt one at a time.

use super::leader::Leader;
use super::load::Role;
use super::message::{Condition, ReplicaReport};
use super::shards::ShardActivity;
use super::step_context::StepContext;
use crate::features::Feature;
use crate::tables::sites::Spread;
use crate::tables::{NodeState, RowOp, ShardRow};
use crate::time::Instant;
use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use understudy_proto::ids::{Epoch, ProcessId, ReplicaId, ShardId};

/// With this many unreachable replacements a shard gets no further one: the fault is probably at its primary.
const UNREACHABLE_JOINS_MAX: usize = 3;

/// The shards that need planning.
#[derive(Debug, Default)]
pub(super) struct Dirty {
    shards: BTreeSet<ShardId>,
    /// The last planned shard, for round-robin order.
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

/// A replica's availability, for planning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReplicaState {
    Available,
    /// The node is down or cannot write, but not yet for long.
    Unavailable,
    /// The node has been unavailable for too long, was removed, or no longer has this store.
    Gone,
    /// The node is draining, or its site is no longer allowed for the namespace.
    Unwanted,
}

impl Leader {
    pub(super) fn plan_dirty(&mut self, ctx: &mut StepContext) {
        for _ in 0..ctx.settings.plans_per_step {
            let Some(shard) = self.dirty.next() else {
                return;
            };
            self.plan(ctx, shard);
        }
    }

    fn plan(&mut self, ctx: &mut StepContext, shard: ShardId) {
        let Some(row) = ctx.tables.shard(shard) else {
            self.release_deleted_shard(ctx, shard);
            return;
        };
        if self.is_latched(shard) {
            self.drive_failover(ctx, shard);
            self.add_fallback_replica(ctx, shard, row);
            return;
        }
        if self.is_pending(ctx, shard, row) {
            return;
        }
        self.clear_proposal(shard);
        self.release_unassigned(ctx, shard, row);
        match self.next_change(ctx, shard, row) {
            Some(RowOp::MarkLeaving { copy }) if is_primary(row, copy) => {
                let is_due = self.moves.may_hand_over(shard, ctx.now);
                self.plan_hand_over(ctx, shard, is_due);
            }
            Some(op) => self.propose_change(ctx, shard, row, op),
            None => self.plan_hand_over(ctx, shard, false),
        }
    }

    fn next_change(&mut self, ctx: &StepContext, shard: ShardId, row: &ShardRow) -> Option<RowOp> {
        if row.epoch == Epoch::ZERO {
            return self.first_placement(ctx, shard, row);
        }
        self.readmit_unassigned(ctx, shard, row)
            .or_else(|| self.close_cut(shard, row))
            .or_else(|| self.finish_leaving(ctx, shard, row))
            .or_else(|| remove_lost(ctx, row))
            .or_else(|| self.rebuild_damaged(ctx, shard, row))
            .or_else(|| self.drop_lost_witness(ctx, shard, row))
            .or_else(|| self.add_missing(ctx, shard, row))
            .or_else(|| self.remove_surplus(ctx, shard, row))
            .map(|op| release_witness(row, op))
    }

    /// Drops a witness whose node is down, because it prevents the primary from getting the witness lease.
    ///
    /// Another witness must have opened its replica from disk and reported it to this leader. Otherwise all witnesses
    /// are kept: a failover must seal a witness to end the primary's witness lease, and can then use whichever returns
    /// first. It is not enough that another witness is not marked down: it may have failed a moment later, or before
    /// this leader was elected. Heartbeats from its node are not enough either, because a replica that cannot be opened
    /// can neither report nor promise.
    fn drop_lost_witness(
        &self,
        ctx: &StepContext,
        shard: ShardId,
        row: &ShardRow,
    ) -> Option<RowOp> {
        let lost = |replica: &&ReplicaId| {
            let replica_state = self.replica_state(ctx, row, **replica);
            matches!(
                replica_state,
                ReplicaState::Unavailable | ReplicaState::Gone
            )
        };
        let is_open = |replica: &ReplicaId| self.nodes.report(shard, *replica).is_some();
        let stays = |replica: &ReplicaId| {
            !lost(&replica) && self.is_alive(ctx, *replica) && is_open(replica)
        };
        let other_stays = row.witnesses.iter().any(stays);
        let replica = *row.witnesses.iter().find(lost).filter(|_| other_stays)?;
        Some(RowOp::DropWitness { copy: replica })
    }

    /// Returns the reports of the shard's unassigned replicas.
    fn unassigned(&self, shard: ShardId, row: &ShardRow) -> Vec<(ReplicaId, ReplicaReport)> {
        let reports = self.nodes.statuses();
        let reports = reports.filter_map(|h| Some((h.process().copy(), *h.report(shard)?)));
        reports
            .filter(|(replica, _)| !row.has_replica(*replica))
            .collect()
    }

    /// Releases unassigned replicas for deletion by their nodes. An old replica is better than none, so it is kept
    /// until its replacements are complete. On a full or damaged store (`StoreUnwell`) it is not kept, or two shards
    /// could wait for each other's space.
    fn release_unassigned(&mut self, ctx: &StepContext, shard: ShardId, row: &ShardRow) {
        let is_complete = self.has_all_replicas(ctx, row);
        for (replica, report) in self.unassigned(shard, row) {
            if let Some(status) = self.nodes.status_mut(replica.node) {
                let expendable = is_complete || status.condition() == Condition::StoreUnwell;
                let deletable = expendable && is_reconciled(&report, row, replica);
                status.set_deletable(shard, deletable.then_some(ctx.tables.revision()));
            }
        }
        for replica in row.copies() {
            if let Some(status) = self.nodes.status_mut(replica.node)
                && status.process().copy() == replica
            {
                status.set_deletable(shard, None);
            }
        }
    }

    /// Returns whether the shard has enough complete replicas, counting those that are briefly unavailable.
    fn has_all_replicas(&self, ctx: &StepContext, row: &ShardRow) -> bool {
        let namespace = ctx.tables.namespace(row.namespace);
        let required = namespace.map_or(0, |it| it.settings.copies as usize);
        let stays =
            |replica: &ReplicaId| self.replica_state(ctx, row, *replica) != ReplicaState::Gone;
        row.complete_replicas().filter(stays).count() >= required
    }

    fn release_deleted_shard(&mut self, ctx: &StepContext, shard: ShardId) {
        if !ctx.tables.shard_is_deleted(shard) {
            return;
        }
        for status in self.nodes.statuses_mut() {
            status.set_deletable(shard, Some(ctx.tables.revision()));
        }
    }

    /// Adds an unassigned replica to the row as leaving, so that it follows the primary and submits its orphans before
    /// it is deleted.
    fn readmit_unassigned(
        &self,
        ctx: &StepContext,
        shard: ShardId,
        row: &ShardRow,
    ) -> Option<RowOp> {
        let mut unassigned = self.unassigned(shard, row).into_iter();
        let (replica, _) = unassigned.find(|(replica, report)| {
            !is_reconciled(report, row, *replica)
                && ctx.tables.process_of(*replica).is_some()
                && self.replica_state(ctx, row, *replica) != ReplicaState::Gone
        })?;
        let leaving = true;
        Some(RowOp::AddJoining {
            copy: replica,
            leaving,
        })
    }

    /// Adds an unassigned replica to the row if no complete replica is up, so that the operator can promote it. The
    /// complete ones may never return, and a replica that was moved away may have much more data than the joining ones.
    fn add_fallback_replica(&mut self, ctx: &mut StepContext, shard: ShardId, row: &ShardRow) {
        let is_up = row
            .complete_replicas()
            .any(|replica| self.is_reachable(ctx, replica));
        // This change needs the cluster's feature level to include `StrictTables`, with which the tables reject late
        // commands.
        if is_up || !ctx.tables.may_use(Feature::StrictTables) {
            return;
        }
        let mut unassigned = self
            .unassigned(shard, row)
            .into_iter()
            .map(|(replica, _)| replica);
        let reachable = |replica: &ReplicaId| self.is_reachable(ctx, *replica);
        if let Some(replica) = unassigned.find(reachable) {
            if let Some(status) = self.nodes.status_mut(replica.node) {
                status.set_deletable(shard, None);
            }
            let leaving = true;
            self.propose_change(
                ctx,
                shard,
                row,
                RowOp::AddJoining {
                    copy: replica,
                    leaving,
                },
            );
        }
    }

    fn close_cut(&self, shard: ShardId, row: &ShardRow) -> Option<RowOp> {
        for cut in &row.open_cuts {
            for copy in &cut.stores {
                let report = self.nodes.report(shard, *copy);
                let resolved =
                    report.is_some_and(|r| r.followed >= cut.new_epoch && r.orphans == 0);
                if resolved {
                    let followed = report.map_or(cut.new_epoch, |r| r.followed);
                    let followed = followed.max(cut.new_epoch).min(row.epoch);
                    let copy = *copy;
                    return Some(RowOp::CloseCuts { copy, followed });
                }
            }
        }
        None
    }

    fn finish_leaving(&self, ctx: &StepContext, shard: ShardId, row: &ShardRow) -> Option<RowOp> {
        let done = |replica: &&ReplicaId| {
            let report = self.nodes.report(shard, **replica);
            let resolved = report.is_some_and(|r| is_reconciled(r, row, **replica));
            // The last witness is removed only at the primary's request, which the primary makes for any witness that
            // is not a secondary.
            (resolved || self.replica_state(ctx, row, **replica) == ReplicaState::Gone)
                && !row.is_last_witness(**replica)
        };
        let replica = *row.leaving.iter().find(done)?;
        Some(RowOp::Remove { copy: replica })
    }

    /// Demotes a damaged replica to joining, so that it is rebuilt. This happens one replica at a time, only while the
    /// primary is undamaged, and never to a replica that may hold unique records.
    ///
    /// A replica that the in-sync set needs is not demoted. The exception (`stays_out`) is an `eligible` replica, a
    /// former member with every committed record, that has not rejoined although the shard has long been unable to
    /// commit. Such a replica fails whenever it follows the primary, so no write will commit with it. Nothing is
    /// demoted while the primary is silent: the primary may be gone, and the damaged replica may be the only one that
    /// can take over.
    fn rebuild_damaged(&self, ctx: &StepContext, shard: ShardId, row: &ShardRow) -> Option<RowOp> {
        let report = |replica: ReplicaId| self.nodes.report(shard, replica);
        let damaged = |replica: &ReplicaId| {
            let available = self.replica_state(ctx, row, *replica) == ReplicaState::Available;
            available && report(*replica).is_some_and(|r| r.damaged)
        };
        let primary = report(row.primary?.copy())?;
        // A primary normally shows that it has begun its epoch by reporting that epoch in `followed`. An in_sync
        // primary does so only once its epoch-start record is committed, which may be waiting for this very replica. So
        // the epoch of its last record also counts.
        let has_begun =
            primary.followed == row.epoch || (row.is_in_sync() && primary.last.epoch == row.epoch);
        let is_sound = !primary.damaged && self.is_alive(ctx, row.primary?.copy());
        let allowed = is_sound && has_begun && !row.joining.iter().any(&damaged);
        let resolved = |replica: &ReplicaId| {
            let report = report(*replica);
            report.is_some_and(|report| is_reconciled(report, row, *replica))
        };
        let mut secondaries = row.secondaries.iter().copied().filter(|_| allowed);
        let stays_out = |replica| row.eligible.contains(&replica) && self.is_stalled(ctx, shard);
        let is_spare = |replica| row.can_spare(replica) || stays_out(replica);
        let replica = secondaries.find(|c| damaged(c) && resolved(c) && is_spare(*c))?;
        Some(RowOp::MarkJoining { copy: replica })
    }

    /// Adds a replica if the shard has too few, or lacks a site.
    fn add_missing(&mut self, ctx: &StepContext, shard: ShardId, row: &ShardRow) -> Option<RowOp> {
        let required = ctx.tables.namespace(row.namespace)?.settings.copies as usize;
        let counts = |c: &ReplicaId| self.will_stay(ctx, shard, row, *c);
        let staying = row.copies().filter(counts).count();
        let spread = Spread::of(ctx.tables, row.copies().filter(counts));
        if staying >= required {
            let is_complete = staying == required && row.joining.is_subset(&row.leaving);
            let nodes = match is_complete {
                true => self.nodes_in_missing_sites(ctx, row, &spread),
                false => Vec::new(),
            };
            if nodes.is_empty() {
                self.shards.change(shard, |it| it.short_since = None);
                return None;
            }
            self.mark_short(shard, ctx.now);
            let copy = self.place_extra_replica(ctx, row, &spread, nodes)?;
            let leaving = false;
            return Some(RowOp::AddJoining { copy, leaving });
        }
        self.mark_short(shard, ctx.now);
        let joins = row.joining.difference(&row.leaving);
        let unreachable = joins.filter(|replica| self.broken_link(row, **replica).is_some());
        if unreachable.count() >= UNREACHABLE_JOINS_MAX {
            return None;
        }
        let replica = self.place_extra_replica(ctx, row, &spread, self.free_nodes(ctx, row));
        let replica = replica.or_else(|| self.reusable_replica(ctx, row))?;
        let leaving = false;
        Some(RowOp::AddJoining {
            copy: replica,
            leaving,
        })
    }

    /// Returns whether the replica counts towards the shard's number of replicas, and towards their spread over sites.
    fn will_stay(
        &self,
        ctx: &StepContext,
        shard: ShardId,
        row: &ShardRow,
        replica: ReplicaId,
    ) -> bool {
        let state = self.replica_state(ctx, row, replica);
        matches!(state, ReplicaState::Available | ReplicaState::Unavailable)
            && !row.leaving.contains(&replica)
            && !self.is_to_be_replaced(shard, row, replica)
    }

    /// Returns a leaving replica that can be kept instead. Without it, an in_sync shard might have too few members to
    /// commit that replica's orphans, and the replica could never finish leaving.
    fn reusable_replica(&self, ctx: &StepContext, row: &ShardRow) -> Option<ReplicaId> {
        let available = |replica: &&ReplicaId| {
            self.replica_state(ctx, row, **replica) == ReplicaState::Available
        };
        row.leaving.iter().find(available).copied()
    }

    /// Removes a surplus replica, once enough complete replicas are available. At the end of a move this may be the
    /// primary, for which `plan` requests a hand-over instead.
    fn remove_surplus(&self, ctx: &StepContext, shard: ShardId, row: &ShardRow) -> Option<RowOp> {
        let required = ctx.tables.namespace(row.namespace)?.settings.copies;
        // A shard that is about to become lazy still needs its minimum, which may exceed the new number of replicas.
        let required = required.max(row.min_in_sync.unwrap_or(0)) as usize;
        // A replica that the primary cannot reach does not replace another, and is the first to be removed.
        let replica_state = |c: ReplicaId| match self.replica_state(ctx, row, c) {
            ReplicaState::Available if self.broken_link(row, c).is_some() => ReplicaState::Unwanted,
            state => state,
        };
        let joins = || row.joining.difference(&row.leaving).copied();
        let removable =
            |c: &ReplicaId| replica_state(*c) == ReplicaState::Gone && !row.is_last_witness(*c);
        if let Some(replica) = joins().find(removable) {
            return Some(RowOp::Remove { copy: replica });
        }
        // In an in_sync shard, only members of the in-sync set can replace another replica.
        let counts = |c: &ReplicaId| !row.is_in_sync() || row.in_sync.contains(c);
        let available = row.complete_replicas().filter(counts);
        let available = available
            .filter(|c| replica_state(*c) == ReplicaState::Available)
            .count();
        if available < required {
            return None;
        }
        let mut secondaries = row.secondaries.iter().copied();
        if let Some(replica) = secondaries
            .clone()
            .find(|c| replica_state(*c) == ReplicaState::Gone)
        {
            return Some(RowOp::Remove { copy: replica });
        }
        let site = |c: &ReplicaId| ctx.tables.node(c.node).map(|node| node.site.as_str());
        let stays = |c: &ReplicaId| self.will_stay(ctx, shard, row, *c);
        let spread = Spread::of(ctx.tables, row.complete_replicas().filter(stays));
        // A replica for a missing site stays even if its link is broken: only its traffic can show that the link works again.
        let is_wanted = |c: &ReplicaId| {
            self.replica_state(ctx, row, *c) != ReplicaState::Unwanted
                && (self.moves.is_target(shard, *c) || site(c).is_some_and(|it| spread.lacks(it)))
        };
        if let Some(replica) = joins().find(|replica| !is_wanted(replica)) {
            return Some(RowOp::MarkLeaving { copy: replica });
        }
        if let Some(replica) = secondaries.find(|c| replica_state(*c) == ReplicaState::Unwanted) {
            return Some(RowOp::MarkLeaving { copy: replica });
        }
        if available == required {
            return None;
        }
        let present = row.complete_replicas().filter(|c| {
            replica_state(*c) == ReplicaState::Available
                && (!is_primary(row, *c) || self.moves.contains(shard))
        });
        // Remove from the site with the most replicas, then from the least preferred site, then so that a move is not
        // undone, then without a hand-over, then from the fullest node.
        let in_site = |c: &ReplicaId| site(c).map(|site| spread.count(site));
        let settings = &ctx.tables.namespace(row.namespace)?.settings;
        let rank = |c: &ReplicaId| site(c).map(|site| settings.site_rank(site));
        let fullness = |c: &ReplicaId| self.load(ctx, Role::Copy, row, c.node);
        let replica = present.max_by_key(|c| {
            let ends_move = (
                self.moves.is_source(shard, *c),
                !self.moves.is_target(shard, *c),
            );
            (
                in_site(c),
                rank(c),
                ends_move,
                !is_primary(row, *c),
                fullness(c),
            )
        })?;
        Some(RowOp::MarkLeaving { copy: replica })
    }

    /// Returns whether the replica is no longer expected to return.
    pub(super) fn is_gone(&self, ctx: &StepContext, row: &ShardRow, replica: ReplicaId) -> bool {
        self.replica_state(ctx, row, replica) == ReplicaState::Gone
    }

    fn replica_state(&self, ctx: &StepContext, row: &ShardRow, replica: ReplicaId) -> ReplicaState {
        let Some(node) = ctx.tables.node(replica.node) else {
            return ReplicaState::Gone;
        };
        let replaced = node.store != replica.store || ctx.tables.is_lost(replica);
        if replaced || node.state == NodeState::Removed {
            return ReplicaState::Gone;
        }
        let down_since = self.nodes.unavailable_since(replica.node);
        if down_since.is_some() && self.is_abandoned(ctx, replica.node) {
            return ReplicaState::Gone;
        }
        let namespace = ctx.tables.namespace(row.namespace);
        if node.drain || namespace.is_some_and(|n| !n.settings.allows_site(&node.site)) {
            return ReplicaState::Unwanted;
        }
        // A node that cannot write cannot replicate either.
        match down_since {
            Some(_) => ReplicaState::Unavailable,
            None => ReplicaState::Available,
        }
    }

    /// Returns whether the replica's process has sent this leader a heartbeat and is not suspect. This uses the node's
    /// state in the tables and not the age of its last heartbeat, because the shards are replanned when that state
    /// changes and on a process's first reports, but not when time passes.
    fn is_alive(&self, ctx: &StepContext, replica: ReplicaId) -> bool {
        let status = self.nodes.status(replica.node);
        let state = ctx.tables.node(replica.node).map(|node| node.state);
        status.is_some_and(|status| status.process().copy() == replica)
            && matches!(state, Some(NodeState::Up | NodeState::Draining))
    }

    /// Marks the shard as short of replicas (under-replicated or unplaced), and returns the time since which it has
    /// been marked.
    pub(super) fn mark_short(&mut self, shard: ShardId, now: Instant) -> Instant {
        let mark = |it: &mut ShardActivity| *it.short_since.get_or_insert(now);
        self.shards.change(shard, mark)
    }
}

fn is_primary(row: &ShardRow, replica: ReplicaId) -> bool {
    row.primary.is_some_and(|it| it.copy() == replica)
}

/// Removes a replica whose store the operator declared lost. Such a store must have no role, even if its node is
/// running.
fn remove_lost(ctx: &StepContext, row: &ShardRow) -> Option<RowOp> {
    let others = row.secondaries.iter().chain(&row.joining).copied();
    let mut lost = others.filter(|replica| ctx.tables.is_lost(*replica));
    // The last witness is removed only at the primary's request.
    let replica =
        lost.find(|replica| !(row.is_last_witness(*replica) && row.leaving.contains(replica)))?;
    Some(RowOp::Remove { copy: replica })
}

/// Replaces an `op` that removes a witness by one that first releases the replica from that duty, because it must leave
/// the witness set before it leaves the shard's row. Other operations are returned unchanged. The last witness is first
/// marked as leaving, after which the primary requests that it be dropped.
fn release_witness(row: &ShardRow, op: RowOp) -> RowOp {
    match op {
        RowOp::Remove { copy: replica } if row.is_last_witness(replica) => {
            RowOp::MarkLeaving { copy: replica }
        }
        RowOp::Remove { copy: replica } if row.witnesses.contains(&replica) => {
            RowOp::DropWitness { copy: replica }
        }
        op => op,
    }
}

/// Returns whether the replica has followed the current primary and holds no unique records. After a recovery of the
/// managers, an unplaced shard may have replicas. Those have followed no primary.
fn is_reconciled(report: &ReplicaReport, row: &ShardRow, replica: ReplicaId) -> bool {
    let has_followed = row.primary.is_some() && report.followed == row.epoch;
    report.orphans == 0 && has_followed && !row.is_in_open_cut(replica)
}

/// The primary and secondaries of a first placement.
pub(super) struct Placement {
    pub(super) primary: ProcessId,
    pub(super) secondaries: Vec<ReplicaId>,
}
