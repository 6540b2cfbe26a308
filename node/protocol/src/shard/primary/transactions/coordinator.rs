//! A shard's role as a coordinator, from a client's request to the decision.

use super::Owner;
use super::attempt::{Attempt, Callers, Progress};
use super::retry::Retry;
use crate::evaluate::{Written, evaluate, perform};
use crate::outcome::{OpResult, Outcome};
use crate::record::Body;
use crate::request::{Op, Request, internal_request};
use crate::shard::effect::{Context, Effect, Read, ShardReadResponse, Write};
use crate::shard::local::disk_space::reject_if_no_space;
use crate::shard::local::{LocalReplica, storage_failure};
use crate::shard::primary::Primary;
use crate::shard::primary::locks::{Ticket, Wanted};
use crate::shard::primary::object_expiry::{delete_due, set_expiry_times};
use crate::shard::primary::responses::{LoggedResponse, ReplyTo};
use crate::shard::primary::write::{new_response, refuse};
use crate::store::StoreError;
use crate::time::Duration;
use crate::transaction::{
    AttemptId, Certainty, Decision, Kind, Plan, Refusal, check_size, decision_marker,
    is_transaction_key, writes,
};
use crate::ttl::is_index_key;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::TRANSACTION_BYTES_MAX;
use understudy_proto::{LogPosition, RequestId};

/// The attempts that are not decided yet. A step takes an attempt out, and puts it back unless the attempt has ended.
#[derive(Debug, Default)]
pub struct Attempts {
    last_number: u64,
    by_number: BTreeMap<u64, Box<Attempt>>,
    /// The number of the attempt for each request id and fingerprint.
    by_request: BTreeMap<(RequestId, u64), u64>,
    /// The attempts that only wait for their record to be logged.
    complete: BTreeSet<u64>,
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

    fn put(&mut self, attempt: Box<Attempt>) {
        self.callers += attempt.callers.len();
        self.bytes += attempt.bytes();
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
        let attempts = &mut self.transactions.attempts;
        let running = attempts.by_request.get(&key_of(&write.request)).copied();
        if let Some(mut attempt) = running.and_then(|number| attempts.take(number)) {
            if let Callers::Writes(writes) = &mut attempt.callers {
                writes.push(write);
            }
            return attempts.put(attempt);
        }
        let plan = set_expiry_times(context, &mut write.request)
            .and_then(|()| self.plan(local, context, &write.request));
        match plan {
            Ok(plan) => self.begin_attempt(
                local,
                context,
                plan,
                Callers::Writes(vec![write]),
                true,
                out,
            ),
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
            Ok(plan) => self.begin_attempt(local, context, plan, Callers::Read(read), true, out),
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

    /// Begins an attempt. If `is_hopeful`, several participants are asked at once, which is faster unless a key is locked.
    fn begin_attempt(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        (coordinator, plan): (u32, Plan),
        callers: Callers,
        is_hopeful: bool,
        out: &mut Vec<Effect>,
    ) {
        local.raise_clock(context, 0);
        let attempts = &mut self.transactions.attempts;
        attempts.last_number += 1;
        let id = AttemptId {
            coordinator,
            epoch: self.log.epoch(),
            number: attempts.last_number,
        };
        let mut attempt = Box::new(Attempt::new(id, plan, callers, true));
        let own = &attempt.plan.parts[attempt.own].request;
        if let Callers::Writes(_) = attempt.callers {
            attempts.by_request.insert(key_of(own), id.number);
        }
        if is_hopeful && attempt.plan.parts.len() > 2 {
            attempt.is_ordered = self.log.locks().would_wait(&Wanted::of(own));
        }
        self.ask_next(local, context, &mut attempt, out);
        self.transactions.attempts.put(attempt);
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
            attempt.progress[at] = Progress::Asked;
            let part = &attempt.plan.parts[at];
            if at == attempt.own {
                let ticket = self.log.locks_mut().enqueue(Wanted::of(&part.request), 0);
                let owner = Owner::Attempt(attempt.id.number);
                self.transactions.owners.insert(ticket, owner);
                attempt.ticket = Some(ticket);
            } else {
                let (to, prepare) = ((part.index, attempt.id), attempt.prepare(at));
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
        let own = &attempt.plan.parts[attempt.own].request;
        let may_go_on = match self.is_writable(local, context) {
            true => {
                self.has_room(local) && delete_due(local, context, &mut self.log, own.keys(), out)?
            }
            false => attempt.reads_only,
        };
        if !may_go_on {
            return Ok(false);
        }
        self.log.locks_mut().hold(ticket);
        let attempt = self.transactions.attempts.take(number);
        let mut attempt = attempt.expect("a ticket's owner exists");
        attempt.progress[attempt.own] = Progress::Locked(LogPosition::ZERO);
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
            let attempts = &mut self.transactions.attempts;
            attempts.complete.insert(attempt.id.number);
            return Ok(());
        }
        let own = &attempt.plan.parts[attempt.own].request;
        let read = evaluate(own, local.position(), |key| local.newest(context, key))?;
        attempt.set_outcome(attempt.own, read.outcome);
        attempt.progress[attempt.own] = Progress::Released;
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
        match (at.map(|at| (at, attempt.progress[at])), kind) {
            (Some((at, Progress::Asked)), Kind::Vote { receipt, outcome }) => {
                attempt.progress[at] = Progress::Locked(receipt);
                attempt.set_outcome(at, outcome);
                result = self.on_locked(local, context, &mut attempt, out);
            }
            (Some((_, Progress::Asked)), Kind::Refuse(Refusal::Busy))
            | (Some((_, Progress::Locked(_))), Kind::Released { was_held: false }) => {
                self.abandon(local, context, &mut attempt, out);
                let plan = (attempt.id.coordinator, attempt.plan);
                self.begin_attempt(local, context, plan, attempt.callers, false, out);
                return Ok(());
            }
            // Without a lease, a successor may have run a retry, and have its outcome.
            (_, Kind::Refuse(Refusal::MayHaveRun)) if !self.may_respond(local, context) => {}
            (Some((_, Progress::Asked)), Kind::Refuse(refusal)) => {
                self.abandon(local, context, &mut attempt, out);
                let failure = refused_by(from.0, refusal);
                let (Refusal::MayHaveRun, Callers::Writes(writes)) = (refusal, &attempt.callers)
                else {
                    attempt.callers.refuse(&failure, out);
                    return Ok(());
                };
                // This shard may have stored an entry for the id meanwhile, which gives a more exact response.
                for write in writes {
                    match self.admit(local, context, write, out) {
                        Ok(true) => refuse(write.caller, failure.clone(), out),
                        Ok(false) => {}
                        Err(error) => result = Err(error),
                    }
                }
                return result;
            }
            (Some((at, Progress::Locked(_))), Kind::Released { was_held: true }) => {
                attempt.progress[at] = Progress::Released;
                if attempt.progress.iter().all(|it| *it == Progress::Released) {
                    if let Callers::Read(read) = &attempt.callers {
                        out.push(read_effect(local, read, attempt.outcome()));
                        return Ok(());
                    }
                    let attempts = &mut self.transactions.attempts;
                    attempts.complete.insert(attempt.id.number);
                }
            }
            _ => {}
        }
        self.transactions.attempts.put(attempt);
        result
    }

    /// Forgets an attempt that was taken out, and releases the coordinator's own locks.
    fn close(&mut self, local: &LocalReplica, attempt: &mut Attempt) {
        let attempts = &mut self.transactions.attempts;
        attempts.complete.remove(&attempt.id.number);
        let own = &attempt.plan.parts[attempt.own].request;
        attempts.by_request.remove(&key_of(own));
        if let Some(ticket) = attempt.ticket.take() {
            self.release(local, ticket);
        }
    }

    /// Ends an attempt without a record. No other primary can decide it, so the participants may unlock at once.
    fn abandon(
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

    /// Logs the outcome of the oldest attempt that has all its votes, unless the request must not run any more.
    pub(super) fn decide_next(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let attempts = &mut self.transactions.attempts;
        let attempt = attempts.complete.pop_first();
        let Some(mut attempt) = attempt.and_then(|number| attempts.take(number)) else {
            return Ok(());
        };
        let Callers::Writes(writes) = &mut attempt.callers else {
            unreachable!("a read needs no record")
        };
        let mut writes = std::mem::take(writes);
        writes.sort_by_key(|write| write.deadline);
        let write = writes.pop().expect("an attempt has a caller");
        let is_logged = self.decide(local, context, &mut attempt, &write, out);
        match is_logged {
            Ok(true) => self.close(local, &mut attempt),
            Ok(false) | Err(_) => self.abandon(local, context, &mut attempt, out),
        }
        // The other callers get the stored outcome like any retry, or start another attempt.
        let mut result = is_logged.map(drop);
        for write in writes {
            match &result {
                Ok(()) => result = self.submit_write(local, context, write, out),
                Err(error) => refuse(write.caller, storage_failure(error), out),
            }
        }
        result
    }

    /// Responds to the write, or queues its response. Returns whether the attempt's record was logged.
    fn decide(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        attempt: &mut Attempt,
        write: &Write,
        out: &mut Vec<Effect>,
    ) -> Result<bool, StoreError> {
        if !self.admit(local, context, write, out)? {
            return Ok(false);
        }
        let logged = self.log_outcome(local, context, attempt, out);
        let (failure, result) = match logged {
            Ok(Ok(LoggedResponse {
                batch,
                response: answer,
            })) => {
                self.expiry.on_decided(write.request.id);
                let reply_to = ReplyTo::for_write(write);
                self.responses.push(local, reply_to, batch, answer);
                return Ok(true);
            }
            Ok(Err(failure)) => (failure, Ok(false)),
            Err(error) => (storage_failure(&error), Err(error)),
        };
        refuse(write.caller, failure, out);
        result
    }

    /// Logs the decision record, and queues the messages to the participants.
    fn log_outcome(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        attempt: &mut Attempt,
        out: &mut Vec<Effect>,
    ) -> Result<Result<LoggedResponse, Failure>, StoreError> {
        let mut own = attempt.plan.parts[attempt.own].request.clone();
        let slot = self.transactions.slots.lowest_free();
        let mut decision = decision_of(attempt, own.id);
        if let Some(decision) = &decision {
            let (key, value) = (slot.key(), decision.encode());
            own.ops.push(Op::Put { key, value });
        }
        let position = self.log.next_position(local);
        let (mut body, mut written) =
            perform(own, position, |key| match is_transaction_key(key) {
                true => Ok(None),
                false => local.newest(context, key),
            })?;
        // A transaction that only reads has evaluated its own part earlier, while it held all locks.
        if !attempt.reads_only {
            attempt.set_outcome(attempt.own, body.outcome);
        }
        body.outcome = attempt.outcome();
        body.preconditions.push(decision_marker());
        if !matches!(body.outcome, Outcome::Applied(_)) {
            (decision, written) = (None, Written::default());
            body.ops.retain(|op| !is_transaction_key(op.key()));
            body.changes
                .retain(|it| !is_transaction_key(&it.key) && !is_index_key(&it.key));
            body.changes.iter_mut().for_each(|it| it.components.clear());
        }
        if let Some(failure) = reject_if_no_space(context.stored.disk_space(), &body) {
            return Ok(Err(failure));
        }
        let response = new_response(body.outcome.clone(), position);
        let record = local.build_record(context, position.epoch, Body::Request(Box::new(body)));
        let batch = self.log.append(local, context, record, written, out);
        for (at, to, progress) in attempt.participants() {
            let applies = decision.is_some() && writes(&attempt.plan.parts[at].request.ops);
            if !applies && progress != Progress::Released {
                let abort = Kind::Abort(Certainty::Known);
                self.transactions.send_committed(local, to, abort);
            }
        }
        if let Some(decision) = decision {
            self.on_decided(local, context, slot, decision);
        }
        Ok(Ok(LoggedResponse { batch, response }))
    }

    /// Ends the attempts whose callers have given up, and repeats unanswered messages.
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
                self.abandon(local, context, &mut attempt, out);
                attempt.callers.refuse(&timed_out(awaited), out);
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
            let bytes = attempt.asked_bytes();
            if attempt.retry.take_due(now, local.interval(), bytes) {
                self.repeat(local, context, &attempt, out);
            }
            self.transactions.attempts.put(attempt);
        }
    }

    fn repeat(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        attempt: &Attempt,
        out: &mut Vec<Effect>,
    ) {
        if attempt.is_releasing() {
            return self.send_releases(local, attempt);
        }
        for (at, to, progress) in attempt.participants() {
            if progress == Progress::Asked {
                let prepare = attempt.prepare(at);
                self.transactions.send(local, context, to, prepare, out);
            }
        }
    }
}

/// Returns the decision to store if the attempt commits, or `None` if no participant writes.
fn decision_of(attempt: &Attempt, request: RequestId) -> Option<Decision> {
    let writer = |(at, (index, _), progress): (usize, (u32, AttemptId), Progress)| match progress {
        Progress::Locked(receipt) if writes(&attempt.plan.parts[at].request.ops) => {
            Some((index, receipt))
        }
        _ => None,
    };
    let writers = Vec::from_iter(attempt.participants().filter_map(writer));
    (!writers.is_empty()).then_some(Decision {
        attempt: attempt.id,
        request,
        writers,
    })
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

fn refused_by(index: u32, refusal: Refusal) -> Failure {
    let (reason, why) = match refusal {
        Refusal::Busy | Refusal::Overloaded => {
            (Reason::Overloaded, "has too many waiting requests")
        }
        Refusal::DiskFull => (Reason::StorageFull, "is on a disk that is nearly full"),
        Refusal::TooFewInSync => (Reason::InSyncTooFew, "has too few copies in sync"),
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
