//! The follower role, for secondaries and joining replicas: appends the primary's records in order, and acknowledges
//! them when they are durable. After a failover, it undoes the records that the new primary lacks, and submits them as
//! orphans.
//!
//! A *stream* is one numbered subscription to the primary's log. A snapshot or a delta is *staged* beside the old
//! contents until it is complete.
//!
//! - `subscription` manages the stream from the primary, and `record_buffer` holds records that are not appended yet.
//! - `undo` removes the records after the divergence point, and `submit` sends them to the new primary.
//! - `delta` completes or abandons a staged delta. `scrub` compares the replica's objects with the primary's.
//! - `mutants` contains deliberate bugs that test the simulator's checks.

mod delta;
#[cfg(feature = "mutants")]
mod mutants;
mod record_buffer;
mod scrub;
mod submit;
mod subscription;
mod undo;

use super::local::{LocalReplica, StagedDelta, disk_space};
use super::message::{Branch, BranchMode, Message, Pulse, Records};
use crate::shard::effect::{Context, Effect};
use crate::store::StoreError;
use crate::time::Instant;
use record_buffer::RecordBuffer;
use scrub::ScrubQueue;
use submit::OrphanSubmission;
use subscription::{Phase, Subscription};
use understudy_proto::{Epoch, NodeId};
use undo::Undo;

/// The state of a follower.
#[derive(Debug)]
pub struct Secondary {
    subscription: Subscription,
    buffer: RecordBuffer,
    orphans: OrphanSubmission,
    undo: Undo,
    scrubs: ScrubQueue,
    /// The time of the last request for a staleness bound.
    age_requested_at: Option<Instant>,
}

impl Secondary {
    /// Starts following `primary`.
    pub fn new(
        local: &mut LocalReplica,
        context: &Context<'_>,
        primary: NodeId,
        epoch: Epoch,
        out: &mut Vec<Effect>,
    ) -> Secondary {
        Secondary {
            subscription: Subscription::new(local, context, primary, epoch, out),
            buffer: RecordBuffer::default(),
            orphans: OrphanSubmission::default(),
            undo: Undo::default(),
            scrubs: ScrubQueue::default(),
            age_requested_at: None,
        }
    }

    pub fn epoch(&self) -> Epoch {
        self.subscription.epoch()
    }

    /// Whether the follower is undoing diverged records.
    pub fn is_undoing(&self) -> bool {
        matches!(self.subscription.phase(), Phase::Undoing { .. })
    }

    /// Handles a new assignment with the same primary and epoch.
    pub fn on_assignment(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) {
        if self.subscription.phase() == Phase::Streaming && local.needs_rebuild() {
            self.subscription.subscribe(local, context, out);
        }
    }

    /// Whether the message belongs to the current epoch and stream.
    pub fn accepts(&self, message: &Message) -> bool {
        let (epoch, stream) = (self.subscription.epoch(), self.subscription.stream());
        let is_current =
            |msg_epoch: Epoch, msg_stream: u64| msg_epoch == epoch && msg_stream == stream;
        // A chunk states which progress it continues, so a chunk from an earlier stream is just as good. On a slow
        // link, the follower resubscribes while the chunk is still in flight.
        let is_known =
            |msg_epoch: Epoch, msg_stream: u64| msg_epoch == epoch && msg_stream <= stream;
        match message {
            Message::Branch(branch) => is_current(branch.epoch, branch.stream),
            Message::Records(records) => is_current(records.epoch, records.stream),
            Message::CopyChunk(chunk) => is_known(chunk.epoch, chunk.stream),
            Message::Delta(chunk) => is_known(chunk.epoch, chunk.stream),
            Message::Submitted(submitted) => is_current(submitted.epoch, submitted.stream),
            Message::Scrub(scrub) => is_current(scrub.epoch, scrub.stream),
            Message::Pulse(pulse) => pulse.epoch == epoch,
            _ => false,
        }
    }

    /// See [`Replica::next_tick`](crate::shard::Replica::next_tick). A streaming follower without pending work needs no
    /// ticks, because it only reacts to its primary.
    pub fn next_tick(&self, local: &LocalReplica) -> Option<Instant> {
        let is_idle = self.subscription.phase() == Phase::Streaming
            && local.staged_delta() == StagedDelta::Incomplete
            && local.orphans() == 0
            && self.buffer.is_empty();
        (!is_idle).then_some(Instant::ZERO)
    }

    /// Appends the buffered records. Called on each tick, and before any other input changes the replica.
    pub fn append_buffered(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let has_delta = local.has_delta_staged();
        let result = self.append(local, context, out);
        delta::or_begin_snapshot(
            &mut self.subscription,
            local,
            context,
            has_delta,
            result,
            out,
        )
    }

    /// Requests a new staleness bound for a waiting read. The next heartbeat (pulse) of an idle shard may be far off,
    /// but an unprompted acknowledgement makes the primary send one at once.
    pub fn request_freshness(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) {
        let elapsed = self.age_requested_at.map(|at| context.now.since(at));
        if self.subscription.phase() == Phase::Streaming
            && elapsed.is_none_or(|ago| ago >= local.interval())
        {
            self.age_requested_at = Some(context.now);
            self.subscription.acknowledge(local, context, None, out);
        }
    }

    // ---- inputs

    /// Handles a message that passed `accepts`.
    pub fn on_message(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        message: Message,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let has_delta = local.has_delta_staged();
        let result = self.handle(local, context, message, out);
        delta::or_begin_snapshot(
            &mut self.subscription,
            local,
            context,
            has_delta,
            result,
            out,
        )
    }

    /// Handles newly durable batches.
    pub fn on_persisted(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let has_delta = local.has_delta_staged();
        let result = self.advance(local, context, out);
        delta::or_begin_snapshot(
            &mut self.subscription,
            local,
            context,
            has_delta,
            result,
            out,
        )
    }

    pub fn on_tick(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let has_delta = local.has_delta_staged();
        let result = self.retry_if_due(local, context, out);
        delta::or_begin_snapshot(
            &mut self.subscription,
            local,
            context,
            has_delta,
            result,
            out,
        )
    }

    // ---- handlers

    fn handle(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        message: Message,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        match message {
            Message::Branch(branch) => self.on_branch(local, context, branch, out),
            Message::Records(records) => self.on_records(local, context, records, out),
            Message::Pulse(pulse) => self.on_pulse(local, context, pulse, out),
            Message::CopyChunk(chunk) if self.subscription.phase() == Phase::Subscribing => {
                if self.subscription.is_probing() {
                    if let Some(is_confirmed) = local.is_confirmed_by(&chunk) {
                        self.subscription
                            .end_probe(is_confirmed, local, context, out);
                    }
                } else if let Some(batch) = local.stage_snapshot_chunk(context, *chunk, out) {
                    self.subscription.on_staged(batch, context.now);
                }
                Ok(())
            }
            Message::Delta(chunk) if self.subscription.phase() == Phase::Subscribing => {
                let refuses = self.subscription.refuses_delta();
                if let Some(batch) = local.stage_delta_chunk(context, *chunk, refuses, out) {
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
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        match self.subscription.phase() {
            Phase::Streaming => {
                self.subscription.acknowledge(local, context, None, out);
                self.scrubs
                    .answer(local, context, &self.subscription, out)?;
                if self.buffer.has_rest() {
                    self.append(local, context, out)?;
                }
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

    fn retry_if_due(
        &mut self,
        local: &mut LocalReplica,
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

    /// Handles the primary's response to a subscription: starts streaming, undoing or rebuilding.
    fn on_branch(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        branch: Branch,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if self.subscription.phase() != Phase::Subscribing {
            return Ok(());
        }
        self.subscription.on_response();
        let needs_rebuild = local.needs_rebuild();
        if branch.mode == BranchMode::Records && !needs_rebuild {
            self.subscription.start_streaming(local, context.now);
            self.subscription.acknowledge(local, context, None, out);
            return Ok(());
        }
        if local.is_staging() {
            // The staged data are not on the primary's branch, or its log no longer reaches back to them. Restart the
            // transfer.
            local.drop_staging(out);
            self.subscription.subscribe(local, context, out);
            return Ok(());
        }
        let rebuild = needs_rebuild || branch.mode == BranchMode::Rebuild;
        self.undo = undo::begin(&mut self.subscription, local, branch.cut, rebuild);
        // The undo may add orphans before the submission's cursor, so restart the submission.
        self.orphans = OrphanSubmission::default();
        self.undo(local, context, out)
    }

    fn undo(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        undo::advance(&mut self.subscription, &mut self.undo, local, context, out)
    }

    fn on_records(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        message: Records,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let may_buffer = self.subscription.phase() == Phase::Streaming
            && !local.is_staging()
            && local.settings().buffers_records;
        match self.buffer.push(message) && may_buffer {
            true => Ok(()),
            false => self.append(local, context, out),
        }
    }

    /// Appends as many of the buffered records as the memory allows.
    fn append(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        // Commit points and the first record of an epoch pass, because a failover waits for them.
        if context.pace.is_writer_full() && self.buffer.has_requests(local.received().epoch) {
            return Ok(());
        }
        let Some(mut message) = self.buffer.take(self.subscription.stream()) else {
            return Ok(());
        };
        // Records may overtake the response to the subscription, and they imply that response.
        let is_ready = matches!(
            self.subscription.phase(),
            Phase::Streaming | Phase::Subscribing
        );
        // Records that do not fit on the disk are requested again later, with a credit that fits.
        let fits = disk_space::has_space_for(context.stored.disk_space(), &message.records);
        if !is_ready || local.needs_rebuild() || !fits || local.awaits_chunks() {
            return Ok(());
        }
        // The primary sends records only to a follower without diverged records.
        if local.must_become_lazy() && !local.is_staging() {
            local.become_lazy(context, out)?;
        }
        let appended = local.append_records(context, message.records, message.commit, out)?;
        if !appended.rest.is_empty() {
            message.records = appended.rest;
            self.buffer.put_back(message);
        }
        if appended.differs {
            self.subscription.require_full_records();
        }
        if appended.progressed {
            self.subscription.start_streaming(local, context.now);
        }
        if !delta::advance(&mut self.subscription, local, context, out)? && appended.gap {
            self.subscription.subscribe(local, context, out);
        }
        Ok(())
    }

    fn on_pulse(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        pulse: Pulse,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        local.on_echo(&pulse);
        let response = local.respond_to_beacon(context, &pulse);
        let subscription = &mut self.subscription;
        if subscription.phase() == Phase::Subscribing && subscription.count_probe_pulse() {
            subscription.end_probe(false, local, context, out);
        }
        let primary = subscription.primary();
        let is_streaming = subscription.phase() == Phase::Streaming;
        // Records that flow control holds back are not lost. The acknowledgement below releases them.
        let held_back_after = pulse.held_back_after.filter(|_| !local.is_staging());
        let sent = held_back_after.unwrap_or(pulse.position);
        // The primary drops the stream of a replica that an assignment omitted, even if the replica never sees that
        // assignment.
        let resubscribe = (sent > local.received() && local.is_flushed() && self.buffer.is_empty())
            || pulse.stream != subscription.stream();
        let resubscribe = (resubscribe && subscription.is_stalled(local.interval(), context.now))
            || (held_back_after.is_some() && subscription.has_more_credit(context));
        if !is_streaming || resubscribe || local.is_staging() {
            local.send_beacon_response(context, primary, pulse.epoch, response, out);
        }
        // A full disk stalls the stream, and the trim may end that. Every candidate has the record at the primary's base.
        if (!is_streaming || resubscribe)
            && disk_space::reports_low_space(context)
            && !local.is_truncating()
            && !local.needs_rebuild()
        {
            local.trim_to(context, pulse.base, out)?;
        }
        if !is_streaming {
            return Ok(());
        }
        if resubscribe {
            subscription.subscribe(local, context, out);
            return Ok(());
        }
        // In an `in_sync` shard, the pulse carries the commit point when no records do.
        if local.advance_commit(context, pulse.commit, out)? {
            delta::advance(subscription, local, context, out)?;
        }
        if subscription.phase() != Phase::Streaming {
            local.send_beacon_response(context, primary, pulse.epoch, response, out);
            return Ok(());
        }
        // Repeat the acknowledgement, because the primary depends on it and it may have been lost.
        subscription.acknowledge(local, context, response, out);
        local.trim_to(context, pulse.base, out)?;
        Ok(())
    }
}
