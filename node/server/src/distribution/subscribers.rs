//! The subscribers of one namespace on this server, connected directly or through a relay (a caching proxy), with their
//! log positions.
//!
//! Each direct connection has a *membership* number. A subscriber is *present* if it takes part in consent, which means
//! that updates may wait for it to accept them. A *departure* is a subscriber's notice that it has left for good,
//! unlike a mere disconnect.

use super::{begin, progress_delta};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use understudy_proto::SubscriberId;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::SUBSCRIBERS_MAX;
use understudy_proto::scope::Scope;
use understudy_proto::v1::list_subscribers_response::Subscriber;
use understudy_proto::v1::subscribe_request::Others;
use understudy_proto::v1::tell_request::Join;

/// The shortest silence after which a subscriber is no longer present, even if its own timeout `keep_ms` is shorter.
/// Subscribers report at least this often.
const REPORT_EVERY: Duration = Duration::from_secs(10);
/// The time for which an unacknowledged departure is repeated. After that, the subscriber's silence has the same
/// effect.
const DEPARTURE_TTL: Duration = Duration::from_secs(60);
/// The default limit on the number of listed subscribers.
const LISTED_DEFAULT: usize = 1_000;

#[derive(Debug, Default)]
pub struct Subscribers {
    /// The direct subscribers, by membership number.
    direct: BTreeMap<u64, Direct>,
    last_number: u64,
    /// The number of subscribers, including those behind relays.
    count: usize,
    /// Counts changes of the listing, except for changes of the silence times.
    changes: u64,
    /// The departures that the primary has not acknowledged, with their expiry times.
    departures: BTreeMap<SubscriberId, (Departure, Instant)>,
}

/// A directly connected subscriber.
#[derive(Debug)]
struct Direct {
    subscriber: Subscriber,
    last_heard: Instant,
    present: Option<Present>,
    /// Whether the subscriber has left for good. Its stream stays open for a moment longer.
    has_left: bool,
    /// The scope, if the subscriber is a relay.
    relay: Option<Arc<Scope>>,
    /// The subscribers connected to this one, if it is a relay.
    relayed: BTreeMap<SubscriberId, Relayed>,
}

#[derive(Debug)]
struct Relayed {
    subscriber: Subscriber,
    present: Option<Present>,
}

/// A subscriber that takes part in consent.
#[derive(Clone, Debug)]
pub struct Present {
    pub id: SubscriberId,
    /// The subscriber's join message. The same `Arc` is kept while its contents are unchanged.
    pub join: Arc<Join>,
    /// The scope of the relay that represents the subscriber.
    pub relay: Option<Arc<Scope>>,
}

/// A subscriber that has left for good.
#[derive(Clone, Debug)]
pub struct Departure {
    pub id: SubscriberId,
    /// The scope of the relay that reported the departure.
    pub relay: Option<Arc<Scope>>,
}

/// The subscribers removed from a membership. Those that have left for good come with their last listing.
pub type Removed = Vec<(SubscriberId, Option<Subscriber>)>;

impl Present {
    fn new(
        id: SubscriberId,
        subscriber: &Subscriber,
        relay: Option<&Arc<Scope>>,
    ) -> Option<Present> {
        (subscriber.keep_ms > 0 && !subscriber.relay).then(|| Present {
            id,
            join: Arc::new(Join {
                subscriber_id: subscriber.subscriber_id.clone(),
                name: subscriber.name.clone(),
                scope: subscriber.scope.clone(),
                keep_ms: subscriber.keep_ms,
            }),
            relay: relay.cloned(),
        })
    }
}

fn at_capacity() -> Failure {
    let why = format!("this server is at its limit of {SUBSCRIBERS_MAX} subscribers; try another");
    Failure::no(Reason::Overloaded, why)
}

fn id_of(field: &str, bytes: &[u8]) -> Result<SubscriberId, Failure> {
    SubscriberId::from_slice(bytes).ok_or_else(|| Failure::field(field, "16 bytes"))
}

impl Subscribers {
    /// Adds a subscriber, and returns its membership number and its id.
    pub fn add(&mut self, subscriber: Subscriber) -> Result<(u64, SubscriberId), Failure> {
        let id = id_of("subscriber_id", &subscriber.subscriber_id)?;
        if self.count >= SUBSCRIBERS_MAX {
            return Err(at_capacity());
        }
        let relay = match subscriber.relay {
            true => Some(Arc::new(Scope::new(subscriber.scope.iter().cloned())?)),
            false => None,
        };
        self.count += 1;
        self.changes += 1;
        self.last_number += 1;
        let listed = Direct {
            present: Present::new(id, &subscriber, None),
            subscriber,
            last_heard: Instant::now(),
            has_left: false,
            relay,
            relayed: BTreeMap::new(),
        };
        self.direct.insert(self.last_number, listed);
        Ok((self.last_number, id))
    }

    /// Whether there are no subscribers, and no departures remain to be reported.
    pub fn is_empty(&self) -> bool {
        let now = Instant::now();
        self.direct.is_empty() && !self.departures.values().any(|(_, until)| *until > now)
    }

    pub fn remove(&mut self, membership: u64) -> Removed {
        let Some(listed) = self.direct.remove(&membership) else {
            return Vec::new();
        };
        self.count -= 1 + listed.relayed.len();
        self.changes += 1;
        let own = SubscriberId::from_slice(&listed.subscriber.subscriber_id);
        let own = own.map(|id| (id, listed.has_left.then_some(listed.subscriber)));
        let others = listed.relayed.into_keys().map(|id| (id, None));
        others.chain(own).collect()
    }

    pub fn update(&mut self, membership: u64, change: impl FnOnce(&mut Subscriber)) {
        let Some(Direct { subscriber, .. }) = self.direct.get_mut(&membership) else {
            return;
        };
        let (before, rejected) = (
            progress_delta::position_of(subscriber),
            subscriber.rejected.clone(),
        );
        change(subscriber);
        let changed =
            progress_delta::position_of(subscriber) != before || subscriber.rejected != rejected;
        self.changes += u64::from(changed);
    }

    /// Returns a counter that changes whenever the listing does.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Records that the subscriber has reported.
    pub fn mark_active(&mut self, membership: u64) {
        if let Some(listed) = self.direct.get_mut(&membership) {
            listed.last_heard = Instant::now();
        }
    }

    /// Returns the scope of the relay with this membership, if subscriber `id` is connected to that relay.
    pub fn relay_of(&self, membership: u64, id: SubscriberId) -> Option<Arc<Scope>> {
        let listed = self.direct.get(&membership)?;
        let relay = listed.relay.as_ref()?;
        listed.relayed.contains_key(&id).then(|| relay.clone())
    }

    /// Records a departure, and returns the subscriber's last listing. Returns `None` if it took no part in consent.
    pub fn leave(&mut self, membership: u64) -> Option<Subscriber> {
        let listed = self.direct.get_mut(&membership)?;
        listed.has_left = true;
        self.changes += 1;
        let (present, subscriber) = (listed.present.take()?, listed.subscriber.clone());
        self.record_departure(present.id, None);
        Some(subscriber)
    }

    fn record_departure(&mut self, id: SubscriberId, relay: Option<Arc<Scope>>) {
        if self.departures.len() < SUBSCRIBERS_MAX {
            let until = Instant::now() + DEPARTURE_TTL;
            self.departures.insert(id, (Departure { id, relay }, until));
        }
    }

    /// Returns the unacknowledged departures of subscribers that have not reconnected.
    pub fn departures(&mut self) -> Vec<Departure> {
        if self.departures.is_empty() {
            return Vec::new();
        }
        let now = Instant::now();
        let connected = self.all_present().map(|(_, present)| present.id);
        let connected: BTreeSet<SubscriberId> = connected.collect();
        self.departures
            .retain(|id, (_, until)| *until > now && !connected.contains(id));
        self.departures
            .values()
            .map(|(left, _)| left.clone())
            .collect()
    }

    /// Removes a departure that the primary has acknowledged.
    pub fn ack_departure(&mut self, id: SubscriberId) {
        self.departures.remove(&id);
    }

    /// Applies a relay's report of the subscribers that are connected to it.
    pub fn on_others(&mut self, membership: u64, others: Others) -> Result<Removed, Failure> {
        let listed = self.direct.get_mut(&membership);
        let Some((listed, relay)) = listed.and_then(|it| {
            let relay = it.relay.clone()?;
            Some((it, relay))
        }) else {
            return Ok(Vec::new());
        };
        self.changes += 1;
        let known = listed.relayed.values_mut();
        progress_delta::apply(known.map(|other| &mut other.subscriber), &others.moves);
        for other in others.changed {
            begin::check_listed(&other)?;
            let id = id_of("others.subscriber_id", &other.subscriber_id)?;
            if !relay.covers(&Scope::new(other.scope.iter().cloned())?) {
                let why = "a relay can speak only for subscribers whose scope is within its own";
                return Err(Failure::field("others.scope", why));
            }
            let relay_id = match other.relay_id.is_empty() {
                true => listed.subscriber.subscriber_id.clone(),
                false => other.relay_id.clone(),
            };
            let subscriber = Subscriber {
                node: listed.subscriber.node,
                relay_id,
                ..other
            };
            let present = Present::new(id, &subscriber, Some(&relay));
            match listed.relayed.get_mut(&id) {
                Some(known) => {
                    let join_of = |present: &Option<Present>| {
                        present.as_ref().map(|present| present.join.clone())
                    };
                    if join_of(&known.present) != join_of(&present) {
                        known.present = present;
                    }
                    known.subscriber = subscriber;
                }
                None if self.count >= SUBSCRIBERS_MAX => return Err(at_capacity()),
                None => {
                    self.count += 1;
                    let other = Relayed {
                        subscriber,
                        present,
                    };
                    listed.relayed.insert(id, other);
                }
            }
        }
        let ids = |ids: &[Bytes]| {
            let ids = ids.iter().map(|id| id_of("others.gone", id));
            ids.collect::<Result<Vec<SubscriberId>, Failure>>()
        };
        let (disconnected, left) = (ids(&others.gone)?, ids(&others.left)?);
        let mut removed = Removed::new();
        for (index, id) in disconnected.iter().chain(&left).enumerate() {
            let other = listed.relayed.remove(id);
            self.count -= usize::from(other.is_some());
            let other = other.filter(|_| index >= disconnected.len());
            removed.push((*id, other.map(|other| other.subscriber)));
        }
        // Departures of unknown subscribers count too: they may have left while the relay had no upstream server.
        for id in left {
            self.record_departure(id, Some(relay.clone()));
        }
        Ok(removed)
    }

    fn all_present(&self) -> impl Iterator<Item = (Instant, &Present)> {
        self.direct.values().flat_map(|listed| {
            let others = listed.relayed.values().map(|other| &other.present);
            let all = others.chain([&listed.present]).flatten();
            all.map(|present| (listed.last_heard, present))
        })
    }

    /// Returns the subscribers that take part in consent and have reported recently.
    pub fn present(&self) -> Vec<Present> {
        let recent = self.all_present().filter(|(last_heard, present)| {
            let keep = Duration::from_millis(present.join.keep_ms.into());
            last_heard.elapsed() < keep.max(REPORT_EVERY)
        });
        recent.map(|(_, present)| present.clone()).collect()
    }

    pub fn list(&self) -> Vec<Subscriber> {
        let mut entries = Vec::with_capacity(self.count);
        for listed in self.direct.values().filter(|listed| !listed.has_left) {
            let silent_ms = listed.last_heard.elapsed().as_millis() as u64;
            entries.push(Subscriber {
                silent_ms,
                ..listed.subscriber.clone()
            });
            let others = listed.relayed.values().map(|other| Subscriber {
                silent_ms: silent_ms + other.subscriber.silent_ms,
                ..other.subscriber.clone()
            });
            entries.extend(others);
        }
        entries
    }
}

/// Sorts a list of subscribers by name, and truncates it to a request's `limit`, where 0 means the default.
pub fn keep_first_by_name(subscribers: &mut Vec<Subscriber>, limit: u32) {
    subscribers.sort_by(|a, b| (&a.name, &a.subscriber_id).cmp(&(&b.name, &b.subscriber_id)));
    subscribers.truncate(match limit as usize {
        0 => LISTED_DEFAULT,
        limit => limit.min(SUBSCRIBERS_MAX),
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subscriber(id: u8, scope: &'static str, keep_ms: u32) -> Subscriber {
        Subscriber {
            subscriber_id: vec![id; 16].into(),
            scope: vec![scope.into()],
            keep_ms,
            ..Subscriber::default()
        }
    }

    fn others(changed: Vec<Subscriber>, left: &[u8]) -> Others {
        Others {
            changed,
            left: left.iter().map(|id| vec![*id; 16].into()).collect(),
            ..Others::default()
        }
    }

    /// Returns a set with one relay whose scope is `a/`.
    fn with_relay() -> (Subscribers, u64, SubscriberId) {
        let mut subscribers = Subscribers::default();
        let relay = Subscriber {
            relay: true,
            ..subscriber(1, "a/", 60_000)
        };
        let (membership, own) = subscribers.add(relay).unwrap();
        (subscribers, membership, own)
    }

    fn left(subscribers: &mut Subscribers) -> Vec<SubscriberId> {
        subscribers
            .departures()
            .iter()
            .map(|left| left.id)
            .collect()
    }

    #[test]
    fn a_relay_represents_subscribers_in_its_scope_until_it_is_removed() {
        let (mut subscribers, membership, own) = with_relay();
        for (wrong, field) in [
            (subscriber(2, "b/", 60_000), "others.scope"),
            (subscriber(2, "a/", 999), "keep_ms"),
        ] {
            let refused = subscribers.on_others(membership, others(vec![wrong], &[]));
            assert_eq!(refused.unwrap_err().metadata["field"], field);
        }
        let three = [(2, 60_000), (3, 0), (4, 60_000)];
        let three = three.map(|(id, keep_ms)| subscriber(id, "a/b", keep_ms));
        let report = others(three.to_vec(), &[]);
        subscribers.on_others(membership, report.clone()).unwrap();
        let before = subscribers.present();
        assert_eq!(
            before.len(),
            2,
            "neither the relay nor the silent subscriber"
        );
        assert_eq!(
            subscribers.relay_of(membership, before[0].id),
            before[0].relay
        );
        assert!(before[0].relay.is_some() && subscribers.relay_of(membership, own).is_none());
        // A repeated report keeps the join messages, so that no subscriber has to join again.
        subscribers.on_others(membership, report).unwrap();
        let again = subscribers.present();
        assert!(Arc::ptr_eq(&before[0].join, &again[0].join));
        assert!(subscribers.list()[1].relay_id == own.to_bytes()[..]);
        let gone = subscribers.on_others(membership, others(Vec::new(), &[2]));
        let gone = gone.unwrap().remove(0);
        assert!(gone.0 == before[0].id && gone.1.unwrap().scope == ["a/b"]);
        assert_eq!(left(&mut subscribers), [before[0].id]);
        assert_eq!((subscribers.list().len(), subscribers.count), (3, 3));
        assert_eq!(subscribers.remove(membership).len(), 3);
        assert_eq!((subscribers.list().len(), subscribers.count), (0, 0));
    }

    #[test]
    fn a_departure_is_reported_until_acked_or_the_subscriber_returns() {
        let mut subscribers = Subscribers::default();
        let web = || subscriber(7, "a/", 60_000);
        let (membership, id) = subscribers.add(web()).unwrap();
        assert_eq!(subscribers.leave(membership), Some(web()));
        assert_eq!(subscribers.leave(membership), None);
        assert_eq!(
            (left(&mut subscribers), subscribers.list()),
            (vec![id], vec![])
        );
        assert_eq!(subscribers.remove(membership), [(id, Some(web()))]);
        assert!(!subscribers.is_empty() && left(&mut subscribers) == [id]);
        subscribers.ack_departure(id);
        assert!(subscribers.is_empty());

        // The subscriber restarts before its old stream ends.
        let (old, _) = subscribers.add(web()).unwrap();
        subscribers.leave(old);
        let (new, _) = subscribers.add(web()).unwrap();
        assert_eq!(left(&mut subscribers), []);
        assert_eq!(
            (subscribers.list().len(), subscribers.present().len()),
            (1, 1)
        );
        subscribers.remove(old);
        assert_eq!(subscribers.remove(new), [(id, None)]);
        assert!(subscribers.is_empty());
    }

    #[test]
    fn a_relay_may_report_the_departure_of_an_unknown_subscriber() {
        let (mut subscribers, membership, _) = with_relay();
        subscribers
            .on_others(membership, others(Vec::new(), &[9]))
            .unwrap();
        let left = subscribers.departures();
        assert!(left.len() == 1 && left[0].relay.is_some());
        assert_eq!(subscribers.count, 1);
    }
}
