//! Where a node's follower of the log meets its streams: all watches by their keys, and an inbox for each stream.
//!
//! Nobody waits here. Each record after the position that `add` gives is in the inbox, or within what `take` says was missed.

use super::changes::Changes;
use super::index::Index;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::Notify;
use understudy_proto::LogPosition;

/// Watches of one node.
const WATCHES_MAX: usize = 200_000;
/// Of the records that wait for one stream. A single one may be larger.
const INBOX_BYTES_MAX: usize = 1024 * 1024;
/// What a record counts for beside its events, and each watch that an event concerns.
const RECORD_BYTES: usize = 256;
const MATCH_BYTES: usize = size_of::<(Serial, usize)>();

/// Names a watch or a stream. Unlike the ids that clients see, none is used twice.
pub type Serial = u64;

#[derive(Debug, Default)]
pub struct Hub(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Everything up to here was handed out. `None` exactly while there is no follower; then there are no watches.
    at: Option<LogPosition>,
    /// Stream and watch.
    index: Index<(Serial, Serial)>,
    watches: usize,
    inboxes: HashMap<Serial, Inbox>,
    last: Serial,
}

#[derive(Debug, Default)]
struct Inbox {
    wake: Arc<Notify>,
    /// The first key of each, by which the index finds it.
    watches: HashMap<Serial, Bytes>,
    waiting: Vec<Delivery>,
    bytes: usize,
    /// The position before the first record that came since the last `take`.
    since: Option<LogPosition>,
    /// It was full: nothing is in it, and nothing is put in.
    is_behind: bool,
    trouble: Option<Trouble>,
}

/// A record, and which watch of the stream each of which events concerns.
#[derive(Debug)]
pub struct Delivery {
    pub changes: Arc<Changes>,
    pub matches: Vec<(Serial, usize)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Trouble {
    NoPrimary,
    /// The log does not go on from what was told. The hub has forgotten all watches.
    Broken,
}

/// What came for a stream since it looked last.
#[derive(Debug)]
pub struct Taken {
    pub deliveries: Vec<Delivery>,
    /// The records after this one did not fit, up to `through`.
    pub missed_after: Option<LogPosition>,
    /// Nothing else up to here concerns the stream.
    pub through: Option<LogPosition>,
    pub trouble: Option<Trouble>,
}

/// A watch that the hub took.
#[derive(Debug)]
pub struct Added {
    pub serial: Serial,
    /// It gets what comes after this.
    pub after: LogPosition,
    /// The caller has to start the follower.
    pub is_first: bool,
}

/// A stream's place at the hub. Its watches end with it.
#[derive(Debug)]
pub struct Seat {
    hub: Arc<Hub>,
    stream: Serial,
    pub wake: Arc<Notify>,
}

impl Hub {
    pub fn seat(self: &Arc<Hub>) -> Seat {
        let (mut state, inbox) = (self.0.lock(), Inbox::default());
        state.last += 1;
        let (stream, wake) = (state.last, inbox.wake.clone());
        state.inboxes.insert(stream, inbox);
        let hub = self.clone();
        Seat { hub, stream, wake }
    }

    /// The next record of the log.
    pub fn hand_out(&self, changes: Changes) {
        let changes = Arc::new(changes);
        let mut state = self.0.lock();
        let State {
            at, index, inboxes, ..
        } = &mut *state;
        let before = at.replace(changes.at).expect("there is a follower");
        let mut concerned: HashMap<Serial, Vec<(Serial, usize)>> = HashMap::new();
        for (event, (key, _)) in changes.events.iter().enumerate() {
            index.find(key, |(stream, watch)| {
                if !inboxes[&stream].is_behind {
                    concerned.entry(stream).or_default().push((watch, event));
                }
            });
        }
        for (stream, matches) in concerned {
            let inbox = inboxes.get_mut(&stream).expect("it has watches");
            let changes = changes.clone();
            inbox.put(Delivery { changes, matches }, before);
        }
    }

    pub fn tell_no_primary(&self) {
        let mut state = self.0.lock();
        for inbox in state
            .inboxes
            .values_mut()
            .filter(|inbox| !inbox.watches.is_empty())
        {
            inbox.trouble.get_or_insert(Trouble::NoPrimary);
            inbox.wake.notify_one();
        }
    }

    /// The follower ends, and all watches with it.
    pub fn tell_broken(&self) {
        let mut state = self.0.lock();
        (state.at, state.index, state.watches) = (None, Index::default(), 0);
        for inbox in state
            .inboxes
            .values_mut()
            .filter(|inbox| !inbox.watches.is_empty())
        {
            *inbox = Inbox {
                wake: inbox.wake.clone(),
                trouble: Some(Trouble::Broken),
                ..Inbox::default()
            };
            inbox.wake.notify_one();
        }
    }

    /// True: nobody watches, and the follower has to end.
    pub fn end_if_unused(&self) -> bool {
        let mut state = self.0.lock();
        if state.watches == 0 {
            state.at = None;
        }
        state.at.is_none()
    }
}

impl Inbox {
    fn put(&mut self, delivery: Delivery, before: LogPosition) {
        self.since.get_or_insert(before);
        self.bytes += RECORD_BYTES + delivery.changes.bytes + delivery.matches.len() * MATCH_BYTES;
        if self.bytes > INBOX_BYTES_MAX && !self.waiting.is_empty() {
            (self.waiting, self.is_behind) = (Vec::new(), true);
        } else {
            self.waiting.push(delivery);
        }
        self.wake.notify_one();
    }
}

impl State {
    fn inbox(&mut self, stream: Serial) -> &mut Inbox {
        self.inboxes
            .get_mut(&stream)
            .expect("it is there as long as its seat")
    }

    fn remove(&mut self, stream: Serial, watch: Serial) {
        if let Some(from) = self.inbox(stream).watches.remove(&watch) {
            self.index.remove(&from, (stream, watch));
            self.watches -= 1;
        }
    }
}

impl Seat {
    /// `newest`: where a follower begins if there is none. `None`: the node has as many watches as it may.
    pub fn add(&self, keys: (Bytes, Bytes), newest: LogPosition) -> Option<Added> {
        let mut state = self.hub.0.lock();
        if state.watches >= WATCHES_MAX {
            return None;
        }
        state.watches += 1;
        state.last += 1;
        let serial = state.last;
        state
            .inbox(self.stream)
            .watches
            .insert(serial, keys.0.clone());
        state.index.insert(keys, (self.stream, serial));
        let is_first = state.at.is_none();
        let after = *state.at.get_or_insert(newest);
        Some(Added {
            serial,
            after,
            is_first,
        })
    }

    pub fn remove(&self, watch: Serial) {
        self.hub.0.lock().remove(self.stream, watch);
    }

    /// A stream that was behind gets records again from here on.
    pub fn take(&self) -> Taken {
        let mut state = self.hub.0.lock();
        let through = state.at;
        let inbox = state.inbox(self.stream);
        let was_behind = std::mem::take(&mut inbox.is_behind);
        inbox.bytes = 0;
        Taken {
            deliveries: std::mem::take(&mut inbox.waiting),
            missed_after: inbox.since.take().filter(|_| was_behind),
            through,
            trouble: inbox.trouble.take(),
        }
    }
}

impl Drop for Seat {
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

    fn watch(seat: &Seat, key: &'static str) -> Added {
        seat.add(Keys::One(key.into()).bounds(), at(1)).unwrap()
    }

    fn put(hub: &Hub, version: u64, key: &'static str, bytes: usize) {
        let (at, events) = (at(version), vec![(key.into(), Event::default())]);
        hub.hand_out(Changes { at, events, bytes });
    }

    #[test]
    fn a_record_wakes_only_the_streams_that_it_concerns() {
        let hub = Arc::new(Hub::default());
        let (one, other) = (hub.seat(), hub.seat());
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
    fn nothing_is_kept_for_a_stream_that_does_not_read_but_where_it_has_to_go_on() {
        let hub = Arc::new(Hub::default());
        let slow = hub.seat();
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
