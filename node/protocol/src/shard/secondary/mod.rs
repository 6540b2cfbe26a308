//! A copy that follows a primary: it appends records in order, acknowledges what is durable, and gives back what was cut off.
//!
//! - `subscription` is its stream from the primary, `record_buffer` what it has not appended yet.
//! - `undo` takes back the end of the log that a failover cut off, `submit` gives it to the new primary.
//! - `delta` is about a coalesced delta that is staged, `scrub` compares the copy's objects with the primary's.
//! - `mistakes` are built in on purpose.

mod delta;
#[cfg(feature = "mutants")]
mod mistakes;
mod record_buffer;
mod scrub;
mod submit;
mod subscription;
mod undo;

use super::local::{LocalCopy, Salvage, StagedDelta, disk_space};
use super::message::{Branch, BranchMode, Message, Pulse, Records};
use crate::shard::effect::{Context, Effect};
use crate::store::StoreError;
use crate::time::Instant;
use record_buffer::RecordBuffer;
use scrub::ScrubQueue;
use submit::OrphanSubmission;
use subscription::{Phase, Subscription};
use understudy_proto::{Epoch, NodeId};

/// The state of a copy that follows.
#[derive(Debug)]
pub struct Secondary {
    subscription: Subscription,
    buffer: RecordBuffer,
    orphans: OrphanSubmission,
    /// What an undo of all records would not save.
    salvage: Option<Salvage>,
    scrubs: ScrubQueue,
    /// When it last asked how old it is.
    asked_age: Option<Instant>,
}

impl Secondary {
    /// Begins to follow that primary.
    pub fn new(
        local: &mut LocalCopy,
        context: &Context<'_>,
        primary: NodeId,
        epoch: Epoch,
        out: &mut Vec<Effect>,
    ) -> Secondary {
        Secondary {
            subscription: Subscription::new(local, context, primary, epoch, out),
            buffer: RecordBuffer::default(),
            orphans: OrphanSubmission::default(),
            salvage: None,
            scrubs: ScrubQueue::default(),
            asked_age: None,
        }
    }

    pub fn epoch(&self) -> Epoch {
        self.subscription.epoch()
    }

    /// Whether a tail is being taken back.
    pub fn is_undoing(&self) -> bool {
        matches!(self.subscription.phase(), Phase::Undoing { .. })
    }

    /// The row changed, and the primary is the same.
    pub fn on_row(&mut self, local: &mut LocalCopy, context: &Context<'_>, out: &mut Vec<Effect>) {
        if self.subscription.phase() == Phase::Streaming && local.begins_anew() {
            self.subscription.subscribe(local, context, out);
        }
    }

    /// Whether the message is from the primary, and on the stream that this copy listens to.
    pub fn listens_to(&self, message: &Message) -> bool {
        let (epoch, stream) = (self.subscription.epoch(), self.subscription.stream());
        let is = |of: Epoch, on: u64| of == epoch && on == stream;
        // A chunk says itself what it continues, so that one which was asked for under an earlier number is as good: over a slow
        // link the question is asked again while the answer is on its way.
        let is_part = |of: Epoch, on: u64| of == epoch && on <= stream;
        match message {
            Message::Branch(branch) => is(branch.epoch, branch.stream),
            Message::Records(records) => is(records.epoch, records.stream),
            Message::CopyChunk(chunk) => is_part(chunk.epoch, chunk.stream),
            Message::Delta(chunk) => is_part(chunk.epoch, chunk.stream),
            Message::Submitted(submitted) => is(submitted.epoch, submitted.stream),
            Message::Scrub(scrub) => is(scrub.epoch, scrub.stream),
            Message::Pulse(pulse) => pulse.epoch == epoch,
            _ => false,
        }
    }

    /// As in [`Replica::next_tick`](crate::shard::Replica::next_tick). A copy that streams and has nothing to give back only
    /// answers its primary.
    pub fn next_tick(&self, local: &LocalCopy) -> Option<Instant> {
        let rests = self.subscription.phase() == Phase::Streaming
            && local.staged_delta() == StagedDelta::Open
            && local.orphans() == 0
            && self.buffer.is_empty();
        (!rests).then_some(Instant::ZERO)
    }

    /// Appends what is buffered: before anything else happens to the copy, and with each tick.
    pub fn append_buffered(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let Some(message) = self.buffer.take() else {
            return Ok(());
        };
        let staged = local.has_delta_staged();
        let done = self.append(local, context, message, out);
        delta::or_begin_full_copy(&mut self.subscription, local, context, staged, done, out)
    }

    /// A reader waits for a copy that is not as old. Of a shard that rests the next pulse may be far, unless somebody acknowledges
    /// without being asked.
    pub fn ask_age(&mut self, local: &LocalCopy, context: &Context<'_>, out: &mut Vec<Effect>) {
        let asked = self.asked_age.map(|at| context.now.since(at));
        if self.subscription.phase() == Phase::Streaming
            && asked.is_none_or(|ago| ago >= local.interval())
        {
            self.asked_age = Some(context.now);
            self.subscription.acknowledge(local, context, None, out);
        }
    }

    // ---- inputs

    /// A message that it listens to.
    pub fn on_message(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        message: Message,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let staged = local.has_delta_staged();
        let done = self.handle(local, context, message, out);
        delta::or_begin_full_copy(&mut self.subscription, local, context, staged, done, out)
    }

    /// Something became durable.
    pub fn on_persisted(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let staged = local.has_delta_staged();
        let done = self.advance(local, context, out);
        delta::or_begin_full_copy(&mut self.subscription, local, context, staged, done, out)
    }

    pub fn on_tick(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let staged = local.has_delta_staged();
        let done = self.ask_again(local, context, out);
        delta::or_begin_full_copy(&mut self.subscription, local, context, staged, done, out)
    }

    // ---- what comes of them

    fn handle(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        message: Message,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        match message {
            Message::Branch(branch) => self.on_branch(local, context, branch, out),
            Message::Records(records) => self.on_records(local, context, records, out),
            Message::Pulse(pulse) => self.on_pulse(local, context, pulse, out),
            Message::CopyChunk(chunk) if self.subscription.phase() == Phase::Subscribing => {
                if let Some(batch) = local.take_chunk(context, chunk, out) {
                    self.subscription.on_staged(batch, context.now);
                }
                Ok(())
            }
            Message::Delta(chunk) if self.subscription.phase() == Phase::Subscribing => {
                let refuses = self.subscription.refuses_delta();
                if let Some(batch) = local.take_delta(context, chunk, refuses, out) {
                    self.subscription.on_staged(batch, context.now);
                }
                Ok(())
            }
            Message::Submitted(submitted) => {
                let subscription = &self.subscription;
                self.orphans
                    .on_submitted(local, context, subscription, &submitted, out)
            }
            Message::Scrub(scrub) => {
                self.scrubs.push(scrub);
                self.scrubs.answer(local, context, &self.subscription, out)
            }
            _ => Ok(()),
        }
    }

    fn advance(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        match self.subscription.phase() {
            Phase::Streaming => {
                self.subscription.acknowledge(local, context, None, out);
                self.scrubs
                    .answer(local, context, &self.subscription, out)?;
            }
            Phase::Undoing { .. } => self.undo(local, context, out)?,
            Phase::Staging { batch } if batch <= local.persisted() => {
                if !delta::advance(&mut self.subscription, local, context, out)? {
                    self.subscription.subscribe(local, context, out);
                }
            }
            Phase::Staging { .. } | Phase::Subscribing => {}
        }
        Ok(())
    }

    fn ask_again(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        match self.subscription.phase() {
            Phase::Subscribing => self.subscription.subscribe_when_due(local, context, out),
            Phase::Undoing { .. } => self.undo(local, context, out)?,
            Phase::Streaming => {
                if !delta::advance(&mut self.subscription, local, context, out)? {
                    let subscription = &self.subscription;
                    self.orphans
                        .submit_when_due(local, context, subscription, out)?;
                }
            }
            Phase::Staging { .. } => {}
        }
        Ok(())
    }

    /// The primary said how the two logs relate.
    fn on_branch(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        branch: Branch,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if self.subscription.phase() != Phase::Subscribing {
            return Ok(());
        }
        self.subscription.on_answer();
        let anew = local.begins_anew();
        if branch.mode == BranchMode::Records && !anew {
            self.subscription.start_streaming(local, context.now);
            self.subscription.acknowledge(local, context, None, out);
            return Ok(());
        }
        if local.is_staging() {
            // What was staged is not on the primary's branch, or the log no longer reaches back to it: begin again.
            local.drop_staging(out);
            self.subscription.subscribe(local, context, out);
            return Ok(());
        }
        let rebuild = anew || branch.mode == BranchMode::Rebuild;
        self.salvage = undo::begin(&mut self.subscription, local, branch.cut, rebuild);
        // What is undone now comes into the orphan log behind what was read of it.
        self.orphans = OrphanSubmission::default();
        self.undo(local, context, out)
    }

    fn undo(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let (subscription, salvage) = (&mut self.subscription, &mut self.salvage);
        undo::advance(subscription, salvage, local, context, out)
    }

    fn on_records(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        message: Records,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let may_buffer = self.subscription.phase() == Phase::Streaming
            && !local.is_staging()
            && local.settings().buffers_records;
        match self.buffer.push(message, may_buffer) {
            Some(message) => self.append(local, context, message, out),
            None => Ok(()),
        }
    }

    fn append(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        message: Records,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        // The records may overtake the answer to the subscription: they say the same.
        let waits = matches!(
            self.subscription.phase(),
            Phase::Streaming | Phase::Subscribing
        );
        // What there is no room for is asked for again, as much of it as fits then.
        let fits = disk_space::has_room_for(context.stored.room(), &message.records);
        if !waits || local.begins_anew() || !fits || local.awaits_chunks() {
            return Ok(());
        }
        let appended = local.append_records(context, message.records, message.commit, out)?;
        if appended.differs {
            self.subscription.want_whole();
        }
        if appended.any {
            self.subscription.start_streaming(local, context.now);
        }
        if !delta::advance(&mut self.subscription, local, context, out)? && appended.gap {
            self.subscription.subscribe(local, context, out);
        }
        Ok(())
    }

    fn on_pulse(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        pulse: Pulse,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        local.hear_echo(&pulse);
        let answer = local.answer_beacon(context, &pulse);
        let subscription = &mut self.subscription;
        let primary = subscription.primary();
        let streams = subscription.phase() == Phase::Streaming;
        // What the primary holds back is not lost: it comes upon the acknowledgement below.
        let held_back_after = pulse.held_back_after.filter(|_| !local.is_staging());
        let sent = held_back_after.unwrap_or(pulse.position);
        // A primary forgets the stream of a copy that a row left out, though the copy may never hear of that row.
        let missing = (sent > local.received() && local.is_at_rest())
            || pulse.stream != subscription.stream();
        let missing = (missing && subscription.is_stalled(local.interval(), context.now))
            || (held_back_after.is_some() && subscription.has_more_credit(context));
        if !streams || missing || local.is_staging() {
            local.only_answer(context, primary, pulse.epoch, answer, out);
        }
        if !streams {
            return Ok(());
        }
        if missing {
            subscription.subscribe(local, context, out);
            return Ok(());
        }
        // in_sync: it tells the commit point when there are no records to tell it.
        if local.take_commit(context, pulse.commit, out)? {
            delta::advance(subscription, local, context, out)?;
        }
        if subscription.phase() != Phase::Streaming {
            local.only_answer(context, primary, pulse.epoch, answer, out);
            return Ok(());
        }
        // An acknowledgement may have been lost, and the primary counts on it.
        subscription.acknowledge(local, context, answer, out);
        local.trim_to(context, pulse.base, out)?;
        Ok(())
    }
}
