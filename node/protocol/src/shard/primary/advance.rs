//! The primary's reactions to progress: a batch became durable, a follower acknowledged, a tick arrived, or a hand-over
//! was requested.

use super::hand_over::HandOverStatus;
use super::requests::overloaded;
use super::write::refuse;
use super::{Primary, StepDown};
use crate::evaluate::Written;
use crate::record::Body;
use crate::shard::effect::{Caller, Context, Effect, HandOver};
use crate::shard::local::LocalReplica;
use crate::store::StoreError;
use crate::time::Instant;
use understudy_proto::Epoch;
use understudy_proto::failure::Reason;

impl Primary {
    /// Handles newly durable batches.
    pub fn on_persisted(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        self.advance_commit(local, context, out)?;
        if !self.serving && self.start_batch <= local.persisted() && !local.is_in_sync() {
            self.start_serving(local, context)?;
        }
        self.send_responses(local, context, out);
        self.advance_transactions(local, context, out)?;
        self.replicate(local, context, out)?;
        self.reconcile_own(local, context, out)?;
        self.sweep_objects(local, context, out)?;
        self.advance_hand_over(local, context, out)
    }

    /// Handles a follower's acknowledgement or a new assignment. Either may advance the commit point, release
    /// responses, or complete a hand-over.
    pub(super) fn on_follower_progress(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        self.advance_commit(local, context, out)?;
        if local.is_in_sync() || self.responses.is_waiting_for_copies() {
            self.send_responses(local, context, out);
        }
        self.advance_transactions(local, context, out)?;
        self.advance_hand_over(local, context, out)
    }

    /// Advances the commit point of an `in_sync` shard as far as the acknowledgements allow.
    fn advance_commit(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let start = self.log.start();
        let Some(upto) = self.members.commit_target(local, &self.tracker, start) else {
            return Ok(());
        };
        if !local.advance_commit(context, upto, out)? {
            return Ok(());
        }
        self.log.on_committed(upto);
        if !self.serving && upto >= start {
            self.start_serving(local, context)?;
        }
        if self.distribution.has_subscribers() {
            // Subscribers read from the followers, and there may be no later record soon to carry the commit point.
            self.streams.send_commit(local, self.log.epoch(), out);
        }
        Ok(())
    }

    fn start_serving(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
    ) -> Result<(), StoreError> {
        let loaded = self.distribution.load(local, context);
        loaded.or_else(|error| local.ignore_if_damaged(error))?;
        self.load_transactions(local, context)?;
        self.serving = true;
        local.set_followed(self.epoch());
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

    pub fn on_tick(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        self.send_responses(local, context, out);
        let reason = match local.too_few_in_sync() {
            true => Reason::InSyncTooFew,
            false => Reason::DeadlinePassed,
        };
        self.responses.expire(reason, context.now, out);
        self.advance_hand_over(local, context, out)?;
        self.reconcile_own(local, context, out)?;
        self.expire_entries(local, context, out)?;
        self.sweep_objects(local, context, out)?;
        self.serve_subscribers(local, context, out)?;
        self.sweep_transactions(local, context, out)?;
        self.scrubs.finish(context.now, &self.streams, out);
        self.advance_deltas(local, context, out)?;
        self.pulse_if_due(local, context, out);
        self.send_chunks(local, context, out)?;
        if self.serving {
            let (log, tracker) = (&mut self.log, &self.tracker);
            self.trimming
                .trim(local, context, log, tracker, &mut self.expiry, out)?;
        }
        Ok(())
    }

    fn expire_entries(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if self.hand_over.is_active()
            || !self.expiry.is_due(local, context.now)
            || !self.may_respond(local, context)
        {
            return Ok(());
        }
        let body = match self.expiry.scan(local, context) {
            Ok(Some(body)) => body,
            Ok(None) => return Ok(()),
            Err(error) => return local.ignore_if_damaged(error),
        };
        let body = Body::Expiry(Box::new(body));
        let record = self
            .log
            .append_own(local, context, body, Written::default(), out);
        self.expiry.on_logged(record);
        if local.is_in_sync() {
            self.replicate(local, context, out)?;
        }
        Ok(())
    }

    /// Starts a hand-over that the managers requested. New writes are held until the target has the whole log.
    pub fn on_hand_over(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        caller: Caller,
        epoch: Epoch,
        plan: HandOver,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        self.hand_over.begin(caller, epoch, plan, context.now, out);
        for replica in &local.assignment().secondaries {
            self.streams.request_flush(*replica, self.log.epoch(), out);
        }
        self.advance_hand_over(local, context, out)
    }

    /// Steps down once the target has the whole log. If the hand-over times out, runs the held writes and keeps
    /// serving.
    fn advance_hand_over(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        match self.hand_over.advance(local, &self.tracker, context, out) {
            HandOverStatus::NotYet => {}
            HandOverStatus::Done(callers, epoch) => {
                self.send_responses(local, context, out);
                return Err(StepDown::HandedOver(callers, epoch));
            }
            HandOverStatus::TimedOut(held) => {
                let mut held = held.into_iter();
                // These writes run in one step, in which the driver cannot refuse any for a full queue.
                let limit = self.log.sizes().total() + local.settings().steps.pending_bytes as u64;
                let result = held.try_for_each(|write| {
                    if self.log.sizes().total() < limit {
                        return self.on_write(local, context, write, out);
                    }
                    refuse(write.caller, overloaded(local), out);
                    Ok(())
                });
                if let Err(error) = result {
                    // The remaining writes are no longer in any queue, so they must be rejected here.
                    held.for_each(|write| refuse(write.caller, local.not_primary(), out));
                    return Err(error.into());
                }
            }
        }
        Ok(())
    }
}
