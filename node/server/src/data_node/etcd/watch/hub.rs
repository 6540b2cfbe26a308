//! The hub between a node's log follower and its watch streams: an index of all watches by key, and an inbox for each
//! stream.
//!
//! No operation of the hub waits. Every matching record after the position that `add` returns is either in the inbox,
//! or in the range that `take` reports as missed.

use super::changes::Changes;
use super::index::Index;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::Notify;
use understudy_proto::LogPosition;

/// The maximum number of watches per node.
const WATCHES_MAX: usize = 200_000;
/// The maximum size of the records in one inbox. A single record may be larger.
const INBOX_BYTES_MAX: usize = 1024 * 1024;
/// The accounted overhead of a record, and of each match between an event and a watch.
const RECORD_BYTES: usize = 256;
const MATCH_BYTES: usize = size_of::<(Serial, usize)>();

/// The internal id of a watch or stream. Unlike the ids that clients see, a serial is never reused.
pub type Serial = u64;

#[derive(Debug, Default)]
pub struct Hub(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The position up to which records were dispatched. `None` exactly while there is no follower, and then there are
    /// no watches.
    position: Option<LogPosition>,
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
    /// The position before the first record that arrived since the last `take`.
    since: Option<LogPosition>,
    /// Whether the inbox has overflowed. It then stays empty until the next `take`.
    overflowed: bool,
    fault: Option<Fault>,
}

/// A record for one stream, with the (watch, event index) pairs that match.
#[derive(Debug)]
pub struct Delivery {
    pub changes: Arc<Changes>,
    pub matches: Vec<(Serial, usize)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    NoPrimary,
    /// The log does not continue from the last dispatched record. The hub has dropped all watches.
    Broken,
}

/// The contents of an inbox since the previous `take`.
#[derive(Debug)]
pub struct InboxBatch {
    pub deliveries: Vec<Delivery>,
    /// If set, the records after this position, up to `through`, were dropped from the inbox.
    pub missed_after: Option<LogPosition>,
    /// The hub's position. No other record up to it affects the stream.
    pub through: Option<LogPosition>,
    pub fault: Option<Fault>,
}

/// A watch that was added to the hub.
#[derive(Debug)]
pub struct AddedWatch {
    pub serial: Serial,
    /// The watch receives the records after this position.
    pub after: LogPosition,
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
    pub fn subscribe(self: &Arc<Hub>) -> Subscription {
        let (mut state, inbox) = (self.0.lock(), Inbox::default());
        state.last_serial += 1;
        let (stream, wake) = (state.last_serial, inbox.wake.clone());
        state.inboxes.insert(stream, inbox);
        let hub = self.clone();
        Subscription { hub, stream, wake }
    }

    /// Puts the next record of the log into the inboxes of the streams that it affects.
    pub fn dispatch(&self, changes: Changes) {
        let changes = Arc::new(changes);
        let mut state = self.0.lock();
        let State {
            position: at,
            index,
            inboxes,
            ..
        } = &mut *state;
        let previous = at.replace(changes.position).expect("there is a follower");
        let mut affected: HashMap<Serial, Vec<(Serial, usize)>> = HashMap::new();
        for (event, (key, _)) in changes.events.iter().enumerate() {
            index.find(key, |(stream, watch)| {
                if !inboxes[&stream].overflowed {
                    affected.entry(stream).or_default().push((watch, event));
                }
            });
        }
        for (stream, matches) in affected {
            let inbox = inboxes
                .get_mut(&stream)
                .expect("a stream with watches has an inbox");
            let changes = changes.clone();
            inbox.put(Delivery { changes, matches }, previous);
        }
    }

    pub fn notify_no_primary(&self) {
        let mut state = self.0.lock();
        for inbox in state
            .inboxes
            .values_mut()
            .filter(|inbox| !inbox.watches.is_empty())
        {
            inbox.fault.get_or_insert(Fault::NoPrimary);
            inbox.wake.notify_one();
        }
    }

    /// Drops all watches and notifies their streams, because the follower has ended.
    pub fn notify_broken(&self) {
        let mut state = self.0.lock();
        (state.position, state.index, state.watches) = (None, Index::default(), 0);
        for inbox in state
            .inboxes
            .values_mut()
            .filter(|inbox| !inbox.watches.is_empty())
        {
            *inbox = Inbox {
                wake: inbox.wake.clone(),
                fault: Some(Fault::Broken),
                ..Inbox::default()
            };
            inbox.wake.notify_one();
        }
    }

    /// Returns `true` if there are no watches. The follower then has to end.
    pub fn end_if_unused(&self) -> bool {
        let mut state = self.0.lock();
        if state.watches == 0 {
            state.position = None;
        }
        state.position.is_none()
    }
}

impl Inbox {
    fn put(&mut self, delivery: Delivery, previous: LogPosition) {
        self.since.get_or_insert(previous);
        self.bytes += RECORD_BYTES + delivery.changes.bytes + delivery.matches.len() * MATCH_BYTES;
        if self.bytes > INBOX_BYTES_MAX && !self.deliveries.is_empty() {
            (self.deliveries, self.overflowed) = (Vec::new(), true);
        } else {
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
        let mut state = self.hub.0.lock();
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
        Some(AddedWatch {
            serial,
            after,
            is_first,
        })
    }

    pub fn remove(&self, watch: Serial) {
        self.hub.0.lock().remove(self.stream, watch);
    }

    /// Empties the inbox. After an overflow, the inbox receives records again from now on.
    pub fn take(&self) -> InboxBatch {
        let mut state = self.hub.0.lock();
        let through = state.position;
        let inbox = state.inbox(self.stream);
        let was_behind = std::mem::take(&mut inbox.overflowed);
        inbox.bytes = 0;
        InboxBatch {
            deliveries: std::mem::take(&mut inbox.deliveries),
            missed_after: inbox.since.take().filter(|_| was_behind),
            through,
            fault: inbox.fault.take(),
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut state = self.hub.0.lock();
        let watches: Vec<Serial> = state.inbox(self.stream).watches.keys().copied().collect();
        for watch in watches {
            state.remove(self.stream, watch);
        }
        state.inboxes.remove(&self.stream);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use understudy_etcd::Keys;
    use understudy_etcd::messages::mvccpb::Event;

    fn at(version: u64) -> LogPosition {
        LogPosition::new(1, version)
    }

    fn watch(subscription: &Subscription, key: &'static str) -> AddedWatch {
        subscription
            .add(Keys::One(key.into()).bounds(), at(1))
            .unwrap()
    }

    fn put(hub: &Hub, version: u64, key: &'static str, bytes: usize) {
        let (at, events) = (at(version), vec![(key.into(), Event::default())]);
        hub.dispatch(Changes {
            position: at,
            events,
            bytes,
        });
    }

    #[test]
    fn record_wakes_only_the_streams_that_it_affects() {
        let hub = Arc::new(Hub::default());
        let (one, other) = (hub.subscribe(), hub.subscribe());
        let (of_a, of_b) = (watch(&one, "a"), watch(&other, "b"));
        assert!(of_a.is_first && !of_b.is_first);
        put(&hub, 2, "a", 1);
        assert!(one.wake.notified().now_or_never().is_some());
        assert!(other.wake.notified().now_or_never().is_none());
        assert_eq!(one.take().deliveries[0].matches, [(of_a.serial, 0)]);
        assert_eq!(other.take().through, Some(at(2)));

        drop(one);
        put(&hub, 3, "a", 1);
        assert!(!hub.end_if_unused());
        other.remove(of_b.serial);
        assert!(hub.end_if_unused() && watch(&other, "b").is_first);
    }

    #[test]
    fn overflowed_inbox_keeps_only_the_position_to_resume_from() {
        let hub = Arc::new(Hub::default());
        let slow = hub.subscribe();
        watch(&slow, "a");
        put(&hub, 2, "b", 1);
        for version in 3..10 {
            put(&hub, version, "a", INBOX_BYTES_MAX / 2);
        }
        let taken = slow.take();
        assert!(taken.deliveries.is_empty());
        assert_eq!(
            (taken.missed_after, taken.through),
            (Some(at(2)), Some(at(9)))
        );
        put(&hub, 10, "a", 2 * INBOX_BYTES_MAX);
        let taken = slow.take();
        assert_eq!((taken.deliveries.len(), taken.missed_after), (1, None));
    }
}
