//! The simulated operator who forces promotions. The operator periodically checks a shard whose primary is down, and
//! promotes the remaining replica even if the others had more records.
//!
//! The operator declares the old primary's process stopped only if it really is.

use super::links::both_ways;
use super::undo::Undo;
use crate::rng::{Purpose, SeededRng};
use crate::sim::event::Event;
use crate::sim::permanent_fault::BrokenNode;
use crate::sim::simulation::Simulation;
use understudy_proto::{LogPosition, ProcessId, ShardId};
use understudy_protocol::tables::{Command, Forced, NodeState, ShardRow};

/// The interval between the operator's checks.
const POLL_US: u64 = 400_000;

/// The plan for a forced promotion.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ForcedPromotion {
    pub shard: ShardId,
    /// The host of the replica to promote.
    pub survivor: usize,
    /// The downtime of the other replicas.
    pub away_us: u64,
    /// True if their stores are lost too.
    pub lose: bool,
}

impl Simulation {
    /// Starts the first half of the fault `LeftAlone`: partitions one replica, so that it falls behind.
    pub(in crate::sim) fn isolate_survivor(
        &mut self,
        shard: u32,
        away_us: u64,
        lose: bool,
    ) -> Option<Undo> {
        let shard = self.shard(shard);
        let row = self.managers.tables().shard(shard)?;
        let survivor = self.env.host_of(row.secondaries.last()?.node)?;
        let links = self.disconnect(both_ways(self.links_to_nodes(survivor)))?;
        let forcing = ForcedPromotion {
            shard,
            survivor,
            away_us,
            lose,
        };
        Some(Undo::ReconnectAndForce(links, forcing))
    }

    /// Starts the second half of the fault `LeftAlone`: crashes all other replicas.
    pub(in crate::sim) fn crash_others(&mut self, number: usize, forcing: ForcedPromotion) {
        let row = self.managers.tables().shard(forcing.shard);
        let complete = row.into_iter().flat_map(|row| row.complete_replicas());
        let hosts = complete.filter_map(|replica| self.env.host_of(replica.node));
        let nodes: Vec<usize> = hosts.filter(|host| *host != forcing.survivor).collect();
        if self.crash(nodes.clone(), false).is_none() {
            return;
        }
        let (survivor, shard) = (forcing.survivor + 1, forcing.shard);
        self.env.note(format_args!(
            "FAULT {number} leaves n{survivor} alone with s{shard}"
        ));
        let away_us = forcing.away_us;
        self.undos
            .insert(number, Undo::StartOrLose(nodes, forcing.clone()));
        self.env.after(away_us, Event::FaultEnds { fault: number });
        self.forced_promotions.insert(number, forcing);
        self.env
            .after(POLL_US, Event::ConsiderForcing { fault: number });
    }

    /// Partitions the primary from the managers but not from its witnesses. The operator believes that it is gone, and
    /// promotes another replica.
    pub(in crate::sim) fn force_beside(&mut self, number: usize, shard: u32) -> Option<Undo> {
        let (index, shard) = (shard, self.shard(shard));
        let row = self.managers.tables().shard(shard)?;
        let survivor = self.env.host_of(row.secondaries.last()?.node)?;
        let primary = self.primary_of(index)?;
        let forcing = ForcedPromotion {
            shard,
            survivor,
            away_us: 0,
            lose: false,
        };
        self.forced_promotions.insert(number, forcing);
        self.env
            .after(POLL_US, Event::ConsiderForcing { fault: number });
        self.partition(self.links_to_managers(primary))
    }

    /// Destroys the stores of the crashed nodes, as far as every shard can survive that.
    pub(in crate::sim) fn destroy_stores(&mut self, nodes: &[usize], forcing: &ForcedPromotion) {
        let is_promoted = |world: &Simulation| {
            let row = world.managers.tables().shard(forcing.shard);
            let replica = world.env.replica_at(forcing.survivor);
            row.is_some_and(|row| {
                row.begun.is_none() && row.primary.map(ProcessId::copy) == replica
            })
        };
        for node in nodes {
            if forcing.lose && is_promoted(self) && self.may_lose_store(*node) {
                self.hosts[*node].lose_store(self.env.seed, &mut self.env);
            }
        }
    }

    pub(in crate::sim) fn consider_forcing(&mut self, fault: usize) {
        let Some(forcing) = self.forced_promotions.get(&fault).cloned() else {
            return;
        };
        if !self.undos.contains_key(&fault) {
            // The fault has ended, so the missing nodes come back.
            self.forced_promotions.remove(&fault);
            return;
        }
        self.env.after(POLL_US, Event::ConsiderForcing { fault });
        let promotion = self.promotion_to_force(fault, &forcing);
        if let Some((revision, forced)) = promotion {
            let shard = forcing.shard;
            self.env
                .note(format_args!("A PERSON forces s{shard} {forced:?}"));
            let command = Command::ForcePromotion {
                shard,
                revision,
                forced,
            };
            self.managers.command(command, &mut self.env);
        }
    }

    fn promotion_to_force(
        &self,
        fault: usize,
        forcing: &ForcedPromotion,
    ) -> Option<(understudy_proto::Revision, Forced)> {
        let row = self.managers.tables().shard(forcing.shard)?;
        let primary = row.primary?;
        if row.forcing().is_some() || self.is_up(primary) {
            return None;
        }
        let process = self.hosts[forcing.survivor].process.as_ref()?;
        let replica = process.id()?.copy();
        let report = process.replica(forcing.shard)?.report();
        let is_complete = row.complete_replicas().any(|other| other == replica);
        // A demoted replica is of use if it still has an old state.
        let is_old =
            row.joining.contains(&replica) && report.complete && report.durable > LogPosition::ZERO;
        let accepts_old = !self.env.world.maintenance.is_empty();
        let is_eligible = is_complete || (is_old && accepts_old);
        if !is_eligible || primary.copy() == replica {
            return None;
        }
        let least = report.durable;
        let mut rng = SeededRng::new(self.env.seed, Purpose::ForcedFaults, 1 + fault as u64);
        let declares = rng.permille(700);
        let stopped = (declares && !self.is_running(primary)).then_some(primary);
        let forced = Forced {
            copy: replica,
            least,
            stopped,
        };
        Some((row.revision, forced))
    }

    /// Declares each primary stopped whose store is gone along with the stores of all its witnesses. Only the operator
    /// can end such a lease. The case can arise because the managers may remove a shard's other witnesses after these
    /// stores were destroyed.
    pub(in crate::sim) fn declare_lost_primaries_stopped(&mut self) {
        let shards: Vec<ShardId> = self.managers.tables().shards().keys().copied().collect();
        for shard in shards {
            self.declare_primary_stopped(shard, None);
        }
    }

    /// Does the same for one shard, optionally taking a permanently broken node into account. Returns false if the
    /// shard does not need the operator.
    pub(in crate::sim) fn declare_primary_stopped(
        &mut self,
        shard: ShardId,
        broken: Option<BrokenNode>,
    ) -> bool {
        let row = self.managers.tables().shard(shard);
        let command = row.and_then(|row| {
            Some(Command::ForcePromotion {
                shard,
                revision: row.revision,
                forced: self.successor_of_lost(shard, row, broken)?,
            })
        });
        let Some(command) = command else {
            return false;
        };
        self.env.note(format_args!("A PERSON says {command:?}"));
        self.managers.command(command, &mut self.env);
        true
    }

    fn successor_of_lost(
        &self,
        shard: ShardId,
        row: &ShardRow,
        broken: Option<BrokenNode>,
    ) -> Option<Forced> {
        let is_blocked =
            row.begun.is_some() && !row.primary_is_stopped() && !row.witnesses.is_empty();
        let primary = row
            .primary
            .filter(|it| is_blocked && !self.is_running(*it))?;
        let silent = broken.filter(|it| it.is_silent).map(|it| it.node);
        let may_respond = |copy| {
            self.host_with(copy)
                .is_some_and(|it| Some(it.number) != silent)
        };
        let mut lease_parties = row.witnesses.iter().copied().chain([primary.copy()]);
        if lease_parties.any(may_respond) {
            return None;
        }
        let broken = broken.map(|it| it.node);
        let remaining = row.candidates().filter_map(|copy| {
            let host = self
                .host_with(copy)
                .filter(|it| Some(it.number) != broken)?;
            let replica = host.process.as_ref()?.replica(shard)?;
            Some((replica.report().durable, copy))
        });
        let (least, copy) = remaining.max()?;
        Some(Forced {
            copy,
            least,
            stopped: Some(primary),
        })
    }

    /// Returns whether the managers' tables list the process as up.
    fn is_up(&self, process: ProcessId) -> bool {
        let node = self.managers.tables().node(process.node);
        node.is_some_and(|node| node.process() == process && node.state != NodeState::Down)
    }

    fn is_running(&self, process: ProcessId) -> bool {
        self.process_of(process.node).and_then(|it| it.id()) == Some(process)
    }
}
