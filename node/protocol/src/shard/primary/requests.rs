//! The primary's entry points for requests: client writes, subscriber calls and scrubs.

use super::distribution::{self, Distribution};
use super::responses::{LoggedResponse, ReplyTo};
use super::write::Admission;
use super::{Primary, write};
use crate::features::Feature;
use crate::request::Op;
use crate::shard::effect::{Effect, ScrubPage, SubscriberCall, Write};
use crate::shard::local::{LocalReplica, storage_failure};
use crate::shard::step::Step;
use crate::shard::subscriber_call::DistributionReport;
use crate::store::StoreError;
use crate::time::Instant;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::PENDING_RECORDS_MAX;

/// Returns the refusal of a request for which a primary has no capacity.
pub(super) fn overloaded(local: &LocalReplica) -> Failure {
    if local.too_few_in_sync() {
        return write::too_few_in_sync();
    }
    let why = "too many writes of this shard wait for the disk or for other copies; retry";
    Failure::no(Reason::Overloaded, why)
}

impl Primary {
    pub fn on_write(&mut self, step: &mut Step<'_>, write: Write) -> Result<(), StoreError> {
        self.submit_write(step, write)?;
        self.advance_transactions(step)
    }

    /// Runs a write unless it is rejected, is held for a hand-over, or involves a transaction across shards.
    #[inline]
    pub(super) fn submit_write(
        &mut self,
        step: &mut Step<'_>,
        write: Write,
    ) -> Result<(), StoreError> {
        let checked = self.check_serving(step.local, step.context);
        if let Err(failure) = checked
            .and_then(|()| self.check_capacity(step.local))
            .and_then(|()| self.check_room(step.local))
            .and_then(|()| self.transactions.check_readable())
            .and_then(|()| self.transactions.check_id_is_free(&write.request))
        {
            write::refuse(write.caller, failure, step.out);
            return Ok(());
        }
        let Some(mut write) = self.hand_over.hold(write) else {
            return Ok(());
        };
        for op in &mut write.request.ops {
            // Below this level, the addition runs as it does on an older node, and returns its result.
            if let Op::Add { no_result, .. } = op {
                *no_result = *no_result && step.stored.may_use(Feature::Ledgers);
            }
        }
        if !self.must_defer(step, &write) {
            return self.run_write(step, write);
        }
        if self.admit(step, &write)? {
            self.defer_write(step, write);
        }
        Ok(())
    }

    fn write_parts(&mut self) -> write::WriteParts<'_> {
        write::WriteParts {
            log: &mut self.log,
            expiry: &mut self.expiry,
            distribution: &mut self.distribution,
            tracker: &self.tracker,
        }
    }

    /// Returns true if the write is new and may run now. Otherwise refuses it, or queues its stored outcome.
    pub(super) fn admit(&mut self, step: &mut Step<'_>, write: &Write) -> Result<bool, StoreError> {
        let admission = write::admit(step, self.write_parts(), write)?;
        if let Admission::Duplicate(LoggedResponse { batch, response }) = admission {
            let reply_to = ReplyTo::for_write(write);
            self.responses.push(step.local, reply_to, batch, response);
            self.send_responses(step);
            return Ok(false);
        }
        Ok(matches!(admission, Admission::New))
    }

    /// Runs a write whose keys are not locked, and queues its response.
    #[inline]
    pub(super) fn run_write(
        &mut self,
        step: &mut Step<'_>,
        write: Write,
    ) -> Result<(), StoreError> {
        let reply_to = ReplyTo::for_write(&write);
        let logged = write::run(step, self.write_parts(), write)?;
        let Some(logged) = logged else {
            // The write was rejected, or it now waits for the consent of a distribution's subscribers (an *open
            // update*). The record that opened the update must be replicated.
            return match self.distribution.has_open() {
                true => self.replicate(step),
                false => Ok(()),
            };
        };
        let is_new = !logged.response.duplicate;
        if self
            .responses
            .push(step.local, reply_to, logged.batch, logged.response)
        {
            self.send_responses(step);
        }
        if is_new && step.local.is_in_sync() {
            self.replicate(step)?;
        }
        Ok(())
    }

    /// Rejects a request if too many are already pending.
    fn check_capacity(&self, local: &LocalReplica) -> Result<(), Failure> {
        let waiting = self.responses.len() + self.distribution.waiting_callers();
        let full = waiting >= PENDING_RECORDS_MAX
            || local.uncommitted() >= PENDING_RECORDS_MAX
            || self.hand_over.is_full();
        match full {
            true => Err(overloaded(local)),
            false => Ok(()),
        }
    }

    /// Rejects a write if the pending ones take too much memory.
    fn check_room(&self, local: &LocalReplica) -> Result<(), Failure> {
        match self.has_room(local) {
            true => Ok(()),
            false => Err(overloaded(local)),
        }
    }

    /// Sends the responses that are ready, if the primary holds its lease.
    pub(super) fn send_responses(&mut self, step: &mut Step<'_>) {
        let has_work =
            self.responses.has_settled(step.local) || self.distribution.waiting_callers() > 0;
        if has_work && self.may_respond(step) {
            self.responses.send_ready(step, &self.tracker, step.now);
            self.distribution.send_ready(step);
        }
    }

    /// Sends new records to the followers. They may buffer the records unless a response or a hand-over waits for them.
    pub(super) fn replicate(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        let may_wait = !step.local.is_in_sync()
            && !self.responses.is_waiting_for_copies()
            && !self.hand_over.is_active();
        self.streams.send_records(step, &mut self.log, may_wait)
    }

    pub fn on_subscriber(
        &mut self,
        step: &mut Step<'_>,
        call: SubscriberCall,
    ) -> Result<(), StoreError> {
        let checked = self.check_serving(step.local, step.context);
        let checked = checked.and_then(|()| Distribution::check_supported(step));
        if let Err(failure) = checked.and_then(|()| self.check_capacity(step.local)) {
            distribution::refuse(call.caller, failure, step.out);
            return Ok(());
        }
        if let Err(error) = self.distribution.load(step) {
            distribution::refuse(call.caller, storage_failure(&error), step.out);
            return step.ignore_if_damaged(error);
        }
        self.distribution.on_call(step, call);
        self.decide_updates(step)?;
        self.send_responses(step);
        Ok(())
    }

    pub fn distribution(&self, now: Instant) -> DistributionReport {
        self.distribution.report(now)
    }

    /// Logs the outcomes of the open updates that have been decided.
    fn decide_updates(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        if !self.distribution.has_open() || !self.may_log(step) {
            return Ok(());
        }
        let log = &mut self.log;
        while let Some((update, responses)) = self.distribution.decide(step, log)? {
            self.expiry.on_decided(update);
            for (reply_to, LoggedResponse { batch, response }) in responses {
                self.responses.push(step.local, reply_to, batch, response);
            }
        }
        self.replicate(step)
    }

    /// Does the periodic work for subscribers: expires waiting callers, decides updates, and logs subscriber changes.
    pub(super) fn serve_subscribers(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        if self.distribution.next_tick() > step.now {
            return Ok(());
        }
        self.distribution.expire(step.now, step.out);
        self.decide_updates(step)?;
        if !self.may_log(step) {
            return Ok(());
        }
        let log = &mut self.log;
        self.distribution.log_subscribers(step, log)?;
        self.replicate(step)
    }

    /// Starts comparing one page of objects across all replicas.
    pub fn on_scrub(&mut self, step: &mut Step<'_>, request: ScrubPage) -> Result<(), StoreError> {
        let checked = match self.scrubs.is_full() {
            true => Err(Failure::no(
                Reason::Overloaded,
                "too many pages of this shard are being compared; retry",
            )),
            false => self.check_serving(step.local, step.context),
        };
        if let Err(failure) = checked {
            step.out.push(Effect::Scrubbed {
                caller: request.caller,
                response: Err(failure),
            });
            return Ok(());
        }
        let (streams, tracker) = (&self.streams, &self.tracker);
        self.scrubs.begin(step, streams, tracker, request)
    }
}
