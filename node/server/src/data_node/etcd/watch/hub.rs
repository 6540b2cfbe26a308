//! The hub between a node's log follower and its watch streams: an index of all watches by key, and an inbox for each
//! stream.
//!
//! No operation of the hub waits. Every matching record after the position that `add` returns is either in the inbox,
//! or not before the revision that `take` reports as missed by the watch.

use super::history::History;
use super::index::Index;
use super::page::Page;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use tokio::sync::Notify;
use understudy_etcd::revision;
use understudy_proto::LogPosition;

/// The maximum number of watches per node.
const WATCHES_MAX: usize = 200_000;
/// An inbox with more than this size accepts no further record.
const INBOX_BYTES_MAX: usize = 1024 * 1024;
/// The maximum size of each cache of the history. The summaries of about 500,000 changes fit.
const CACHE_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The internal id of a watch or stream. Unlike the ids that clients see, a serial is never reused.
pub type Serial = u64;

#[derive(Debug)]
pub struct Hub {
    state: Mutex<State>,
    cache_bytes: usize,
    pub(super) counters: Counters,
}

/// The statistics that the streams update.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub slow_watches: AtomicU64,
    pub events_sent: AtomicU64,
    pub records_read: AtomicU64,
}

/// The statistics of a node's watches.
#[derive(Clone, Copy, Debug)]
pub struct WatchStats {
    pub watches: u64,
    pub streams: u64,
    /// The watches that have to catch up from the log.
    pub slow_watches: u64,
    /// The responses with events that wait in inboxes.
    pub pending_events: u64,
    pub events_sent: u64,
    /// The log records that were read for watches that had to catch up.
    pub records_read: u64,
}

#[derive(Debug, Default)]
struct State {
    /// The position up to which records were dispatched. `None` exactly while there is no follower, and then there are
    /// no watches.
    position: Option<LogPosition>,
    /// The cache of the current follower's log.
    history: Option<Arc<History>>,
    /// The streams that the next record wakes even if it does not affect them.
    awaiting: BTreeSet<Serial>,
    /// The watched ranges, each with its (stream, watch).
    index: Index<(Serial, Serial)>,
    watches: usize,
    inboxes: HashMap<Serial, Inbox>,
    last_serial: Serial,
}

#[derive(Debug, Default)]
struct Inbox {
    wake: Arc<Notify>,
    /// The first key of each watch, which is needed to remove the watch from the index.
    watches: HashMap<Serial, Bytes>,
    deliveries: Vec<Delivery>,
    bytes: usize,
    /// The watches whose events did not fit, each with the first such revision.
    missed: HashMap<Serial, i64>,
    is_broken: bool,
}

/// A record for one stream, with the watches that it affects.
#[derive(Debug)]
pub struct Delivery {
    pub revision: i64,
    pub page: Arc<Page>,
    pub watches: Vec<Serial>,
}

/// The contents of an inbox since the previous `take`.
#[derive(Debug)]
pub struct InboxBatch {
    pub deliveries: Vec<Delivery>,
    /// The watches that missed events after `deliveries`, each with the first such revision.
    pub missed: HashMap<Serial, i64>,
    /// The hub's position. No other record up to it affects the stream.
    pub through: Option<LogPosition>,
    /// Whether the hub has dropped all watches, because the log does not continue from the last dispatched record.
    pub is_broken: bool,
}

/// A watch that was added to the hub.
#[derive(Debug)]
pub struct AddedWatch {
    pub serial: Serial,
    /// The watch receives the records after this position.
    pub after: LogPosition,
    pub history: Weak<History>,
    /// Whether the caller has to start the follower.
    pub is_first: bool,
}

/// A stream's registration with the hub. Dropping it removes the stream's watches.
#[derive(Debug)]
pub struct Subscription {
    hub: Arc<Hub>,
    stream: Serial,
    pub wake: Arc<Notify>,
}

impl Hub {
    /// `queue_bytes` is the share of one kind of queue in the node's memory, which the three caches divide.
    pub fn new(queue_bytes: usize) -> Hub {
        Hub {
            state: Mutex::default(),
            cache_bytes: CACHE_BYTES_MAX.min(queue_bytes / 3),
            counters: Counters::default(),
        }
    }

    pub fn stats(&self) -> WatchStats {
        let state = self.state.lock();
        let missed: usize = state.inboxes.values().map(|inbox| inbox.missed.len()).sum();
        let deliveries = state.inboxes.values().flat_map(|inbox| &inbox.deliveries);
        WatchStats {
            watches: state.watches as u64,
            streams: state.inboxes.len() as u64,
            slow_watches: (self.counters.slow_watches.load(Relaxed) + missed as u64)
                .min(state.watches as u64),
            pending_events: deliveries
                .map(|delivery| delivery.watches.len() as u64)
                .sum(),
            events_sent: self.counters.events_sent.load(Relaxed),
            records_read: self.counters.records_read.load(Relaxed),
        }
    }

    pub fn subscribe(self: &Arc<Hub>) -> Subscription {
        let (mut state, inbox) = (self.state.lock(), Inbox::default());
        state.last_serial += 1;
        let (stream, wake) = (state.last_serial, inbox.wake.clone());
        state.inboxes.insert(stream, inbox);
        let hub = self.clone();
        Subscription { hub, stream, wake }
    }

    /// Puts the next record of the log into the inboxes of the streams that it affects.
    pub fn dispatch(&self, position: LogPosition, page: Page) {
        let page = Arc::new(page);
        let (keys, mut affected) = (page.keys(), Vec::new());
        let mut state = self.state.lock();
        state.position = Some(position);
        state.index.find(&keys, |watch| affected.push(watch));
        affected.sort_unstable();
        for (_, range) in &page.deletions {
            state
                .index
                .find_overlapping(range, |watch| affected.push(watch));
            affected.sort_unstable();
            affected.dedup();
        }
        for of_stream in affected.chunk_by(|one, other| one.0 == other.0) {
            state.inbox(of_stream[0].0).put(Delivery {
                revision: revision::of(position),
                page: page.clone(),
                watches: of_stream.iter().map(|(_, watch)| *watch).collect(),
            });
        }
        while let Some(stream) = state.awaiting.pop_first() {
            state.inbox(stream).wake.notify_one();
        }
    }

    /// Moves past records that cannot be dispatched. Every watch has missed them.
    pub fn skip_to(&self, position: LogPosition) {
        let mut state = self.state.lock();
        let previous = state
            .position
            .replace(position)
            .expect("there is a follower");
        for inbox in state.inboxes.values_mut() {
            for watch in inbox.watches.keys() {
                inbox
                    .missed
                    .entry(*watch)
                    .or_insert(revision::of(previous) + 1);
            }
            inbox.wake.notify_one();
        }
    }

    /// Frees the cached history that no watch has used lately.
    pub fn evict_idle(&self) {
        let history = self.state.lock().history.clone();
        if let Some(history) = history {
            history.evict_idle();
        }
    }

    /// Drops all watches and notifies their streams, because the follower has ended.
    pub fn notify_broken(&self) {
        let mut state = self.state.lock();
        (state.position, state.index, state.watches) = (None, Index::default(), 0);
        state.history = None;
        for inbox in state
            .inboxes
            .values_mut()
            .filter(|inbox| !inbox.watches.is_empty())
        {
            *inbox = Inbox {
                wake: inbox.wake.clone(),
                is_broken: true,
                ..Inbox::default()
            };
            inbox.wake.notify_one();
        }
    }

    /// Returns `true` if there are no watches. The follower then has to end.
    pub fn end_if_unused(&self) -> bool {
        let mut state = self.state.lock();
        if state.watches == 0 {
            (state.position, state.history) = (None, None);
        }
        state.position.is_none()
    }
}

impl Inbox {
    fn put(&mut self, delivery: Delivery) {
        if self.bytes > INBOX_BYTES_MAX || !self.missed.is_empty() {
            for watch in delivery.watches {
                self.missed.entry(watch).or_insert(delivery.revision);
            }
        } else {
            self.bytes += delivery.page.bytes + size_of_val(&delivery.watches[..]);
            self.deliveries.push(delivery);
        }
        self.wake.notify_one();
    }
}

impl State {
    fn inbox(&mut self, stream: Serial) -> &mut Inbox {
        self.inboxes
            .get_mut(&stream)
            .expect("an inbox exists as long as its subscription")
    }

    fn remove(&mut self, stream: Serial, watch: Serial) {
        if let Some(from) = self.inbox(stream).watches.remove(&watch) {
            self.index.remove(&from, (stream, watch));
            self.watches -= 1;
        }
    }
}

impl Subscription {
    /// Adds a watch. If there is no follower, a new one starts at `newest`. Returns `None` if the node has its maximum
    /// number of watches.
    pub fn add(&self, keys: (Bytes, Bytes), newest: LogPosition) -> Option<AddedWatch> {
        let mut state = self.hub.state.lock();
        if state.watches >= WATCHES_MAX {
            return None;
        }
        state.watches += 1;
        state.last_serial += 1;
        let serial = state.last_serial;
        state
            .inbox(self.stream)
            .watches
            .insert(serial, keys.0.clone());
        state.index.insert(keys, (self.stream, serial));
        let is_first = state.position.is_none();
        let after = *state.position.get_or_insert(newest);
        let history = state
            .history
            .get_or_insert_with(|| Arc::new(History::new(self.hub.cache_bytes)));
        Some(AddedWatch {
            history: Arc::downgrade(history),
            serial,
            after,
            is_first,
        })
    }

    pub fn remove(&self, watch: Serial) {
        self.hub.state.lock().remove(self.stream, watch);
    }

    /// Empties the inbox. With `wake_on_next`, the next record wakes the stream even if it affects none of its watches.
    pub fn take(&self, wake_on_next: bool) -> InboxBatch {
        let mut state = self.hub.state.lock();
        if wake_on_next {
            state.awaiting.insert(self.stream);
        }
        let through = state.position;
        let inbox = state.inbox(self.stream);
        inbox.bytes = 0;
        InboxBatch {
            deliveries: std::mem::take(&mut inbox.deliveries),
            missed: std::mem::take(&mut inbox.missed),
            through,
            is_broken: std::mem::take(&mut inbox.is_broken),
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut state = self.hub.state.lock();
        let watches: Vec<Serial> = state.inbox(self.stream).watches.keys().copied().collect();
        for watch in watches {
            state.remove(self.stream, watch);
        }
        state.awaiting.remove(&self.stream);
        state.inboxes.remove(&self.stream);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use understudy_etcd::Keys;

    fn at(version: u64) -> LogPosition {
        LogPosition::new(1, version)
    }

    fn watch(subscription: &Subscription, key: &'static str) -> AddedWatch {
        subscription
            .add(Keys::One(key.into()).bounds(), at(1))
            .unwrap()
    }

    fn put(hub: &Hub, version: u64, key: &'static str, bytes: usize) {
        hub.dispatch(at(version), Page::of_puts(version as i64, &[key], bytes));
    }

    #[test]
    fn record_wakes_only_the_streams_that_it_affects() {
        let hub = Arc::new(Hub::new(0));
        let (one, other) = (hub.subscribe(), hub.subscribe());
        let (of_a, of_b) = (watch(&one, "a"), watch(&other, "b"));
        assert!(of_a.is_first && !of_b.is_first);
        put(&hub, 2, "a", 1);
        assert!(one.wake.notified().now_or_never().is_some());
        assert!(other.wake.notified().now_or_never().is_none());
        assert_eq!(one.take(false).deliveries[0].watches, [of_a.serial]);
        assert_eq!(other.take(false).through, Some(at(2)));

        drop(one);
        put(&hub, 3, "a", 1);
        assert!(!hub.end_if_unused());
        other.remove(of_b.serial);
        assert!(hub.end_if_unused() && watch(&other, "b").is_first);
    }

    #[test]
    fn full_inbox_keeps_only_the_revision_that_each_affected_watch_missed() {
        let hub = Arc::new(Hub::new(0));
        let slow = hub.subscribe();
        let busy = watch(&slow, "a").serial;
        watch(&slow, "quiet");
        for version in 2..10 {
            put(&hub, version, "a", INBOX_BYTES_MAX / 2);
        }
        assert_eq!(hub.stats().slow_watches, 1);
        let taken = slow.take(false);
        assert_eq!((taken.deliveries.len(), taken.through), (2, Some(at(9))));
        assert_eq!(taken.missed, HashMap::from([(busy, 4)]));
        put(&hub, 10, "a", 2 * INBOX_BYTES_MAX);
        let taken = slow.take(false);
        assert_eq!((taken.deliveries.len(), taken.missed.len()), (1, 0));
    }

    #[test]
    fn no_delivery_overtakes_skipped_records() {
        let hub = Arc::new(Hub::new(0));
        let stream = hub.subscribe();
        let serial = watch(&stream, "a").serial;
        put(&hub, 2, "a", 1);
        hub.skip_to(at(7));
        put(&hub, 8, "a", 1);
        let taken = stream.take(false);
        assert_eq!((taken.deliveries.len(), taken.is_broken), (1, false));
        assert_eq!(taken.missed, HashMap::from([(serial, 3)]));
    }

    #[test]
    fn revision_takes_one_entry_per_watch_however_many_keys_match() {
        let hub = Arc::new(Hub::new(0));
        let stream = hub.subscribe();
        for _ in 0..1_000 {
            stream.add(("k".into(), "l".into()), at(1)).unwrap();
        }
        let keys: Vec<String> = (0..10_000).map(|number| format!("k{number}")).collect();
        hub.dispatch(at(2), Page::of_puts(2, &keys, 0));
        assert_eq!(stream.take(false).deliveries[0].watches.len(), 1_000);
    }
}
