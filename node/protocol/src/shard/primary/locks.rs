//! The locks on a shard's keys, and the requests that wait for them. The table is empty unless a transaction across
//! shards is in progress.
//!
//! A request joins the queues of all its keys at once, and is granted all locks at once. No request overtakes an earlier
//! one with which it conflicts. So requests cannot deadlock within a shard, and none starves.

use crate::computed::DELETE_PREFIX;
use crate::record::conflict::is_reserved;
use crate::request::{Op, Request};
use bytes::Bytes;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

/// The approximate memory of one key in the table, apart from its bytes.
const KEY_OVERHEAD_BYTES: usize = 256;

/// Identifies a request for locks. Earlier requests have lower tickets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Ticket(pub u64);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Access {
    Exclusive,
    Shared,
}

/// The locks that a request needs.
#[derive(Debug)]
pub enum Wanted {
    /// Distinct keys.
    Keys(Vec<(Bytes, Access)>),
    /// All keys with this prefix, exclusively. Such a request runs at once when its turn comes, and never holds the lock.
    Prefix(Bytes),
}

impl Wanted {
    /// Keys that a request writes are locked exclusively. Keys that it only reads or tests are shared, even if absent.
    pub fn of(request: &Request) -> Wanted {
        if let Some(call) = &request.call {
            return Wanted::Prefix(match call.function == DELETE_PREFIX {
                true => call.input.clone(),
                false => Bytes::new(),
            });
        }
        let of_ops = request.ops.iter().map(|op| match op {
            Op::Get { key } => (key, Access::Shared),
            op => (op.key(), Access::Exclusive),
        });
        let tested = request.preconditions.iter();
        Wanted::of_keys(of_ops.chain(tested.map(|it| (it.key(), Access::Shared))))
    }

    pub fn of_keys<'a>(keys: impl Iterator<Item = (&'a Bytes, Access)>) -> Wanted {
        let keys = keys.filter(|(key, _)| !is_reserved(key));
        let mut keys = Vec::from_iter(keys.map(|(key, access)| (key.clone(), access)));
        keys.sort_unstable();
        keys.dedup_by(|later, earlier| later.0 == earlier.0);
        Wanted::Keys(keys)
    }

    fn keys(&self) -> &[(Bytes, Access)] {
        match self {
            Wanted::Keys(keys) => keys,
            Wanted::Prefix(_) => &[],
        }
    }
}

#[derive(Debug, Default)]
pub struct Locks {
    last: u64,
    requests: BTreeMap<Ticket, LockRequest>,
    queues: BTreeMap<Bytes, KeyQueue>,
    prefixes: BTreeMap<Ticket, Bytes>,
    /// The waiting requests whose turn may have come.
    candidates: BTreeSet<Ticket>,
    bytes: usize,
}

#[derive(Debug)]
struct LockRequest {
    wanted: Wanted,
    is_held: bool,
    bytes: usize,
}

#[derive(Debug, Default)]
struct KeyQueue {
    /// The holders and the waiting requests, by ticket.
    entries: VecDeque<(Ticket, Access)>,
    first_exclusive: Option<Ticket>,
    holders: usize,
}

impl KeyQueue {
    /// Whether a request with a lower ticket conflicts with this access.
    fn blocks(&self, ticket: Ticket, access: Access) -> bool {
        match access {
            Access::Shared => self.first_exclusive.is_some_and(|first| first < ticket),
            Access::Exclusive => self.entries[0].0 < ticket,
        }
    }

    /// Removes a request, and adds to `unblocked` the requests that only this one blocked.
    fn remove(&mut self, ticket: Ticket, unblocked: &mut BTreeSet<Ticket>) {
        let at = self.entries.partition_point(|(other, _)| *other < ticket);
        self.entries.remove(at);
        if self.first_exclusive == Some(ticket) {
            self.first_exclusive = None;
            for (next, access) in self.entries.range(at..) {
                if *access == Access::Exclusive {
                    self.first_exclusive = Some(*next);
                    break;
                }
                unblocked.insert(*next);
            }
        }
        if let Some((front, Access::Exclusive)) = self.entries.front() {
            unblocked.insert(*front);
        }
    }
}

impl Locks {
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Returns the number of requests that hold locks or wait for them.
    pub fn len(&self) -> usize {
        self.requests.len()
    }

    /// Returns the memory of the requests.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether a transaction depends on the object, which therefore must not change.
    pub fn is_held(&self, key: &[u8]) -> bool {
        self.queues.get(key).is_some_and(|queue| queue.holders > 0)
    }

    /// Returns the request that holds the key exclusively.
    pub fn writer(&self, key: &[u8]) -> Option<Ticket> {
        let queue = self.queues.get(key).filter(|queue| queue.holders > 0)?;
        let (ticket, access) = *queue.entries.front()?;
        (access == Access::Exclusive).then_some(ticket)
    }

    /// Whether a new request would have to wait.
    pub fn would_wait(&self, wanted: &Wanted) -> bool {
        self.is_blocked(wanted, Ticket(u64::MAX))
    }

    /// Whether a request with a lower ticket conflicts with `wanted`.
    fn is_blocked(&self, wanted: &Wanted, ticket: Ticket) -> bool {
        if let Wanted::Prefix(prefix) = wanted {
            let from = (Bound::Included(&prefix[..]), Bound::Unbounded);
            let queues = self.queues.range::<[u8], _>(from);
            let mut queues = queues.take_while(|(key, _)| key.starts_with(prefix));
            return queues.any(|(_, queue)| queue.blocks(ticket, Access::Exclusive));
        }
        wanted.keys().iter().any(|(key, access)| {
            let mut prefixes = self.prefixes.range(..ticket);
            let queue = self.queues.get(key);
            queue.is_some_and(|queue| queue.blocks(ticket, *access))
                || prefixes.any(|(_, prefix)| key.starts_with(prefix))
        })
    }

    /// Queues a request that takes `bytes` of memory. [`Locks::next_turn`] returns its ticket when it may hold the locks.
    pub fn enqueue(&mut self, wanted: Wanted, bytes: usize) -> Ticket {
        self.last += 1;
        let ticket = Ticket(self.last);
        for (key, access) in wanted.keys() {
            let queue = self.queues.entry(key.clone()).or_default();
            queue.entries.push_back((ticket, *access));
            if *access == Access::Exclusive {
                queue.first_exclusive.get_or_insert(ticket);
            }
        }
        if let Wanted::Prefix(prefix) = &wanted {
            self.prefixes.insert(ticket, prefix.clone());
        }
        let request = LockRequest {
            bytes: bytes + wanted.keys().len() * KEY_OVERHEAD_BYTES,
            is_held: false,
            wanted,
        };
        self.bytes += request.bytes;
        self.requests.insert(ticket, request);
        self.candidates.insert(ticket);
        ticket
    }

    pub fn has_candidates(&self) -> bool {
        !self.candidates.is_empty()
    }

    /// Returns the earliest waiting request that nothing blocks. The caller must hold, release or postpone it.
    pub fn next_turn(&mut self) -> Option<Ticket> {
        while let Some(ticket) = self.candidates.pop_first() {
            let request = self.requests.get(&ticket).filter(|it| !it.is_held);
            if request.is_some_and(|it| !self.is_blocked(&it.wanted, ticket)) {
                return Some(ticket);
            }
        }
        None
    }

    /// Makes [`Locks::next_turn`] consider these requests again.
    pub fn postpone(&mut self, tickets: Vec<Ticket>) {
        self.candidates.extend(tickets);
    }

    pub fn hold(&mut self, ticket: Ticket) {
        let request = self.requests.get_mut(&ticket).expect("the request waits");
        request.is_held = true;
        for (key, _) in request.wanted.keys() {
            self.queues.get_mut(key).expect("the key is queued").holders += 1;
        }
    }

    /// Removes a request, whether it holds its locks or waits.
    pub fn release(&mut self, ticket: Ticket) {
        let Some(request) = self.requests.remove(&ticket) else {
            return;
        };
        self.bytes -= request.bytes;
        self.candidates.remove(&ticket);
        let Wanted::Keys(keys) = request.wanted else {
            self.prefixes.remove(&ticket);
            return self.candidates.extend(self.requests.keys());
        };
        for (key, _) in keys {
            let Entry::Occupied(mut entry) = self.queues.entry(key) else {
                unreachable!("the key is queued")
            };
            let queue = entry.get_mut();
            queue.remove(ticket, &mut self.candidates);
            queue.holders -= usize::from(request.is_held);
            if queue.entries.is_empty() {
                entry.remove();
            }
        }
        self.candidates.extend(self.prefixes.keys());
    }
}

#[cfg(test)]
mod tests;
