//! A client: one step of its workload after the other, retried under the same id until the deadline.
//!
//! It goes through its cached copies of the shard, follows a named primary, and asks the managers when the list is exhausted.
//! An answer without certainty is *unknown* for ever, whatever later attempts say, unless one of them is answered.
//! `requests` makes requests of steps; `outcome_query` finds out what became of one; `gateway` is for callers that share an id.

mod gateway;
mod outcome_query;
mod requests;

use crate::dice::{Dice, Purpose};
use crate::sim::env::{Env, wall_ms};
use crate::sim::event::{CallResult, Event, Packet, Wake};
use crate::sim::history::{EventKind, History, Line};
use crate::sim::network::Endpoint;
use crate::sim::workload::{LastWrite, Level, MixedWorkload, Step};
use crate::sim::world::World;
use outcome_query::{ASK_PERMILLE, OutcomeQuery};
use requests::{PreparedStep, sent_before};
use std::collections::{BTreeMap, VecDeque};
use understudy_client::ShardTokens;
use understudy_proto::failure::{Advice, Applied, Failure, Reason};
use understudy_proto::{ClientId, LogPosition, NodeId, RequestId, Sequence, ShardId};
use understudy_protocol::request::Request;
use understudy_protocol::shard::{Freshness, ReadLevel};
use understudy_protocol::tables::Command;
use understudy_protocol::time::Duration;

const ATTEMPT_US: u64 = 400_000;
const PAUSE_US: u64 = 30_000;
/// Attempts after which the managers are asked, whatever the answers were.
const ATTEMPTS_MAX: u32 = 4;
/// Acknowledged updates that a client may ask again late.
const PAST_MAX: usize = 24;
/// How often it does, and how often it ends its session.
const LATE_PERMILLE: u32 = 40;
const END_PERMILLE: u32 = 4;
/// In a world with fresh readers so many clients work as usual.
const READERS_FROM: usize = 2;

/// Where the namespaces' shards are.
#[derive(Clone, Copy, Debug)]
pub struct ClusterLayout {
    pub first_shard: ShardId,
    pub shards: u32,
    pub managers: usize,
    pub nodes: usize,
}

#[derive(Debug)]
pub struct Client {
    number: usize,
    id: ClientId,
    dice: Dice,
    /// Of its own, so that what it decides shifts nothing else.
    decisions: Dice,
    workload: MixedWorkload,
    layout: ClusterLayout,
    sequence: u64,
    calls: u64,
    /// For each shard its copies, the primary first.
    routes: BTreeMap<ShardId, Vec<usize>>,
    task: Option<Task>,
    /// Instead of a task, and what it is about.
    query: Option<OutcomeQuery>,
    asked: Option<(ShardId, Request, Vec<String>)>,
    queries: Dice,
    /// What never ran, to be done under another id.
    anew: Option<Step>,
    last: Option<(ShardId, Request, Vec<String>)>,
    /// Updates that were acknowledged, and some that never ran, the newest last.
    past: VecDeque<(ShardId, Request, Vec<String>)>,
    /// Whether it says up to where it needs no answers any more.
    marks: bool,
    /// The first client never does: its probes have to end with an answer.
    shares_id: bool,
    /// Steps that come before the workload's.
    pub probes: VecDeque<Step>,
    /// No step is begun any more once the probes are done.
    pub resting: bool,
    /// Steps that came to nothing certain or failed while running probes.
    pub probes_failed: u64,
    think_us: u64,
    /// What session reads ask for, as the Rust client keeps it.
    tokens: BTreeMap<ShardId, ShardTokens>,
    /// Every pair that an answer named since the last FORKED.
    saw: BTreeMap<ShardId, Vec<LogPosition>>,
}

/// One step under way.
#[derive(Debug)]
struct Task {
    step: Step,
    shard: ShardId,
    prepared: PreparedStep,
    probe: bool,
    deadline_us: u64,
    call: u64,
    targets: VecDeque<usize>,
    attempts: u32,
    /// Some attempt may have taken effect.
    open: bool,
}

impl Client {
    pub fn new(world: &World, number: usize, layout: ClusterLayout) -> Client {
        let seed = world.seed;
        let mut workload = MixedWorkload::new(seed, number as u64, layout.shards);
        if world.fresh_readers && number >= READERS_FROM {
            workload.read_fresh();
        }
        let mut dice = Dice::new(seed, Purpose::Clients, 500 + number as u64);
        Client {
            number,
            id: ClientId::from_parts(wall_ms(0) + number as u64, dice.wide() >> 54),
            workload,
            layout,
            sequence: 0,
            calls: 0,
            routes: BTreeMap::new(),
            task: None,
            query: None,
            asked: None,
            queries: Dice::new(seed, Purpose::Questions, number as u64),
            anew: None,
            last: None,
            past: VecDeque::new(),
            marks: dice.permille(600) && !world.gateway,
            shares_id: world.gateway && number > 0,
            probes: VecDeque::new(),
            resting: false,
            probes_failed: 0,
            think_us: dice.between(2_000, 60_000),
            dice,
            decisions: Dice::new(seed, Purpose::Decisions, 2_000 + number as u64),
            tokens: BTreeMap::new(),
            saw: BTreeMap::new(),
        }
    }

    pub fn is_idle(&self) -> bool {
        self.task.is_none() && self.query.is_none()
    }

    pub fn on_wake(&mut self, wake: Wake, env: &mut Env, history: &mut History) {
        match wake {
            Wake::Next => self.begin(env, history),
            Wake::Retry { call } if self.is_on(call) => self.attempt(env),
            Wake::TimedOut { call } if self.is_on(call) => {
                if let Some(task) = &mut self.task {
                    task.open = true;
                }
                self.try_again(env, history, None);
            }
            Wake::TimedOut { call } => self.ask_anew(call, env),
            Wake::Retry { .. } => {}
        }
    }

    fn is_on(&self, call: u64) -> bool {
        self.task.as_ref().is_some_and(|task| task.call == call)
    }

    fn wake(&self, delay_us: u64, wake: Wake, env: &mut Env) {
        env.after(
            delay_us,
            Event::Client {
                client: self.number,
                wake,
            },
        );
    }

    fn begin(&mut self, env: &mut Env, history: &mut History) {
        if !self.is_idle() {
            return;
        }
        let probe = self.probes.pop_front();
        if probe.is_none() && self.resting {
            return;
        }
        let is_probe = probe.is_some();
        let anew = self.anew.take_if(|_| !is_probe);
        // It is done as it was, whatever the dice want.
        let planned = is_probe || anew.is_some();
        let step = probe.or(anew).unwrap_or_else(|| self.workload.step());
        self.take_shared_id(env);
        if !planned && self.dice.permille(END_PERMILLE) {
            self.end_session(env);
        }
        let late = !planned && self.dice.permille(LATE_PERMILLE);
        let chosen = match late.then(|| self.ask_late()).flatten() {
            Some(late) => Some((Step::Again, late)),
            None if planned => None,
            None => self.decide(env),
        };
        let (step, prepared) = match chosen {
            Some((step, prepared)) => (step, Some(prepared)),
            None => {
                let prepared = self.prepare(&step);
                (step, prepared)
            }
        };
        self.share_id(env);
        let Some((shard, prepared)) = prepared else {
            return self.rest(env);
        };
        let patience = if is_probe {
            20_000_000
        } else if env.world.dense {
            // Who waits long for one shard writes nothing to the other.
            self.dice.between(100_000, 1_000_000)
        } else {
            self.dice.between(500_000, 6_000_000)
        };
        self.task = Some(Task {
            step,
            shard,
            prepared,
            probe: is_probe,
            deadline_us: env.now_us() + patience,
            call: 0,
            targets: VecDeque::new(),
            attempts: 0,
            open: false,
        });
        self.record(env, history, EventKind::Invoke, None, None);
        self.attempt(env);
    }

    fn rest(&mut self, env: &mut Env) {
        let think = self.dice.between(self.think_us / 2, self.think_us * 2);
        self.wake(think, Wake::Next, env);
    }

    /// Ends its session and goes on under another id.
    fn end_session(&mut self, env: &mut Env) {
        let client = self.id;
        for manager in 0..self.layout.managers {
            let id = RequestId {
                client,
                sequence: Sequence(1),
            };
            let command = Command::CloseSession { client };
            let packet = Packet::Propose { id, command };
            env.send(
                Endpoint::Client(self.number),
                Endpoint::Manager(manager),
                packet,
            );
        }
        env.note(format_args!("c{} ends {client}", self.number + 1));
        let at = wall_ms(env.now_us()) + self.number as u64;
        self.id = ClientId::from_parts(at, self.dice.wide() >> 54);
        self.sequence = 0;
        self.last = None;
    }

    /// One call: to the next copy of the list, or to a manager when there is none.
    fn attempt(&mut self, env: &mut Env) {
        self.calls += 1;
        let call = self.calls;
        let manager = self.dice.index(self.layout.managers);
        let Some(task) = &mut self.task else { return };
        task.call = call;
        if task.targets.is_empty() && task.attempts < ATTEMPTS_MAX {
            task.targets
                .extend(self.routes.get(&task.shard).into_iter().flatten());
            if matches!(&task.prepared, PreparedStep::Read { level, .. } if *level != Level::Primary)
            {
                // Any copy will do: one after the other, from one that the dice choose.
                let first = self.dice.index(task.targets.len().max(1));
                task.targets.rotate_left(first);
            }
        }
        let from = Endpoint::Client(self.number);
        let shard = task.shard;
        match task
            .targets
            .pop_front()
            .filter(|_| task.attempts < ATTEMPTS_MAX)
        {
            Some(node) => {
                task.attempts += 1;
                let patience_us = task.deadline_us.saturating_sub(env.now_us());
                let packet = match &mut task.prepared {
                    PreparedStep::Write {
                        request, copies, ..
                    } => {
                        let (next, copies) = (sent_before(request.clone()), *copies);
                        let request = std::mem::replace(request, next);
                        Packet::Execute {
                            call,
                            shard,
                            request,
                            copies,
                            patience_us,
                            consent: None,
                        }
                    }
                    PreparedStep::Read { keys, level } => {
                        let freshness = match level {
                            Level::Primary | Level::Any => None,
                            Level::Session => {
                                let tokens = self.tokens.get(&shard).cloned();
                                Some(Freshness::Session(tokens.unwrap_or_default().pairs()))
                            }
                            Level::Bounded { staleness_ms } => {
                                Some(Freshness::Bounded(Duration::from_millis(*staleness_ms)))
                            }
                        };
                        Packet::Read {
                            call,
                            shard,
                            keys: keys.clone(),
                            level: match level {
                                Level::Primary => ReadLevel::Primary,
                                _ => ReadLevel::Any,
                            },
                            freshness: freshness.map(|freshness| (freshness, patience_us)),
                        }
                    }
                };
                env.send(from, Endpoint::Node(node), packet);
            }
            None => {
                task.attempts = 0;
                task.targets.clear();
                env.send(
                    from,
                    Endpoint::Manager(manager),
                    Packet::Locate { call, shard },
                );
            }
        }
        self.wake(ATTEMPT_US, Wake::TimedOut { call }, env);
    }

    pub fn on_located(&mut self, call: u64, shard: ShardId, copies: Vec<usize>, env: &mut Env) {
        if !copies.is_empty() {
            self.routes.insert(shard, copies);
        }
        if self.is_on(call) {
            self.wake(PAUSE_US / 3, Wake::Retry { call }, env);
        }
    }

    pub fn on_answered(
        &mut self,
        call: u64,
        answer: Result<CallResult, Failure>,
        env: &mut Env,
        history: &mut History,
    ) {
        if let (true, Ok(CallResult::Queried(status))) = (self.is_asking(call), &answer) {
            return self.on_status(*status, env);
        }
        if !self.is_on(call) {
            return;
        }
        match answer {
            Ok(done) => self.finish(done, env, history),
            Err(failure) if self.takes_another_id(&failure, env, history) => {}
            Err(failure) => {
                if let (Some(task), Applied::Unknown) = (&mut self.task, failure.applied) {
                    task.open = true;
                }
                self.try_again(env, history, Some(failure));
            }
        }
    }

    fn finish(&mut self, done: CallResult, env: &mut Env, history: &mut History) {
        let (pair, result) = match &done {
            CallResult::Written(answer) => (answer.pair, format!("{:?}", answer.outcome)),
            CallResult::Read { token, found } => (*token, format!("{found:?}")),
            CallResult::Queried(_) => return,
        };
        if let (CallResult::Written(answer), Some(task)) = (&done, &self.task)
            && let PreparedStep::Write { request, .. } = &task.prepared
            && !answer.recorded
        {
            // It would run now if it came once more.
            self.last.take_if(|(_, last, _)| last.id == request.id);
        } else if let (CallResult::Written(_), Some(task)) = (&done, &self.task)
            && let PreparedStep::Write { keys, request, .. } = &task.prepared
        {
            let past = (task.shard, request.clone(), keys.clone());
            let past = Some(past).filter(|_| matches!(task.step, Step::Update { .. }));
            let seen = LastWrite {
                epoch: pair.epoch.0,
                version: pair.version.0,
            };
            let keys = keys.clone();
            self.workload.saw(keys, seen);
            past.into_iter().for_each(|past| self.remember(past));
        }
        self.keep(pair, env);
        self.record(env, history, EventKind::Ok, Some(result), Some(pair));
        self.close(env);
    }

    /// It may be asked again late.
    fn remember(&mut self, past: (ShardId, Request, Vec<String>)) {
        self.past.push_back(past);
        if self.past.len() > PAST_MAX {
            self.past.pop_front();
        }
    }

    /// I9, by all that this client ever saw; what it asks with is only what it has to keep.
    fn keep(&mut self, pair: LogPosition, env: &mut Env) {
        let Some(task) = &self.task else { return };
        let (shard, tokens) = (task.shard, self.tokens.entry(task.shard).or_default());
        let saw = self.saw.entry(shard).or_default();
        match &task.prepared {
            PreparedStep::Read {
                level: Level::Session,
                ..
            } => {
                let checked = env.invariants.on_session_read(shard, saw, pair);
                env.check(checked);
                let asked = tokens.pairs();
                tokens.settle(&asked, pair);
            }
            _ => tokens.raise(pair),
        }
        saw.push(pair);
    }

    fn try_again(&mut self, env: &mut Env, history: &mut History, failure: Option<Failure>) {
        let Some(task) = &mut self.task else { return };
        let advice = failure
            .as_ref()
            .map_or(Advice::TryElsewhere, |f| f.reason.advice());
        if failure.as_ref().is_some_and(|f| f.reason == Reason::Forked) {
            self.tokens.remove(&task.shard);
            self.saw.remove(&task.shard);
        }
        let over = env.now_us() >= task.deadline_us;
        let stop = matches!(
            advice,
            Advice::Stop | Advice::TellUnknown | Advice::NewClientId
        );
        if over || stop {
            let open = task.open;
            self.probes_failed += u64::from(task.probe);
            let kind = if open {
                EventKind::Unknown
            } else {
                EventKind::Failed
            };
            let why = failure.map_or("no answer".to_string(), |f| f.reason.to_string());
            self.record(env, history, kind, Some(why), None);
            return match open && self.queries.permille(ASK_PERMILLE) {
                true => self.ask_what_became(env),
                false => self.close(env),
            };
        }
        if let Some(node) = failure.as_ref().and_then(|f| f.metadata.get("primary"))
            && let Ok(id) = node.parse::<NodeId>()
            && let Some(Endpoint::Node(node)) = env.endpoint(id)
        {
            task.targets.push_front(node);
        }
        let call = task.call;
        self.wake(PAUSE_US, Wake::Retry { call }, env);
    }

    fn close(&mut self, env: &mut Env) {
        self.task = None;
        self.rest(env);
    }

    fn record(
        &self,
        env: &mut Env,
        history: &mut History,
        kind: EventKind,
        result: Option<String>,
        pair: Option<LogPosition>,
    ) {
        let Some(task) = &self.task else { return };
        let request = match &task.prepared {
            PreparedStep::Write { request, .. } => Some(request.id.to_string()),
            PreparedStep::Read { .. } => None,
        };
        let number = match &task.prepared {
            PreparedStep::Write { request, .. } => request.id.sequence.0,
            PreparedStep::Read { .. } => 0,
        };
        let (client, shard) = (self.number + 1, task.shard);
        env.note(format_args!(
            "c{client} {kind:?} s{shard} #{number} {pair:?} {result:?}"
        ));
        history.push(Line {
            index: 0,
            time_us: env.now_us(),
            client: self.number as u64,
            kind,
            request,
            step: task.step.clone(),
            result,
            pair: pair.map(|pair| pair.to_string()),
        });
    }
}
