//! Random scenarios for one lazy shard. Primaries die with unreplicated tails, which are resubmitted while messages are
//! delayed, repeated and lost, disks lag, and clients retry.
//!
//! Each random scenario is called a walk. The shard's row comes from the real tables, and the leader's next action is
//! picked at random. All commands are recorded, so a failing walk prints a scenario like those in `scenarios/`.

use super::machine::SHARD;
use super::world::World;
use std::collections::BTreeSet;
use understudy_proto::{
    ClientId, Epoch, LogPosition, NodeId, ProcessId, ReplicaId, RequestId, Sequence, ShardId,
    StoreId, Version,
};
use understudy_protocol::features::FeatureLevel;

use understudy_protocol::shard::effect::{AssignmentRequest, Report, SealedReplica};
use understudy_protocol::store::Stored;
use understudy_protocol::tables::command::{Command, CommandResponse, Envelope, RowChange, RowOp};
use understudy_protocol::tables::{
    Forced, LaunchId, NamespaceSettings, NodeState, Registration, ShardRow, Tables,
};

/// The result of a step. The error describes the failure.
type WalkResult<T = ()> = Result<T, String>;

/// The number of rounds within which a healed cluster must converge.
const ROUNDS_MAX: usize = 300;
const KEYS: [&str; 4] = ["x", "y", "z", "w"];
const CLIENTS: usize = 3;

/// The kind of requests in a walk.
#[derive(Clone, Copy, PartialEq)]
pub enum Load {
    Plain,
    /// Counters and components with times to live, often under the policy that merges.
    Carts,
}

pub struct Walk {
    load: Load,
    world: World,
    managers: Managers,
    rng: Rng,
    /// All commands so far.
    pub commands: Vec<String>,
    nodes: Vec<u64>,
    replica_count: usize,
    /// The nodes that have not yet received the newest row.
    stale_nodes: BTreeSet<u64>,
    /// The ids and contents of earlier writes, for retries.
    past_writes: Vec<(String, String)>,
    sequences: [u64; CLIENTS],
}

/// The tables, and the reports that the leader has received.
struct Managers {
    tables: Tables,
    commands: u64,
    shard: ShardId,
    /// The replicas that promised an epoch, with the end of their logs.
    sealed: Vec<(ReplicaId, Epoch, LogPosition)>,
    /// The replicas that the primary reported as complete under the current row.
    complete: BTreeSet<ReplicaId>,
    /// The replicas that the primary reported as too far behind under the current row.
    too_far: BTreeSet<ReplicaId>,
    /// The highest epoch that any replica is known to have promised.
    promised: Epoch,
    /// Whether a replica has requested a new epoch.
    new_epoch: bool,
}

/// A splitmix64 generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, sides: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % sides as u64) as usize
    }

    fn percent(&mut self, chance: usize) -> bool {
        self.below(100) < chance
    }

    fn one<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    fn any<T: Copy>(&mut self, items: impl IntoIterator<Item = T>) -> Option<T> {
        let items: Vec<T> = items.into_iter().collect();
        (!items.is_empty()).then(|| self.one(&items))
    }
}

const fn replica_of(node: u64) -> ReplicaId {
    ReplicaId {
        node: NodeId(node),
        store: StoreId(node as u128),
    }
}

impl Managers {
    fn new(nodes: &[u64]) -> Managers {
        let mut managers = Managers {
            tables: Tables::default(),
            commands: 0,
            shard: SHARD,
            sealed: Vec::new(),
            complete: BTreeSet::new(),
            too_far: BTreeSet::new(),
            promised: Epoch(1),
            new_epoch: false,
        };
        nodes.iter().for_each(|node| managers.register(*node));
        let membership = managers.tables.membership_revision();
        managers.run(Command::RaiseFeatureLevel {
            to: FeatureLevel::KNOWN,
            membership,
        });
        let settings = NamespaceSettings::default();
        let (name, shards) = ("main".to_string(), 1);
        let create = Command::CreateNamespace {
            name,
            shards,
            settings,
        };
        match managers.run(create) {
            CommandResponse::Namespace(namespace) => managers.shard = namespace.first_shard,
            other => panic!("{other:?}"),
        }
        managers
    }

    fn run(&mut self, command: Command) -> CommandResponse {
        self.commands += 1;
        let id = RequestId {
            client: ClientId::from_parts(1, 0),
            sequence: Sequence(self.commands),
        };
        let applied = self.tables.apply(self.commands, &Envelope { id, command });
        applied.response.expect("the walk asks for what is allowed")
    }

    /// Registers a new process of the node.
    fn register(&mut self, node: u64) {
        let row = self.tables.node(NodeId(node));
        let registration = Registration {
            revision: row.map(|row| row.revision),
            name: format!("n{node}"),
            store: replica_of(node).store,
            launch: LaunchId(self.commands.to_string()),
            knows: FeatureLevel::KNOWN,
            ..Registration::default()
        };
        self.run(Command::RegisterNode(registration));
    }

    fn mark_down(&mut self, node: NodeId) {
        let row = self.tables.node(node).expect("it is registered");
        let (revision, state) = (row.revision, NodeState::Down);
        self.run(Command::SetNodeState {
            node,
            revision,
            state,
        });
    }

    /// Forces the promotion of `replica`, as the operator would.
    fn force(&mut self, replica: ReplicaId) {
        let (shard, revision) = (self.shard, self.row().revision);
        let forced = Forced {
            copy: replica,
            least: LogPosition::new(0, 1),
            stopped: None,
        };
        self.run(Command::ForcePromotion {
            shard,
            revision,
            forced,
        });
    }

    fn row(&self) -> &ShardRow {
        self.tables.shard(self.shard).expect("it is not deleted")
    }

    fn change(&mut self, op: RowOp) {
        let change = RowChange {
            shard: self.shard,
            revision: self.row().revision,
            op: op.clone(),
        };
        match self.run(Command::ChangeRows(vec![change])) {
            CommandResponse::Entries { refused: None, .. } => {}
            other => panic!("{op:?}: {other:?}"),
        }
        self.complete.clear();
        self.too_far.clear();
        self.drop_witnesses();
    }

    /// Drops all witnesses, because the walk grants leases itself.
    fn drop_witnesses(&mut self) {
        let row = self.row();
        let (epoch, revision) = (row.epoch, row.revision);
        let Some(replica) = row.witnesses.first().copied() else {
            return;
        };
        let op = match row.is_last_witness(replica) {
            true => RowOp::DropLastWitness {
                epoch,
                copy: replica,
            },
            false => RowOp::DropWitness { copy: replica },
        };
        let shard = self.shard;
        self.run(Command::ChangeRows(vec![RowChange {
            shard,
            revision,
            op,
        }]));
        self.drop_witnesses();
    }

    fn on_request(&mut self, node: NodeId, request: AssignmentRequest) {
        let row = self.row();
        let (epoch, is_primary) = (row.epoch, row.primary.is_some_and(|it| it.node == node));
        match request {
            AssignmentRequest::NewEpoch { epoch: seen } => self.new_epoch |= seen == epoch,
            AssignmentRequest::Complete {
                epoch: seen,
                copy: replica,
                ..
            } if is_primary && seen == epoch => {
                self.complete.insert(replica);
            }
            AssignmentRequest::TooFarBehind {
                epoch: seen,
                copy: replica,
                ..
            } if is_primary && seen == epoch => {
                self.too_far.insert(replica);
            }
            _ => {}
        }
    }
}

impl Walk {
    /// Starts a deterministic walk, in which the replicas have this feature level.
    pub fn begin(seed: u64, load: Load, level: FeatureLevel) -> WalkResult<Walk> {
        let mut rng = Rng(seed);
        let replicas = 2 + rng.below(2);
        let nodes: Vec<u64> = (1..=replicas as u64 + rng.below(2) as u64).collect();
        let mut walk = Walk {
            load,
            world: World::new(),
            managers: Managers::new(&nodes),
            rng,
            commands: Vec::new(),
            replica_count: replicas,
            stale_nodes: BTreeSet::new(),
            past_writes: Vec::new(),
            sequences: [0; CLIENTS],
            nodes,
        };
        walk.set_up(level)?;
        Ok(walk)
    }

    fn set_up(&mut self, level: FeatureLevel) -> WalkResult {
        let names: Vec<String> = self.nodes.iter().map(|node| format!("n{node}")).collect();
        let names = names.join(" ");
        let log_bytes = self.rng.one(&[500, 2_000, 10_000, 1_000_000]);
        let delta = self.rng.one(&[4, 10, 100_000]);
        self.exec(&format!(
            "copies level={level} log-bytes={log_bytes} delta={delta} {names}"
        ))?;
        let keep = self.rng.one(&[1, 3, 1_000]);
        let age = self.rng.one(&[500, 1_000_000]);
        let mut policy = self
            .rng
            .one(&["reapply", "reapply", "reapply", "hold", "discard"]);
        if self.load == Load::Carts {
            policy = self.rng.one(&["merge", "merge", policy]);
        }
        let format = self
            .rng
            .one(&["components", "components", "operation", "object"]);
        for node in self.nodes.clone() {
            let options = format!("keep={keep} age={age} cut-off={policy} forward={format}");
            self.exec(&format!("clients n{node} {options}"))?;
        }
        let secondaries = (2..=self.replica_count as u64).map(replica_of).collect();
        let place = RowOp::Place {
            primary: self.process(1),
            secondaries,
        };
        self.change(place)?;
        self.exec("lease n1 epoch=1")
    }

    /// Runs `steps` random steps, then heals all faults and checks that the cluster converges.
    pub fn run(&mut self, steps: usize) -> WalkResult {
        for _ in 0..steps {
            self.step()?;
        }
        self.heal()
    }

    // ---- commands

    fn exec(&mut self, command: &str) -> WalkResult {
        self.commands.push(command.to_string());
        let result = self.world.run(command);
        self.world.take_trace();
        for (node, request) in std::mem::take(&mut self.world.requests) {
            self.managers.on_request(node, request);
        }
        for (node, sealed) in std::mem::take(&mut self.world.sealed) {
            self.on_sealed(node, sealed);
        }
        match self.world.violation() {
            Some(violation) => Err(violation.to_string()),
            None => result,
        }
    }

    fn on_sealed(&mut self, node: NodeId, sealed: SealedReplica) {
        let managers = &mut self.managers;
        match sealed {
            SealedReplica::Promised {
                epoch,
                position,
                complete,
            } => {
                managers.promised = managers.promised.max(epoch);
                if complete {
                    managers.sealed.push((replica_of(node.0), epoch, position));
                }
            }
            SealedReplica::Higher { epoch } => managers.promised = managers.promised.max(epoch),
            SealedReplica::NotHandedOver | SealedReplica::GraceNotOver => {}
        }
    }

    // ---- state

    fn is_up(&self, node: u64) -> bool {
        self.world.machines[&NodeId(node)].replica.is_some()
    }

    fn process(&self, node: u64) -> ProcessId {
        self.world.machines[&NodeId(node)].process()
    }

    fn report(&self, copy: ReplicaId) -> Option<Report> {
        let replica = self.world.machines[&copy.node].replica.as_ref()?;
        Some(replica.report())
    }

    fn primary(&self) -> u64 {
        let primary = self.managers.row().primary;
        primary.expect("it is placed").node.0
    }

    /// Returns the links that have messages in flight.
    fn links(&self) -> Vec<(NodeId, NodeId)> {
        let links = self.world.network.iter();
        let used = links.filter(|(_, waiting)| !waiting.is_empty());
        used.map(|(link, _)| *link).collect()
    }

    // ---- disturbances

    fn step(&mut self) -> WalkResult {
        match self.rng.below(100) {
            0..24 => self.write(),
            24..44 => self.deliver(),
            44..60 => self.persist(),
            60..64 => self.disturb_messages(),
            64..74 => self.pass_time(),
            74..84 => self.send_row_to_one(),
            84..92 => self.manage(false),
            92..94 => self.crash(),
            94..97 => self.start(),
            97 => match self.rng.below(3) {
                0 => self.shed(),
                1 => self.hand_over(),
                _ => self.force_old_replica(),
            },
            _ => self.crash_with_tail(),
        }
    }

    fn write(&mut self) -> WalkResult {
        let at = match self.rng.percent(95) {
            true => self.primary(),
            false => self.rng.one(&self.nodes),
        };
        if !self.is_up(at) {
            return Ok(());
        }
        let recent = self.past_writes.len().saturating_sub(10);
        let retry = self.rng.any(recent..self.past_writes.len());
        let (id, request) = match retry.filter(|_| self.rng.percent(25)) {
            Some(retry) => self.past_writes[retry].clone(),
            None => self.request(),
        };
        let copies = if self.rng.percent(10) {
            " copies=1"
        } else {
            ""
        };
        self.exec(&format!("write n{at} {id}{copies} {request}"))
    }

    fn request(&mut self) -> (String, String) {
        let client = self.rng.below(CLIENTS);
        self.sequences[client] += 1;
        let id = format!("c{}:{}", client + 1, self.sequences[client]);
        let (key, other) = (self.rng.one(&KEYS), self.rng.one(&KEYS));
        let value = self.rng.one(&["a", "b", "a*80"]);
        let condition = match self.rng.below(8) {
            0 => format!("if {other} absent; "),
            1 => format!("if {other} present; "),
            _ => String::new(),
        };
        let operation = match self.rng.below(9) {
            0..3 => format!("put {key} {value}"),
            3 | 4 => format!("delete {key}"),
            5 => format!("set {key} m {value}"),
            6 => format!("add k{key} 1"),
            7 => format!("append {key} {value}"),
            _ => format!("get {other}; put {key} {value}"),
        };
        let request = match self.load {
            Load::Plain => (id, condition + &operation),
            Load::Carts => (id, self.cart_request()),
        };
        self.past_writes.push(request.clone());
        request
    }

    fn cart_request(&mut self) -> String {
        let (key, other) = (self.rng.one(&KEYS[..2]), self.rng.one(&KEYS[..3]));
        let (name, ttl) = (
            self.rng.one(&["m", "n"]),
            self.rng.one(&[1, 300, 2_000, 1_000_000]),
        );
        match self.rng.below(20) {
            0..7 => format!("add {key} {name} 1"),
            7 => format!("add {key} {name} -1; add {other} n 1"),
            8 => format!("add {key} {name} 1; expire {key} {ttl} if-unset"),
            9 => format!("add {key} {name} 1; expire {key} {ttl}"),
            10 => format!("set {key} {} a", self.rng.one(&["m", "o", "p"])),
            11 => format!("remove {key} {name}"),
            12 => format!("append {key} a"),
            13 => format!("put {key} a; expire {key} {ttl}"),
            14 => format!("expire {key} {}", self.rng.one(&[0, ttl])),
            15 => format!("if {other} present; add {key} {name} 1"),
            16 => format!("get {other}; add {key} {name} 1"),
            17 => format!("put {key} b"),
            _ => format!("delete {other}"),
        }
    }

    fn deliver(&mut self) -> WalkResult {
        let Some((from, to)) = self.rng.any(self.links()) else {
            return Ok(());
        };
        let count = 1 + self.rng.below(3);
        self.exec(&format!("deliver n{from}->n{to} {count}"))
    }

    fn disturb_messages(&mut self) -> WalkResult {
        let Some((from, to)) = self.rng.any(self.links()) else {
            return Ok(());
        };
        let how = self.rng.one(&["drop", "drop", "repeat", "defer"]);
        let is_possible = how != "repeat" || self.is_up(to.0);
        match is_possible {
            true => self.exec(&format!("{how} n{from}->n{to}")),
            false => Ok(()),
        }
    }

    fn persist(&mut self) -> WalkResult {
        let node = self.rng.one(&self.nodes);
        let count = self.rng.one(&["", "", " 1"]);
        self.persist_one(node, count)
    }

    fn persist_one(&mut self, node: u64, count: &str) -> WalkResult {
        match self.world.machines[&NodeId(node)].unsynced.is_empty() {
            true => Ok(()),
            false => self.exec(&format!("persist n{node}{count}")),
        }
    }

    fn pass_time(&mut self) -> WalkResult {
        let ms = self.rng.one(&[10, 100, 100, 300, 1_100]);
        self.exec(&format!("time {ms}"))?;
        self.exec("tick")?;
        self.open_again()
    }

    fn send_row_to_one(&mut self) -> WalkResult {
        match self.rng.any(self.stale_nodes.clone()) {
            Some(node) => self.send_row(node),
            None => Ok(()),
        }
    }

    fn send_row(&mut self, node: u64) -> WalkResult {
        match self.is_up(node) && self.stale_nodes.remove(&node) {
            true => self.exec(&format!("tell n{node}")),
            false => Ok(()),
        }
    }

    fn crash(&mut self) -> WalkResult {
        let node = self.rng.one(&self.nodes);
        self.crash_one(node)
    }

    fn crash_one(&mut self, node: u64) -> WalkResult {
        if !self.is_up(node) {
            return Ok(());
        }
        let waiting = self.world.machines[&NodeId(node)].unsynced.len();
        let keep = self.rng.below(waiting + 1);
        self.exec(&format!("crash n{node} keep={keep}"))?;
        // Most of the messages that the process had in flight are lost.
        for (from, to) in self.links() {
            if from.0 == node && self.rng.percent(80) {
                self.exec(&format!("drop n{from}->n{to}"))?;
            }
        }
        Ok(())
    }

    fn start(&mut self) -> WalkResult {
        let down = self.nodes.iter().copied();
        let down: Vec<u64> = down.filter(|node| !self.is_up(*node)).collect();
        match self.rng.any(down) {
            Some(node) => self.start_one(node),
            None => Ok(()),
        }
    }

    fn start_one(&mut self, node: u64) -> WalkResult {
        self.exec(&format!("start n{node}"))?;
        self.managers.register(node);
        self.stale_nodes.insert(node);
        Ok(())
    }

    /// Marks one secondary as leaving.
    fn shed(&mut self) -> WalkResult {
        let row = self.managers.row();
        if row.begun.is_some() || row.secondaries.len() < 2 {
            return Ok(());
        }
        let replica = self.rng.one(&row.secondaries);
        self.change(RowOp::MarkLeaving { copy: replica })
    }

    /// Takes all complete replicas down, and lets the operator force the promotion of an old one.
    fn force_old_replica(&mut self) -> WalkResult {
        let row = self.managers.row().clone();
        let has_something = |replica: &ReplicaId| {
            let report = self.report(*replica);
            report.is_some_and(|it| it.complete && it.durable > LogPosition::ZERO)
        };
        let old: Vec<ReplicaId> = row.joining.iter().copied().filter(has_something).collect();
        let Some(replica) = self.rng.any(old) else {
            return Ok(());
        };
        for full in row.complete_replicas() {
            self.crash_one(full.node.0)?;
            self.managers.mark_down(full.node);
        }
        self.managers.force(replica);
        for _ in 0..3 {
            self.fail_over(true)?;
        }
        Ok(())
    }

    /// Crashes the primary with an unreplicated tail. Another replica, or the restarted primary, takes over.
    fn crash_with_tail(&mut self) -> WalkResult {
        let primary = self.primary();
        if self.is_up(primary) {
            for _ in 0..1 + self.rng.below(5) {
                self.write()?;
            }
            self.persist_one(primary, "")?;
            for (from, to) in self.links() {
                if from.0 == primary && self.rng.percent(85) {
                    self.exec(&format!("drop n{from}->n{to}"))?;
                }
            }
            self.crash_one(primary)?;
        }
        for _ in 0..3 {
            self.manage(false)?;
        }
        if self.rng.percent(50) && !self.is_up(primary) {
            self.start_one(primary)?;
            self.damage_tail(primary)?;
            self.send_row(primary)?;
        }
        Ok(())
    }

    /// Sometimes corrupts a part of the tail that a returning replica has to undo.
    fn damage_tail(&mut self, node: u64) -> WalkResult {
        let (row, primary) = (self.managers.row(), self.primary());
        let serving = self.report(replica_of(primary)).and_then(|it| it.serving);
        let undoes = row.begun.is_none() && primary != node && serving == Some(row.epoch);
        if !undoes || self.rng.percent(50) {
            return Ok(());
        }
        let (own_log, primary_log) = (self.log(node)?, self.log(primary)?);
        let is_in_tail = |position: &LogPosition| {
            let begins = primary_log
                .first()
                .is_some_and(|first| first.version <= position.version);
            own_log.contains(position) && begins && !primary_log.contains(position)
        };
        // The last record is spared, because the process reads it at startup.
        let records = own_log.iter().copied().filter(is_in_tail);
        let records: Vec<LogPosition> = records.filter(|it| own_log.last() != Some(it)).collect();
        let machine = &self.world.machines[&NodeId(node)];
        let generation = machine.generation()?;
        let last_written = |key: &str| {
            let object = machine.store.object(SHARD, generation, key.as_bytes());
            Some(object.ok()??.last.pair)
        };
        let objects = KEYS
            .into_iter()
            .filter(|key| last_written(key).is_some_and(|it| is_in_tail(&it)));
        let objects: Vec<&str> = objects.collect();
        let record = self.rng.any(records).filter(|_| self.rng.percent(50));
        let command = match (record, self.rng.any(objects)) {
            (Some(record), _) => format!("garble n{node} {record}"),
            (None, Some(key)) => format!("{} n{node} {key}", self.rng.one(&["lose", "garble"])),
            (None, None) => return Ok(()),
        };
        self.exec(&command)?;
        self.send_row(node)?;
        self.exec("settle")
    }

    /// Returns the positions of the records in a replica's log.
    fn log(&self, node: u64) -> WalkResult<Vec<LogPosition>> {
        let machine = &self.world.machines[&NodeId(node)];
        let records =
            machine
                .store
                .records(SHARD, machine.generation()?, Version::ZERO, usize::MAX);
        let records = records.map_err(|error| error.to_string())?;
        Ok(records.into_iter().map(|it| it.position).collect())
    }

    /// Reopens failed replicas.
    fn open_again(&mut self) -> WalkResult {
        for node in self.nodes.clone() {
            let replica = &self.world.machines[&NodeId(node)].replica;
            if replica
                .as_ref()
                .is_some_and(|it| it.may_reopen(self.world.now))
            {
                self.exec(&format!("again n{node}"))?;
            }
        }
        Ok(())
    }

    fn hand_over(&mut self) -> WalkResult {
        let (primary, row) = (self.primary(), self.managers.row().clone());
        let to = self.rng.any(row.secondaries.clone());
        let Some(to) = to.filter(|_| row.begun.is_none() && self.is_up(primary)) else {
            return Ok(());
        };
        let epoch = self.managers.promised.max(row.epoch).next();
        let preferred = Some(to);
        self.change(RowOp::BeginFailover { epoch, preferred })?;
        self.exec(&format!(
            "seal n{primary} epoch={epoch} hand-over=n{} within=300",
            to.node
        ))?;
        self.exec("settle")?;
        self.exec(&format!("lease n{primary} none"))
    }

    // ---- the managers

    fn change(&mut self, op: RowOp) -> WalkResult {
        self.managers.change(op);
        self.stale_nodes = self.nodes.iter().copied().collect();
        let row = row_of(self.managers.row());
        self.exec(&format!("row {row} to=nobody"))
    }

    /// Runs the leader's next action. With `all`, no step is skipped at random.
    fn manage(&mut self, all: bool) -> WalkResult {
        let row = self.managers.row().clone();
        let primary = row.primary.expect("it is placed");
        let runs = self.is_up(primary.node.0) && self.process(primary.node.0) == primary;
        if row.begun.is_some() || !runs || self.managers.new_epoch {
            return self.fail_over(all);
        }
        match self.next_change(&row) {
            Some(op) => self.change(op),
            None => self.delete_unassigned(&row),
        }
    }

    fn next_change(&mut self, row: &ShardRow) -> Option<RowOp> {
        let is_drained = |copy: &ReplicaId| {
            let report = self.report(*copy);
            report.is_some_and(|it| it.orphans == 0 && it.followed == row.epoch)
                && !row.is_in_open_cut(*copy)
        };
        for cut in &row.open_cuts {
            let resolved = cut.stores.iter().find_map(|copy| {
                let report = self.report(*copy)?;
                let is_resolved = report.followed >= cut.new_epoch && report.orphans == 0;
                is_resolved.then_some((*copy, report.followed))
            });
            if let Some((copy, followed)) = resolved {
                return Some(RowOp::CloseCuts { copy, followed });
            }
        }
        if let Some(copy) = row.leaving.iter().copied().find(is_drained) {
            return Some(RowOp::Remove { copy });
        }
        let strays = self.nodes.iter().map(|node| replica_of(*node));
        let is_stray = |copy: &ReplicaId| {
            let replica = &self.world.machines[&copy.node].replica;
            let is_present = replica.as_ref().is_some_and(|it| it.is_present());
            !row.has_replica(*copy) && is_present && !is_drained(copy)
        };
        if let Some(copy) = strays.clone().find(is_stray) {
            let leaving = true;
            return Some(RowOp::AddJoining { copy, leaving });
        }
        let epoch = row.epoch;
        let stays = |copy: &&ReplicaId| row.joining.contains(copy) && !row.leaving.contains(copy);
        if let Some(copy) = self.managers.complete.iter().find(stays).copied() {
            return Some(RowOp::Complete { epoch, copy });
        }
        let mut too_far = self.managers.too_far.iter().copied();
        if let Some(copy) = too_far.find(|copy| row.is_secondary(*copy)) {
            return Some(RowOp::MarkJoining { copy });
        }
        let staying = row.copies().filter(|copy| !row.leaving.contains(copy));
        if staying.count() < self.replica_count {
            let free = strays.filter(|copy| {
                let is_free = !row.has_replica(*copy) || row.leaving.contains(copy);
                is_free && self.is_up(copy.node.0)
            });
            let free: Vec<ReplicaId> = free.collect();
            let leaving = false;
            let add = |copy| RowOp::AddJoining { copy, leaving };
            return self.rng.any(free).map(add);
        }
        // The operator chose a replica that was leaving, after another had replaced it.
        if row.complete_replicas().count() > self.replica_count {
            let surplus = self.rng.any(row.secondaries.clone());
            return surplus.map(|copy| RowOp::MarkLeaving { copy });
        }
        None
    }

    fn delete_unassigned(&mut self, row: &ShardRow) -> WalkResult {
        for node in self.nodes.clone() {
            let replica = &self.world.machines[&NodeId(node)].replica;
            let is_present = replica.as_ref().is_some_and(|it| it.is_present());
            if is_present
                && !row.has_replica(replica_of(node))
                && !row.is_in_open_cut(replica_of(node))
            {
                self.exec(&format!("delete n{node}"))?;
            }
        }
        Ok(())
    }

    /// Runs one step of a failover: begins it, seals more replicas, or promotes one.
    fn fail_over(&mut self, all: bool) -> WalkResult {
        let row = self.managers.row().clone();
        let begun = row.begun.map(|begun| begun.epoch);
        let old = self.primary();
        let Some(epoch) = begun.filter(|epoch| *epoch >= self.managers.promised) else {
            let epoch = self
                .managers
                .promised
                .max(row.epoch)
                .max(begun.unwrap_or_default());
            let begin = RowOp::BeginFailover {
                epoch: epoch.next(),
                preferred: None,
            };
            self.change(begin)?;
            // The leases expire before any replica is promoted.
            return self.exec(&format!("lease n{old} none"));
        };
        let targets: BTreeSet<ReplicaId> =
            row.complete_replicas().chain(row.promotable()).collect();
        for replica in targets {
            let is_sealed = self
                .managers
                .sealed
                .iter()
                .any(|(it, promise, _)| (*it, *promise) == (replica, epoch));
            if !is_sealed && self.is_up(replica.node.0) && (all || self.rng.percent(70)) {
                self.exec(&format!("seal n{} epoch={epoch}", replica.node))?;
                self.persist_one(replica.node.0, "")?;
            }
        }
        // A replica that has died since, or was made joining, counts as not sealed.
        let counts = |replica: &ReplicaId| {
            self.is_up(replica.node.0) && row.promotable().any(|it| it == *replica)
        };
        let sealed = self.managers.sealed.iter();
        let sealed = sealed.filter(|(replica, promise, _)| *promise == epoch && counts(replica));
        let sealed: Vec<(LogPosition, ReplicaId)> =
            sealed.map(|(replica, _, at)| (*at, *replica)).collect();
        let Some((last, replica)) = sealed.iter().max().copied() else {
            return Ok(());
        };
        if self.managers.promised > epoch || !all && self.rng.percent(30) {
            return Ok(());
        }
        let promoted = self.process(replica.node.0);
        (self.managers.new_epoch, self.managers.promised) = (false, epoch);
        self.change(RowOp::Promote {
            epoch,
            promoted,
            last,
            sealed: sealed.into_iter().map(|(_, replica)| replica).collect(),
            caught_up: Default::default(),
        })?;
        self.exec(&format!("lease n{} epoch={epoch}", replica.node))
    }

    // ---- the end

    fn heal(&mut self) -> WalkResult {
        for _ in 0..ROUNDS_MAX {
            for node in self.nodes.clone() {
                if !self.is_up(node) {
                    self.start_one(node)?;
                }
            }
            self.manage(true)?;
            for node in self.nodes.clone() {
                self.send_row(node)?;
            }
            self.exec("settle")?;
            if self.has_converged() {
                return self.compare();
            }
            self.exec("time 300")?;
            self.exec("tick")?;
            self.open_again()?;
            self.exec("settle")?;
        }
        let reports: Vec<_> = self
            .nodes
            .iter()
            .map(|node| self.report(replica_of(*node)))
            .collect();
        Err(format!(
            "the cluster never converges: {:?} {reports:?}",
            self.managers.row()
        ))
    }

    fn has_converged(&self) -> bool {
        let row = self.managers.row();
        let position = |replica: ReplicaId| {
            self.report(replica)
                .map(|it| (it.orphans, it.followed, it.durable))
        };
        let primary = position(replica_of(self.primary()));
        let mut replicas = row.copies();
        row.open_cuts.is_empty()
            && row.begun.is_none()
            && row.joining.is_empty()
            && row.secondaries.len() + 1 == self.replica_count
            && replicas.all(|replica| position(replica) == primary)
            && primary.is_some_and(|(orphans, followed, _)| orphans == 0 && followed == row.epoch)
    }

    fn compare(&mut self) -> WalkResult {
        let names = self
            .managers
            .row()
            .copies()
            .map(|replica| format!("n{}", replica.node));
        let names: Vec<String> = names.collect();
        let command = format!("compare {}", names.join(" "));
        self.commands.push(command.clone());
        self.world.run(&command)?;
        let trace = self.world.take_trace();
        match self.world.violation() {
            Some(violation) => Err(violation.to_string()),
            None if trace.iter().any(|line| line.contains("alike")) => Ok(()),
            None => Err(trace.join("; ")),
        }
    }
}

/// Formats a row as the arguments of the `row` command.
fn row_of(row: &ShardRow) -> String {
    let names = |replicas: Vec<ReplicaId>, between: &str| {
        let names = replicas.iter().map(|replica| format!("n{}", replica.node));
        names.collect::<Vec<_>>().join(between)
    };
    let primary = row.primary.expect("it is placed");
    let mut text = format!(
        "epoch={} primary=n{}#{}",
        row.epoch, primary.node, primary.incarnation
    );
    for (what, replicas) in [
        (" secondaries=", row.secondaries.clone()),
        (" joining=", row.joining.iter().copied().collect()),
    ] {
        if !replicas.is_empty() {
            text += what;
            text += &names(replicas, ",");
        }
    }
    let cuts = row.open_cuts.iter().map(|cut| {
        let stores = cut.stores.iter().copied().collect();
        format!("{}:{}", cut.cut, names(stores, "+"))
    });
    let cuts: Vec<String> = cuts.collect();
    if !cuts.is_empty() {
        text += " open-cuts=";
        text += &cuts.join(",");
    }
    text
}
