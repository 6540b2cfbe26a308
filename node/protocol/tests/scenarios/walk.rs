//! Random stories of one lazy shard: primaries die with tails that nobody else has, and these come back while messages are late,
//! repeated and lost, disks are behind, and clients ask again.
//!
//! The row is that of the real tables. What the leader may do next, dice choose. All commands are kept: those of a walk that fails are
//! a story like those of `scenarios/`.

use super::machine::SHARD;
use super::world::World;
use std::collections::BTreeSet;
use understudy_proto::{
    ClientId, CopyId, Epoch, LogPosition, NodeId, ProcessId, RequestId, Sequence, ShardId, StoreId,
    Version,
};
use understudy_protocol::features::FeatureLevel;

use understudy_protocol::shard::effect::{Ask, Report, SealedCopy};
use understudy_protocol::store::Stored;
use understudy_protocol::tables::command::{Answer, Command, Envelope, RowChange, RowOp};
use understudy_protocol::tables::{
    Forced, LaunchId, NamespaceSettings, NodeState, Registration, ShardRow, Tables,
};

/// What went wrong.
type Walked<T = ()> = Result<T, String>;

/// Rounds of a healed cluster within which all has to be whole again.
const ROUNDS_MAX: usize = 300;
const KEYS: [&str; 4] = ["x", "y", "z", "w"];
const CLIENTS: usize = 3;

pub struct Walk {
    world: World,
    managers: Managers,
    dice: Dice,
    /// All commands so far.
    pub story: Vec<String>,
    nodes: Vec<u64>,
    copies: usize,
    /// The row is on its way to them.
    untold: BTreeSet<u64>,
    /// What was written, to be asked again.
    written: Vec<(String, String)>,
    sequences: [u64; CLIENTS],
}

/// The tables, and what the leader heard.
struct Managers {
    tables: Tables,
    commands: u64,
    shard: ShardId,
    /// Copies that promised an epoch, and where their logs end.
    sealed: Vec<(CopyId, Epoch, LogPosition)>,
    /// Asked by the primary, upon the present row.
    complete: BTreeSet<CopyId>,
    too_far: BTreeSet<CopyId>,
    /// Somebody needs a higher epoch than this.
    promised: Epoch,
    new_epoch: bool,
}

/// splitmix64.
struct Dice(u64);

impl Dice {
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

    fn one<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.below(of.len())]
    }

    fn any<T: Copy>(&mut self, of: impl IntoIterator<Item = T>) -> Option<T> {
        let of: Vec<T> = of.into_iter().collect();
        (!of.is_empty()).then(|| self.one(&of))
    }
}

const fn copy_of(node: u64) -> CopyId {
    CopyId {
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
            Answer::Namespace(namespace) => managers.shard = namespace.first_shard,
            other => panic!("{other:?}"),
        }
        managers
    }

    fn run(&mut self, command: Command) -> Answer {
        self.commands += 1;
        let id = RequestId {
            client: ClientId::from_parts(1, 0),
            sequence: Sequence(self.commands),
        };
        let applied = self.tables.apply(self.commands, &Envelope { id, command });
        applied.answer.expect("the walk asks for what is allowed")
    }

    /// A process starts.
    fn register(&mut self, node: u64) {
        let row = self.tables.node(NodeId(node));
        let registration = Registration {
            revision: row.map(|row| row.revision),
            name: format!("n{node}"),
            store: copy_of(node).store,
            launch: LaunchId(self.commands.to_string()),
            knows: FeatureLevel::KNOWN,
            ..Registration::default()
        };
        self.run(Command::RegisterNode(registration));
    }

    fn is_down(&mut self, node: NodeId) {
        let row = self.tables.node(node).expect("it is registered");
        let (revision, state) = (row.revision, NodeState::Down);
        self.run(Command::SetNodeState {
            node,
            revision,
            state,
        });
    }

    /// A person chooses that copy.
    fn force(&mut self, copy: CopyId) {
        let (shard, revision) = (self.shard, self.row().revision);
        let forced = Forced {
            copy,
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
            Answer::Entries { refused: None, .. } => {}
            other => panic!("{op:?}: {other:?}"),
        }
        self.complete.clear();
        self.too_far.clear();
        self.let_witnesses_go();
    }

    /// Leases are the walk's.
    fn let_witnesses_go(&mut self) {
        let row = self.row();
        let (epoch, revision) = (row.epoch, row.revision);
        let Some(copy) = row.witnesses.first().copied() else {
            return;
        };
        let op = match row.is_bound(copy) {
            true => RowOp::DropLastWitness { epoch, copy },
            false => RowOp::DropWitness { copy },
        };
        let shard = self.shard;
        self.run(Command::ChangeRows(vec![RowChange {
            shard,
            revision,
            op,
        }]));
        self.let_witnesses_go();
    }

    fn hear(&mut self, node: NodeId, ask: Ask) {
        let row = self.row();
        let (epoch, is_primary) = (row.epoch, row.primary.is_some_and(|it| it.node == node));
        match ask {
            Ask::NewEpoch { epoch: of } => self.new_epoch |= of == epoch,
            Ask::Complete {
                epoch: of, copy, ..
            } if is_primary && of == epoch => {
                self.complete.insert(copy);
            }
            Ask::TooFarBehind {
                epoch: of, copy, ..
            } if is_primary && of == epoch => {
                self.too_far.insert(copy);
            }
            _ => {}
        }
    }
}

impl Walk {
    /// Everything about a walk follows from its seed.
    pub fn begin(seed: u64) -> Walked<Walk> {
        let mut dice = Dice(seed);
        let copies = 2 + dice.below(2);
        let nodes: Vec<u64> = (1..=copies as u64 + dice.below(2) as u64).collect();
        let mut walk = Walk {
            world: World::new(),
            managers: Managers::new(&nodes),
            dice,
            story: Vec::new(),
            copies,
            untold: BTreeSet::new(),
            written: Vec::new(),
            sequences: [0; CLIENTS],
            nodes,
        };
        walk.set_up()?;
        Ok(walk)
    }

    fn set_up(&mut self) -> Walked {
        let names: Vec<String> = self.nodes.iter().map(|node| format!("n{node}")).collect();
        let names = names.join(" ");
        let log_bytes = self.dice.one(&[500, 2_000, 10_000, 1_000_000]);
        let delta = self.dice.one(&[4, 10, 100_000]);
        self.tell(&format!(
            "copies log-bytes={log_bytes} delta={delta} {names}"
        ))?;
        let keep = self.dice.one(&[1, 3, 1_000]);
        let age = self.dice.one(&[500, 1_000_000]);
        let policy = self
            .dice
            .one(&["reapply", "reapply", "reapply", "hold", "discard"]);
        let format = self
            .dice
            .one(&["components", "components", "operation", "object"]);
        for node in self.nodes.clone() {
            let kept = format!("keep={keep} age={age} cut-off={policy} forward={format}");
            self.tell(&format!("clients n{node} {kept}"))?;
        }
        let secondaries = (2..=self.copies as u64).map(copy_of).collect();
        let place = RowOp::Place {
            primary: self.process(1),
            secondaries,
        };
        self.change(place)?;
        self.tell("lease n1 epoch=1")
    }

    /// Some steps, then everything heals and has to be whole again.
    pub fn go(&mut self, steps: usize) -> Walked {
        for _ in 0..steps {
            self.step()?;
        }
        self.heal()
    }

    // ---- the story

    fn tell(&mut self, command: &str) -> Walked {
        self.story.push(command.to_string());
        let told = self.world.run(command);
        self.world.take_trace();
        for (node, ask) in std::mem::take(&mut self.world.asked) {
            self.managers.hear(node, ask);
        }
        for (node, sealed) in std::mem::take(&mut self.world.sealed) {
            self.on_sealed(node, sealed);
        }
        match self.world.violation() {
            Some(violation) => Err(violation.to_string()),
            None => told,
        }
    }

    fn on_sealed(&mut self, node: NodeId, sealed: SealedCopy) {
        let managers = &mut self.managers;
        match sealed {
            SealedCopy::Promised {
                epoch,
                position,
                complete,
            } => {
                managers.promised = managers.promised.max(epoch);
                if complete {
                    managers.sealed.push((copy_of(node.0), epoch, position));
                }
            }
            SealedCopy::Higher { epoch } => managers.promised = managers.promised.max(epoch),
            SealedCopy::NotHandedOver | SealedCopy::GraceNotOver => {}
        }
    }

    // ---- what is

    fn is_up(&self, node: u64) -> bool {
        self.world.machines[&NodeId(node)].replica.is_some()
    }

    fn process(&self, node: u64) -> ProcessId {
        self.world.machines[&NodeId(node)].process()
    }

    fn report(&self, copy: CopyId) -> Option<Report> {
        let replica = self.world.machines[&copy.node].replica.as_ref()?;
        Some(replica.report())
    }

    fn primary(&self) -> u64 {
        let primary = self.managers.row().primary;
        primary.expect("it is placed").node.0
    }

    /// Links on which something is under way.
    fn links(&self) -> Vec<(NodeId, NodeId)> {
        let links = self.world.network.iter();
        let used = links.filter(|(_, waiting)| !waiting.is_empty());
        used.map(|(link, _)| *link).collect()
    }

    // ---- disturbances

    fn step(&mut self) -> Walked {
        match self.dice.below(100) {
            0..24 => self.write(),
            24..44 => self.deliver(),
            44..60 => self.persist(),
            60..64 => self.disturb_messages(),
            64..74 => self.pass_time(),
            74..84 => self.tell_one(),
            84..92 => self.manage(false),
            92..94 => self.crash(),
            94..97 => self.start(),
            97 => match self.dice.below(3) {
                0 => self.shed(),
                1 => self.hand_over(),
                _ => self.choose(),
            },
            _ => self.cut_off(),
        }
    }

    fn write(&mut self) -> Walked {
        let at = match self.dice.percent(95) {
            true => self.primary(),
            false => self.dice.one(&self.nodes),
        };
        if !self.is_up(at) {
            return Ok(());
        }
        let recent = self.written.len().saturating_sub(10);
        let again = self.dice.any(recent..self.written.len());
        let (id, request) = match again.filter(|_| self.dice.percent(25)) {
            Some(again) => self.written[again].clone(),
            None => self.request(),
        };
        let copies = if self.dice.percent(10) {
            " copies=1"
        } else {
            ""
        };
        self.tell(&format!("write n{at} {id}{copies} {request}"))
    }

    fn request(&mut self) -> (String, String) {
        let client = self.dice.below(CLIENTS);
        self.sequences[client] += 1;
        let id = format!("c{}:{}", client + 1, self.sequences[client]);
        let (key, other) = (self.dice.one(&KEYS), self.dice.one(&KEYS));
        let value = self.dice.one(&["a", "b", "a*80"]);
        let condition = match self.dice.below(8) {
            0 => format!("if {other} absent; "),
            1 => format!("if {other} present; "),
            _ => String::new(),
        };
        let operation = match self.dice.below(9) {
            0..3 => format!("put {key} {value}"),
            3 | 4 => format!("delete {key}"),
            5 => format!("set {key} m {value}"),
            6 => format!("add k{key} 1"),
            7 => format!("append {key} {value}"),
            _ => format!("get {other}; put {key} {value}"),
        };
        let request = (id, condition + &operation);
        self.written.push(request.clone());
        request
    }

    fn deliver(&mut self) -> Walked {
        let Some((from, to)) = self.dice.any(self.links()) else {
            return Ok(());
        };
        let count = 1 + self.dice.below(3);
        self.tell(&format!("deliver n{from}->n{to} {count}"))
    }

    fn disturb_messages(&mut self) -> Walked {
        let Some((from, to)) = self.dice.any(self.links()) else {
            return Ok(());
        };
        let how = self.dice.one(&["drop", "drop", "repeat", "defer"]);
        let is_there = how != "repeat" || self.is_up(to.0);
        match is_there {
            true => self.tell(&format!("{how} n{from}->n{to}")),
            false => Ok(()),
        }
    }

    fn persist(&mut self) -> Walked {
        let node = self.dice.one(&self.nodes);
        let count = self.dice.one(&["", "", " 1"]);
        self.persist_one(node, count)
    }

    fn persist_one(&mut self, node: u64, count: &str) -> Walked {
        match self.world.machines[&NodeId(node)].unsynced.is_empty() {
            true => Ok(()),
            false => self.tell(&format!("persist n{node}{count}")),
        }
    }

    fn pass_time(&mut self) -> Walked {
        let ms = self.dice.one(&[10, 100, 100, 300, 1_100]);
        self.tell(&format!("time {ms}"))?;
        self.tell("tick")?;
        self.open_again()
    }

    fn tell_one(&mut self) -> Walked {
        match self.dice.any(self.untold.clone()) {
            Some(node) => self.tell_row(node),
            None => Ok(()),
        }
    }

    fn tell_row(&mut self, node: u64) -> Walked {
        match self.is_up(node) && self.untold.remove(&node) {
            true => self.tell(&format!("tell n{node}")),
            false => Ok(()),
        }
    }

    fn crash(&mut self) -> Walked {
        let node = self.dice.one(&self.nodes);
        self.crash_one(node)
    }

    fn crash_one(&mut self, node: u64) -> Walked {
        if !self.is_up(node) {
            return Ok(());
        }
        let waiting = self.world.machines[&NodeId(node)].unsynced.len();
        let keep = self.dice.below(waiting + 1);
        self.tell(&format!("crash n{node} keep={keep}"))?;
        // What was on its way on its connections is lost, or nearly all.
        for (from, to) in self.links() {
            if from.0 == node && self.dice.percent(80) {
                self.tell(&format!("drop n{from}->n{to}"))?;
            }
        }
        Ok(())
    }

    fn start(&mut self) -> Walked {
        let down = self.nodes.iter().copied();
        let down: Vec<u64> = down.filter(|node| !self.is_up(*node)).collect();
        match self.dice.any(down) {
            Some(node) => self.start_one(node),
            None => Ok(()),
        }
    }

    fn start_one(&mut self, node: u64) -> Walked {
        self.tell(&format!("start n{node}"))?;
        self.managers.register(node);
        self.untold.insert(node);
        Ok(())
    }

    /// One secondary is too many.
    fn shed(&mut self) -> Walked {
        let row = self.managers.row();
        if row.begun.is_some() || row.secondaries.len() < 2 {
            return Ok(());
        }
        let copy = self.dice.one(&row.secondaries);
        self.change(RowOp::MarkLeaving { copy })
    }

    /// All complete copies are away, and a person chooses an old one.
    fn choose(&mut self) -> Walked {
        let row = self.managers.row().clone();
        let has_something = |copy: &CopyId| {
            let report = self.report(*copy);
            report.is_some_and(|it| it.complete && it.durable > LogPosition::ZERO)
        };
        let old: Vec<CopyId> = row.joining.iter().copied().filter(has_something).collect();
        let Some(copy) = self.dice.any(old) else {
            return Ok(());
        };
        for full in row.full_copies() {
            self.crash_one(full.node.0)?;
            self.managers.is_down(full.node);
        }
        self.managers.force(copy);
        for _ in 0..3 {
            self.fail_over(true)?;
        }
        Ok(())
    }

    /// The primary dies with writes that nobody else has, and another one or itself goes on.
    fn cut_off(&mut self) -> Walked {
        let primary = self.primary();
        if self.is_up(primary) {
            for _ in 0..1 + self.dice.below(5) {
                self.write()?;
            }
            self.persist_one(primary, "")?;
            for (from, to) in self.links() {
                if from.0 == primary && self.dice.percent(85) {
                    self.tell(&format!("drop n{from}->n{to}"))?;
                }
            }
            self.crash_one(primary)?;
        }
        for _ in 0..3 {
            self.manage(false)?;
        }
        if self.dice.percent(50) && !self.is_up(primary) {
            self.start_one(primary)?;
            self.damage_tail(primary)?;
            self.tell_row(primary)?;
        }
        Ok(())
    }

    /// Sometimes something of what a returning copy has to undo is damaged.
    fn damage_tail(&mut self, node: u64) -> Walked {
        let (row, primary) = (self.managers.row(), self.primary());
        let serving = self.report(copy_of(primary)).and_then(|it| it.serving);
        let undoes = row.begun.is_none() && primary != node && serving == Some(row.epoch);
        if !undoes || self.dice.percent(50) {
            return Ok(());
        }
        let (here, there) = (self.log(node)?, self.log(primary)?);
        let is_cut_off = |pair: &LogPosition| {
            let begins = there
                .first()
                .is_some_and(|first| first.version <= pair.version);
            here.contains(pair) && begins && !there.contains(pair)
        };
        // The last one is read when the process starts.
        let records = here.iter().copied().filter(is_cut_off);
        let records: Vec<LogPosition> = records.filter(|it| here.last() != Some(it)).collect();
        let machine = &self.world.machines[&NodeId(node)];
        let generation = machine.generation()?;
        let last_written = |key: &str| {
            let object = machine.store.object(SHARD, generation, key.as_bytes());
            Some(object.ok()??.last.pair)
        };
        let objects = KEYS
            .into_iter()
            .filter(|key| last_written(key).is_some_and(|it| is_cut_off(&it)));
        let objects: Vec<&str> = objects.collect();
        let record = self.dice.any(records).filter(|_| self.dice.percent(50));
        let command = match (record, self.dice.any(objects)) {
            (Some(record), _) => format!("garble n{node} {record}"),
            (None, Some(key)) => format!("{} n{node} {key}", self.dice.one(&["lose", "garble"])),
            (None, None) => return Ok(()),
        };
        self.tell(&command)?;
        self.tell_row(node)?;
        self.tell("settle")
    }

    /// The records of a copy's log.
    fn log(&self, node: u64) -> Walked<Vec<LogPosition>> {
        let machine = &self.world.machines[&NodeId(node)];
        let records =
            machine
                .store
                .records(SHARD, machine.generation()?, Version::ZERO, usize::MAX);
        let records = records.map_err(|error| error.to_string())?;
        Ok(records.into_iter().map(|it| it.pair).collect())
    }

    /// Copies that could not go on are taken up again.
    fn open_again(&mut self) -> Walked {
        for node in self.nodes.clone() {
            let replica = &self.world.machines[&NodeId(node)].replica;
            if replica
                .as_ref()
                .is_some_and(|it| it.may_open_again(self.world.now))
            {
                self.tell(&format!("again n{node}"))?;
            }
        }
        Ok(())
    }

    fn hand_over(&mut self) -> Walked {
        let (primary, row) = (self.primary(), self.managers.row().clone());
        let to = self.dice.any(row.secondaries.clone());
        let Some(to) = to.filter(|_| row.begun.is_none() && self.is_up(primary)) else {
            return Ok(());
        };
        let epoch = self.managers.promised.max(row.epoch).next();
        let preferred = Some(to);
        self.change(RowOp::BeginFailover { epoch, preferred })?;
        self.tell(&format!(
            "seal n{primary} epoch={epoch} hand-over=n{} within=300",
            to.node
        ))?;
        self.tell("settle")?;
        self.tell(&format!("lease n{primary} none"))
    }

    // ---- the managers

    fn change(&mut self, op: RowOp) -> Walked {
        self.managers.change(op);
        self.untold = self.nodes.iter().copied().collect();
        let row = row_of(self.managers.row());
        self.tell(&format!("row {row} to=nobody"))
    }

    /// What the leader does next. `all`: without waiting for luck.
    fn manage(&mut self, all: bool) -> Walked {
        let row = self.managers.row().clone();
        let primary = row.primary.expect("it is placed");
        let runs = self.is_up(primary.node.0) && self.process(primary.node.0) == primary;
        if row.begun.is_some() || !runs || self.managers.new_epoch {
            return self.fail_over(all);
        }
        match self.next_change(&row) {
            Some(op) => self.change(op),
            None => self.delete_strays(&row),
        }
    }

    fn next_change(&mut self, row: &ShardRow) -> Option<RowOp> {
        let gave_all = |copy: &CopyId| {
            let report = self.report(*copy);
            report.is_some_and(|it| it.orphans == 0 && it.followed == row.epoch)
                && !row.cut_lists(*copy)
        };
        for cut in &row.open_cuts {
            let back = cut.stores.iter().find_map(|copy| {
                let report = self.report(*copy)?;
                let is_back = report.followed >= cut.new_epoch && report.orphans == 0;
                is_back.then_some((*copy, report.followed))
            });
            if let Some((copy, followed)) = back {
                return Some(RowOp::CloseCuts { copy, followed });
            }
        }
        if let Some(copy) = row.leaving.iter().copied().find(gave_all) {
            return Some(RowOp::Remove { copy });
        }
        let strays = self.nodes.iter().map(|node| copy_of(*node));
        let is_stray = |copy: &CopyId| {
            let replica = &self.world.machines[&copy.node].replica;
            let is_present = replica.as_ref().is_some_and(|it| it.is_present());
            !row.names(*copy) && is_present && !gave_all(copy)
        };
        if let Some(copy) = strays.clone().find(is_stray) {
            let leaving = true;
            return Some(RowOp::AddJoining { copy, leaving });
        }
        let epoch = row.epoch;
        let stays = |copy: &&CopyId| row.joining.contains(copy) && !row.leaving.contains(copy);
        if let Some(copy) = self.managers.complete.iter().find(stays).copied() {
            return Some(RowOp::Complete { epoch, copy });
        }
        let mut too_far = self.managers.too_far.iter().copied();
        if let Some(copy) = too_far.find(|copy| row.is_secondary(*copy)) {
            return Some(RowOp::MarkJoining { copy });
        }
        let here = row.copies().filter(|copy| !row.leaving.contains(copy));
        if here.count() < self.copies {
            let free = strays.filter(|copy| {
                let is_free = !row.names(*copy) || row.leaving.contains(copy);
                is_free && self.is_up(copy.node.0)
            });
            let free: Vec<CopyId> = free.collect();
            let leaving = false;
            let add = |copy| RowOp::AddJoining { copy, leaving };
            return self.dice.any(free).map(add);
        }
        // A person chose a copy that was leaving, and another one had taken its place.
        if row.full_copies().count() > self.copies {
            let surplus = self.dice.any(row.secondaries.clone());
            return surplus.map(|copy| RowOp::MarkLeaving { copy });
        }
        None
    }

    fn delete_strays(&mut self, row: &ShardRow) -> Walked {
        for node in self.nodes.clone() {
            let replica = &self.world.machines[&NodeId(node)].replica;
            let is_present = replica.as_ref().is_some_and(|it| it.is_present());
            if is_present && !row.names(copy_of(node)) && !row.cut_lists(copy_of(node)) {
                self.tell(&format!("delete n{node}"))?;
            }
        }
        Ok(())
    }

    /// A step of a failover: it begins, more copies are sealed, one is promoted.
    fn fail_over(&mut self, all: bool) -> Walked {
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
            // The leases are over before anybody is promoted.
            return self.tell(&format!("lease n{old} none"));
        };
        let asked: BTreeSet<CopyId> = row.full_copies().chain(row.promotable()).collect();
        for copy in asked {
            let is_sealed = self
                .managers
                .sealed
                .iter()
                .any(|(it, of, _)| (*it, *of) == (copy, epoch));
            if !is_sealed && self.is_up(copy.node.0) && (all || self.dice.percent(70)) {
                self.tell(&format!("seal n{} epoch={epoch}", copy.node))?;
                self.persist_one(copy.node.0, "")?;
            }
        }
        // Who died since, or was made joining, counts as not sealed.
        let counts =
            |copy: &CopyId| self.is_up(copy.node.0) && row.promotable().any(|it| it == *copy);
        let sealed = self.managers.sealed.iter();
        let sealed = sealed.filter(|(copy, of, _)| *of == epoch && counts(copy));
        let sealed: Vec<(LogPosition, CopyId)> = sealed.map(|(copy, _, at)| (*at, *copy)).collect();
        let Some((last, copy)) = sealed.iter().max().copied() else {
            return Ok(());
        };
        if self.managers.promised > epoch || !all && self.dice.percent(30) {
            return Ok(());
        }
        let promoted = self.process(copy.node.0);
        (self.managers.new_epoch, self.managers.promised) = (false, epoch);
        self.change(RowOp::Promote {
            epoch,
            promoted,
            last,
            sealed: sealed.into_iter().map(|(_, copy)| copy).collect(),
        })?;
        self.tell(&format!("lease n{} epoch={epoch}", copy.node))
    }

    // ---- the end

    fn heal(&mut self) -> Walked {
        for _ in 0..ROUNDS_MAX {
            for node in self.nodes.clone() {
                if !self.is_up(node) {
                    self.start_one(node)?;
                }
            }
            self.manage(true)?;
            for node in self.nodes.clone() {
                self.tell_row(node)?;
            }
            self.tell("settle")?;
            if self.is_whole() {
                return self.compare();
            }
            self.tell("time 300")?;
            self.tell("tick")?;
            self.open_again()?;
            self.tell("settle")?;
        }
        let reports: Vec<_> = self
            .nodes
            .iter()
            .map(|node| self.report(copy_of(*node)))
            .collect();
        Err(format!(
            "it is never whole: {:?} {reports:?}",
            self.managers.row()
        ))
    }

    fn is_whole(&self) -> bool {
        let row = self.managers.row();
        let position = |copy: CopyId| {
            self.report(copy)
                .map(|it| (it.orphans, it.followed, it.durable))
        };
        let primary = position(copy_of(self.primary()));
        let mut copies = row.copies();
        row.open_cuts.is_empty()
            && row.begun.is_none()
            && row.joining.is_empty()
            && row.secondaries.len() + 1 == self.copies
            && copies.all(|copy| position(copy) == primary)
            && primary.is_some_and(|(orphans, followed, _)| orphans == 0 && followed == row.epoch)
    }

    fn compare(&mut self) -> Walked {
        let names = self
            .managers
            .row()
            .copies()
            .map(|copy| format!("n{}", copy.node));
        let names: Vec<String> = names.collect();
        let command = format!("compare {}", names.join(" "));
        self.story.push(command.clone());
        self.world.run(&command)?;
        let told = self.world.take_trace();
        match self.world.violation() {
            Some(violation) => Err(violation.to_string()),
            None if told.iter().any(|line| line.contains("alike")) => Ok(()),
            None => Err(told.join("; ")),
        }
    }
}

/// As a story's command has it.
fn row_of(row: &ShardRow) -> String {
    let names = |copies: Vec<CopyId>, between: &str| {
        let names = copies.iter().map(|copy| format!("n{}", copy.node));
        names.collect::<Vec<_>>().join(between)
    };
    let primary = row.primary.expect("it is placed");
    let mut text = format!(
        "epoch={} primary=n{}#{}",
        row.epoch, primary.node, primary.incarnation
    );
    for (what, copies) in [
        (" secondaries=", row.secondaries.clone()),
        (" joining=", row.joining.iter().copied().collect()),
    ] {
        if !copies.is_empty() {
            text += what;
            text += &names(copies, ",");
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
