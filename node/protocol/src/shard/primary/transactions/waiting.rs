//! Queues the requests to this shard alone that meet the locks of a transaction.
//!
//! A write waits for its turn, and then runs like a new one. A read waits only for intents, because the coordinator's own
//! part becomes visible together with the decision:
//!
//! - A read of one key waits for the intent that it met. Whatever it reads afterwards was the value at some time during
//!   the read, so it need not queue behind the waiting writers.
//! - A read without keys precedes a scan. It waits for all intents that it met, from the highest ticket down.
//! - A read of several keys takes shared locks, because the values must be those of one moment.

use super::{Outgoing, Owner};
use crate::shard::effect::{Caller, Context, Effect, Read, Write};
use crate::shard::local::LocalReplica;
use crate::shard::primary::Primary;
use crate::shard::primary::locks::{Access, Ticket, Wanted};
use crate::shard::primary::object_expiry::delete_due;
use crate::shard::primary::pending_bytes::with_overhead;
use crate::shard::primary::write::refuse;
use crate::shard::reads;
use crate::store::StoreError;
use crate::time::Instant;
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::failure::{Failure, Reason};

/// The reads that wait for an intent, by its ticket.
pub type Barriers = BTreeMap<(Ticket, Caller), Read>;

pub fn too_many_waiting() -> Failure {
    let why = "too many requests of this shard wait for transactions across shards; retry";
    Failure::no(Reason::Overloaded, why)
}

impl Primary {
    /// Whether the write has keys in other shards, or meets a lock.
    pub(in crate::shard::primary) fn must_defer(
        &self,
        local: &LocalReplica,
        context: &Context<'_>,
        write: &Write,
    ) -> bool {
        let (request, locks) = (&write.request, self.log.locks());
        let has_several_keys = request.ops.len() + request.preconditions.len() > 1;
        (has_several_keys && self.spans_shards(local, context, request.keys()))
            || (!locks.is_empty() && locks.would_wait(&Wanted::of(request)))
    }

    fn spans_shards<'a>(
        &self,
        local: &LocalReplica,
        context: &Context<'_>,
        keys: impl Iterator<Item = &'a Bytes>,
    ) -> bool {
        let layout = self.transactions.layout(local, context);
        layout.is_some_and(|layout| layout.spans_shards(keys))
    }

    /// Starts a transaction, or queues a write. The request has passed the checks for a new one.
    pub(in crate::shard::primary) fn defer_write(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        write: Write,
        out: &mut Vec<Effect>,
    ) {
        if !self.has_room_to_wait(local) {
            return refuse(write.caller, too_many_waiting(), out);
        }
        if self.spans_shards(local, context, write.request.keys()) {
            return self.coordinate_write(local, context, write, out);
        }
        let bytes = with_overhead(write.request.size());
        let wanted = Wanted::of(&write.request);
        let ticket = self.log.locks_mut().enqueue(wanted, bytes);
        let owner = Owner::Write(Box::new(write));
        self.transactions.owners.insert(ticket, owner);
    }

    pub(super) fn grant_write(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        ticket: Ticket,
        out: &mut Vec<Effect>,
    ) -> Result<bool, StoreError> {
        if !self.may_log(local, context) {
            return Ok(false);
        }
        if let Some(Owner::Write(write)) = self.release(local, ticket) {
            self.run_write(local, context, *write, out)?;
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
        let state = &self.transactions;
        let is_finishing = state.parts.is_finishing(local);
        let is_stale = |key: &Bytes| {
            self.intent_on(key).is_some() || (is_finishing && local.has_uncommitted_write(key))
        };
        let meets_intent = || match keys {
            [] => is_finishing || self.writing_intent_before(Ticket(u64::MAX)).is_some(),
            keys => keys.iter().any(is_stale),
        };
        state.is_unreadable
            || (keys.len() > 1 && self.spans_shards(local, context, keys.iter()))
            || ((is_finishing || !self.log.locks().is_empty()) && meets_intent())
    }

    /// Returns the ticket of the intent that will write the key.
    fn intent_on(&self, key: &[u8]) -> Option<Ticket> {
        let ticket = self.log.locks().writer(key)?;
        matches!(self.transactions.owners.get(&ticket), Some(Owner::Part(_))).then_some(ticket)
    }

    /// Serves a read once the transactions allow it.
    pub fn defer_read(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        read: Read,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let has_room = self.has_room_to_wait(local).then_some(());
        let checked = self.check_serving(local, context);
        let checked = checked.and(self.transactions.check_readable());
        if let Err(failure) = checked.and(has_room.ok_or_else(too_many_waiting)) {
            reads::refuse(read, failure, out);
            return Ok(());
        }
        let intent = read.keys.first().and_then(|key| self.intent_on(key));
        match &read.keys[..] {
            [] => self.await_intent(local, read, self.writing_intent_before(Ticket(u64::MAX))),
            [_] if intent.is_some() => self.await_intent(local, read, intent),
            keys if self.spans_shards(local, context, keys.iter()) => {
                self.coordinate_read(local, context, read, out)
            }
            keys => {
                let bytes = with_overhead(keys.iter().map(Bytes::len).sum());
                let wanted = Wanted::of_keys(keys.iter().map(|key| (key, Access::Shared)));
                let ticket = self.log.locks_mut().enqueue(wanted, bytes);
                let owner = Owner::Read(Box::new(read));
                self.transactions.owners.insert(ticket, owner);
            }
        }
        self.advance_transactions(local, context, out)
    }

    /// Returns the highest ticket below `ticket` whose intent will change objects.
    fn writing_intent_before(&self, ticket: Ticket) -> Option<Ticket> {
        let state = &self.transactions;
        let mut owners = state.owners.range(..ticket).rev();
        owners.find_map(|(ticket, owner)| match owner {
            Owner::Part(attempt) => state.parts.is_writing(*attempt).then_some(*ticket),
            _ => None,
        })
    }

    /// Queues the read behind the intent. Without an intent, the read only waits for the commit.
    fn await_intent(&mut self, local: &LocalReplica, read: Read, intent: Option<Ticket>) {
        let state = &mut self.transactions;
        match intent {
            Some(ticket) => drop(state.barriers.insert((ticket, read.caller), read)),
            None => state.after_commit(local, Outgoing::Read(read, None)),
        }
    }

    pub(super) fn wake_barriers(&mut self, local: &LocalReplica, ticket: Ticket) {
        let of_ticket = (ticket, Caller(0))..=(ticket, Caller(u64::MAX));
        let barriers = self.transactions.barriers.range(of_ticket);
        let woken = Vec::from_iter(barriers.map(|(key, _)| *key));
        if woken.is_empty() {
            return;
        }
        let next = self.writing_intent_before(ticket);
        for key in woken {
            let read = self.transactions.barriers.remove(&key);
            let read = read.expect("the key was just found");
            let next = next.filter(|_| read.keys.is_empty());
            self.await_intent(local, read, next);
        }
    }

    pub(super) fn grant_read(
        &mut self,
        local: &mut LocalReplica,
        context: &Context<'_>,
        ticket: Ticket,
        out: &mut Vec<Effect>,
    ) -> Result<bool, StoreError> {
        if let Some(Owner::Read(read)) = self.transactions.owners.get(&ticket)
            && self.is_writable(local, context)
            && !(self.has_room(local)
                && delete_due(local, context, &mut self.log, read.keys.iter(), out)?)
        {
            return Ok(false);
        }
        if let Some(Owner::Read(read)) = self.transactions.owners.remove(&ticket) {
            self.log.locks_mut().hold(ticket);
            let outgoing = Outgoing::Read(*read, Some(ticket));
            self.transactions.after_commit(local, outgoing);
        }
        Ok(true)
    }

    pub(super) fn respond_to_read(
        &mut self,
        local: &LocalReplica,
        context: &Context<'_>,
        read: Read,
        ticket: Option<Ticket>,
        out: &mut Vec<Effect>,
    ) {
        out.push(Effect::Read {
            caller: read.caller,
            response: local.read_objects(context, &read.keys, true, None),
            as_primary: true,
        });
        if let Some(ticket) = ticket {
            self.release(local, ticket);
        }
    }

    pub(super) fn expire_waiting(
        &mut self,
        local: &LocalReplica,
        now: Instant,
        out: &mut Vec<Effect>,
    ) {
        let why = "the deadline passed while a transaction across shards had locked a key; the request did not run";
        let failure =
            |deadline| (now >= deadline).then(|| Failure::no(Reason::DeadlinePassed, why));
        self.refuse_waiting(local, failure, out);
    }

    /// Refuses each waiting request for whose deadline `failure` returns an error.
    pub(super) fn refuse_waiting(
        &mut self,
        local: &LocalReplica,
        failure: impl Fn(Instant) -> Option<Failure>,
        out: &mut Vec<Effect>,
    ) {
        let state = &mut self.transactions;
        let mut released = Vec::new();
        let mut is_refused = |read: &Read| {
            let refused = failure(read.deadline).map(|it| reads::refuse(read.clone(), it, out));
            refused.is_some()
        };
        state.barriers.retain(|_, read| !is_refused(read));
        state.outbox.retain(|(_, _, outgoing)| match outgoing {
            Outgoing::Read(read, ticket) if is_refused(read) => {
                released.extend(*ticket);
                false
            }
            _ => true,
        });
        for (ticket, owner) in &state.owners {
            match owner {
                Owner::Read(read) if is_refused(read) => released.push(*ticket),
                _ => {}
            }
        }
        for (ticket, owner) in &state.owners {
            if let Owner::Write(write) = owner
                && let Some(failure) = failure(write.deadline)
            {
                refuse(write.caller, failure, out);
                released.push(*ticket);
            }
        }
        for ticket in released {
            self.release(local, ticket);
        }
    }
}
