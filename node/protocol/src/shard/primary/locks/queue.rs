//! The holders of one key's lock, the requests that wait for it, and the time that a turn takes.

use super::{Access, Ticket};
use crate::time::Duration;
use std::collections::{BTreeSet, VecDeque};

/// A turn counts as at most four times the estimate plus this, so that one failover does not look like an overload.
const TURN_STEP: Duration = Duration::from_millis(4);

#[derive(Clone, Copy, Debug)]
pub struct Waiter {
    pub ticket: Ticket,
    pub access: Access,
    /// False for a request that runs at once when its turn comes, and so delays no other.
    pub takes_time: bool,
    pub is_parked: bool,
}

#[derive(Debug, Default)]
pub struct KeyQueue {
    pub holders: Vec<Ticket>,
    /// The access of the holders, if there are any.
    pub held_as: Option<Access>,
    pub waiters: VecDeque<Waiter>,
    /// The moving average of the time for which the lock is held.
    pub turn: Duration,
}

impl KeyQueue {
    pub fn len(&self) -> usize {
        self.holders.len() + self.waiters.len()
    }

    pub fn holders_block(&self, access: Access) -> bool {
        self.held_as.is_some_and(|held| held.conflicts_with(access))
    }

    /// Whether a holder, or a request that waits before `ticket`, conflicts with this access.
    pub fn blocks(&self, ticket: Ticket, access: Access) -> bool {
        let mut before = self.waiters.iter().take_while(|it| it.ticket != ticket);
        self.holders_block(access)
            || before.any(|it| !it.is_parked && it.access.conflicts_with(access))
    }

    /// Adds a request at the end. If `may_join`, a reader instead shares the turn of the first reader that waits.
    pub fn push(&mut self, waiter: Waiter, may_join: bool) {
        let reads = |it: &Waiter| it.access == Access::Shared && !it.is_parked;
        let first = (may_join && reads(&waiter)).then(|| self.waiters.iter().position(reads));
        let at = first.flatten().map_or(self.waiters.len(), |at| at + 1);
        self.waiters.insert(at, waiter);
    }

    pub fn place_of(&self, ticket: Ticket) -> usize {
        let at = self.waiters.iter().position(|it| it.ticket == ticket);
        at.expect("the request waits for the key")
    }

    pub fn hold(&mut self, ticket: Ticket, access: Access) {
        self.waiters.remove(self.place_of(ticket));
        self.holders.push(ticket);
        self.held_as = Some(self.held_as.unwrap_or(access).combined_with(access));
    }

    pub fn remove_holder(
        &mut self,
        ticket: Ticket,
        held_for: Duration,
        unblocked: &mut BTreeSet<Ticket>,
    ) {
        self.holders.retain(|other| *other != ticket);
        if self.holders.is_empty() {
            let sample = held_for.min(self.turn.scale(4, 1) + TURN_STEP);
            (self.held_as, self.turn) = (None, self.turn.scale(3, 4) + sample.scale(1, 4));
            self.wake(unblocked);
        }
    }

    pub fn remove_waiter(
        &mut self,
        ticket: Ticket,
        access: Access,
        unblocked: &mut BTreeSet<Ticket>,
    ) {
        let at = self.place_of(ticket);
        self.waiters.remove(at);
        // A successor with the same shared access blocks exactly the same requests.
        let differs = |next: &Waiter| next.is_parked || next.access.conflicts_with(access);
        if self.waiters.get(at).is_some_and(differs) {
            self.wake(unblocked);
        }
    }

    /// Adds the requests that this key does not block to `unblocked`.
    fn wake(&self, unblocked: &mut BTreeSet<Ticket>) {
        let mut before = self.held_as;
        for waiter in &self.waiters {
            let is_free = before.is_none_or(|it| !it.conflicts_with(waiter.access));
            unblocked.extend(is_free.then_some(waiter.ticket));
            match (waiter.is_parked, is_free) {
                (true, _) => {}
                (false, true) => before = Some(waiter.access),
                (false, false) => break,
            }
        }
    }

    /// Returns the time that the waiting requests will probably take. Compatible neighbours share a turn.
    pub fn expected_wait(&self) -> Duration {
        let mut previous = self.held_as.unwrap_or(Access::Exclusive);
        let slow = self
            .waiters
            .iter()
            .filter(|it| it.takes_time && !it.is_parked);
        let turns =
            slow.filter(|it| std::mem::replace(&mut previous, it.access).conflicts_with(it.access));
        self.turn.scale(turns.count() as u64, 1)
    }
}
