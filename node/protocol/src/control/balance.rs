//! Rebalances replicas and primaries after failovers, and after nodes return or join. It moves one at a time, and only
//! after the cluster has been stable for a while.
//!
//! To move a replica, an extra one joins. When that is complete, the replica on the fullest node is removed, so the
//! shard never has too few. Allowing only one move at a time bounds the cost.

use super::leader::Leader;
use super::step_context::StepContext;
use crate::tables::{NodeRow, NodeState, RowOp, ShardRow};
use crate::time::{Duration, Instant};
use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use understudy_proto::ids::{CopyId, NodeId, ShardId};

/// A replica that joins for rebalancing is removed again if it is not complete within this time.
const JOIN_TIMEOUT: Duration = Duration::from_millis(30 * 60_000);
/// The maximum number of shards that one search scans per pair of nodes. A later search continues with the rest.
const SCAN_MAX: usize = 1_024;
/// The maximum number of node pairs that one search considers.
const PAIRS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Balance {
    /// The time since which every node has been up and every shard has had all its replicas.
    stable_since: Option<Instant>,
    /// The time of the last search.
    searched_at: Option<Instant>,
    /// True if the last search found no move, and no shard row or node has changed since.
    exhausted: bool,
    /// The shard after which the next search starts.
    cursor: ShardId,
    /// The extra replica that is joining, and when it was proposed. A new leader does not know about the move, and
    /// removes the replica again.
    active_move: Option<(ShardId, CopyId, Instant)>,
}

impl Balance {
    pub(super) fn row_changed(&mut self) {
        self.exhausted = false;
    }

    /// Restarts the wait for a stable cluster.
    pub(super) fn node_changed(&mut self) {
        self.exhausted = false;
        self.stable_since = None;
    }
}

/// A rebalancing move, with its target.
enum Move {
    Copy(CopyId),
    Primary(CopyId),
}

impl Leader {
    pub(super) fn balance(&mut self, ctx: &mut StepContext) {
        let (after, pause) = (ctx.settings.balance_after, ctx.settings.balance_pause);
        if after == Duration::ZERO {
            return;
        }
        self.clear_finished_move(ctx);
        if !self.is_stable(ctx) {
            self.balance.stable_since = None;
            return;
        }
        let since = *self.balance.stable_since.get_or_insert(ctx.now);
        let searched = self.balance.searched_at;
        let paused = searched.is_some_and(|at| ctx.now.since(at) < pause);
        if ctx.now.since(since) < after || paused || self.balance.exhausted || self.is_moving() {
            return;
        }
        self.balance.searched_at = Some(ctx.now);
        match self.search(ctx) {
            Some((shard, Move::Copy(copy))) => {
                if let Some(row) = ctx.tables.shard(shard) {
                    let leaving = false;
                    self.balance.active_move = Some((shard, copy, ctx.now));
                    self.propose_change(ctx, shard, row, RowOp::AddJoining { copy, leaving });
                }
            }
            Some((shard, Move::Primary(target))) => self.start_hand_over(ctx, shard, target),
            None => {}
        }
    }

    /// Returns whether `copy` is the extra replica of a move that is still in progress.
    pub(super) fn is_move_target(&self, ctx: &StepContext, shard: ShardId, copy: CopyId) -> bool {
        let active_move = self.balance.active_move;
        let awaited = active_move
            .is_some_and(|(s, c, at)| (s, c) == (shard, copy) && ctx.now.since(at) < JOIN_TIMEOUT);
        awaited && self.is_usable(ctx, copy.node)
    }

    fn clear_finished_move(&mut self, ctx: &StepContext) {
        let Some((shard, copy, since)) = self.balance.active_move else {
            return;
        };
        let row = ctx.tables.shard(shard);
        let is_joining = row.is_some_and(|row| row.joining.contains(&copy));
        if is_joining && !self.is_move_target(ctx, shard, copy) {
            self.dirty.insert(shard);
            self.balance.stable_since = None;
        }
        // A replica that is not in the row may only be proposed so far, so wait before forgetting it.
        if !is_joining && ctx.now.since(since) >= ctx.settings.proposal_retry.scale(4, 1) {
            self.balance.active_move = None;
        }
    }

    fn is_stable(&self, ctx: &StepContext) -> bool {
        let healthy = |node: &NodeRow| match node.state {
            NodeState::Removed => true,
            // A lost store gets no replicas, whatever its node reports.
            _ if ctx.tables.is_lost(node.copy()) => true,
            _ => self.is_usable(ctx, node.id),
        };
        // A hand-over that just failed would fail again, and each attempt blocks writes.
        let mut shards = self.shards.all().map(|(_, shard)| shard);
        let unstable = shards.any(|s| s.no_hand_over_before.is_some() || s.short_since.is_some());
        !unstable && !self.health.outages.any_current() && ctx.tables.nodes().all(healthy)
    }

    /// Returns whether any shard is changing, for rebalancing or for another reason.
    fn is_moving(&self) -> bool {
        let any_joining = self.index.joining.values().any(|shards| !shards.is_empty());
        let mut shards = self.shards.all().map(|(_, shard)| shard);
        any_joining || shards.any(|s| s.is_changing())
    }

    /// Finds the next move. Replica moves take priority over primary moves.
    fn search(&mut self, ctx: &StepContext) -> Option<(ShardId, Move)> {
        let mut last = None;
        let mut next_move = None;
        for (source, target) in self.uneven_pairs(ctx, |node| self.index.copies_at(node)) {
            let shards = self.index.copies.get(&source.id);
            let fits = |shard| self.may_move(ctx, shard, source, target);
            if let Some(shard) = self.find_shard(shards, &mut last, fits) {
                next_move = Some((shard, Move::Copy(target.copy())));
                break;
            }
        }
        let primaries = match next_move {
            Some(_) => Vec::new(),
            None => self.uneven_pairs(ctx, |node| self.index.primaries_at(node)),
        };
        for (source, target) in primaries {
            let shards = self.index.primaries.get(&source.process());
            let fits = |shard| self.may_lead(ctx, shard, source, target);
            if let Some(shard) = self.find_shard(shards.map(|of| &of.shards), &mut last, fits) {
                next_move = Some((shard, Move::Primary(target.copy())));
                break;
            }
        }
        match (&next_move, last) {
            (Some((shard, _)), _) => self.balance.cursor = *shard,
            (None, Some(last)) => self.balance.cursor = last,
            (None, None) => self.balance.exhausted = true,
        }
        next_move
    }

    /// Returns the first shard after the cursor that satisfies `fits`. If the scan stops at its limit, `last` is set to
    /// the last scanned shard.
    fn find_shard(
        &self,
        shards: Option<&BTreeSet<ShardId>>,
        last: &mut Option<ShardId>,
        fits: impl Fn(ShardId) -> bool,
    ) -> Option<ShardId> {
        let shards = shards?;
        let cursor = self.balance.cursor;
        let after = shards.range((Excluded(cursor), Unbounded));
        let mut scanned = after.chain(shards.range(..=cursor)).take(SCAN_MAX);
        let mut end = None;
        let found = scanned.find(|shard| {
            end = Some(**shard);
            fits(**shard)
        });
        let found = found.copied();
        if found.is_none() && shards.len() > SCAN_MAX {
            *last = last.or(end);
        }
        found
    }

    fn may_move(
        &self,
        ctx: &StepContext,
        shard: ShardId,
        source: &NodeRow,
        target: &NodeRow,
    ) -> bool {
        let Some(row) = ctx.tables.shard(shard) else {
            return false;
        };
        let movable = is_settled(row) && row.is_secondary(source.copy());
        let for_writers = self.near_writers.writer_site(shard) == Some(source.site.as_str());
        if !movable || row.has_copy(target.copy()) || (for_writers && source.site != target.site) {
            return false;
        }
        let Some(namespace) = ctx.tables.namespace(row.namespace) else {
            return false;
        };
        let settings = &namespace.settings;
        let rest = row.copies().filter(|copy| *copy != source.copy());
        let rest: Vec<&NodeRow> = rest.filter_map(|c| ctx.tables.node(c.node)).collect();
        let in_site = |site: &str| rest.iter().filter(|node| node.site == site).count();
        settings.allows_site(&target.site)
            && in_site(&target.site) <= in_site(&source.site)
            && settings.site_rank(&target.site) <= settings.site_rank(&source.site)
    }

    /// Returns whether the shard's primary may move from `source` to `target`.
    fn may_lead(
        &self,
        ctx: &StepContext,
        shard: ShardId,
        source: &NodeRow,
        target: &NodeRow,
    ) -> bool {
        let Some(row) = ctx.tables.shard(shard) else {
            return false;
        };
        let rank = |site: &str| {
            let namespace = ctx.tables.namespace(row.namespace)?;
            Some(namespace.settings.site_rank(site))
        };
        let writer_site = self.near_writers.writer_site(shard);
        let leaves_writers =
            writer_site == Some(source.site.as_str()) && source.site != target.site;
        is_settled(row)
            && !leaves_writers
            && self.may_take_over(ctx, shard, target.copy())
            && rank(&target.site) <= rank(&source.site)
    }

    /// Returns pairs of an overloaded and an underloaded node, relative to capacity, most uneven first. A pair
    /// qualifies only if the first node still has the higher load after one move.
    fn uneven_pairs<'t>(
        &self,
        ctx: &StepContext<'t>,
        count: impl Fn(NodeId) -> usize,
    ) -> Vec<(&'t NodeRow, &'t NodeRow)> {
        let share = |node: &NodeRow, count: usize| count * 1_024 / node.capacity.max(1) as usize;
        let nodes = ctx.tables.nodes();
        let nodes = nodes.filter(|node| self.is_usable(ctx, node.id));
        let mut nodes: Vec<(&NodeRow, usize)> = nodes.map(|n| (n, count(n.id))).collect();
        nodes.sort_by_key(|(node, count)| (share(node, *count), node.id));
        let mut pairs = Vec::new();
        for (source, most) in nodes.iter().rev() {
            for (target, fewest) in &nodes {
                if share(source, most.saturating_sub(1)) <= share(target, fewest + 1) {
                    break;
                }
                pairs.push((*source, *target));
            }
        }
        pairs.truncate(PAIRS_MAX);
        pairs
    }
}

/// Returns whether the shard has no failover, no joining replica, and no open cut (a failover whose orphans are still
/// unresolved).
fn is_settled(row: &ShardRow) -> bool {
    row.begun.is_none() && row.joining.is_empty() && row.open_cuts.is_empty()
}
