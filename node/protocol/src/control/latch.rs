//! Starts and ends failovers. While its failover is in progress a shard is *latched*: the leader grants no lease for
//! it.
//!
//! The latch is set as soon as this leader decides on a failover, before anything is recorded. It holds until the epoch
//! in the shard's row reaches the failover's. Once the row records the failover (`begun`), this leader or a later one
//! will finish it.

use super::failover::Failover;
use super::shards::Shards;
use super::step_context::StepContext;
use crate::detector::Liveness;
use crate::tables::ShardRow;
use understudy_proto::ids::{Epoch, ProcessId, ReplicaId, ShardId};

impl Shards {
    /// Begins a failover for every shard whose primary has exited, was superseded or is down, or whose store is lost or
    /// has failed.
    pub(super) fn fail_over_lost_primaries(&mut self, ctx: &mut StepContext) {
        let lost = |p: &ProcessId| {
            ctx.tables.has_ended(*p)
                || ctx.tables.process_of(p.copy()) != Some(*p)
                || ctx.tables.is_lost(p.copy())
                || ctx.nodes.store_failed_since(*p).is_some()
                || ctx.liveness(p.node) == Liveness::Down
        };
        let lost = Vec::from_iter(ctx.index.primaries().filter(lost));
        for process in lost {
            self.fail_over_process(ctx, process);
        }
    }

    /// Begins a failover for every shard whose primary is `process`.
    pub(super) fn fail_over_process(&mut self, ctx: &mut StepContext, process: ProcessId) {
        for shard in ctx.index.led_by(process).shards.iter().copied() {
            self.begin_failover(ctx, shard, Epoch::ZERO, None);
        }
    }

    /// Returns whether the shard's failover is in progress, in which case no process gets a lease for it.
    pub(super) fn is_latched(&self, shard: ShardId) -> bool {
        self.of(shard).failover.is_some()
    }

    pub(super) fn latched(&self) -> impl Iterator<Item = ShardId> {
        self.failing_over().map(|(shard, _)| shard)
    }

    /// Latches the shard and starts its failover, or raises the epoch of a failover in progress.
    pub(super) fn begin_failover(
        &mut self,
        ctx: &mut StepContext,
        shard: ShardId,
        at_least: Epoch,
        preferred: Option<ReplicaId>,
    ) {
        if self.latch(ctx, shard, at_least, preferred) {
            self.drive_failover(ctx, shard);
        }
    }

    /// Latches the shard, or raises the epoch of its failover. Returns whether the failover needs to be driven.
    fn latch(
        &mut self,
        ctx: &StepContext,
        shard: ShardId,
        at_least: Epoch,
        preferred: Option<ReplicaId>,
    ) -> bool {
        let Some(row) = ctx.tables.shard(shard) else {
            return false;
        };
        let Some(primary) = row.primary else {
            return false;
        };
        let recorded = row.begun.map_or(Epoch::ZERO, |b| b.epoch);
        let epoch = at_least.max(row.epoch.next()).max(recorded);
        let last_grant = ctx.nodes.last_granted(primary);
        self.change(shard, |it| {
            if let Some(failover) = &mut it.failover {
                return failover.raise(epoch);
            }
            let successor = it.hand_over.as_ref().map(|h| h.successor);
            let recorded = row.begun.and_then(|b| b.preferred);
            let preferred = preferred.or(successor).or(recorded);
            let failover = Failover::new(row.epoch, epoch, primary, last_grant, preferred);
            it.failover = Some(failover);
            true
        })
    }

    /// Synchronizes the latch with the shard's row: resumes a failover that an earlier leader began, and releases one
    /// that has finished.
    pub(super) fn sync_latch(&mut self, ctx: &StepContext, shard: ShardId, row: &ShardRow) {
        let finished = self.change(shard, |it| {
            it.hand_over.take_if(|h| h.epoch < row.epoch);
            it.failover.take_if(|f| f.old_epoch() < row.epoch)
        });
        if let Some(failover) = finished
            && failover.epoch() > row.epoch
        {
            // An earlier leader's promotion to a lower epoch was applied first. Replicas may have promised this
            // failover's higher epoch, so another failover is needed.
            self.latch(ctx, shard, failover.epoch(), None);
        }
        if let Some(begun) = row.begun {
            self.latch(ctx, shard, begun.epoch, begun.preferred);
        }
    }
}
