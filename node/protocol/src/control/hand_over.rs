//! Graceful hand-over: the primary blocks new requests, waits until the target has its whole log, and then promises the
//! next epoch, which ends its own.
//!
//! Nothing is recorded before the promise, so after a failure the primary simply continues. From the promise on, the
//! hand-over is a failover with a preferred target and an old primary that is already sealed. If the target is lost at
//! that point, the old primary is promoted again.

use super::failover::PromiseResponse;
use super::leader::Leader;
use super::load::Role;
use super::message::{HandOver, HandOverOutcome, HandOverResponse};
use super::step_context::StepContext;
use crate::tables::{NodeState, Tables};
use crate::time::Instant;
use std::cmp::Reverse;
use understudy_proto::ids::{Epoch, NamespaceId, NodeId, ProcessId, ReplicaId, ShardId};

/// A hand-over that was requested and has no response yet.
#[derive(Debug)]
pub(super) struct PendingHandOver {
    primary: ProcessId,
    pub(super) namespace: NamespaceId,
    pub(super) epoch: Epoch,
    /// The replica that must have the whole log before the primary promises.
    pub(super) target: ReplicaId,
    /// The replica to promote: the target, or the primary itself in a change of mode.
    pub(super) successor: ReplicaId,
    since: Instant,
    last_sent: Instant,
}

impl Leader {
    pub(super) fn start_hand_over(
        &mut self,
        ctx: &mut StepContext,
        shard: ShardId,
        target: ReplicaId,
    ) {
        if self.may_take_over(ctx, shard, target) {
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
        let under_way = self.shards.of(shard);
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
        self.shards.change(shard, |it| it.hand_over = Some(pending));
        self.send_hand_over(ctx, shard);
    }

    /// Returns whether `replica` is a valid hand-over target. All code that chooses a target must filter by this.
    /// Otherwise a rejected target would be chosen forever, and the primary would never move.
    pub(super) fn may_take_over(
        &self,
        ctx: &StepContext,
        shard: ShardId,
        replica: ReplicaId,
    ) -> bool {
        let row = ctx.tables.shard(shard);
        row.is_some_and(|row| row.is_secondary(replica) && row.candidates().any(|c| c == replica))
            && row.is_some_and(|row| self.broken_link(row, replica).is_none())
            && self.is_sound(shard, replica)
            && self.is_usable(ctx, replica.node)
            && ctx.tables.process_of(replica).is_some()
    }

    fn send_hand_over(&mut self, ctx: &mut StepContext, shard: ShardId) {
        self.shards.change(shard, |it| {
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
            ctx.hand_over(pending.primary, hand_over);
        });
    }

    pub(super) fn drive_hand_overs(&mut self, ctx: &mut StepContext) {
        let limit = ctx.settings.hand_over_limit.scale(2, 1);
        let (mut resend, mut timed_out) = (Vec::new(), Vec::new());
        for (shard, pending) in self.shards.handing_over() {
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
            .shards
            .all()
            .filter(|(_, it)| it.no_hand_over_before.is_some_and(cooled_down));
        let cooled_down: Vec<ShardId> = cooled_down.map(|(shard, _)| shard).collect();
        for shard in cooled_down {
            self.shards
                .change(shard, |it| it.no_hand_over_before = None);
        }
    }

    fn abort_hand_over(&mut self, ctx: &StepContext, shard: ShardId) {
        self.near_writers.on_hand_over_failed(shard, ctx.now);
        self.moves.on_hand_over_failed(shard, ctx.now);
        self.shards.change(shard, |it| {
            it.hand_over = None;
            it.no_hand_over_before = Some(ctx.now + ctx.settings.hand_over_limit);
        });
    }

    pub(super) fn on_hand_over_response(
        &mut self,
        ctx: &mut StepContext,
        response: HandOverResponse,
    ) {
        for (hand_over, outcome) in response.hand_overs {
            let shard = hand_over.shard;
            let expected = self.shards.of(shard).hand_over.as_ref().filter(|h| {
                h.primary == response.from
                    && h.epoch == hand_over.epoch
                    && h.target == hand_over.target
            });
            let Some(successor) = expected.map(|pending| pending.successor) else {
                continue;
            };
            match outcome {
                HandOverOutcome::Failed => self.abort_hand_over(ctx, shard),
                HandOverOutcome::Promised { last } => {
                    let epoch = hand_over.new_epoch;
                    self.begin_failover(ctx, shard, epoch, Some(successor));
                    self.shards.change(shard, |it| it.hand_over = None);
                    self.shards.change_failover(shard, |failover| {
                        let sealed = PromiseResponse::Sealed { last };
                        failover.on_response(epoch, response.from, sealed, ctx.now);
                    });
                    self.drive_failover(ctx, shard);
                }
            }
        }
    }

    /// Moves the primary off a node that is stopping, is draining, or is in a site that the namespace does not allow.
    /// With `is_surplus`, moves it in any case.
    pub(super) fn plan_hand_over(
        &mut self,
        ctx: &mut StepContext,
        shard: ShardId,
        is_surplus: bool,
    ) {
        let Some(target) = self.hand_over_target(ctx, shard, is_surplus) else {
            return;
        };
        self.start_hand_over(ctx, shard, target);
    }

    fn hand_over_target(
        &self,
        ctx: &StepContext,
        shard: ShardId,
        is_surplus: bool,
    ) -> Option<ReplicaId> {
        let row = ctx.tables.shard(shard)?;
        let primary = row.primary?;
        let settings = &ctx.tables.namespace(row.namespace)?.settings;
        let site = |node: NodeId| ctx.tables.node(node).map_or("", |n| n.site.as_str());
        let unwanted = is_surplus
            || self.is_emptying(ctx.tables, primary.node)
            || !settings.allows_site(site(primary.node));
        let not_before = self.shards.of(shard).no_hand_over_before;
        if !unwanted || not_before.is_some_and(|at| ctx.now < at) {
            return None;
        }
        let busy = self.shards.handing_over();
        let busy = busy.filter(|(_, h)| h.primary == primary);
        if busy.count() >= ctx.settings.hand_overs_max {
            return None;
        }
        let position = |c: ReplicaId| self.nodes.report(shard, c).map(|r| r.last);
        let near = |c: &ReplicaId| self.near_writers.writer_site(shard) == Some(site(c.node));
        row.secondaries
            .iter()
            .copied()
            .filter(|c| self.may_take_over(ctx, shard, *c))
            .min_by_key(|c| {
                let load = self.load(ctx, Role::Primary, row, c.node);
                (
                    Reverse(near(c)),
                    settings.site_rank(site(c.node)),
                    load,
                    Reverse(position(*c)),
                )
            })
    }

    /// Returns whether primaries should move off the node. Its other replicas move only if the operator requested that.
    pub(super) fn is_emptying(&self, tables: &Tables, node: NodeId) -> bool {
        let condition = self.nodes.status(node).map(|h| h.condition());
        let drains = tables
            .node(node)
            .is_some_and(|n| n.drain || n.state == NodeState::Removed);
        drains || condition.is_some_and(|c| c != super::message::Condition::Serving)
    }
}
