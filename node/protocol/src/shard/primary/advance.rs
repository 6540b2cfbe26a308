//! The primary's reactions to progress: a batch became durable, a follower acknowledged, a tick arrived, or a hand-over
//! was requested.

use super::hand_over::HandOverStatus;
use super::requests::overloaded;
use super::write::refuse;
use super::{Primary, StepDown};
use crate::evaluate::Written;
use crate::record::Body;
use crate::shard::effect::{Caller, HandOver};
use crate::shard::local::LocalReplica;
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::time::Instant;
use understudy_proto::Epoch;
use understudy_proto::failure::Reason;

impl Primary {
    /// Handles newly durable batches.
    pub fn on_persisted(&mut self, step: &mut Step<'_>) -> Result<(), StepDown> {
        self.advance_commit(step)?;
        if !self.serving && self.start_batch <= step.local.persisted() && !step.local.is_in_sync() {
            self.start_serving(step)?;
        }
        self.send_responses(step);
        self.advance_transactions(step)?;
        self.replicate(step)?;
        self.reconcile_own(step)?;
        self.sweep_objects(step)?;
        self.advance_hand_over(step)
    }

    /// Handles a follower's acknowledgement or a new assignment. Either may advance the commit point, release
    /// responses, or complete a hand-over.
    pub(super) fn on_follower_progress(&mut self, step: &mut Step<'_>) -> Result<(), StepDown> {
        self.advance_commit(step)?;
        if step.local.is_in_sync() || self.responses.is_waiting_for_copies() {
            self.send_responses(step);
        }
        self.advance_transactions(step)?;
        self.advance_hand_over(step)
    }

    /// Advances the commit point of an `in_sync` shard as far as the acknowledgements allow.
    fn advance_commit(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        let start = self.log.start();
        let Some(upto) = self.members.commit_target(step.local, &self.tracker, start) else {
            return Ok(());
        };
        if !step.local.advance_commit(step.context, upto, step.out)? {
            return Ok(());
        }
        self.log.on_committed(upto);
        if !self.serving && upto >= start {
            self.start_serving(step)?;
        }
        if self.distribution.has_subscribers() {
            // Subscribers read from the followers, and there may be no later record soon to carry the commit point.
            self.streams.send_commit(step, self.log.epoch());
        }
        Ok(())
    }

    fn start_serving(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        let loaded = self.distribution.load(step);
        loaded.or_else(|error| step.ignore_if_damaged(error))?;
        self.load_transactions(step)?;
        self.serving = true;
        step.local.set_followed(self.epoch());
        Ok(())
    }

    /// See [`Replica::next_tick`](crate::shard::Replica::next_tick). An idle primary needs a tick only for its next
    /// heartbeat (pulse), its next scan for expired data, or a write's deadline.
    pub fn next_tick(&self, local: &LocalReplica) -> Instant {
        let is_idle = self.serving
            && !self.hand_over.is_active()
            && local.orphans() == 0
            && self.scrubs.is_idle()
            && self.deltas.is_idle()
            && !self.streams.has_chunk_requests();
        if !is_idle {
            return Instant::ZERO;
        }
        let scans = self.expiry.next_scan_at().min(self.trimming.next_trim_at());
        let scans = self
            .sweeps
            .next_at(&self.log)
            .map_or(scans, |at| at.min(scans));
        let pulse = self.pulses.next_due(local);
        let periodic = pulse.min(scans).min(self.distribution.next_tick());
        let sweep = self.next_transaction_sweep();
        let periodic = sweep.map_or(periodic, |at| at.min(periodic));
        let responses = self.responses.next_tick(local);
        responses.map_or(periodic, |at| at.min(periodic))
    }

    pub fn on_tick(&mut self, step: &mut Step<'_>) -> Result<(), StepDown> {
        self.send_responses(step);
        let reason = match step.local.too_few_in_sync() {
            true => Reason::InSyncTooFew,
            false => Reason::DeadlinePassed,
        };
        self.responses.expire(reason, step.now, step.out);
        self.advance_hand_over(step)?;
        self.reconcile_own(step)?;
        self.expire_entries(step)?;
        self.sweep_objects(step)?;
        self.serve_subscribers(step)?;
        self.sweep_transactions(step)?;
        self.scrubs.finish(step.now, &self.streams, step.out);
        self.advance_deltas(step)?;
        self.pulse_if_due(step);
        self.send_chunks(step)?;
        if self.serving {
            let (log, tracker) = (&mut self.log, &self.tracker);
            self.trimming.trim(step, log, tracker, &mut self.expiry)?;
        }
        Ok(())
    }

    fn expire_entries(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        if self.hand_over.is_active()
            || !self.expiry.is_due(step.local, step.now)
            || !self.may_respond(step)
        {
            return Ok(());
        }
        let body = match self.expiry.scan(step) {
            Ok(Some(body)) => body,
            Ok(None) => return Ok(()),
            Err(error) => return step.ignore_if_damaged(error),
        };
        let body = Body::Expiry(Box::new(body));
        let record = self.log.append_own(step, body, Written::default());
        self.expiry.on_logged(record);
        if step.local.is_in_sync() {
            self.replicate(step)?;
        }
        Ok(())
    }

    /// Starts a hand-over that the managers requested. New writes are held until the target has the whole log.
    pub fn on_hand_over(
        &mut self,
        step: &mut Step<'_>,
        caller: Caller,
        epoch: Epoch,
        plan: HandOver,
    ) -> Result<(), StepDown> {
        self.hand_over
            .begin(caller, epoch, plan, step.now, step.out);
        for replica in &step.local.assignment().secondaries {
            self.streams
                .request_flush(*replica, self.log.epoch(), step.out);
        }
        self.advance_hand_over(step)
    }

    /// Steps down once the target has the whole log. If the hand-over times out, runs the held writes and keeps
    /// serving.
    fn advance_hand_over(&mut self, step: &mut Step<'_>) -> Result<(), StepDown> {
        match self.hand_over.advance(step, &self.tracker) {
            HandOverStatus::NotYet => {}
            HandOverStatus::Done(callers, epoch) => {
                self.send_responses(step);
                return Err(StepDown::HandedOver(callers, epoch));
            }
            HandOverStatus::TimedOut(held) => {
                let mut held = held.into_iter();
                // These writes run in one step, in which the driver cannot refuse any for a full queue.
                let limit =
                    self.log.sizes().total() + step.local.settings().steps.pending_bytes as u64;
                let result = held.try_for_each(|write| {
                    if self.log.sizes().total() < limit {
                        return self.on_write(step, write);
                    }
                    refuse(write.caller, overloaded(step.local), step.out);
                    Ok(())
                });
                if let Err(error) = result {
                    // The remaining writes are no longer in any queue, so they must be rejected here.
                    held.for_each(|write| refuse(write.caller, step.local.not_primary(), step.out));
                    return Err(error.into());
                }
            }
        }
        Ok(())
    }
}
