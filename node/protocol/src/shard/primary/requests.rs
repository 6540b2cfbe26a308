//! The primary's entry points for requests: client writes, subscriber calls and scrubs.

use super::distribution::{self, Distribution};
use super::responses::{LoggedResponse, ReplyTo};
use super::write::Admission;
use super::{Primary, write};
use crate::features::Feature;
use crate::request::Op;
use crate::shard::effect::{Context, Effect, ScrubPage, SubscriberCall, Write};
use crate::shard::local::{LocalReplica, storage_failure};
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
    pub fn on_write(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        write: Write,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        self.submit_write(local, context, write, out)?;
        self.advance_transactions(local, context, out)
    }

    /// Runs a write unless it is rejected, is held for a hand-over, or involves a transaction across shards.
    #[inline]
    pub(super) fn submit_write(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        write: Write,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let checked = self.check_serving(local, context);
        if let Err(failure) = checked
            .and_then(|()| self.check_capacity(local))
            .and_then(|()| self.check_room(local))
            .and_then(|()| self.transactions.check_readable())
            .and_then(|()| self.transactions.check_id_is_free(&write.request))
        {
            write::refuse(write.caller, failure, out);
            return Ok(());
        }
        let Some(mut write) = self.hand_over.hold(write) else {
            return Ok(());
        };
        for op in &mut write.request.ops {
            // Below this level, the addition runs as it does on an older node, and returns its result.
            if let Op::Add { no_result, .. } = op {
                *no_result = *no_result && context.stored.may_use(Feature::Ledgers);
            }
        }
        if !self.must_defer(local, context, &write) {
            return self.run_write(local, context, write, out);
        }
        if self.admit(local, context, &write, out)? {
            self.defer_write(local, context, write, out);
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
    pub(super) fn admit(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        write: &Write,
        out: &mut Vec<Effect>,
    ) -> Result<bool, StoreError> {
        let admission = write::admit(local, context, self.write_parts(), write, out)?;
        if let Admission::Duplicate(LoggedResponse { batch, response }) = admission {
            let reply_to = ReplyTo::for_write(write);
            self.responses.push(local, reply_to, batch, response);
            self.send_responses(local, context, out);
            return Ok(false);
        }
        Ok(matches!(admission, Admission::New))
    }

    /// Runs a write whose keys are not locked, and queues its response.
    #[inline]
    pub(super) fn run_write(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        write: Write,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let reply_to = ReplyTo::for_write(&write);
        let logged = write::run(local, context, self.write_parts(), write, out)?;
        let Some(logged) = logged else {
            // The write was rejected, or it now waits for the consent of a distribution's subscribers (an *open
            // update*). The record that opened the update must be replicated.
            return match self.distribution.has_open() {
                true => self.replicate(local, context, out),
                false => Ok(()),
            };
        };
        let is_new = !logged.response.duplicate;
        if self
            .responses
            .push(local, reply_to, logged.batch, logged.response)
        {
            self.send_responses(local, context, out);
        }
        if is_new && local.is_in_sync() {
            self.replicate(local, context, out)?;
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
    pub(super) fn send_responses(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) {
        let has_work = self.responses.has_settled(local) || self.distribution.waiting_callers() > 0;
        if has_work && self.may_respond(local, context) {
            self.responses
                .send_ready(local, &self.tracker, context.now, out);
            self.distribution.send_ready(local, out);
        }
    }

    /// Sends new records to the followers. They may buffer the records unless a response or a hand-over waits for them.
    pub(super) fn replicate(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let may_wait = !local.is_in_sync()
            && !self.responses.is_waiting_for_copies()
            && !self.hand_over.is_active();
        self.streams
            .send_records(local, context, &mut self.log, may_wait, out)
    }

    pub fn on_subscriber(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        call: SubscriberCall,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let checked = self.check_serving(local, context);
        let checked = checked.and_then(|()| Distribution::check_supported(local, context));
        if let Err(failure) = checked.and_then(|()| self.check_capacity(local)) {
            distribution::refuse(call.caller, failure, out);
            return Ok(());
        }
        if let Err(error) = self.distribution.load(local, context) {
            distribution::refuse(call.caller, storage_failure(&error), out);
            return local.ignore_if_damaged(error);
        }
        self.distribution.on_call(context, call, out);
        self.decide_updates(local, context, out)?;
        self.send_responses(local, context, out);
        Ok(())
    }

    pub fn distribution(&self, now: Instant) -> DistributionReport {
        self.distribution.report(now)
    }

    /// Logs the outcomes of the open updates that have been decided.
    fn decide_updates(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if !self.distribution.has_open() || !self.may_log(local, context) {
            return Ok(());
        }
        let log = &mut self.log;
        while let Some((update, responses)) = self.distribution.decide(local, context, log, out)? {
            self.expiry.on_decided(update);
            for (reply_to, LoggedResponse { batch, response }) in responses {
                self.responses.push(local, reply_to, batch, response);
            }
        }
        self.replicate(local, context, out)
    }

    /// Does the periodic work for subscribers: expires waiting callers, decides updates, and logs subscriber changes.
    pub(super) fn serve_subscribers(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if self.distribution.next_tick() > context.now {
            return Ok(());
        }
        self.distribution.expire(context.now, out);
        self.decide_updates(local, context, out)?;
        if !self.may_log(local, context) {
            return Ok(());
        }
        let log = &mut self.log;
        self.distribution
            .log_subscribers(local, context, log, out)?;
        self.replicate(local, context, out)
    }

    /// Starts comparing one page of objects across all replicas.
    pub fn on_scrub(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        request: ScrubPage,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let checked = match self.scrubs.is_full() {
            true => Err(Failure::no(
                Reason::Overloaded,
                "too many pages of this shard are being compared; retry",
            )),
            false => self.check_serving(local, context),
        };
        if let Err(failure) = checked {
            out.push(Effect::Scrubbed {
                caller: request.caller,
                response: Err(failure),
            });
            return Ok(());
        }
        let (streams, tracker) = (&self.streams, &self.tracker);
        self.scrubs
            .begin(local, context, streams, tracker, request, out)
    }
}
