//! Test fixture: a namespace of three `in_sync` shards, each with a primary and a secondary.
//!
//! Records replicate and commit at once, unless the test pauses the shard. A message between shards stays in flight until
//! the test delivers it. Tests name such a message by its kind, sender and receiver, like `vote 1>0`.

use super::node::{LAYOUT, Node, State};
use super::requests::{add, at_least, id, key, request, shard_of};
use crate::replicas::process::assignment;
use std::collections::BTreeMap;
use understudy_proto::failure::Failure;
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::{NodeId, RequestId};
use understudy_protocol::assignment::{Assignment, InSyncSet};
use understudy_protocol::record::replication_format::SentRecord;
use understudy_protocol::request::{Op, Precondition, Request};
use understudy_protocol::shard::effect::{
    Caller, Effect, Freshness, Input, Read, ReadLevel, ShardReadResponse, Write, WriteResponse,
};
use understudy_protocol::shard::message::Message;
use understudy_protocol::testing::KnownClients;
use understudy_protocol::time::{Duration, Instant};
use understudy_protocol::transaction::{Kind, TransactionMessage};

const TICK_MS: u64 = 10;
/// The number of ticks after which a test gives up waiting.
const TICKS_MAX: usize = 500;

/// A message between shards.
#[derive(Clone, Debug)]
pub struct Sent {
    pub to: u32,
    pub message: TransactionMessage,
}

impl Sent {
    fn label(&self) -> String {
        let kind = match self.message.kind {
            _ if self.message.attempt.number == 0 => "probe",
            Kind::Prepare(_) => "prepare",
            Kind::Vote { .. } => "vote",
            Kind::Refuse(_) => "refuse",
            Kind::Ask => "ask",
            Kind::Commit(_) => "commit",
            Kind::Done => "done",
            Kind::Abort(_) => "abort",
            Kind::Release { .. } => "release",
            Kind::Released { .. } => "released",
        };
        format!("{kind} {}>{}", self.message.from, self.to)
    }
}

pub struct Cluster {
    pub now: Instant,
    pub clients: KnownClients,
    /// The time that new requests have until their deadlines.
    pub timeout_ms: u64,
    /// Shard `n` has the nodes `2n` and `2n + 1`.
    pub nodes: Vec<Node>,
    pub assignments: Vec<Assignment>,
    pub in_flight: Vec<Sent>,
    pub replies: BTreeMap<Caller, Result<WriteResponse, Failure>>,
    pub reads: BTreeMap<Caller, Result<ShardReadResponse, Failure>>,
    /// The number of records that were replicated as operations.
    pub operations_sent: usize,
    last_number: u64,
}

impl Cluster {
    /// Creates a namespace with transactions, in which `a0`, `b1` and `c2` are counters of 100.
    pub fn new() -> Cluster {
        Cluster::with_flag(true)
    }

    pub fn with_flag(transactions: bool) -> Cluster {
        crate::choose_mutant();
        let now = Instant(1_000_000);
        let node = |at: u32| Node::new(u64::from(at) + 1, LAYOUT.shard(at / 2), now);
        let nodes = Vec::from_iter((0..2 * LAYOUT.shards).map(node));
        let first = |pair: &[Node]| assignment(0, 1, pair[0].id, &[]);
        let mut cluster = Cluster {
            now,
            clients: KnownClients {
                layout: Some(LAYOUT),
                transactions,
                ..KnownClients::default()
            },
            timeout_ms: 8_000,
            assignments: nodes.chunks(2).map(first).collect(),
            nodes,
            in_flight: Vec::new(),
            replies: BTreeMap::new(),
            reads: BTreeMap::new(),
            operations_sent: 0,
            last_number: 0,
        };
        for (shard, name) in (0..).zip(["a0", "b1", "c2"]) {
            cluster.assign(shard, true);
            cluster.resume(shard);
            cluster.write(vec![add(name, 100)]);
        }
        cluster.settle();
        cluster
    }

    pub fn set_level(&mut self, level: u32) {
        for node in &mut self.nodes {
            node.env.store.feature_level.0 = level;
        }
    }

    pub fn primary(&self, shard: u32) -> usize {
        let id = self.assignments[shard as usize].primary;
        self.nodes.iter().position(|it| Some(it.id) == id).unwrap()
    }

    pub fn secondary(&self, shard: u32) -> usize {
        self.primary(shard) ^ 1
    }

    pub fn primary_mut(&mut self, shard: u32) -> &mut Node {
        let at = self.primary(shard);
        &mut self.nodes[at]
    }

    // ---- steps

    /// Steps a node, and then lets its shard replicate.
    fn input(&mut self, at: usize, input: Input) {
        self.step(at, input);
        self.replicate(at);
    }

    fn replicate(&mut self, at: usize) {
        let has_mail = |node: &Node| node.state == State::Up && !node.inbox.is_empty();
        while let Some(to) = [at, at ^ 1]
            .into_iter()
            .find(|it| has_mail(&self.nodes[*it]))
        {
            let message = self.nodes[to].inbox.pop_front().unwrap();
            let from = self.nodes[to ^ 1].id.node;
            self.step(to, Input::Message { from, message });
        }
    }

    fn step(&mut self, at: usize, input: Input) {
        for effect in self.nodes[at].step(self.now, &self.clients, input) {
            match effect {
                Effect::Send { message, .. } => {
                    if let Message::Records(sent) = &message {
                        let bytes: usize = sent.records.iter().map(SentRecord::size).sum();
                        assert!(bytes <= INTERNAL_MESSAGE_BYTES_MAX);
                        let is_operation = |it: &&_| matches!(it, SentRecord::Operation(_));
                        self.operations_sent += sent.records.iter().filter(is_operation).count();
                    }
                    self.nodes[at ^ 1].inbox.push_back(message);
                }
                Effect::SendToShard { shard, message } => {
                    let Message::Transaction(mut message) = message else {
                        panic!("{message:?} is not for another shard");
                    };
                    // The third shard's node relays at once.
                    let node = |index| NodeId(u64::from(2 * index + 1_u32));
                    let (from, to) = (node(message.from), node(LAYOUT.index(shard)));
                    message
                        .route
                        .next_hop(from, to, || (0..LAYOUT.shards).map(node).collect());
                    message.route.on_arrival();
                    self.in_flight.push(Sent {
                        to: LAYOUT.index(shard),
                        message: TransactionMessage::decode(message.encode()).unwrap(),
                    });
                }
                Effect::Reply { caller, response } => {
                    assert!(self.replies.insert(caller, response).is_none());
                }
                Effect::Read {
                    caller, response, ..
                } => {
                    assert!(self.reads.insert(caller, response).is_none());
                }
                Effect::Broken(_) | Effect::Differs { .. } => panic!("{effect:?}"),
                _ => {}
            }
        }
    }

    /// Lets time pass. No message between shards arrives meanwhile.
    pub fn wait(&mut self, ms: u64) {
        for _ in 0..ms / TICK_MS {
            self.now = self.now + Duration::from_millis(TICK_MS);
            for at in 0..self.nodes.len() {
                let node = &mut self.nodes[at];
                if node.state != State::Down && !node.copies.take_due(self.now).is_empty() {
                    self.input(at, Input::Tick);
                }
            }
        }
    }

    #[track_caller]
    fn wait_until(&mut self, what: &str, mut is_done: impl FnMut(&mut Cluster) -> bool) {
        for _ in 0..TICKS_MAX {
            if is_done(self) {
                return;
            }
            self.wait(TICK_MS);
        }
        panic!("gave up waiting for {what}; in flight: {:?}", self.sent());
    }

    /// Delivers all messages and lets time pass, until nothing is left of any transaction.
    #[track_caller]
    pub fn settle(&mut self) {
        self.wait_until("the end of all transactions", |cluster| {
            cluster.run();
            (0..LAYOUT.shards).all(|shard| cluster.is_idle(shard))
        });
        (0..LAYOUT.shards).for_each(|shard| self.assert_replicas_agree(shard));
    }

    // ---- messages between shards

    pub fn sent(&self) -> Vec<String> {
        self.in_flight.iter().map(Sent::label).collect()
    }

    pub fn has_sent(&self, label: &str) -> bool {
        self.in_flight.iter().any(|it| it.label() == label)
    }

    /// Removes the oldest such message from the network.
    #[track_caller]
    pub fn take(&mut self, label: &str) -> Sent {
        match self.in_flight.iter().position(|it| it.label() == label) {
            Some(at) => self.in_flight.remove(at),
            None => panic!("no {label} among {:?}", self.sent()),
        }
    }

    /// Loses all messages, waits for a new one with this label, and loses the others again.
    #[track_caller]
    pub fn take_next(&mut self, label: &str) -> Sent {
        self.in_flight.clear();
        self.wait_until(label, |cluster| cluster.has_sent(label));
        let sent = self.take(label);
        self.in_flight.clear();
        sent
    }

    pub fn deliver(&mut self, sent: Sent) {
        self.deliver_to(self.primary(sent.to), sent);
    }

    pub fn deliver_to(&mut self, at: usize, sent: Sent) {
        let from = NodeId(u64::from(2 * sent.message.from) + 1);
        let message = Message::Transaction(Box::new(sent.message));
        self.input(at, Input::Message { from, message });
    }

    /// Delivers the oldest such message, and returns a copy.
    #[track_caller]
    pub fn pass(&mut self, label: &str) -> Sent {
        let sent = self.take(label);
        self.deliver(sent.clone());
        sent
    }

    /// Delivers messages in order, until none is left. No time passes.
    pub fn run(&mut self) {
        while !self.in_flight.is_empty() {
            let sent = self.in_flight.remove(0);
            self.deliver(sent);
        }
    }

    /// Delivers messages in order until one has this label, and takes that one.
    #[track_caller]
    pub fn run_until(&mut self, label: &str) -> Sent {
        while !self.has_sent(label) && !self.in_flight.is_empty() {
            let sent = self.in_flight.remove(0);
            self.deliver(sent);
        }
        self.take(label)
    }

    // ---- commits and failovers

    /// Keeps new records from reaching the secondary, so they do not commit and a failover loses them.
    pub fn pause(&mut self, shard: u32) {
        let at = self.secondary(shard);
        self.nodes[at].state = State::CutOff;
    }

    /// Keeps acknowledgements from reaching the primary, so new records do not commit but survive a failover.
    pub fn pause_acks(&mut self, shard: u32) {
        self.primary_mut(shard).state = State::CutOff;
    }

    /// Ends a pause, and waits until the primary serves.
    pub fn resume(&mut self, shard: u32) {
        let at = self.primary(shard);
        (self.nodes[at].state, self.nodes[at ^ 1].state) = (State::Up, State::Up);
        self.replicate(at);
        self.wait_until("a primary", |cluster| {
            cluster.nodes[at].replica().report().serving.is_some()
        });
    }

    /// Publishes a new revision of the assignment. A replica that is not listed does not learn of it.
    fn assign(&mut self, shard: u32, has_secondary: bool) {
        let at = self.primary(shard);
        let listed = &[at, at ^ 1][..1 + usize::from(has_secondary)];
        let replicas = Vec::from_iter(listed.iter().map(|at| self.nodes[*at].id.copy()));
        let assignment = &mut self.assignments[shard as usize];
        assignment.revision.0 += 1;
        assignment.secondaries = replicas[1..].to_vec();
        assignment.in_sync = Some(InSyncSet {
            members: replicas.into_iter().collect(),
            eligible: Default::default(),
            min: 1,
        });
        let input = Input::Assignment(Box::new(assignment.clone()));
        listed.iter().for_each(|at| self.step(*at, input.clone()));
        self.replicate(at);
    }

    /// Begins an epoch with the other replica as primary, and leaves the old primary in this state.
    fn swap_roles(&mut self, shard: u32, state: State) {
        let at = self.secondary(shard);
        for (at, state) in [(at, State::Up), (at ^ 1, state)] {
            self.nodes[at].state = state;
            self.nodes[at].inbox.clear();
        }
        let assignment = &mut self.assignments[shard as usize];
        assignment.epoch.0 += 1;
        assignment.primary = Some(self.nodes[at].id);
    }

    /// Swaps the roles of the replicas. The new primary's first record does not commit before `resume`.
    pub fn begin_failover(&mut self, shard: u32) {
        self.swap_roles(shard, State::CutOff);
        self.assign(shard, true);
    }

    pub fn fail_over(&mut self, shard: u32) {
        self.begin_failover(shard);
        self.resume(shard);
    }

    /// Promotes the secondary, without the knowledge of the old primary. Returns the old primary.
    pub fn depose(&mut self, shard: u32) -> usize {
        self.swap_roles(shard, State::CutOff);
        self.assign(shard, false);
        self.secondary(shard)
    }

    /// Lets the primary commit alone, so that `force_promotion` loses all records from now on.
    pub fn lose_secondary(&mut self, shard: u32) {
        let at = self.secondary(shard);
        self.nodes[at].state = State::Down;
        self.assign(shard, false);
    }

    pub fn force_promotion(&mut self, shard: u32) {
        self.swap_roles(shard, State::Down);
        let assignment = &mut self.assignments[shard as usize];
        assignment.forced = Some(assignment.epoch);
        self.assign(shard, false);
    }

    /// Brings the old primary back as a secondary.
    pub fn begin_rejoin(&mut self, shard: u32) {
        let at = self.secondary(shard);
        self.nodes[at].inbox.clear();
        self.assign(shard, true);
        self.resume(shard);
    }

    /// Like `begin_rejoin`, and waits until the orphans are reconciled.
    pub fn rejoin(&mut self, shard: u32) {
        self.begin_rejoin(shard);
        let at = self.secondary(shard);
        self.wait_until("the orphans", |cluster| {
            let [old, new] = [at, at ^ 1].map(|at| cluster.nodes[at].replica().report());
            old.position == new.position && old.orphans == 0
        });
    }

    // ---- requests

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn deadline(&self) -> Instant {
        self.now + Duration::from_millis(self.timeout_ms)
    }

    pub fn new_id(&mut self) -> RequestId {
        id(self.next_number())
    }

    pub fn request(&mut self, ops: Vec<Op>, conditions: Vec<Precondition>) -> Request {
        request(self.new_id(), ops, conditions)
    }

    /// Builds a transfer that requires enough money.
    pub fn transfer(&mut self, from: &str, to: &str, amount: i64) -> Request {
        let ops = vec![add(from, -amount), add(to, amount)];
        self.request(ops, vec![at_least(from, amount)])
    }

    /// Submits a transfer of 10 from `a0` to `b1`.
    pub fn begin_transfer(&mut self) -> (Request, Caller) {
        let request = self.transfer("a0", "b1", 10);
        let caller = self.submit(&request);
        (request, caller)
    }

    pub fn write(&mut self, ops: Vec<Op>) -> Caller {
        let request = self.request(ops, Vec::new());
        self.submit(&request)
    }

    /// Submits the request to the shard of its smallest key.
    pub fn submit(&mut self, request: &Request) -> Caller {
        let smallest = request.keys().min().unwrap();
        self.submit_to(shard_index(smallest, LAYOUT.shards), request)
    }

    pub fn submit_to(&mut self, shard: u32, request: &Request) -> Caller {
        let caller = Caller(self.next_number());
        let write = Write {
            caller,
            request: request.clone(),
            copies: 0,
            deadline: self.deadline(),
            consent: None,
        };
        self.input(self.primary(shard), Input::Write(write));
        caller
    }

    /// Locks the key with an intent that adds 10. The transaction continues when the returned vote is delivered.
    pub fn lock(&mut self, name: &str) -> Sent {
        let (shard, coordinator) = (shard_of(name), (shard_of(name) + 1) % LAYOUT.shards);
        self.write(vec![
            add(&format!("A{name}{coordinator}"), -10),
            add(name, 10),
        ]);
        self.pass(&format!("prepare {coordinator}>{shard}"));
        self.take(&format!("vote {shard}>{coordinator}"))
    }

    /// Reads at the level `PRIMARY`, as a node does.
    pub fn read(&mut self, names: &[&str]) -> Caller {
        let at = self.primary(shard_of(names.iter().min().unwrap()));
        let keys = Vec::from_iter(names.iter().map(|name| key(name)));
        let node = &self.nodes[at];
        let context = node.env.context(self.now, &self.clients);
        if node.replica().must_defer_read(&context, &keys) {
            return self.read_at(at, names, Freshness::Unexpired);
        }
        let response = node.replica().read(&context, &keys, ReadLevel::Primary);
        let caller = Caller(self.next_number());
        self.reads.insert(caller, response);
        caller
    }

    pub fn read_at(&mut self, at: usize, names: &[&str], freshness: Freshness) -> Caller {
        let caller = Caller(self.next_number());
        let read = Read {
            caller,
            keys: names.iter().map(|name| key(name)).collect(),
            freshness,
            range: None,
            deadline: self.deadline(),
        };
        self.input(at, Input::Read(read));
        caller
    }
}
