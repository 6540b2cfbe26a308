//! Submits a follower's *orphans* (records that a failover left behind) to its primary, in position order. Each orphan
//! is kept until the record with its outcome is durable on this replica, the primary and all secondaries.
//!
//! One message is in flight at a time, and is resent after a timeout. That is safe, because the primary gives the same
//! orphan the same outcome.

use super::subscription::{Phase, Subscription};
use crate::shard::local::OrphanProgress;
use crate::shard::message::{Message, Submit, Submitted};
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::time::Instant;

/// The number of heartbeat intervals to wait for a response before the page is resent.
const TIMEOUT_INTERVALS: u64 = 10;
/// After progress, a refused page is resent this many times sooner than usual, with doubling pauses.
const QUICK_RETRIES: u32 = 5;

#[derive(Debug, Default)]
pub struct OrphanSubmission {
    progress: OrphanProgress,
    /// The send time of the last message.
    sent_at: Option<Instant>,
    /// Whether that message still has no response.
    awaits_response: bool,
    /// Whether that message had orphans.
    has_page: bool,
    /// The remaining quick retries. A primary that has just made progress usually waits only for its disk.
    quick_retries: u32,
}

impl OrphanSubmission {
    /// Submits the next orphans. If there are none, the message polls how far the earlier outcomes are durable.
    fn submit(
        &mut self,
        step: &mut Step<'_>,
        subscription: &Subscription,
    ) -> Result<(), StoreError> {
        let follows = subscription.phase() == Phase::Streaming;
        if step.local.orphans() == 0 || step.local.is_staging() || !follows {
            return Ok(());
        }
        if self.progress.is_new() && !step.local.is_orphan_log_flushed() {
            return Ok(());
        }
        let orphans = self.progress.next_page(step.shard(), step.context)?;
        (self.sent_at, self.awaits_response) = (Some(step.now), true);
        self.has_page = !orphans.is_empty();
        let submit = Submit {
            epoch: subscription.epoch(),
            stream: subscription.stream(),
            copy: step.local.id(),
            orphans,
        };
        step.send(subscription.primary(), Message::Submit(submit));
        Ok(())
    }

    /// Submits once per heartbeat interval while there are orphans, or after the timeout if a response is outstanding.
    pub fn submit_when_due(
        &mut self,
        step: &mut Step<'_>,
        subscription: &Subscription,
    ) -> Result<(), StoreError> {
        let pause = match self.awaits_response {
            true => step.interval().scale(TIMEOUT_INTERVALS, 1),
            false if self.has_page => step.interval().scale(1, 1 << self.quick_retries),
            false => step.interval(),
        };
        let early = |sent_at| step.now.since(sent_at) < pause;
        if self.sent_at.is_some_and(early) {
            return Ok(());
        }
        self.submit(step, subscription)
    }

    pub fn on_submitted(
        &mut self,
        step: &mut Step<'_>,
        subscription: &Subscription,
        submitted: &Submitted,
    ) -> Result<(), StoreError> {
        if subscription.phase() != Phase::Streaming || step.local.is_staging() {
            return Ok(());
        }
        self.awaits_response = false;
        let progressed = self.progress.on_reconciled(&submitted.reconciled);
        self.quick_retries = match progressed {
            true => QUICK_RETRIES + 1,
            false => self.quick_retries.saturating_sub(1),
        };
        let upto = step.local.durable().min(submitted.durable_on_all);
        step.local
            .drop_orphans(self.progress.take_settled(upto), step.out);
        if progressed {
            self.submit(step, subscription)?;
        }
        Ok(())
    }
}
