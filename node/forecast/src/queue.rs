//! The event queue and virtual clock of a simulation.
//!
//! Events with the same time are delivered in insertion order, so a run is deterministic. The caller chooses the time
//! unit.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

#[derive(Debug)]
pub struct Queue<E> {
    now: u64,
    /// The number of events queued so far, which is also the newest event's number.
    queued: u64,
    events: BinaryHeap<Queued<E>>,
}

#[derive(Debug)]
struct Queued<E> {
    at: u64,
    number: u64,
    event: E,
}

impl<E> Queue<E> {
    pub fn new() -> Queue<E> {
        Queue {
            now: 0,
            queued: 0,
            events: BinaryHeap::new(),
        }
    }

    pub fn now(&self) -> u64 {
        self.now
    }

    pub fn len(&self) -> usize {
        self.events.len()
    }

    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    pub fn after(&mut self, delay: u64, event: E) {
        self.queued += 1;
        self.events.push(Queued {
            at: self.now + delay,
            number: self.queued,
            event,
        });
    }

    /// Removes the next event and advances the clock to its time.
    pub fn pop(&mut self) -> Option<E> {
        let next = self.events.pop()?;
        assert!(next.at >= self.now, "virtual time went backwards");
        self.now = next.at;
        Some(next.event)
    }
}

impl<E> Default for Queue<E> {
    fn default() -> Queue<E> {
        Queue::new()
    }
}

impl<E> Queued<E> {
    fn sort_key(&self) -> (u64, u64) {
        (self.at, self.number)
    }
}

/// The order is reversed, so that the max-heap yields the earliest event.
impl<E> Ord for Queued<E> {
    fn cmp(&self, other: &Queued<E>) -> Ordering {
        other.sort_key().cmp(&self.sort_key())
    }
}

impl<E> PartialOrd for Queued<E> {
    fn partial_cmp(&self, other: &Queued<E>) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> PartialEq for Queued<E> {
    fn eq(&self, other: &Queued<E>) -> bool {
        self.sort_key() == other.sort_key()
    }
}

impl<E> Eq for Queued<E> {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_ordered_by_time_then_by_insertion() {
        let mut queue = Queue::new();
        for (delay, event) in [(5, "c"), (3, "a"), (5, "d"), (3, "b")] {
            queue.after(delay, event);
        }
        let first: Vec<_> = (0..3).filter_map(|_| queue.pop()).collect();
        assert_eq!(first, ["a", "b", "c"]);
        assert_eq!(queue.now(), 5);
        queue.after(0, "e");
        assert_eq!([queue.pop(), queue.pop()], [Some("d"), Some("e")]);
        assert!(queue.is_empty() && queue.pop().is_none());
    }
}
