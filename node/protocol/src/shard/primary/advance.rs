//! The primary's reactions to progress: a batch became durable, a follower acknowledged, a tick or an assignment
//! arrived, or a hand-over was requested.

use super::followers::CatchUp;
use super::hand_over::HandOverStatus;
use super::write::refuse;
use super::writer::overloaded;
use super::{Primary, StepDown};
use crate::shard::effect::{Caller, HandOver};
use crate::shard::local::LocalReplica;
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::time::Instant;
use understudy_proto::Epoch;

impl Primary {
    /// Handles newly durable batches.
    pub fn on_persisted(&mut self, step: &mut Step<'_>) -> Result<(), StepDown> {
        self.advance_commit(step)?;
        let is_started = self.start_batch <= step.local.persisted();
        if !self.is_serving() && is_started && !step.local.is_in_sync() {
            self.start_serving(step)?;
        }
        self.writer.send_responses(step);
        self.transactions.advance(step, &mut self.writer)?;
        self.writer.replicate(step)?;
        self.reconcile_own(step)?;
        self.sweep_objects(step)?;
        self.advance_hand_over(step)
    }

    /// Sends more records to a follower that has subscribed or acknowledged, and handles its progress.
    pub(super) fn on_stream_progress(&mut self, step: &mut Step<'_>) -> Result<(), StepDown> {
        self.writer.replicate(step)?;
        self.on_follower_progress(step)
    }

    /// Handles a follower's acknowledgement or a new assignment. Either may advance the commit point, release
    /// responses, or complete a hand-over.
    fn on_follower_progress(&mut self, step: &mut Step<'_>) -> Result<(), StepDown> {
        self.advance_commit(step)?;
        self.writer.on_follower_progress(step);
        self.transactions.advance(step, &mut self.writer)?;
        self.advance_hand_over(step)
    }

    /// Advances the commit point of an `in_sync` shard as far as the acknowledgements allow.
    fn advance_commit(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        let start = self.writer.log.start();
        let Some(upto) = self.writer.followers.commit_target(step.local, start) else {
            return Ok(());
        };
        if !step.local.advance_commit(step.context, upto, step.out)? {
            return Ok(());
        }
        self.writer.log.on_committed(upto);
        if !self.is_serving() && upto >= start {
            self.start_serving(step)?;
        }
        if self.writer.distribution().has_subscribers() {
            // Subscribers read from the followers, and there may be no later record soon to carry the commit point.
            self.writer.followers.streams.send_commit(step, start.epoch);
        }
        Ok(())
    }

    fn start_serving(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        self.writer.load_distribution(step)?;
        self.transactions.load(step, &mut self.writer)?;
        self.writer.authority.start_serving();
        step.local.set_followed(self.epoch());
        Ok(())
    }

    /// See [`Replica::next_tick`](crate::shard::Replica::next_tick). An idle primary needs a tick only for its next
    /// heartbeat (pulse), its next scan for expired data, or a write's deadline.
    pub fn next_tick(&self, local: &LocalReplica) -> Instant {
        if local.orphans() > 0 {
            return Instant::ZERO;
        }
        let objects = self.sweeps.next_at(&self.writer.log);
        let sweeps = [objects, self.transactions.next_sweep(&self.writer)]
            .into_iter()
            .flatten();
        sweeps.fold(self.writer.next_tick(local), Instant::min)
    }

    pub fn on_tick(&mut self, step: &mut Step<'_>) -> Result<(), StepDown> {
        self.writer.sweep_responses(step);
        self.advance_hand_over(step)?;
        self.reconcile_own(step)?;
        self.writer.expire_entries(step)?;
        self.sweep_objects(step)?;
        self.writer.serve_subscribers(step)?;
        self.transactions.sweep(step, &mut self.writer)?;
        self.writer.followers.finish_scrubs(step);
        self.advance_deltas_and_pulse(step)?;
        let (log, followers) = (&mut self.writer.log, &mut self.writer.followers);
        followers.send_chunks(step, log)?;
        if self.writer.authority.is_serving() {
            followers.trim(step, log, &mut self.writer.expiry)?;
        }
        Ok(())
    }

    /// Handles a new assignment in which this process is still primary of the same epoch.
    pub fn on_assignment(&mut self, step: &mut Step<'_>) -> Result<(), StepDown> {
        let assignment = step.local.assignment();
        self.writer.followers.on_assignment(step);
        self.writer.authority.witnesses.on_assignment(assignment);
        if assignment.oldest_open_cut.is_none() && step.local.orphans() == 0 {
            self.writer.log.forget_later_writes();
        }
        if assignment.in_sync.is_some() {
            self.on_follower_progress(step)?;
        }
        self.advance_deltas_and_pulse(step)
    }

    /// Runs one step of each delta in progress, and sends a pulse if one is due.
    fn advance_deltas_and_pulse(&mut self, step: &mut Step<'_>) -> Result<(), StepDown> {
        for replica in self.writer.followers.awaiting_deltas() {
            let (log, followers) = (&mut self.writer.log, &mut self.writer.followers);
            if followers.advance_delta(step, log, replica)? == CatchUp::Branched {
                self.on_stream_progress(step)?;
            }
        }
        let (log, followers) = (&mut self.writer.log, &mut self.writer.followers);
        followers.withdraw_delta_demotions(step);
        followers.pulse_if_due(step, log, &mut self.writer.authority);
        Ok(())
    }

    fn sweep_objects(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        let locks = self.transactions.locks();
        self.sweeps.sweep(step, &mut self.writer, locks)
    }

    /// See [`Writer::begin_hand_over`](super::writer::Writer::begin_hand_over).
    pub fn on_hand_over(
        &mut self,
        step: &mut Step<'_>,
        caller: Caller,
        epoch: Epoch,
        plan: HandOver,
    ) -> Result<(), StepDown> {
        self.writer.begin_hand_over(step, caller, epoch, plan);
        self.advance_hand_over(step)
    }

    /// Steps down once the target has the whole log. If the hand-over times out, runs the held writes and keeps
    /// serving.
    fn advance_hand_over(&mut self, step: &mut Step<'_>) -> Result<(), StepDown> {
        match self.writer.advance_hand_over(step) {
            HandOverStatus::NotYet => {}
            HandOverStatus::Done(callers, epoch) => {
                self.writer.send_responses(step);
                return Err(StepDown::HandedOver(callers, epoch));
            }
            HandOverStatus::TimedOut(held) => {
                let mut held = held.into_iter();
                // These writes run in one step, in which the driver cannot refuse any for a full queue.
                let room = step.local.settings().steps.pending_bytes as u64;
                let limit = self.writer.log.sizes().total() + room;
                let result = held.try_for_each(|write| {
                    if self.writer.log.sizes().total() < limit {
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
