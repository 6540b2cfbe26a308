//! Carrying out a plan: each fault begins, lasts and ends; faults overlap. What cannot be done is skipped and said so.

use super::forced_promotion::ForcedPromotion;
use super::{Fault, FaultKind};
use crate::sim::event::Event;
use crate::sim::network::{Endpoint, Noise};
use crate::sim::setup::AGAIN;
use crate::sim::simulation::Simulation;
use understudy_proto::{CopyId, ShardId};
use understudy_protocol::tables::{Command, ShardRow};

/// Some records are sent in this time.
const GAP_US: u64 = 200_000;

/// What undoes a fault when its time is over.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Undo {
    StartNodes(Vec<usize>),
    StartManager(usize),
    ResumeNode(usize),
    ResumeManager(usize),
    Mend(Vec<(Endpoint, Endpoint)>),
    /// And then these links lose so much, until everything heals.
    MendAndLose(Vec<(Endpoint, Endpoint)>, Vec<(Endpoint, Endpoint)>, u32),
    /// And then that manager leads.
    MendAndElect(Vec<(Endpoint, Endpoint)>, usize),
    Quiet(Noise),
    Steady(Vec<(Endpoint, Endpoint)>),
    KeepInUse(usize),
    Unhang(usize),
    StartOldMachine(usize),
    MakeRoom(usize),
    SpeedUp(Endpoint, Endpoint, u64),
    Reopen(usize),
    All(Vec<Undo>),
    /// And then all other copies of the shard die, and a person forces the one that is left.
    MendAndForce(Vec<(Endpoint, Endpoint)>, ForcedPromotion),
    /// With empty disks, when they are gone for good.
    StartOrLose(Vec<usize>, ForcedPromotion),
}

impl Simulation {
    /// A fault that was planned. None begins any more when all has healed, nor one of another future.
    pub(in crate::sim) fn fault_is_due(&mut self, number: usize) {
        if !self.healed && number >= self.first_fault {
            self.fault_begins(number);
        }
    }

    /// A fault of this moment.
    pub(in crate::sim) fn strike(&mut self, lasts_us: u64, what: FaultKind) {
        let number = self.plan.faults.len();
        self.plan.faults.push(Fault {
            at_us: self.env.now_us(),
            lasts_us,
            what,
        });
        self.fault_begins(number);
    }

    fn fault_begins(&mut self, number: usize) {
        let Fault { lasts_us, what, .. } = self.plan.faults[number].clone();
        self.env.note(format_args!(
            "FAULT {number} for {} ms: {what:?}",
            lasts_us / 1_000
        ));
        match self.begin(number, what) {
            Some(undo) => {
                self.faults_done += 1;
                self.expect_failover(number);
                self.undos.insert(number, undo);
                self.env.after(lasts_us, Event::FaultEnds { fault: number });
            }
            None => {
                // It may have been carried out all the same.
                self.expected.clear();
                self.env
                    .note(format_args!("FAULT {number} leaves nothing to undo"));
            }
        }
    }

    pub(in crate::sim) fn fault_ends(&mut self, number: usize) {
        if let Some(undo) = self.undos.remove(&number) {
            self.env.note(format_args!("FAULT {number} ENDS"));
            let then = match &undo {
                Undo::MendAndForce(_, forcing) => Some(forcing.clone()),
                _ => None,
            };
            self.end(number, undo);
            if let Some(forcing) = then {
                self.leave_alone(number, forcing);
            }
        }
    }

    fn begin(&mut self, number: usize, what: FaultKind) -> Option<Undo> {
        match what {
            FaultKind::CrashNode { node, seen } => self.crash(vec![node], seen),
            FaultKind::NodeLosesPower { node } => {
                self.hosts[node].has_power = false;
                self.crash(vec![node], false)
            }
            FaultKind::CrashPrimary { shard, seen } => {
                let node = self.primary_of(shard)?;
                self.crash(vec![node], seen)
            }
            FaultKind::CrashNodes { nodes } => self.crash(nodes, false),
            FaultKind::CrashManager { manager } => self.crash_manager(manager),
            FaultKind::CrashLeader => {
                let leader = self.managers.leader()?;
                self.crash_manager(leader)
            }
            FaultKind::TransferLeadership => {
                self.managers.transfer_leadership(&mut self.env);
                self.disturbances.election(self.env.now_us());
                self.faults_done += 1;
                None
            }
            FaultKind::PauseNode { node } => self.pause(node),
            FaultKind::PausePrimary { shard } => {
                let node = self.primary_of(shard)?;
                self.pause(node)
            }
            FaultKind::PauseSuccessor => {
                let rows = self.managers.tables().shards().values();
                let primaries = rows.into_iter().filter_map(|row| row.primary);
                let mut nodes = primaries.filter_map(|p| self.env.hosts.get(&p.node).copied());
                let node = nodes.find(|node| self.hosts[*node].follows_another())?;
                self.hosts[node].pause();
                self.agent_repeats_itself(node, true);
                Some(Undo::ResumeNode(node))
            }
            FaultKind::PauseLeader => {
                let leader = self.managers.leader()?;
                self.managers.pause(leader);
                Some(Undo::ResumeManager(leader))
            }
            FaultKind::IsolateNode { node } => self.isolate(Endpoint::Node(node)),
            FaultKind::IsolateManager { manager } => self.isolate(Endpoint::Manager(manager)),
            FaultKind::IsolateLeader => {
                let leader = self.managers.leader()?;
                self.isolate(Endpoint::Manager(leader))
            }
            FaultKind::Halves { first } => self.halve(&first),
            FaultKind::OneWay { from, to } => {
                self.cut(vec![(Endpoint::Node(from), Endpoint::Node(to))])
            }
            FaultKind::SlowLink { from, to, delay_us } => {
                let (from, to) = (Endpoint::Node(from), Endpoint::Node(to));
                self.env.network.slow_down(from, to, delay_us);
                Some(Undo::SpeedUp(from, to, delay_us))
            }
            FaultKind::DiskFull { node } => {
                self.hosts[node].fill_disk();
                Some(Undo::MakeRoom(node))
            }
            FaultKind::PowerCut => {
                let nodes = self.crash((0..self.hosts.len()).collect(), false)?;
                let managers = 0..self.managers.count();
                let managers = managers.filter_map(|manager| self.crash_manager(manager));
                Some(Undo::All(managers.chain([nodes]).collect()))
            }
            FaultKind::OldMachine { node } => {
                if !self.may_lose_store(node) {
                    return None;
                }
                self.hosts[node].lose_store(self.env.seed, &mut self.env);
                self.hosts[node].start(&mut self.env);
                Some(Undo::StartOldMachine(node))
            }
            FaultKind::GivesUp { node, other } => {
                let copy = self.env.copy_at(node)?;
                let store = match other {
                    Some(other) => self.env.copy_at(other)?.store,
                    None => copy.store,
                };
                if !self.may_lose_store(node) {
                    return None;
                }
                self.gives_up(CopyId { store, ..copy });
                self.faults_done += 1;
                None
            }
            FaultKind::MadeAgain => {
                let name = AGAIN.to_string();
                let delete = Command::DeleteNamespace { name };
                self.managers.command(delete, &mut self.env);
                let make = self.env.world.cluster.again();
                self.managers.command(make, &mut self.env);
                self.faults_done += 1;
                None
            }
            FaultKind::PrimaryAlone { shard } => {
                let node = self.primary_of(shard)?;
                let others = (0..self.hosts.len()).filter(|other| *other != node);
                let pairs = others.map(|other| (Endpoint::Node(node), Endpoint::Node(other)));
                self.cut_both(pairs.collect())
            }
            FaultKind::NodesFromManagers { nodes } => {
                let managers = self.managers.count();
                let each =
                    |node| (0..managers).map(move |m| (Endpoint::Node(node), Endpoint::Manager(m)));
                self.cut_both(nodes.into_iter().flat_map(each).collect())
            }
            FaultKind::LeaderWithPrimary { shard, returns } => {
                let manager = self.managers.leader()?;
                let leader = Endpoint::Manager(manager);
                let primary = Endpoint::Node(self.primary_of(shard)?);
                let inside = |endpoint: &Endpoint| *endpoint == leader || *endpoint == primary;
                let servers = self.endpoints().into_iter();
                let others = servers.filter(|p| !inside(p) && !matches!(p, Endpoint::Client(_)));
                let pairs = others.flat_map(|other| [(leader, other), (primary, other)]);
                match self.cut_both(pairs.collect())? {
                    Undo::Mend(pairs) if returns => Some(Undo::MendAndElect(pairs, manager)),
                    undo => Some(undo),
                }
            }
            FaultKind::Flaky {
                nodes,
                loss_permille,
            } => {
                let managers = self.managers.count();
                let each = |node| {
                    (0..managers).flat_map(move |m| {
                        let (node, manager) = (Endpoint::Node(node), Endpoint::Manager(m));
                        [(node, manager), (manager, node)]
                    })
                };
                self.let_lose(nodes.into_iter().flat_map(each).collect(), loss_permille)
            }
            FaultKind::Flicker {
                shard,
                loss_permille,
            } => {
                let primary = Endpoint::Node(self.primary_of(shard)?);
                let nodes = (0..self.hosts.len()).map(Endpoint::Node);
                let managers = self.managers.count();
                let each = |node| (0..managers).map(move |m| (node, Endpoint::Manager(m)));
                let pairs: Vec<(Endpoint, Endpoint)> = nodes.flat_map(each).collect();
                let of_primary = each(primary).flat_map(|(node, m)| [(node, m), (m, node)]);
                let links = of_primary.collect();
                match self.cut_both(pairs)? {
                    Undo::Mend(pairs) => Some(Undo::MendAndLose(pairs, links, loss_permille)),
                    undo => Some(undo),
                }
            }
            FaultKind::Drain { node } => {
                self.drain(node, true);
                Some(Undo::KeepInUse(node))
            }
            FaultKind::ManagersApart => {
                let count = self.managers.count();
                let each = |m| (0..m).map(move |n| (Endpoint::Manager(m), Endpoint::Manager(n)));
                self.cut_both((0..count).flat_map(each).collect())
            }
            FaultKind::Noise {
                loss_permille,
                repeat_permille,
                delay_max_us,
            } => {
                let noise = Noise {
                    loss_permille,
                    repeat_permille,
                    delay_max_us,
                };
                self.env.network.add_noise(noise);
                Some(Undo::Quiet(noise))
            }
            FaultKind::DiskFails { node } => {
                self.hosts[node].disk.fail();
                self.faults_done += 1;
                None
            }
            FaultKind::DiskHangs { node } => {
                self.hosts[node].disk.hang();
                self.agent_repeats_itself(node, false);
                Some(Undo::Unhang(node))
            }
            FaultKind::StoreFails { node } => {
                self.hosts[node].fail_store();
                Some(Undo::Reopen(node))
            }
            FaultKind::CopyBreaks {
                shard,
                primary,
                times,
            } => {
                let node = match primary {
                    true => self.primary_of(shard)?,
                    false => {
                        let row = self.managers.tables().shard(self.shard(shard))?;
                        let copy = row.secondaries.first()?;
                        *self.env.hosts.get(&copy.node)?
                    }
                };
                let shard = self.shard(shard);
                self.hosts[node].process.as_mut()?.break_copy(shard, times);
                self.faults_done += 1;
                None
            }
            FaultKind::LogDiffers { shard, node } => {
                let (from, shard) = (self.primary_of(shard)?, self.shard(shard));
                self.hosts[node].process.as_mut()?.let_log_differ(shard);
                self.strike(GAP_US, FaultKind::OneWay { from, to: node });
                None
            }
            FaultKind::LossyNode {
                node,
                loss_permille,
            } => {
                let others = (0..self.hosts.len()).filter(|other| *other != node);
                let links = others.map(|other| (Endpoint::Node(other), Endpoint::Node(node)));
                self.let_lose(links.collect(), loss_permille)
            }
            FaultKind::Transfer { shard } => {
                let shard = self.shard(shard);
                self.managers.transfer(shard, &mut self.env);
                self.faults_done += 1;
                None
            }
            FaultKind::NoManagers { paused } => {
                let all = 0..self.managers.count();
                let each = |manager| match paused {
                    true => {
                        self.managers.pause(manager);
                        Undo::ResumeManager(manager)
                    }
                    false => {
                        self.managers.kill(manager, &mut self.env);
                        Undo::StartManager(manager)
                    }
                };
                Some(Undo::All(all.map(each).collect()))
            }
            FaultKind::NeitherLease { shard } => {
                let row = self.managers.tables().shard(self.shard(shard))?;
                let primary = self.primary_of(shard)?;
                let witness = row.witnesses.iter().next()?;
                let witness = *self.env.hosts.get(&witness.node)?;
                let managers = (0..self.managers.count()).map(Endpoint::Manager);
                let pairs = managers.map(|manager| (Endpoint::Node(primary), manager));
                let cut = self.cut_both(pairs.collect())?;
                let crash = self.crash(vec![witness], false)?;
                Some(Undo::All(vec![cut, crash]))
            }
            FaultKind::LeftAlone {
                shard,
                away_us,
                lose,
            } => self.leave_behind(shard, away_us, lose),
            FaultKind::ForcedBeside { shard } => self.force_beside(number, shard),
            FaultKind::LoseStore { node } => {
                if !self.may_lose_store(node) {
                    return None;
                }
                self.hosts[node].held_down += 1;
                self.hosts[node].lose_store(self.env.seed, &mut self.env);
                Some(Undo::StartNodes(vec![node]))
            }
        }
    }

    fn end(&mut self, number: usize, undo: Undo) {
        self.check_failover(number);
        self.disturbances.note_end(&undo, self.env.now_us());
        self.undo(undo);
    }

    fn undo(&mut self, undo: Undo) {
        match undo {
            Undo::All(undos) => undos.into_iter().for_each(|undo| self.undo(undo)),
            Undo::StartNodes(nodes) => {
                for node in nodes {
                    self.hosts[node].held_down -= 1;
                    self.hosts[node].start(&mut self.env);
                }
            }
            Undo::StartManager(manager) => self.managers.restart(manager, &mut self.env),
            Undo::ResumeNode(node) => self.hosts[node].resume(&mut self.env),
            Undo::ResumeManager(manager) => self.managers.resume(manager, &mut self.env),
            Undo::MendAndLose(pairs, links, loss_permille) => {
                self.undo(Undo::Mend(pairs));
                for (one, other) in links {
                    let loss = Some(loss_permille);
                    self.env.network.set_flaky(one, other, loss);
                }
            }
            Undo::MendAndElect(pairs, manager) => {
                self.undo(Undo::Mend(pairs));
                self.managers.make_leader(manager, &mut self.env);
            }
            Undo::StartOrLose(nodes, forcing) => {
                self.lose_for_good(&nodes, &forcing);
                self.undo(Undo::StartNodes(nodes));
            }
            Undo::Mend(pairs) | Undo::MendAndForce(pairs, _) => {
                for (from, to) in pairs {
                    self.env.network.mend(from, to);
                }
            }
            Undo::Steady(pairs) => {
                for (one, other) in pairs {
                    self.env.network.set_flaky(one, other, None);
                }
            }
            Undo::KeepInUse(node) => self.drain(node, false),
            Undo::Quiet(noise) => self.env.network.take_noise(noise),
            Undo::StartOldMachine(node) => {
                if self.may_lose_store(node) {
                    self.hosts[node].start_old_machine(&mut self.env);
                }
            }
            Undo::MakeRoom(node) => self.hosts[node].make_room(),
            Undo::SpeedUp(from, to, delay_us) => self.env.network.speed_up(from, to, delay_us),
            Undo::Unhang(node) => self.hosts[node].unhang(&mut self.env),
            Undo::Reopen(node) => self.hosts[node].reopen(&mut self.env),
        }
    }

    /// All faults end now, and the network is good.
    pub(in crate::sim) fn heal(&mut self) {
        self.env.note(format_args!("HEAL"));
        for (number, undo) in std::mem::take(&mut self.undos) {
            self.end(number, undo);
        }
        self.env.network.heal();
        for host in &mut self.hosts {
            host.disk.slow_us = 0;
            host.process.iter_mut().for_each(|process| process.heal());
        }
        self.nothing_is_slow_any_more();
        self.healed = true;
    }

    pub(in crate::sim) fn shard(&self, number: u32) -> ShardId {
        ShardId(self.layout.first_shard.0 + u64::from(number))
    }

    pub(in crate::sim) fn primary_of(&self, shard: u32) -> Option<usize> {
        let row = self.managers.tables().shard(self.shard(shard))?;
        self.env.hosts.get(&row.primary?.node).copied()
    }

    /// The last full copy of a shard is never destroyed: nothing could converge after that without a person.
    pub(in crate::sim) fn may_lose_store(&self, node: usize) -> bool {
        // With the last witness and the primary gone nobody could tell that the primary's lease is over.
        let witnessed = |row: &ShardRow| {
            let mut witnesses = row.witnesses.iter();
            row.witnesses.is_empty() || witnesses.any(|copy| self.is_elsewhere(*copy, node))
        };
        let rows = self.managers.tables().shards().values();
        rows.into_iter().all(witnessed) && self.others_can_lead(node)
    }

    fn is_elsewhere(&self, copy: CopyId, node: usize) -> bool {
        let host = self.env.hosts.get(&copy.node);
        host.is_some_and(|host| *host != node && self.hosts[*host].store == copy.store)
    }

    /// Whether each shard has another copy that may be promoted.
    pub(in crate::sim) fn others_can_lead(&self, node: usize) -> bool {
        // With a minimum of one the set may be about to shrink to the very copy that is lost: then nobody may be promoted.
        let alone = |row: &ShardRow| row.min_in_sync == Some(1);
        let host_of = |copy: CopyId| self.env.hosts.get(&copy.node).copied();
        let process = self.hosts[node].process.as_ref();
        self.managers.tables().shards().iter().all(|(shard, row)| {
            let free = !alone(row) && !Simulation::waits_for(row, host_of, node);
            // Its last heartbeat may be on its way, and the managers know no better than to grant what it asks.
            let stays = |copy: &CopyId| process.is_none_or(|it| !it.gives_up(*shard, *copy));
            let mut candidates = row.candidates().filter(stays);
            free && candidates.any(|copy| self.is_elsewhere(copy, node))
        })
    }

    /// A person's wish may get lost with a leader; it is repeated until the tables show it.
    pub(in crate::sim) fn keep_all_in_use(&mut self) {
        let drained: Vec<usize> = (0..self.hosts.len())
            .filter(|node| {
                let copy = self.env.copy_at(*node);
                let entry = copy.and_then(|copy| self.managers.tables().node(copy.node));
                entry.is_some_and(|entry| entry.drain)
            })
            .collect();
        for node in drained {
            self.drain(node, false);
        }
    }

    fn drain(&mut self, node: usize, drain: bool) {
        if let Some(copy) = self.env.copy_at(node) {
            let node = copy.node;
            self.managers
                .command(Command::DrainNode { node, drain }, &mut self.env);
        }
    }

    pub(in crate::sim) fn crash(&mut self, nodes: Vec<usize>, seen: bool) -> Option<Undo> {
        for node in &nodes {
            let host = &mut self.hosts[*node];
            host.held_down += 1;
            let died = host.kill(&mut self.env);
            if died && seen {
                self.agent_saw_exit(*node);
            }
        }
        (!nodes.is_empty()).then_some(Undo::StartNodes(nodes))
    }

    fn crash_manager(&mut self, manager: usize) -> Option<Undo> {
        self.managers.kill(manager, &mut self.env);
        Some(Undo::StartManager(manager))
    }

    fn pause(&mut self, node: usize) -> Option<Undo> {
        self.hosts[node].pause();
        self.agent_repeats_itself(node, false);
        Some(Undo::ResumeNode(node))
    }

    fn let_lose(&mut self, links: Vec<(Endpoint, Endpoint)>, permille: u32) -> Option<Undo> {
        for (from, to) in &links {
            self.env.network.set_flaky(*from, *to, Some(permille));
        }
        Some(Undo::Steady(links))
    }

    fn endpoints(&self) -> Vec<Endpoint> {
        let nodes = (0..self.hosts.len()).map(Endpoint::Node);
        let managers = (0..self.managers.count()).map(Endpoint::Manager);
        let clients = (0..self.clients.len()).map(Endpoint::Client);
        nodes.chain(managers).chain(clients).collect()
    }

    fn isolate(&mut self, endpoint: Endpoint) -> Option<Undo> {
        let others = self
            .endpoints()
            .into_iter()
            .filter(|other| *other != endpoint);
        let pairs = others.map(|other| (endpoint, other)).collect();
        self.cut_both(pairs)
    }

    fn halve(&mut self, first: &[usize]) -> Option<Undo> {
        let second = (0..self.hosts.len()).filter(|node| !first.contains(node));
        let mut pairs = Vec::new();
        for node in second {
            for other in self.endpoints() {
                let together = matches!(other, Endpoint::Node(n) if !first.contains(&n));
                if !together {
                    pairs.push((Endpoint::Node(node), other));
                }
            }
        }
        self.cut_both(pairs)
    }

    pub(in crate::sim) fn cut_both(&mut self, pairs: Vec<(Endpoint, Endpoint)>) -> Option<Undo> {
        self.cut(
            pairs
                .into_iter()
                .flat_map(|(one, other)| [(one, other), (other, one)])
                .collect(),
        )
    }

    pub(in crate::sim) fn cut(&mut self, pairs: Vec<(Endpoint, Endpoint)>) -> Option<Undo> {
        for (from, to) in &pairs {
            self.env.network.cut(*from, *to);
        }
        (!pairs.is_empty()).then_some(Undo::Mend(pairs))
    }
}
