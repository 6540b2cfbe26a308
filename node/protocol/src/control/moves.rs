//! Tracks the replica moves of rebalancing. To move a replica, an extra one joins. When that is complete, the replica on
//! the source node is removed, after a hand-over if it is the primary. A move is cancelled only if it makes no progress,
//! however long it takes.
//!
//! The leader does not know the sizes of shards, so it limits the data in transfer by the time that moves take. It begins
//! with one move at a time. Each quick move allows one more concurrent move, up to `joins_max`, and a slow move resets the
//! limit to one. The limit also applies within each namespace. So small shards move in parallel, and the large shards of a
//! namespace one at a time.

use super::dirty::Dirty;
use super::load::{Counts, Role};
use super::shards::Shards;
use super::step_context::StepContext;
use crate::tables::sites::Spread;
use crate::tables::{RowOp, ShardRow, Tables};
use crate::time::{Duration, Instant};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use understudy_proto::ids::{LogPosition, NamespaceId, NodeId, ReplicaId, ShardId};

/// A move is cancelled after this long without progress.
const STALL_MAX: Duration = Duration::from_millis(5 * 60_000);
/// A move that takes this long is slow.
const SLOW_MOVE: Duration = Duration::from_millis(2_000);

#[derive(Debug, Default)]
pub(super) struct Moves {
    by_shard: BTreeMap<ShardId, Move>,
    /// Each namespace's number of quick moves since the last slow move.
    quick: BTreeMap<NamespaceId, usize>,
}

/// A move lasts from the proposal of the extra replica until the shard has no surplus replica.
#[derive(Clone, Copy, Debug)]
struct Move {
    namespace: NamespaceId,
    /// `None` if an earlier leader began the move.
    source: Option<ReplicaId>,
    target: ReplicaId,
    since: Instant,
    /// A value that changes whenever the target stores data, until it is complete.
    progress: Option<(LogPosition, u64)>,
    progress_at: Instant,
    no_hand_over_before: Instant,
}

pub(super) enum MoveEnd {
    /// The move has failed, and its extra replica is still in the row.
    Cancelled,
    /// The move has finished, or its extra replica is not in the row.
    Settled(ShardId),
}

impl Moves {
    fn insert(
        &mut self,
        shard: ShardId,
        row: &ShardRow,
        source: Option<ReplicaId>,
        target: ReplicaId,
        now: Instant,
    ) {
        let new = Move {
            namespace: row.namespace,
            source,
            target,
            since: now,
            progress: None,
            progress_at: now,
            no_hand_over_before: now,
        };
        self.by_shard.entry(shard).or_insert(new);
    }

    /// Doubles the time between attempts, because each one blocks writes.
    pub(super) fn on_hand_over_failed(&mut self, shard: ShardId, now: Instant) {
        if let Some(it) = self.by_shard.get_mut(&shard) {
            it.no_hand_over_before = now + now.since(it.progress_at);
        }
    }

    pub(super) fn may_hand_over(&self, shard: ShardId, now: Instant) -> bool {
        self.by_shard
            .get(&shard)
            .is_some_and(|it| now >= it.no_hand_over_before)
    }

    pub(super) fn slow_down(&mut self) {
        self.quick.clear();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_shard.is_empty()
    }

    pub(super) fn contains(&self, shard: ShardId) -> bool {
        self.by_shard.contains_key(&shard)
    }

    pub(super) fn is_source(&self, shard: ShardId, replica: ReplicaId) -> bool {
        self.by_shard
            .get(&shard)
            .is_some_and(|it| it.source == Some(replica))
    }

    pub(super) fn is_target(&self, shard: ShardId, replica: ReplicaId) -> bool {
        self.by_shard
            .get(&shard)
            .is_some_and(|it| it.target == replica)
    }

    /// Leaves out adopted moves, which may be repairs.
    pub(super) fn count_to(&self, node: NodeId) -> usize {
        self.by_shard
            .values()
            .filter(|it| it.target.node == node && it.source.is_some())
            .count()
    }

    /// Returns the number of moves that may start now.
    pub(super) fn room(&self, joins_max: usize) -> usize {
        let limit = joins_max.min(self.quick.values().sum::<usize>() + 1);
        limit.saturating_sub(self.by_shard.len())
    }

    pub(super) fn has_room_in(&self, namespace: NamespaceId) -> bool {
        let moves = self
            .by_shard
            .values()
            .filter(|it| it.namespace == namespace);
        moves.count() <= self.quick.get(&namespace).copied().unwrap_or(0)
    }

    /// Returns the changes that the moves have yet to make to the nodes' numbers of replicas.
    pub(super) fn remaining(&self, tables: &Tables) -> Counts {
        let mut changes = Counts::default();
        for (shard, it) in &self.by_shard {
            let is_in_row = |replica| {
                tables
                    .shard(*shard)
                    .is_some_and(|row| row.has_replica(replica))
            };
            if let Some(source) = it.source.filter(|source| is_in_row(*source)) {
                changes.add(Role::Copy, it.namespace, source.node, -1);
            }
            if !is_in_row(it.target) {
                changes.add(Role::Copy, it.namespace, it.target.node, 1);
            }
        }
        changes
    }

    /// Continues the moves of earlier leaders: the replicas that a shard has beyond enough complete ones. These include
    /// replacements, because a node that is down now may have been up when the transfer began.
    pub(super) fn adopt(&mut self, ctx: &StepContext, shards: &Shards) {
        for (shard, row) in ctx.tables.shards() {
            let (complete, required) = (row.complete_replicas().count(), required(ctx.tables, row));
            let target = match row.joining.difference(&row.leaving).next() {
                Some(joining) if complete >= required => Some(*joining),
                _ if complete > required => likely_target(ctx, shards, row),
                _ => None,
            };
            if let Some(target) = target {
                self.insert(*shard, row, None, target, ctx.now);
            }
        }
    }

    pub(super) fn start(
        &mut self,
        ctx: &mut StepContext,
        shards: &mut Shards,
        shard: ShardId,
        source: ReplicaId,
        target: ReplicaId,
    ) {
        let Some(row) = ctx.tables.shard(shard) else {
            return;
        };
        self.insert(shard, row, Some(source), target, ctx.now);
        let (copy, leaving) = (target, false);
        shards.propose_change(ctx, shard, row, RowOp::AddJoining { copy, leaving });
    }

    /// Forgets the moves that have finished or failed, and adjusts the limit on concurrent moves.
    pub(super) fn end(&mut self, ctx: &StepContext, dirty: &mut Dirty) -> Vec<MoveEnd> {
        let mut ends = Vec::new();
        for (shard, mut it) in std::mem::take(&mut self.by_shard) {
            let report = ctx.nodes.report(shard, it.target);
            let progress = report.map(|report| (report.last, report.transfer_batches));
            let row = ctx.tables.shard(shard);
            let row = row.filter(|row| row.has_replica(it.target));
            if row.is_some_and(|row| row.candidates().any(|replica| replica == it.target)) {
                // A hand-over may be due.
                dirty.insert(shard);
            } else if progress != it.progress {
                (it.progress, it.progress_at) = (progress, ctx.now);
            }
            let age = ctx.now.since(it.since);
            let is_finished = row.is_some_and(|row| {
                row.joining.is_empty() && row.copies().count() <= required(ctx.tables, row)
            });
            let has_failed = match row {
                Some(_) => {
                    ctx.now.since(it.progress_at) >= STALL_MAX || ctx.is_unwell(it.target.node)
                }
                // A replica that is not in the row may only be proposed so far, so wait before forgetting it.
                None => age >= ctx.settings.proposal_retry.scale(4, 1),
            };
            if age >= SLOW_MOVE {
                self.slow_down();
            } else if is_finished {
                *self.quick.entry(it.namespace).or_default() += 1;
            }
            if has_failed && row.is_some() {
                // Planning removes the extra replica.
                dirty.insert(shard);
                ends.push(MoveEnd::Cancelled);
            } else if is_finished || has_failed {
                ends.push(MoveEnd::Settled(shard));
            } else {
                self.by_shard.insert(shard, it);
            }
        }
        ends
    }
}

fn required(tables: &Tables, row: &ShardRow) -> usize {
    let namespace = tables.namespace(row.namespace);
    namespace.map_or(0, |it| it.settings.copies as usize)
}

/// A row does not show which complete replica is new. In the site that must give up a replica, a move goes to the node
/// with the lower load. A wrong guess only changes which surplus replica is removed.
fn likely_target(ctx: &StepContext, shards: &Shards, row: &ShardRow) -> Option<ReplicaId> {
    let spread = Spread::of(ctx.tables, row.complete_replicas());
    row.complete_replicas().min_by_key(|it| {
        let in_site = ctx
            .tables
            .node(it.node)
            .map(|node| spread.count(&node.site));
        (Reverse(in_site), shards.load(ctx, Role::Copy, row, it.node))
    })
}
