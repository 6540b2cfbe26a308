//! Availability checks: without recent faults, no write is refused for lack of a lease, and failovers complete.
//!
//! With all managers down, no write is refused while a shard's replicas reach each other. With a dead secondary, none
//! is refused while the managers are reachable. A primary that has a lease from neither the managers nor its witnesses
//! is replaced, even if other replicas still hear it.

use crate::sim::faults::{FaultKind, Undo};
use crate::sim::network::Endpoint;
use crate::sim::simulation::Simulation;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{Epoch, ShardId};

/// The slack added to two lease periods, for retries, slow disks and registration.
const SLACK_US: u64 = 1_000_000;
/// The time that the managers need to elect a leader and apply the first entry of its term.
const ELECTION_US: u64 = 3_500_000;

/// The part of the cluster that a fault affects.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FaultScope {
    Everything,
    At(Endpoint),
    Between(Endpoint, Endpoint),
}

/// The time at which the last fault ended, for each part of the cluster.
#[derive(Debug, Default)]
pub struct Disturbances {
    ended_us: BTreeMap<FaultScope, u64>,
    /// The time of the last leadership transfer.
    election_us: u64,
}

/// A shard that must have a new primary by the time a fault ends.
#[derive(Debug)]
pub struct ExpectedFailover {
    shard: ShardId,
    epoch: Epoch,
    since_us: u64,
}

impl Disturbances {
    pub fn on_fault_end(&mut self, undo: &Undo, now_us: u64) {
        for scope in disturbed_by(undo) {
            self.ended_us.insert(scope, now_us);
        }
        if let Undo::ReconnectLossy { .. } = undo {
            // The network stays lossy from then on.
            self.ended_us.insert(FaultScope::Everything, u64::MAX);
        }
    }

    /// Marks the whole cluster as disturbed until `until_us`.
    pub fn disturb_all(&mut self, until_us: u64) {
        self.record(FaultScope::Everything, until_us);
    }

    /// Records a change of leader. A new leader grants no leases for a while.
    pub fn on_election(&mut self, now_us: u64) {
        self.election_us = now_us;
    }

    fn record(&mut self, scope: FaultScope, now_us: u64) {
        self.ended_us.insert(scope, now_us);
    }

    fn none_since(&self, scope: FaultScope, since_us: u64) -> bool {
        self.ended_us.get(&scope).is_none_or(|end| *end <= since_us)
    }
}

fn disturbed_by(undo: &Undo) -> Vec<FaultScope> {
    let between = |pairs: &[(Endpoint, Endpoint)]| {
        let each = pairs.iter();
        each.map(|(one, other)| FaultScope::Between(*one, *other))
            .collect()
    };
    match undo {
        Undo::StartNodes(nodes) | Undo::StartOrLose(nodes, _) => nodes
            .iter()
            .map(|n| FaultScope::At(Endpoint::Node(*n)))
            .collect(),
        Undo::StartManager(manager) | Undo::ResumeManager(manager) => {
            vec![FaultScope::At(Endpoint::Manager(*manager))]
        }
        Undo::SpeedUp(from, to, _) => vec![FaultScope::Between(*from, *to)],
        Undo::ResumeNode(node)
        | Undo::RestartNode(node)
        | Undo::Unhang(node)
        | Undo::Reopen(node)
        | Undo::FreeSpace(node)
        | Undo::StartOldMachine(node) => {
            vec![FaultScope::At(Endpoint::Node(*node))]
        }
        Undo::Reconnect(pairs) | Undo::RemoveLoss(pairs) | Undo::ReconnectAndForce(pairs, _) => {
            between(pairs)
        }
        Undo::ReconnectLossy { .. } | Undo::ReconnectAndElect(..) | Undo::RemoveNoise(_) => {
            vec![FaultScope::Everything]
        }
        // Draining a node moves primaries without interrupting any lease.
        Undo::Undrain(_) => Vec::new(),
        Undo::All(undos) => undos.iter().flat_map(disturbed_by).collect(),
    }
}

impl Simulation {
    /// Returns whether no fault has affected these endpoints, or the links between them, since `since_us`.
    fn quiet_since(&self, endpoints: &[Endpoint], since_us: u64) -> bool {
        let active = self.undos.values().flat_map(disturbed_by);
        let active: BTreeSet<FaultScope> = active.chain(self.slow_parts()).collect();
        let quiet = |scope: FaultScope| {
            !active.contains(&scope) && self.disturbances.none_since(scope, since_us)
        };
        let pairs = endpoints.iter().flat_map(|one| {
            endpoints
                .iter()
                .map(|other| FaultScope::Between(*one, *other))
        });
        quiet(FaultScope::Everything)
            && endpoints
                .iter()
                .all(|endpoint| quiet(FaultScope::At(*endpoint)))
            && pairs.into_iter().all(quiet)
    }

    /// Returns the links and disks that are slow throughout the fault phase.
    fn slow_parts(&self) -> Vec<FaultScope> {
        let world = &self.env.world;
        let slow = world.slow_links.iter().map(|link| (link.from, link.to));
        let narrow = world.narrow_links.iter().map(|link| (link.from, link.to));
        let between = |(from, to)| FaultScope::Between(Endpoint::Node(from), Endpoint::Node(to));
        let links = slow.chain(narrow).map(between);
        let disks = world.slow_disks.iter();
        let disks = disks.map(|(node, _)| FaultScope::At(Endpoint::Node(*node)));
        let all = links.chain(disks).filter(|_| !self.healed);
        all.collect()
    }

    pub(in crate::sim) fn end_slow_phase(&mut self) {
        let now_us = self.env.now_us();
        for scope in self.slow_parts() {
            self.disturbances.record(scope, now_us);
        }
    }

    /// Returns how long after a fault a primary may still be without a lease.
    fn window_us(&self) -> u64 {
        self.managers.tables().settings().lease_ever.0 * 2 + SLACK_US
    }

    /// Checks a write that was refused for lack of a lease: a recent fault must explain the refusal.
    pub(in crate::sim) fn check_refusal(&mut self, node: usize, shard: ShardId) {
        let now_us = self.env.now_us();
        let since_us = now_us.saturating_sub(self.window_us());
        let Some(process) = self.hosts[node].process.as_ref() else {
            return;
        };
        let Some(row) = self.managers.tables().shard(shard) else {
            return;
        };
        let tenure = process.tenure(shard);
        let is_stable = tenure.is_some_and(|it| it.epoch == row.epoch && it.since_us <= since_us);
        if !is_stable || row.begun.is_some() {
            return;
        }
        let reason = if self.reaches_witnesses(node, shard, since_us) {
            "its witnesses see it"
        } else if self.reaches_managers(node, since_us) {
            "the managers see it"
        } else {
            return;
        };
        let what = format!("shard {shard}: n{} has no lease, and {reason}", node + 1);
        self.env.fail("LEASES", what);
    }

    /// Returns whether all required witnesses have been running and reachable since `since_us`.
    fn reaches_witnesses(&self, node: usize, shard: ShardId, since_us: u64) -> bool {
        let process = self.hosts[node].process.as_ref();
        let Some(replica) = process.and_then(|process| process.replica(shard)) else {
            return false;
        };
        let witnesses = replica
            .assignment()
            .map(|assignment| assignment.witnesses.clone());
        if witnesses.is_none_or(|witnesses| witnesses.is_empty())
            || replica.is_witness_lease_relinquished()
        {
            return false;
        }
        let mut endpoints = vec![Endpoint::Node(node)];
        for witness in replica.required_witnesses() {
            let Some(host) = self.env.hosts.get(&witness.node) else {
                return false;
            };
            let host = &self.hosts[*host];
            let Some(process) = host.process.as_ref() else {
                return false;
            };
            let was_up = process
                .registered_at()
                .is_some_and(|since| since <= since_us);
            // A failed replica responds to no lease request (beacon).
            let responds = was_up && process.knows_lease() && !process.was_damaged(shard, since_us);
            if host.store != witness.store || !responds {
                return false;
            }
            endpoints.push(host.endpoint());
        }
        self.quiet_since(&endpoints, since_us)
    }

    /// Returns whether the managers have had a leader and have been reachable since `since_us`.
    fn reaches_managers(&self, node: usize, since_us: u64) -> bool {
        let managers = (0..self.managers.count()).map(Endpoint::Manager);
        let endpoints: Vec<Endpoint> = managers.chain([Endpoint::Node(node)]).collect();
        let since_us = since_us.saturating_sub(ELECTION_US);
        let has_leader = self.env.now_us() - self.managers.last_quorum_us() < 100_000;
        since_us > self.disturbances.election_us
            && has_leader
            && self.quiet_since(&endpoints, since_us)
    }

    /// Expects a failover if this fault takes both kinds of lease from a primary and nothing else is wrong.
    pub(in crate::sim) fn expect_failover(&mut self, number: usize) {
        // The new fault may keep the managers from completing a failover that was expected earlier.
        self.expected.clear();
        let now_us = self.env.now_us();
        let FaultKind::NeitherLease { shard } = self.plan.faults[number].what else {
            return;
        };
        let shard = self.shard(shard);
        let since_us = now_us.saturating_sub(self.window_us());
        let nodes = (0..self.hosts.len()).map(Endpoint::Node);
        let managers = (0..self.managers.count()).map(Endpoint::Manager);
        let all: Vec<Endpoint> = nodes.chain(managers).collect();
        let Some(row) = self.managers.tables().shard(shard) else {
            return;
        };
        let others = row.candidates().filter(|replica| {
            let runs = self
                .process_of(replica.node)
                .and_then(|it| it.registered_at());
            row.is_secondary(*replica) && runs.is_some()
        });
        let only_fault = self.undos.is_empty() && self.quiet_since(&all, since_us);
        if only_fault && others.count() > 0 && row.begun.is_none() {
            let (epoch, since_us) = (row.epoch, now_us);
            let expected = ExpectedFailover {
                shard,
                epoch,
                since_us,
            };
            self.expected.insert(number, expected);
        }
    }

    pub(in crate::sim) fn check_failover(&mut self, number: usize) {
        let Some(expected) = self.expected.remove(&number) else {
            return;
        };
        let lease = self.managers.tables().settings().lease_ever.0;
        // The bound covers the old lease, one more lease period of unsuccessful beacons, the grace period, and the
        // managers' work.
        let bound_us = lease * 3 + lease / 10 + 2_000_000;
        let lasted = self.env.now_us() - expected.since_us;
        let row = self.managers.tables().shard(expected.shard);
        if lasted > bound_us && row.is_some_and(|row| row.epoch == expected.epoch) {
            let shard = expected.shard;
            let what = format!("shard {shard}: its primary has no lease, and nobody followed it");
            self.env.fail("LEASES", what);
        }
    }
}
