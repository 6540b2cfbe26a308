//! Handles *orphans*: records that a failover left on a replica and that the new primary lacks. Followers submit their
//! orphans, and the primary reconciles its own. `reconcile.rs` decides each outcome.
//!
//! A submission may arrive long after the follower has resent it, on a connection that the follower has abandoned. By
//! then the failover may be settled, and the dedup entry that identifies the orphan may have expired. So only the
//! follower's newest stream counts, and on that stream no orphan is reconciled twice.

use super::Primary;
use crate::shard::effect::{Context, Effect};
use crate::shard::local::LocalReplica;
use crate::shard::message::{Message, Submit, Submitted};
use crate::store::StoreError;
use understudy_proto::NodeId;

impl Primary {
    /// Reconciles the orphans that a follower submitted, and responds with their outcomes.
    pub(super) fn on_submit(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        from: NodeId,
        submit: &Submit,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if !local.assignment().has_follower(submit.copy) || !self.may_log(local, context) {
            // The follower will retry.
            return Ok(());
        }
        let Some(progress) = self.streams.reconciled(submit.copy, submit.stream) else {
            // The submission is stale, or the follower will resubscribe after the next heartbeat (pulse).
            return Ok(());
        };
        let (log, distribution) = (&mut self.log, &self.distribution);
        let mut reconciled = progress.repeat_results(&submit.orphans);
        let new = &submit.orphans[reconciled.len()..];
        let new = self
            .reconciler
            .reconcile(local, context, log, new, distribution, out)?;
        if !new.is_empty() {
            self.expiry.on_reconciled();
            self.sweeps.on_reconciled(context.now);
        }
        progress.on_reconciled(&new);
        self.queue_orphan(local, context.now, !new.is_empty());
        reconciled.extend(new);
        let response = Submitted {
            epoch: submit.epoch,
            stream: submit.stream,
            reconciled,
            durable_on_all: self.tracker.durable_on_all(local),
        };
        out.push(Effect::Send {
            to: from,
            message: Message::Submitted(response),
        });
        Ok(())
    }

    /// Reconciles the orphans that this replica acquired before it became primary.
    pub(super) fn reconcile_own(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if local.orphans() == 0 || !self.may_log(local, context) {
            return Ok(());
        }
        let on_all = self.tracker.durable_on_all(local);
        let (log, distribution) = (&mut self.log, &self.distribution);
        let progressed =
            self.reconciler
                .reconcile_own(local, context, log, on_all, distribution, out)?;
        self.queue_orphan(local, context.now, progressed);
        if progressed {
            self.expiry.on_reconciled();
            self.sweeps.on_reconciled(context.now);
        }
        Ok(())
    }

    /// Whether the primary may log records on its own initiative.
    pub(super) fn may_log(&self, local: &LocalReplica, context: &Context<'_>) -> bool {
        self.is_writable(local, context) && self.has_room(local)
    }

    /// Whether the primary has a lease, no hand-over is in progress, and an `in_sync` shard is able to commit.
    pub(super) fn is_writable(&self, local: &LocalReplica, context: &Context<'_>) -> bool {
        !self.hand_over.is_active()
            && self.may_respond(local, context)
            && !local.too_few_in_sync()
            && self.transactions.check_readable().is_ok()
    }
}
