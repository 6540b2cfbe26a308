//! What must not happen while the world is quiet enough: writes refused for want of a lease, failovers that never end.
//!
//! With all managers away nothing is refused while a shard's copies see each other, and with a dead secondary nothing is
//! while a manager is there. A primary that has neither lease is followed by another, though copies still hear it.

use crate::sim::faults::{FaultKind, Undo};
use crate::sim::network::Endpoint;
use crate::sim::simulation::Simulation;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{Epoch, ShardId};
use understudy_protocol::invariants::Violation;

/// Added to two leases: retries, slow disks, registration.
const SLACK_US: u64 = 1_000_000;
/// Managers find a leader, and it applies the first entry of its term.
const ELECTION_US: u64 = 3_500_000;

/// What a fault disturbs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Disturbed {
    Everything,
    At(Endpoint),
    Between(Endpoint, Endpoint),
}

/// When what was last disturbed by a fault that is over.
#[derive(Debug, Default)]
pub struct Disturbances {
    ended_us: BTreeMap<Disturbed, u64>,
    /// When the managers were last told to choose another leader.
    election_us: u64,
}

/// A shard that has to have another primary when a fault ends.
#[derive(Debug)]
pub struct ExpectedFailover {
    shard: ShardId,
    epoch: Epoch,
    since_us: u64,
}

impl Disturbances {
    pub fn note_end(&mut self, undo: &Undo, now_us: u64) {
        for what in disturbed_by(undo) {
            self.ended_us.insert(what, now_us);
        }
        if let Undo::MendAndLose(..) = undo {
            // It stays a bad network from then on.
            self.ended_us.insert(Disturbed::Everything, u64::MAX);
        }
    }

    /// Up to then nobody may rely on anything.
    pub fn everything(&mut self, until_us: u64) {
        self.note(Disturbed::Everything, until_us);
    }

    /// The managers get another leader, which grants nothing for a while.
    pub fn election(&mut self, now_us: u64) {
        self.election_us = now_us;
    }

    fn note(&mut self, what: Disturbed, now_us: u64) {
        self.ended_us.insert(what, now_us);
    }

    fn none_since(&self, what: Disturbed, since_us: u64) -> bool {
        self.ended_us.get(&what).is_none_or(|end| *end <= since_us)
    }
}

fn disturbed_by(undo: &Undo) -> Vec<Disturbed> {
    let between = |pairs: &[(Endpoint, Endpoint)]| {
        let each = pairs.iter();
        each.map(|(one, other)| Disturbed::Between(*one, *other))
            .collect()
    };
    match undo {
        Undo::StartNodes(nodes) | Undo::StartOrLose(nodes, _) => nodes
            .iter()
            .map(|n| Disturbed::At(Endpoint::Node(*n)))
            .collect(),
        Undo::StartManager(manager) | Undo::ResumeManager(manager) => {
            vec![Disturbed::At(Endpoint::Manager(*manager))]
        }
        Undo::SpeedUp(from, to, _) => vec![Disturbed::Between(*from, *to)],
        Undo::ResumeNode(node)
        | Undo::Unhang(node)
        | Undo::Reopen(node)
        | Undo::MakeRoom(node)
        | Undo::StartOldMachine(node) => {
            vec![Disturbed::At(Endpoint::Node(*node))]
        }
        Undo::Mend(pairs) | Undo::Steady(pairs) | Undo::MendAndForce(pairs, _) => between(pairs),
        Undo::MendAndLose(..) | Undo::MendAndElect(..) | Undo::Quiet(_) => {
            vec![Disturbed::Everything]
        }
        // A person's wish moves primaries, which costs no lease.
        Undo::KeepInUse(_) => Vec::new(),
        Undo::All(undos) => undos.iter().flat_map(disturbed_by).collect(),
    }
}

impl Simulation {
    /// Whether no fault disturbed these, each itself and with the others, since then.
    fn quiet_since(&self, endpoints: &[Endpoint], since_us: u64) -> bool {
        let active = self.undos.values().flat_map(disturbed_by);
        let active: BTreeSet<Disturbed> = active.chain(self.slow_places()).collect();
        let quiet = |what: Disturbed| {
            !active.contains(&what) && self.disturbances.none_since(what, since_us)
        };
        let pairs = endpoints.iter().flat_map(|one| {
            endpoints
                .iter()
                .map(|other| Disturbed::Between(*one, *other))
        });
        quiet(Disturbed::Everything)
            && endpoints
                .iter()
                .all(|endpoint| quiet(Disturbed::At(*endpoint)))
            && pairs.into_iter().all(quiet)
    }

    /// What is slow by itself, as long as there are faults.
    fn slow_places(&self) -> Vec<Disturbed> {
        let world = &self.env.world;
        let slow = world.slow_links.iter().map(|link| (link.from, link.to));
        let narrow = world.narrow_links.iter().map(|link| (link.from, link.to));
        let between = |(from, to)| Disturbed::Between(Endpoint::Node(from), Endpoint::Node(to));
        let links = slow.chain(narrow).map(between);
        let disks = world.slow_disks.iter();
        let disks = disks.map(|(node, _)| Disturbed::At(Endpoint::Node(*node)));
        let all = links.chain(disks).filter(|_| !self.healed);
        all.collect()
    }

    pub(in crate::sim) fn nothing_is_slow_any_more(&mut self) {
        let now_us = self.env.now_us();
        for what in self.slow_places() {
            self.disturbances.note(what, now_us);
        }
    }

    fn window_us(&self) -> u64 {
        self.managers.tables().settings().lease_ever.0 * 2 + SLACK_US
    }

    /// A write was refused for want of a lease: nothing may have been in order for long.
    pub(in crate::sim) fn check_refusal(&mut self, node: usize, shard: ShardId) {
        let now_us = self.env.now_us();
        let since_us = now_us.saturating_sub(self.window_us());
        let Some(process) = self.hosts[node].process.as_ref() else {
            return;
        };
        let Some(row) = self.managers.tables().shard(shard) else {
            return;
        };
        let serves = process.serves_since(shard);
        let settled = serves.is_some_and(|(epoch, at)| epoch == row.epoch && at <= since_us);
        if !settled || row.begun.is_some() {
            return;
        }
        let wrong = if self.has_its_witnesses(node, shard, since_us) {
            "its witnesses see it"
        } else if self.has_its_managers(node, since_us) {
            "the managers see it"
        } else {
            return;
        };
        let invariant = "LEASES";
        let what = format!("shard {shard}: n{} has no lease, and {wrong}", node + 1);
        self.env.check(Err(Violation { invariant, what }));
    }

    fn has_its_witnesses(&self, node: usize, shard: ShardId, since_us: u64) -> bool {
        let process = self.hosts[node].process.as_ref();
        let Some(copy) = process.and_then(|process| process.replica(shard)) else {
            return false;
        };
        let set = copy.assignment().map(|row| row.witnesses.clone());
        if set.is_none_or(|set| set.is_empty()) || copy.gave_up_witnesses() {
            return false;
        }
        let mut endpoints = vec![Endpoint::Node(node)];
        for witness in copy.demanded_witnesses() {
            let Some(host) = self.env.hosts.get(&witness.node) else {
                return false;
            };
            let host = &self.hosts[*host];
            let Some(process) = host.process.as_ref() else {
                return false;
            };
            let runs = process.runs_since().is_some_and(|since| since <= since_us);
            // A copy that cannot go on answers no beacon.
            let able = runs && process.knows_lease() && !process.was_damaged(shard, since_us);
            if host.store != witness.store || !able {
                return false;
            }
            endpoints.push(host.endpoint());
        }
        self.quiet_since(&endpoints, since_us)
    }

    fn has_its_managers(&self, node: usize, since_us: u64) -> bool {
        let managers = (0..self.managers.count()).map(Endpoint::Manager);
        let endpoints: Vec<Endpoint> = managers.chain([Endpoint::Node(node)]).collect();
        let since_us = since_us.saturating_sub(ELECTION_US);
        let led = self.env.now_us() - self.managers.led_us() < 100_000;
        since_us > self.disturbances.election_us && led && self.quiet_since(&endpoints, since_us)
    }

    /// When a fault takes both leases from a primary and nothing else is wrong, there has to be another one.
    pub(in crate::sim) fn expect_failover(&mut self, number: usize) {
        // Whatever else happens now may keep the managers from it.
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
        let others = row.candidates().filter(|copy| {
            let runs = self.env.hosts.get(&copy.node).and_then(|host| {
                let process = self.hosts[*host].process.as_ref()?;
                process.runs_since()
            });
            row.is_secondary(*copy) && runs.is_some()
        });
        let lone = self.undos.is_empty() && self.quiet_since(&all, since_us);
        if lone && others.count() > 0 && row.begun.is_none() {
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
        // The lease that it had, one lease of beacons without, the grace, and what the managers need.
        let bound_us = lease * 3 + lease / 10 + 2_000_000;
        let lasted = self.env.now_us() - expected.since_us;
        let row = self.managers.tables().shard(expected.shard);
        if lasted > bound_us && row.is_some_and(|row| row.epoch == expected.epoch) {
            let invariant = "LEASES";
            let shard = expected.shard;
            let what = format!("shard {shard}: its primary has no lease, and nobody followed it");
            self.env.check(Err(Violation { invariant, what }));
        }
    }
}
