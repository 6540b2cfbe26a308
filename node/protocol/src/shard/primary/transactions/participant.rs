//! A shard's role as a participant: it locks its part, votes, and applies or drops the part as the coordinator says.

use super::doubt::{report_if_doubtful, report_if_lost, report_part};
use super::outbox::{Outgoing, Peer};
use super::part::{LoggedIntent, Part, PartState, Terms};
use super::retry::Retry;
use super::{Owner, Transactions};
use crate::evaluate::{evaluate, perform};
use crate::features::Feature;
use crate::fence::is_fenced;
use crate::outcome::Outcome;
use crate::record::Body;
use crate::request::{INTERNAL, Op, Request};
use crate::shard::local::LocalReplica;
use crate::shard::local::disk_space::reject_cleanup;
use crate::shard::primary::locks::{Ticket, Wanted};
use crate::shard::primary::object_expiry::delete_due;
use crate::shard::primary::own_records::log_internal;
use crate::shard::primary::pending_bytes::with_overhead;
use crate::shard::primary::write::{explain_failed_bound, may_hide_other_content};
use crate::shard::primary::writer::Writer;
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::time::Duration;
use crate::transaction::{
    AttemptId, Certainty, Commit, Intent, Kind, Prepare, RecordRole, Refusal, Slot, unevaluated,
    writes,
};
use understudy_proto::failure::Reason;
use understudy_proto::{LogPosition, Version};

/// A part without an intent is dropped this many heartbeat intervals after the last `Prepare`, so that a coordinator that
/// is down blocks no keys for a read. A running coordinator repeats `Prepare`, or learns from `Released` of the lost locks.
const UNLOGGED_INTERVALS_MAX: u64 = 50;

impl Transactions {
    pub(super) fn on_coordinator_message(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        attempt: AttemptId,
        kind: Kind,
    ) -> Result<(), StoreError> {
        match kind {
            Kind::Prepare(prepare) => self.on_prepare(step, writer, attempt, prepare),
            Kind::Commit(commit) => {
                let is_done = self.commit_part(step, writer, attempt, commit)?;
                if is_done {
                    let to = Peer::coordinator(attempt);
                    self.outbox.send_committed(step.local, to, Kind::Done);
                }
            }
            Kind::Abort(certainty) => self.abort_part(step, writer, attempt, certainty)?,
            Kind::Release { receipt } => self.on_release(step.local, attempt, receipt),
            _ => {}
        }
        Ok(())
    }

    /// Locks the keys of an intent that an earlier primary logged.
    pub(super) fn resume_intent(
        &mut self,
        step: &Step<'_>,
        writer: &Writer,
        slot: Slot,
        position: LogPosition,
        intent: Intent,
    ) {
        let wanted = Wanted::of_part(&intent.part);
        let time_ms = intent.time_ms;
        let state = PartState::Prepared(LoggedIntent {
            position,
            slot,
            time_ms,
        });
        let ticket = self
            .add_part(intent.attempt, intent.part, wanted, state)
            .ticket;
        self.upgrade_locks(step, writer, ticket);
        self.locks.hold(ticket);
    }

    fn add_part(
        &mut self,
        id: AttemptId,
        request: Request,
        wanted: Wanted,
        state: PartState,
    ) -> &mut Part {
        let ticket = self.enqueue(Owner::Part(id), wanted, with_overhead(request.size()));
        self.parts.add(id, request, ticket, state)
    }

    /// Forgets the part, and unlocks. `deleted` is the part's intent, which the caller has just deleted.
    fn end_part(
        &mut self,
        local: &LocalReplica,
        attempt: AttemptId,
        deleted: Option<LoggedIntent>,
    ) {
        if let Some(part) = self.parts.by_attempt.remove(&attempt) {
            assert_eq!(part.intent(), deleted, "a part ends with its intent");
            if let Some(intent) = deleted {
                self.slots.mark_free(intent.slot);
            }
            self.release(local, part.ticket);
        }
    }

    fn refuse_part(&mut self, step: &mut Step<'_>, attempt: AttemptId, refusal: Refusal) {
        let refusal = match step.stored.may_use(Feature::Ledgers) {
            true => refusal,
            false => refusal.at_level_16(),
        };
        let (to, kind) = (Peer::coordinator(attempt), Kind::Refuse(refusal));
        match refusal {
            Refusal::Reused | Refusal::Fenced => self.outbox.send_committed(step.local, to, kind),
            _ => self.outbox.send(step, to, kind),
        }
        self.end_part(step.local, attempt, None);
    }

    fn on_prepare(
        &mut self,
        step: &mut Step<'_>,
        writer: &Writer,
        attempt: AttemptId,
        prepare: Prepare,
    ) {
        let time_left = prepare
            .whole
            .map(|it| Duration::from_millis(it.time_left_ms.into()));
        let terms = Terms {
            needs_intent: prepare.needs_intent,
            may_wait: prepare.may_wait,
            deadline: time_left.map(|left| step.now + left),
            parts: prepare.whole.map(|it| it.parts),
        };
        if let Some(part) = self.parts.by_attempt.get_mut(&attempt) {
            part.asked_at = step.now;
            return match part.state() {
                PartState::Waiting(_) => part.enter(PartState::Waiting(terms)),
                PartState::Reading { .. } | PartState::Prepared(_) => {
                    self.queue_vote(step.local, attempt)
                }
            };
        }
        let wanted = Wanted::of_part(&prepare.part);
        // The attempts of this shard may fill its memory while they wait for this part's transaction. So one part always fits.
        let refusal = if !step.local.is_in_sync()
            || (terms.needs_intent && step.local.too_few_in_sync())
        {
            Refusal::TooFewInSync
        } else if self.locks.meets_stuck_holder(&wanted) {
            Refusal::Later
        } else if !self.locks.is_empty() && !self.may_queue(step, writer, &wanted, terms.deadline) {
            Refusal::Overloaded
        } else if !terms.may_wait && self.locks.would_wait(&wanted) {
            Refusal::Busy
        } else {
            let part = self.add_part(attempt, prepare.part, wanted, PartState::Waiting(terms));
            part.ask = Retry::after_sending(step.now, step.interval(), 0);
            part.asked_at = step.now;
            return;
        };
        self.refuse_part(step, attempt, refusal);
    }

    /// Deletes the part's due objects, takes its locks, and logs its intent. Returns false if that is not possible yet.
    pub(super) fn grant_part(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        attempt: AttemptId,
    ) -> Result<bool, StoreError> {
        let part = self.parts.get(attempt);
        let (PartState::Waiting(terms), ticket) = (part.state(), part.ticket) else {
            unreachable!("only a waiting part gets a turn")
        };
        let may_go_on = match writer.is_writable(step) {
            true => {
                writer.has_room(step.local)
                    && delete_due(step, &mut writer.log, &self.locks, part.request.keys())?
            }
            false => !terms.needs_intent,
        };
        if !may_go_on {
            return Ok(false);
        }
        let is_late = terms
            .deadline
            .is_some_and(|at| self.is_turn_wasted(step.now, ticket, at));
        let next = match self.check_request_id(step, writer, attempt)? {
            Some(refusal) => Err(refusal),
            None if is_late => Err(Refusal::Overloaded),
            None if terms.needs_intent => self.log_intent(step, writer, attempt, terms)?,
            None => {
                let (epoch, version) = (writer.log.epoch(), Version(ticket.0));
                let receipt = LogPosition { epoch, version };
                Ok(PartState::Reading { receipt })
            }
        };
        match next {
            Ok(next) => {
                let part = self.parts.by_attempt.get_mut(&attempt);
                part.expect("a ticket's owner exists").enter(next);
                self.locks.hold(ticket);
                self.queue_vote(step.local, attempt);
            }
            Err(refusal) => self.refuse_part(step, attempt, refusal),
        }
        Ok(true)
    }

    /// Refuses a part whose request id this shard knows with other content, or that may have been applied before.
    fn check_request_id(
        &mut self,
        step: &Step<'_>,
        writer: &mut Writer,
        attempt: AttemptId,
    ) -> Result<Option<Refusal>, StoreError> {
        let part = &self.parts.get(attempt).request;
        let has_writes = writes(&part.ops);
        if part.id.client == INTERNAL || !(has_writes || step.stored.may_use(Feature::Ledgers)) {
            return Ok(None);
        }
        Ok(match writer.expiry.entry_of_part(step, part.id)? {
            Ok(None) => None,
            Ok(Some(entry))
                if entry.fingerprint != part.fingerprint
                    && !may_hide_other_content(step.local, &entry) =>
            {
                match is_fenced(&entry) {
                    true => Some(Refusal::Fenced),
                    false => Some(Refusal::Reused),
                }
            }
            _ if !has_writes => None,
            Err(failure) if failure.reason == Reason::Starting => Some(Refusal::Later),
            Ok(Some(_)) | Err(_) => Some(Refusal::MayHaveRun),
        })
    }

    fn log_intent(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        attempt: AttemptId,
        terms: Terms,
    ) -> Result<Result<PartState, Refusal>, StoreError> {
        let slot = self.slots.lowest_free();
        let time_ms = step.local.record_time(step.context);
        let part = &self.parts.get(attempt).request;
        let (key, value) = (
            slot.key(),
            Intent::encode(attempt, time_ms, part, terms.parts),
        );
        let put = Op::Put { key, value };
        let Ok((_, position)) = log_internal(step, &mut writer.log, vec![put])? else {
            return Ok(Err(Refusal::DiskFull));
        };
        self.slots.mark_used(slot);
        Ok(Ok(PartState::Prepared(LoggedIntent {
            position,
            slot,
            time_ms,
        })))
    }

    /// Votes once the log is committed.
    fn queue_vote(&mut self, local: &LocalReplica, attempt: AttemptId) {
        if let Some(part) = self.parts.by_attempt.get_mut(&attempt)
            && !part.is_vote_queued
        {
            part.is_vote_queued = true;
            let vote = Outgoing::Vote(attempt, part.ticket);
            self.outbox.after_commit(local, vote);
        }
    }

    pub(super) fn vote(
        &mut self,
        step: &mut Step<'_>,
        attempt: AttemptId,
        ticket: Ticket,
    ) -> Result<(), StoreError> {
        // A delayed `Prepare` may have created the part again since, with an intent that is not committed yet.
        let part = self.parts.by_attempt.get_mut(&attempt);
        let Some(part) = part.filter(|part| part.ticket == ticket) else {
            return Ok(());
        };
        part.is_vote_queued = false;
        let receipt = part.receipt().expect("a part votes only with its locks");
        // The position of the finish record is not known yet, so the objects that the part writes and reads get none.
        let mut outcome =
            evaluate(&part.request, LogPosition::ZERO, |key| step.newest(key))?.outcome;
        explain_failed_bound(step, &part.request.preconditions, &mut outcome)?;
        let vote = Kind::Vote { receipt, outcome };
        self.outbox.send(step, Peer::coordinator(attempt), vote);
        Ok(())
    }

    /// Applies the intent that `commit` names, unless that has happened. Returns false if `Commit` has to be repeated.
    fn commit_part(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        attempt: AttemptId,
        commit: Commit,
    ) -> Result<bool, StoreError> {
        let (request, receipt) = (commit.request, commit.receipt);
        if receipt.epoch > writer.log.epoch() || !writer.may_log(step) {
            return Ok(false);
        }
        let intent = self.parts.intent_of(attempt);
        let Some(intent) = intent.filter(|it| it.position == receipt) else {
            report_if_lost(step, writer, commit)?;
            // Any part that the attempt has now is from a delayed `Prepare`.
            return self.drop_part(step, writer, attempt);
        };
        let part = &self.parts.get(attempt).request;
        let adds_entry = match writer.expiry.entry_of_part(step, request) {
            Ok(entry) => matches!(entry, Ok(None)),
            Err(error) => step.ignore_if_damaged(error).map(|()| false)?,
        };
        let (mut finish, key) = (part.clone(), intent.slot.key());
        finish.ops.push(Op::Delete { key });
        let role = RecordRole::Finish {
            intent: receipt,
            has_entry: adds_entry,
        };
        role.encode(intent.slot, &mut finish.preconditions);
        let position = writer.log.next_position(step.local);
        let (body, written) = match perform(finish, position, |key| step.newest(key)) {
            Ok(performed) if matches!(performed.0.outcome, Outcome::Applied(_)) => performed,
            // The locks keep the outcome as it was at the vote, so only damage can have changed it.
            failed => {
                failed
                    .map(drop)
                    .or_else(|error| step.ignore_if_damaged(error))?;
                let body = unevaluated(part.clone());
                report_part(step, writer, body, receipt)?;
                return self.drop_part(step, writer, attempt);
            }
        };
        if reject_cleanup(step.stored.disk_space(), &body).is_some() {
            return Ok(false);
        }
        let body = Body::Request(Box::new(body));
        self.parts.last_finish = writer.log.append_own(step, body, written);
        if adds_entry {
            writer.expiry.on_decided(request);
        }
        self.end_part(step.local, attempt, Some(intent));
        Ok(true)
    }

    /// If the primary cannot log now, the intent stays, and the participant asks again.
    fn abort_part(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        attempt: AttemptId,
        certainty: Certainty,
    ) -> Result<(), StoreError> {
        if let Some(intent) = self.parts.intent_of(attempt) {
            if !writer.may_log(step) {
                return Ok(());
            }
            let part = &self.parts.get(attempt).request;
            report_if_doubtful(step, writer, part, intent.position, certainty)?;
        }
        self.drop_part(step, writer, attempt).map(drop)
    }

    /// Ends the attempt's part without applying it. Returns false if the disk is too full to delete the intent.
    fn drop_part(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        attempt: AttemptId,
    ) -> Result<bool, StoreError> {
        let intent = self.parts.intent_of(attempt);
        if let Some(key) = intent.map(|it| it.slot.key())
            && log_internal(step, &mut writer.log, vec![Op::Delete { key }])?.is_err()
        {
            return Ok(false);
        }
        self.end_part(step.local, attempt, intent);
        Ok(true)
    }

    fn on_release(&mut self, local: &LocalReplica, attempt: AttemptId, receipt: LogPosition) {
        let part = self.parts.by_attempt.get(&attempt);
        if part.is_some_and(|part| part.intent().is_some()) {
            return;
        }
        let was_held = part.and_then(|part| part.receipt()) == Some(receipt);
        self.end_part(local, attempt, None);
        let (to, kind) = (Peer::coordinator(attempt), Kind::Released { was_held });
        self.outbox.send_committed(local, to, kind);
    }

    /// Ends the parts that must not wait any longer, and asks about the others. Their coordinators may have failed, or a
    /// message may be lost.
    pub(super) fn sweep_parts(&mut self, step: &mut Step<'_>) {
        let patience = step.interval().scale(UNLOGGED_INTERVALS_MAX, 1);
        let (locks, contacts) = (&self.locks, &self.outbox.contacts);
        let (mut dropped, mut refused, mut stuck, mut due) = (vec![], vec![], vec![], vec![]);
        for (&attempt, part) in &mut self.parts.by_attempt {
            let is_silent =
                part.ask.is_overdue() && contacts.is_silent(step.local, attempt.coordinator, 1);
            let is_abandoned = step.now.since(part.asked_at) >= patience;
            match part.state() {
                PartState::Waiting(_) | PartState::Reading { .. } if is_abandoned => {
                    dropped.push(attempt)
                }
                PartState::Waiting(_) if is_silent => dropped.push(attempt),
                PartState::Waiting(_) if locks.is_parked(part.ticket) => {
                    refused.push((attempt, Refusal::Later))
                }
                PartState::Waiting(terms) if !terms.may_wait && locks.waits(part.ticket) => {
                    refused.push((attempt, Refusal::Busy))
                }
                _ => {
                    stuck.extend(is_silent.then_some(part.ticket));
                    let is_due = part.ask.take_due(step.now, step.interval(), 0);
                    due.extend(is_due.then_some(attempt));
                }
            }
        }
        for attempt in due {
            self.outbox
                .send(step, Peer::coordinator(attempt), Kind::Ask);
        }
        for attempt in dropped {
            self.end_part(step.local, attempt, None);
        }
        for (attempt, refusal) in refused {
            self.refuse_part(step, attempt, refusal);
        }
        self.locks.set_stuck(&stuck);
    }
}
