//! The person of the simulation who forces promotions: looks now and then at a shard whose primary is away, and makes the
//! copy primary that is left, whatever the others had.
//!
//! That the old primary's process is stopped the person says only of one that is.

use super::apply::Undo;
use crate::dice::{Dice, Purpose};
use crate::sim::event::Event;
use crate::sim::lasting::BrokenNode;
use crate::sim::network::Endpoint;
use crate::sim::simulation::Simulation;
use understudy_proto::{CopyId, ProcessId, ShardId};
use understudy_protocol::tables::{Command, Forced, NodeState, ShardRow};

/// Between two looks.
const LOOK_US: u64 = 400_000;

/// What is to become of a shard that a person forces.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ForcedPromotion {
    pub shard: ShardId,
    /// The host of the copy that is chosen.
    pub left: usize,
    /// How long the others are away.
    pub away_us: u64,
    /// Their stores are gone for good, too.
    pub lose: bool,
}

impl Simulation {
    /// First one copy is left behind, then all others die.
    pub(in crate::sim) fn leave_behind(
        &mut self,
        shard: u32,
        away_us: u64,
        lose: bool,
    ) -> Option<Undo> {
        let shard = self.shard(shard);
        let row = self.managers.tables().shard(shard)?;
        let left = *self.env.hosts.get(&row.secondaries.last()?.node)?;
        let others = (0..self.hosts.len()).filter(|other| *other != left);
        let pairs = others.flat_map(|other| {
            let (one, other) = (Endpoint::Node(left), Endpoint::Node(other));
            [(one, other), (other, one)]
        });
        let forcing = ForcedPromotion {
            shard,
            left,
            away_us,
            lose,
        };
        match self.cut(pairs.collect())? {
            Undo::Mend(pairs) => Some(Undo::MendAndForce(pairs, forcing)),
            undo => Some(undo),
        }
    }

    /// The second half of that fault.
    pub(in crate::sim) fn leave_alone(&mut self, number: usize, forcing: ForcedPromotion) {
        let row = self.managers.tables().shard(forcing.shard);
        let full: Vec<CopyId> = row
            .map(|row| row.full_copies().collect())
            .unwrap_or_default();
        let hosts = full
            .iter()
            .filter_map(|copy| self.env.hosts.get(&copy.node));
        let nodes: Vec<usize> = hosts
            .copied()
            .filter(|host| *host != forcing.left)
            .collect();
        if self.crash(nodes.clone(), false).is_none() {
            return;
        }
        let (left, shard) = (forcing.left + 1, forcing.shard);
        self.env.note(format_args!(
            "FAULT {number} leaves n{left} alone with s{shard}"
        ));
        let away_us = forcing.away_us;
        self.undos
            .insert(number, Undo::StartOrLose(nodes, forcing.clone()));
        self.env.after(away_us, Event::FaultEnds { fault: number });
        self.forced_promotions.insert(number, forcing);
        self.env
            .after(LOOK_US, Event::ConsiderForcing { fault: number });
    }

    /// The primary loses sight of the managers and keeps its witnesses; a person who thinks that it is gone forces another copy.
    pub(in crate::sim) fn force_beside(&mut self, number: usize, shard: u32) -> Option<Undo> {
        let (index, shard) = (shard, self.shard(shard));
        let row = self.managers.tables().shard(shard)?;
        let left = *self.env.hosts.get(&row.secondaries.last()?.node)?;
        let primary = self.primary_of(index)?;
        let managers = (0..self.managers.count()).map(Endpoint::Manager);
        let pairs = managers.map(|manager| (Endpoint::Node(primary), manager));
        let forcing = ForcedPromotion {
            shard,
            left,
            away_us: 0,
            lose: false,
        };
        self.forced_promotions.insert(number, forcing);
        self.env
            .after(LOOK_US, Event::ConsiderForcing { fault: number });
        self.cut_both(pairs.collect())
    }

    /// The stores of those that were away are gone, as far as every shard can bear it.
    pub(in crate::sim) fn lose_for_good(&mut self, nodes: &[usize], forcing: &ForcedPromotion) {
        let done = |world: &Simulation| {
            let row = world.managers.tables().shard(forcing.shard);
            let copy = world.env.copy_at(forcing.left);
            row.is_some_and(|row| row.begun.is_none() && row.primary.map(ProcessId::copy) == copy)
        };
        for node in nodes {
            if forcing.lose && done(self) && self.may_lose_store(*node) {
                self.hosts[*node].lose_store(self.env.seed, &mut self.env);
            }
        }
    }

    pub(in crate::sim) fn consider_forcing(&mut self, fault: usize) {
        let Some(forcing) = self.forced_promotions.get(&fault).cloned() else {
            return;
        };
        if !self.undos.contains_key(&fault) {
            // What was away comes back.
            self.forced_promotions.remove(&fault);
            return;
        }
        self.env.after(LOOK_US, Event::ConsiderForcing { fault });
        let wish = self.wish(fault, &forcing);
        if let Some((revision, forced)) = wish {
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

    fn wish(
        &self,
        fault: usize,
        forcing: &ForcedPromotion,
    ) -> Option<(understudy_proto::Revision, Forced)> {
        let row = self.managers.tables().shard(forcing.shard)?;
        let primary = row.primary?;
        if row.forcing().is_some() || self.is_up(primary) {
            return None;
        }
        let process = self.hosts[forcing.left].process.as_ref()?;
        let copy = process.id()?.copy();
        if !row.full_copies().any(|other| other == copy) || primary.copy() == copy {
            return None;
        }
        let least = process.replica(forcing.shard)?.report().durable;
        let mut dice = Dice::new(self.env.seed, Purpose::ForcedFaults, 1 + fault as u64);
        let says = dice.permille(700);
        let stopped = (says && !self.runs(primary)).then_some(primary);
        let forced = Forced {
            copy,
            least,
            stopped,
        };
        Some((row.revision, forced))
    }

    /// Where a primary's store and those of all its witnesses are gone, only a person can say that its lease is over. The row may have
    /// lost its other witnesses after these stores were destroyed.
    pub(in crate::sim) fn say_that_lost_primaries_stopped(&mut self) {
        let shards: Vec<ShardId> = self.managers.tables().shards().keys().copied().collect();
        for shard in shards {
            self.say_that_lost_primary_stopped(shard, None);
        }
    }

    /// The same for one shard, perhaps beside a node that stays broken. False: it needs no person.
    pub(in crate::sim) fn say_that_lost_primary_stopped(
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
        let waits = row.begun.is_some() && !row.primary_is_stopped() && !row.witnesses.is_empty();
        let primary = row.primary.filter(|it| waits && !self.runs(*it))?;
        let host_of = |copy: CopyId| self.hosts.iter().find(|host| host.store == copy.store);
        let silent = broken.filter(|it| it.is_silent).map(|it| it.node);
        let may_answer = |copy| host_of(copy).is_some_and(|host| Some(host.number) != silent);
        let mut bound = row.witnesses.iter().copied().chain([primary.copy()]);
        if bound.any(may_answer) {
            return None;
        }
        let broken = broken.map(|it| it.node);
        let left = row.candidates().filter_map(|copy| {
            let host = host_of(copy).filter(|host| Some(host.number) != broken)?;
            let replica = host.process.as_ref()?.replica(shard)?;
            Some((replica.report().durable, copy))
        });
        let (least, copy) = left.max()?;
        Some(Forced {
            copy,
            least,
            stopped: Some(primary),
        })
    }

    /// As the tables know it.
    fn is_up(&self, process: ProcessId) -> bool {
        let node = self.managers.tables().node(process.node);
        node.is_some_and(|node| node.process() == process && node.state != NodeState::Down)
    }

    fn runs(&self, process: ProcessId) -> bool {
        let host = self.env.hosts.get(&process.node);
        let process_there = host.and_then(|host| self.hosts[*host].process.as_ref());
        process_there.and_then(|there| there.id()) == Some(process)
    }

    /// Nobody may lose the one copy that a forced promotion waits for.
    pub(in crate::sim) fn waits_for(
        row: &ShardRow,
        host_of: impl Fn(CopyId) -> Option<usize>,
        node: usize,
    ) -> bool {
        let chosen = row.forcing().map(|forced| forced.copy);
        chosen.and_then(host_of) == Some(node)
    }
}
