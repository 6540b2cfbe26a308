//! Runs transactions across shards, by two-phase commit with presumed abort. [`crate::transaction`] defines the terms.
//!
//! 1. The coordinator has each shard lock its part, in ascending order of the shards. A participant logs an intent, and
//!    votes with the outcome of its part. The coordinator's own locks are only in memory.
//! 2. The coordinator logs one record with its own changes, the whole outcome, the dedup entry and the decision. **The
//!    transaction happens when this record commits**, and the client gets its response then.
//! 3. Each participant applies its part and deletes its intent in one record, and unlocks.
//! 4. When all participants are done, the coordinator deletes the decision.
//!
//! A transaction that only reads logs no intents. After the last vote, the participants unlock and confirm that they still
//! held their locks. If one did not, the coordinator starts again.
//!
//! `coordinator`, `votes`, `attempt` and `attempts` have step 1 of the coordinator, `decide` step 2, and `decisions` step 4.
//! `participant` and `part` have the other side, and `doubt` its work after a forced promotion. `waiting` queues requests to
//! a single shard behind the locks, `admission` limits the queues, and `contacts` detects failed shards and links. `outbox`
//! holds back messages until the log is committed. This file dispatches the events.
//!
//! # Why the invariants hold
//!
//! Four rules apply:
//!
//! - **A message leaves only under a lease, and when the log that it reflects is committed.** By I6, every later primary
//!   then agrees with it. Only messages that reflect no record leave at once: `Prepare`, `Ask`, probes, a `Refuse` that
//!   promises nothing, and the `Abort` of an attempt that logged nothing.
//! - **A participant never drops an intent on its own.** A new primary locks the keys of all intents before it serves.
//! - **`Commit` names the position of the intent.** A delayed `Prepare` can create an intent again after the first one
//!   was applied and its dedup entry has expired. That intent has another position, and is aborted.
//! - **A primary ignores questions about a later epoch than its own**, because it has been replaced.
//!
//! **Atomicity (I16).** An attempt is decided only by the primary of its epoch, and only once. The decision needs a
//! committed intent in every participant, and the locks keep each part's outcome as it was voted. The decision stays until
//! every finish is committed. So a participant that asks and finds no decision has nothing to apply: either the attempt has
//! ended without one, or its primary was replaced and the committed log lacks one, or this participant has finished.
//!
//! **Once only (I8).** All attempts of a request have the same coordinator, whatever the order of the keys. The decision
//! and the dedup entry are one record, and the step that logs it checks the dedup entry and the floor again. A fence or
//! another attempt therefore aborts this one. A forced promotion can lose the coordinator's entry. So a finish record has a
//! dedup entry too, which expires like any other, and a participant refuses to write under an id that has an entry or may
//! have had one. Two attempts of a part cannot both pass that check, because the first one locks the id until its finish record.
//! Meanwhile a new fence of the id is refused, and a write or an orphan with the id waits. A lookup would read a fence's entry as "never ran".
//!
//! **Serial order (I16).** When the decision commits, every participant holds its locks, and the coordinator's part is
//! ordered by its log. A request for a locked key waits, and a read also waits until the finish is committed. So every
//! request that starts after the response sees the transaction. A transaction that only reads holds all its locks
//! at the moment before it releases the first one, which the participants confirm under their leases.
//!
//! **Additions without a result** share a lock, and may finish in another order than they were decided. No request can tell:
//!
//! - Each succeeds in any order. A request shares the lock only if, at its turn, its counters exist and are too far from
//!   their limits for all holders together (`locks/wanted.rs`). So kinds and sizes stay the same. Any other request takes
//!   the lock exclusively, and succeeds or fails alone. A new primary applies the same test to the intents.
//! - No outcome contains the counter. Every request for named keys that reads or tests the counter waits until no holder is
//!   left, and later additions queue behind that request. Waiting only for the present holders would not be enough,
//!   because the request could then see a later addition without an earlier one.
//!
//! **Progress (I13).** An attempt waits for locks only in a higher shard than all those in which it holds locks, so no
//! cycle forms, and the queues are fair. An attempt with several participants first asks all at once, and starts again in
//! order if a part has to wait. Every unanswered message is repeated. An attempt ends at its callers' deadline, or with its
//! primary. An undecided attempt may be abandoned at any time. So an attempt that needs a silent shard, or a key that is in
//! doubt because of one, releases its locks and pauses. Only the intents of a silent coordinator stay.
//!
//! **Other features.** Locked objects do not expire (I15), and orphans wait for them. Trimming needs no rule, because a new
//! primary reads only objects. `local/clock.rs` explains why a backup has whole transactions.

mod admission;
mod attempt;
mod attempts;
mod busy_keys;
mod contacts;
mod coordinator;
mod decide;
mod decisions;
mod doubt;
#[cfg(feature = "mutants")]
mod mutants;
mod outbox;
mod part;
mod participant;
mod retry;
mod slots;
mod votes;
mod waiting;

use super::locks::{Locks, Ticket, Wanted};
use super::writer::Writer;
use crate::features::Feature;
use crate::fence::is_fence;
use crate::request::Request;
use crate::shard::effect::{Context, Read, Write};
use crate::shard::local::LocalReplica;
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::time::{Duration, Instant};
use crate::transaction::{AttemptId, Kind, Slot, Stored, TRANSACTION_PREFIX, TransactionMessage};
use attempts::Attempts;
use contacts::Arrival;
use decisions::Decisions;
use outbox::{Outbox, Outgoing, Peer};
use part::Parts;
use slots::Slots;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{LogPosition, RequestId};
use waiting::{Barriers, OrphanTurn};

/// The longest interval between two checks of deadlines and unanswered messages.
const SWEEP_EVERY: Duration = Duration::from_millis(50);

/// A primary's transactions across shards, for the status and the metrics.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct TransactionReport {
    /// The intents whose decision this shard does not know yet.
    pub in_doubt: usize,
    /// The age of the oldest of them, or 0.
    pub oldest_ms: u64,
    /// The requests that hold locks or wait for them.
    pub lock_requests: usize,
}

#[derive(Debug, Default)]
pub struct Transactions {
    /// The keys that no new record may change, because a transaction depends on them.
    locks: Locks,
    /// The owner of each ticket that is not in the outbox.
    owners: BTreeMap<Ticket, Owner>,
    attempts: Attempts,
    decisions: Decisions,
    parts: Parts,
    slots: Slots,
    barriers: Barriers,
    orphan: Option<OrphanTurn>,
    outbox: Outbox,
    next_sweep: Instant,
}

#[derive(Debug)]
enum Owner {
    /// A request to this shard alone.
    Write(Box<Write>),
    Read(Box<Read>),
    /// The coordinator's own part of the attempt with this number.
    Attempt(u64),
    Part(AttemptId),
    Orphan,
}

impl Transactions {
    pub fn locks(&self) -> &Locks {
        &self.locks
    }

    /// Refuses a fence or a function call under the id of a part in this shard. Other requests wait for the lock on the id.
    /// Another dedup entry would hide from a later lookup that the part has run.
    #[inline]
    fn check_id_is_free(&self, request: &Request) -> Result<(), Failure> {
        let reason = match request.call {
            Some(_) => Reason::Starting,
            None if is_fence(request) => Reason::NotAllowed,
            None => return Ok(()),
        };
        let why = "this shard waits for the decision of a transaction with this id; retry";
        match self.parts.has_request(request.id) {
            true => Err(Failure::no(reason, why)),
            false => Ok(()),
        }
    }

    /// Reads the intents and decisions that earlier primaries left, and locks the intents' keys.
    pub fn load(&mut self, step: &mut Step<'_>, writer: &mut Writer) -> Result<(), StoreError> {
        let layout = self.outbox.learn_layout(step);
        if layout.is_none_or(|it| it.shards == 1) || !step.stored.may_use(Feature::Transactions) {
            return Ok(());
        }
        let stored = match read_stored(step) {
            Ok(stored) => stored,
            Err(error) => {
                writer.has_unknown_locks = step.clients.has_transactions(step.shard());
                return step.ignore_if_damaged(error);
            }
        };
        for (slot, position, stored) in stored {
            step.local.raise_clock(step.context, 0);
            self.slots.mark_used(slot);
            match stored {
                Stored::Intent(intent) => self.resume_intent(step, writer, slot, position, intent),
                Stored::Decision(decision) => self.decisions.resume(step, slot, position, decision),
            }
        }
        Ok(())
    }

    pub fn report(&self, local: &LocalReplica, context: &Context<'_>) -> TransactionReport {
        let now_ms = local.record_time(context);
        let times = || self.parts.intent_times();
        TransactionReport {
            in_doubt: times().count(),
            oldest_ms: times().min().map_or(0, |ms| now_ms.saturating_sub(ms)),
            lock_requests: self.locks.len(),
        }
    }

    /// Whether this primary coordinates a transaction with this id, or has a part of one.
    pub fn has_request(&self, id: RequestId) -> bool {
        self.attempts.has_request(id) || self.parts.has_request(id)
    }

    /// Returns the memory of the transactions, and of the requests that wait for them.
    pub fn bytes(&self) -> usize {
        self.locks.bytes() + self.attempts.bytes()
    }

    /// Handles a message from the primary of another shard.
    pub fn on_message(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        message: TransactionMessage,
    ) -> Result<(), StoreError> {
        let is_able = !writer.has_unknown_locks && self.outbox.has_room();
        let layout = self.outbox.learn_layout(step);
        let Some(layout) = layout.filter(|_| is_able && writer.authority.is_serving()) else {
            return Ok(());
        };
        let (shard, attempt) = (message.from, message.attempt);
        if shard.max(attempt.coordinator) >= layout.shards {
            return Ok(());
        }
        step.local.raise_clock(step.context, message.time_ms);
        let end = step.local.position();
        let is_own = attempt.coordinator == layout.index(step.shard());
        self.locks.set_time(step.now);
        let result = match self.outbox.contacts.on_message(step, &message) {
            Arrival::Probe => {
                let response = Outgoing::ProbeResponse(attempt, message.route.reversed());
                self.outbox.after_commit(step.local, response);
                Ok(())
            }
            Arrival::ProbeResponse => Ok(()),
            Arrival::Transaction if is_own => {
                self.on_participant_message(step, writer, Peer { shard, attempt }, message.kind)
            }
            Arrival::Transaction => {
                self.on_coordinator_message(step, writer, attempt, message.kind)
            }
        };
        result.or_else(|error| step.ignore_if_damaged(error))?;
        if step.local.position() > end {
            writer.replicate(step)?;
        }
        self.advance(step, writer)
    }

    /// Does everything that has become possible: sends what is committed, decides attempts, and grants locks.
    #[inline]
    pub fn advance(&mut self, step: &mut Step<'_>, writer: &mut Writer) -> Result<(), StoreError> {
        let has_work =
            !self.outbox.is_empty() || self.attempts.has_complete() || self.locks.has_candidates();
        match has_work && writer.authority.may_respond(step) {
            true => self.work_off(step, writer),
            false => Ok(()),
        }
    }

    fn work_off(&mut self, step: &mut Step<'_>, writer: &mut Writer) -> Result<(), StoreError> {
        let (end, mut postponed) = (step.local.position(), Vec::new());
        self.locks.set_time(step.now);
        loop {
            let result = if let Some(outgoing) = self.outbox.next_committed(step.local) {
                self.deliver(step, outgoing)
            } else if self.attempts.has_complete() && writer.may_log(step) {
                self.decide_next(step, writer)
            } else if let Some(ticket) = self.locks.next_turn() {
                let granted = self.grant(step, writer, ticket);
                granted.map(|is_granted| postponed.extend((!is_granted).then_some(ticket)))
            } else {
                break;
            };
            // A damaged primary skips the step. Its request then ends at its deadline.
            result.or_else(|error| step.ignore_if_damaged(error))?;
        }
        self.locks.postpone(postponed);
        match step.local.position() > end {
            true => writer.replicate(step),
            false => Ok(()),
        }
    }

    fn deliver(&mut self, step: &mut Step<'_>, outgoing: Outgoing) -> Result<(), StoreError> {
        match outgoing {
            Outgoing::Message(to, kind) => self.outbox.send(step, to, kind),
            Outgoing::Vote(attempt, ticket) => self.vote(step, attempt, ticket)?,
            Outgoing::ProbeResponse(probe, route) => {
                let (to, kind) = (Peer::coordinator(probe), Kind::Released { was_held: false });
                self.outbox.send_on(step, route, to, kind)
            }
            Outgoing::Read(read, ticket) => self.respond_to_read(step, read, ticket),
        }
        Ok(())
    }

    /// Gives a request its turn. Returns false if the primary cannot serve the request yet, and has to try again.
    fn grant(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        ticket: Ticket,
    ) -> Result<bool, StoreError> {
        if self.upgrade_locks(step, writer, ticket) && self.locks.waits(ticket) {
            return Ok(true);
        }
        match self.owners[&ticket] {
            // The ticket keeps the keys free until the orphan is submitted again.
            Owner::Orphan => Ok(true),
            Owner::Write(_) => self.grant_write(step, writer, ticket),
            Owner::Read(_) => self.grant_read(step, writer, ticket),
            Owner::Attempt(number) => self.grant_own_part(step, writer, ticket, number),
            Owner::Part(attempt) => self.grant_part(step, writer, attempt),
        }
    }

    fn enqueue(&mut self, owner: Owner, wanted: Wanted, bytes: usize) -> Ticket {
        let takes_time = !matches!(owner, Owner::Write(_));
        let ticket = self.locks.enqueue(wanted, bytes, takes_time);
        self.owners.insert(ticket, owner);
        ticket
    }

    /// Unlocks, and wakes the reads that waited for these locks. Returns the ticket's owner.
    fn release(&mut self, local: &LocalReplica, ticket: Ticket) -> Option<Owner> {
        self.locks.release(ticket);
        self.wake_barriers(local, ticket);
        self.owners.remove(&ticket)
    }

    /// Returns the time of the next sweep, or `None` if no transaction is in progress.
    pub fn next_sweep(&self, writer: &Writer) -> Option<Instant> {
        let is_idle = self.locks.is_empty()
            && self.attempts.callers() == 0
            && self.decisions.is_empty()
            && self.outbox.is_empty()
            && !writer.has_unknown_locks;
        (!is_idle).then_some(self.next_sweep)
    }

    /// Ends requests at their deadlines, repeats unanswered messages, and deletes the decisions that are done.
    pub fn sweep(&mut self, step: &mut Step<'_>, writer: &mut Writer) -> Result<(), StoreError> {
        if self.next_sweep(writer).is_none_or(|at| step.now < at) {
            return Ok(());
        }
        self.next_sweep = step.now.next_beat(SWEEP_EVERY.min(step.interval()));
        if std::mem::take(&mut writer.has_unknown_locks) {
            self.load(step, writer)?;
        }
        self.locks.set_time(step.now);
        self.sweep_contacts(step, writer);
        self.expire_waiting(step);
        self.sweep_attempts(step, writer);
        self.sweep_parts(step);
        let forgotten = self
            .decisions
            .sweep(step, writer, &self.outbox, &mut self.slots);
        forgotten.or_else(|error| step.ignore_if_damaged(error))?;
        self.advance(step, writer)
    }

    /// Probes the shards whose responses are overdue.
    fn sweep_contacts(&mut self, step: &mut Step<'_>, writer: &Writer) {
        let Some(own) = self.outbox.own_index(step) else {
            return;
        };
        let mut overdue = BTreeSet::from_iter(self.attempts.overdue_shards());
        overdue.extend(self.parts.overdue_shards());
        overdue.extend(self.decisions.overdue_shards());
        for (to, route) in self.outbox.contacts.sweep(step, writer, own, overdue) {
            let receipt = LogPosition::ZERO;
            self.outbox
                .send_on(step, route, to, Kind::Release { receipt });
        }
    }

    /// Refuses all waiting requests, because the primary steps down. The participants of its attempts will ask the next
    /// primary, and learn that nothing was decided.
    pub fn abort(&mut self, step: &mut Step<'_>) {
        let failure = step.local.not_primary();
        self.refuse_waiting(step, |_| Some(failure.clone()));
        std::mem::take(&mut self.attempts).refuse_all(&failure, step.out);
    }
}

/// Returns the content of each slot, with the position of the record that wrote it.
fn read_stored(step: &Step<'_>) -> Result<Vec<(Slot, LogPosition, Stored)>, StoreError> {
    let objects = step.committed_with_prefix(TRANSACTION_PREFIX)?;
    let stored = objects.iter().map(|(key, object)| {
        let (slot, stored) = (Slot::of_key(key)?, Stored::of_object(object)?);
        Ok((slot, object.last.pair, stored))
    });
    let corrupt = |why: crate::codec::Malformed| {
        StoreError::Corrupt(format!("shard {}: {why}", step.shard()))
    };
    stored.collect::<Result<_, _>>().map_err(corrupt)
}
