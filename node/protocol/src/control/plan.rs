//! Plans each shard's next change: its first placement, adding and removing replicas, and closing open cuts. Each
//! shard's row gets one change at a time.
//!
//! A *leaving* replica is to be removed once it has submitted its orphans. An *unassigned* replica exists on a node,
//! but the shard's row does not name it. A shard is *latched* while its failover is in progress.
//!
//! `place_extra_replica` chooses the node for a new replica, and limits how many replicas join one node at a time. A
//! shard's damaged replicas are rebuilt one at a time.

use super::availability::ReplicaState;
use super::health::Health;
use super::load::Role;
use super::message::ReplicaReport;
use super::moves::Moves;
use super::placement::{SiteNodes, first_placement, free_nodes, place_extra_replica};
use super::shards::Shards;
use super::step_context::StepContext;
use crate::features::Feature;
use crate::tables::sites::Spread;
use crate::tables::{RowOp, ShardRow};
use std::cmp::Reverse;
use understudy_proto::ids::{Epoch, NodeId, ReplicaId, ShardId};

/// With this many unreachable replacements a shard gets no further one: the fault is probably at its primary.
const UNREACHABLE_JOINS_MAX: usize = 3;

/// The inputs for planning one shard that has no failover and no proposal in flight.
pub(super) struct Plan<'a> {
    pub(super) ctx: &'a StepContext<'a>,
    /// Planning changes only whether the shard is marked as short of replicas.
    pub(super) shards: &'a mut Shards,
    pub(super) moves: &'a Moves,
    pub(super) health: &'a Health,
    pub(super) site_nodes: &'a SiteNodes,
    /// The site from which most of the shard's updates come.
    pub(super) writer_site: Option<&'a str>,
    pub(super) shard: ShardId,
    pub(super) row: &'a ShardRow,
}

pub(super) enum Planned {
    Change(RowOp),
    HandOver(ReplicaId),
}

impl Plan<'_> {
    pub(super) fn next(mut self) -> Option<Planned> {
        let is_surplus = match self.next_change() {
            Some(RowOp::MarkLeaving { copy }) if is_primary(self.row, copy) => {
                self.moves.may_hand_over(self.shard, self.ctx.now)
            }
            Some(op) => return Some(Planned::Change(op)),
            None => false,
        };
        if !is_surplus && !self.is_primary_misplaced() {
            return None;
        }
        self.hand_over_target().map(Planned::HandOver)
    }

    /// Returns whether the primary's node is stopping, is draining, or is in a site that the namespace does not allow.
    fn is_primary_misplaced(&self) -> bool {
        let namespace = self.ctx.tables.namespace(self.row.namespace);
        self.row
            .primary
            .zip(namespace)
            .is_some_and(|(primary, namespace)| {
                let site = self.ctx.tables.node(primary.node).map_or("", |it| &it.site);
                self.ctx.is_emptying(primary.node) || !namespace.settings.allows_site(site)
            })
    }

    fn next_change(&mut self) -> Option<RowOp> {
        let row = self.row;
        if row.epoch == Epoch::ZERO {
            return first_placement(self.ctx, self.shards, self.shard, row);
        }
        self.readmit_unassigned()
            .or_else(|| self.close_cut())
            .or_else(|| self.finish_leaving())
            .or_else(|| remove_lost(self.ctx, row))
            .or_else(|| self.rebuild_damaged())
            .or_else(|| self.drop_lost_witness())
            .or_else(|| self.add_missing())
            .or_else(|| self.remove_surplus())
            .map(|op| release_witness(row, op))
    }

    /// Returns the best successor of the primary, or `None` if no hand-over may start now.
    fn hand_over_target(&self) -> Option<ReplicaId> {
        let (ctx, shard, row) = (self.ctx, self.shard, self.row);
        let primary = row.primary?;
        let settings = &ctx.tables.namespace(row.namespace)?.settings;
        let site = |node: NodeId| ctx.tables.node(node).map_or("", |n| n.site.as_str());
        let not_before = self.shards.of(shard).no_hand_over_before;
        if not_before.is_some_and(|at| ctx.now < at) {
            return None;
        }
        let busy = self.shards.handing_over();
        let busy = busy.filter(|(_, h)| h.primary == primary);
        if busy.count() >= ctx.settings.hand_overs_max {
            return None;
        }
        let position = |c: ReplicaId| ctx.nodes.report(shard, c).map(|r| r.last);
        let near = |c: &ReplicaId| self.writer_site == Some(site(c.node));
        row.secondaries
            .iter()
            .copied()
            .filter(|c| ctx.may_take_over(shard, *c))
            .min_by_key(|c| {
                let load = self.shards.load(ctx, Role::Primary, row, c.node);
                (
                    Reverse(near(c)),
                    settings.site_rank(site(c.node)),
                    load,
                    Reverse(position(*c)),
                )
            })
    }

    /// Drops a witness whose node is down, because it prevents the primary from getting the witness lease.
    ///
    /// Another witness must have opened its replica from disk and reported it to this leader. Otherwise all witnesses
    /// are kept: a failover must seal a witness to end the primary's witness lease, and can then use whichever returns
    /// first. It is not enough that another witness is not marked down: it may have failed a moment later, or before
    /// this leader was elected. Heartbeats from its node are not enough either, because a replica that cannot be opened
    /// can neither report nor promise.
    fn drop_lost_witness(&self) -> Option<RowOp> {
        let (ctx, row) = (self.ctx, self.row);
        let lost = |replica: &&ReplicaId| {
            let replica_state = ctx.replica_state(row, **replica);
            matches!(
                replica_state,
                ReplicaState::Unavailable | ReplicaState::Gone
            )
        };
        let is_open = |replica: &ReplicaId| ctx.nodes.report(self.shard, *replica).is_some();
        let stays =
            |replica: &ReplicaId| !lost(&replica) && ctx.is_alive(*replica) && is_open(replica);
        let other_stays = row.witnesses.iter().any(stays);
        let replica = *row.witnesses.iter().find(lost).filter(|_| other_stays)?;
        Some(RowOp::DropWitness { copy: replica })
    }

    /// Adds an unassigned replica to the row as leaving, so that it follows the primary and submits its orphans before
    /// it is deleted.
    fn readmit_unassigned(&self) -> Option<RowOp> {
        let (ctx, row) = (self.ctx, self.row);
        let mut unassigned = unassigned(ctx, self.shard, row);
        let (replica, _) = unassigned.find(|(replica, report)| {
            !is_reconciled(report, row, *replica)
                && ctx.tables.process_of(*replica).is_some()
                && !ctx.is_gone(row, *replica)
        })?;
        let (copy, leaving) = (replica, true);
        Some(RowOp::AddJoining { copy, leaving })
    }

    fn close_cut(&self) -> Option<RowOp> {
        for cut in &self.row.open_cuts {
            for copy in &cut.stores {
                let report = self.ctx.nodes.report(self.shard, *copy);
                let resolved =
                    report.is_some_and(|r| r.followed >= cut.new_epoch && r.orphans == 0);
                if resolved {
                    let followed = report.map_or(cut.new_epoch, |r| r.followed);
                    let followed = followed.max(cut.new_epoch).min(self.row.epoch);
                    let copy = *copy;
                    return Some(RowOp::CloseCuts { copy, followed });
                }
            }
        }
        None
    }

    fn finish_leaving(&self) -> Option<RowOp> {
        let row = self.row;
        let done = |replica: &&ReplicaId| {
            let report = self.ctx.nodes.report(self.shard, **replica);
            let resolved = report.is_some_and(|r| is_reconciled(r, row, **replica));
            // The last witness is removed only at the primary's request, which the primary makes for any witness that
            // is not a secondary.
            (resolved || self.ctx.is_gone(row, **replica)) && !row.is_last_witness(**replica)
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
    fn rebuild_damaged(&self) -> Option<RowOp> {
        let (ctx, row) = (self.ctx, self.row);
        let report = |replica: ReplicaId| ctx.nodes.report(self.shard, replica);
        let damaged = |replica: &ReplicaId| {
            let available = ctx.replica_state(row, *replica) == ReplicaState::Available;
            available && report(*replica).is_some_and(|r| r.damaged)
        };
        let primary = report(row.primary?.copy())?;
        // A primary normally shows that it has begun its epoch by reporting that epoch in `followed`. An in_sync
        // primary does so only once its epoch-start record is committed, which may be waiting for this very replica. So
        // the epoch of its last record also counts.
        let has_begun =
            primary.followed == row.epoch || (row.is_in_sync() && primary.last.epoch == row.epoch);
        let is_sound = !primary.damaged && ctx.is_alive(row.primary?.copy());
        let allowed = is_sound && has_begun && !row.joining.iter().any(&damaged);
        let resolved = |replica: &ReplicaId| {
            let report = report(*replica);
            report.is_some_and(|report| is_reconciled(report, row, *replica))
        };
        let mut secondaries = row.secondaries.iter().copied().filter(|_| allowed);
        let stays_out =
            |replica| row.eligible.contains(&replica) && self.shards.is_stalled(ctx, self.shard);
        let is_spare = |replica| row.can_spare(replica) || stays_out(replica);
        let replica = secondaries.find(|c| damaged(c) && resolved(c) && is_spare(*c))?;
        Some(RowOp::MarkJoining { copy: replica })
    }

    /// Adds a replica if the shard has too few, or lacks a site.
    fn add_missing(&mut self) -> Option<RowOp> {
        let (ctx, shard, row) = (self.ctx, self.shard, self.row);
        let required = ctx.tables.namespace(row.namespace)?.settings.copies as usize;
        let counts = |c: &ReplicaId| self.will_stay(*c);
        let staying = row.copies().filter(counts).count();
        let spread = Spread::of(ctx.tables, row.copies().filter(counts));
        if staying >= required {
            let is_complete = staying == required && row.joining.is_subset(&row.leaving);
            let nodes = match is_complete {
                true => self.site_nodes.in_missing_sites(ctx, row, &spread),
                false => Vec::new(),
            };
            if nodes.is_empty() {
                self.shards.clear_short(shard);
                return None;
            }
            self.shards.mark_short(shard, ctx.now);
            let copy = place_extra_replica(ctx, self.shards, self.moves, row, &spread, nodes)?;
            let leaving = false;
            return Some(RowOp::AddJoining { copy, leaving });
        }
        self.shards.mark_short(shard, ctx.now);
        let joins = row.joining.difference(&row.leaving);
        let unreachable = joins.filter(|replica| ctx.broken_link(row, **replica).is_some());
        if unreachable.count() >= UNREACHABLE_JOINS_MAX {
            return None;
        }
        let nodes = free_nodes(ctx, row);
        let replica = place_extra_replica(ctx, self.shards, self.moves, row, &spread, nodes);
        let copy = replica.or_else(|| self.reusable_replica())?;
        let leaving = false;
        Some(RowOp::AddJoining { copy, leaving })
    }

    /// Returns whether the replica counts towards the shard's number of replicas, and towards their spread over sites.
    fn will_stay(&self, replica: ReplicaId) -> bool {
        let row = self.row;
        let state = self.ctx.replica_state(row, replica);
        matches!(state, ReplicaState::Available | ReplicaState::Unavailable)
            && !row.leaving.contains(&replica)
            && !self
                .health
                .is_to_be_replaced(self.ctx, self.shard, row, replica)
    }

    /// Returns a leaving replica that can be kept instead. Without it, an in_sync shard might have too few members to
    /// commit that replica's orphans, and the replica could never finish leaving.
    fn reusable_replica(&self) -> Option<ReplicaId> {
        let available = |replica: &&ReplicaId| {
            self.ctx.replica_state(self.row, **replica) == ReplicaState::Available
        };
        self.row.leaving.iter().find(available).copied()
    }

    /// Removes a surplus replica, once enough complete replicas are available. At the end of a move this may be the
    /// primary, for which `next` requests a hand-over instead.
    fn remove_surplus(&self) -> Option<RowOp> {
        let (ctx, shard, row) = (self.ctx, self.shard, self.row);
        let required = ctx.tables.namespace(row.namespace)?.settings.copies;
        // A shard that is about to become lazy still needs its minimum, which may exceed the new number of replicas.
        let required = required.max(row.min_in_sync.unwrap_or(0)) as usize;
        // A replica that the primary cannot reach does not replace another, and is the first to be removed.
        let replica_state = |c: ReplicaId| match ctx.replica_state(row, c) {
            ReplicaState::Available if ctx.broken_link(row, c).is_some() => ReplicaState::Unwanted,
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
        let stays = |c: &ReplicaId| self.will_stay(*c);
        let spread = Spread::of(ctx.tables, row.complete_replicas().filter(stays));
        // A replica for a missing site stays even if its link is broken: only its traffic can show that the link works again.
        let is_wanted = |c: &ReplicaId| {
            ctx.replica_state(row, *c) != ReplicaState::Unwanted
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
        let fullness = |c: &ReplicaId| self.shards.load(ctx, Role::Copy, row, c.node);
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
}

/// Returns the shard's unassigned replicas with their reports.
fn unassigned<'a>(
    ctx: &StepContext<'a>,
    shard: ShardId,
    row: &ShardRow,
) -> impl Iterator<Item = (ReplicaId, &'a ReplicaReport)> {
    let reports = ctx.nodes.reports_of(shard);
    reports.filter(|(replica, _)| !row.has_replica(*replica))
}

/// Returns the unassigned replicas that their nodes may delete. An old replica is better than none, so it is kept until its
/// replacements are complete, counting those that are briefly unavailable. On a full or damaged store (`StoreUnwell`) it is
/// not kept, or two shards could wait for each other's space.
pub(super) fn expendable(ctx: &StepContext, shard: ShardId, row: &ShardRow) -> Vec<ReplicaId> {
    let namespace = ctx.tables.namespace(row.namespace);
    let required = namespace.map_or(0, |it| it.settings.copies as usize);
    let staying = row.complete_replicas().filter(|it| !ctx.is_gone(row, *it));
    let is_complete = staying.count() >= required;
    let expendable = unassigned(ctx, shard, row).filter(|(replica, report)| {
        (is_complete || ctx.is_unwell(replica.node)) && is_reconciled(report, row, *replica)
    });
    expendable.map(|(replica, _)| replica).collect()
}

/// Returns an unassigned replica to add to the row if no complete replica is up, so that the operator can promote it. The
/// complete ones may never return, and a replica that was moved away may have much more data than the joining ones.
pub(super) fn fallback(ctx: &StepContext, shard: ShardId, row: &ShardRow) -> Option<ReplicaId> {
    let is_up = row.complete_replicas().any(|it| ctx.is_reachable(it));
    // This change needs the cluster's feature level to include `StrictTables`, with which the tables reject late
    // commands.
    if is_up || !ctx.tables.may_use(Feature::StrictTables) {
        return None;
    }
    let mut unassigned = unassigned(ctx, shard, row).map(|(replica, _)| replica);
    unassigned.find(|replica| ctx.is_reachable(*replica))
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
