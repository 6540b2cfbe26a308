//! A modelled cluster in virtual time, for the examples of placement and rebalancing: one manager with the real
//! controller and tables, and nodes with the real lease logic. A replica is four numbers, so minutes of cluster time
//! with hundreds of shards are cheap. The tables and the leases are checked after every step.
//!
//! Random faults belong in the simulator of `understudy-jepsen`, which runs real replicas.

use crate::cluster_control::builders::complete_request;
use std::collections::BTreeMap;
use understudy_proto::ids::*;
use understudy_protocol::control::message::*;
use understudy_protocol::control::{Action, ControlSettings, Controller, Input, NodeControl};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::invariants::violations;
use understudy_protocol::tables::*;
use understudy_protocol::time::{Duration, Instant};

const WALL_MS: u64 = 1_800_000_000_000;
pub const STEP_MS: u64 = 10;
const MANAGER: NodeId = NodeId(0);

pub struct Rng(pub u64);

impl Rng {
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
    pub fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }
    pub fn percent(&mut self, p: u64) -> bool {
        self.below(100) < p
    }
}

#[derive(Clone, Copy, Default)]
struct Copy {
    last: LogPosition,
    promised: Epoch,
    followed: Epoch,
    orphans: u64,
}

pub struct Node {
    pub process: ProcessId,
    control: NodeControl,
    copies: BTreeMap<ShardId, Copy>,
    up: bool,
    /// The speed of the node's clock, in thousandths of real time.
    rate: u64,
    /// The epoch of each shard for which the node acts as primary.
    acting: BTreeMap<ShardId, Epoch>,
}

enum Message {
    ToManager(Input),
    HeartbeatResponse(HeartbeatResponse),
    Seal(SealRequest),
    HandOver(HandOverRequest),
}

pub struct World {
    now: Instant,
    /// The distribution of the primaries after an outage depends on this sequence, including the draws that are not used.
    rng: Rng,
    pub controller: Controller,
    tables: Tables,
    /// The leader's commands that are not applied yet.
    proposals: Vec<Command>,
    /// The time of the next election, while there is no leader.
    elect_at: Option<Instant>,
    term: u64,
    /// The time at which the leader applies its term's first entry. Until then it has older tables.
    own_term_at: Option<Instant>,
    pub nodes: BTreeMap<NodeId, Node>,
    /// The messages in flight, each with its time of arrival and a random number that breaks ties.
    wires: Vec<(Instant, u64, Message)>,
    pub delay_ms: u64,
    /// While true, no joining replica becomes complete, as if its shard were large.
    pub holds_joins: bool,
    pub promotions: usize,
}

impl Node {
    fn start(process: ProcessId, copies: BTreeMap<ShardId, Copy>, rate: u64) -> Node {
        let mut control = NodeControl::new(process, vec![MANAGER], Duration::from_millis(100));
        for (shard, replica) in &copies {
            control.report(report(*shard, replica));
        }
        Node {
            process,
            control,
            copies,
            up: true,
            rate,
            acting: BTreeMap::new(),
        }
    }

    fn local(&self, now: Instant) -> Instant {
        Instant(now.0 * self.rate / 1_000)
    }

    fn has_lease(&self, shard: ShardId, now: Instant) -> bool {
        let epoch = self.acting.get(&shard);
        self.up && epoch.is_some_and(|it| self.control.holds(shard, *it, self.local(now)))
    }

    /// Updates the node's replicas and claims from the tables.
    fn read_tables(&mut self, tables: &Tables) {
        let me = self.process;
        for (shard, entry) in tables.shards() {
            let has_to_have = entry.has_replica(me.copy()) || entry.is_in_open_cut(me.copy());
            if has_to_have && !self.copies.contains_key(shard) {
                self.copies.insert(*shard, Copy::default());
                self.control.report(report(*shard, &Copy::default()));
            }
            let Some(replica) = self.copies.get_mut(shard) else {
                continue;
            };
            if entry.primary == Some(me) && entry.epoch >= replica.promised {
                if self.acting.insert(*shard, entry.epoch) != Some(entry.epoch) {
                    replica.promised = entry.epoch;
                    replica.followed = entry.epoch;
                    replica.orphans = 0;
                    replica.last = LogPosition {
                        epoch: entry.epoch,
                        version: replica.last.version.next(),
                    };
                    self.control.claim(*shard, entry.epoch);
                    self.control.report(report(*shard, replica));
                }
            } else if entry.primary != Some(me) && self.acting.remove(shard).is_some() {
                self.control.release(*shard);
            }
        }
    }

    fn on_heartbeat_response(
        &mut self,
        response: HeartbeatResponse,
        tables: &Tables,
        now: Instant,
    ) {
        self.control.on_tables_applied(tables.revision(), false);
        let follow_up = self.control.on_response(self.local(now), MANAGER, response);
        for (shard, revision) in follow_up.deletable {
            let is_newer =
                |row: &ShardRow| row.revision > revision || row.has_replica(self.process.copy());
            if tables.shard(shard).is_some_and(is_newer) || self.copies.remove(&shard).is_none() {
                continue;
            }
            if self.acting.remove(&shard).is_some() {
                self.control.release(shard);
            }
            self.control.report(ReplicaReport {
                present: false,
                ..report(shard, &Copy::default())
            });
        }
    }
}

impl World {
    /// Returns a cluster without nodes.
    pub fn founded() -> World {
        crate::choose_mutant();
        let mut world = World {
            now: Instant::ZERO,
            rng: Rng(1),
            controller: Controller::new(ControlSettings::default()),
            tables: Tables::default(),
            proposals: Vec::new(),
            elect_at: Some(Instant::ZERO),
            term: 0,
            own_term_at: None,
            nodes: BTreeMap::new(),
            wires: Vec::new(),
            delay_ms: 0,
            holds_joins: false,
            promotions: 0,
        };
        let cluster = ClusterId(7);
        world.command(Command::Found { cluster }).unwrap();
        let (to, membership) = (FeatureLevel::KNOWN, world.tables.membership_revision());
        let raise = Command::RaiseFeatureLevel { to, membership };
        world.command(raise).unwrap();
        world
    }

    /// Returns a healthy cluster with one namespace.
    pub fn served(nodes: u64, shards: u32) -> World {
        let mut world = World::founded();
        for n in 0..nodes {
            let rate = 997 + world.rng.below(7);
            world.add_node(&format!("n{n}"), "", rate);
        }
        let create = Command::CreateNamespace {
            name: "main".to_string(),
            shards,
            settings: NamespaceSettings::default(),
        };
        world.command(create).unwrap();
        world.run(3_000);
        assert_eq!(world.unfinished(), Vec::<String>::new());
        world
    }

    /// Returns the tables with all proposals applied.
    pub fn tables(&mut self) -> &Tables {
        for command in std::mem::take(&mut self.proposals) {
            let _ = self.apply(command);
        }
        &self.tables
    }

    pub fn command(&mut self, command: Command) -> Result<CommandResponse, Refusal> {
        self.tables();
        self.apply(command)
    }

    fn apply(&mut self, command: Command) -> Result<CommandResponse, Refusal> {
        let index = self.tables.applied() + 1;
        let id = RequestId {
            client: ClientId::from_parts(1, 1),
            sequence: Sequence(index),
        };
        let epochs = |tables: &Tables| Vec::from_iter(tables.shards().values().map(|it| it.epoch));
        let before = epochs(&self.tables);
        let applied = self.tables.apply(index, &Envelope { id, command });
        let changes = before.into_iter().zip(epochs(&self.tables));
        self.promotions += changes
            .filter(|(old, new)| Epoch::ZERO < *old && old < new)
            .count();
        assert_eq!(violations(&self.tables), Vec::<String>::new());
        applied.response
    }

    pub fn add_node(&mut self, name: &str, site: &str, rate: u64) -> NodeId {
        let store = StoreId(u128::from(self.rng.next()) + 1);
        let process = self.register(Registration {
            name: name.to_string(),
            store,
            site: site.to_string(),
            ..Registration::default()
        });
        let node = Node::start(process, BTreeMap::new(), rate);
        self.nodes.insert(process.node, node);
        process.node
    }

    fn register(&mut self, registration: Registration) -> ProcessId {
        let registration = Registration {
            launch: LaunchId(format!("{:x}", self.rng.next())),
            knows: FeatureLevel::KNOWN,
            ..registration
        };
        match self.command(Command::RegisterNode(registration)) {
            Ok(CommandResponse::Registered { process }) => process,
            other => panic!("{other:?}"),
        }
    }

    pub fn crash(&mut self, node: NodeId) {
        self.nodes.get_mut(&node).unwrap().up = false;
    }

    pub fn restart(&mut self, node: NodeId) {
        let row = self.tables().node(node).unwrap().clone();
        let process = self.register(Registration {
            name: row.name,
            store: row.store,
            site: row.site,
            revision: Some(row.revision),
            ..Registration::default()
        });
        let old = self.nodes.remove(&node).unwrap();
        let new = Node::start(process, old.copies, old.rate);
        self.nodes.insert(node, new);
    }

    /// Takes the leader's quorum away. A new term begins after `election_ms`.
    pub fn lose_leader(&mut self, election_ms: u64) {
        self.elect_at = Some(self.now + Duration::from_millis(election_ms));
    }

    pub fn elect(&mut self) {
        self.elect_at = None;
        self.term += 1;
        let term = self.term;
        self.input(Input::Elected { term });
        let gap = Duration::from_millis(self.rng.below(3 * self.delay_ms + 1));
        self.own_term_at = Some(self.now + gap);
    }

    pub fn input(&mut self, input: Input) {
        let mut actions = Vec::new();
        self.controller
            .step(self.now, &self.tables, input, &mut actions);
        for action in actions {
            match action {
                // A leader that lost its followers appends nothing.
                Action::Propose(command) if self.elect_at.is_none() => self.proposals.push(command),
                Action::Propose(_) | Action::Warn(_) | Action::Restart(_) => {}
                Action::RespondToHeartbeat(it) => self.send(Message::HeartbeatResponse(it)),
                Action::Seal(request) => self.send(Message::Seal(request)),
                Action::HandOver(request) => self.send(Message::HandOver(request)),
            }
        }
    }

    fn send(&mut self, message: Message) {
        self.rng.next();
        let delay = Duration::from_millis(self.rng.below(self.delay_ms + 1));
        self.wires
            .push((self.now + delay, self.rng.next(), message));
    }

    pub fn run(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.step();
        }
    }

    pub fn step(&mut self) {
        self.now = self.now + Duration::from_millis(STEP_MS);
        let wall_ms = WALL_MS + self.now.0 / 1_000;
        if self.elect_at.is_some_and(|at| at <= self.now) {
            self.rng.next();
            self.elect();
        }
        if self.elect_at.is_none() {
            self.apply_own_term();
            let sent = self.now - Duration::from_millis(self.rng.below(20));
            self.input(Input::QuorumAcked { sent });
            self.input(Input::TablesChanged);
        }
        self.input(Input::Tick { wall_ms });
        self.step_nodes(wall_ms);
        self.replicate();
        self.deliver();
        self.check_leases();
    }

    fn apply_own_term(&mut self) {
        if self.own_term_at.is_some_and(|at| self.now < at) {
            return;
        }
        self.tables();
        if self.own_term_at.take().is_some() {
            self.input(Input::OwnTermApplied { term: self.term });
        }
    }

    fn step_nodes(&mut self, wall_ms: u64) {
        let mut heartbeats = Vec::new();
        for node in self.nodes.values_mut().filter(|it| it.up) {
            if self.elect_at.is_none() {
                node.read_tables(&self.tables);
            }
            let now = node.local(self.now);
            heartbeats.extend(node.control.next_heartbeat(now, wall_ms, true));
        }
        for (_, request) in heartbeats {
            self.send(Message::ToManager(Input::Heartbeat(request)));
        }
    }

    /// Replicates from each primary with a lease to the replicas that it reaches.
    fn replicate(&mut self) {
        let mut leased = Vec::new();
        for (id, node) in &self.nodes {
            let acting = node.acting.iter();
            let acting = acting.filter(|(shard, _)| node.has_lease(**shard, self.now));
            leased.extend(acting.map(|(shard, epoch)| (*id, *shard, *epoch)));
        }
        for (id, shard, epoch) in leased {
            let grow = self.rng.percent(30);
            let node = self.nodes.get_mut(&id).unwrap();
            let replica = node.copies.get_mut(&shard).unwrap();
            if grow && replica.promised == epoch {
                replica.last.version = replica.last.version.next();
                let report = report(shard, replica);
                node.control.report(report);
            }
            let source = *replica;
            self.follow(id, shard, epoch, source);
        }
    }

    fn follow(&mut self, primary: NodeId, shard: ShardId, epoch: Epoch, source: Copy) {
        let entry = self.tables.shard(shard).filter(|_| self.elect_at.is_none());
        let Some(entry) = entry else { return };
        let revision = entry.revision;
        let mut complete = Vec::new();
        for replica_id in entry.copies().filter(|c| c.node != primary) {
            let slow = self.rng.percent(50);
            let node = self.nodes.get_mut(&replica_id.node).unwrap();
            if !node.up || slow {
                continue;
            }
            let Some(replica) = node.copies.get_mut(&shard) else {
                continue;
            };
            if replica.promised > epoch || entry.epoch != epoch {
                continue;
            }
            if replica.followed < epoch {
                replica.orphans =
                    u64::from(replica.last.epoch < epoch && replica.followed > Epoch::ZERO);
            } else {
                replica.orphans = 0;
            }
            *replica = Copy {
                last: source.last,
                promised: epoch,
                followed: epoch,
                orphans: replica.orphans,
            };
            node.control.report(report(shard, replica));
            let joins = entry.joining.contains(&replica_id) && !entry.leaving.contains(&replica_id);
            if joins && !self.holds_joins {
                complete.push(replica_id);
            }
        }
        let node = self.nodes.get_mut(&primary).unwrap();
        for replica in complete {
            node.control
                .request(complete_request(shard, epoch, revision, replica));
        }
        // Drop any witness that is no longer a secondary, even the last one.
        let joins = |replica: &&ReplicaId| !entry.is_secondary(**replica);
        if let Some(replica) = entry.witnesses.iter().find(joins).copied()
            && entry.epoch == epoch
        {
            node.control.request(AssignmentRequest::DropWitness {
                shard,
                epoch,
                revision,
                copy: replica,
            });
        }
    }

    fn deliver(&mut self) {
        self.wires.sort_by_key(|(at, tie, _)| (*at, *tie));
        let due = self.wires.partition_point(|(at, ..)| *at <= self.now);
        for (.., message) in Vec::from_iter(self.wires.drain(..due)) {
            match message {
                Message::ToManager(input) => self.input(input),
                Message::HeartbeatResponse(response) => {
                    let node = self.nodes.get_mut(&response.process.node).unwrap();
                    if node.up {
                        node.on_heartbeat_response(response, &self.tables, self.now);
                    }
                }
                Message::Seal(request) => self.on_seal(request),
                Message::HandOver(request) => self.on_hand_over(request),
            }
        }
    }

    fn reached(&mut self, process: ProcessId) -> Option<&mut Node> {
        let node = self.nodes.get_mut(&process.node)?;
        (node.up && node.process == process).then_some(node)
    }

    fn on_seal(&mut self, request: SealRequest) {
        let Some(node) = self.reached(request.to) else {
            return;
        };
        let mut seals = Vec::new();
        for seal in request.seals {
            let outcome = match node.copies.get_mut(&seal.shard) {
                None => SealOutcome::NoCopy,
                Some(replica) if replica.promised > seal.epoch => SealOutcome::PromisedHigher {
                    epoch: replica.promised,
                },
                Some(replica) if replica.last.epoch >= seal.epoch => continue,
                Some(replica) => {
                    replica.promised = seal.epoch;
                    let report = report(seal.shard, replica);
                    let last = replica.last;
                    node.acting.remove(&seal.shard);
                    node.control.release(seal.shard);
                    node.control.report(report);
                    SealOutcome::Sealed { last }
                }
            };
            seals.push((seal.claim(), outcome));
        }
        let from = request.to;
        let response = SealResponse { from, seals };
        self.send(Message::ToManager(Input::SealResponse(response)));
    }

    fn on_hand_over(&mut self, request: HandOverRequest) {
        let mut hand_overs = Vec::new();
        for h in request.hand_overs {
            let can = self.nodes[&h.target.node].up;
            let Some(node) = self.reached(request.to) else {
                return;
            };
            let acting = node.acting.get(&h.shard) == Some(&h.epoch);
            let Some(replica) = node.copies.get_mut(&h.shard) else {
                continue;
            };
            let again = replica.promised == h.new_epoch && replica.last.epoch == h.epoch;
            let ready = can && acting;
            if !(again || ready) {
                hand_overs.push((h, HandOverOutcome::Failed));
                continue;
            }
            replica.promised = h.new_epoch;
            let (last, followed) = (replica.last, replica.followed);
            node.acting.remove(&h.shard);
            node.control.release(h.shard);
            node.control.report(report(h.shard, &node.copies[&h.shard]));
            if !again
                && let Some(other) = self.nodes.get_mut(&h.target.node)
                && let Some(other) = other.copies.get_mut(&h.shard)
                && other.promised <= h.epoch
            {
                (other.last, other.followed, other.promised) = (last, followed, h.epoch);
            }
            hand_overs.push((h, HandOverOutcome::Promised { last }));
        }
        let from = request.to;
        let response = HandOverResponse { from, hand_overs };
        self.send(Message::ToManager(Input::HandOverResponse(response)));
    }

    /// I2: no two processes hold a lease for a shard at once. A process that promised a higher epoch no longer acts.
    fn check_leases(&self) {
        for shard in self.tables.shards().keys() {
            let nodes = self.nodes.values();
            let holders = nodes.filter(|it| it.has_lease(*shard, self.now));
            assert!(holders.count() <= 1, "I2 at {:?}: shard {shard}", self.now);
        }
    }

    pub fn holder(&self, shard: ShardId) -> Option<NodeId> {
        let mut nodes = self.nodes.values();
        let holder = nodes.find(|it| it.has_lease(shard, self.now))?;
        Some(holder.process.node)
    }

    /// Lists everything that should have been repaired long after the faults stopped (I13).
    pub fn unfinished(&mut self) -> Vec<String> {
        self.tables();
        let mut list = Vec::new();
        for (&shard, entry) in self.tables.shards() {
            let namespace = self.tables.namespace(entry.namespace).unwrap();
            let replicas = namespace.settings.copies as usize;
            let mut flag = |wrong: bool, what: &str| {
                if wrong {
                    list.push(format!("shard {shard}: {what}: {entry:?}"));
                }
            };
            flag(self.holder(shard).is_none(), "no primary with a lease");
            flag(entry.begun.is_some(), "a failover is not finished");
            flag(!entry.open_cuts.is_empty(), "a cut is open");
            flag(!entry.joining.is_empty(), "a copy joins for ever");
            flag(
                entry.secondaries.len() + 1 != replicas,
                "the number of copies",
            );
            let is_stray =
                |it: &Node| it.copies.contains_key(&shard) && !entry.has_replica(it.process.copy());
            flag(
                self.nodes.values().any(is_stray),
                "a node keeps a stray copy",
            );
        }
        list
    }
}

fn report(shard: ShardId, replica: &Copy) -> ReplicaReport {
    ReplicaReport {
        shard,
        present: true,
        last: replica.last,
        promised: replica.promised,
        followed: replica.followed,
        orphans: replica.orphans,
        damaged: false,
        transfer_batches: 0,
        split: None,
    }
}
