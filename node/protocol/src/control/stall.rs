//! Fails over in_sync shards that are stalled: nothing commits although enough replicas are healthy. The leader first
//! waits for `stall_max`, and then promotes another replica.
//!
//! A primary that reaches the managers but no replica keeps the managers' lease. It has one member after another
//! dropped from the in-sync set, until the set stays below the minimum. A replica that left at that point is still a
//! candidate, because nothing has committed without it. The old primary is sealed as in every failover, but is excluded
//! from promotion for a while. Its extra records were never acknowledged.
//!
//! If an undamaged candidate stays out of the set, the primary cannot reach it. Damaged and joining replicas then also
//! count as available, because another primary would complete them. Otherwise they do not count: the current primary
//! may be filling them, and a failover might restart their snapshots.
//!
//! A replica on a draining node counts too, because the drain cannot end while the shard is stalled. These rules only
//! decide when an ordinary failover begins, so no invariant but progress (I13) depends on them.
//!
//! The leader also waits while a secondary catches up over a slow link. That wait ends, because the primary logs no new
//! writes meanwhile.
//!
//! The leader cannot know whether the other replicas reach each other, so the wait doubles with each attempt. If a
//! replica must be completed first, it doubles many more times: two candidates that cannot reach each other alternate
//! as primary, and one of them must stay long enough for a snapshot.

use super::dirty::Dirty;
use super::health::Health;
use super::shards::Shards;
use super::step_context::StepContext;
use crate::tables::ShardRow;
use crate::time::{Duration, Instant};
use understudy_proto::ids::{Epoch, ProcessId, ReplicaId, ShardId};

/// The maximum number of times that the wait doubles.
const DOUBLINGS_MAX: u32 = 5;
/// The maximum number of doublings if the next primary might restart a snapshot. The longest wait is about a day.
const SNAPSHOT_DOUBLINGS_MAX: u32 = 14;

/// The state of a shard whose in-sync set is too small to commit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stall {
    epoch: Epoch,
    /// The start of the stall in `epoch`.
    since: Instant,
    /// The number of failovers that did not end the stall.
    attempts: u32,
}

impl Stall {
    /// Returns the stall state after the shard's row has changed.
    pub(super) fn update(previous: Option<Stall>, row: &ShardRow, now: Instant) -> Option<Stall> {
        let epoch = Some(row.epoch).filter(|epoch| !row.can_commit() && *epoch > Epoch::ZERO)?;
        let attempts = previous.map_or(0, |previous| previous.attempts);
        let same = previous.filter(|previous| previous.epoch == epoch);
        Some(same.unwrap_or(Stall {
            epoch,
            since: now,
            attempts,
        }))
    }

    fn is_overdue(&self, wait: Duration, now: Instant) -> bool {
        self.has_lasted(wait, DOUBLINGS_MAX, now)
    }

    fn has_lasted(&self, wait: Duration, doublings_max: u32, now: Instant) -> bool {
        now.since(self.since) >= wait.scale(1 << self.attempts.min(doublings_max), 1)
    }
}

impl Shards {
    /// Returns whether the shard has been stalled for so long that any replica able to rejoin the in-sync set would
    /// have done so.
    pub(super) fn is_stalled(&self, ctx: &StepContext, shard: ShardId) -> bool {
        let stall = self.of(shard).stall;
        stall.is_some_and(|it| it.is_overdue(ctx.settings.stall_max, ctx.now))
    }

    pub(super) fn end_stalls(&mut self, ctx: &mut StepContext, health: &Health, dirty: &mut Dirty) {
        let wait = ctx.settings.stall_max;
        let stalled = self.all().filter(|(_, it)| {
            let overdue = it.stall.is_some_and(|it| it.is_overdue(wait, ctx.now));
            overdue && !it.is_changing()
        });
        let stalled: Vec<ShardId> = stalled.map(|(shard, _)| shard).collect();
        // A damaged replica may be rebuilt now.
        dirty.extend(stalled.iter().copied());
        for shard in stalled {
            let Some(assignment) = ctx.tables.shard(shard) else {
                continue;
            };
            if health.is_catching_up(ctx, shard, assignment, wait) {
                continue;
            }
            let primary = assignment.primary.map(ProcessId::copy);
            let Some(primary) =
                primary.filter(|it| self.others_would_commit(ctx, shard, assignment, *it))
            else {
                continue;
            };
            self.begin_failover(ctx, shard, Epoch::ZERO, None);
            let until = ctx.now + wait;
            self.change(shard, |it| {
                if let Some(stall) = &mut it.stall {
                    stall.attempts += 1;
                }
                if let Some(failover) = &mut it.failover {
                    failover.exclude(primary, until);
                }
            });
        }
    }

    /// Returns whether another candidate, as primary, would have enough replicas to commit.
    fn others_would_commit(
        &self,
        ctx: &StepContext,
        shard: ShardId,
        assignment: &ShardRow,
        primary: ReplicaId,
    ) -> bool {
        let is_sound = |replica: &ReplicaId| {
            let report = ctx.nodes.report(shard, *replica);
            ctx.can_replicate(replica.node) && report.is_some_and(|report| !report.damaged)
        };
        let others = || assignment.copies().filter(|replica| *replica != primary);
        let successors = assignment
            .candidates()
            .filter(|it| *it != primary && is_sound(it));
        let successors: Vec<ReplicaId> = successors.collect();
        let wait = ctx.settings.stall_max;
        let stall = self.of(shard).stall;
        let had_time = stall.is_some_and(|it| it.has_lasted(wait, SNAPSHOT_DOUBLINGS_MAX, ctx.now));
        let available = if had_time
            && successors
                .iter()
                .any(|replica| !assignment.in_sync.contains(replica))
        {
            let stays = |replica: &ReplicaId| !assignment.leaving.contains(replica);
            let runs = |replica: &ReplicaId| ctx.can_replicate(replica.node);
            others().filter(stays).filter(runs).count()
        } else {
            let is_complete = |replica: &ReplicaId| assignment.is_secondary(*replica);
            others().filter(is_complete).filter(is_sound).count()
        };
        !successors.is_empty()
            && assignment
                .min_in_sync
                .is_some_and(|min| available >= min as usize)
    }
}
