//! One subscriber: the client's machine, a disk that keeps what was synced, and an application that rejects values with its mark.
//!
//! It asks a node for what is new, again and again; so whatever is lost is asked for once more.

use super::{DistributionEvent, Values, check_state, draw_scope, report_breach};
use crate::dice::{Dice, Purpose};
use crate::sim::env::Env;
use crate::sim::event::{Event, FollowAnswer, FollowRequest, Packet};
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
/// It says so often that it is there, and what it said to open updates.
const REPORT_US: u64 = 250_000;
const KEEP: Duration = Duration::from_millis(2_500);
/// In a thousandth of its ticks it dies, is cut off.
const DIES_PERMILLE: u32 = 4;
const DEAF_PERMILLE: u32 = 5;
const SCOPES: [&[&str]; 5] = [&["all/"], &["a/", "all/"], &["b/", "all/"], &["a/"], &[""]];

#[derive(Debug)]
pub struct Subscriber {
    number: usize,
    id: SubscriberId,
    shard: ShardId,
    nodes: usize,
    relays: usize,
    dice: Dice,
    scope: Scope,
    /// As its disk has it.
    disk: Saved<Values>,
    machine: Machine<Values>,
    run: u64,
    alive: bool,
    /// Something is on its way to the disk.
    keeping: bool,
    /// What it said to open updates, by who opened them.
    answers: BTreeMap<(RequestId, LogPosition), Option<String>>,
    accepted: Option<(RequestId, LogPosition)>,
    /// The newest state that its application saw.
    shown: LogPosition,
    node: usize,
    primary: usize,
    asked: u64,
    /// The questions up to this one were those of an earlier process, whose connections ended with it.
    asked_before_start: u64,
    next_report_us: u64,
    /// The primary answered what it said last.
    heard: bool,
    deaf_until_us: u64,
    calm: bool,
}

impl Subscriber {
    pub fn new(
        seed: u64,
        number: usize,
        shard: ShardId,
        nodes: usize,
        relays: usize,
    ) -> Subscriber {
        let mut dice = Dice::new(seed, Purpose::Distribution, 10 + number as u64);
        let scope = draw_scope(&mut dice, &SCOPES);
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
            keeping: false,
            answers: BTreeMap::new(),
            accepted: None,
            shown: LogPosition::ZERO,
            node: dice.index(nodes),
            primary: dice.index(nodes),
            asked: 0,
            asked_before_start: 0,
            next_report_us: 0,
            heard: true,
            deaf_until_us: 0,
            calm: false,
            dice,
        }
    }

    // ---- its process

    pub fn start(&mut self, env: &mut Env) {
        if self.alive {
            return;
        }
        if self.run > 0 && !self.calm && self.dice.permille(200) {
            self.scope = draw_scope(&mut self.dice, &SCOPES);
        }
        self.run += 1;
        self.alive = true;
        self.asked_before_start = self.asked;
        self.keeping = false;
        self.answers.clear();
        self.accepted = None;
        self.next_report_us = 0;
        let saved = self.disk.clone();
        self.machine = Machine::new(self.scope.clone(), saved);
        let (number, prefixes) = (self.number + 1, self.scope.prefixes());
        env.note(format_args!("u{number} STARTS for {prefixes:?}"));
        let action = self.machine.try_again();
        self.act(action, env);
        self.tick_later(env);
    }

    fn after(&self, delay_us: u64, event: DistributionEvent, env: &mut Env) {
        env.after(delay_us, Event::Distribution(event));
    }

    fn tick_later(&mut self, env: &mut Env) {
        let delay = self.dice.between(TICK_US.0, TICK_US.1);
        let (subscriber, run) = (self.number, self.run);
        self.after(delay, DistributionEvent::Tick { subscriber, run }, env);
    }

    fn die(&mut self, env: &mut Env) {
        env.note(format_args!("u{} DIES", self.number + 1));
        if self.run.is_multiple_of(3) {
            // It ends cleanly, perhaps while it is asked.
            self.say(SubscriberRequest::Leave(self.id), env);
        }
        self.alive = false;
        let subscriber = self.number;
        let delay = self.dice.between(20_000, 1_500_000);
        self.after(delay, DistributionEvent::Start { subscriber }, env);
    }

    pub fn calm_down(&mut self, env: &mut Env) {
        if !self.calm {
            self.calm = true;
            self.deaf_until_us = 0;
            self.start(env);
        }
    }

    pub fn on_tick(&mut self, run: u64, env: &mut Env) {
        if run != self.run || !self.alive {
            return;
        }
        if !self.calm && self.dice.permille(DIES_PERMILLE) {
            return self.die(env);
        }
        if !self.calm && self.dice.permille(DEAF_PERMILLE) {
            self.deaf_until_us = env.now_us() + self.dice.between(50_000, 1_500_000);
        }
        self.tick_later(env);
        if env.now_us() < self.deaf_until_us {
            return;
        }
        if env.now_us() >= self.next_report_us {
            self.report(env);
        }
        if !self.keeping {
            self.follow(env);
        }
    }

    // ---- what it says to the primary

    fn say(&self, asks: SubscriberRequest, env: &mut Env) {
        let from = Endpoint::Subscriber(self.number);
        let shard = self.shard;
        env.send(
            from,
            Endpoint::Node(self.primary),
            Packet::Subscriber { shard, asks },
        );
    }

    /// It is there, and said this.
    fn report(&mut self, env: &mut Env) {
        self.next_report_us = env.now_us() + REPORT_US;
        if !std::mem::take(&mut self.heard) {
            self.primary = self.dice.index(self.nodes);
        }
        let registration = Registration {
            name: format!("u{}", self.number + 1),
            scope: self.scope.clone(),
            keep: KEEP,
        };
        self.say(SubscriberRequest::Subscribe(self.id, registration), env);
        for ((update, opened), refusal) in &self.answers {
            self.answer(*update, *opened, refusal.clone(), env);
        }
    }

    fn answer(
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
        self.say(SubscriberRequest::Answer(answer), env);
    }

    pub fn on_answered(&mut self, answer: Result<SubscriberReply, Failure>, env: &Env) {
        self.heard = true;
        if let Err(failure) = answer {
            let named = failure.metadata.get("primary");
            let named = named.and_then(|node| node.parse::<NodeId>().ok());
            self.primary = match named.and_then(|node| env.endpoint(node)) {
                Some(Endpoint::Node(node)) => node,
                _ => self.dice.index(self.nodes),
            };
            self.next_report_us = env.now_us() + REPORT_US / 10;
        }
    }

    // ---- what it asks for

    fn follow(&mut self, env: &mut Env) {
        if self.dice.permille(30) {
            self.node = self.dice.index(self.nodes);
        }
        self.asked += 1;
        let has = self.machine.has();
        let request = FollowRequest {
            number: self.asked,
            shard: self.shard,
            scope: self.scope.clone(),
            has: has.map(|(at, scope)| (at, scope.clone())),
            accepted: self.accepted,
        };
        let from = Endpoint::Subscriber(self.number);
        env.send(from, self.server(), Packet::Follow(request));
    }

    /// Most of the time a relay, where there are some.
    fn server(&self) -> Endpoint {
        let period = self.asked as usize / 20 + self.number;
        match period % (self.relays + 1) {
            relay if relay < self.relays => Endpoint::Relay(relay),
            _ => Endpoint::Node(self.node),
        }
    }

    pub fn on_followed(&mut self, answer: FollowAnswer, env: &mut Env) {
        let is_own = self.alive && answer.number > self.asked_before_start;
        let in_time = is_own && answer.number == self.asked && !self.keeping;
        if !in_time || env.now_us() < self.deaf_until_us {
            return;
        }
        // What it asks next begins where this ends.
        self.asked += 1;
        if answer.cut_off {
            self.begin_anew();
        }
        let open = answer.open.iter().map(|open| (open.update, open.opened));
        let open: Vec<_> = open.collect();
        if let Some((through, applied)) = answer.outcome {
            let accepted = self.accepted.take();
            let (update, opened) = accepted.expect("it asked for the outcome");
            self.answers.remove(&(update, opened));
            let action = self.machine.settled(update, through, applied);
            return self.act(action.expect("it was accepted here"), env);
        }
        self.answers.retain(|said, _| open.contains(said));
        if answer.part.whole || (self.accepted.is_some() && !self.accepted_is_in(&open)) {
            self.machine.disconnected();
            self.accepted = None;
        }
        match self.machine.told(answer.part) {
            Ok(None) => {}
            Ok(action) => return self.act(action, env),
            Err(breach) => return report_breach(Endpoint::Subscriber(self.number), &breach, env),
        }
        for offer in answer.open {
            let name = (offer.update, offer.opened);
            if !self.answers.contains_key(&name) {
                let action = self.machine.offered(offer);
                return self.act(action.expect("it has the state before it"), env);
            }
        }
    }

    fn accepted_is_in(&self, open: &[(RequestId, LogPosition)]) -> bool {
        self.accepted
            .is_some_and(|accepted| open.contains(&accepted))
    }

    /// A forced promotion cut off what it has.
    fn begin_anew(&mut self) {
        let saved = self.machine.saved().clone();
        let newest = State {
            at: LogPosition::ZERO,
            ..saved.newest
        };
        self.machine = Machine::new(self.scope.clone(), Saved { newest, ..saved });
        (self.accepted, self.shown) = (None, LogPosition::ZERO);
    }

    // ---- what the machine wants

    fn act(&mut self, mut action: Option<Action<Values>>, env: &mut Env) {
        while let Some(next) = action.take() {
            match next {
                Action::Check(state) => {
                    let verdict = self.judge(&state);
                    action = Some(self.machine.checked(verdict));
                }
                Action::Keep(_) => self.keep(env),
                Action::Show(state) => self.show(&state, env),
                Action::Answer {
                    update,
                    opened,
                    declined,
                } => {
                    if declined.is_none() {
                        self.accepted = Some((update, opened));
                    }
                    self.answers.insert((update, opened), declined.clone());
                    self.answer(update, opened, declined, env);
                }
            }
        }
    }

    /// The application rejects what bears its mark.
    fn judge(&self, state: &State<Values>) -> Result<(), String> {
        let mark = format!("!{}", self.number);
        let rejects = |value: &Value| match value {
            Value::Data(data) => String::from_utf8_lossy(data).contains(&mark),
            Value::Counter(_) => false,
        };
        let mut values = state
            .objects
            .iter()
            .flat_map(|(_, values)| &values.components);
        match values.any(|(_, value)| rejects(value)) {
            true => Err(format!("{mark} is not for u{}", self.number + 1)),
            false => Ok(()),
        }
    }

    fn keep(&mut self, env: &mut Env) {
        self.keeping = true;
        let delay = self.dice.between(200, 30_000);
        let (subscriber, run) = (self.number, self.run);
        self.after(delay, DistributionEvent::Kept { subscriber, run }, env);
    }

    pub fn on_kept(&mut self, run: u64, env: &mut Env) {
        if run != self.run || !self.alive {
            return;
        }
        self.keeping = false;
        let action = self.machine.kept();
        self.disk = self.machine.saved().clone();
        if let Some(Action::Answer { opened, .. }) = &action {
            env.invariants.on_accepted(self.shard, *opened, self.id);
        }
        self.act(action, env);
    }

    /// I10, I12: it is the committed log at that record, and never an older one than before.
    fn show(&mut self, state: &State<Values>, env: &mut Env) {
        let (number, at) = (self.number + 1, state.at);
        let objects = state.objects.iter();
        let count = objects.filter(|(key, _)| self.scope.holds(key)).count();
        env.note(format_args!("u{number} shows {at}, {count} objects"));
        check_state(self.shard, &self.scope, state, env);
        if at < self.shown {
            let what = format!("u{number} shows {at} after {}", self.shown);
            env.check(Err(understudy_protocol::invariants::Violation {
                invariant: "I12",
                what,
            }));
        }
        self.shown = at;
    }

    /// What it lacks of the state at the primary.
    pub fn missing(&self, at: LogPosition) -> Option<String> {
        let has = self.machine.saved().newest.at;
        let number = self.number + 1;
        if !self.alive || self.keeping || has != at {
            return Some(format!("u{number} has {has}, the primary {at}"));
        }
        let is_shown = self.machine.shows_newest() || self.machine.rejected().is_some();
        (!is_shown).then(|| format!("u{number} does not show {has}"))
    }
}
