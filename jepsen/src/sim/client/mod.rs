//! A simulated client. It runs the steps of its workload one at a time, and retries each under the same request id
//! until the deadline.
//!
//! The client tries the shard's cached replicas in order, follows redirects to the primary, and asks the managers when
//! the list is exhausted. After an attempt with an unknown outcome, the step stays *unknown* unless a later attempt
//! succeeds. `requests` builds requests from steps, `outcome_query` looks up unknown outcomes, and `gateway` models
//! callers that share a client id. `growth` follows a namespace that grows.

mod gateway;
mod growth;
mod outcome_query;
mod requests;

use crate::rng::{Purpose, SeededRng};
use crate::sim::env::{Env, wall_ms};
use crate::sim::event::{CallResult, Packet, Wake};
use crate::sim::history::{EventKind, History, Line};
use crate::sim::network::Endpoint;
use crate::sim::workload::{LastWrite, Level, MixedWorkload, Step};
use crate::sim::world::World;
use outcome_query::{OutcomeQuery, QUERY_PERMILLE};
use requests::{PreparedStep, SentUpdate};
use std::collections::{BTreeMap, VecDeque};
use understudy_client::ShardTokens;
use understudy_proto::failure::{Advice, Applied, Failure, Reason};
use understudy_proto::{ClientId, LogPosition, NodeId, RequestId, Sequence, ShardId};
use understudy_protocol::assignment::Children;
use understudy_protocol::tables::Command;
use understudy_protocol::time::Duration;

const ATTEMPT_TIMEOUT_US: u64 = 400_000;
/// The delay before a retry.
const PAUSE_US: u64 = 30_000;
/// The number of attempts after which the client asks the managers for the route, whatever the responses were.
const ATTEMPTS_MAX: u32 = 4;
/// The number of old updates that a client keeps in order to resend them late.
const PAST_MAX: usize = 24;
/// The chances that a step resends an old update, and that it ends the session.
const LATE_PERMILLE: u32 = 40;
const END_PERMILLE: u32 = 4;
/// In a world whose readers demand fresh data (`fresh_readers`), the clients from this index on are those readers.
const READERS_FROM: usize = 2;

/// The size of the cluster and the range of its shard ids.
#[derive(Clone, Copy, Debug)]
pub struct ClusterLayout {
    pub first_shard: ShardId,
    pub shards: u32,
    pub managers: usize,
    pub nodes: usize,
    /// True if all shards belong to one namespace.
    pub is_single: bool,
    /// True if that namespace has transactions across shards.
    pub has_transactions: bool,
}

#[derive(Debug)]
pub struct Client {
    number: usize,
    id: ClientId,
    rng: SeededRng,
    /// A separate random stream for resolving conflicts, so that those draws do not shift any others.
    decisions: SeededRng,
    workload: MixedWorkload,
    /// The initial layout, and the children of each shard that the client knows to be replaced.
    layout: ClusterLayout,
    splits: BTreeMap<ShardId, Children>,
    sequence: u64,
    calls: u64,
    /// The nodes of each shard's replicas, the primary first.
    routes: BTreeMap<ShardId, Vec<usize>>,
    task: Option<Task>,
    /// The outcome query that runs in place of a task, and the request that it is about.
    query: Option<OutcomeQuery>,
    queried: Option<SentUpdate>,
    /// The random stream that decides whether an unknown outcome is looked up.
    queries: SeededRng,
    /// A step that never ran, and is to be redone under a new request id.
    redo: Option<Step>,
    /// The last update.
    last: Option<SentUpdate>,
    /// Acknowledged updates and some that never ran, the newest last.
    past: VecDeque<SentUpdate>,
    /// True if the client reports up to which sequence number it has all responses.
    sends_floor: bool,
    /// True if the client shares one id with other clients (see `gateway`). The first client never does, because its
    /// probes need a definite outcome.
    shares_id: bool,
    /// True if every third update has an idempotency key.
    uses_keys: bool,
    /// Steps that run before those of the workload, to test that shards take writes.
    pub probes: VecDeque<Step>,
    /// True if the client starts no further step once the probes are done.
    pub resting: bool,
    /// The number of probes that failed or had an unknown outcome.
    pub probes_failed: u64,
    think_us: u64,
    /// The tokens for session reads, kept as the Rust client keeps them.
    tokens: BTreeMap<ShardId, ShardTokens>,
    /// Every log position in a response since the last `FORKED` error, which means that a token's record was lost.
    observed: BTreeMap<ShardId, Vec<LogPosition>>,
}

/// A step in progress.
#[derive(Debug)]
struct Task {
    step: Step,
    shard: ShardId,
    prepared: PreparedStep,
    probe: bool,
    deadline_us: u64,
    /// The id of the current call. Responses to earlier calls are ignored.
    call: u64,
    /// The nodes that are still to be tried.
    targets: VecDeque<usize>,
    attempts: u32,
    /// True if some attempt may have taken effect.
    may_have_run: bool,
}

impl Client {
    pub fn new(world: &World, number: usize, layout: ClusterLayout) -> Client {
        let seed = world.seed;
        let mut workload = MixedWorkload::new(seed, number as u64, world.shards_max());
        if world.fresh_readers && number >= READERS_FROM {
            workload.read_fresh();
        }
        if number > 0 && world.expiry.as_ref().is_some_and(|it| it.has_logins) {
            workload.login_steps = Some(0);
        }
        workload.ttl_max_ms = world.expiry.as_ref().map(|expiry| expiry.ttl_max_ms);
        workload.transactions = world.transactions.map(|it| it.mix);
        let mut rng = SeededRng::new(seed, Purpose::Clients, 500 + number as u64);
        Client {
            number,
            id: ClientId::from_parts(wall_ms(0) + number as u64, rng.next_u128() >> 54),
            workload,
            layout,
            splits: BTreeMap::new(),
            sequence: 0,
            calls: 0,
            routes: BTreeMap::new(),
            task: None,
            query: None,
            queried: None,
            queries: SeededRng::new(seed, Purpose::Questions, number as u64),
            redo: None,
            last: None,
            past: VecDeque::new(),
            sends_floor: rng.permille(600) && !world.gateway,
            shares_id: world.gateway && number > 0,
            uses_keys: world.uses_keys(),
            probes: VecDeque::new(),
            resting: false,
            probes_failed: 0,
            think_us: rng.between(2_000, 60_000),
            rng,
            decisions: SeededRng::new(seed, Purpose::Decisions, 2_000 + number as u64),
            tokens: BTreeMap::new(),
            observed: BTreeMap::new(),
        }
    }

    pub fn is_idle(&self) -> bool {
        self.task.is_none() && self.query.is_none()
    }

    pub fn on_wake(&mut self, wake: Wake, env: &mut Env, history: &mut History) {
        match wake {
            Wake::Next => self.begin_step(env, history),
            Wake::Retry { call } if self.is_current(call) => self.attempt(env),
            Wake::TimedOut { call } if self.is_current(call) => {
                if let Some(task) = &mut self.task {
                    task.may_have_run = true;
                }
                self.retry_or_fail(env, history, None);
            }
            Wake::TimedOut { call } => self.on_query_timeout(call, env),
            Wake::Retry { .. } => {}
        }
    }

    fn is_current(&self, call: u64) -> bool {
        self.task.as_ref().is_some_and(|task| task.call == call)
    }

    fn wake(&self, delay_us: u64, wake: Wake, env: &mut Env) {
        env.wake_client(delay_us, self.number, wake);
    }

    fn begin_step(&mut self, env: &mut Env, history: &mut History) {
        if !self.is_idle() {
            return;
        }
        let probe = self.probes.pop_front();
        if probe.is_none() && self.resting {
            return;
        }
        let is_probe = probe.is_some();
        let redo = self.redo.take_if(|_| !is_probe);
        // A probe or a redone step runs unchanged, without random variations.
        let planned = is_probe || redo.is_some();
        let step = probe.or(redo).unwrap_or_else(|| self.workload.step());
        self.load_shared_id(env);
        if !planned && self.rng.permille(END_PERMILLE) {
            self.end_session(env);
        }
        // A client that logs in retries its conflict before the shard drops the outcome.
        let is_conflict = |id| env.conflicts.iter().any(|it| it.reference.request == id);
        let conflict = self
            .workload
            .login_steps
            .and_then(|_| self.past.iter().position(|it| is_conflict(it.request.id)));
        let late = !planned && (self.rng.permille(LATE_PERMILLE) || conflict.is_some());
        let chosen = match late.then(|| self.late_duplicate(conflict)).flatten() {
            Some(late) => Some((Step::Again, late)),
            None if planned => None,
            None => self.resolve_conflict(env),
        };
        let (step, prepared) = match chosen {
            Some((step, prepared)) => (step, Some(prepared)),
            None => {
                let prepared = self.prepare(&step);
                (step, prepared)
            }
        };
        self.store_shared_id(env);
        let Some((shard, prepared)) = prepared else {
            return self.schedule_next(env);
        };
        let timeout = if is_probe {
            20_000_000
        } else if env.world.dense {
            // A client that waits long for one shard would write nothing to the other.
            self.rng.between(100_000, 1_000_000)
        } else {
            self.rng.between(500_000, 6_000_000)
        };
        self.task = Some(Task {
            step,
            shard,
            prepared,
            probe: is_probe,
            deadline_us: env.now_us() + timeout,
            call: 0,
            targets: VecDeque::new(),
            attempts: 0,
            may_have_run: false,
        });
        self.record(env, history, EventKind::Invoke, None, None);
        self.attempt(env);
        if self.layout.has_transactions && !planned {
            self.give_up_sometimes(env);
        }
    }

    fn schedule_next(&mut self, env: &mut Env) {
        let think = self.rng.between(self.think_us / 2, self.think_us * 2);
        self.wake(think, Wake::Next, env);
    }

    /// Ends the session and continues under a new client id.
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
        self.id = ClientId::from_parts(at, self.rng.next_u128() >> 54);
        self.sequence = 0;
        self.last = None;
    }

    /// Makes one call: to the next replica in the list, or to a manager if the list is exhausted.
    fn attempt(&mut self, env: &mut Env) {
        self.reroute();
        self.calls += 1;
        let call = self.calls;
        let manager = self.rng.index(self.layout.managers);
        let Some(task) = &mut self.task else { return };
        task.call = call;
        if task.targets.is_empty() && task.attempts < ATTEMPTS_MAX {
            task.targets
                .extend(self.routes.get(&task.shard).into_iter().flatten());
            if matches!(&task.prepared, PreparedStep::Read { level, .. } if *level != Level::Primary)
            {
                // Any replica will do, so the list starts at a random one.
                let first = self.rng.index(task.targets.len().max(1));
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
                let timeout = Duration(task.deadline_us.saturating_sub(env.now_us()));
                let body = task.prepared.next_call(self.tokens.get(&shard), timeout);
                env.send(
                    from,
                    Endpoint::Node(node),
                    Packet::Call { call, shard, body },
                );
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
        self.wake(ATTEMPT_TIMEOUT_US, Wake::TimedOut { call }, env);
    }

    pub fn on_located(&mut self, call: u64, shard: ShardId, replicas: Vec<usize>, env: &mut Env) {
        if !replicas.is_empty() {
            self.routes.insert(shard, replicas);
        } else if self.is_current(call) {
            self.learn_split(shard, env);
        }
        if self.is_current(call) {
            self.wake(PAUSE_US / 3, Wake::Retry { call }, env);
        }
    }

    pub fn on_answered(
        &mut self,
        call: u64,
        response: Result<CallResult, Failure>,
        env: &mut Env,
        history: &mut History,
    ) {
        if let (true, Ok(CallResult::Queried(status))) = (self.is_querying(call), &response) {
            return self.on_status(*status, env);
        }
        if !self.is_current(call) {
            return;
        }
        match response {
            Ok(done) => self.finish(done, env, history),
            Err(failure) if self.retry_with_new_id(&failure, env, history) => {}
            Err(failure) => {
                if let (Some(task), Applied::Unknown) = (&mut self.task, failure.applied) {
                    task.may_have_run = true;
                }
                self.retry_or_fail(env, history, Some(failure));
            }
        }
    }

    fn finish(&mut self, done: CallResult, env: &mut Env, history: &mut History) {
        let (position, result) = match &done {
            CallResult::Written(response) => (response.pair, format!("{:?}", response.outcome)),
            CallResult::Read { token, found } => (*token, format!("{found:?}")),
            CallResult::Queried(_) => return,
        };
        if let (CallResult::Written(response), Some(task)) = (&done, &self.task)
            && let PreparedStep::Write { request, .. } = &task.prepared
            && !response.recorded
        {
            // The request left no dedup entry, so resending it would execute it.
            self.last.take_if(|last| last.request.id == request.id);
        } else if let (CallResult::Written(_), Some(task)) = (&done, &self.task)
            && let PreparedStep::Write { keys, request, .. } = &task.prepared
        {
            let is_update = matches!(task.step, Step::Update { .. });
            let past = is_update.then(|| SentUpdate::new(task.shard, request, keys));
            let seen = LastWrite {
                epoch: position.epoch.0,
                version: position.version.0,
            };
            let keys = keys.clone();
            self.workload.on_written(keys, seen);
            past.into_iter().for_each(|past| self.remember(past));
        }
        self.track_position(position, env);
        self.record(env, history, EventKind::Ok, Some(result), Some(position));
        self.end_step(env);
    }

    /// Keeps an update so that it can be resent late.
    fn remember(&mut self, past: SentUpdate) {
        self.past.push_back(past);
        // A client that logs in keeps its updates until the orphaned ones have returned.
        if self.past.len() > PAST_MAX && self.workload.login_steps.is_none() {
            self.past.pop_front();
        }
    }

    /// Updates the session tokens and checks I9. The check uses every position that the client has seen, although
    /// requests carry only the tokens.
    fn track_position(&mut self, position: LogPosition, env: &mut Env) {
        let Some(task) = &self.task else { return };
        let (shard, tokens) = (task.shard, self.tokens.entry(task.shard).or_default());
        let observed = self.observed.entry(shard).or_default();
        match &task.prepared {
            PreparedStep::Read {
                level: Level::Session,
                ..
            } => {
                let checked = env.invariants.on_session_read(shard, observed, position);
                env.check(checked);
                let required = tokens.pairs();
                tokens.settle(&required, position);
            }
            _ => tokens.raise(position),
        }
        observed.push(position);
    }

    fn retry_or_fail(&mut self, env: &mut Env, history: &mut History, failure: Option<Failure>) {
        let Some(task) = &mut self.task else { return };
        let advice = failure
            .as_ref()
            .map_or(Advice::TryElsewhere, |f| f.reason.advice());
        if failure.as_ref().is_some_and(|f| f.reason == Reason::Forked) {
            self.tokens.remove(&task.shard);
            self.observed.remove(&task.shard);
        }
        let expired = env.now_us() >= task.deadline_us;
        let stop = matches!(
            advice,
            Advice::Stop | Advice::TellUnknown | Advice::NewClientId
        );
        if expired || stop {
            let may_have_run = task.may_have_run;
            // Under a shared id, or with compactions, an outcome can expire before its response arrives.
            let is_compacted = env
                .world
                .tuning
                .compaction_rule()
                .is_some_and(|rule| (rule.expires_outcomes_of)(self.id))
                && failure
                    .as_ref()
                    .is_some_and(|it| it.reason == Reason::RequestExpired);
            self.probes_failed +=
                u64::from(task.probe && (expired || !(self.shares_id || is_compacted)));
            let kind = if may_have_run {
                EventKind::Unknown
            } else {
                EventKind::Failed
            };
            let reason = failure.map_or("no answer".to_string(), |f| f.reason.to_string());
            self.record(env, history, kind, Some(reason), None);
            return match may_have_run && self.queries.permille(QUERY_PERMILLE) {
                true => self.start_query(env),
                false => self.end_step(env),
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

    fn end_step(&mut self, env: &mut Env) {
        self.task = None;
        self.schedule_next(env);
    }

    fn record(
        &self,
        env: &mut Env,
        history: &mut History,
        kind: EventKind,
        result: Option<String>,
        position: Option<LogPosition>,
    ) {
        let Some(task) = &self.task else { return };
        let id = match &task.prepared {
            PreparedStep::Write { request, .. } => Some(request.id),
            PreparedStep::Read { .. } => None,
        };
        let (request, number) = (
            id.map(|it| it.to_string()),
            id.map_or(0, |it| it.sequence.0),
        );
        let (client, shard) = (self.number + 1, task.shard);
        env.note(format_args!(
            "c{client} {kind:?} s{shard} #{number} {position:?} {result:?}"
        ));
        history.push(Line {
            index: 0,
            time_us: env.now_us(),
            client: self.number as u64,
            kind,
            request,
            step: task.step.clone(),
            result,
            pair: position.map(|position| position.to_string()),
        });
    }
}
