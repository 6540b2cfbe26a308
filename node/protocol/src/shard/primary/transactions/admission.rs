//! Decides whether a request may wait for its locks, and whether it may share them when its turn comes.

use super::{Owner, Transactions};
use crate::request::Op;
use crate::shard::local::LocalReplica;
use crate::shard::primary::locks::{Access, Ticket, Wanted, has_room_to_add};
use crate::shard::primary::object_expiry::{deletion_time, is_due};
use crate::shard::primary::pending_bytes;
use crate::shard::primary::writer::Writer;
use crate::shard::step::Step;
use crate::time::{Duration, Instant};
use bytes::Bytes;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::LOCK_REQUESTS_MAX;

/// A key with this many requests is *contended*.
const CONTENDED_REQUESTS: usize = 8;
/// A request needs this many times its expected wait, because the estimate is rough and other shards take time too.
const TIME_MARGIN: u64 = 2;

/// The cause of a request's wait, with the quarters of each limit that such requests may fill. Each kind leaves room for the next.
#[derive(Clone, Copy)]
pub enum Wait {
    FailedShard = 2,
    ContendedKey = 3,
    Brief = 4,
}

fn lacks_time(expected: Duration, left: Duration) -> bool {
    expected.scale(TIME_MARGIN, 1) > left
}

pub fn too_many_waiting() -> Failure {
    let why = "too many requests wait for the locks of transactions across shards; retry";
    Failure::no(Reason::Overloaded, why)
}

impl Transactions {
    /// Whether the limits allow one more transaction, part or waiting request. Records are admitted without regard to this
    /// memory, because only records free it.
    ///
    /// Within the share for `wait`, the shard's pending writes count like those of another shard. So large writes cannot take
    /// all of the room for waiting. The limits only refuse requests before they have an effect, so no invariant depends on them.
    pub(super) fn has_room_to_wait(
        &self,
        local: &LocalReplica,
        writer: &Writer,
        wait: Wait,
    ) -> bool {
        let share = |limit: usize| limit / 4 * wait as usize;
        let waiting = self.locks.len() + self.barriers.len();
        let (writes, transactions) = (writer.pending_bytes(), self.bytes());
        let others = writer.other_pending_bytes;
        let limit = local.settings().steps.pending_bytes;
        waiting.max(self.attempts.callers()) < share(LOCK_REQUESTS_MAX)
            && self.outbox.has_room()
            && pending_bytes::has_room(writes + transactions, others, limit)
            && pending_bytes::has_room(transactions, writes + others, share(limit))
    }

    /// Whether there is room for the request, and its turn will probably come well before its deadline.
    pub(super) fn may_queue(
        &self,
        step: &Step<'_>,
        writer: &Writer,
        wanted: &Wanted,
        deadline: Option<Instant>,
    ) -> bool {
        let (requests, wait) = self.locks.contention(wanted);
        let is_contended = requests >= CONTENDED_REQUESTS;
        let is_late = deadline.is_some_and(|at| lacks_time(wait, at.since(step.now)));
        !(is_contended && is_late)
            && self.has_room_to_wait(step.local, writer, self.kind_of_wait(wanted, is_contended))
    }

    pub(super) fn kind_of_wait(&self, wanted: &Wanted, is_contended: bool) -> Wait {
        match self.locks.meets_stuck_holder(wanted) {
            true => Wait::FailedShard,
            false if is_contended => Wait::ContendedKey,
            false => Wait::Brief,
        }
    }

    /// Whether the request would probably time out during its turn, and so block others in vain.
    pub(super) fn is_turn_wasted(&self, now: Instant, ticket: Ticket, deadline: Instant) -> bool {
        lacks_time(self.locks.cost_of_turn(ticket), deadline.since(now))
    }

    /// Returns the keys that the request cannot share in their present state: due objects, which must be deleted first, and
    /// counters on which the order of additions may matter. An unreadable object is not shared either.
    pub(super) fn unsharable_keys(
        &self,
        step: &Step<'_>,
        writer: &Writer,
        wanted: &Wanted,
        ops: &[Op],
    ) -> Vec<Bytes> {
        let may_expire = writer.log.upcoming().earliest_ms();
        let time = may_expire
            .and_then(|at| deletion_time(step.local, step.context).filter(|it| it.has_reached(at)));
        let is_unsharable = |(key, access): &&(Bytes, Access)| {
            let time = time.filter(|_| *access == Access::Add || self.locks.is_held(key));
            if *access == Access::Exclusive || (*access == Access::Shared && time.is_none()) {
                return false;
            }
            let Ok(object) = step.newest(key) else {
                return true;
            };
            let object = object.as_ref();
            let lacks_room = |op: &Op| match op {
                Op::Add { name, .. } => op.key() == key && !has_room_to_add(object, name),
                _ => false,
            };
            let must_expire = object.zip(time).is_some_and(|(it, time)| is_due(it, time));
            must_expire || ops.iter().any(lacks_room)
        };
        let keys = wanted.keys().iter().filter(is_unsharable);
        keys.map(|(key, _)| key.clone()).collect()
    }

    /// Makes a waiting request want its unsharable keys exclusively. Returns whether it had any.
    pub(super) fn upgrade_locks(
        &mut self,
        step: &Step<'_>,
        writer: &Writer,
        ticket: Ticket,
    ) -> bool {
        let ops = match &self.owners[&ticket] {
            Owner::Write(write) => &write.request.ops[..],
            Owner::Attempt(number) => &self.attempts.get(*number).own_part().ops,
            Owner::Part(attempt) => &self.parts.get(*attempt).request.ops,
            Owner::Read(_) | Owner::Orphan => &[],
        };
        let keys = self.unsharable_keys(step, writer, self.locks.wanted(ticket), ops);
        for key in &keys {
            self.locks.upgrade(ticket, key);
        }
        !keys.is_empty()
    }
}
