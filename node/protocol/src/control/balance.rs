//! Rebalances replicas and primaries after failovers, and after nodes return or join, once the cluster has been stable
//! for a while. It works in *rounds*, each of which may start several replica moves and several hand-overs.
//!
//! To move a replica, an extra one joins. When that is complete, the replica on the source node is removed.
//!
//! # The cost
//!
//! The leader does not know the sizes of shards, so it limits the data in transfer by the time that moves take. It begins
//! with one move at a time. Each quick move allows one more concurrent move, up to `joins_max`, and a slow move resets the
//! limit to one. If several transfers turn out to be long, only the oldest continues. So small shards move in parallel, and
//! large shards one at a time. A hand-over delays the requests of its shard, so a round hands over only a small fraction of
//! the shards.
//!
//! # Why the invariants hold
//!
//! Rebalancing only chooses among changes that are safe at any time. It adds a joining replica, which has no duties, or it
//! requests an ordinary hand-over. The invariants concern single shards, and a shard has at most one move or hand-over at
//! a time, so concurrent moves add no new state of a shard. `remove_surplus` alone removes replicas, and only while enough
//! complete ones remain. A move only tells it which surplus replica to prefer. A new leader does not know the moves, and
//! removes their extra replicas as surplus.
//!
//! Rebalancing ends because a node's load includes the moves in progress, and each move makes two loads more even.

use super::leader::Leader;
use super::step_context::StepContext;
use crate::tables::{NodeRow, NodeState, RowOp, ShardRow};
use crate::time::{Duration, Instant};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use understudy_proto::ids::{NodeId, ReplicaId, ShardId};

/// A replica that joins for rebalancing is removed again if it is not complete within this time.
const JOIN_TIMEOUT: Duration = Duration::from_millis(30 * 60_000);
/// A replica move that takes this long is slow.
const SLOW_MOVE: Duration = Duration::from_millis(2_000);
/// Only one replica may join for longer than this. Several would share one link, and occupy the slots that repairs need.
const LONG_JOIN: Duration = Duration::from_millis(10_000);
/// A round starts one hand-over for this many shards in the cluster, rounded up.
const SHARDS_PER_HAND_OVER: usize = 64;
/// The maximum number of hand-overs that one round starts.
const HAND_OVERS_MAX: usize = 16;
/// After a round that leaves nothing in progress, the pause is longer by this factor.
const IDLE_PAUSE_FACTOR: u64 = 4;
/// The maximum number of shards that one search scans per pair of nodes. A later search continues with the rest.
const SCAN_MAX: usize = 1_024;
/// The maximum number of node pairs that one search considers.
const PAIRS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Balance {
    /// The time since which every node has been up and every shard has had all its replicas.
    stable_since: Option<Instant>,
    /// The earliest time of the next round.
    next_round: Instant,
    /// The end of the backoff after a failed hand-over. Another one would probably fail too, and each attempt blocks
    /// writes. Replica moves continue, because their own traffic may have caused the failure.
    no_hand_over_before: Instant,
    /// True if the last round could start nothing, and no shard row, node or move has changed since.
    exhausted: bool,
    /// The shards after which the next searches for a replica and for a primary start.
    replica_cursor: ShardId,
    primary_cursor: ShardId,
    /// The replica moves in progress.
    moves: BTreeMap<ShardId, Move>,
    /// The number of quick moves since the last slow one.
    quick_moves: usize,
}

impl Balance {
    pub(super) fn row_changed(&mut self) {
        self.exhausted = false;
    }

    /// Restarts the wait for a stable cluster.
    pub(super) fn node_changed(&mut self) {
        self.exhausted = false;
        self.stable_since = None;
        self.quick_moves = 0;
    }

    /// Returns whether a move in progress is meant to replace `replica`.
    pub(super) fn is_move_source(&self, shard: ShardId, replica: ReplicaId) -> bool {
        self.moves
            .get(&shard)
            .is_some_and(|it| it.source == replica)
    }

    /// Returns whether `replica` is the extra replica of a move in progress.
    pub(super) fn is_move_target(&self, shard: ShardId, replica: ReplicaId) -> bool {
        self.moves
            .get(&shard)
            .is_some_and(|it| it.target == replica)
    }

    fn cursor(&mut self, role: Role) -> &mut ShardId {
        match role {
            Role::Copy => &mut self.replica_cursor,
            Role::Primary => &mut self.primary_cursor,
        }
    }
}

/// A replica move. It lasts from the proposal of the extra replica until the shard has no surplus replica.
#[derive(Clone, Copy, Debug)]
struct Move {
    source: ReplicaId,
    target: ReplicaId,
    since: Instant,
}

/// The role whose number per node a search evens out.
#[derive(Clone, Copy)]
enum Role {
    Copy,
    Primary,
}

impl Leader {
    pub(super) fn balance(&mut self, ctx: &mut StepContext) {
        let (after, pause) = (ctx.settings.balance_after, ctx.settings.balance_pause);
        if after == Duration::ZERO {
            return;
        }
        self.end_moves(ctx);
        if !self.is_stable(ctx) {
            self.balance.stable_since = None;
            return;
        }
        let since = *self.balance.stable_since.get_or_insert(ctx.now);
        let backoffs = self
            .shards
            .all()
            .filter_map(|(_, it)| it.no_hand_over_before);
        if backoffs.count() > 0 {
            self.balance.no_hand_over_before = ctx.now + after;
        }
        let is_due = ctx.now.since(since) >= after && ctx.now >= self.balance.next_round;
        if !is_due || self.balance.exhausted || self.has_other_joins() {
            return;
        }
        let moves_max = ctx.settings.joins_max.min(self.balance.quick_moves + 1);
        let moves = moves_max.saturating_sub(self.balance.moves.len());
        let hand_overs = self.hand_overs_allowed(ctx);
        // If hand-overs have to wait, a later round must search for them.
        self.balance.exhausted = hand_overs > 0;
        self.even_out(ctx, Role::Copy, moves);
        self.even_out(ctx, Role::Primary, hand_overs);
        let is_idle = self.balance.moves.is_empty() && !self.is_changing_primaries();
        let factor = if is_idle { IDLE_PAUSE_FACTOR } else { 1 };
        self.balance.next_round = ctx.now + pause.scale(factor, 1);
    }

    /// Returns the number of hand-overs that a round may start now.
    fn hand_overs_allowed(&self, ctx: &StepContext) -> usize {
        if ctx.now < self.balance.no_hand_over_before || self.is_changing_primaries() {
            return 0;
        }
        let shards = ctx.tables.shards().len();
        shards
            .div_ceil(SHARDS_PER_HAND_OVER)
            .clamp(1, HAND_OVERS_MAX)
    }

    fn is_changing_primaries(&self) -> bool {
        self.shards.handing_over().next().is_some() || self.shards.failing_over().next().is_some()
    }

    /// Forgets the moves that have finished or failed, and adjusts the limit on concurrent moves.
    fn end_moves(&mut self, ctx: &StepContext) {
        self.cancel_long_joins(ctx);
        for (shard, it) in self.balance.moves.clone() {
            let age = ctx.now.since(it.since);
            let row = ctx.tables.shard(shard);
            let row = row.filter(|row| row.has_replica(it.target));
            let is_finished = row.is_some_and(|row| !has_surplus(ctx, row));
            let has_failed = match row {
                Some(_) => age >= JOIN_TIMEOUT || !self.is_usable(ctx, it.target.node),
                // A replica that is not in the row may only be proposed so far, so wait before forgetting it.
                None => age >= ctx.settings.proposal_retry.scale(4, 1),
            };
            if age >= SLOW_MOVE {
                self.balance.quick_moves = 0;
            } else if is_finished {
                self.balance.quick_moves += 1;
            }
            if is_finished || has_failed {
                self.balance.moves.remove(&shard);
                self.balance.exhausted = false;
            }
            if has_failed && row.is_some() {
                // Planning removes the extra replica.
                self.dirty.insert(shard);
                self.balance.stable_since = None;
            }
        }
    }

    /// Cancels all but the oldest of the moves whose replicas have been joining for `LONG_JOIN`.
    fn cancel_long_joins(&mut self, ctx: &StepContext) {
        let moves = self.balance.moves.iter();
        let long = moves.filter(|(shard, it)| {
            let is_joining = |row: &ShardRow| row.joining.contains(&it.target);
            ctx.now.since(it.since) >= LONG_JOIN
                && ctx.tables.shard(**shard).is_some_and(is_joining)
        });
        let long = BTreeSet::from_iter(long.map(|(shard, it)| (it.since, *shard)));
        for (_, shard) in long.into_iter().skip(1) {
            self.balance.moves.remove(&shard);
            self.balance.exhausted = false;
            // Planning removes the extra replica.
            self.dirty.insert(shard);
        }
    }

    fn is_stable(&self, ctx: &StepContext) -> bool {
        let healthy = |node: &NodeRow| match node.state {
            NodeState::Removed => true,
            // A lost store gets no replicas, whatever its node reports.
            _ if ctx.tables.is_lost(node.copy()) => true,
            _ => self.is_usable(ctx, node.id),
        };
        let is_short = self.shards.short().next().is_some();
        !is_short && !self.health.outages.any_current() && ctx.tables.nodes().all(healthy)
    }

    /// Returns whether a replica is joining or leaving for another reason than rebalancing. Repairs take priority.
    fn has_other_joins(&self) -> bool {
        let mut shards = self.index.joining.values().flatten();
        shards.any(|shard| !self.balance.moves.contains_key(shard))
    }

    /// Starts up to `limit` replica moves or hand-overs. Clears `exhausted` if a further round may find more.
    fn even_out(&mut self, ctx: &mut StepContext, role: Role, limit: usize) {
        let mut counts = self.counts(ctx, role);
        // The pairs of nodes for which this round has found no shard.
        let mut tried = BTreeSet::new();
        for _ in 0..limit {
            let Some((shard, source, target)) = self.search(ctx, role, &counts, &mut tried) else {
                return;
            };
            match role {
                Role::Copy => self.start_move(ctx, shard, source, target),
                Role::Primary => self.start_hand_over(ctx, shard, target),
            }
            counts
                .entry(source.node)
                .and_modify(|n| *n = n.saturating_sub(1));
            counts.entry(target.node).and_modify(|n| *n += 1);
            self.balance.exhausted = false;
        }
    }

    fn start_move(
        &mut self,
        ctx: &mut StepContext,
        shard: ShardId,
        source: ReplicaId,
        target: ReplicaId,
    ) {
        let Some(row) = ctx.tables.shard(shard) else {
            return;
        };
        let since = ctx.now;
        self.balance.moves.insert(
            shard,
            Move {
                source,
                target,
                since,
            },
        );
        let (replica, leaving) = (target, false);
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

    /// Returns the number of replicas or primaries that each usable node will have after the moves in progress.
    fn counts(&self, ctx: &StepContext, role: Role) -> BTreeMap<NodeId, usize> {
        let copies = |node: NodeId| {
            let shards = self.index.copies.get(&node);
            let mut count = self.index.replicas_at(node);
            for (shard, it) in &self.balance.moves {
                match shards.is_some_and(|shards| shards.contains(shard)) {
                    true => count -= usize::from(it.source.node == node),
                    false => count += usize::from(it.target.node == node),
                }
            }
            count
        };
        let nodes = ctx.tables.nodes().map(|node| node.id);
        let usable = nodes.filter(|node| self.is_usable(ctx, *node));
        let counts = usable.map(|node| match role {
            Role::Copy => (node, copies(node)),
            Role::Primary => (node, self.index.primaries_at(node)),
        });
        counts.collect()
    }

    /// Returns the next shard to move, with its source and its target. Skips the pairs of nodes in `tried`, and adds those
    /// for which it finds no shard.
    fn search(
        &mut self,
        ctx: &StepContext,
        role: Role,
        counts: &BTreeMap<NodeId, usize>,
        tried: &mut BTreeSet<(NodeId, NodeId)>,
    ) -> Option<(ShardId, ReplicaId, ReplicaId)> {
        let cursor = *self.balance.cursor(role);
        let mut last = None;
        for (source, target) in uneven_pairs(ctx, counts) {
            if tried.contains(&(source.id, target.id)) {
                continue;
            }
            let shards = match role {
                Role::Copy => self.index.copies.get(&source.id),
                Role::Primary => self
                    .index
                    .primaries
                    .get(&source.process())
                    .map(|of| &of.shards),
            };
            let fits = |shard| {
                let is_busy =
                    self.balance.moves.contains_key(&shard) || self.shards.of(shard).is_changing();
                !is_busy
                    && match role {
                        Role::Copy => self.may_move(ctx, shard, source, target),
                        Role::Primary => self.may_lead(ctx, shard, source, target),
                    }
            };
            if let Some(shard) = find_shard(shards, cursor, &mut last, fits) {
                *self.balance.cursor(role) = shard;
                return Some((shard, source.copy(), target.copy()));
            }
            tried.insert((source.id, target.id));
        }
        if let Some(last) = last {
            *self.balance.cursor(role) = last;
            self.balance.exhausted = false;
        }
        None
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
        if !movable || row.has_replica(target.copy()) || (for_writers && source.site != target.site)
        {
            return false;
        }
        let Some(namespace) = ctx.tables.namespace(row.namespace) else {
            return false;
        };
        let settings = &namespace.settings;
        let rest = row.copies().filter(|replica| *replica != source.copy());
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
}

/// Returns the first shard after `cursor` that satisfies `fits`. If the scan stops at its limit, `last` is set to the last
/// scanned shard.
fn find_shard(
    shards: Option<&BTreeSet<ShardId>>,
    cursor: ShardId,
    last: &mut Option<ShardId>,
    fits: impl Fn(ShardId) -> bool,
) -> Option<ShardId> {
    let shards = shards?;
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

/// Returns pairs of an overloaded and an underloaded node, relative to capacity, most uneven first. A pair qualifies only
/// if the first node still has the higher load after one move.
fn uneven_pairs<'t>(
    ctx: &StepContext<'t>,
    counts: &BTreeMap<NodeId, usize>,
) -> Vec<(&'t NodeRow, &'t NodeRow)> {
    let share = |node: &NodeRow, count: usize| count * 1_024 / node.capacity.max(1) as usize;
    let nodes = counts.iter();
    let nodes = nodes.filter_map(|(node, count)| Some((ctx.tables.node(*node)?, *count)));
    let mut nodes: Vec<(&NodeRow, usize)> = nodes.collect();
    nodes.sort_by_key(|(node, count)| (share(node, *count), node.id));
    let mut pairs = Vec::new();
    for (source, most) in nodes.iter().rev() {
        for (target, fewest) in &nodes {
            let is_even = share(source, most.saturating_sub(1)) <= share(target, fewest + 1);
            if is_even || pairs.len() == PAIRS_MAX {
                break;
            }
            pairs.push((*source, *target));
        }
    }
    pairs
}

/// Returns whether the shard has a joining or leaving replica, or more replicas than its namespace requires.
fn has_surplus(ctx: &StepContext, row: &ShardRow) -> bool {
    let namespace = ctx.tables.namespace(row.namespace);
    let required = namespace.map_or(0, |it| it.settings.copies as usize);
    !row.joining.is_empty() || row.copies().count() > required
}

/// Returns whether the shard has no failover, no joining replica, and no open cut (a failover whose orphans are still
/// unresolved).
fn is_settled(row: &ShardRow) -> bool {
    row.begun.is_none() && row.joining.is_empty() && row.open_cuts.is_empty()
}
