//! The simulated distribution. In a third of the worlds, a third namespace with one shard has subscribers, and
//! publishers whose updates need the subscribers' consent.
//!
//! A subscriber runs the real client's state machine. Its disk, application and polling are modelled here, and the
//! node's side is in `node/follow.rs`. Subscribers crash, are partitioned, change their scope (their key prefixes), and
//! have applications that reject some values. An *open update* is one that still waits for consent.

mod faults;
mod mutants;
mod publisher;
mod relay;
mod stream;
mod subscriber;

pub use faults::faults;

use super::env::Env;
use super::event::{Event, Packet};
use super::network::Endpoint;
use crate::rng::SeededRng;
use bytes::Bytes;
use publisher::Publisher;
use relay::Relay;
use subscriber::Subscriber;
use understudy_client::subscriber::machine::{Breach, State};
use understudy_client::subscriber::relay::Versioned;
use understudy_proto::scope::Scope;
use understudy_proto::{LogPosition, NamespaceId, ShardId};
use understudy_protocol::object::Value;
use understudy_protocol::tables::{Command, NamespaceSettings, ReplicationMode};

/// An object as subscribers and relays have it.
#[derive(Clone, Debug)]
pub struct Values {
    /// The record that wrote the object last. For an open update, the record that opened it.
    pub written_at: LogPosition,
    pub components: Vec<(Bytes, Value)>,
}

impl Versioned for Values {
    fn written_at(&self) -> LogPosition {
        self.written_at
    }

    fn size_bytes(&self) -> u64 {
        let sizes = self.components.iter().map(|(_, value)| value.size() as u64);
        sizes.sum()
    }
}

const SUBSCRIBERS: usize = 5;
const PUBLISHERS: usize = 2;
/// The number of relays in half of the worlds with a distribution. The other half has none.
const RELAYS: usize = 3;
/// The distribution's namespace, which is created third.
const NAMESPACE: NamespaceId = NamespaceId(3);

#[derive(Debug)]
pub struct Distribution {
    pub shard: ShardId,
    subscribers: Vec<Subscriber>,
    publishers: Vec<Publisher>,
    relays: Vec<Relay>,
}

/// An event for a subscriber, relay or publisher.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DistributionEvent {
    /// The subscriber's periodic tick.
    Tick {
        subscriber: usize,
        run: u64,
    },
    /// The subscriber's disk write has completed.
    Persisted {
        subscriber: usize,
        run: u64,
    },
    Start {
        subscriber: usize,
    },
    /// The relay polls its upstream server.
    RelayTick {
        relay: usize,
    },
    Publish {
        publisher: usize,
    },
    /// The publisher's call has timed out.
    TimedOut {
        publisher: usize,
        call: u64,
    },
    /// The publisher resends its request.
    Retry {
        publisher: usize,
        call: u64,
    },
}

/// The way in which updates reach the subscribers.
#[derive(Clone, Copy, Debug)]
pub enum Topology {
    Direct,
    /// Through a chain of relays.
    Relayed,
}

/// Returns the operator's command that creates the namespace.
pub fn command(replicas: usize, min_in_sync: u32) -> Command {
    Command::CreateNamespace {
        name: "config".to_string(),
        shards: 1,
        settings: NamespaceSettings {
            copies: replicas as u32,
            mode: ReplicationMode::InSync,
            min_in_sync,
            ..NamespaceSettings::default()
        },
    }
}

impl Distribution {
    pub fn new(seed: u64, shard: ShardId, nodes: usize, topology: Topology) -> Distribution {
        let relays = match topology {
            Topology::Relayed => RELAYS,
            Topology::Direct => 0,
        };
        let subscribers =
            (0..SUBSCRIBERS).map(|number| Subscriber::new(seed, number, shard, nodes, relays));
        let publishers =
            (0..PUBLISHERS).map(|number| Publisher::new(seed, number, shard, nodes, relays > 0));
        Distribution {
            shard,
            subscribers: subscribers.collect(),
            publishers: publishers.collect(),
            relays: (0..relays)
                .map(|number| Relay::new(seed, number, shard, nodes))
                .collect(),
        }
    }

    pub fn start(&self, at_us: u64, env: &mut Env) {
        for subscriber in 0..self.subscribers.len() {
            let event = DistributionEvent::Start { subscriber };
            env.after(at_us, Event::Distribution(event));
        }
        for relay in 0..self.relays.len() {
            let event = DistributionEvent::RelayTick { relay };
            env.after(at_us, Event::Distribution(event));
        }
        for publisher in 0..self.publishers.len() {
            let event = DistributionEvent::Publish { publisher };
            env.after(at_us * 2, Event::Distribution(event));
        }
    }

    pub fn on_event(&mut self, event: DistributionEvent, env: &mut Env) {
        match event {
            DistributionEvent::Tick { subscriber, run } => {
                self.subscribers[subscriber].on_tick(run, env);
            }
            DistributionEvent::Persisted { subscriber, run } => {
                self.subscribers[subscriber].on_persisted(run, env);
            }
            DistributionEvent::Start { subscriber } => self.subscribers[subscriber].start(env),
            DistributionEvent::RelayTick { relay } => self.relays[relay].on_tick(env),
            DistributionEvent::Publish { publisher } => self.publishers[publisher].publish(env),
            DistributionEvent::TimedOut { publisher, call } => {
                self.publishers[publisher].on_timed_out(call, env);
            }
            DistributionEvent::Retry { publisher, call } => {
                self.publishers[publisher].on_retry(call, env);
            }
        }
    }

    pub fn on_packet(&mut self, from: Endpoint, to: Endpoint, packet: Packet, env: &mut Env) {
        match (to, packet) {
            (Endpoint::Subscriber(number), Packet::Followed(answer)) => {
                self.subscribers[number].on_followed(*answer, env);
            }
            (Endpoint::Subscriber(number), Packet::SubscriberResponse(answer)) => {
                self.subscribers[number].on_answered(answer, env);
            }
            (Endpoint::Relay(number), Packet::Followed(answer)) => {
                self.relays[number].on_followed(*answer, env);
            }
            (Endpoint::Relay(number), Packet::Follow(request)) => {
                self.relays[number].on_follow(from, request, env);
            }
            (Endpoint::Publisher(number), Packet::Answered { call, response }) => {
                self.publishers[number].on_answered(call, response, env);
            }
            _ => {}
        }
    }

    /// Stops crashes and partitions. Publishers finish their current updates and, if `rest` is set, start no new ones.
    pub fn stop_faults(&mut self, rest: bool, env: &mut Env) {
        for subscriber in &mut self.subscribers {
            subscriber.stop_faults(env);
        }
        self.relays.iter_mut().for_each(Relay::stop_faults);
        for publisher in &mut self.publishers {
            publisher.resting = rest;
        }
    }

    /// I13: returns a reason if a subscriber or relay is not at the primary's position `at`, or a publisher still
    /// waits.
    pub fn pending_reason(&self, at: LogPosition) -> Option<String> {
        let behind = self.subscribers.iter().find_map(|s| s.pending_reason(at));
        let publishing = self.publishers.iter().find_map(Publisher::pending_reason);
        let relay = self
            .relays
            .iter()
            .find_map(|relay| relay.pending_reason(at));
        behind.or(relay).or(publishing)
    }
}

fn draw_scope(rng: &mut SeededRng, scopes: &[&[&'static str]]) -> Scope {
    let prefixes = rng.pick(scopes).iter();
    let scope = Scope::new(prefixes.map(|prefix| Bytes::from(*prefix)));
    scope.expect("there are a few prefixes")
}

/// I10: within its scope, the state of a subscriber or relay is the committed log at that position.
fn check_state(shard: ShardId, scope: &Scope, state: &State<Values>, env: &mut Env) {
    // After a start with a narrower scope, the state still has other objects for a while.
    let objects = state.objects.iter().filter(|(key, _)| scope.holds(key));
    let objects = objects.map(|(key, values)| (key.clone(), values.components.clone()));
    let checked = env
        .invariants
        .on_subscriber_state(shard, scope, state.at, &objects.collect());
    env.check(checked);
}

/// I10: a response always fits the state that its request named.
fn report_breach(receiver: Endpoint, breach: &Breach, env: &mut Env) {
    let what = format!("{receiver} cannot apply a response: {breach}");
    env.fail("I10", what);
}
