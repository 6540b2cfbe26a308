//! A simulated subscriber: the real client's state machine, a disk that keeps synced data, and an application that
//! rejects every value that contains its *marker*, which is `!` followed by the subscriber's number.
//!
//! The subscriber polls a node or relay for changes, so the next poll makes up for any lost message. It also votes on
//! *open updates*, which take effect only with the subscribers' consent.

use super::{DistributionEvent, Values, check_state, draw_scope, report_breach};
use crate::rng::{Purpose, SeededRng};
use crate::sim::env::Env;
use crate::sim::event::{Event, FeedResponse, FollowRequest, Packet};
use crate::sim::network::Endpoint;
use std::collections::BTreeMap;
use understudy_client::subscriber::machine::{Action, Machine, Saved, State};
use understudy_proto::failure::Failure;
use understudy_proto::scope::Scope;
use understudy_proto::{LogPosition, NodeId, RequestId, ShardId, SubscriberId};
use understudy_protocol::consent::Subscriber as Registration;
use understudy_protocol::object::Value;
use understudy_protocol::shard::subscriber_call::{
    ConsentAnswer, SubscriberReply, SubscriberRequest,
};
use understudy_protocol::time::Duration;

const TICK_US: (u64, u64) = (20_000, 60_000);
/// The interval at which a subscriber renews its registration and repeats its votes on open updates.
const REPORT_US: u64 = 250_000;
const REGISTRATION_TTL: Duration = Duration::from_millis(2_500);
/// The chances per tick that the subscriber crashes, and that it is partitioned.
const CRASH_PERMILLE: u32 = 4;
const PARTITION_PERMILLE: u32 = 5;
const SCOPES: [&[&str]; 5] = [&["all/"], &["a/", "all/"], &["b/", "all/"], &["a/"], &[""]];

#[derive(Debug)]
pub struct Subscriber {
    number: usize,
    id: SubscriberId,
    shard: ShardId,
    nodes: usize,
    relays: usize,
    rng: SeededRng,
    scope: Scope,
    /// The state on the subscriber's disk.
    disk: Saved<Values>,
    machine: Machine<Values>,
    /// The number of starts so far. Events of earlier runs are ignored.
    run: u64,
    alive: bool,
    /// True while a disk write is in progress.
    is_writing: bool,
    /// The subscriber's votes on open updates, by request id and opening record. `Some` is the reason for a refusal.
    votes: BTreeMap<(RequestId, LogPosition), Option<String>>,
    /// The open update that the subscriber has accepted and stored.
    accepted: Option<(RequestId, LogPosition)>,
    /// The position of the newest state that the application saw.
    delivered: LogPosition,
    /// The node that the subscriber polls.
    node: usize,
    primary: usize,
    polls: u64,
    /// Polls up to this number came from an earlier process, whose connections ended with it.
    polls_before_start: u64,
    next_report_us: u64,
    /// True if the primary has responded since the last report.
    has_response: bool,
    offline_until_us: u64,
    faults_stopped: bool,
}

impl Subscriber {
    pub fn new(
        seed: u64,
        number: usize,
        shard: ShardId,
        nodes: usize,
        relays: usize,
    ) -> Subscriber {
        let mut rng = SeededRng::new(seed, Purpose::Distribution, 10 + number as u64);
        let scope = draw_scope(&mut rng, &SCOPES);
        Subscriber {
            number,
            id: SubscriberId(number as u128 + 1),
            shard,
            nodes,
            relays,
            machine: Machine::new(scope.clone(), Saved::default()),
            scope,
            disk: Saved::default(),
            run: 0,
            alive: false,
            is_writing: false,
            votes: BTreeMap::new(),
            accepted: None,
            delivered: LogPosition::ZERO,
            node: rng.index(nodes),
            primary: rng.index(nodes),
            polls: 0,
            polls_before_start: 0,
            next_report_us: 0,
            has_response: true,
            offline_until_us: 0,
            faults_stopped: false,
            rng,
        }
    }

    // ---- process life cycle

    pub fn start(&mut self, env: &mut Env) {
        if self.alive {
            return;
        }
        if self.run > 0 && !self.faults_stopped && self.rng.permille(200) {
            self.scope = draw_scope(&mut self.rng, &SCOPES);
        }
        self.run += 1;
        self.alive = true;
        self.polls_before_start = self.polls;
        self.is_writing = false;
        self.votes.clear();
        self.accepted = None;
        self.next_report_us = 0;
        let saved = self.disk.clone();
        self.machine = Machine::new(self.scope.clone(), saved);
        let (number, prefixes) = (self.number + 1, self.scope.prefixes());
        env.note(format_args!("u{number} STARTS for {prefixes:?}"));
        let action = self.machine.try_again();
        self.run_actions(action, env);
        self.tick_later(env);
    }

    fn after(&self, delay_us: u64, event: DistributionEvent, env: &mut Env) {
        env.after(delay_us, Event::Distribution(event));
    }

    fn tick_later(&mut self, env: &mut Env) {
        let delay = self.rng.between(TICK_US.0, TICK_US.1);
        let (subscriber, run) = (self.number, self.run);
        self.after(delay, DistributionEvent::Tick { subscriber, run }, env);
    }

    fn crash(&mut self, env: &mut Env) {
        env.note(format_args!("u{} DIES", self.number + 1));
        if self.run.is_multiple_of(3) {
            // This is a clean shutdown, possibly while an update waits for this subscriber's consent.
            self.send_to_primary(SubscriberRequest::Leave(self.id), env);
        }
        self.alive = false;
        let subscriber = self.number;
        let delay = self.rng.between(20_000, 1_500_000);
        self.after(delay, DistributionEvent::Start { subscriber }, env);
    }

    pub fn stop_faults(&mut self, env: &mut Env) {
        if !self.faults_stopped {
            self.faults_stopped = true;
            self.offline_until_us = 0;
            self.start(env);
        }
    }

    pub fn on_tick(&mut self, run: u64, env: &mut Env) {
        if run != self.run || !self.alive {
            return;
        }
        if !self.faults_stopped && self.rng.permille(CRASH_PERMILLE) {
            return self.crash(env);
        }
        if !self.faults_stopped && self.rng.permille(PARTITION_PERMILLE) {
            self.offline_until_us = env.now_us() + self.rng.between(50_000, 1_500_000);
        }
        self.tick_later(env);
        if env.now_us() < self.offline_until_us {
            return;
        }
        if env.now_us() >= self.next_report_us {
            self.report(env);
        }
        if !self.is_writing {
            self.poll(env);
        }
    }

    // ---- requests to the primary

    /// Sends the request, in the packet's field `asks`, to the node that the subscriber believes to be the primary.
    fn send_to_primary(&self, request: SubscriberRequest, env: &mut Env) {
        let from = Endpoint::Subscriber(self.number);
        let shard = self.shard;
        env.send(
            from,
            Endpoint::Node(self.primary),
            Packet::Subscriber {
                shard,
                asks: request,
            },
        );
    }

    /// Renews the registration, whose time to live is `keep`, and repeats all votes.
    fn report(&mut self, env: &mut Env) {
        self.next_report_us = env.now_us() + REPORT_US;
        if !std::mem::take(&mut self.has_response) {
            self.primary = self.rng.index(self.nodes);
        }
        let registration = Registration {
            name: format!("u{}", self.number + 1),
            scope: self.scope.clone(),
            keep: REGISTRATION_TTL,
        };
        self.send_to_primary(SubscriberRequest::Subscribe(self.id, registration), env);
        for ((update, opened), refusal) in &self.votes {
            self.send_vote(*update, *opened, refusal.clone(), env);
        }
    }

    fn send_vote(
        &self,
        update: RequestId,
        opened: LogPosition,
        refusal: Option<String>,
        env: &mut Env,
    ) {
        let answer = ConsentAnswer {
            subscriber: self.id,
            update,
            opened,
            refusal,
        };
        self.send_to_primary(SubscriberRequest::Answer(answer), env);
    }

    pub fn on_answered(&mut self, answer: Result<SubscriberReply, Failure>, env: &Env) {
        self.has_response = true;
        if let Err(failure) = answer {
            let primary = failure.metadata.get("primary");
            let primary = primary.and_then(|node| node.parse::<NodeId>().ok());
            self.primary = match primary.and_then(|node| env.endpoint(node)) {
                Some(Endpoint::Node(node)) => node,
                _ => self.rng.index(self.nodes),
            };
            self.next_report_us = env.now_us() + REPORT_US / 10;
        }
    }

    // ---- polling for changes

    fn poll(&mut self, env: &mut Env) {
        if self.rng.permille(30) {
            self.node = self.rng.index(self.nodes);
        }
        self.polls += 1;
        // `has` returns the log position and scope of the subscriber's newest state.
        let current = self.machine.has();
        let request = FollowRequest {
            number: self.polls,
            shard: self.shard,
            scope: self.scope.clone(),
            state: current.map(|(at, scope)| (at, scope.clone())),
            accepted: self.accepted,
        };
        let from = Endpoint::Subscriber(self.number);
        env.send(from, self.server(), Packet::Follow(request));
    }

    /// Returns the server to poll, which is usually a relay if there are any.
    fn server(&self) -> Endpoint {
        let period = self.polls as usize / 20 + self.number;
        match period % (self.relays + 1) {
            relay if relay < self.relays => Endpoint::Relay(relay),
            _ => Endpoint::Node(self.node),
        }
    }

    /// Handles the response to a poll.
    pub fn on_followed(&mut self, answer: FeedResponse, env: &mut Env) {
        let is_own = self.alive && answer.number > self.polls_before_start;
        let in_time = is_own && answer.number == self.polls && !self.is_writing;
        if !in_time || env.now_us() < self.offline_until_us {
            return;
        }
        // The next poll starts from this response, so duplicates of it must be ignored.
        self.polls += 1;
        if answer.cut_off {
            self.reset();
        }
        let open = answer.open.iter().map(|open| (open.update, open.opened));
        let open: Vec<_> = open.collect();
        // The accepted update was decided at the log position `through`. `applied` is true if it took effect.
        if let Some((through, applied)) = answer.outcome {
            let accepted = self.accepted.take();
            let (update, opened) = accepted.expect("the request named an update");
            self.votes.remove(&(update, opened));
            let action = self.machine.settled(update, through, applied);
            return self.run_actions(action.expect("this subscriber accepted the update"), env);
        }
        // Here and below, `name` identifies an open update: its request id and the position of its opening record.
        self.votes.retain(|name, _| open.contains(name));
        // `whole` marks a full state, as opposed to a delta.
        if answer.part.whole || (self.accepted.is_some() && !self.accepted_is_in(&open)) {
            self.machine.disconnected();
            self.accepted = None;
        }
        // `told` passes the received part of a state to the state machine.
        match self.machine.told(answer.part) {
            Ok(None) => {}
            Ok(action) => return self.run_actions(action, env),
            Err(breach) => return report_breach(Endpoint::Subscriber(self.number), &breach, env),
        }
        for offer in answer.open {
            let name = (offer.update, offer.opened);
            if !self.votes.contains_key(&name) {
                let action = self.machine.offered(offer);
                return self
                    .run_actions(action.expect("the subscriber has the preceding state"), env);
            }
        }
    }

    fn accepted_is_in(&self, open: &[(RequestId, LogPosition)]) -> bool {
        self.accepted
            .is_some_and(|accepted| open.contains(&accepted))
    }

    /// Resets the position after a forced promotion has discarded records that the subscriber had.
    fn reset(&mut self) {
        let saved = self.machine.saved().clone();
        let newest = State {
            at: LogPosition::ZERO,
            ..saved.newest
        };
        self.machine = Machine::new(self.scope.clone(), Saved { newest, ..saved });
        (self.accepted, self.delivered) = (None, LogPosition::ZERO);
    }

    // ---- the state machine's actions

    /// Runs the action and those that follow from it. `Keep` requests a durable write, `Show` delivers a state to the
    /// application, and `Answer` is a vote on an open update.
    fn run_actions(&mut self, mut action: Option<Action<Values>>, env: &mut Env) {
        while let Some(next) = action.take() {
            match next {
                Action::Check(state) => {
                    let verdict = self.validate(&state);
                    action = Some(self.machine.checked(verdict));
                }
                Action::Keep(_) => self.persist(env),
                Action::Show(state) => self.deliver(&state, env),
                Action::Answer {
                    update,
                    opened,
                    declined,
                } => {
                    if declined.is_none() {
                        self.accepted = Some((update, opened));
                    }
                    self.votes.insert((update, opened), declined.clone());
                    self.send_vote(update, opened, declined, env);
                }
            }
        }
    }

    /// Models the application, which rejects values that carry its marker.
    fn validate(&self, state: &State<Values>) -> Result<(), String> {
        let marker = format!("!{}", self.number);
        let rejects = |value: &Value| match value {
            Value::Data(data) => String::from_utf8_lossy(data).contains(&marker),
            Value::Counter(_) => false,
        };
        let mut values = state
            .objects
            .iter()
            .flat_map(|(_, values)| &values.components);
        match values.any(|(_, value)| rejects(value)) {
            true => Err(format!("{marker} is not for u{}", self.number + 1)),
            false => Ok(()),
        }
    }

    fn persist(&mut self, env: &mut Env) {
        self.is_writing = true;
        let delay = self.rng.between(200, 30_000);
        let (subscriber, run) = (self.number, self.run);
        self.after(delay, DistributionEvent::Persisted { subscriber, run }, env);
    }

    pub fn on_persisted(&mut self, run: u64, env: &mut Env) {
        if run != self.run || !self.alive {
            return;
        }
        self.is_writing = false;
        // `kept` notifies the state machine that the write is durable.
        let action = self.machine.kept();
        self.disk = self.machine.saved().clone();
        if let Some(Action::Answer { opened, .. }) = &action {
            env.invariants.on_accepted(self.shard, *opened, self.id);
        }
        self.run_actions(action, env);
    }

    /// Delivers a state to the application. The state must match the committed log at its position (I10), and not
    /// precede the last state (I12).
    fn deliver(&mut self, state: &State<Values>, env: &mut Env) {
        let (number, at) = (self.number + 1, state.at);
        let objects = state.objects.iter();
        let count = objects.filter(|(key, _)| self.scope.holds(key)).count();
        env.note(format_args!("u{number} shows {at}, {count} objects"));
        check_state(self.shard, &self.scope, state, env);
        if at < self.delivered {
            let what = format!("u{number} shows {at} after {}", self.delivered);
            env.fail("I12", what);
        }
        self.delivered = at;
    }

    /// Reports how the subscriber lags behind the primary's position `at`, if it does.
    pub fn pending_reason(&self, at: LogPosition) -> Option<String> {
        let position = self.machine.saved().newest.at;
        let number = self.number + 1;
        if !self.alive || self.is_writing || position != at {
            return Some(format!("u{number} has {position}, the primary {at}"));
        }
        let is_shown = self.machine.shows_newest() || self.machine.rejected().is_some();
        (!is_shown).then(|| format!("u{number} does not show {position}"))
    }
}
