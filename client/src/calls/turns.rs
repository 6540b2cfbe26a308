//! Lets the calls of one client that compete for a key take turns, so that they do not compete at the server.

use bytes::Bytes;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;
use understudy_proto::LogPosition;

/// A call's ticket, and the number of its arrival.
type Place = (LogPosition, u64);
type Queues = HashMap<Bytes, BTreeMap<Place, Arc<Notify>>>;

#[derive(Debug, Default)]
pub(crate) struct Turns {
    queues: Mutex<Queues>,
    arrivals: AtomicU64,
}

/// A place in a key's queue. Dropping it wakes the next call.
#[derive(Debug)]
pub(crate) struct Turn {
    turns: Arc<Turns>,
    key: Bytes,
    place: Place,
    woken: Arc<Notify>,
}

impl Turns {
    /// Calls are ordered by their tickets, and then by arrival.
    pub fn enter(self: &Arc<Turns>, key: &Bytes, ticket: LogPosition) -> Turn {
        let (mut queues, woken) = (self.queues(), Arc::<Notify>::default());
        let place = (ticket, self.arrivals.fetch_add(1, Relaxed));
        let queue = queues.entry(key.clone()).or_default();
        queue.insert(place, woken.clone());
        let (turns, key) = (self.clone(), key.clone());
        Turn {
            turns,
            key,
            place,
            woken,
        }
    }

    fn queues(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Turn {
    /// Returns when no call is ahead of this one.
    pub async fn wait(&self) {
        while self.turns.queues()[&self.key].keys().next() != Some(&self.place) {
            self.woken.notified().await;
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut queues = self.turns.queues();
        let queue = queues.get_mut(&self.key).expect("it has this place");
        queue.remove(&self.place);
        match queue.values().next() {
            Some(first) => first.notify_one(),
            None => drop(queues.remove(&self.key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn the_smallest_ticket_goes_first_and_an_empty_queue_is_removed() {
        let (turns, key) = (Arc::<Turns>::default(), Bytes::from("key"));
        let [third, first, second] = [9, 1, 1].map(|it| turns.enter(&key, LogPosition::new(1, it)));
        let has_turn = |turn: &Turn| turn.wait().now_or_never().is_some();
        assert_eq!(
            [&first, &second, &third].map(has_turn),
            [true, false, false]
        );
        let mut waiting = Box::pin(third.wait());
        assert!((&mut waiting).now_or_never().is_none());
        drop((second, first));
        assert!(waiting.now_or_never().is_some());
        drop(third);
        assert!(turns.queues().is_empty());
    }
}
