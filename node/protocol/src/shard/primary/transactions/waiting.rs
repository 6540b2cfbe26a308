//! Routes client requests: starts a transaction for keys in several shards, and queues the requests to this shard alone that
//! meet the locks of a transaction.
//!
//! A write waits for its turn, and then runs like a new one. A read waits only for intents, because the coordinator's own
//! part becomes visible together with the decision:
//!
//! - A read of one key that meets an exclusive intent waits for that intent. Whatever it reads afterwards was the value at
//!   some time during the read, because its response precedes the vote of any later intent.
//! - A read without keys precedes a scan. It waits for all intents that it met in its range, from the highest ticket down.
//! - Any other read takes shared locks, because the values must be those of one moment.

use super::admission::too_many_waiting;
use super::outbox::Outgoing;
use super::{Owner, Transactions};
use crate::features::Feature;
use crate::request::Op;
use crate::shard::effect::{Caller, Context, Effect, ObjectRange, Read, Write};
use crate::shard::local::LocalReplica;
use crate::shard::primary::locks::{Access, Ticket, Wanted};
use crate::shard::primary::object_expiry::delete_due;
use crate::shard::primary::pending_bytes::with_overhead;
use crate::shard::primary::reconcile::BlockedOrphan;
use crate::shard::primary::write::refuse;
use crate::shard::primary::writer::Writer;
use crate::shard::reads;
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::time::Instant;
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::LogPosition;
use understudy_proto::failure::{Failure, Reason};

/// The reads that wait for an intent, by its ticket.
pub type Barriers = BTreeMap<(Ticket, Caller), Read>;

/// An orphan loses its place if it is not submitted again within this many heartbeat intervals.
const ORPHAN_INTERVALS_MAX: u64 = 10;

/// The place of an orphan in the queues of its keys.
#[derive(Debug)]
pub struct OrphanTurn {
    orphan: LogPosition,
    ticket: Ticket,
    until: Instant,
}

impl Transactions {
    /// Runs a write unless it is rejected, is held for a hand-over, or involves a transaction across shards.
    #[inline]
    pub fn submit_write(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        write: Write,
    ) -> Result<(), StoreError> {
        let checked = writer.check_accepts_write(step);
        if let Err(failure) = checked.and_then(|()| self.check_id_is_free(&write.request)) {
            refuse(write.caller, failure, step.out);
            return Ok(());
        }
        let Some(mut write) = writer.hold(write) else {
            return Ok(());
        };
        for op in &mut write.request.ops {
            // Below this level, the addition runs as it does on an older node, and returns its result.
            if let Op::Add { no_result, .. } = op {
                *no_result = *no_result && step.stored.may_use(Feature::Ledgers);
            }
        }
        if !self.must_defer(step, writer, &write) {
            return writer.run_write(step, &self.locks, write);
        }
        if writer.admit(step, &write)? {
            self.defer_write(step, writer, write);
        }
        Ok(())
    }

    /// Whether the write has keys in other shards, or meets a lock.
    fn must_defer(&self, step: &Step<'_>, writer: &Writer, write: &Write) -> bool {
        let (request, locks) = (&write.request, &self.locks);
        let has_several_keys = request.ops.len() + request.preconditions.len() > 1;
        let meets_lock = || {
            let wanted = Wanted::of(request);
            let unsharable = || self.unsharable_keys(step, writer, &wanted, &request.ops);
            locks.would_wait(&wanted) || unsharable().iter().any(|key| locks.is_held(key))
        };
        (has_several_keys && self.spans_shards(step.local, step.context, request.keys()))
            || (!locks.is_empty() && meets_lock())
    }

    fn spans_shards<'a>(
        &self,
        local: &LocalReplica,
        context: &Context<'_>,
        keys: impl Iterator<Item = &'a Bytes>,
    ) -> bool {
        let layout = self.outbox.layout(local, context);
        layout.is_some_and(|layout| layout.spans_shards(keys))
    }

    /// Starts a transaction, or queues a write. The request has passed the checks for a new one.
    fn defer_write(&mut self, step: &mut Step<'_>, writer: &Writer, write: Write) {
        if self.spans_shards(step.local, step.context, write.request.keys()) {
            return self.coordinate_write(step, writer, write);
        }
        let bytes = with_overhead(write.request.size());
        let wanted = Wanted::of(&write.request);
        if !self.may_queue(step, writer, &wanted, Some(write.deadline)) {
            return refuse(write.caller, too_many_waiting(), step.out);
        }
        self.enqueue(Owner::Write(Box::new(write)), wanted, bytes);
    }

    /// Gives an orphan a place in the queues of its keys, because a busy key is never free by chance.
    pub fn queue_orphan(&mut self, step: &Step<'_>, blocked: BlockedOrphan) {
        let until = step.now + step.interval().scale(ORPHAN_INTERVALS_MAX, 1);
        match &mut self.orphan {
            None => {
                let ticket = self.enqueue(Owner::Orphan, blocked.wanted, 0);
                self.orphan = Some(OrphanTurn {
                    orphan: blocked.position,
                    ticket,
                    until,
                });
            }
            Some(turn) if turn.orphan == blocked.position => turn.until = until,
            Some(_) => {}
        }
    }

    pub fn end_orphan_turn(&mut self, local: &LocalReplica) {
        if let Some(turn) = self.orphan.take() {
            self.release(local, turn.ticket);
        }
    }

    pub(super) fn grant_write(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        ticket: Ticket,
    ) -> Result<bool, StoreError> {
        if !writer.may_log(step) {
            return Ok(false);
        }
        if let Some(Owner::Write(write)) = self.release(step.local, ticket) {
            writer.run_write(step, &self.locks, *write)?;
        }
        Ok(true)
    }

    /// Whether the committed objects may lack a transaction that has happened, or some keys are in other shards.
    #[inline]
    pub fn must_defer_read(
        &self,
        local: &LocalReplica,
        context: &Context<'_>,
        keys: &[Bytes],
    ) -> bool {
        let is_finishing = self.parts.is_finishing(local);
        let is_stale = |key: &Bytes| {
            self.has_intent_on(key) || (is_finishing && local.has_uncommitted_write(key))
        };
        let meets_intent = || match keys {
            [] => is_finishing || self.writing_intent_before(Ticket(u64::MAX), None).is_some(),
            keys => keys.iter().any(is_stale),
        };
        (keys.len() > 1 && self.spans_shards(local, context, keys.iter()))
            || ((is_finishing || !self.locks.is_empty()) && meets_intent())
    }

    /// Whether an intent may write the key.
    fn has_intent_on(&self, key: &[u8]) -> bool {
        let is_part = |it| matches!(self.owners.get(it), Some(Owner::Part(_)));
        let holders = self.locks.holders(key);
        holders.is_some_and(|(access, it)| access != Access::Shared && it.iter().any(is_part))
    }

    /// Returns the ticket of the intent that holds the key alone.
    fn exclusive_intent_on(&self, key: &[u8]) -> Option<Ticket> {
        let (access, holders) = self.locks.holders(key)?;
        let is_alone = access == Access::Exclusive && holders.len() == 1;
        (is_alone && self.has_intent_on(key)).then(|| holders[0])
    }

    /// Serves a read once the transactions allow it.
    pub fn defer_read(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        read: Read,
    ) -> Result<(), StoreError> {
        let checked = writer.authority.check_serving(step.local, step.context);
        if let Err(failure) = checked.and(writer.check_locks_known()) {
            reads::refuse(read, failure, step.out);
        } else if self.spans_shards(step.local, step.context, read.keys.iter()) {
            self.coordinate_read(step, writer, read);
        } else {
            self.queue_read(step, writer, read);
        }
        self.advance(step, writer)
    }

    fn queue_read(&mut self, step: &mut Step<'_>, writer: &Writer, read: Read) {
        let intent = match &read.keys[..] {
            [] => self.writing_intent_before(Ticket(u64::MAX), read.range.as_deref()),
            [key] => self.exclusive_intent_on(key),
            _ => None,
        };
        let wanted = Wanted::of_keys(read.keys.iter().map(|key| (key, Access::Shared)));
        let has_room = match intent {
            Some(ticket) => {
                let is_contended = self.barriers_of(ticket).next().is_some();
                let wait = self.kind_of_wait(self.locks.wanted(ticket), is_contended);
                self.has_room_to_wait(step.local, writer, wait)
            }
            None => self.may_queue(step, writer, &wanted, Some(read.deadline)),
        };
        if !has_room {
            reads::refuse(read, too_many_waiting(), step.out);
        } else if intent.is_some() || read.keys.is_empty() {
            self.await_intent(step.local, read, intent);
        } else {
            let bytes = with_overhead(read.keys.iter().map(Bytes::len).sum());
            self.enqueue(Owner::Read(Box::new(read)), wanted, bytes);
        }
    }

    /// Returns the highest ticket below `ticket` whose intent will change objects in the range, or anywhere without a range.
    fn writing_intent_before(&self, ticket: Ticket, range: Option<&ObjectRange>) -> Option<Ticket> {
        let matters =
            |op: &Op| !matches!(op, Op::Get { .. }) && range.is_none_or(|it| it.contains(op.key()));
        let mut owners = self.owners.range(..ticket).rev();
        owners.find_map(|(ticket, owner)| {
            let Owner::Part(attempt) = owner else {
                return None;
            };
            let part = self.parts.get(*attempt);
            (part.intent().is_some() && part.request.ops.iter().any(matters)).then_some(*ticket)
        })
    }

    fn barriers_of(&self, ticket: Ticket) -> impl Iterator<Item = (Ticket, Caller)> {
        let of_ticket = (ticket, Caller(0))..=(ticket, Caller(u64::MAX));
        self.barriers.range(of_ticket).map(|it| *it.0)
    }

    /// Queues the read behind the intent. Without an intent, the read only waits for the commit.
    fn await_intent(&mut self, local: &LocalReplica, read: Read, intent: Option<Ticket>) {
        match intent {
            Some(ticket) => drop(self.barriers.insert((ticket, read.caller), read)),
            None => self.outbox.after_commit(local, Outgoing::Read(read, None)),
        }
    }

    pub(super) fn wake_barriers(&mut self, local: &LocalReplica, ticket: Ticket) {
        for key in Vec::from_iter(self.barriers_of(ticket)) {
            let read = self.barriers.remove(&key);
            let read = read.expect("the key was just found");
            let next = match read.keys.is_empty() {
                true => self.writing_intent_before(ticket, read.range.as_deref()),
                false => None,
            };
            self.await_intent(local, read, next);
        }
    }

    pub(super) fn grant_read(
        &mut self,
        step: &mut Step<'_>,
        writer: &mut Writer,
        ticket: Ticket,
    ) -> Result<bool, StoreError> {
        if let Some(Owner::Read(read)) = self.owners.get(&ticket)
            && writer.is_writable(step)
            && !(writer.has_room(step.local)
                && delete_due(step, &mut writer.log, &self.locks, read.keys.iter())?)
        {
            return Ok(false);
        }
        if let Some(Owner::Read(read)) = self.owners.remove(&ticket) {
            self.locks.hold(ticket);
            let outgoing = Outgoing::Read(*read, Some(ticket));
            self.outbox.after_commit(step.local, outgoing);
        }
        Ok(true)
    }

    pub(super) fn respond_to_read(
        &mut self,
        step: &mut Step<'_>,
        read: Read,
        ticket: Option<Ticket>,
    ) {
        step.out.push(Effect::Read {
            caller: read.caller,
            response: step
                .local
                .read_objects(step.context, &read.keys, true, None),
            as_primary: true,
        });
        if let Some(ticket) = ticket {
            self.release(step.local, ticket);
        }
    }

    pub(super) fn expire_waiting(&mut self, step: &mut Step<'_>) {
        let now = step.now;
        let why = "the deadline passed while a transaction across shards had locked a key; this attempt did not run";
        let failure =
            |deadline| (now >= deadline).then(|| Failure::no(Reason::DeadlinePassed, why));
        self.refuse_waiting(step, failure);
        if let Some(turn) = self.orphan.take_if(|it| now >= it.until) {
            self.release(step.local, turn.ticket);
        }
    }

    /// Refuses each waiting request for whose deadline `failure` returns an error.
    pub(super) fn refuse_waiting(
        &mut self,
        step: &mut Step<'_>,
        failure: impl Fn(Instant) -> Option<Failure>,
    ) {
        let mut released = Vec::new();
        let mut is_refused = |read: &Read| {
            let refused =
                failure(read.deadline).map(|it| reads::refuse(read.clone(), it, step.out));
            refused.is_some()
        };
        self.barriers.retain(|_, read| !is_refused(read));
        self.outbox.retain(|outgoing| match outgoing {
            Outgoing::Read(read, ticket) if is_refused(read) => {
                released.extend(*ticket);
                false
            }
            _ => true,
        });
        for (ticket, owner) in &self.owners {
            match owner {
                Owner::Read(read) if is_refused(read) => released.push(*ticket),
                _ => {}
            }
        }
        for (ticket, owner) in &self.owners {
            if let Owner::Write(write) = owner
                && let Some(failure) = failure(write.deadline)
            {
                refuse(write.caller, failure, step.out);
                released.push(*ticket);
            }
        }
        for ticket in released {
            self.release(step.local, ticket);
        }
    }
}
