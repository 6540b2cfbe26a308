//! A shard's role as a coordinator: it starts an attempt for a client's request, asks for the locks, and pauses, restarts or
//! ends the attempt.

use super::admission::{Wait, too_many_waiting};
use super::attempt::{Attempt, Callers, Participant, Phase, Progress, Setbacks};
use super::outbox::Peer;
use super::retry::Retry;
use super::{Owner, Transactions};
use crate::evaluate::evaluate;
use crate::request::{Op, Request, internal_request};
use crate::shard::effect::{Read, Write};
use crate::shard::local::LocalReplica;
use crate::shard::primary::locks::{Ticket, Wanted};
use crate::shard::primary::object_expiry::{delete_due, set_expiry_times};
use crate::shard::primary::write::{explain_failed_bound, refuse};
use crate::shard::primary::writer::Writer;
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::transaction::{Certainty, Kind, Plan, check_size};
use understudy_proto::LogPosition;
use understudy_proto::failure::{Failure, Reason};

const PAUSE_DOUBLINGS_MAX: u32 = 4;
const PATIENCE_DOUBLINGS_MAX: u32 = 10;

impl Transactions {
    /// Starts a transaction. A retry waits for the attempt that is running.
    pub(super) fn coordinate_write(
        &mut self,
        step: &mut Step<'_>,
        writer: &Writer,
        mut write: Write,
    ) {
        let running = self.attempts.number_of(&write.request);
        let wait = running.map(|number| match self.attempts.get(number).phase() {
            Phase::Paused { .. } => Wait::FailedShard,
            _ => Wait::ContendedKey,
        });
        if wait.is_some_and(|wait| !self.has_room_to_wait(step.local, writer, wait)) {
            return refuse(write.caller, too_many_waiting(), step.out);
        }
        let attempts = &mut self.attempts;
        if let Some(mut attempt) = running.and_then(|number| attempts.take(number)) {
            if let Callers::Writes(writes) = &mut attempt.callers {
                writes.push(write);
            }
            return attempts.put(attempt);
        }
        let plan = set_expiry_times(step.context, &mut write.request)
            .and_then(|()| self.plan(step, &write.request));
        match plan {
            Ok((own, plan)) => {
                self.begin_attempt(step, writer, own, plan, Callers::Writes(vec![write]))
            }
            Err(failure) => refuse(write.caller, failure, step.out),
        }
    }

    /// Starts a read of keys in several shards. It runs like a transaction that only reads, and is not logged.
    pub(super) fn coordinate_read(&mut self, step: &mut Step<'_>, writer: &Writer, read: Read) {
        let gets = read.keys.iter().map(|key| Op::Get { key: key.clone() });
        let request = internal_request(LogPosition::ZERO, gets.collect());
        match self.plan(step, &request) {
            Ok((own, plan)) => self.begin_attempt(step, writer, own, plan, Callers::Read(read)),
            Err(failure) => Callers::Read(read).refuse(&failure, step.out),
        }
    }

    fn plan(&mut self, step: &Step<'_>, request: &Request) -> Result<(u32, Plan), Failure> {
        let layout = self.outbox.learn_layout(step);
        let why = "this shard has not reached the mode in_sync, which a transaction across shards needs; retry";
        let layout = layout.filter(|_| step.local.is_in_sync());
        let layout = layout.ok_or_else(|| Failure::no(Reason::Starting, why))?;
        check_size(&request.ops, &request.preconditions, layout.shards)?;
        let own = layout.index(step.shard());
        Ok((own, Plan::new(request, layout.shards, own)))
    }

    /// Begins a transaction's first attempt, unless this shard is overloaded.
    fn begin_attempt(
        &mut self,
        step: &mut Step<'_>,
        writer: &Writer,
        coordinator: u32,
        plan: Plan,
        callers: Callers,
    ) {
        step.local.raise_clock(step.context, 0);
        let (epoch, setbacks) = (writer.log.epoch(), Setbacks::default());
        let attempt = self
            .attempts
            .create(coordinator, epoch, plan, callers, setbacks);
        let wanted = Wanted::of(attempt.own_part());
        match self.may_queue(step, writer, &wanted, Some(attempt.deadline())) {
            true => self.start_or_pause(step, writer, attempt, &wanted),
            false => self.fail(step, attempt, &too_many_waiting()),
        }
    }

    /// Returns a shard in which the attempt would wait for a failure to end. `wanted` has the coordinator's own locks.
    fn blocking_shard(
        &self,
        local: &LocalReplica,
        attempt: &Attempt,
        wanted: &Wanted,
    ) -> Option<u32> {
        let contacts = &self.outbox.contacts;
        let silent = attempt
            .needed_shards()
            .find(|it| contacts.is_silent(local, *it, 1));
        let is_stuck = self.locks.meets_stuck_holder(wanted);
        silent.or(is_stuck.then_some(attempt.id.coordinator))
    }

    fn start_or_pause(
        &mut self,
        step: &mut Step<'_>,
        writer: &Writer,
        mut attempt: Box<Attempt>,
        wanted: &Wanted,
    ) {
        if let Some(blocking_shard) = self.blocking_shard(step.local, &attempt, wanted) {
            return self.pause(step, writer, attempt, blocking_shard, 1);
        }
        attempt.is_ordered = attempt.setbacks.met_lock
            || attempt.plan.parts.len() <= 2
            || self.locks.would_wait(wanted);
        if !attempt.is_ordered {
            let (busy, mut parts) = (&self.attempts.busy_keys, attempt.plan.parts.iter());
            attempt.first = parts
                .position(|it| it.index != attempt.id.coordinator && busy.has_key_of(&it.request));
        }
        attempt.enter(Phase::Locking);
        self.ask_next(step, &mut attempt);
        self.attempts.put(attempt);
    }

    /// Lets the attempt wait for this many heartbeat intervals, unless too many requests wait.
    fn pause(
        &mut self,
        step: &mut Step<'_>,
        writer: &Writer,
        mut attempt: Box<Attempt>,
        blocking_shard: u32,
        intervals: u64,
    ) {
        if !self.has_room_to_wait(step.local, writer, Wait::FailedShard) {
            let failure = too_many_waiting().with("blocking_shard", blocking_shard.to_string());
            return self.fail(step, attempt, &failure);
        }
        let until = step.now + step.interval().scale(intervals, 1);
        attempt.enter(Phase::Paused {
            until,
            blocking_shard,
        });
        self.attempts.put(attempt);
    }

    /// Releases all locks of the attempt, and continues its transaction in a new one. That attempt first pauses if a shard
    /// has asked for a later retry.
    pub(super) fn restart(
        &mut self,
        step: &mut Step<'_>,
        writer: &Writer,
        mut old: Box<Attempt>,
        postponed_by: Option<u32>,
    ) {
        self.abandon(step, &mut old);
        old.setbacks.met_lock = true;
        let (own, epoch) = (old.id.coordinator, old.id.epoch);
        let mut attempt = self
            .attempts
            .create(own, epoch, old.plan, old.callers, old.setbacks);
        let Some(blocking_shard) = postponed_by else {
            let wanted = Wanted::of(attempt.own_part());
            return self.start_or_pause(step, writer, attempt, &wanted);
        };
        let intervals = 1 << attempt.setbacks.refusals.min(PAUSE_DOUBLINGS_MAX);
        attempt.setbacks.refusals += 1;
        self.pause(step, writer, attempt, blocking_shard, intervals);
    }

    fn fail(&mut self, step: &mut Step<'_>, mut attempt: Box<Attempt>, failure: &Failure) {
        self.abandon(step, &mut attempt);
        attempt.callers.refuse(failure, step.out);
    }

    /// Asks for the locks that the attempt may ask for now.
    fn ask_next(&mut self, step: &mut Step<'_>, attempt: &mut Attempt) {
        let mut has_sent = false;
        while let Some(at) = attempt.next_to_ask() {
            attempt.advance(at, Progress::Asked);
            let part = &attempt.plan.parts[at];
            if at == attempt.own {
                let owner = Owner::Attempt(attempt.id.number);
                attempt.ticket = Some(self.enqueue(owner, Wanted::of(&part.request), 0));
            } else {
                let peer = Peer {
                    shard: part.index,
                    attempt: attempt.id,
                };
                let prepare = attempt.prepare(step.context, at);
                self.outbox.send(step, peer, prepare);
                has_sent = true;
            }
        }
        if has_sent {
            let bytes = attempt.asked_bytes();
            attempt.retry = Retry::after_sending(step.now, step.interval(), bytes);
        }
    }

    pub(super) fn grant_own_part(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        ticket: Ticket,
        number: u64,
    ) -> Result<bool, StoreError> {
        let attempt = self.attempts.get(number);
        let own = attempt.own_part();
        let may_go_on = match writer.is_writable(step) {
            true => {
                writer.has_room(step.local)
                    && delete_due(step, &mut writer.log, &self.locks, own.keys())?
            }
            false => attempt.reads_only,
        };
        if !may_go_on {
            return Ok(false);
        }
        let attempt = self.attempts.take(number);
        let mut attempt = attempt.expect("a ticket's owner exists");
        if self.is_turn_wasted(step.now, ticket, attempt.deadline()) {
            self.fail(step, attempt, &too_many_waiting());
            return Ok(true);
        }
        self.locks.hold(ticket);
        attempt.advance(attempt.own, Progress::Locked(LogPosition::ZERO));
        let result = self.on_locked(step, &mut attempt);
        self.attempts.put(attempt);
        result.map(|()| true)
    }

    /// Continues after one more part was locked.
    pub(super) fn on_locked(
        &mut self,
        step: &mut Step<'_>,
        attempt: &mut Attempt,
    ) -> Result<(), StoreError> {
        if !attempt.is_locked() {
            self.ask_next(step, attempt);
            return Ok(());
        }
        if !attempt.reads_only {
            attempt.enter(Phase::Complete);
            return Ok(());
        }
        let own = attempt.own_part();
        let mut read = evaluate(own, step.local.position(), |key| step.newest(key))?;
        explain_failed_bound(step, &own.preconditions, &mut read.outcome)?;
        attempt.set_outcome(attempt.own, read.outcome);
        attempt.enter(Phase::Releasing);
        attempt.advance(attempt.own, Progress::Released);
        if let Some(ticket) = attempt.ticket.take() {
            self.release(step.local, ticket);
        }
        self.send_releases(step.local, attempt);
        attempt.retry = Retry::after_sending(step.now, step.interval(), 0);
        Ok(())
    }

    /// The releases wait for the commit, because the coordinator's part may have read a write that is not committed yet.
    fn send_releases(&mut self, local: &LocalReplica, attempt: &Attempt) {
        for Participant { peer, progress, .. } in attempt.participants() {
            if let Progress::Locked(receipt) = progress {
                let release = Kind::Release { receipt };
                self.outbox.send_committed(local, peer, release);
            }
        }
    }

    /// Forgets an attempt that was taken out, and releases the coordinator's own locks.
    pub(super) fn close(&mut self, local: &LocalReplica, attempt: &mut Attempt) {
        self.attempts.forget(attempt);
        if let Some(ticket) = attempt.ticket.take() {
            self.release(local, ticket);
        }
    }

    /// Ends an attempt without a record. No other primary can decide it, so the participants may unlock at once.
    pub(super) fn abandon(&mut self, step: &mut Step<'_>, attempt: &mut Attempt) {
        self.close(step.local, attempt);
        for Participant { peer, progress, .. } in attempt.participants() {
            if matches!(progress, Progress::Asked | Progress::Locked(_)) {
                let abort = Kind::Abort(Certainty::Known);
                self.outbox.send(step, peer, abort);
            }
        }
    }

    /// Ends the attempts whose callers have given up, and continues the others.
    pub(super) fn sweep_attempts(&mut self, step: &mut Step<'_>, writer: &Writer) {
        let now = step.now;
        for number in self.attempts.numbers() {
            let attempt = self.attempts.take(number);
            let mut attempt = attempt.expect("no other attempt ends meanwhile");
            let awaited = attempt.awaited_shard();
            if now >= attempt.deadline() {
                self.fail(step, attempt, &timed_out(awaited));
                continue;
            }
            if let Callers::Writes(writes) = &mut attempt.callers {
                for write in writes.extract_if(.., |write| now >= write.deadline) {
                    let why =
                        "the deadline passed, and a retry of the transaction is still running";
                    let failure = Failure::unknown(Reason::DeadlinePassed, why);
                    refuse(write.caller, failure, step.out);
                }
            }
            self.continue_attempt(step, writer, attempt);
        }
    }

    /// Ends a pause, releases the locks of an attempt that waits for a failed shard, or repeats unanswered messages.
    fn continue_attempt(
        &mut self,
        step: &mut Step<'_>,
        writer: &Writer,
        mut attempt: Box<Attempt>,
    ) {
        let (contacts, locks) = (&self.outbox.contacts, &self.locks);
        let patience = 1 << attempt.setbacks.silences.min(PATIENCE_DOUBLINGS_MAX);
        let meets_silence = attempt
            .needed_shards()
            .any(|it| contacts.is_silent(step.local, it, patience));
        let must_not_wait = |it| locks.is_parked(it) || (!attempt.is_ordered && locks.waits(it));
        match attempt.phase() {
            Phase::Paused { until, .. } if step.now < until => {}
            Phase::Paused { .. } => {
                let wanted = Wanted::of(attempt.own_part());
                return self.start_or_pause(step, writer, attempt, &wanted);
            }
            Phase::Locking | Phase::Complete
                if meets_silence || attempt.ticket.is_some_and(must_not_wait) =>
            {
                attempt.setbacks.silences += u32::from(meets_silence);
                return self.restart(step, writer, attempt, None);
            }
            Phase::Locking | Phase::Releasing | Phase::Complete => {
                let bytes = attempt.asked_bytes();
                if attempt.retry.take_due(step.now, step.interval(), bytes) {
                    self.repeat(step, &attempt);
                }
            }
        }
        self.attempts.put(attempt);
    }

    fn repeat(&mut self, step: &mut Step<'_>, attempt: &Attempt) {
        if attempt.phase() == Phase::Releasing {
            return self.send_releases(step.local, attempt);
        }
        for Participant { at, peer, progress } in attempt.participants() {
            if progress == Progress::Asked {
                let prepare = attempt.prepare(step.context, at);
                self.outbox.send(step, peer, prepare);
            }
        }
    }
}

fn timed_out(index: u32) -> Failure {
    let message = format!(
        "the deadline passed while the transaction waited for shard {index} of the namespace; this attempt did not run"
    );
    Failure::no(Reason::DeadlinePassed, message).with("blocking_shard", index.to_string())
}
