//! The path of a write within one shard: the checks that admit it, its record, its replication, and its response.
//!
//! The parts that log records of their own (transactions, orphans and sweeps) take the `Writer`, ask it whether they may
//! log, and use its public fields. The `Writer` uses none of these parts.

use super::authority::Authority;
use super::dedup_expiry::DedupExpiry;
use super::distribution::{self, Distribution};
use super::followers::Followers;
use super::hand_over::{HandOverStatus, HandingOver};
use super::locks::Locks;
use super::log::Log;
use super::object_expiry::{delete_due, has_due};
use super::responses::{LoggedResponse, ReplyTo, ResponseQueue};
use super::write::Admission;
use super::{pending_bytes, write};
use crate::evaluate::Written;
use crate::record::Body;
use crate::shard::effect::{Caller, HandOver, SubscriberCall, Write};
use crate::shard::local::{LocalReplica, storage_failure};
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::time::Instant;
use bytes::Bytes;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::PENDING_RECORDS_MAX;
use understudy_proto::{Epoch, LogPosition};

#[derive(Debug)]
pub struct Writer {
    pub authority: Authority,
    pub log: Log,
    pub expiry: DedupExpiry,
    pub followers: Followers,
    /// The memory of the pending writes of the driver's other shards.
    pub other_pending_bytes: usize,
    /// Whether this damaged primary could not read its intents and decisions, and so does not know its locks.
    pub has_unknown_locks: bool,
    responses: ResponseQueue,
    hand_over: HandingOver,
    distribution: Distribution,
}

/// Returns the refusal of a request for which a primary has no capacity.
pub fn overloaded(local: &LocalReplica) -> Failure {
    if local.too_few_in_sync() {
        return write::too_few_in_sync();
    }
    let why = "too many writes of this shard wait for the disk or for other copies; retry";
    Failure::no(Reason::Overloaded, why)
}

impl Writer {
    pub fn new(step: &Step<'_>, log: Log) -> Writer {
        let retention = step.clients.dedup_retention(step.shard());
        Writer {
            authority: Authority::new(log.epoch(), step.now),
            expiry: DedupExpiry::new(log.start(), step.clients.revision(), step.now, retention),
            log,
            followers: Followers::new(step.now),
            other_pending_bytes: 0,
            has_unknown_locks: false,
            responses: ResponseQueue::default(),
            hand_over: HandingOver::default(),
            distribution: Distribution::default(),
        }
    }

    /// Fails all pending requests, because the primary steps down.
    pub fn abort(self, step: &mut Step<'_>) {
        self.responses.abort(step.out);
        self.distribution.abort(step.out);
        self.followers.abort(step);
        self.hand_over.abort(step);
    }

    // ---- queries

    /// Returns the earliest time at which a tick has work for this part or those in it.
    pub fn next_tick(&self, local: &LocalReplica) -> Instant {
        if !self.authority.is_serving() || self.hand_over.is_active() {
            return Instant::ZERO;
        }
        let (scan, subscribers) = (self.expiry.next_scan_at(), self.distribution.next_tick());
        let periodic = self.followers.next_tick(local).min(scan).min(subscribers);
        let responses = self.responses.next_tick(local);
        responses.map_or(periodic, |at| at.min(periodic))
    }

    pub fn pending_bytes(&self) -> usize {
        self.log.sizes().uncommitted() + self.hand_over.held_bytes() + self.responses.bytes()
    }

    /// Whether the limits on the number and the size of pending writes allow another one.
    pub fn has_room(&self, local: &LocalReplica) -> bool {
        let limit = local.settings().steps.pending_bytes;
        local.uncommitted() < PENDING_RECORDS_MAX
            && pending_bytes::has_room(self.pending_bytes(), self.other_pending_bytes, limit)
    }

    /// Whether the primary may log records on its own initiative.
    pub fn may_log(&self, step: &Step<'_>) -> bool {
        self.is_writable(step) && self.has_room(step.local)
    }

    /// Whether the primary has a lease, no hand-over is in progress, and an `in_sync` shard is able to commit.
    pub fn is_writable(&self, step: &Step<'_>) -> bool {
        !self.hand_over.is_active()
            && self.authority.may_respond(step)
            && !step.local.too_few_in_sync()
            && !self.has_unknown_locks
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

    /// Checks that the primary knows which keys are locked.
    pub fn check_locks_known(&self) -> Result<(), Failure> {
        let why = "this damaged copy cannot read its transactions across shards, so it does not know which keys are locked";
        match self.has_unknown_locks {
            true => Err(Failure::no(Reason::StorageCorrupt, why)),
            false => Ok(()),
        }
    }

    /// Checks that the primary can take another write from a client.
    #[inline]
    pub fn check_accepts_write(&self, step: &Step<'_>) -> Result<(), Failure> {
        self.authority.check_serving(step.local, step.context)?;
        self.check_capacity(step.local)?;
        match self.has_room(step.local) {
            true => self.check_locks_known(),
            false => Err(overloaded(step.local)),
        }
    }

    // ---- writes

    fn write_parts(&mut self) -> write::WriteParts<'_> {
        write::WriteParts {
            log: &mut self.log,
            expiry: &mut self.expiry,
            distribution: &mut self.distribution,
            tracker: self.followers.tracker(),
        }
    }

    /// Returns true if the write is new and may run now. Otherwise refuses it, or queues its stored outcome.
    pub fn admit(&mut self, step: &mut Step<'_>, write: &Write) -> Result<bool, StoreError> {
        let admission = write::admit(step, self.write_parts(), write)?;
        if let Admission::Duplicate(logged) = admission {
            self.queue_response(step.local, write, logged);
            self.send_responses(step);
            return Ok(false);
        }
        Ok(matches!(admission, Admission::New))
    }

    /// Runs a write whose keys are not locked, and queues its response.
    #[inline]
    pub fn run_write(
        &mut self,
        step: &mut Step<'_>,
        locks: &Locks,
        write: Write,
    ) -> Result<(), StoreError> {
        let reply_to = ReplyTo::for_write(&write);
        let logged = write::run(step, self.write_parts(), locks, write)?;
        let Some(logged) = logged else {
            // The write was rejected, or it now waits for the consent of a distribution's subscribers (an *open
            // update*). The record that opened the update must be replicated.
            return match self.distribution.has_open() {
                true => self.replicate(step),
                false => Ok(()),
            };
        };
        let is_new = !logged.response.duplicate;
        if self.responses.push(step.local, reply_to, logged) {
            self.send_responses(step);
        }
        if is_new && step.local.is_in_sync() {
            self.replicate(step)?;
        }
        Ok(())
    }

    /// Queues the response to a write whose record another part has logged.
    pub fn queue_response(&mut self, local: &LocalReplica, write: &Write, logged: LoggedResponse) {
        let reply_to = ReplyTo::for_write(write);
        self.responses.push(local, reply_to, logged);
    }

    /// Sends the responses that are ready, if the primary holds its lease.
    pub fn send_responses(&mut self, step: &mut Step<'_>) {
        let has_work =
            self.responses.has_settled(step.local) || self.distribution.waiting_callers() > 0;
        if has_work && self.authority.may_respond(step) {
            self.responses.send_ready(step, self.followers.tracker());
            self.distribution.send_ready(step);
        }
    }

    /// Sends the responses that a follower's acknowledgement may have released.
    pub fn on_follower_progress(&mut self, step: &mut Step<'_>) {
        if step.local.is_in_sync() || self.responses.is_waiting_for_copies() {
            self.send_responses(step);
        }
    }

    /// Sends the responses that are ready, and fails the writes whose deadline has passed.
    pub fn sweep_responses(&mut self, step: &mut Step<'_>) {
        self.send_responses(step);
        let reason = match step.local.too_few_in_sync() {
            true => Reason::InSyncTooFew,
            false => Reason::DeadlinePassed,
        };
        self.responses.expire(reason, step.now, step.out);
    }

    /// Sends new records to the followers. They may buffer the records unless a response or a hand-over waits for them.
    pub fn replicate(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        let may_wait = !step.local.is_in_sync()
            && !self.responses.is_waiting_for_copies()
            && !self.hand_over.is_active();
        let streams = &mut self.followers.streams;
        streams.send_records(step, &mut self.log, may_wait)
    }

    // ---- expiry

    /// Logs the expiry of dedup entries, if a scan is due.
    pub fn expire_entries(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        if self.hand_over.is_active()
            || !self.expiry.is_due(step.local, step.now)
            || !self.authority.may_respond(step)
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

    /// Like [`delete_due`], but leaves out the keys that an open update blocks.
    pub fn delete_due<'a>(
        &mut self,
        step: &mut Step<'_>,
        locks: &Locks,
        keys: impl Iterator<Item = &'a Bytes>,
    ) -> Result<bool, StoreError> {
        let keys = keys.filter(|key| !self.distribution.blocks_key(key));
        delete_due(step, &mut self.log, locks, keys)
    }

    /// Deletes the due objects among the keys of a read. Returns the position that the read must wait for, or `None`
    /// if the memory does not allow all deletions now.
    pub fn prepare_read(
        &mut self,
        step: &mut Step<'_>,
        locks: &Locks,
        keys: &[Bytes],
    ) -> Result<Option<LogPosition>, StoreError> {
        if !self.is_writable(step) {
            return Ok(Some(LogPosition::ZERO));
        }
        let keys = keys.iter().filter(|key| !self.distribution.blocks_key(key));
        let is_complete = match self.has_room(step.local) && !step.pace.is_writer_full() {
            true => delete_due(step, &mut self.log, locks, keys)?,
            false => !has_due(step, keys)?,
        };
        self.replicate(step)?;
        // An earlier record may already have deleted or renewed the objects.
        Ok(is_complete.then(|| step.local.position()))
    }

    // ---- hand-over

    /// Starts a hand-over that the managers requested. New writes are held until the target has the whole log.
    pub fn begin_hand_over(
        &mut self,
        step: &mut Step<'_>,
        caller: Caller,
        epoch: Epoch,
        plan: HandOver,
    ) {
        self.hand_over
            .begin(caller, epoch, plan, step.now, step.out);
        let streams = &self.followers.streams;
        for replica in &step.local.assignment().secondaries {
            streams.request_flush(*replica, self.log.epoch(), step.out);
        }
    }

    /// See [`HandingOver::hold`].
    pub fn hold(&mut self, write: Write) -> Option<Write> {
        self.hand_over.hold(write)
    }

    /// See [`HandingOver::advance`].
    pub fn advance_hand_over(&mut self, step: &mut Step<'_>) -> HandOverStatus {
        self.hand_over.advance(step, self.followers.tracker())
    }

    // ---- subscribers

    pub fn distribution(&self) -> &Distribution {
        &self.distribution
    }

    pub fn load_distribution(&mut self, step: &Step<'_>) -> Result<(), StoreError> {
        let loaded = self.distribution.load(step);
        loaded.or_else(|error| step.ignore_if_damaged(error))
    }

    pub fn on_subscriber(
        &mut self,
        step: &mut Step<'_>,
        call: SubscriberCall,
    ) -> Result<(), StoreError> {
        let checked = self.authority.check_serving(step.local, step.context);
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

    /// Logs the outcomes of the open updates that have been decided.
    fn decide_updates(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
        if !self.distribution.has_open() || !self.may_log(step) {
            return Ok(());
        }
        let log = &mut self.log;
        while let Some((update, responses)) = self.distribution.decide(step, log)? {
            self.expiry.on_decided(update);
            for (reply_to, logged) in responses {
                self.responses.push(step.local, reply_to, logged);
            }
        }
        self.replicate(step)
    }

    /// Does the periodic work for subscribers: expires waiting callers, decides updates, and logs subscriber changes.
    pub fn serve_subscribers(&mut self, step: &mut Step<'_>) -> Result<(), StoreError> {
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
}
