//! Graceful hand-over: the primary blocks new requests, waits until the target has its whole log, and then promises the
//! next epoch, which ends its own.
//!
//! Nothing is recorded before the promise, so after a failure the primary simply continues. From the promise on, the
//! hand-over is a failover with a preferred target and an old primary that is already sealed. If the target is lost at
//! that point, the old primary is promoted again.

use super::failover::PromiseResponse;
use super::message::{HandOver, HandOverOutcome, HandOverResponse};
use super::shards::Shards;
use super::step_context::StepContext;
use crate::time::Instant;
use understudy_proto::ids::{Epoch, NamespaceId, ProcessId, ReplicaId, ShardId};

/// A hand-over that was requested and has no response yet.
#[derive(Debug)]
pub(super) struct PendingHandOver {
    pub(super) primary: ProcessId,
    pub(super) namespace: NamespaceId,
    pub(super) epoch: Epoch,
    /// The replica that must have the whole log before the primary promises.
    target: ReplicaId,
    /// The replica to promote: the target, or the primary itself in a change of mode.
    pub(super) successor: ReplicaId,
    since: Instant,
    last_sent: Instant,
}

impl Shards {
    pub(super) fn start_hand_over(
        &mut self,
        ctx: &mut StepContext,
        shard: ShardId,
        target: ReplicaId,
    ) {
        if ctx.may_take_over(shard, target) {
            self.request_hand_over(ctx, shard, target, target);
        }
    }

    pub(super) fn request_hand_over(
        &mut self,
        ctx: &mut StepContext,
        shard: ShardId,
        target: ReplicaId,
        successor: ReplicaId,
    ) {
        let Some(row) = ctx.tables.shard(shard) else {
            return;
        };
        let Some(primary) = row.primary else {
            return;
        };
        let under_way = self.of(shard);
        if under_way.failover.is_some() || under_way.hand_over.is_some() {
            return;
        }
        let pending = PendingHandOver {
            primary,
            namespace: row.namespace,
            epoch: row.epoch,
            target,
            successor,
            since: ctx.now,
            last_sent: ctx.now,
        };
        self.change(shard, |it| it.hand_over = Some(pending));
        self.send_hand_over(ctx, shard);
    }

    fn send_hand_over(&mut self, ctx: &mut StepContext, shard: ShardId) {
        self.change(shard, |it| {
            let Some(pending) = &mut it.hand_over else {
                return;
            };
            pending.last_sent = ctx.now;
            let hand_over = HandOver {
                shard,
                epoch: pending.epoch,
                new_epoch: pending.epoch.next(),
                target: pending.target,
            };
            ctx.out.hand_over(pending.primary, hand_over);
        });
    }

    /// Resends requests, and ends backoffs. Returns the shards whose hand-over has timed out.
    pub(super) fn drive_hand_overs(&mut self, ctx: &mut StepContext) -> Vec<ShardId> {
        let limit = ctx.settings.hand_over_limit.scale(2, 1);
        let (mut resend, mut timed_out) = (Vec::new(), Vec::new());
        for (shard, pending) in self.handing_over() {
            if ctx.now.since(pending.since) >= limit {
                timed_out.push(shard);
            } else if ctx.now.since(pending.last_sent) >= ctx.settings.request_retry {
                resend.push(shard);
            }
        }
        resend.iter().for_each(|s| self.send_hand_over(ctx, *s));
        timed_out.iter().for_each(|s| self.abort_hand_over(ctx, *s));
        let cooled_down = |at: Instant| at <= ctx.now;
        let cooled_down = self
            .all()
            .filter(|(_, it)| it.no_hand_over_before.is_some_and(cooled_down));
        let cooled_down: Vec<ShardId> = cooled_down.map(|(shard, _)| shard).collect();
        for shard in cooled_down {
            self.change(shard, |it| it.no_hand_over_before = None);
        }
        timed_out
    }

    fn abort_hand_over(&mut self, ctx: &StepContext, shard: ShardId) {
        self.change(shard, |it| {
            it.hand_over = None;
            it.no_hand_over_before = Some(ctx.now + ctx.settings.hand_over_limit);
        });
    }

    /// Returns the shards whose hand-over has failed.
    pub(super) fn on_hand_over_response(
        &mut self,
        ctx: &mut StepContext,
        response: HandOverResponse,
    ) -> Vec<ShardId> {
        let mut failed = Vec::new();
        for (hand_over, outcome) in response.hand_overs {
            let shard = hand_over.shard;
            let expected = self.of(shard).hand_over.as_ref().filter(|h| {
                h.primary == response.from
                    && h.epoch == hand_over.epoch
                    && h.target == hand_over.target
            });
            let Some(successor) = expected.map(|pending| pending.successor) else {
                continue;
            };
            match outcome {
                HandOverOutcome::Failed => {
                    self.abort_hand_over(ctx, shard);
                    failed.push(shard);
                }
                HandOverOutcome::Promised { last } => {
                    let epoch = hand_over.new_epoch;
                    self.begin_failover(ctx, shard, epoch, Some(successor));
                    self.change(shard, |it| it.hand_over = None);
                    self.change_failover(shard, |failover| {
                        let sealed = PromiseResponse::Sealed { last };
                        failover.on_response(epoch, response.from, sealed, ctx.now);
                    });
                    self.drive_failover(ctx, shard);
                }
            }
        }
        failed
    }
}
