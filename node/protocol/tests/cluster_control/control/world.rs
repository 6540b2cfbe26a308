//! A modelled cluster in virtual time: managers with a shared log, nodes with modelled replicas, and a network that
//! delays, drops and duplicates messages. The invariants are checked after every step.
//!
//! The walks cannot use the simulator of `understudy-jepsen`. Here a replica is four numbers, so minutes of cluster
//! time are cheap, and a test can stop between steps, get a command's result at once, and read or replace any manager's
//! tables. The simulator's managers respond only through its event queue, and using them would recompile the simulator
//! after each change of a rule.

use super::former::FormerManagers;
use crate::cluster_control::builders::complete_request;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::*;
use understudy_protocol::control::message::*;
use understudy_protocol::control::{Action, ControlSettings, Controller, Input, NodeControl};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::invariants::violations;
use understudy_protocol::tables::recovery::TablesVersion;
use understudy_protocol::tables::*;
use understudy_protocol::time::{Duration, Instant};

pub const WALL_MS: u64 = 1_800_000_000_000;
pub const STEP_MS: u64 = 10;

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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Copy {
    pub last: LogPosition,
    pub promised: Epoch,
    pub followed: Epoch,
    pub orphans: u64,
}

pub struct Node {
    pub name: String,
    pub store: StoreId,
    pub process: ProcessId,
    pub control: NodeControl,
    pub copies: BTreeMap<ShardId, Copy>,
    pub up: bool,
    /// The node reaches no manager and no other node.
    pub partitioned: bool,
    /// The node receives heartbeat responses, but no seals, hand-overs or table updates.
    pub deaf: bool,
    /// The newest version of the tables that the node has followed.
    pub seen: TablesVersion,
    /// The speed of the node's clock, in thousandths of real time.
    pub rate: u64,
    /// The epoch of each shard for which the node acts as primary.
    pub acting: BTreeMap<ShardId, Epoch>,
    /// Each replica's promise when the process started. The process never acts in an older epoch.
    pub started_with: BTreeMap<ShardId, Epoch>,
}

pub struct Manager {
    pub controller: Controller,
    pub tables: Tables,
    /// The number of log entries that the manager has applied.
    pub reached: usize,
    pub partitioned: bool,
}

#[derive(Clone, Debug)]
enum Message {
    Heartbeat(usize, HeartbeatRequest),
    HeartbeatResponse(usize, NodeId, HeartbeatResponse),
    Seal(usize, SealRequest),
    SealResponse(usize, SealResponse),
    HandOver(usize, HandOverRequest),
    HandOverResponse(usize, HandOverResponse),
}

pub struct World {
    pub now: Instant,
    pub rng: Rng,
    pub log: Vec<Envelope>,
    pub managers: Vec<Manager>,
    pub leader: Option<usize>,
    pub elect_at: Instant,
    pub term: u64,
    /// The time at which the leader applies its term's first entry. Until then it has older tables.
    own_term_at: Option<Instant>,
    pub nodes: BTreeMap<NodeId, Node>,
    wires: Vec<(Instant, u64, Message)>,
    pub loss: u64,
    pub delay_ms: u64,
    /// While true, no joining replica becomes complete, as if its shard were large.
    pub holds_joins: bool,
    sequence: u64,
    primaries: BTreeMap<(ShardId, Epoch), ProcessId>,
    pub promotions: usize,
    pub exits: Vec<(Instant, ExitReport)>,
    pub former: Option<FormerManagers>,
}

impl World {
    pub fn new(seed: u64, managers: usize) -> World {
        crate::cluster_control::choose_mutant();
        let manager = || Manager {
            controller: Controller::new(ControlSettings::default()),
            tables: Tables::default(),
            reached: 0,
            partitioned: false,
        };
        World {
            now: Instant::ZERO,
            rng: Rng(seed),
            log: Vec::new(),
            managers: (0..managers).map(|_| manager()).collect(),
            leader: None,
            elect_at: Instant::ZERO,
            term: 0,
            own_term_at: None,
            nodes: BTreeMap::new(),
            wires: Vec::new(),
            loss: 0,
            delay_ms: 0,
            holds_joins: false,
            sequence: 0,
            primaries: BTreeMap::new(),
            promotions: 0,
            exits: Vec::new(),
            former: None,
        }
    }

    /// Returns the tables with the whole log applied.
    pub fn tables(&mut self) -> &Tables {
        self.deliver_log(0);
        &self.managers[0].tables
    }

    pub fn command(&mut self, command: Command) -> Result<CommandResponse, Refusal> {
        self.sequence += 1;
        let id = RequestId {
            client: ClientId::from_parts(1, 1),
            sequence: Sequence(self.sequence),
        };
        self.log.push(Envelope { id, command });
        let index = self.log.len() as u64;
        self.deliver_log_before(0, self.log.len() - 1);
        let tables = &mut self.managers[0].tables;
        let applied = tables.apply(index, self.log.last().unwrap());
        self.managers[0].reached = self.log.len();
        self.check_applied(&applied.changes);
        applied.response
    }

    fn deliver_log(&mut self, manager: usize) {
        self.deliver_log_before(manager, self.log.len());
    }

    fn deliver_log_before(&mut self, manager: usize, end: usize) {
        while self.managers[manager].reached < end {
            let m = &mut self.managers[manager];
            let envelope = self.log[m.reached].clone();
            m.reached += 1;
            let applied = m.tables.apply(m.reached as u64, &envelope);
            self.check_promotions(&envelope, &applied);
            self.check_applied(&applied.changes);
        }
    }

    /// I1: at most one primary per (shard, epoch).
    fn check_applied(&mut self, changes: &[TableChange]) {
        for change in changes {
            // After a recovery, a row may name a placeholder process with incarnation zero.
            if let Changed::Shard(shard, entry) = &change.what
                && let Some(primary) = entry.primary
                && primary.incarnation > Incarnation::ZERO
            {
                let key = (*shard, entry.epoch);
                let known = *self.primaries.entry(key).or_insert(primary);
                assert_eq!(known, primary, "I1: two primaries for {key:?}");
            }
        }
    }

    /// I14: the promoted replica has the highest log position of those sealed. Sealed replicas do not change, so they
    /// can be compared.
    fn check_promotions(&mut self, envelope: &Envelope, applied: &Applied) {
        let Command::ChangeRows(list) = &envelope.command else {
            return;
        };
        for change in list {
            let RowOp::Promote {
                promoted,
                last,
                sealed,
                epoch,
                ..
            } = &change.op
            else {
                continue;
            };
            let done = applied.changes.iter().any(|c| {
                matches!(&c.what, Changed::Shard(s, e) if *s == change.shard && e.epoch == *epoch)
            });
            if !done {
                continue;
            }
            self.promotions += 1;
            // In a forced promotion the operator chose the replica, whatever the others have.
            let is_forced = |c: &TableChange| matches!(&c.what, Changed::Shard(s, e) if *s == change.shard && e.forced == Some(*epoch));
            if applied.changes.iter().any(is_forced) {
                continue;
            }
            for replica in sealed {
                let node = &self.nodes[&replica.node];
                let Some(other) = node.copies.get(&change.shard) else {
                    continue;
                };
                if node.store == replica.store
                    && other.promised == *epoch
                    && other.last.epoch < *epoch
                {
                    assert!(
                        other.last <= *last,
                        "I14: {promoted} at {last}, {replica} at {other:?}"
                    );
                }
            }
        }
    }

    pub fn add_node(&mut self, name: &str, site: &str, rate: u64) -> NodeId {
        let store = StoreId(u128::from(self.rng.next()) + 1);
        let process = self.register(name, site, store).expect("a new name");
        let node = self.start(name, store, process, BTreeMap::new(), rate);
        self.nodes.insert(process.node, node);
        process.node
    }

    fn register(&mut self, name: &str, site: &str, store: StoreId) -> Result<ProcessId, Refusal> {
        let mut registration = Registration {
            name: name.to_string(),
            store,
            site: site.to_string(),
            launch: LaunchId(format!("{:x}", self.rng.next())),
            knows: FeatureLevel::KNOWN,
            ..Registration::default()
        };
        loop {
            match self.command(Command::RegisterNode(registration.clone())) {
                Ok(CommandResponse::Registered { process }) => return Ok(process),
                Ok(other) => panic!("{other:?}"),
                Err(Refusal::Changed { revision }) => registration.revision = Some(revision),
                Err(refusal) => return Err(refusal),
            }
        }
    }

    fn start(
        &self,
        name: &str,
        store: StoreId,
        process: ProcessId,
        copies: BTreeMap<ShardId, Copy>,
        rate: u64,
    ) -> Node {
        let managers = (0..self.managers.len() as u64).map(NodeId).collect();
        let mut control = NodeControl::new(process, managers, Duration::from_millis(100));
        for (shard, replica) in &copies {
            control.report(report(*shard, replica));
        }
        let started_with = copies.iter().map(|(s, c)| (*s, c.promised)).collect();
        Node {
            name: name.to_string(),
            store,
            process,
            control,
            copies,
            up: true,
            partitioned: false,
            deaf: false,
            seen: TablesVersion::default(),
            rate,
            acting: BTreeMap::new(),
            started_with,
        }
    }

    fn site_of(&self, node: NodeId) -> String {
        let row = self.managers[0].tables.node(node);
        row.map(|it| it.site.clone()).unwrap_or_default()
    }

    pub fn crash(&mut self, node: NodeId) {
        self.nodes.get_mut(&node).unwrap().up = false;
    }

    /// Crashes a node, and has the machine's agent report the exit.
    pub fn crash_with_report(&mut self, node: NodeId) {
        self.crash(node);
        let entry = self.tables().node(node).unwrap().clone();
        let report = ExitReport {
            process: Some((node, entry.incarnation)),
            launch: entry.launch,
        };
        self.exits.push((self.now, report));
    }

    /// Restarts a node. If its store was declared lost, readmits the store first, as the operator would.
    pub fn restart(&mut self, node: NodeId) {
        self.crash(node);
        let (name, store) = (self.nodes[&node].name.clone(), self.nodes[&node].store);
        let site = self.site_of(node);
        let process = self.register(&name, &site, store).unwrap_or_else(|_| {
            let replica = ReplicaId { node, store };
            self.command(Command::TakeStoreBack { copy: replica })
                .unwrap();
            self.register(&name, &site, store).expect("its own store")
        });
        let old = self.nodes.remove(&node).unwrap();
        let mut new = self.start(&old.name, old.store, process, old.copies, old.rate);
        new.seen = old.seen;
        self.nodes.insert(node, new);
    }

    /// Restarts a node with an empty disk under its old name. Returns false, leaving it down, if the managers refuse it
    /// for now.
    pub fn replace_disk(&mut self, node: NodeId) -> bool {
        self.crash_with_report(node);
        self.run(300);
        let name = self.nodes[&node].name.clone();
        let store = StoreId(u128::from(self.rng.next()) + 1);
        let site = self.site_of(node);
        let Ok(process) = self.register(&name, &site, store) else {
            return false;
        };
        let rate = self.nodes[&node].rate;
        let new = self.start(&name, store, process, BTreeMap::new(), rate);
        self.nodes.insert(process.node, new);
        true
    }

    /// Partitions the leader. A new one is elected after `election_ms`, or by `elect`.
    pub fn lose_leader(&mut self, election_ms: u64) {
        if let Some(leader) = self.leader.take() {
            self.managers[leader].partitioned = true;
        }
        self.elect_at = self.now + Duration::from_millis(election_ms);
    }

    /// Replaces all managers by new ones that start with these tables.
    pub fn replace_managers(&mut self, tables: &Tables) {
        for manager in &mut self.managers {
            *manager = Manager {
                controller: Controller::new(ControlSettings::default()),
                tables: tables.clone(),
                reached: self.log.len(),
                partitioned: false,
            };
        }
        (self.leader, self.own_term_at) = (None, None);
        self.elect_at = self.now + Duration::from_millis(200);
    }

    pub fn elect(&mut self, manager: usize) {
        self.term += 1;
        self.leader = Some(manager);
        self.managers[manager].partitioned = false;
        let term = self.term;
        self.input(manager, Input::Elected { term });
        let gap = Duration::from_millis(self.rng.below(3 * self.delay_ms + 1));
        self.own_term_at = Some(self.now + gap);
    }

    pub fn input(&mut self, manager: usize, input: Input) -> Vec<Action> {
        let m = &mut self.managers[manager];
        let mut out = Vec::new();
        m.controller.step(self.now, &m.tables, input, &mut out);
        for action in out.clone() {
            self.act(manager, action);
        }
        out
    }

    fn act(&mut self, manager: usize, action: Action) {
        match action {
            // A leader that lost its followers appends nothing.
            Action::Propose(command) if self.leader == Some(manager) => {
                self.sequence += 1;
                let client = ClientId::from_parts(1, 2 + manager as u128);
                let sequence = Sequence(self.sequence);
                let id = RequestId { client, sequence };
                self.log.push(Envelope { id, command });
            }
            Action::Propose(_) | Action::Warn(_) | Action::Restart(_) => {}
            Action::RespondToHeartbeat(response) => {
                let to = response.process.node;
                self.send(Message::HeartbeatResponse(manager, to, response));
            }
            Action::Seal(request) => self.send(Message::Seal(manager, request)),
            Action::HandOver(request) => self.send(Message::HandOver(manager, request)),
        }
    }

    fn send(&mut self, message: Message) {
        let times = if self.rng.percent(self.loss) {
            self.rng.below(3)
        } else {
            1
        };
        for _ in 0..times {
            let delay = Duration::from_millis(self.rng.below(self.delay_ms + 1));
            let tie = self.rng.next();
            self.wires.push((self.now + delay, tie, message.clone()));
        }
    }

    pub fn run(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.step();
        }
    }

    pub fn step(&mut self) {
        self.now = self.now + Duration::from_millis(STEP_MS);
        if self.leader.is_none() && self.now >= self.elect_at {
            let next = self.rng.below(self.managers.len() as u64) as usize;
            self.elect(next);
        }
        self.step_managers();
        self.step_former();
        let due: Vec<NodeId> = self.nodes.keys().copied().collect();
        due.iter().for_each(|n| self.step_node(*n));
        self.replicate();
        self.deliver();
        self.check_leases();
    }

    fn step_managers(&mut self) {
        let wall_ms = WALL_MS + self.now.0 / 1_000;
        for manager in 0..self.managers.len() {
            if self.leader == Some(manager) {
                self.apply_own_term(manager);
                let sent = self.now - Duration::from_millis(self.rng.below(20));
                self.input(manager, Input::QuorumAcked { sent });
                self.input(manager, Input::TablesChanged);
            }
            // A deposed leader learns of it late.
            let deposed = self.leader.is_some() && self.leader != Some(manager);
            if deposed && self.rng.percent(1) {
                self.managers[manager].partitioned = false;
                let leader = self.leader.map(|l| NodeId(l as u64));
                self.input(manager, Input::SteppedDown { leader });
            }
            self.input(manager, Input::Tick { wall_ms });
        }
        if let Some(leader) = self.leader {
            for (_, report) in std::mem::take(&mut self.exits) {
                self.input(leader, Input::ExitReport(report));
            }
            let tables = &self.managers[leader].tables;
            let found = violations(tables);
            assert!(found.is_empty(), "{found:?}");
        }
    }

    fn apply_own_term(&mut self, manager: usize) {
        let waits = self.own_term_at.is_some_and(|at| self.now < at);
        if waits {
            return;
        }
        self.deliver_log(manager);
        if self.own_term_at.take().is_some() {
            let term = self.term;
            self.input(manager, Input::OwnTermApplied { term });
        }
    }

    pub fn local(&self, node: &Node) -> Instant {
        Instant(self.now.0 * node.rate / 1_000)
    }

    fn step_node(&mut self, id: NodeId) {
        let Some(mut node) = self.nodes.remove(&id) else {
            return;
        };
        if node.up {
            if !node.partitioned && !node.deaf {
                self.read_tables(&mut node);
            }
            let now = self.local(&node);
            let wall = WALL_MS + self.now.0 / 1_000;
            if let Some((manager, request)) = node.control.next_heartbeat(now, wall, true)
                && !node.partitioned
                && !self.send_to_former(&mut node, manager, &request)
            {
                self.send(Message::Heartbeat(manager.0 as usize, request));
            }
        }
        self.nodes.insert(id, node);
    }

    /// Updates the node's replicas and claims from the leader's tables.
    fn read_tables(&mut self, node: &mut Node) {
        let me = node.process;
        let tables = match self.leader {
            Some(leader) => &self.managers[leader].tables,
            None => return,
        };
        node.seen = node.seen.max(tables.version());
        let acts = node.acting.keys().copied();
        let deleted: Vec<ShardId> = acts.filter(|it| tables.shard(*it).is_none()).collect();
        for shard in deleted {
            node.acting.remove(&shard);
            node.control.release(shard);
        }
        for (shard, entry) in tables.shards() {
            let has_to_have = entry.has_replica(me.copy()) || entry.is_in_open_cut(me.copy());
            if has_to_have && !node.copies.contains_key(shard) {
                let empty = Copy {
                    last: LogPosition::ZERO,
                    promised: Epoch::ZERO,
                    followed: Epoch::ZERO,
                    orphans: 0,
                };
                node.copies.insert(*shard, empty);
                node.control.report(report(*shard, &empty));
            }
            let Some(replica) = node.copies.get_mut(shard) else {
                continue;
            };
            let fresh = node
                .started_with
                .get(shard)
                .is_none_or(|p| entry.epoch >= *p);
            if entry.primary == Some(me) && entry.epoch >= replica.promised && fresh {
                if node.acting.insert(*shard, entry.epoch) != Some(entry.epoch) {
                    replica.promised = entry.epoch;
                    replica.followed = entry.epoch;
                    replica.orphans = 0;
                    replica.last = LogPosition {
                        epoch: entry.epoch,
                        version: replica.last.version.next(),
                    };
                    node.control.claim(*shard, entry.epoch);
                    node.control.report(report(*shard, replica));
                }
            } else if entry.primary != Some(me) && node.acting.remove(shard).is_some() {
                node.control.release(*shard);
            }
        }
    }

    /// Replicates from each primary with a lease to the replicas that it reaches.
    fn replicate(&mut self) {
        let acting: Vec<(NodeId, ShardId, Epoch)> = self
            .nodes
            .iter()
            .filter(|(_, n)| n.up && !n.partitioned)
            .flat_map(|(id, n)| n.acting.iter().map(|(s, e)| (*id, *s, *e)))
            .collect();
        for (id, shard, epoch) in acting {
            let node = &self.nodes[&id];
            let now = self.local(node);
            if !node.control.holds(shard, epoch, now) {
                continue;
            }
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
        let Some(leader) = self.leader else { return };
        let Some(entry) = self.managers[leader].tables.shard(shard).cloned() else {
            return;
        };
        let revision = entry.revision;
        let mut complete = Vec::new();
        for replica_id in entry.copies().filter(|c| c.node != primary) {
            let slow = self.rng.percent(50);
            let Some(node) = self.nodes.get_mut(&replica_id.node) else {
                continue;
            };
            if !node.up || node.partitioned || slow || node.store != replica_id.store {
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
        let revision = entry.revision;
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
        let now = self.now;
        let mut due: Vec<_> = Vec::new();
        self.wires.retain(|(at, tie, message)| {
            let ready = *at <= now;
            if ready {
                due.push((*at, *tie, message.clone()));
            }
            !ready
        });
        due.sort_by_key(|(at, tie, _)| (*at, *tie));
        for (_, _, message) in due {
            self.receive(message);
        }
    }

    fn receive(&mut self, message: Message) {
        match message {
            Message::Heartbeat(manager, request) => {
                self.input(manager, Input::Heartbeat(request));
            }
            Message::SealResponse(manager, response) => {
                self.input(manager, Input::SealResponse(response));
            }
            Message::HandOverResponse(manager, response) => {
                self.input(manager, Input::HandOverResponse(response));
            }
            Message::HeartbeatResponse(manager, to, response) => {
                let Some(mut node) = self.nodes.remove(&to) else {
                    return;
                };
                if node.up && !node.partitioned {
                    let now = self.local(&node);
                    let tables = &self.managers[manager].tables;
                    node.control.on_tables_applied(tables.revision(), false);
                    let answered = node
                        .control
                        .on_response(now, NodeId(manager as u64), response);
                    self.delete(&mut node, answered.deletable);
                }
                self.nodes.insert(to, node);
            }
            Message::Seal(manager, request) => self.on_seal(manager, request),
            Message::HandOver(manager, request) => self.on_hand_over(manager, request),
        }
    }

    fn delete(&mut self, node: &mut Node, deletable: Vec<(ShardId, Revision)>) {
        let Some(leader) = self.leader else { return };
        for (shard, revision) in deletable {
            let entry = self.managers[leader].tables.shard(shard);
            let newer =
                entry.is_some_and(|e| e.revision > revision || e.has_replica(node.process.copy()));
            if newer || node.copies.remove(&shard).is_none() {
                continue;
            }
            if node.acting.remove(&shard).is_some() {
                node.control.release(shard);
            }
            node.control.report(ReplicaReport {
                shard,
                present: false,
                last: LogPosition::ZERO,
                promised: Epoch::ZERO,
                followed: Epoch::ZERO,
                orphans: 0,
                damaged: false,
                transfer_batches: 0,
                split: None,
            });
        }
    }

    fn reached(&mut self, process: ProcessId) -> Option<&mut Node> {
        let node = self.nodes.get_mut(&process.node)?;
        (node.up && !node.partitioned && !node.deaf && node.process == process).then_some(node)
    }

    fn on_seal(&mut self, manager: usize, request: SealRequest) {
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
        self.send(Message::SealResponse(manager, SealResponse { from, seals }));
    }

    fn on_hand_over(&mut self, manager: usize, request: HandOverRequest) {
        let mut hand_overs = Vec::new();
        for h in request.hand_overs {
            let target = self.nodes.get(&h.target.node);
            let can = target.filter(|t| t.up && !t.partitioned).is_some();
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
        self.send(Message::HandOverResponse(manager, response));
    }

    /// I2: no two processes hold a lease for a shard at once. A process that promised a higher epoch no longer acts.
    fn check_leases(&self) {
        let mut holders: BTreeMap<ShardId, Vec<(ProcessId, Epoch)>> = BTreeMap::new();
        for node in self.nodes.values().filter(|n| n.up) {
            let now = self.local(node);
            for (shard, epoch) in &node.acting {
                if node.control.holds(*shard, *epoch, now) {
                    let of = holders.entry(*shard).or_default();
                    of.push((node.process, *epoch));
                }
            }
        }
        for (shard, of) in holders {
            assert!(
                of.len() <= 1,
                "I2 at {:?}: shard {shard} has {of:?}",
                self.now
            );
        }
    }

    pub fn holder(&self, shard: ShardId) -> Option<NodeId> {
        let holds = |n: &&Node| {
            let now = self.local(n);
            let epoch = n.acting.get(&shard);
            n.up && epoch.is_some_and(|e| n.control.holds(shard, *e, now))
        };
        self.nodes.values().find(holds).map(|n| n.process.node)
    }

    /// Like `unfinished`, but allows a few seconds for rebalancing, which begins a minute after the last fault.
    pub fn unfinished_after_rebalancing(&mut self) -> Vec<String> {
        for _ in 0..5_000 / STEP_MS {
            if self.unfinished().is_empty() {
                break;
            }
            self.step();
        }
        self.unfinished()
    }

    /// Lists everything that should have been repaired long after the faults stopped (I13).
    pub fn unfinished(&mut self) -> Vec<String> {
        let shards: Vec<(ShardId, ShardRow)> = {
            let tables = self.tables();
            tables
                .shards()
                .iter()
                .map(|(s, e)| (*s, e.clone()))
                .collect()
        };
        let mut list = Vec::new();
        for (shard, entry) in shards {
            let tables = &self.managers[0].tables;
            let replicas = tables.namespace(entry.namespace).unwrap().settings.copies as usize;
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
        }
        let mut named: BTreeSet<(ShardId, NodeId)> = BTreeSet::new();
        for (shard, entry) in self.managers[0].tables.shards() {
            named.extend(entry.copies().map(|c| (*shard, c.node)));
        }
        let tables = &self.managers[0].tables;
        // A store that was declared lost keeps its replicas, because it may be readmitted.
        let counts = |node: &&Node| !tables.is_lost(node.process.copy());
        for (id, node) in self.nodes.iter().filter(|(_, node)| counts(node)) {
            let strays = node.copies.keys().filter(|s| !named.contains(&(**s, *id)));
            list.extend(strays.map(|s| format!("node {id} keeps a stray copy of {s}")));
        }
        list
    }

    /// Returns a cluster without nodes.
    pub fn founded(seed: u64, managers: usize) -> World {
        let mut world = World::new(seed, managers);
        world
            .command(Command::Found {
                cluster: ClusterId(7),
            })
            .unwrap();
        let membership = world.tables().membership_revision();
        let to = FeatureLevel::KNOWN;
        world
            .command(Command::RaiseFeatureLevel { to, membership })
            .unwrap();
        world
    }

    /// Returns a healthy cluster with one namespace.
    pub fn served(seed: u64, managers: usize, nodes: u64, shards: u32) -> World {
        let mut world = World::founded(seed, managers);
        for n in 0..nodes {
            let rate = 997 + world.rng.below(7);
            world.add_node(&format!("n{n}"), "", rate);
        }
        let settings = NamespaceSettings::default();
        let name = "main".to_string();
        world
            .command(Command::CreateNamespace {
                name,
                shards,
                settings,
            })
            .unwrap();
        world.run(3_000);
        assert_eq!(world.unfinished(), Vec::<String>::new());
        world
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
