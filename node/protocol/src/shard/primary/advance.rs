//! How a primary goes on: something became durable here or at a copy, or time passed.

use super::hand_over::HandedOver;
use super::write::refuse;
use super::{Primary, StepDown};
use crate::evaluate::Written;
use crate::record::Body;
use crate::shard::effect::{Caller, Context, Effect, HandOver};
use crate::shard::local::LocalCopy;
use crate::store::StoreError;
use crate::time::Instant;
use understudy_proto::Epoch;
use understudy_proto::failure::Reason;

impl Primary {
    /// Something became durable.
    pub fn on_persisted(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        self.advance_commit(local, context, out)?;
        if !self.serving && self.start_batch <= local.persisted() && !local.is_in_sync() {
            self.serve(local, context)?;
        }
        self.answer(local, context, out);
        self.feed(local, context, out)?;
        self.reconcile_own(local, context, out)?;
        self.advance_hand_over(local, context, out)
    }

    /// A copy acknowledged, or the row changed: answers that wait for copies, and a hand-over, may go on.
    pub(super) fn on_copies_moved(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        self.advance_commit(local, context, out)?;
        if local.is_in_sync() || self.answers.wait_for_copies() {
            self.answer(local, context, out);
        }
        self.advance_hand_over(local, context, out)
    }

    /// in_sync: moves the commit point as far as the acknowledgements allow.
    fn advance_commit(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let start = self.log.start();
        let Some(upto) = self.members.committed(local, &self.tracker, start) else {
            return Ok(());
        };
        if !local.take_commit(context, upto, out)? {
            return Ok(());
        }
        if !self.serving && upto >= start {
            self.serve(local, context)?;
        }
        if self.distribution.has_subscribers() {
            // They follow the copies, and no later record may tell these soon.
            self.streams.tell_commit(local, self.log.epoch(), out);
        }
        Ok(())
    }

    fn serve(&mut self, local: &mut LocalCopy, context: &Context<'_>) -> Result<(), StoreError> {
        let loaded = self.distribution.load(local, context);
        loaded.or_else(|error| local.endures(error))?;
        self.serving = true;
        local.follows(self.epoch());
        Ok(())
    }

    /// As in [`Replica::next_tick`](crate::shard::Replica::next_tick). While nobody waits for anything that is the next pulse, or
    /// the next scan for what may be forgotten.
    pub fn next_tick(&self, local: &LocalCopy) -> Instant {
        let rests = self.serving
            && self.answers.len() == 0
            && !self.hand_over.is_under_way()
            && local.orphans() == 0
            && self.scrubs.are_none()
            && self.deltas.are_none()
            && !self.streams.has_waiting();
        if !rests {
            return Instant::ZERO;
        }
        let scans = self.expiry.next().min(self.trimming.next());
        let pulse = self.pulses.due(local);
        pulse.min(scans).min(self.distribution.next())
    }

    pub fn on_tick(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        self.answer(local, context, out);
        let reason = match local.too_few_in_sync() {
            true => Reason::InSyncTooFew,
            false => Reason::DeadlinePassed,
        };
        self.answers.expire(reason, context.now, out);
        self.advance_hand_over(local, context, out)?;
        self.reconcile_own(local, context, out)?;
        self.expire_entries(local, context, out)?;
        self.serve_subscribers(local, context, out)?;
        self.scrubs.finish(context.now, &self.streams, out);
        self.advance_deltas(local, context, out)?;
        self.pulse(local, context, out);
        self.send_chunks(local, context, out)?;
        if self.serving {
            let (log, tracker) = (&mut self.log, &self.tracker);
            self.trimming.trim(local, context, log, tracker, out)?;
        }
        Ok(())
    }

    fn expire_entries(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if self.hand_over.is_under_way()
            || !self.expiry.is_due(local, context.now)
            || !self.may_answer(local, context)
        {
            return Ok(());
        }
        let body = match self.expiry.scan(local, context) {
            Ok(Some(body)) => body,
            Ok(None) => return Ok(()),
            Err(error) => return local.endures(error),
        };
        let body = Body::Expiry(Box::new(body));
        let record = self
            .log
            .append_own(local, context, body, Written::default(), out);
        self.expiry.is_logged(record);
        if local.is_in_sync() {
            self.feed(local, context, out)?;
        }
        Ok(())
    }

    /// The managers want another copy to be primary. New requests are held until it has everything.
    pub fn on_hand_over(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        caller: Caller,
        epoch: Epoch,
        plan: HandOver,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        self.hand_over.begin(caller, epoch, plan, context.now, out);
        for copy in &local.row().secondaries {
            self.streams.hurry(*copy, self.log.epoch(), out);
        }
        self.advance_hand_over(local, context, out)
    }

    /// Ends once the target has everything; goes on as before when it does not get there in time.
    fn advance_hand_over(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StepDown> {
        match self.hand_over.advance(local, &self.tracker, context, out) {
            HandedOver::NotYet => {}
            HandedOver::Done(callers, epoch) => {
                self.answer(local, context, out);
                return Err(StepDown::HandedOver(callers, epoch));
            }
            HandedOver::GivenUp(held) => {
                let mut held = held.into_iter();
                let ran = held.try_for_each(|write| self.on_write(local, context, write, out));
                if let Err(error) = ran {
                    // Nothing else knows of the rest any more.
                    held.for_each(|write| refuse(write.caller, local.not_primary(), out));
                    return Err(error.into());
                }
            }
        }
        Ok(())
    }
}
