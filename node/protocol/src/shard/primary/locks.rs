//! The locks on a shard's keys, and the requests that wait for them. The table is empty unless a transaction across
//! shards is in progress.
//!
//! A request joins the queues of all its keys at once, and is granted all locks at once. No request overtakes an earlier
//! one with which it conflicts. So requests cannot deadlock within a shard, and none starves. There are two exceptions:
//!
//! - A reader of one key shares the turn of a reader that already waits. That adds no turn for the writers behind them,
//!   and a request in a single queue cannot close a cycle.
//! - A holder is *stuck* while its coordinator is silent. A request that conflicts with a stuck holder is *parked*: it
//!   keeps its places, but blocks no other request. Otherwise one failed shard would block ever more keys.

#[cfg(feature = "mutants")]
mod mutants;
mod queue;
mod wanted;

pub use wanted::{Access, Wanted, has_room_to_add, id_lock};

use crate::time::{Duration, Instant};
use bytes::Bytes;
use queue::{KeyQueue, Waiter};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The approximate memory of one key in the table, apart from its bytes.
const KEY_OVERHEAD_BYTES: usize = 256;

/// Identifies a request for locks. Earlier requests have lower tickets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Ticket(pub u64);

#[derive(Debug, Default)]
pub struct Locks {
    last: u64,
    now: Instant,
    requests: BTreeMap<Ticket, LockRequest>,
    queues: BTreeMap<Bytes, KeyQueue>,
    prefixes: BTreeMap<Ticket, Bytes>,
    /// The keys that had a stuck holder at the last sweep.
    stuck: BTreeSet<Bytes>,
    parked: BTreeSet<Ticket>,
    /// The waiting requests whose turn may have come.
    candidates: BTreeSet<Ticket>,
    bytes: usize,
}

#[derive(Debug)]
struct LockRequest {
    wanted: Wanted,
    held_since: Option<Instant>,
    bytes: usize,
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

    /// Sets the time by which the following grants and releases measure turns.
    pub fn set_time(&mut self, now: Instant) {
        self.now = now;
    }

    /// Whether a transaction depends on the object.
    pub fn is_held(&self, key: &[u8]) -> bool {
        self.holders(key).is_some()
    }

    pub fn holders(&self, key: &[u8]) -> Option<(Access, &[Ticket])> {
        let queue = self.queues.get(key)?;
        Some((queue.held_as?, &queue.holders))
    }

    pub fn wanted(&self, ticket: Ticket) -> &Wanted {
        &self.requests[&ticket].wanted
    }

    /// Whether a new request would have to wait.
    pub fn would_wait(&self, wanted: &Wanted) -> bool {
        self.is_blocked(wanted, Ticket(u64::MAX))
    }

    /// Whether the request waits for another one.
    pub fn waits(&self, ticket: Ticket) -> bool {
        let request = &self.requests[&ticket];
        request.held_since.is_none() && self.is_blocked(&request.wanted, ticket)
    }

    fn is_blocked(&self, wanted: &Wanted, ticket: Ticket) -> bool {
        if let Wanted::Prefix(prefix) = wanted {
            let from = (Bound::Included(&prefix[..]), Bound::Unbounded);
            let queues = self.queues.range::<[u8], _>(from);
            let mut queues = queues.take_while(|(key, _)| key.starts_with(prefix));
            let is_earlier = |it: &Waiter| it.ticket < ticket && !it.is_parked;
            return queues.any(|(_, it)| it.held_as.is_some() || it.waiters.iter().any(is_earlier));
        }
        wanted.keys().iter().any(|(key, access)| {
            let mut prefixes = self.prefixes.range(..ticket);
            let queue = self.queues.get(key);
            queue.is_some_and(|queue| queue.blocks(ticket, *access))
                || prefixes
                    .any(|(other, prefix)| key.starts_with(prefix) && !self.is_parked(*other))
        })
    }

    fn queues_of<'a>(&'a self, wanted: &'a Wanted) -> impl Iterator<Item = (&'a KeyQueue, Access)> {
        let keys = wanted.keys().iter();
        keys.filter_map(|(key, access)| Some((self.queues.get(key)?, *access)))
    }

    /// Returns the most requests that any of the keys has, and the longest time that a new request would probably wait.
    pub fn contention(&self, wanted: &Wanted) -> (usize, Duration) {
        self.queues_of(wanted)
            .fold((0, Duration::ZERO), |most, (queue, _)| {
                (most.0.max(queue.len()), most.1.max(queue.expected_wait()))
            })
    }

    /// Returns the time for which a waiting request would probably block others.
    pub fn cost_of_turn(&self, ticket: Ticket) -> Duration {
        let queues = self.queues_of(self.wanted(ticket));
        let contended =
            queues.filter(|(it, access)| *access == Access::Exclusive && it.waiters.len() > 1);
        contended.map(|(it, _)| it.turn).max().unwrap_or_default()
    }

    pub fn is_parked(&self, ticket: Ticket) -> bool {
        self.parked.contains(&ticket)
    }

    pub fn meets_stuck_holder(&self, wanted: &Wanted) -> bool {
        match wanted {
            Wanted::Prefix(prefix) => {
                let first = self.stuck.range::<Bytes, _>(prefix..).next();
                first.is_some_and(|key| key.starts_with(prefix))
            }
            Wanted::Keys(keys) => keys.iter().any(|(key, access)| {
                self.stuck.contains(key) && self.queues[key].holders_block(*access)
            }),
        }
    }

    /// Declares which holders are stuck, and parks exactly the requests that conflict with them.
    pub fn set_stuck(&mut self, holders: &[Ticket]) {
        if holders.is_empty() && self.stuck.is_empty() && self.parked.is_empty() {
            return;
        }
        let keys = holders.iter().flat_map(|it| self.wanted(*it).keys());
        self.stuck = keys.map(|(key, _)| key.clone()).collect();
        let waiting = self
            .requests
            .iter()
            .filter(|(_, it)| it.held_since.is_none());
        let parked = waiting.filter(|(_, it)| self.meets_stuck_holder(&it.wanted));
        let parked = parked.map(|(ticket, _)| *ticket).collect();
        if self.parked != parked {
            self.parked = parked;
            for waiter in self.queues.values_mut().flat_map(|it| &mut it.waiters) {
                waiter.is_parked = self.parked.contains(&waiter.ticket);
            }
            self.candidates.extend(self.requests.keys());
        }
    }

    /// Queues a request that takes `bytes` of memory. [`Locks::next_turn`] returns its ticket when it may hold the locks.
    /// `takes_time` is false if the request will release its locks in the step in which it gets them.
    pub fn enqueue(&mut self, wanted: Wanted, bytes: usize, takes_time: bool) -> Ticket {
        self.last += 1;
        let (ticket, is_parked) = (Ticket(self.last), self.meets_stuck_holder(&wanted));
        // A waiting prefix is a second queue for every request.
        let may_join = wanted.keys().len() == 1 && self.prefixes.is_empty();
        for (key, access) in wanted.keys().iter().cloned() {
            let waiter = Waiter {
                ticket,
                access,
                takes_time,
                is_parked,
            };
            self.queues.entry(key).or_default().push(waiter, may_join);
        }
        if let Wanted::Prefix(prefix) = &wanted {
            self.prefixes.insert(ticket, prefix.clone());
        }
        let request = LockRequest {
            bytes: bytes + wanted.keys().len() * KEY_OVERHEAD_BYTES,
            held_since: None,
            wanted,
        };
        self.bytes += request.bytes;
        self.requests.insert(ticket, request);
        self.parked.extend(is_parked.then_some(ticket));
        self.candidates.insert(ticket);
        ticket
    }

    /// Makes a waiting request want one of its keys exclusively. The request keeps its place.
    pub fn upgrade(&mut self, ticket: Ticket, key: &Bytes) {
        let request = self.requests.get_mut(&ticket).expect("the request waits");
        if let Wanted::Keys(keys) = &mut request.wanted
            && let Ok(at) = keys.binary_search_by(|it| it.0.cmp(key))
        {
            keys[at].1 = Access::Exclusive;
            let queue = self.queues.get_mut(key).expect("the key is queued");
            let place = queue.place_of(ticket);
            queue.waiters[place].access = Access::Exclusive;
        }
    }

    pub fn has_candidates(&self) -> bool {
        !self.candidates.is_empty()
    }

    /// Returns the earliest waiting request that nothing blocks. The request keeps its place until the caller holds or
    /// releases it.
    pub fn next_turn(&mut self) -> Option<Ticket> {
        while let Some(ticket) = self.candidates.pop_first() {
            let request = self
                .requests
                .get(&ticket)
                .filter(|it| it.held_since.is_none());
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
        assert_eq!(
            request.held_since.replace(self.now),
            None,
            "locks are granted once"
        );
        self.parked.remove(&ticket);
        for (key, access) in request.wanted.keys() {
            let queue = self.queues.get_mut(key).expect("the key is queued");
            queue.hold(ticket, *access);
        }
    }

    /// Removes a request, whether it holds its locks or waits.
    pub fn release(&mut self, ticket: Ticket) {
        let Some(request) = self.requests.remove(&ticket) else {
            return;
        };
        self.bytes -= request.bytes;
        self.candidates.remove(&ticket);
        self.parked.remove(&ticket);
        let Wanted::Keys(keys) = request.wanted else {
            self.prefixes.remove(&ticket);
            return self.candidates.extend(self.requests.keys());
        };
        for (key, access) in keys {
            let Entry::Occupied(mut entry) = self.queues.entry(key) else {
                unreachable!("the key is queued")
            };
            let queue = entry.get_mut();
            match request.held_since {
                Some(since) => {
                    queue.remove_holder(ticket, self.now.since(since), &mut self.candidates)
                }
                None => queue.remove_waiter(ticket, access, &mut self.candidates),
            }
            if queue.holders.is_empty() {
                self.stuck.remove(entry.key());
            }
            if entry.get().len() == 0 {
                entry.remove();
            }
        }
        self.candidates.extend(self.prefixes.keys());
    }
}

#[cfg(test)]
mod tests;
