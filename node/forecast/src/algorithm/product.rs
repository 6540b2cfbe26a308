//! The product's own decisions: every server holds copies as a node does, and they replicate as nodes do.
//!
//! This is the third driver of `protocol::copies`, beside the node's threads and the fault simulator. It has no managers: every lease
//! holds, and the scenario's placement gives the rows. Of what copies ask of managers it grants what concerns the in-sync set.

use super::Algorithm;
use super::haste::Haste;
use super::pending::Pending;
use super::sizes::{size_of, volume_of};
use crate::scenario::{Arrivals, Forward, Scenario};
use crate::transaction::Transaction;
use crate::world::{Placement, Server, Shard, Turn};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use understudy_proto::{
    ClientId, CopyId, Epoch, Incarnation, LogPosition, NamespaceId, NodeId, ProcessId, RequestId,
    Revision, Sequence, ShardId, StoreId,
};
use understudy_protocol::assignment::{Assignment, InSyncSet};
use understudy_protocol::computed::BuiltIn;
use understudy_protocol::control::message::Ask;
use understudy_protocol::copies::{Copies, Notice, StepOutput};
use understudy_protocol::policy::ReplicationFormat;
use understudy_protocol::request::{Op, Request};
use understudy_protocol::shard::Settings;
use understudy_protocol::shard::effect::{Caller, Context, Effect, Input, Lease, Unbounded, Write};
use understudy_protocol::shard::message::Message;
use understudy_protocol::store::Batch;
use understudy_protocol::testing::{KnownClients, MemoryStore};
use understudy_protocol::time::{Duration, Instant};

/// How often a node's thread lets time pass for those of its copies that wait for something.
const TICK_MS: u64 = 10;
/// The nodes' heartbeat interval.
const INTERVAL_MS: u64 = 100;
/// Clocks begin here, so that nothing lies before their start.
const CLOCK_BEGINS: Instant = Instant(1_000_000_000);
const DEADLINE: Duration = Duration::from_millis(10_000);
/// What copies that follow need is kept in any case; more of the log would only take memory.
const LOG_BYTES: u64 = 64 * 1024;
const LOG_AGE: Duration = Duration::from_millis(600_000);
/// So many answers of a client may overtake each other where it does not wait for them.
const UNANSWERED_MAX: u64 = 64;

#[derive(Debug)]
pub struct Product<const IN_SYNC: bool> {
    hosts: Vec<Host>,
    rows: Vec<Row>,
    spreads: Vec<ShardPropagation>,
    /// On their way to a disk.
    batches: Pending<(Server, Batch)>,
    /// Who waits for an answer.
    waiting: Pending<Rc<Transaction>>,
    clients: KnownClients,
    /// The keys of all objects, four bytes each.
    keys: Bytes,
    value: Bytes,
    /// A client has so many transactions under way at most.
    unanswered: u64,
    wait_for: u32,
    slowest_ms: f64,
    out: StepOutput,
}

/// A server.
#[derive(Debug)]
struct Host {
    me: ProcessId,
    copies: Copies,
    store: MemoryStore,
    haste: Haste,
}

/// What the naming table says of a shard beyond the placement.
#[derive(Clone, Default, Debug)]
struct Row {
    revision: u64,
    /// The placement's revision that it was made of.
    placed: u64,
    members: BTreeSet<CopyId>,
}

/// How far the copies of a shard are.
#[derive(Default, Debug)]
struct ShardPropagation {
    applied: BTreeMap<Server, u64>,
    /// Acknowledged updates with their versions that some copy may lack.
    acknowledged: VecDeque<(u64, Rc<Transaction>)>,
}

struct Always;

impl Lease for Always {
    fn holds(&self, _: ShardId, _: Epoch, _: Instant) -> bool {
        true
    }
}

fn shard_id(shard: Shard) -> ShardId {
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

fn copies_of(me: ProcessId) -> Copies {
    let settings = Settings {
        interval: Duration::from_millis(INTERVAL_MS),
        log_bytes: LOG_BYTES,
        delta_records_min: 1_000,
        delta_scans_max: 1,
        log_age: LOG_AGE,
        buffers_records: true,
        steps: Default::default(),
    };
    Copies::new(me, settings)
}

impl<const IN_SYNC: bool> Algorithm for Product<IN_SYNC> {
    type Message = (Shard, Message);

    const TICK_MS: Option<u64> = Some(TICK_MS);

    fn new(scenario: &Scenario) -> Self {
        let host = |server: usize| {
            let me = process(Server(server), 1);
            Host {
                me,
                copies: copies_of(me),
                store: MemoryStore::new(),
                haste: Haste::default(),
            }
        };
        let load = &scenario.load;
        let keys = (0..load.objects as u32).flat_map(u32::to_be_bytes);
        let wan = scenario.wan.iter().flatten();
        let latencies = wan.map(|link| link.latency_ms + link.jitter_ms);
        Product {
            hosts: (0..scenario.servers()).map(host).collect(),
            rows: vec![Row::default(); load.shards as usize],
            spreads: (0..load.shards)
                .map(|_| ShardPropagation::default())
                .collect(),
            batches: Pending::new(),
            waiting: Pending::new(),
            clients: KnownClients {
                replication_format: match scenario.replication.forward {
                    Forward::Components => ReplicationFormat::Components,
                    Forward::Operation => ReplicationFormat::Operation,
                    Forward::Object => ReplicationFormat::Object,
                },
                ..KnownClients::default()
            },
            keys: keys.collect::<Vec<u8>>().into(),
            value: vec![b'v'; load.value_bytes as usize].into(),
            unanswered: match load.arrivals {
                Arrivals::Closed => 1,
                Arrivals::Open | Arrivals::Steady => UNANSWERED_MAX,
            },
            wait_for: scenario.replication.wait_for as u32,
            slowest_ms: latencies.fold(0.0, f64::max),
            out: StepOutput::default(),
        }
    }

    /// Copies subscribe. Until they wait long enough for the slowest link they ask again and again.
    fn settles_ms(&self) -> f64 {
        1_000.0 + 40.0 * self.slowest_ms
    }

    fn on_request(&mut self, transaction: Rc<Transaction>, turn: &mut Turn<'_, Self::Message>) {
        turn.execute(&transaction);
        if transaction.is_update() {
            self.write(transaction, turn);
        } else if self.may_read(transaction.shard, turn) {
            turn.answer(&transaction);
        } else {
            turn.refuse(&transaction);
        }
    }

    fn on_message(
        &mut self,
        from: Server,
        (shard, message): Self::Message,
        turn: &mut Turn<'_, Self::Message>,
    ) {
        let from = node_of(from);
        self.step(shard, Input::Message { from, message }, turn);
    }

    fn on_durable(&mut self, numbers: &[u64], turn: &mut Turn<'_, Self::Message>) {
        // As the node's writer does: each shard is told once how far it is durable.
        let mut persisted = BTreeMap::new();
        let host = &mut self.hosts[turn.at().0];
        for number in numbers {
            let Some((_, batch)) = self.batches.take(*number) else {
                continue;
            };
            persisted.insert(shard_of(batch.shard), batch.number);
            let written = host.store.write(batch);
            written.expect("a store in memory takes everything");
        }
        host.store.sync();
        for (shard, number) in persisted {
            self.step(shard, Input::Persisted { number }, turn);
            self.note_applied(shard, turn);
        }
    }

    fn on_tick(&mut self, turn: &mut Turn<'_, Self::Message>) {
        let (at, now) = (turn.at(), now(turn));
        let copies = self.hosts[at.0].copies.iter();
        let shards = copies.map(|(id, copy)| {
            let (shard, known) = (shard_of(id), copy.assignment().map(|row| row.revision.0));
            let is_new = known.unwrap_or_default() < self.rows[shard.0].revision;
            let is_due = copy.next_tick().is_some_and(|due| due <= now);
            (shard, is_new, is_due)
        });
        let here = shards.filter(|(shard, ..)| turn.has(*shard));
        let concerned: Vec<_> = here.filter(|(_, new, due)| *new || *due).collect();
        for (shard, is_new, is_due) in concerned {
            if is_new {
                self.assign(shard, turn);
            }
            if is_due {
                self.step(shard, Input::Tick, turn);
            }
        }
    }

    fn on_row(&mut self, shard: Shard, turn: &mut Turn<'_, Self::Message>) {
        self.rows[shard.0].place(shard, turn.placement(), &self.hosts);
        self.assign(shard, turn);
    }

    fn on_down(&mut self, server: Server) {
        self.batches.retain(|(of, _)| *of != server);
        // The next process of the server finds what was durable.
        let host = &mut self.hosts[server.0];
        host.store.crash(0);
        host.me = process(server, host.me.incarnation.0 + 1);
        host.copies = copies_of(host.me);
        host.haste = Haste::default();
    }

    /// As the managers choose: the one whose log is longest.
    fn successor(&self, shard: Shard, candidates: &[Server]) -> Server {
        let end = |server: &&Server| {
            let copy = self.hosts[server.0].copies.get(shard_id(shard));
            let end = copy.map(|copy| copy.report().position);
            (end, std::cmp::Reverse(**server))
        };
        *candidates.iter().max_by_key(end).expect("there is one")
    }
}

impl<const IN_SYNC: bool> Product<IN_SYNC> {
    fn write(&mut self, transaction: Rc<Transaction>, turn: &mut Turn<'_, (Shard, Message)>) {
        let operations = transaction.operations.iter().map(|operation| {
            let at = operation.object as usize * 4;
            let key = self.keys.slice(at..at + 4);
            match operation.writes {
                true => Op::Put {
                    key,
                    value: self.value.clone(),
                },
                false => Op::Get { key },
            }
        });
        let id = RequestId {
            client: ClientId(transaction.client as u128 + 1),
            sequence: Sequence(transaction.sequence),
        };
        let answered = Sequence(transaction.sequence.saturating_sub(self.unanswered));
        let operations = operations.collect();
        let request = Request::new(id, NamespaceId(1), operations, Vec::new(), answered);
        let shard = transaction.shard;
        let write = Write {
            caller: Caller(self.waiting.put(transaction)),
            request,
            copies: self.wait_for,
            deadline: now(turn) + DEADLINE,
            consent: None,
        };
        self.step(shard, Input::Write(write), turn);
    }

    fn may_read(&self, shard: Shard, turn: &Turn<'_, (Shard, Message)>) -> bool {
        let host = &self.hosts[turn.at().0];
        let Some(copy) = host.copies.get(shard_id(shard)) else {
            return false;
        };
        match turn.placement().primary(shard) == turn.at() {
            true => copy.check_primary(&context(host, &self.clients, now(turn))),
            false => copy.check_readable(),
        }
        .is_ok()
    }

    /// Tells the copy of this server its row.
    fn assign(&mut self, shard: Shard, turn: &mut Turn<'_, (Shard, Message)>) {
        let row = self.assignment(shard, turn.placement());
        let (host, id) = (&mut self.hosts[turn.at().0], shard_id(shard));
        if host.copies.lacks(id, &row) {
            let saved = host.store.open_shard(id);
            let saved = saved.expect("nothing damages a store in memory");
            host.copies.open(id, saved, now(turn));
        }
        self.step(shard, Input::Assignment(row), turn);
    }

    fn assignment(&self, shard: Shard, placement: &Placement) -> Assignment {
        let row = &self.rows[shard.0];
        let id = |server: &Server| self.hosts[server.0].me;
        let (primary, others) = placement
            .copies(shard)
            .split_first()
            .expect("a shard has a primary");
        // Where only the primary's site is in sync, the others follow without being counted on.
        let counts = |copy: &&Server| !IN_SYNC || placement.is_eager(*primary, **copy);
        let (secondaries, joining): (Vec<&Server>, Vec<&Server>) = others.iter().partition(counts);
        let copies = |list: Vec<&Server>| list.into_iter().map(|copy| id(copy).copy()).collect();
        Assignment {
            revision: Revision(row.revision),
            epoch: Epoch(placement.epoch(shard)),
            primary: Some(id(primary)),
            secondaries: copies(secondaries),
            joining: copies(joining),
            leaving: Vec::new(),
            oldest_open_cut: None,
            open_cut_lists_me: false,
            in_sync: IN_SYNC.then(|| InSyncSet {
                members: row.members.clone(),
                eligible: BTreeSet::new(),
                min: 1,
            }),
            witnesses: BTreeSet::new(),
            forced: None,
            deleted: false,
        }
    }

    // ---- steps

    fn step(&mut self, shard: Shard, input: Input, turn: &mut Turn<'_, (Shard, Message)>) {
        let now = now(turn);
        let mut out = std::mem::take(&mut self.out);
        let host = &mut self.hosts[turn.at().0];
        let context = Context {
            now,
            wall_ms: now.0 / 1_000,
            stored: &host.store,
            lease: &Always,
            clients: &self.clients,
            pace: &Unbounded,
            functions: &BuiltIn,
        };
        let id = shard_id(shard);
        let awaited = host.haste.is_write_awaited(&host.copies, id, &input);
        host.copies.step(&context, id, input, &mut out);
        for effect in out.effects.drain(..) {
            self.carry_out(shard, effect, awaited, turn);
        }
        for notice in out.notices.drain(..) {
            self.grant(shard, notice);
        }
        self.out = out;
    }

    /// `awaited`: somebody waits for what is written.
    fn carry_out(
        &mut self,
        shard: Shard,
        effect: Effect,
        awaited: bool,
        turn: &mut Turn<'_, (Shard, Message)>,
    ) {
        match effect {
            Effect::Persist(batch) => {
                let volume = volume_of(&batch);
                let number = self.batches.put((turn.at(), batch));
                match awaited {
                    true => turn.write(number, volume),
                    false => turn.write_in_background(number, volume),
                }
            }
            Effect::Send { to, message } => {
                let bytes = size_of(&message);
                let haste = &self.hosts[turn.at().0].haste;
                match haste.is_message_awaited(shard_id(shard), &message) {
                    true => turn.send(server_of(to), bytes, (shard, message)),
                    false => turn.send_in_background(server_of(to), bytes, (shard, message)),
                }
            }
            Effect::Reply { caller, answer } => {
                let Some(transaction) = self.waiting.take(caller.0) else {
                    return;
                };
                match answer {
                    Ok(answer) => self.acknowledge(transaction, answer.pair, turn),
                    Err(_) => turn.refuse(&transaction),
                }
            }
            Effect::Broken(error) => panic!("{}: {error}", shard_id(shard)),
            // Sealing, reading and scrubbing are not asked for; the rest is for people.
            _ => {}
        }
    }

    /// What a copy asks of managers.
    fn grant(&mut self, shard: Shard, notice: Notice) {
        let row = &mut self.rows[shard.0];
        let changed = match notice {
            Notice::Ask(Ask::AddInSync { copy, .. }) => row.members.insert(copy),
            Notice::Ask(Ask::DropInSync { copy, .. }) => row.members.remove(&copy),
            _ => false,
        };
        row.revision += u64::from(changed);
    }

    // ---- how far the copies are

    fn acknowledge(
        &mut self,
        transaction: Rc<Transaction>,
        pair: LogPosition,
        turn: &mut Turn<'_, (Shard, Message)>,
    ) {
        let propagation = &mut self.spreads[transaction.shard.0];
        let version = pair.version.0;
        let others = turn.others(transaction.shard);
        let has = |copy: &&Server| {
            propagation
                .applied
                .get(*copy)
                .is_some_and(|at| *at >= version)
        };
        let have = others.iter().filter(has).count();
        (0..have).for_each(|_| turn.applied(&transaction));
        // in_sync: the others show it when they learn that it is committed.
        let stored = |copy: &Server| {
            let copy = self.hosts[copy.0].copies.get(shard_id(transaction.shard));
            copy.is_some_and(|copy| copy.report().durable >= pair)
        };
        if others.iter().any(stored) {
            turn.stored(&transaction);
        }
        turn.answer(&transaction);
        if have < others.len() {
            propagation.acknowledged.push_back((version, transaction));
        }
    }

    /// A copy shows more than before.
    fn note_applied(&mut self, shard: Shard, turn: &mut Turn<'_, (Shard, Message)>) {
        let at = turn.at();
        if turn.placement().primary(shard) == at {
            return;
        }
        let copy = self.hosts[at.0].copies.get(shard_id(shard));
        let Some(applied) = copy.map(|copy| copy.report().applied.version.0) else {
            return;
        };
        let propagation = &mut self.spreads[shard.0];
        let before = propagation.applied.insert(at, applied).unwrap_or_default();
        let new = |version: u64| before < version && version <= applied;
        let shown = propagation.acknowledged.iter();
        for (_, transaction) in shown.filter(|(version, _)| new(*version)) {
            turn.applied(transaction);
        }
        let copies = turn.others(shard).into_iter().chain([at]);
        let primary = turn.placement().primary(shard);
        let others = copies.filter(|copy| *copy != primary);
        let reached =
            others.map(|copy| propagation.applied.get(&copy).copied().unwrap_or_default());
        let everywhere = reached.min().unwrap_or_default();
        let is_everywhere = |front: &(u64, Rc<Transaction>)| front.0 <= everywhere;
        while propagation.acknowledged.front().is_some_and(is_everywhere) {
            propagation.acknowledged.pop_front();
        }
    }
}

impl Row {
    /// The placement may have changed since the row was made.
    fn place(&mut self, shard: Shard, placement: &Placement, hosts: &[Host]) {
        let placed = placement.revision(shard);
        if self.placed == placed {
            return;
        }
        let primary = placement.primary(shard);
        let eager = placement.copies(shard).iter();
        let eager = eager.filter(|copy| placement.is_eager(primary, **copy));
        let eager: BTreeSet<CopyId> = eager.map(|copy| hosts[copy.0].me.copy()).collect();
        match self.placed {
            0 => self.members = eager,
            // Whoever comes back is a member again once it has everything.
            _ => self.members.retain(|copy| eager.contains(copy)),
        }
        self.members.insert(hosts[primary.0].me.copy());
        self.placed = placed;
        self.revision += 1;
    }
}

fn now<M>(turn: &Turn<'_, M>) -> Instant {
    CLOCK_BEGINS + Duration(turn.now_us())
}

fn context<'a>(host: &'a Host, clients: &'a KnownClients, now: Instant) -> Context<'a> {
    Context {
        now,
        wall_ms: now.0 / 1_000,
        stored: &host.store,
        lease: &Always,
        clients,
        pace: &Unbounded,
        functions: &BuiltIn,
    }
}
