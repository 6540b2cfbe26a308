//! A distribution: in a third of the worlds a third namespace, of one shard, has subscribers, and publishers whose updates need
//! their consent.
//!
//! A subscriber is the client's own machine; its disk, its application and its questions are modelled here, what a node answers in
//! `node/follow.rs`. Subscribers die, are cut off, change their scope, and have applications that reject some values.

mod faults;
mod mistakes;
mod publisher;
mod relay;
mod stream;
mod subscriber;

pub use faults::faults;

use super::env::Env;
use super::event::{Event, Packet};
use super::network::Endpoint;
use crate::dice::Dice;
use bytes::Bytes;
use publisher::Publisher;
use relay::Relay;
use subscriber::Subscriber;
use understudy_client::subscriber::machine::{Breach, State};
use understudy_client::subscriber::relay::Versioned;
use understudy_proto::scope::Scope;
use understudy_proto::{LogPosition, NamespaceId, ShardId};
use understudy_protocol::invariants::Violation;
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
/// In half of the worlds that have a distribution.
const RELAYS: usize = 3;
/// The third of the world.
const NAMESPACE: NamespaceId = NamespaceId(3);

#[derive(Debug)]
pub struct Distribution {
    pub shard: ShardId,
    subscribers: Vec<Subscriber>,
    publishers: Vec<Publisher>,
    relays: Vec<Relay>,
}

/// Something happens to one of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DistributionEvent {
    /// The subscriber's process looks what there is to do.
    Tick {
        subscriber: usize,
        run: u64,
    },
    /// What it wanted to keep is on its disk.
    Kept {
        subscriber: usize,
        run: u64,
    },
    Start {
        subscriber: usize,
    },
    /// The relay looks for what is new.
    AskForRelay {
        relay: usize,
    },
    Publish {
        publisher: usize,
    },
    /// The call is taken for lost.
    TimedOut {
        publisher: usize,
        call: u64,
    },
    /// The same request again.
    Retry {
        publisher: usize,
        call: u64,
    },
}

/// Whether the world has one. Not drawn, so that the seeds that are kept stay the runs that they were.
pub fn is_in(seed: u64) -> bool {
    seed % 6 >= 4
}

/// What a person would do first.
pub fn command(copies: usize, min_in_sync: u32) -> Command {
    Command::CreateNamespace {
        name: "config".to_string(),
        shards: 1,
        settings: NamespaceSettings {
            copies: copies as u32,
            mode: ReplicationMode::InSync,
            min_in_sync,
            ..NamespaceSettings::default()
        },
    }
}

impl Distribution {
    pub fn new(seed: u64, shard: ShardId, nodes: usize) -> Distribution {
        let relays = match seed % 12 >= 10 {
            true => RELAYS,
            false => 0,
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
            let event = DistributionEvent::AskForRelay { relay };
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
            DistributionEvent::Kept { subscriber, run } => {
                self.subscribers[subscriber].on_kept(run, env);
            }
            DistributionEvent::Start { subscriber } => self.subscribers[subscriber].start(env),
            DistributionEvent::AskForRelay { relay } => self.relays[relay].on_tick(env),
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
            (Endpoint::Subscriber(number), Packet::SubscriberAnswered(answer)) => {
                self.subscribers[number].on_answered(answer, env);
            }
            (Endpoint::Relay(number), Packet::Followed(answer)) => {
                self.relays[number].on_followed(*answer, env);
            }
            (Endpoint::Relay(number), Packet::Follow(request)) => {
                self.relays[number].on_follow(from, request, env);
            }
            (Endpoint::Publisher(number), Packet::Answered { call, answer }) => {
                self.publishers[number].on_answered(call, answer, env);
            }
            _ => {}
        }
    }

    /// Nobody dies or is cut off any more; publishers end what they began, and with `rest` begin nothing.
    pub fn calm_down(&mut self, rest: bool, env: &mut Env) {
        for subscriber in &mut self.subscribers {
            subscriber.calm_down(env);
        }
        self.relays.iter_mut().for_each(Relay::calm_down);
        for publisher in &mut self.publishers {
            publisher.resting = rest;
        }
    }

    /// I13: all are in step with the primary, which stands there, and nobody waits.
    pub fn missing(&self, at: LogPosition) -> Option<String> {
        let behind = self.subscribers.iter().find_map(|s| s.missing(at));
        let publishes = self.publishers.iter().find_map(Publisher::missing);
        let relay = self.relays.iter().find_map(|relay| relay.missing(at));
        behind.or(relay).or(publishes)
    }
}

fn draw_scope(dice: &mut Dice, scopes: &[&[&'static str]]) -> Scope {
    let prefixes = dice.pick(scopes).iter();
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
        .on_shown(shard, scope, state.at, &objects.collect());
    env.check(checked);
}

/// I10: a response always fits the state that its request named.
fn report_breach(receiver: Endpoint, breach: &Breach, env: &mut Env) {
    env.check(Err(Violation {
        invariant: "I10",
        what: format!("{receiver} cannot apply a response: {breach}"),
    }));
}
