//! What clients, subscribers and people ask of a primary, and the answers.

use super::answers::{LoggedAnswer, ReplyTo};
use super::distribution::{self, Distribution};
use super::{Primary, write};
use crate::shard::effect::{Context, Effect, ScrubPage, SubscriberCall, Write};
use crate::shard::local::{LocalCopy, storage_failure};
use crate::shard::subscriber_call::DistributionReport;
use crate::store::StoreError;
use crate::time::Instant;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::PENDING_RECORDS_MAX;

impl Primary {
    pub fn on_write(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        write: Write,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let checked = self.check(local, context);
        if let Err(failure) = checked.and_then(|()| self.check_room(local)) {
            write::refuse(write.caller, failure, out);
            return Ok(());
        }
        let Some(write) = self.hand_over.hold(write) else {
            return Ok(());
        };
        let reply_to = ReplyTo::of(&write);
        let parts = write::Parts {
            log: &mut self.log,
            expiry: &mut self.expiry,
            distribution: &mut self.distribution,
            tracker: &self.tracker,
        };
        let run = write::run(local, context, parts, write, out)?;
        let Some(run) = run else {
            // It may have been opened.
            return match self.distribution.has_open() {
                true => self.feed(local, context, out),
                false => Ok(()),
            };
        };
        let is_new = !run.answer.duplicate;
        if self.answers.push(local, reply_to, run.batch, run.answer) {
            self.answer(local, context, out);
        }
        if is_new && local.is_in_sync() {
            self.feed(local, context, out)?;
        }
        Ok(())
    }

    fn check_room(&self, local: &LocalCopy) -> Result<(), Failure> {
        let waiting = self.answers.len() + self.distribution.waiting();
        let full = waiting >= PENDING_RECORDS_MAX
            || local.uncommitted() >= PENDING_RECORDS_MAX
            || self.hand_over.is_full();
        match full {
            true => Err(Failure::no(
                Reason::Overloaded,
                "too many writes of this shard wait for the disk; ask again",
            )),
            false => Ok(()),
        }
    }

    /// Answers what is durable, while the lease holds.
    pub(super) fn answer(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) {
        if self.may_answer(local, context) {
            self.answers.give(local, &self.tracker, context.now, out);
            self.distribution.answer(local, out);
        }
    }

    pub(super) fn feed(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let may_wait = !local.is_in_sync()
            && !self.answers.wait_for_copies()
            && !self.hand_over.is_under_way();
        self.streams
            .feed(local, context, &mut self.log, may_wait, out)
    }

    pub fn on_subscriber(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        call: SubscriberCall,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let checked = self.check(local, context);
        let checked = checked.and_then(|()| Distribution::check(local, context));
        if let Err(failure) = checked.and_then(|()| self.check_room(local)) {
            distribution::refuse(call.caller, failure, out);
            return Ok(());
        }
        if let Err(error) = self.distribution.load(local, context) {
            distribution::refuse(call.caller, storage_failure(&error), out);
            return local.endures(error);
        }
        self.distribution.on_call(context, call, out);
        self.decide(local, context, out)?;
        self.answer(local, context, out);
        Ok(())
    }

    pub fn distribution(&self, now: Instant) -> DistributionReport {
        self.distribution.report(now)
    }

    /// Logs what became of updates that waited for consent.
    fn decide(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if !self.distribution.has_open() || !self.may_log(local, context) {
            return Ok(());
        }
        let log = &mut self.log;
        while let Some((update, answers)) = self.distribution.decide(local, context, log, out)? {
            self.expiry.on_decided(update);
            for (reply_to, LoggedAnswer { batch, answer }) in answers {
                self.answers.push(local, reply_to, batch, answer);
            }
        }
        self.feed(local, context, out)
    }

    /// What subscribers wait for, once in a while.
    pub(super) fn serve_subscribers(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if self.distribution.next() > context.now {
            return Ok(());
        }
        self.distribution.expire(context.now, out);
        self.decide(local, context, out)?;
        if !self.may_log(local, context) {
            return Ok(());
        }
        let log = &mut self.log;
        self.distribution
            .log_subscribers(local, context, log, out)?;
        self.feed(local, context, out)
    }

    /// Compares a page of objects with those of all copies.
    pub fn on_scrub(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        wanted: ScrubPage,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let refused = match self.scrubs.are_too_many() {
            true => Err(Failure::no(
                Reason::Overloaded,
                "pages of this shard are compared at the moment; ask again",
            )),
            false => self.check(local, context),
        };
        if let Err(failure) = refused {
            out.push(Effect::Scrubbed {
                caller: wanted.caller,
                answer: Err(failure),
            });
            return Ok(());
        }
        let (streams, tracker) = (&self.streams, &self.tracker);
        self.scrubs
            .begin(local, context, streams, tracker, wanted, out)
    }
}
