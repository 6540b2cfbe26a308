//! A simulated publisher. It sends one update at a time, with or without the subscribers' consent, and retries it under
//! the same id until it has an outcome. Some updates are cancelled.

use super::DistributionEvent;
use crate::rng::{Purpose, SeededRng};
use crate::sim::env::{Env, wall_ms};
use crate::sim::event::{Call, CallResult, Event, Packet, WriteCall};
use crate::sim::network::Endpoint;
use bytes::Bytes;
use understudy_proto::failure::{Advice, Failure, Reason};
use understudy_proto::{ClientId, NodeId, RequestId, Sequence, ShardId};
use understudy_protocol::consent::Consent;
use understudy_protocol::request::{Op, Precondition, Request};
use understudy_protocol::shard::subscriber_call::SubscriberRequest;
use understudy_protocol::time::Duration;

const KEYS: [&str; 7] = ["all/x", "all/y", "a/x", "a/y", "b/x", "b/y", "c/x"];
const ATTEMPT_TIMEOUT_US: u64 = 600_000;
const PAUSE_US: u64 = 30_000;
/// An update without an outcome is abandoned after this time.
const TIMEOUT_US: u64 = 12_000_000;
/// The share of values that carry a marker which one subscriber's application rejects.
const REJECTED_PERMILLE: u32 = 80;
const CONSENT_PERMILLE: u32 = 650;
const CANCEL_PERMILLE: u32 = 100;

#[derive(Debug)]
pub struct Publisher {
    number: usize,
    id: ClientId,
    shard: ShardId,
    nodes: usize,
    rng: SeededRng,
    sequence: u64,
    calls: u64,
    node: usize,
    update: Option<Update>,
    /// If true, each update also replaces a short-lived key. A relay that skips states never sees some of these keys.
    renames: bool,
    /// If true, the publisher starts no new update.
    pub resting: bool,
}

#[derive(Debug)]
struct Update {
    request: Request,
    consent: Option<Consent>,
    call: u64,
    cancels: bool,
    deadline_us: u64,
}

impl Publisher {
    pub fn new(seed: u64, number: usize, shard: ShardId, nodes: usize, renames: bool) -> Publisher {
        let mut rng = SeededRng::new(seed, Purpose::Distribution, 30 + number as u64);
        Publisher {
            number,
            id: ClientId::from_parts(wall_ms(0) + 900 + number as u64, rng.next_u128() >> 54),
            shard,
            nodes,
            sequence: 0,
            calls: 0,
            node: rng.index(nodes),
            rng,
            update: None,
            renames,
            resting: false,
        }
    }

    pub fn publish(&mut self, env: &mut Env) {
        if self.update.is_none() && !self.resting {
            let mut request = self.request();
            let consent = self.rng.permille(CONSENT_PERMILLE).then(|| Consent {
                time: Duration::from_millis(self.rng.between(200, 2_500)),
                willing: self.rng.permille(200),
            });
            // An update that needs consent cannot change a time to live.
            if let (Some(expiry), None) = (&env.world.expiry, consent) {
                request = self.with_times_to_live(request, expiry.ttl_max_ms);
            }
            let (number, sequence) = (self.number + 1, request.id.sequence);
            env.note(format_args!("p{number} publishes #{sequence} {consent:?}"));
            self.update = Some(Update {
                request,
                consent,
                call: 0,
                cancels: self.rng.permille(CANCEL_PERMILLE),
                deadline_us: env.now_us() + TIMEOUT_US,
            });
            self.attempt(env);
        }
        let publisher = self.number;
        let delay = self.rng.between(20_000, 500_000);
        let next = DistributionEvent::Publish { publisher };
        env.after(delay, Event::Distribution(next));
    }

    fn request(&mut self) -> Request {
        self.sequence += 1;
        let id = RequestId {
            client: self.id,
            sequence: Sequence(self.sequence),
        };
        let key = |rng: &mut SeededRng| Bytes::from_static(rng.pick(&KEYS).as_bytes());
        let count = self.rng.between(1, 3);
        let ops = (0..count).map(|at| {
            let key = key(&mut self.rng);
            if self.rng.permille(200) {
                return Op::Delete { key };
            }
            let marker = match self.rng.permille(REJECTED_PERMILLE) {
                true => format!("!{}", self.rng.below(5)),
                false => String::new(),
            };
            let value = format!("p{}.{}.{at}{marker}", self.number, self.sequence);
            match self.rng.permille(150) {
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
            key: key(&mut self.rng),
            absent: self.rng.permille(500),
        };
        let conditions = match self.rng.permille(150) {
            true => vec![absent],
            false => Vec::new(),
        };
        Request::new(id, super::NAMESPACE, ops, conditions, Sequence(0))
    }

    /// Gives each object that the request writes a time to live.
    fn with_times_to_live(&mut self, request: Request, ttl_max_ms: u64) -> Request {
        let expire = |op: &Op| Op::Expire {
            key: op.key().clone(),
            after_ms: self.rng.between(1, ttl_max_ms),
            at_ms: 0,
            only_if_unset: false,
        };
        let expires: Vec<Op> = request.ops.iter().map(expire).collect();
        let (ops, conditions) = ([request.ops, expires].concat(), request.preconditions);
        Request::new(request.id, super::NAMESPACE, ops, conditions, Sequence(0))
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
        let (from, to) = (Endpoint::Publisher(self.number), Endpoint::Node(self.node));
        let (call, shard) = (self.calls, self.shard);
        let body = Call::Write(WriteCall {
            request: update.request.clone(),
            copies: 0,
            timeout: Duration(ATTEMPT_TIMEOUT_US * 3 / 4),
            consent: update.consent,
        });
        env.send(from, to, Packet::Call { call, shard, body });
        if update.cancels && update.consent.is_some() && self.rng.permille(500) {
            let asks = SubscriberRequest::Cancel(update.request.id);
            env.send(from, to, Packet::Subscriber { shard, asks });
        }
        let publisher = self.number;
        let event = DistributionEvent::TimedOut { publisher, call };
        env.after(ATTEMPT_TIMEOUT_US, Event::Distribution(event));
    }

    fn is_current(&self, call: u64) -> bool {
        self.update
            .as_ref()
            .is_some_and(|update| update.call == call)
    }

    pub fn on_timed_out(&mut self, call: u64, env: &mut Env) {
        if self.is_current(call) {
            self.node = self.rng.index(self.nodes);
            self.schedule_retry(env);
        }
    }

    pub fn on_retry(&mut self, call: u64, env: &mut Env) {
        if self.is_current(call) {
            self.attempt(env);
        }
    }

    pub fn on_answered(&mut self, call: u64, answer: Result<CallResult, Failure>, env: &mut Env) {
        if !self.is_current(call) {
            return;
        }
        let failure = match answer {
            Ok(_) => {
                self.update = None;
                return;
            }
            Err(failure) => failure,
        };
        let primary = failure.metadata.get("primary");
        let primary = primary.and_then(|node| node.parse::<NodeId>().ok());
        let same_node = matches!(
            failure.reason,
            Reason::AwaitsConsent | Reason::DeadlinePassed
        );
        match primary.and_then(|node| env.endpoint(node)) {
            Some(Endpoint::Node(node)) => self.node = node,
            _ if same_node => {}
            _ => self.node = self.rng.index(self.nodes),
        }
        match failure.reason.advice() {
            Advice::Stop | Advice::TellUnknown | Advice::NewClientId => self.update = None,
            Advice::Follow | Advice::TryElsewhere => self.schedule_retry(env),
        }
    }

    /// Schedules a retry under the same id, or abandons the update after its deadline.
    fn schedule_retry(&mut self, env: &mut Env) {
        let Some(update) = &self.update else { return };
        if env.now_us() >= update.deadline_us {
            self.update = None;
            return;
        }
        let (publisher, call) = (self.number, update.call);
        let event = DistributionEvent::Retry { publisher, call };
        env.after(PAUSE_US, Event::Distribution(event));
    }

    /// Reports an update that has no outcome yet.
    pub fn pending_reason(&self) -> Option<String> {
        let update = self.update.as_ref()?;
        let (number, sequence) = (self.number + 1, update.request.id.sequence);
        Some(format!("p{number} has no outcome of #{sequence}"))
    }
}
