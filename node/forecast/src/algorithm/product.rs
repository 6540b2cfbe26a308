//! Runs Understudy's real replication code in a forecast: every simulated server hosts replicas as a data node does.
//!
//! This is the third driver of `protocol::replicas`, besides the node's data threads and the fault simulator. There are
//! no managers: leases never expire, and shard assignments come from the scenario's placement. Only assignment requests
//! that change the in-sync set are granted.

mod across_shards;

use super::Algorithm;
use super::objects::Objects;
use super::pending::Pending;
use super::sizes::{size_of, volume_of};
use super::urgency::{Urgency, has_record};
use crate::costs::Unit;
use crate::defaults::{self, LOG_AGE_HOURS, TICK_MS};
use crate::scenario::{Arrivals, ReadsAt, Scenario, Updates};
use crate::transaction::Transaction;
use crate::world::{Placement, Server, Shard, StepContext};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use understudy_proto::limits::{DEADLINE_MS_DEFAULT, DELTA_RECORDS_MIN, DELTA_SCANS_MAX};
use understudy_proto::{
    ClientId, Epoch, Incarnation, LogPosition, NamespaceId, NodeId, ProcessId, ReplicaId,
    RequestId, Revision, Sequence, ShardId, StoreId,
};
use understudy_protocol::assignment::{Assignment, InSyncSet};
use understudy_protocol::computed::BuiltIn;
use understudy_protocol::control::message::AssignmentRequest;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::policy::{LOG_BYTES_DEFAULT, LogRetention};
use understudy_protocol::replicas::{Notice, Replicas, StepOutput};
use understudy_protocol::request::Request;
use understudy_protocol::shard::Settings;
use understudy_protocol::shard::effect::{Caller, Context, Effect, Input, Lease, Unbounded, Write};
use understudy_protocol::shard::message::Message;
use understudy_protocol::store::Batch;
use understudy_protocol::testing::{KnownClients, MemoryStore};
use understudy_protocol::time::{Duration, Instant};
use understudy_protocol::transaction::Layout;

/// The initial clock value, large enough that subtracting a duration cannot underflow.
const CLOCK_START: Instant = Instant(1_000_000_000);
const DEADLINE: Duration = Duration::from_millis(DEADLINE_MS_DEFAULT);
/// The maximum number of responses to one client that may be reordered under open-loop load.
const UNANSWERED_MAX: u64 = 64;

#[derive(Debug)]
pub struct Product<const IN_SYNC: bool> {
    hosts: Vec<Host>,
    assignments: Vec<AssignmentState>,
    propagation: Vec<ShardPropagation>,
    /// Batches that are being written to disk.
    batches: Pending<(Server, Batch)>,
    /// Transactions that wait for a response.
    waiting: Pending<Rc<Transaction>>,
    clients: KnownClients,
    objects: Objects,
    /// The maximum number of transactions that one client has in flight.
    in_flight_max: u64,
    /// True if the servers forward the requests that they cannot run.
    forwards: bool,
    wait_for: u32,
    min_in_sync: u32,
    /// The largest latency between two sites, including jitter.
    slowest_ms: f64,
    out: StepOutput,
}

/// The state of one simulated server.
#[derive(Debug)]
struct Host {
    me: ProcessId,
    copies: Replicas,
    store: MemoryStore,
    urgency: Urgency,
}

/// The part of a shard's assignment that the placement does not hold.
#[derive(Clone, Default, Debug)]
struct AssignmentState {
    revision: u64,
    /// The placement revision from which this state was computed.
    placement_revision: u64,
    members: BTreeSet<ReplicaId>,
}

/// The replication progress of one shard's replicas.
#[derive(Default, Debug)]
struct ShardPropagation {
    applied: BTreeMap<Server, u64>,
    /// Acknowledged updates, by version, that some replica may not have applied yet.
    acknowledged: BTreeMap<u64, Rc<Transaction>>,
}

struct PermanentLease;

impl Lease for PermanentLease {
    fn holds(&self, _: ShardId, _: Epoch, _: Instant) -> bool {
        true
    }
}

pub(super) fn shard_id(shard: Shard) -> ShardId {
    ShardId(shard.0 as u64 + 1)
}

fn shard_of(id: ShardId) -> Shard {
    Shard(id.0 as usize - 1)
}

fn node_of(server: Server) -> NodeId {
    NodeId(server.0 as u64 + 1)
}

fn server_of(node: NodeId) -> Server {
    Server(node.0 as usize - 1)
}

fn process(server: Server, incarnation: u64) -> ProcessId {
    ProcessId {
        node: node_of(server),
        store: StoreId(server.0 as u128 + 1),
        incarnation: Incarnation(incarnation),
    }
}

fn replicas_of(me: ProcessId) -> Replicas {
    let settings = Settings {
        interval: defaults::heartbeat_interval(),
        log_bytes: LOG_BYTES_DEFAULT,
        delta_records_min: DELTA_RECORDS_MIN,
        delta_scans_max: DELTA_SCANS_MAX,
        log_age: Duration::from_millis(LOG_AGE_HOURS * 3_600_000),
        buffers_records: true,
        steps: Default::default(),
    };
    Replicas::new(me, settings)
}

impl<const IN_SYNC: bool> Algorithm for Product<IN_SYNC> {
    type Message = (Shard, Message);

    const TICK_MS: Option<u64> = Some(TICK_MS);

    fn new(scenario: &Scenario) -> Self {
        let objects = Objects::new(&scenario.load);
        let placement = Placement::new(scenario);
        let host = |server: usize| {
            let me = process(Server(server), 1);
            let mut store = MemoryStore::new();
            store.feature_level = FeatureLevel::KNOWN;
            let is_here = |shard: &Shard| placement.copies(*shard).contains(&Server(server));
            for shard in placement.shards().filter(is_here) {
                let written = store.write(objects.initial(shard));
                written.expect("an in-memory store accepts every write");
            }
            store.sync();
            Host {
                me,
                copies: replicas_of(me),
                store,
                urgency: Urgency::default(),
            }
        };
        let load = &scenario.load;
        let namespace = scenario.replication.namespace();
        let wan = scenario.wan.iter().flatten();
        let latencies = wan.map(|link| link.latency_ms + link.jitter_ms);
        Product {
            hosts: (0..scenario.servers()).map(host).collect(),
            assignments: vec![AssignmentState::default(); load.shards as usize],
            propagation: (0..load.shards)
                .map(|_| ShardPropagation::default())
                .collect(),
            batches: Pending::new(),
            waiting: Pending::new(),
            clients: KnownClients {
                replication_format: namespace.replication_format,
                conflict_policy: namespace.conflicts,
                dedup_retention: namespace.dedup_retention(),
                log_retention: LogRetention {
                    shards: load.shards as u32,
                    ..LogRetention::default()
                },
                transactions: namespace.transactions,
                layout: namespace.transactions.then_some(Layout {
                    first: shard_id(Shard(0)),
                    shards: load.shards as u32,
                }),
                ..KnownClients::default()
            },
            objects,
            in_flight_max: match load.arrivals {
                Arrivals::Closed => 1,
                Arrivals::Open | Arrivals::Steady => UNANSWERED_MAX,
            },
            forwards: scenario.replication.updates == Updates::Forward,
            wait_for: scenario.replication.wait_for as u32,
            min_in_sync: namespace.min_in_sync,
            slowest_ms: latencies.fold(0.0, f64::max),
            out: StepOutput::default(),
        }
    }

    /// Leaves time for the replicas to subscribe. They retry until their timeout covers the slowest link.
    fn settles_ms(&self) -> f64 {
        1_000.0 + 40.0 * self.slowest_ms
    }

    fn runs_at(&self, at: Server, transaction: &Transaction, placement: &Placement) -> Server {
        let shard = transaction.shard;
        // A node without a replica forwards every read to the primary.
        let is_forwarded = self.forwards && !placement.copies(shard).contains(&at);
        match is_forwarded || needs_primary(transaction, placement) {
            true => placement.primary(shard),
            false => placement.nearest_replica(at, shard),
        }
    }

    fn on_request(
        &mut self,
        transaction: Rc<Transaction>,
        ctx: &mut StepContext<'_, Self::Message>,
    ) {
        // The participants of a transaction across shards execute the other operations.
        let operations = transaction.operations.iter();
        let own = operations.filter(|operation| operation.shard == transaction.shard);
        ctx.execute_on(own.map(|operation| operation.object));
        if transaction.is_update() {
            self.write(transaction, ctx);
        } else if let Some(keys) = self.deferred_keys(&transaction, ctx) {
            self.defer_read(transaction, keys, ctx);
        } else if self.may_read(transaction.shard, ctx) {
            ctx.answer(&transaction);
        } else {
            ctx.refuse(&transaction);
        }
    }

    fn on_message(
        &mut self,
        from: Server,
        (shard, message): Self::Message,
        ctx: &mut StepContext<'_, Self::Message>,
    ) {
        if let Some(message) = self.relay_or_accept(shard, message, ctx) {
            if matches!(message, Message::Transaction(_)) {
                ctx.charge(Unit::Commit, 1.0);
            }
            let from = node_of(from);
            self.step(shard, Input::Message { from, message }, ctx);
        }
    }

    fn on_durable(&mut self, numbers: &[u64], ctx: &mut StepContext<'_, Self::Message>) {
        // Like the node's writer, this reports only the newest durable batch of each shard.
        let mut persisted = BTreeMap::new();
        let host = &mut self.hosts[ctx.at().0];
        for number in numbers {
            let Some((_, batch)) = self.batches.take(*number) else {
                continue;
            };
            persisted.insert(shard_of(batch.shard), batch.number);
            let written = host.store.write(batch);
            written.expect("an in-memory store accepts every write");
        }
        host.store.sync();
        for (shard, number) in persisted {
            self.step(shard, Input::Persisted { number }, ctx);
            self.record_applied(shard, ctx);
        }
    }

    fn on_tick(&mut self, ctx: &mut StepContext<'_, Self::Message>) {
        let (at, now) = (ctx.at(), now(ctx));
        let replicas = self.hosts[at.0].copies.iter();
        let shards = replicas.map(|(id, replica)| {
            let (shard, known) = (
                shard_of(id),
                replica.assignment().map(|assignment| assignment.revision.0),
            );
            let is_new = known.unwrap_or_default() < self.assignments[shard.0].revision;
            let is_due = replica.next_tick().is_some_and(|due| due <= now);
            (shard, is_new, is_due)
        });
        let here = shards.filter(|(shard, ..)| ctx.serves(*shard));
        let affected: Vec<_> = here.filter(|(_, new, due)| *new || *due).collect();
        for (shard, is_new, is_due) in affected {
            if is_new {
                self.assign(shard, ctx);
            }
            if is_due {
                self.step(shard, Input::Tick, ctx);
            }
        }
    }

    fn on_row(&mut self, shard: Shard, ctx: &mut StepContext<'_, Self::Message>) {
        self.assignments[shard.0].refresh(shard, ctx.placement(), &self.hosts);
        self.assign(shard, ctx);
    }

    fn on_down(&mut self, server: Server) {
        self.batches.retain(|(owner, _)| *owner != server);
        // The server's next process finds only the durable data.
        let host = &mut self.hosts[server.0];
        host.store.crash(0);
        host.me = process(server, host.me.incarnation.0 + 1);
        host.copies = replicas_of(host.me);
        host.urgency = Urgency::default();
    }

    /// Picks the replica with the longest log, as the managers do.
    fn successor(&self, shard: Shard, candidates: &[Server]) -> Server {
        let end = |server: &&Server| {
            let replica = self.hosts[server.0].copies.get(shard_id(shard));
            let end = replica.map(|replica| replica.report().position);
            (end, std::cmp::Reverse(**server))
        };
        *candidates
            .iter()
            .max_by_key(end)
            .expect("there is a candidate")
    }
}

impl<const IN_SYNC: bool> Product<IN_SYNC> {
    fn write(&mut self, transaction: Rc<Transaction>, ctx: &mut StepContext<'_, (Shard, Message)>) {
        ctx.decide(&transaction);
        let id = RequestId {
            client: ClientId(transaction.client as u128 + 1),
            sequence: Sequence(transaction.sequence),
        };
        let answered = Sequence(transaction.sequence.saturating_sub(self.in_flight_max));
        let (operations, conditions) = self.objects.content(&transaction);
        let request = Request::new(id, NamespaceId(1), operations, conditions, answered);
        let shard = transaction.shard;
        let write = Write {
            caller: Caller(self.waiting.put(transaction)),
            request,
            copies: self.wait_for,
            deadline: now(ctx) + DEADLINE,
            consent: None,
        };
        self.step(shard, Input::Write(write), ctx);
    }

    fn may_read(&self, shard: Shard, ctx: &StepContext<'_, (Shard, Message)>) -> bool {
        let host = &self.hosts[ctx.at().0];
        let Some(replica) = host.copies.get(shard_id(shard)) else {
            return false;
        };
        match ctx.placement().primary(shard) == ctx.at() {
            true => replica.check_primary(&context(host, &self.clients, now(ctx))),
            false => replica.check_readable(),
        }
        .is_ok()
    }

    /// Delivers the shard's assignment to this server's replica, and opens the replica if needed.
    fn assign(&mut self, shard: Shard, ctx: &mut StepContext<'_, (Shard, Message)>) {
        let assignment = self.assignment(shard, ctx.placement());
        let (host, id) = (&mut self.hosts[ctx.at().0], shard_id(shard));
        if host.copies.must_open(id, &assignment) {
            let saved = host.store.open_shard(id);
            let saved = saved.expect("an in-memory store is never corrupt");
            host.copies.open(id, saved, now(ctx));
        }
        self.step(shard, Input::Assignment(Box::new(assignment)), ctx);
    }

    fn assignment(&self, shard: Shard, placement: &Placement) -> Assignment {
        let state = &self.assignments[shard.0];
        let id = |server: &Server| self.hosts[server.0].me;
        let (primary, others) = placement
            .copies(shard)
            .split_first()
            .expect("a shard has a primary");
        // If only the primary's site is in sync, replicas at other sites follow as joining replicas, which no write
        // waits for.
        let is_counted = |replica: &&Server| !IN_SYNC || placement.is_eager(*primary, **replica);
        let (secondaries, joining): (Vec<&Server>, Vec<&Server>) =
            others.iter().partition(is_counted);
        let copies =
            |list: Vec<&Server>| list.into_iter().map(|replica| id(replica).copy()).collect();
        Assignment {
            revision: Revision(state.revision),
            epoch: Epoch(placement.epoch(shard)),
            primary: Some(id(primary)),
            secondaries: copies(secondaries),
            joining: copies(joining),
            leaving: Vec::new(),
            oldest_open_cut: None,
            own_cuts: Vec::new(),
            in_sync: IN_SYNC.then(|| InSyncSet {
                members: state.members.clone(),
                eligible: BTreeSet::new(),
                min: self.min_in_sync,
            }),
            witnesses: BTreeSet::new(),
            forced: None,
            deleted: false,
            children: None,
            is_heir: false,
        }
    }

    // ---- steps

    fn step(&mut self, shard: Shard, input: Input, ctx: &mut StepContext<'_, (Shard, Message)>) {
        let now = now(ctx);
        let mut out = std::mem::take(&mut self.out);
        let host = &mut self.hosts[ctx.at().0];
        let context = Context {
            now,
            wall_ms: now.0 / 1_000,
            stored: &host.store,
            lease: &PermanentLease,
            clients: &self.clients,
            pace: &Unbounded,
            functions: &BuiltIn,
        };
        let id = shard_id(shard);
        let awaited = host.urgency.track_awaited_write(&host.copies, id, &input);
        host.copies.step(&context, id, input, &mut out);
        for effect in out.effects.drain(..) {
            self.apply_effect(shard, effect, awaited, ctx);
        }
        for notice in out.notices.drain(..) {
            self.grant(shard, notice);
        }
        self.out = out;
    }

    /// Executes an effect. `awaited` means that a client waits for the batch to become durable.
    fn apply_effect(
        &mut self,
        shard: Shard,
        effect: Effect,
        awaited: bool,
        ctx: &mut StepContext<'_, (Shard, Message)>,
    ) {
        match effect {
            Effect::Persist(batch) => {
                let volume = volume_of(&batch, IN_SYNC);
                let awaited = awaited || (self.clients.transactions && has_record(&batch));
                let number = self.batches.put((ctx.at(), batch));
                match awaited {
                    true => ctx.write(number, volume),
                    false => ctx.write_in_background(number, volume),
                }
            }
            Effect::Send { to, message } => {
                let bytes = size_of(&message);
                let urgency = &self.hosts[ctx.at().0].urgency;
                match urgency.is_message_awaited(shard_id(shard), &message) {
                    true => ctx.send(server_of(to), bytes, (shard, message)),
                    false => ctx.send_in_background(server_of(to), bytes, (shard, message)),
                }
            }
            Effect::Reply { caller, response } => {
                let Some(transaction) = self.waiting.take(caller.0) else {
                    return;
                };
                match response {
                    Ok(response) => self.acknowledge(transaction, response.pair, ctx),
                    Err(_) => ctx.refuse(&transaction),
                }
            }
            Effect::SendToShard { shard, message } => self.route(shard_of(shard), message, ctx),
            Effect::Read {
                caller, response, ..
            } => match (self.waiting.take(caller.0), response) {
                (Some(transaction), Ok(_)) => ctx.answer(&transaction),
                (Some(transaction), Err(_)) => ctx.refuse(&transaction),
                (None, _) => {}
            },
            Effect::Broken(error) => panic!("{}: {error}", shard_id(shard)),
            // A forecast requests no seals or scrubs, and the other effects are only for the operator.
            _ => {}
        }
    }

    /// Grants a replica's request to change the in-sync set, in place of the managers.
    fn grant(&mut self, shard: Shard, notice: Notice) {
        let state = &mut self.assignments[shard.0];
        let changed = match notice {
            Notice::Request(AssignmentRequest::AddInSync { copy: replica, .. }) => {
                state.members.insert(replica)
            }
            Notice::Request(AssignmentRequest::DropInSync { copy: replica, .. }) => {
                state.members.remove(&replica)
            }
            _ => false,
        };
        state.revision += u64::from(changed);
    }

    // ---- replication progress

    fn acknowledge(
        &mut self,
        transaction: Rc<Transaction>,
        position: LogPosition,
        ctx: &mut StepContext<'_, (Shard, Message)>,
    ) {
        let propagation = &mut self.propagation[transaction.shard.0];
        let version = position.version.0;
        let others = ctx.others(transaction.shard);
        let has_applied = |replica: &&Server| {
            propagation
                .applied
                .get(*replica)
                .is_some_and(|at| *at >= version)
        };
        let applied = others.iter().filter(has_applied).count();
        (0..applied).for_each(|_| ctx.on_applied(&transaction));
        // In `in_sync` mode, secondaries store an update first and apply it when they learn that it is committed.
        let stored = |replica: &Server| {
            let replica = self.hosts[replica.0]
                .copies
                .get(shard_id(transaction.shard));
            replica.is_some_and(|replica| replica.report().durable >= position)
        };
        if others.iter().any(stored) {
            ctx.on_stored(&transaction);
        }
        ctx.answer(&transaction);
        if applied < others.len() {
            propagation.acknowledged.insert(version, transaction);
        }
    }

    /// Records the updates that this server's secondary has applied since the last call.
    fn record_applied(&mut self, shard: Shard, ctx: &mut StepContext<'_, (Shard, Message)>) {
        let at = ctx.at();
        if ctx.placement().primary(shard) == at {
            return;
        }
        let replica = self.hosts[at.0].copies.get(shard_id(shard));
        let Some(applied) = replica.map(|replica| replica.report().applied.version.0) else {
            return;
        };
        let propagation = &mut self.propagation[shard.0];
        let previous = propagation.applied.insert(at, applied).unwrap_or_default();
        let unapplied = propagation.acknowledged.range(previous + 1..);
        for (_, transaction) in unapplied.take_while(|(version, _)| **version <= applied) {
            ctx.on_applied(transaction);
        }
        let replicas = ctx.others(shard).into_iter().chain([at]);
        let primary = ctx.placement().primary(shard);
        let others = replicas.filter(|replica| *replica != primary);
        let reached = others.map(|replica| {
            propagation
                .applied
                .get(&replica)
                .copied()
                .unwrap_or_default()
        });
        let everywhere = reached.min().unwrap_or_default();
        while let Some(oldest) = propagation.acknowledged.first_entry()
            && *oldest.key() <= everywhere
        {
            oldest.remove();
        }
    }
}

impl AssignmentState {
    /// Updates the state if the placement has changed since it was computed.
    fn refresh(&mut self, shard: Shard, placement: &Placement, hosts: &[Host]) {
        let revision = placement.revision(shard);
        if self.placement_revision == revision {
            return;
        }
        let primary = placement.primary(shard);
        let eager = placement.copies(shard).iter();
        let eager = eager.filter(|replica| placement.is_eager(primary, **replica));
        let eager: BTreeSet<ReplicaId> = eager.map(|replica| hosts[replica.0].me.copy()).collect();
        match self.placement_revision {
            0 => self.members = eager,
            // A returning replica rejoins the in-sync set only after it has caught up.
            _ => self.members.retain(|replica| eager.contains(replica)),
        }
        self.members.insert(hosts[primary.0].me.copy());
        self.placement_revision = revision;
        self.revision += 1;
    }
}

fn needs_primary(transaction: &Transaction, placement: &Placement) -> bool {
    transaction.is_update()
        || placement.reads_at() == ReadsAt::Primary
        || transaction.spans_shards()
}

fn now<M>(ctx: &StepContext<'_, M>) -> Instant {
    CLOCK_START + Duration(ctx.now_us())
}

fn context<'a>(host: &'a Host, clients: &'a KnownClients, now: Instant) -> Context<'a> {
    Context {
        now,
        wall_ms: now.0 / 1_000,
        stored: &host.store,
        lease: &PermanentLease,
        clients,
        pace: &Unbounded,
        functions: &BuiltIn,
    }
}
