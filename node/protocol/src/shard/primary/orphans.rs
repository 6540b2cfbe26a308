//! Handles *orphans*: records that a failover left on a replica and that the new primary lacks. Followers submit their
//! orphans, and the primary reconciles its own. `reconcile.rs` decides each outcome.
//!
//! A submission may arrive long after the follower has resent it, on a connection that the follower has abandoned. By
//! then the failover may be settled, and the dedup entry that identifies the orphan may have expired. So only the
//! follower's newest stream counts, and on that stream no orphan is reconciled twice.

use super::Primary;
use crate::shard::message::{Message, Submit, Submitted};
use crate::shard::step::Step;
use crate::store::StoreError;
use understudy_proto::NodeId;

impl Primary {
    /// Reconciles the orphans that a follower submitted, and responds with their outcomes.
    pub(super) fn on_submit(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        submit: &Submit,
    ) -> Result<(), StoreError> {
        if !step.local.assignment().has_follower(submit.copy) || !self.may_log(step) {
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
        let new = self.reconciler.reconcile(step, log, new, distribution)?;
        if !new.is_empty() {
            self.expiry.on_reconciled();
            self.sweeps.on_reconciled(step.now);
        }
        progress.on_reconciled(&new);
        self.queue_orphan(step.local, step.now, !new.is_empty());
        reconciled.extend(new);
        let response = Submitted {
            epoch: submit.epoch,
            stream: submit.stream,
            reconciled,
            durable_on_all: self.tracker.durable_on_all(step.local),
        };
        step.send(from, Message::Submitted(response));
        Ok(())
    }

    /// Reconciles the orphans that this replica acquired before it became primary.
    pub(super) fn reconcile_own(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        if step.local.orphans() == 0 || !self.may_log(step) {
            return Ok(());
        }
        let on_all = self.tracker.durable_on_all(step.local);
        let (log, distribution) = (&mut self.log, &self.distribution);
        let progressed = self
            .reconciler
            .reconcile_own(step, log, on_all, distribution)?;
        self.queue_orphan(step.local, step.now, progressed);
        if progressed {
            self.expiry.on_reconciled();
            self.sweeps.on_reconciled(step.now);
        }
        Ok(())
    }

    /// Whether the primary may log records on its own initiative.
    pub(super) fn may_log(&self, step: &Step<'_>) -> bool {
        self.is_writable(step) && self.has_room(step.local)
    }

    /// Whether the primary has a lease, no hand-over is in progress, and an `in_sync` shard is able to commit.
    pub(super) fn is_writable(&self, step: &Step<'_>) -> bool {
        !self.hand_over.is_active()
            && self.may_respond(step)
            && !step.local.too_few_in_sync()
            && self.transactions.check_readable().is_ok()
    }
}
