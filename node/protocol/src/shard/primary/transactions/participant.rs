//! A shard's role as a participant: it locks its part, votes, and applies or drops the part as the coordinator says.

use super::retry::Retry;
use super::{Outgoing, Owner};
use crate::evaluate::{evaluate, perform};
use crate::outcome::Outcome;
use crate::record::Body;
use crate::request::{Op, Precondition, Request};
use crate::shard::branch;
use crate::shard::effect::{Context, Effect};
use crate::shard::local::LocalReplica;
use crate::shard::local::disk_space::reject_cleanup;
use crate::shard::primary::Primary;
use crate::shard::primary::locks::{Ticket, Wanted};
use crate::shard::primary::object_expiry::delete_due;
use crate::shard::primary::own_records::log_internal;
use crate::shard::primary::pending_bytes::with_overhead;
use crate::store::StoreError;
use crate::time::Instant;
use crate::transaction::{
    AttemptId, Certainty, Intent, Kind, Prepare, Refusal, Slot, decision_marker, unevaluated,
    writes,
};
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::{LogPosition, RequestId, Version};

/// A part without an intent is dropped this many heartbeat intervals after the last `Prepare`, so that a coordinator that
/// is down blocks no keys for a read. A running coordinator repeats `Prepare`, or learns from `Released` of the lost locks.
const UNLOGGED_INTERVALS_MAX: u64 = 50;

/// The parts that wait for their locks, or hold them.
#[derive(Debug, Default)]
pub struct Parts {
    by_attempt: BTreeMap<AttemptId, Part>,
    /// The position of the newest finish record.
    last_finish: LogPosition,
}

#[derive(Debug)]
struct Part {
    request: Request,
    ticket: Ticket,
    is_logged: bool,
    /// Set once the part holds its locks.
    receipt: Option<LogPosition>,
    /// The slot of the intent and its time, once it is logged.
    intent: Option<(Slot, u64)>,
    is_vote_queued: bool,
    ask: Retry,
    /// The arrival of the last `Prepare`.
    prepared_at: Instant,
}

impl Parts {
    pub fn intent_times(&self) -> impl Iterator<Item = u64> {
        let parts = self.by_attempt.values();
        parts.filter_map(|part| Some(part.intent?.1))
    }

    pub fn has_request(&self, id: RequestId) -> bool {
        self.by_attempt.values().any(|part| part.request.id == id)
    }

    /// Whether the attempt has an intent that will change objects.
    pub fn is_writing(&self, attempt: AttemptId) -> bool {
        let part = self.by_attempt.get(&attempt);
        part.is_some_and(|part| part.intent.is_some() && writes(&part.request.ops))
    }

    /// Whether a finish record is not visible to reads yet, although its keys are unlocked.
    #[inline]
    pub fn is_finishing(&self, local: &LocalReplica) -> bool {
        local.committed().is_some_and(|at| at < self.last_finish)
    }
}

impl Primary {
    pub(super) fn on_coordinator_message(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        attempt: AttemptId,
        kind: Kind,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        match kind {
            Kind::Prepare(prepare) => self.on_prepare(local, context, attempt, prepare, out),
            Kind::Commit {
                request,
                receipt,
                is_doubtful,
            } => {
                let commit = (request, receipt, is_doubtful);
                let is_done = self.commit_part(local, context, attempt, commit, out)?;
                if is_done {
                    let to = (attempt.coordinator, attempt);
                    self.transactions.send_committed(local, to, Kind::Done);
                }
            }
            Kind::Abort(certainty) => {
                self.abort_part(local, context, attempt, certainty, out)?;
            }
            Kind::Release { receipt } => self.on_release(local, attempt, receipt),
            _ => {}
        }
        Ok(())
    }

    /// Locks the keys of an intent that an earlier primary logged.
    pub(super) fn resume_intent(&mut self, slot: Slot, position: LogPosition, intent: Intent) {
        let wanted = Wanted::of(&intent.part);
        let part = self.add_part(intent.attempt, intent.part, wanted, Retry::default());
        (part.is_logged, part.receipt) = (true, Some(position));
        part.intent = Some((slot, intent.time_ms));
        let ticket = part.ticket;
        self.log.locks_mut().hold(ticket);
    }

    fn add_part(
        &mut self,
        id: AttemptId,
        request: Request,
        wanted: Wanted,
        ask: Retry,
    ) -> &mut Part {
        let bytes = with_overhead(request.size());
        let ticket = self.log.locks_mut().enqueue(wanted, bytes);
        self.transactions.owners.insert(ticket, Owner::Part(id));
        let part = Part {
            request,
            ticket,
            is_logged: false,
            receipt: None,
            intent: None,
            is_vote_queued: false,
            ask,
            prepared_at: Instant::ZERO,
        };
        self.transactions.parts.by_attempt.entry(id).or_insert(part)
    }

    fn remove_part(&mut self, local: &LocalReplica, attempt: AttemptId) {
        if let Some(part) = self.transactions.parts.by_attempt.remove(&attempt) {
            if let Some((slot, _)) = part.intent {
                self.transactions.slots.mark_free(slot);
            }
            self.release(local, part.ticket);
        }
    }

    fn on_prepare(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        attempt: AttemptId,
        prepare: Prepare,
        out: &mut Vec<Effect>,
    ) {
        if let Some(part) = self.transactions.parts.by_attempt.get_mut(&attempt) {
            part.prepared_at = context.now;
            return self.queue_vote(local, attempt);
        }
        let wanted = Wanted::of(&prepare.part);
        let refusal = if !local.is_in_sync() || (prepare.is_logged && local.too_few_in_sync()) {
            Refusal::TooFewInSync
        } else if !self.has_room_to_wait(local) {
            Refusal::Overloaded
        } else if !prepare.may_wait && self.log.locks().would_wait(&wanted) {
            Refusal::Busy
        } else {
            let ask = Retry::after_sending(context.now, local.interval(), 0);
            let part = self.add_part(attempt, prepare.part, wanted, ask);
            (part.is_logged, part.prepared_at) = (prepare.is_logged, context.now);
            return;
        };
        let (to, kind) = ((attempt.coordinator, attempt), Kind::Refuse(refusal));
        self.transactions.send(local, context, to, kind, out);
    }

    /// Deletes the part's due objects, takes its locks, and logs its intent.
    pub(super) fn grant_part(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        attempt: AttemptId,
        out: &mut Vec<Effect>,
    ) -> Result<bool, StoreError> {
        let (is_writable, has_room) = (self.is_writable(local, context), self.has_room(local));
        let (state, log) = (&mut self.transactions, &mut self.log);
        let part = state.parts.by_attempt.get_mut(&attempt);
        let part = part.expect("a ticket's owner exists");
        let may_go_on = match is_writable {
            true => has_room && delete_due(local, context, log, part.request.keys(), out)?,
            false => !part.is_logged,
        };
        if !may_go_on {
            return Ok(false);
        }
        let mut receipt = LogPosition {
            epoch: log.epoch(),
            version: Version(part.ticket.0),
        };
        if part.is_logged {
            let (slot, time_ms) = (state.slots.lowest_free(), local.record_time(context));
            let put = Op::Put {
                key: slot.key(),
                value: Intent::encode(attempt, time_ms, &part.request),
            };
            let may_have_run = writes(&part.request.ops)
                && !self.expiry.is_new(local, context, part.request.id)?;
            let logged = match may_have_run {
                true => Err(Refusal::MayHaveRun),
                false => log_internal(local, context, log, vec![put], out)?
                    .map_err(|_| Refusal::DiskFull),
            };
            let position = match logged {
                Ok((_, position)) => position,
                Err(refusal) => {
                    let (to, kind) = ((attempt.coordinator, attempt), Kind::Refuse(refusal));
                    state.send(local, context, to, kind, out);
                    self.remove_part(local, attempt);
                    return Ok(true);
                }
            };
            state.slots.mark_used(slot);
            (part.intent, receipt) = (Some((slot, time_ms)), position);
        }
        part.receipt = Some(receipt);
        log.locks_mut().hold(part.ticket);
        self.queue_vote(local, attempt);
        Ok(true)
    }

    /// Votes once the log is committed, if the part holds its locks.
    fn queue_vote(&mut self, local: &LocalReplica, attempt: AttemptId) {
        let state = &mut self.transactions;
        if let Some(part) = state.parts.by_attempt.get_mut(&attempt)
            && part.receipt.is_some()
            && !std::mem::replace(&mut part.is_vote_queued, true)
        {
            let vote = Outgoing::Vote(attempt, part.ticket);
            state.after_commit(local, vote);
        }
    }

    pub(super) fn vote(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        (attempt, ticket): (AttemptId, Ticket),
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        // A delayed `Prepare` may have created the part again since, with an intent that is not committed yet.
        let part = self.transactions.parts.by_attempt.get_mut(&attempt);
        let part = part.filter(|part| part.ticket == ticket);
        let Some((receipt, part)) = part.and_then(|part| Some((part.receipt?, part))) else {
            return Ok(());
        };
        part.is_vote_queued = false;
        let outcome = evaluate(&part.request, receipt, |key| local.newest(context, key))?.outcome;
        let (to, kind) = (
            (attempt.coordinator, attempt),
            Kind::Vote { receipt, outcome },
        );
        self.transactions.send(local, context, to, kind, out);
        Ok(())
    }

    /// Applies the intent at `receipt`, unless that has happened. Returns false if `Commit` has to be repeated.
    fn commit_part(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        attempt: AttemptId,
        (request, receipt, is_doubtful): (RequestId, LogPosition, bool),
        out: &mut Vec<Effect>,
    ) -> Result<bool, StoreError> {
        if receipt.epoch > self.epoch() || !self.may_log(local, context) {
            return Ok(false);
        }
        let part = self.transactions.parts.by_attempt.get(&attempt);
        let part = part.filter(|part| part.receipt == Some(receipt));
        let Some(((slot, _), part)) = part.and_then(|part| Some((part.intent?, part))) else {
            if is_doubtful || !branch::contains(local.epoch_starts(), local.position(), receipt) {
                self.report_lost_part(local, context, request, receipt, out)?;
            }
            return self.abort_part(local, context, attempt, Certainty::Known, out);
        };
        let (mut finish, key) = (part.request.clone(), slot.key());
        finish.ops.push(Op::Delete { key: key.clone() });
        let is_new = self.expiry.is_new(local, context, request);
        let is_new = is_new.or_else(|error| local.ignore_if_damaged(error).map(|()| false))?;
        finish.preconditions.extend((!is_new).then(decision_marker));
        finish.preconditions.push(Precondition::WrittenAt {
            key,
            position: receipt,
        });
        let position = self.log.next_position(local);
        let (body, written) = match perform(finish, position, |key| local.newest(context, key)) {
            Ok(performed) if matches!(performed.0.outcome, Outcome::Applied(_)) => performed,
            // The locks keep the objects as they were at the vote, so only damage can have changed them.
            failed => {
                failed
                    .map(drop)
                    .or_else(|error| local.ignore_if_damaged(error))?;
                let body = unevaluated(part.request.clone());
                self.report_part(local, context, body, receipt, out)?;
                return self.abort_part(local, context, attempt, Certainty::Known, out);
            }
        };
        if reject_cleanup(context.stored.disk_space(), &body).is_some() {
            return Ok(false);
        }
        let body = Body::Request(Box::new(body));
        self.transactions.parts.last_finish =
            self.log.append_own(local, context, body, written, out);
        if is_new {
            self.expiry.on_decided(request);
        }
        self.remove_part(local, attempt);
        Ok(true)
    }

    /// Drops the attempt's part, if there is one. Returns false if that is not possible yet.
    fn abort_part(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        attempt: AttemptId,
        certainty: Certainty,
        out: &mut Vec<Effect>,
    ) -> Result<bool, StoreError> {
        if let Some(part) = self.transactions.parts.by_attempt.get(&attempt)
            && let (Some((slot, _)), Some(receipt)) = (part.intent, part.receipt)
        {
            if !self.may_log(local, context) {
                return Ok(false);
            }
            let is_in_doubt = match certainty {
                Certainty::Known => false,
                // The finish record may have been lost, after the coordinator learned of it.
                Certainty::Presumed => local.predates_forced_promotion(receipt.epoch),
                Certainty::Doubtful => true,
            };
            if is_in_doubt && writes(&part.request.ops) {
                let lookup = |key: &Bytes| local.newest(context, key);
                let body = match perform(part.request.clone(), receipt, lookup) {
                    Ok((body, _)) => body,
                    Err(error) => {
                        local.ignore_if_damaged(error)?;
                        unevaluated(part.request.clone())
                    }
                };
                // A part that fails was voted as failed, so its transaction was not committed.
                if matches!(body.outcome, Outcome::Applied(_)) {
                    self.report_part(local, context, body, receipt, out)?;
                }
            }
            let delete = vec![Op::Delete { key: slot.key() }];
            if log_internal(local, context, &mut self.log, delete, out)?.is_err() {
                return Ok(false);
            }
        }
        self.remove_part(local, attempt);
        Ok(true)
    }

    fn on_release(&mut self, local: &LocalReplica, attempt: AttemptId, receipt: LogPosition) {
        let part = self.transactions.parts.by_attempt.get(&attempt);
        if part.is_some_and(|part| part.is_logged) {
            return;
        }
        let was_held = part.is_some_and(|part| part.receipt == Some(receipt));
        self.remove_part(local, attempt);
        let (to, kind) = ((attempt.coordinator, attempt), Kind::Released { was_held });
        self.transactions.send_committed(local, to, kind);
    }

    /// Asks about the parts that have waited for a while. Their coordinators may have failed, or a message may be lost.
    pub(super) fn ask_coordinators(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) {
        let patience = local.interval().scale(UNLOGGED_INTERVALS_MAX, 1);
        let is_abandoned =
            |part: &Part| part.intent.is_none() && context.now.since(part.prepared_at) >= patience;
        let parts = self.transactions.parts.by_attempt.iter();
        let abandoned = parts.filter_map(|(attempt, part)| is_abandoned(part).then_some(*attempt));
        for attempt in Vec::from_iter(abandoned) {
            self.remove_part(local, attempt);
        }
        let parts = self.transactions.parts.by_attempt.iter_mut();
        let due = parts.filter_map(|(attempt, part)| {
            let is_due = part.ask.take_due(context.now, local.interval(), 0);
            is_due.then_some(*attempt)
        });
        for attempt in Vec::from_iter(due) {
            let to = (attempt.coordinator, attempt);
            self.transactions.send(local, context, to, Kind::Ask, out);
        }
    }
}
