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
use crate::shard::step::Step;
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
    pub fn new(step: &mut Step<'_>, primary: NodeId, epoch: Epoch) -> Secondary {
        Secondary {
            subscription: Subscription::new(step, primary, epoch),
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
    pub fn on_assignment(&mut self, step: &mut Step<'_>) {
        if self.subscription.phase() == Phase::Streaming && step.local.needs_rebuild() {
            self.subscription.subscribe(step);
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
    pub fn append_buffered(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let has_delta = step.local.has_delta_staged();
        let result = self.append(step);
        delta::or_begin_snapshot(step, &mut self.subscription, has_delta, result)
    }

    /// Requests a new staleness bound for a waiting read. The next heartbeat (pulse) of an idle shard may be far off,
    /// but an unprompted acknowledgement makes the primary send one at once.
    pub fn request_freshness(&mut self, step: &mut Step<'_>) {
        let elapsed = self.age_requested_at.map(|at| step.now.since(at));
        if self.subscription.phase() == Phase::Streaming
            && elapsed.is_none_or(|ago| ago >= step.interval())
        {
            self.age_requested_at = Some(step.now);
            self.subscription.acknowledge(step, None);
        }
    }

    // ---- inputs

    /// Handles a message that passed `accepts`.
    pub fn on_message(&mut self, step: &mut Step<'_>, message: Message) -> Result<(), StoreError> {
        let has_delta = step.local.has_delta_staged();
        let result = self.handle(step, message);
        delta::or_begin_snapshot(step, &mut self.subscription, has_delta, result)
    }

    /// Handles newly durable batches.
    pub fn on_persisted(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        let has_delta = step.local.has_delta_staged();
        let result = self.advance(step);
        delta::or_begin_snapshot(step, &mut self.subscription, has_delta, result)
    }

    pub fn on_tick(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        let has_delta = step.local.has_delta_staged();
        let result = self.retry_if_due(step);
        delta::or_begin_snapshot(step, &mut self.subscription, has_delta, result)
    }

    // ---- handlers

    fn handle(&mut self, step: &mut Step<'_>, message: Message) -> Result<(), StoreError> {
        match message {
            Message::Branch(branch) => self.on_branch(step, branch),
            Message::Records(records) => self.on_records(step, records),
            Message::Pulse(pulse) => self.on_pulse(step, pulse),
            Message::CopyChunk(chunk) if self.subscription.phase() == Phase::Subscribing => {
                if self.subscription.is_probing() {
                    if let Some(is_confirmed) = step.local.is_confirmed_by(&chunk) {
                        self.subscription.end_probe(step, is_confirmed);
                    }
                } else if let Some(batch) =
                    step.local
                        .stage_snapshot_chunk(step.context, *chunk, step.out)
                {
                    self.subscription.on_staged(batch, step.now);
                }
                Ok(())
            }
            Message::Delta(chunk) if self.subscription.phase() == Phase::Subscribing => {
                let refuses = self.subscription.refuses_delta();
                if let Some(batch) =
                    step.local
                        .stage_delta_chunk(step.context, *chunk, refuses, step.out)
                {
                    self.subscription.on_staged(batch, step.now);
                }
                Ok(())
            }
            Message::Submitted(submitted) => {
                let subscription = &self.subscription;
                self.orphans.on_submitted(step, subscription, &submitted)
            }
            Message::Scrub(scrub) => {
                self.scrubs.push(scrub);
                self.scrubs.answer(step, &self.subscription)
            }
            _ => Ok(()),
        }
    }

    fn advance(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        match self.subscription.phase() {
            Phase::Streaming => {
                self.subscription.acknowledge(step, None);
                self.scrubs.answer(step, &self.subscription)?;
                if self.buffer.has_rest() {
                    self.append(step)?;
                }
            }
            Phase::Undoing { .. } => self.undo(step)?,
            Phase::Staging { batch } if batch <= step.local.persisted() => {
                if !delta::advance(step, &mut self.subscription)? {
                    self.subscription.subscribe(step);
                }
            }
            Phase::Staging { .. } | Phase::Subscribing => {}
        }
        Ok(())
    }

    fn retry_if_due(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        match self.subscription.phase() {
            Phase::Subscribing => self.subscription.subscribe_when_due(step),
            Phase::Undoing { .. } => self.undo(step)?,
            Phase::Streaming => {
                if !delta::advance(step, &mut self.subscription)? {
                    let subscription = &self.subscription;
                    self.orphans.submit_when_due(step, subscription)?;
                }
            }
            Phase::Staging { .. } => {}
        }
        Ok(())
    }

    /// Handles the primary's response to a subscription: starts streaming, undoing or rebuilding.
    fn on_branch(&mut self, step: &mut Step<'_>, branch: Branch) -> Result<(), StoreError> {
        if self.subscription.phase() != Phase::Subscribing {
            return Ok(());
        }
        self.subscription.on_response();
        let needs_rebuild = step.local.needs_rebuild();
        if branch.mode == BranchMode::Records && !needs_rebuild {
            self.subscription.start_streaming(step.local, step.now);
            self.subscription.acknowledge(step, None);
            return Ok(());
        }
        if step.local.is_staging() {
            // The staged data are not on the primary's branch, or its log no longer reaches back to them. Restart the
            // transfer.
            step.local.drop_staging(step.out);
            self.subscription.subscribe(step);
            return Ok(());
        }
        let rebuild = needs_rebuild || branch.mode == BranchMode::Rebuild;
        self.undo = undo::begin(&mut self.subscription, step.local, branch.cut, rebuild);
        // The undo may add orphans before the submission's cursor, so restart the submission.
        self.orphans = OrphanSubmission::default();
        self.undo(step)
    }

    fn undo(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        undo::advance(step, &mut self.subscription, &mut self.undo)
    }

    fn on_records(&mut self, step: &mut Step<'_>, message: Records) -> Result<(), StoreError> {
        let may_buffer = self.subscription.phase() == Phase::Streaming
            && !step.local.is_staging()
            && step.local.settings().buffers_records;
        match self.buffer.push(message) && may_buffer {
            true => Ok(()),
            false => self.append(step),
        }
    }

    /// Appends as many of the buffered records as the memory allows.
    fn append(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        // Commit points and the first record of an epoch pass, because a failover waits for them.
        if step.pace.is_writer_full() && self.buffer.has_requests(step.local.received().epoch) {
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
        let fits = disk_space::has_space_for(step.stored.disk_space(), &message.records);
        if !is_ready || step.local.needs_rebuild() || !fits || step.local.awaits_chunks() {
            return Ok(());
        }
        // The primary sends records only to a follower without diverged records.
        if step.local.must_become_lazy() && !step.local.is_staging() {
            step.local.become_lazy(step.context, step.out)?;
        }
        let appended =
            step.local
                .append_records(step.context, message.records, message.commit, step.out)?;
        if !appended.rest.is_empty() {
            message.records = appended.rest;
            self.buffer.put_back(message);
        }
        if appended.differs {
            self.subscription.require_full_records();
        }
        if appended.progressed {
            self.subscription.start_streaming(step.local, step.now);
        }
        if !delta::advance(step, &mut self.subscription)? && appended.gap {
            self.subscription.subscribe(step);
        }
        Ok(())
    }

    fn on_pulse(&mut self, step: &mut Step<'_>, pulse: Pulse) -> Result<(), StoreError> {
        step.local.on_echo(&pulse);
        let response = step.local.respond_to_beacon(step.context, &pulse);
        let subscription = &mut self.subscription;
        if subscription.phase() == Phase::Subscribing && subscription.count_probe_pulse() {
            subscription.end_probe(step, false);
        }
        let primary = subscription.primary();
        let is_streaming = subscription.phase() == Phase::Streaming;
        // Records that flow control holds back are not lost. The acknowledgement below releases them.
        let held_back_after = pulse.held_back_after.filter(|_| !step.local.is_staging());
        let sent = held_back_after.unwrap_or(pulse.position);
        // The primary drops the stream of a replica that an assignment omitted, even if the replica never sees that
        // assignment.
        let resubscribe =
            (sent > step.local.received() && step.local.is_flushed() && self.buffer.is_empty())
                || pulse.stream != subscription.stream();
        let resubscribe = (resubscribe && subscription.is_stalled(step.interval(), step.now))
            || (held_back_after.is_some() && subscription.has_more_credit(step.context));
        if !is_streaming || resubscribe || step.local.is_staging() {
            step.local
                .send_beacon_response(step.context, primary, pulse.epoch, response, step.out);
        }
        // A full disk stalls the stream, and the trim may end that. Every candidate has the record at the primary's base.
        if (!is_streaming || resubscribe)
            && disk_space::reports_low_space(step.context)
            && !step.local.is_truncating()
            && !step.local.needs_rebuild()
        {
            step.local.trim_to(step.context, pulse.base, step.out)?;
        }
        if !is_streaming {
            return Ok(());
        }
        if resubscribe {
            subscription.subscribe(step);
            return Ok(());
        }
        // In an `in_sync` shard, the pulse carries the commit point when no records do.
        if step
            .local
            .advance_commit(step.context, pulse.commit, step.out)?
        {
            delta::advance(step, subscription)?;
        }
        if subscription.phase() != Phase::Streaming {
            step.local
                .send_beacon_response(step.context, primary, pulse.epoch, response, step.out);
            return Ok(());
        }
        // Repeat the acknowledgement, because the primary depends on it and it may have been lost.
        subscription.acknowledge(step, response);
        step.local.trim_to(step.context, pulse.base, step.out)?;
        Ok(())
    }
}
