//! Executes a fault plan: starts each fault and schedules its end. Faults may overlap. An impossible fault is skipped,
//! which the trace shows.

use super::links::both_ways;
use super::{Fault, FaultKind, Undo};
use crate::sim::event::Event;
use crate::sim::network::{Endpoint, Noise};
use crate::sim::setup::RECREATED;
use crate::sim::simulation::Simulation;
use understudy_proto::{ReplicaId, ShardId};
use understudy_protocol::tables::Command;

/// A partition long enough for a replica to miss some records.
const GAP_US: u64 = 200_000;

impl Simulation {
    /// Starts a planned fault, unless the cluster has healed or the run has switched to an alternative future with its
    /// own faults.
    pub(in crate::sim) fn on_fault_due(&mut self, number: usize) {
        if !self.healed && number >= self.first_fault {
            self.start_fault(number);
        }
    }

    /// Starts an unplanned fault now.
    pub(in crate::sim) fn inject(&mut self, lasts_us: u64, what: FaultKind) {
        let number = self.plan.faults.len();
        self.plan.faults.push(Fault {
            at_us: self.env.now_us(),
            lasts_us,
            what,
        });
        self.start_fault(number);
    }

    fn start_fault(&mut self, number: usize) {
        let Fault { lasts_us, what, .. } = self.plan.faults[number].clone();
        self.env.note(format_args!(
            "FAULT {number} for {} ms: {what:?}",
            lasts_us / 1_000
        ));
        match self.apply_fault(number, what) {
            Some(undo) => {
                self.env.statistics.faults += 1;
                self.expect_failover(number);
                self.undos.insert(number, undo);
                self.env.after(lasts_us, Event::FaultEnds { fault: number });
            }
            None => {
                // The fault may still have had an effect.
                self.expected.clear();
                self.env
                    .note(format_args!("FAULT {number} leaves nothing to undo"));
            }
        }
    }

    /// Applies the fault. Returns the action that ends it, or `None` if there is nothing to undo.
    fn apply_fault(&mut self, number: usize, what: FaultKind) -> Option<Undo> {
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
                self.disturbances.on_election(self.env.now_us());
                self.env.statistics.faults += 1;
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
                let mut nodes = primaries.filter_map(|p| self.env.host_of(p.node));
                let node = nodes.find(|node| self.hosts[*node].has_predecessor())?;
                self.hosts[node].pause();
                self.repeat_exit_report(node, true);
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
                let link = (Endpoint::Node(from), Endpoint::Node(to));
                self.disconnect(vec![link]).map(Undo::Reconnect)
            }
            FaultKind::SlowLink { from, to, delay_us } => {
                let (from, to) = (Endpoint::Node(from), Endpoint::Node(to));
                self.env.network.slow_down(from, to, delay_us);
                Some(Undo::SpeedUp(from, to, delay_us))
            }
            FaultKind::DiskFull { node } => {
                self.hosts[node].fill_disk();
                Some(Undo::FreeSpace(node))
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
                let replica = self.env.replica_at(node)?;
                let store = match other {
                    Some(other) => self.env.replica_at(other)?.store,
                    None => replica.store,
                };
                if !self.may_lose_store(node) {
                    return None;
                }
                self.declare_store_lost(ReplicaId { store, ..replica });
                self.env.statistics.faults += 1;
                None
            }
            FaultKind::ChangeMode => {
                self.change_modes();
                self.env.statistics.faults += 1;
                None
            }
            FaultKind::ChangeLease { lease_ms } => {
                self.change_lease(lease_ms);
                None
            }
            FaultKind::ChangeCopies { copies } => {
                self.change_copies(copies);
                None
            }
            FaultKind::StopNode { node } => {
                self.hosts[node].stop(&mut self.env);
                Some(Undo::RestartNode(node))
            }
            FaultKind::Grow => {
                self.grow();
                None
            }
            FaultKind::CancelGrowth => {
                self.cancel_growth();
                None
            }
            FaultKind::RemoveLevelCap => {
                self.end_capped_phase();
                None
            }
            FaultKind::MadeAgain => {
                let name = RECREATED.to_string();
                let delete = Command::DeleteNamespace { name };
                self.managers.command(delete, &mut self.env);
                let create = self.env.world.cluster.recreated_namespace();
                self.managers.command(create, &mut self.env);
                self.env.statistics.faults += 1;
                None
            }
            FaultKind::PrimaryAlone { shard } => {
                self.partition(self.links_to_nodes(self.primary_of(shard)?))
            }
            FaultKind::NodesFromManagers { nodes } => {
                let links = nodes.iter().flat_map(|node| self.links_to_managers(*node));
                self.partition(links.collect())
            }
            FaultKind::LeaderWithPrimary { shard, returns } => {
                let manager = self.managers.leader()?;
                let leader = Endpoint::Manager(manager);
                let primary = Endpoint::Node(self.primary_of(shard)?);
                let inside = |endpoint: &Endpoint| *endpoint == leader || *endpoint == primary;
                let servers = self.endpoints().into_iter();
                let others = servers.filter(|p| !inside(p) && !matches!(p, Endpoint::Client(_)));
                let pairs = others.flat_map(|other| [(leader, other), (primary, other)]);
                let links = self.disconnect(both_ways(pairs.collect()))?;
                Some(match returns {
                    true => Undo::ReconnectAndElect(links, manager),
                    false => Undo::Reconnect(links),
                })
            }
            FaultKind::Flaky {
                nodes,
                loss_permille,
            } => {
                let links = nodes.iter().flat_map(|node| self.links_to_managers(*node));
                self.make_lossy(both_ways(links.collect()), loss_permille)
            }
            FaultKind::Flicker {
                shard,
                loss_permille,
            } => {
                let lossy = both_ways(self.links_to_managers(self.primary_of(shard)?));
                let links = (0..self.hosts.len()).flat_map(|node| self.links_to_managers(node));
                Some(Undo::ReconnectLossy {
                    links: self.disconnect(both_ways(links.collect()))?,
                    lossy,
                    loss_permille,
                })
            }
            FaultKind::Drain { node } => {
                self.drain(node, true);
                Some(Undo::Undrain(node))
            }
            FaultKind::ManagersApart => {
                let count = self.managers.count();
                let links_of =
                    |m| (0..m).map(move |n| (Endpoint::Manager(m), Endpoint::Manager(n)));
                self.partition((0..count).flat_map(links_of).collect())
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
                Some(Undo::RemoveNoise(noise))
            }
            FaultKind::DiskFails { node } => {
                self.hosts[node].disk.fail();
                self.env.statistics.faults += 1;
                None
            }
            FaultKind::DiskHangs { node } => {
                self.hosts[node].disk.hang();
                self.repeat_exit_report(node, false);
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
                        let replica = row.secondaries.first()?;
                        self.env.host_of(replica.node)?
                    }
                };
                let shard = self.shard(shard);
                self.hosts[node]
                    .process
                    .as_mut()?
                    .break_replica(shard, times);
                self.env.statistics.faults += 1;
                None
            }
            FaultKind::LogDiffers { shard, node } => {
                let (from, shard) = (self.primary_of(shard)?, self.shard(shard));
                self.hosts[node].process.as_mut()?.corrupt_checksum(shard);
                self.inject(GAP_US, FaultKind::OneWay { from, to: node });
                None
            }
            FaultKind::LossyNode {
                node,
                loss_permille,
            } => {
                let others = (0..self.hosts.len()).filter(|other| *other != node);
                let links = others.map(|other| (Endpoint::Node(other), Endpoint::Node(node)));
                self.make_lossy(links.collect(), loss_permille)
            }
            FaultKind::Transfer { shard } => {
                let shard = self.shard(shard);
                self.managers.transfer(shard, &mut self.env);
                self.env.statistics.faults += 1;
                None
            }
            FaultKind::NoManagers { paused } => {
                let all = 0..self.managers.count();
                let stop = |manager| match paused {
                    true => {
                        self.managers.pause(manager);
                        Undo::ResumeManager(manager)
                    }
                    false => {
                        self.managers.kill(manager, &mut self.env);
                        Undo::StartManager(manager)
                    }
                };
                Some(Undo::All(all.map(stop).collect()))
            }
            FaultKind::NeitherLease { shard } => {
                let row = self.managers.tables().shard(self.shard(shard))?;
                let primary = self.primary_of(shard)?;
                let witness = row.witnesses.iter().next()?;
                let witness = self.env.host_of(witness.node)?;
                let partition = self.partition(self.links_to_managers(primary))?;
                let crash = self.crash(vec![witness], false)?;
                Some(Undo::All(vec![partition, crash]))
            }
            FaultKind::LeftAlone {
                shard,
                away_us,
                lose,
            } => self.isolate_survivor(shard, away_us, lose),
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

    /// Returns the shard with this index, or its ancestor if the namespace has yet to grow that far.
    pub(in crate::sim) fn shard(&self, mut number: u32) -> ShardId {
        if self.env.world.growth.is_some() {
            number %= self.layout.shards;
        }
        ShardId(self.layout.first_shard.0 + u64::from(number))
    }

    pub(in crate::sim) fn primary_of(&self, shard: u32) -> Option<usize> {
        let row = self.managers.tables().shard(self.shard(shard))?;
        self.env.host_of(row.primary?.node)
    }

    pub(super) fn drain(&mut self, node: usize, drain: bool) {
        if let Some(replica) = self.env.replica_at(node) {
            let node = replica.node;
            self.managers
                .command(Command::DrainNode { node, drain }, &mut self.env);
        }
    }

    pub(in crate::sim) fn crash(&mut self, nodes: Vec<usize>, reported: bool) -> Option<Undo> {
        for node in &nodes {
            let host = &mut self.hosts[*node];
            host.held_down += 1;
            let died = host.kill(&mut self.env);
            if died && reported {
                self.schedule_exit_report(*node);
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
        self.repeat_exit_report(node, false);
        Some(Undo::ResumeNode(node))
    }
}
