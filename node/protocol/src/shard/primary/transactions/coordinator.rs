//! A shard's role as a coordinator, from a client's request to the last vote.

use super::Owner;
use super::admission::{Wait, too_many_waiting};
use super::attempt::{Attempt, Callers, Phase, Progress, Setbacks};
use super::busy_keys::BusyKeys;
use super::retry::Retry;
use crate::evaluate::evaluate;
use crate::outcome::{OpResult, Outcome};
use crate::request::{Op, Request, internal_request};
use crate::shard::effect::{Context, Effect, Read, ShardReadResponse, Write};
use crate::shard::local::LocalReplica;
use crate::shard::primary::Primary;
use crate::shard::primary::locks::{Ticket, Wanted};
use crate::shard::primary::object_expiry::{delete_due, set_expiry_times};
use crate::shard::primary::write::{explain_failed_bound, refuse, reused};
use crate::store::StoreError;
use crate::time::Duration;
use crate::transaction::{AttemptId, Certainty, Kind, Plan, Refusal, check_size};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::TRANSACTION_BYTES_MAX;
use understudy_proto::{Epoch, LogPosition, RequestId};

const PAUSE_DOUBLINGS_MAX: u32 = 4;
const PATIENCE_DOUBLINGS_MAX: u32 = 10;

/// The attempts that are not decided yet. A step takes an attempt out, and puts it back unless the attempt has ended.
#[derive(Debug, Default)]
pub struct Attempts {
    last_number: u64,
    by_number: BTreeMap<u64, Box<Attempt>>,
    /// The number of the attempt for each request id and fingerprint.
    by_request: BTreeMap<(RequestId, u64), u64>,
    /// The attempts that only wait for their record to be logged.
    complete: BTreeSet<u64>,
    busy_keys: BusyKeys,
    callers: usize,
    bytes: usize,
}

impl Attempts {
    pub fn callers(&self) -> usize {
        self.callers
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn has_complete(&self) -> bool {
        !self.complete.is_empty()
    }

    /// Returns an attempt that is known to be running.
    pub fn get(&self, number: u64) -> &Attempt {
        &self.by_number[&number]
    }

    pub fn overdue_shards(&self) -> impl Iterator<Item = u32> {
        self.by_number.values().flat_map(|it| it.overdue_shards())
    }

    /// Takes out the oldest attempt that has all its votes.
    pub fn take_complete(&mut self) -> Option<Box<Attempt>> {
        let number = self.complete.pop_first()?;
        self.take(number)
    }

    fn create(
        &mut self,
        (coordinator, epoch): (u32, Epoch),
        plan: Plan,
        callers: Callers,
        setbacks: Setbacks,
    ) -> Box<Attempt> {
        self.last_number += 1;
        let number = self.last_number;
        let id = AttemptId {
            coordinator,
            epoch,
            number,
        };
        let attempt = Box::new(Attempt::new(id, plan, callers, setbacks));
        if let Callers::Writes(_) = attempt.callers {
            self.by_request.insert(key_of(attempt.own_part()), number);
        }
        attempt
    }

    fn put(&mut self, attempt: Box<Attempt>) {
        self.callers += attempt.callers.len();
        self.bytes += attempt.bytes();
        if attempt.phase() == Phase::Complete {
            self.complete.insert(attempt.id.number);
        }
        self.by_number.insert(attempt.id.number, attempt);
    }

    fn take(&mut self, number: u64) -> Option<Box<Attempt>> {
        let attempt = self.by_number.remove(&number)?;
        self.callers -= attempt.callers.len();
        self.bytes -= attempt.bytes();
        Some(attempt)
    }

    pub fn refuse_all(self, failure: &Failure, out: &mut Vec<Effect>) {
        for attempt in self.by_number.into_values() {
            attempt.callers.refuse(failure, out);
        }
    }
}

fn key_of(request: &Request) -> (RequestId, u64) {
    (request.id, request.fingerprint)
}

impl Primary {
    /// Starts a transaction. A retry waits for the attempt that is running.
    pub(super) fn coordinate_write(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        mut write: Write,
        out: &mut Vec<Effect>,
    ) {
        let running = self
            .transactions
            .attempts
            .by_request
            .get(&key_of(&write.request))
            .copied();
        let wait = running.map(
            |number| match self.transactions.attempts.get(number).phase() {
                Phase::Paused { .. } => Wait::FailedShard,
                _ => Wait::ContendedKey,
            },
        );
        if wait.is_some_and(|wait| !self.has_room_to_wait(local, wait)) {
            return refuse(write.caller, too_many_waiting(), out);
        }
        let attempts = &mut self.transactions.attempts;
        if let Some(mut attempt) = running.and_then(|number| attempts.take(number)) {
            if let Callers::Writes(writes) = &mut attempt.callers {
                writes.push(write);
            }
            return attempts.put(attempt);
        }
        let plan = set_expiry_times(context, &mut write.request)
            .and_then(|()| self.plan(local, context, &write.request));
        match plan {
            Ok(plan) => self.begin_attempt(local, context, plan, Callers::Writes(vec![write]), out),
            Err(failure) => refuse(write.caller, failure, out),
        }
    }

    /// Starts a read of keys in several shards. It runs like a transaction that only reads, and is not logged.
    pub(super) fn coordinate_read(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        read: Read,
        out: &mut Vec<Effect>,
    ) {
        let gets = read.keys.iter().map(|key| Op::Get { key: key.clone() });
        let request = internal_request(LogPosition::ZERO, gets.collect());
        match self.plan(local, context, &request) {
            Ok(plan) => self.begin_attempt(local, context, plan, Callers::Read(read), out),
            Err(failure) => Callers::Read(read).refuse(&failure, out),
        }
    }

    fn plan(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        request: &Request,
    ) -> Result<(u32, Plan), Failure> {
        let layout = self.transactions.learn_layout(local, context);
        let why = "this shard has not reached the mode in_sync, which a transaction across shards needs; retry";
        let layout = layout.filter(|_| local.is_in_sync());
        let layout = layout.ok_or_else(|| Failure::no(Reason::Starting, why))?;
        check_size(&request.ops, &request.preconditions, layout.shards)?;
        let own = layout.index(local.shard());
        Ok((own, Plan::new(request, layout.shards, own)))
    }

    /// Begins a transaction's first attempt, unless this shard is overloaded.
    fn begin_attempt(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        (coordinator, plan): (u32, Plan),
        callers: Callers,
        out: &mut Vec<Effect>,
    ) {
        local.raise_clock(context, 0);
        let own = (coordinator, self.epoch());
        let attempt = self
            .transactions
            .attempts
            .create(own, plan, callers, Setbacks::default());
        let wanted = Wanted::of(attempt.own_part());
        match self.may_queue(local, context.now, &wanted, Some(attempt.deadline())) {
            true => self.start_or_pause(local, context, attempt, &wanted, out),
            false => self.fail(local, context, attempt, &too_many_waiting(), out),
        }
    }

    /// Returns a shard in which the attempt would wait for a failure to end. `wanted` has the coordinator's own locks.
    fn blocking_shard(
        &self,
        local: &LocalReplica,
        attempt: &Attempt,
        wanted: &Wanted,
    ) -> Option<u32> {
        let contacts = &self.transactions.contacts;
        let silent = attempt
            .needed_shards()
            .find(|it| contacts.is_silent(local, *it, 1));
        let is_stuck = self.log.locks().meets_stuck_holder(wanted);
        silent.or(is_stuck.then_some(attempt.id.coordinator))
    }

    fn start_or_pause(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        mut attempt: Box<Attempt>,
        wanted: &Wanted,
        out: &mut Vec<Effect>,
    ) {
        if let Some(blocking_shard) = self.blocking_shard(local, &attempt, wanted) {
            return self.pause(local, context, attempt, (blocking_shard, 1), out);
        }
        attempt.is_ordered = attempt.setbacks.met_lock
            || attempt.plan.parts.len() <= 2
            || self.log.locks().would_wait(wanted);
        if !attempt.is_ordered {
            let (busy, mut parts) = (
                &self.transactions.attempts.busy_keys,
                attempt.plan.parts.iter(),
            );
            attempt.first = parts
                .position(|it| it.index != attempt.id.coordinator && busy.has_key_of(&it.request));
        }
        attempt.enter(Phase::Locking);
        self.ask_next(local, context, &mut attempt, out);
        self.transactions.attempts.put(attempt);
    }

    /// Lets the attempt wait for this many heartbeat intervals, unless too many requests wait.
    fn pause(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        mut attempt: Box<Attempt>,
        (blocking_shard, intervals): (u32, u64),
        out: &mut Vec<Effect>,
    ) {
        if !self.has_room_to_wait(local, Wait::FailedShard) {
            let failure = too_many_waiting().with("blocking_shard", blocking_shard.to_string());
            return self.fail(local, context, attempt, &failure, out);
        }
        let until = context.now + local.interval().scale(intervals, 1);
        attempt.enter(Phase::Paused {
            until,
            blocking_shard,
        });
        self.transactions.attempts.put(attempt);
    }

    /// Releases all locks of the attempt, and continues its transaction in a new one. That attempt first pauses if a shard
    /// has asked for a later retry.
    fn restart(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        mut old: Box<Attempt>,
        postponed_by: Option<u32>,
        out: &mut Vec<Effect>,
    ) {
        self.abandon(local, context, &mut old, out);
        old.setbacks.met_lock = true;
        let (attempts, own) = (
            &mut self.transactions.attempts,
            (old.id.coordinator, old.id.epoch),
        );
        let mut attempt = attempts.create(own, old.plan, old.callers, old.setbacks);
        let Some(blocking_shard) = postponed_by else {
            let wanted = Wanted::of(attempt.own_part());
            return self.start_or_pause(local, context, attempt, &wanted, out);
        };
        let intervals = 1 << attempt.setbacks.refusals.min(PAUSE_DOUBLINGS_MAX);
        attempt.setbacks.refusals += 1;
        self.pause(local, context, attempt, (blocking_shard, intervals), out);
    }

    fn fail(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        mut attempt: Box<Attempt>,
        failure: &Failure,
        out: &mut Vec<Effect>,
    ) {
        self.abandon(local, context, &mut attempt, out);
        attempt.callers.refuse(failure, out);
    }

    /// Asks for the locks that the attempt may ask for now.
    fn ask_next(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        attempt: &mut Attempt,
        out: &mut Vec<Effect>,
    ) {
        let mut has_sent = false;
        while let Some(at) = attempt.next_to_ask() {
            attempt.advance(at, Progress::Asked);
            let part = &attempt.plan.parts[at];
            if at == attempt.own {
                let owner = Owner::Attempt(attempt.id.number);
                attempt.ticket = Some(self.enqueue(owner, Wanted::of(&part.request), 0));
            } else {
                let (to, prepare) = ((part.index, attempt.id), attempt.prepare(context, at));
                self.transactions.send(local, context, to, prepare, out);
                has_sent = true;
            }
        }
        if has_sent {
            let bytes = attempt.asked_bytes();
            attempt.retry = Retry::after_sending(context.now, local.interval(), bytes);
        }
    }

    pub(super) fn grant_own_part(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        ticket: Ticket,
        number: u64,
        out: &mut Vec<Effect>,
    ) -> Result<bool, StoreError> {
        let attempt = &self.transactions.attempts.by_number[&number];
        let own = attempt.own_part();
        let may_go_on = match self.is_writable(local, context) {
            true => {
                self.has_room(local) && delete_due(local, context, &mut self.log, own.keys(), out)?
            }
            false => attempt.reads_only,
        };
        if !may_go_on {
            return Ok(false);
        }
        let attempt = self.transactions.attempts.take(number);
        let mut attempt = attempt.expect("a ticket's owner exists");
        if self.is_turn_wasted(context.now, ticket, attempt.deadline()) {
            self.fail(local, context, attempt, &too_many_waiting(), out);
            return Ok(true);
        }
        self.log.locks_mut().hold(ticket);
        attempt.advance(attempt.own, Progress::Locked(LogPosition::ZERO));
        let result = self.on_locked(local, context, &mut attempt, out);
        self.transactions.attempts.put(attempt);
        result.map(|()| true)
    }

    /// Continues after one more part was locked.
    fn on_locked(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        attempt: &mut Attempt,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if !attempt.is_locked() {
            self.ask_next(local, context, attempt, out);
            return Ok(());
        }
        if !attempt.reads_only {
            attempt.enter(Phase::Complete);
            return Ok(());
        }
        let own = attempt.own_part();
        let mut read = evaluate(own, local.position(), |key| local.newest(context, key))?;
        explain_failed_bound(local, context, &own.preconditions, &mut read.outcome)?;
        attempt.set_outcome(attempt.own, read.outcome);
        attempt.enter(Phase::Releasing);
        attempt.advance(attempt.own, Progress::Released);
        if let Some(ticket) = attempt.ticket.take() {
            self.release(local, ticket);
        }
        self.send_releases(local, attempt);
        attempt.retry = Retry::after_sending(context.now, local.interval(), 0);
        Ok(())
    }

    /// The releases wait for the commit, because the coordinator's part may have read a write that is not committed yet.
    fn send_releases(&mut self, local: &LocalReplica, attempt: &Attempt) {
        for (_, to, progress) in attempt.participants() {
            if let Progress::Locked(receipt) = progress {
                let release = Kind::Release { receipt };
                self.transactions.send_committed(local, to, release);
            }
        }
    }

    pub(super) fn on_participant_message(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        from: (u32, AttemptId),
        kind: Kind,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let is_of_epoch = from.1.epoch == self.epoch();
        let attempts = &mut self.transactions.attempts;
        let running = is_of_epoch.then(|| attempts.take(from.1.number));
        let Some(mut attempt) = running.flatten() else {
            match kind {
                Kind::Done => self.transactions.decisions.on_done(from),
                Kind::Ask | Kind::Vote { .. } => self.tell_result(local, from),
                _ => {}
            }
            return Ok(());
        };
        let at = attempt.plan.find(from.0).ok();
        let at = at.filter(|at| *at != attempt.own);
        let mut result = Ok(());
        let is_releasing = attempt.phase() == Phase::Releasing;
        match (at.map(|at| (at, attempt.progress(at))), kind) {
            (Some((at, Progress::Asked)), Kind::Vote { receipt, outcome }) => {
                attempt.advance(at, Progress::Locked(receipt));
                attempt.set_outcome(at, outcome);
                if attempt.first.take().is_some() {
                    self.transactions
                        .attempts
                        .busy_keys
                        .remove(&attempt.plan.parts[at].request);
                    if self.log.locks().would_wait(&Wanted::of(attempt.own_part())) {
                        self.restart(local, context, attempt, None, out);
                        return Ok(());
                    }
                }
                result = self.on_locked(local, context, &mut attempt, out);
            }
            (Some((at, Progress::Asked)), Kind::Refuse(refusal)) => {
                self.transactions
                    .attempts
                    .busy_keys
                    .insert(&attempt.plan.parts[at].request);
                return self.on_refused(local, context, attempt, (from.0, refusal), out);
            }
            (Some((at, Progress::Locked(_))), Kind::Released { was_held }) if is_releasing => {
                if !was_held {
                    self.restart(local, context, attempt, None, out);
                    return Ok(());
                }
                attempt.advance(at, Progress::Released);
                if attempt.is_released() {
                    attempt.enter(Phase::Complete);
                    if let Callers::Read(read) = &attempt.callers {
                        out.push(read_effect(local, read, attempt.outcome()));
                        return Ok(());
                    }
                }
            }
            _ => {}
        }
        self.transactions.attempts.put(attempt);
        result
    }

    fn on_refused(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        mut attempt: Box<Attempt>,
        (shard, refusal): (u32, Refusal),
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if let Refusal::Busy | Refusal::Later = refusal {
            let postponed_by = (refusal == Refusal::Later).then_some(shard);
            self.restart(local, context, attempt, postponed_by, out);
            return Ok(());
        }
        let is_about_id = matches!(
            refusal,
            Refusal::MayHaveRun | Refusal::Reused | Refusal::Fenced
        );
        if is_about_id && !self.may_respond(local, context) {
            // Without a lease, a successor may have run a retry, and have its outcome.
            self.transactions.attempts.put(attempt);
            return Ok(());
        }
        self.abandon(local, context, &mut attempt, out);
        let failure = refused_by(local, attempt.own_part().id, shard, refusal);
        let (true, Callers::Writes(writes)) = (is_about_id, &attempt.callers) else {
            attempt.callers.refuse(&failure, out);
            return Ok(());
        };
        // This shard may have stored an entry for the id meanwhile, which gives a more exact response.
        let mut result = Ok(());
        for write in writes {
            match self.admit(local, context, write, out) {
                Ok(true) => refuse(write.caller, failure.clone(), out),
                Ok(false) => {}
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// Forgets an attempt that was taken out, and releases the coordinator's own locks.
    pub(super) fn close(&mut self, local: &LocalReplica, attempt: &mut Attempt) {
        let attempts = &mut self.transactions.attempts;
        attempts.complete.remove(&attempt.id.number);
        let own = attempt.own_part();
        attempts.by_request.remove(&key_of(own));
        if let Some(ticket) = attempt.ticket.take() {
            self.release(local, ticket);
        }
    }

    /// Ends an attempt without a record. No other primary can decide it, so the participants may unlock at once.
    pub(super) fn abandon(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        attempt: &mut Attempt,
        out: &mut Vec<Effect>,
    ) {
        self.close(local, attempt);
        for (_, to, progress) in attempt.participants() {
            if matches!(progress, Progress::Asked | Progress::Locked(_)) {
                let abort = Kind::Abort(Certainty::Known);
                self.transactions.send(local, context, to, abort, out);
            }
        }
    }

    /// Ends the attempts whose callers have given up, and continues the others.
    pub(super) fn sweep_attempts(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) {
        let (now, numbers) = (context.now, self.transactions.attempts.by_number.keys());
        for number in Vec::from_iter(numbers.copied()) {
            let attempt = self.transactions.attempts.take(number);
            let mut attempt = attempt.expect("no other attempt ends meanwhile");
            let awaited = attempt.awaited_shard();
            if now >= attempt.deadline() {
                self.fail(local, context, attempt, &timed_out(awaited), out);
                continue;
            }
            if let Callers::Writes(writes) = &mut attempt.callers {
                for write in writes.extract_if(.., |write| now >= write.deadline) {
                    let why =
                        "the deadline passed, and a retry of the transaction is still running";
                    refuse(
                        write.caller,
                        Failure::unknown(Reason::DeadlinePassed, why),
                        out,
                    );
                }
            }
            self.continue_attempt(local, context, attempt, out);
        }
    }

    /// Ends a pause, releases the locks of an attempt that waits for a failed shard, or repeats unanswered messages.
    fn continue_attempt(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        mut attempt: Box<Attempt>,
        out: &mut Vec<Effect>,
    ) {
        let (contacts, locks) = (&self.transactions.contacts, self.log.locks());
        let patience = 1 << attempt.setbacks.silences.min(PATIENCE_DOUBLINGS_MAX);
        let meets_silence = attempt
            .needed_shards()
            .any(|it| contacts.is_silent(local, it, patience));
        let must_not_wait = |it| locks.is_parked(it) || (!attempt.is_ordered && locks.waits(it));
        match attempt.phase() {
            Phase::Paused { until, .. } if context.now < until => {}
            Phase::Paused { .. } => {
                let wanted = Wanted::of(attempt.own_part());
                return self.start_or_pause(local, context, attempt, &wanted, out);
            }
            Phase::Locking | Phase::Complete
                if meets_silence || attempt.ticket.is_some_and(must_not_wait) =>
            {
                attempt.setbacks.silences += u32::from(meets_silence);
                return self.restart(local, context, attempt, None, out);
            }
            Phase::Locking | Phase::Releasing | Phase::Complete => {
                let bytes = attempt.asked_bytes();
                if attempt.retry.take_due(context.now, local.interval(), bytes) {
                    self.repeat(local, context, &attempt, out);
                }
            }
        }
        self.transactions.attempts.put(attempt);
    }

    fn repeat(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        attempt: &Attempt,
        out: &mut Vec<Effect>,
    ) {
        if attempt.phase() == Phase::Releasing {
            return self.send_releases(local, attempt);
        }
        for (at, to, progress) in attempt.participants() {
            if progress == Progress::Asked {
                let prepare = attempt.prepare(context, at);
                self.transactions.send(local, context, to, prepare, out);
            }
        }
    }
}

fn read_effect(local: &LocalReplica, read: &Read, outcome: Outcome) -> Effect {
    let object = |result| match result {
        OpResult::Object(object) => object.map(Arc::unwrap_or_clone),
        _ => None,
    };
    let response = match outcome {
        Outcome::Applied(results) => Ok(ShardReadResponse {
            objects: results.into_iter().map(object).collect(),
            token: local.objects_upto(),
            age: Some(Duration::ZERO),
        }),
        _ => {
            let limit = TRANSACTION_BYTES_MAX;
            let why = format!(
                "a read across shards returns at most {limit} bytes; read fewer keys at once, or scan"
            );
            let failure = Failure::no(Reason::TooLarge, why).with("field", "keys");
            Err(failure.with("limit", limit.to_string()))
        }
    };
    Effect::Read {
        caller: read.caller,
        response,
        as_primary: true,
    }
}

fn refused_by(local: &LocalReplica, id: RequestId, index: u32, refusal: Refusal) -> Failure {
    let (reason, why) = match refusal {
        Refusal::Busy | Refusal::Later | Refusal::Overloaded => {
            (Reason::Overloaded, "has too many waiting requests")
        }
        Refusal::DiskFull => (Reason::StorageFull, "is on a disk that is nearly full"),
        Refusal::TooFewInSync => (Reason::InSyncTooFew, "has too few copies in sync"),
        Refusal::Reused | Refusal::Fenced => {
            let failure = reused(id, refusal == Refusal::Fenced);
            return match local.assignment().oldest_open_cut {
                // A store that a forced promotion left behind may hold the decision of an earlier attempt.
                Some(_) => failure.for_this_attempt(true),
                None => failure,
            };
        }
        Refusal::MayHaveRun => {
            let message = format!(
                "shard {index} of the namespace has seen this request id before: the id was used for another request, or the outcome has expired or was lost in a forced promotion; the transaction may have run, and will not run again"
            );
            return Failure::no(Reason::RequestExpired, message).for_this_attempt(true);
        }
    };
    let message = format!("shard {index} of the namespace {why}; the transaction did not run");
    Failure::no(reason, message).with("blocking_shard", index.to_string())
}

fn timed_out(index: u32) -> Failure {
    let message = format!(
        "the deadline passed while the transaction waited for shard {index} of the namespace; it did not run"
    );
    Failure::no(Reason::DeadlinePassed, message).with("blocking_shard", index.to_string())
}
