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
        if !step.local.assignment().has_follower(submit.copy) || !self.writer.may_log(step) {
            // The follower will retry.
            return Ok(());
        }
        let streams = &mut self.writer.followers.streams;
        let Some(progress) = streams.reconciled(submit.copy, submit.stream) else {
            // The submission is stale, or the follower will resubscribe after the next heartbeat (pulse).
            return Ok(());
        };
        let mut reconciled = progress.repeat_results(&submit.orphans);
        let new = &submit.orphans[reconciled.len()..];
        let (writer, locks) = (&mut self.writer, self.transactions.locks());
        let new = self.reconciler.reconcile(step, writer, locks, new)?;
        let streams = &mut writer.followers.streams;
        if let Some(progress) = streams.reconciled(submit.copy, submit.stream) {
            progress.on_reconciled(&new);
        }
        self.after_reconciling(step, !new.is_empty());
        reconciled.extend(new);
        let response = Submitted {
            epoch: submit.epoch,
            stream: submit.stream,
            reconciled,
            durable_on_all: self.writer.followers.tracker().durable_on_all(step.local),
        };
        step.send(from, Message::Submitted(response));
        Ok(())
    }

    /// Reconciles the orphans that this replica acquired before it became primary.
    pub(super) fn reconcile_own(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        if step.local.orphans() == 0 || !self.writer.may_log(step) {
            return Ok(());
        }
        let (writer, locks) = (&mut self.writer, self.transactions.locks());
        let has_progressed = self.reconciler.reconcile_own(step, writer, locks)?;
        self.after_reconciling(step, has_progressed);
        Ok(())
    }

    fn after_reconciling(&mut self, step: &Step<'_>, has_progressed: bool) {
        if has_progressed {
            self.writer.expiry.on_reconciled();
            self.sweeps.on_reconciled(step.now);
            self.transactions.end_orphan_turn(step.local);
        }
        if let Some(orphan) = self.reconciler.take_blocked() {
            self.transactions.queue_orphan(step, orphan);
        }
    }
}
