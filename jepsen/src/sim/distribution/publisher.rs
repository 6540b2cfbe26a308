//! Who publishes: one update after the other, some at each subscriber's own pace, some with consent, repeated under the same id until
//! it has its outcome; some are cancelled.

use super::DistributionEvent;
use crate::dice::{Dice, Purpose};
use crate::sim::env::{Env, wall_ms};
use crate::sim::event::{CallResult, Event, Packet};
use crate::sim::network::Endpoint;
use bytes::Bytes;
use understudy_proto::failure::{Advice, Failure, Reason};
use understudy_proto::{ClientId, NodeId, RequestId, Sequence, ShardId};
use understudy_protocol::consent::Consent;
use understudy_protocol::request::{Op, Precondition, Request};
use understudy_protocol::shard::subscriber_call::SubscriberRequest;
use understudy_protocol::time::Duration;

const KEYS: [&str; 7] = ["all/x", "all/y", "a/x", "a/y", "b/x", "b/y", "c/x"];
const ATTEMPT_US: u64 = 600_000;
const PAUSE_US: u64 = 30_000;
/// An update that has no outcome by then is given up.
const PATIENCE_US: u64 = 12_000_000;
/// Of the values so many bear the mark of a subscriber whose application rejects them.
const REJECTED_PERMILLE: u32 = 80;
const CONSENT_PERMILLE: u32 = 650;
const CANCEL_PERMILLE: u32 = 100;

#[derive(Debug)]
pub struct Publisher {
    number: usize,
    id: ClientId,
    shard: ShardId,
    nodes: usize,
    dice: Dice,
    sequence: u64,
    calls: u64,
    node: usize,
    update: Option<Update>,
    /// Each update also replaces a short-lived key, which a relay with a gap between its states never sees.
    renames: bool,
    pub resting: bool,
}

#[derive(Debug)]
struct Update {
    request: Request,
    consent: Option<Consent>,
    call: u64,
    cancels: bool,
    until_us: u64,
}

impl Publisher {
    pub fn new(seed: u64, number: usize, shard: ShardId, nodes: usize, renames: bool) -> Publisher {
        let mut dice = Dice::new(seed, Purpose::Distribution, 30 + number as u64);
        Publisher {
            number,
            id: ClientId::from_parts(wall_ms(0) + 900 + number as u64, dice.wide() >> 54),
            shard,
            nodes,
            sequence: 0,
            calls: 0,
            node: dice.index(nodes),
            dice,
            update: None,
            renames,
            resting: false,
        }
    }

    pub fn publish(&mut self, env: &mut Env) {
        if self.update.is_none() && !self.resting {
            let request = self.request();
            let consent = self.dice.permille(CONSENT_PERMILLE).then(|| Consent {
                time: Duration::from_millis(self.dice.between(200, 2_500)),
                willing: self.dice.permille(200),
            });
            let (number, sequence) = (self.number + 1, request.id.sequence);
            env.note(format_args!("p{number} publishes #{sequence} {consent:?}"));
            self.update = Some(Update {
                request,
                consent,
                call: 0,
                cancels: self.dice.permille(CANCEL_PERMILLE),
                until_us: env.now_us() + PATIENCE_US,
            });
            self.attempt(env);
        }
        let publisher = self.number;
        let delay = self.dice.between(20_000, 500_000);
        let next = DistributionEvent::Publish { publisher };
        env.after(delay, Event::Distribution(next));
    }

    fn request(&mut self) -> Request {
        self.sequence += 1;
        let id = RequestId {
            client: self.id,
            sequence: Sequence(self.sequence),
        };
        let key = |dice: &mut Dice| Bytes::from_static(dice.pick(&KEYS).as_bytes());
        let count = self.dice.between(1, 3);
        let ops = (0..count).map(|at| {
            let key = key(&mut self.dice);
            if self.dice.permille(200) {
                return Op::Delete { key };
            }
            let mark = match self.dice.permille(REJECTED_PERMILLE) {
                true => format!("!{}", self.dice.below(5)),
                false => String::new(),
            };
            let value = format!("p{}.{}.{at}{mark}", self.number, self.sequence);
            match self.dice.permille(150) {
                true => Op::Append {
                    key,
                    name: Bytes::new(),
                    data: value.into(),
                },
                false => Op::Put {
                    key,
                    value: value.into(),
                },
            }
        });
        let mut ops: Vec<Op> = ops.collect();
        if self.renames {
            ops.extend(self.rename());
        }
        let absent = Precondition::Absent {
            key: key(&mut self.dice),
            absent: self.dice.permille(500),
        };
        let conditions = match self.dice.permille(150) {
            true => vec![absent],
            false => Vec::new(),
        };
        Request::new(id, super::NAMESPACE, ops, conditions, Sequence(0))
    }

    /// Creates the next of a few keys, and deletes the previous one.
    fn rename(&self) -> [Op; 2] {
        let prefix = ["all/", "a/"][self.number % 2];
        let key = |sequence: u64| Bytes::from(format!("{prefix}t{}", sequence % 5));
        let (old, new) = (key(self.sequence - 1), key(self.sequence));
        let value = new.clone();
        [Op::Delete { key: old }, Op::Put { key: new, value }]
    }

    fn attempt(&mut self, env: &mut Env) {
        let Some(update) = &mut self.update else {
            return;
        };
        self.calls += 1;
        update.call = self.calls;
        let (from, call) = (Endpoint::Publisher(self.number), self.calls);
        let packet = Packet::Execute {
            call,
            shard: self.shard,
            request: update.request.clone(),
            copies: 0,
            patience_us: ATTEMPT_US * 3 / 4,
            consent: update.consent,
        };
        env.send(from, Endpoint::Node(self.node), packet);
        if update.cancels && update.consent.is_some() && self.dice.permille(500) {
            let asks = SubscriberRequest::Cancel(update.request.id);
            let shard = self.shard;
            env.send(
                from,
                Endpoint::Node(self.node),
                Packet::Subscriber { shard, asks },
            );
        }
        let publisher = self.number;
        let event = DistributionEvent::TimedOut { publisher, call };
        env.after(ATTEMPT_US, Event::Distribution(event));
    }

    fn is_on(&self, call: u64) -> bool {
        self.update
            .as_ref()
            .is_some_and(|update| update.call == call)
    }

    pub fn on_timed_out(&mut self, call: u64, env: &mut Env) {
        if self.is_on(call) {
            self.node = self.dice.index(self.nodes);
            self.try_again(env);
        }
    }

    pub fn on_retry(&mut self, call: u64, env: &mut Env) {
        if self.is_on(call) {
            self.attempt(env);
        }
    }

    pub fn on_answered(&mut self, call: u64, answer: Result<CallResult, Failure>, env: &mut Env) {
        if !self.is_on(call) {
            return;
        }
        let failure = match answer {
            Ok(_) => {
                self.update = None;
                return;
            }
            Err(failure) => failure,
        };
        let named = failure.metadata.get("primary");
        let named = named.and_then(|node| node.parse::<NodeId>().ok());
        let stays = matches!(
            failure.reason,
            Reason::AwaitsConsent | Reason::DeadlinePassed
        );
        match named.and_then(|node| env.endpoint(node)) {
            Some(Endpoint::Node(node)) => self.node = node,
            _ if stays => {}
            _ => self.node = self.dice.index(self.nodes),
        }
        match failure.reason.advice() {
            Advice::Stop | Advice::TellUnknown | Advice::NewClientId => self.update = None,
            Advice::Follow | Advice::TryElsewhere => self.try_again(env),
        }
    }

    /// Under the same id, a little later; in the end it gives up.
    fn try_again(&mut self, env: &mut Env) {
        let Some(update) = &self.update else { return };
        if env.now_us() >= update.until_us {
            self.update = None;
            return;
        }
        let (publisher, call) = (self.number, update.call);
        let event = DistributionEvent::Retry { publisher, call };
        env.after(PAUSE_US, Event::Distribution(event));
    }

    /// An update under way.
    pub fn missing(&self) -> Option<String> {
        let update = self.update.as_ref()?;
        let (number, sequence) = (self.number + 1, update.request.id.sequence);
        Some(format!("p{number} has no outcome of #{sequence}"))
    }
}
