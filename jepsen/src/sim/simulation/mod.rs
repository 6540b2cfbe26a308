//! Runs one simulated cluster from a seed. The seed draws a *world*: the cluster's size, settings and optional
//! situations. `initial_state` builds the cluster, `phases` leads it through the run, and `report` sums the run up.
//!
//! Each event changes one component (`dispatch`), and the checks then examine what it touched. Everything is checked
//! periodically and at the end. The same seed gives the same events in the same order. A run can switch to an alternative
//! *future*, which continues with other random choices from a given time.

mod dispatch;
mod initial_state;
mod phases;
mod report;

use super::checks::{Disturbances, ExpectedFailover};
use super::client::{Client, ClusterLayout};
use super::distribution::Distribution;
use super::env::Env;
use super::event::{Event, Wake};
use super::faults::{FaultPlan, FollowUpState, ForcedPromotion, Undo};
use super::future::Future;
use super::history::History;
use super::managers::Managers;
use super::network::Endpoint;
use super::node::{Host, Process};
use super::progress::TrialCalls;
use crate::rng::SeededRng;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{NodeId, ReplicaId, ShardId};

/// The time that the cluster gets to start before faults begin.
pub(super) const START_US: u64 = 2_500_000;
/// The interval between two checks for convergence.
pub(super) const POLL_US: u64 = 200_000;
/// No seed needs this many events. Reaching the limit indicates an endless retry loop.
const EVENTS_MAX: u64 = 2_000_000;
/// The number of events between two full checks.
const FULL_CHECK_EVENTS: u64 = 5_000;

#[derive(Debug)]
pub struct Simulation {
    pub(super) env: Env,
    pub(super) hosts: Vec<Host>,
    pub(super) managers: Managers,
    pub(super) clients: Vec<Client>,
    pub(super) history: History,
    pub(super) plan: FaultPlan,
    /// The action that ends each active fault, by the fault's index in the plan.
    pub(super) undos: BTreeMap<usize, Undo>,
    pub(super) layout: ClusterLayout,
    pub(super) events: u64,
    pub(super) disturbances: Disturbances,
    /// The failovers that must have happened when a fault ends, by the fault's index.
    pub(super) expected: BTreeMap<usize, ExpectedFailover>,
    pub(super) forced_promotions: BTreeMap<usize, ForcedPromotion>,
    /// The random stream of the agents, which report process exits.
    pub(super) agent_rng: SeededRng,
    pub(super) follow_ups: FollowUpState,
    /// The intact stores that the operator has declared lost.
    pub(super) declared_lost: BTreeSet<ReplicaId>,
    /// True once the fault phase is over, so that no planned fault begins any more.
    pub(super) healed: bool,
    /// The index of the first planned fault that still applies. Earlier ones were planned before the switch to an
    /// alternative future.
    pub(super) first_fault: usize,
    /// The alternative future that the run has yet to switch to.
    pub(super) future: Option<Future>,
    pub(super) faults_until_us: u64,
    pub(super) distribution: Option<Distribution>,
    pub(super) trial: TrialCalls,
}

impl Simulation {
    /// Returns all shards, including the distribution's if there is one.
    pub(super) fn all_shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        let first = self.layout.first_shard.0;
        let shards = first..first + u64::from(self.layout.shards);
        shards.map(ShardId).chain(self.env.distribution)
    }

    /// Returns the process that runs on the node's host.
    pub(super) fn process_of(&self, node: NodeId) -> Option<&Process> {
        self.hosts[self.env.host_of(node)?].process.as_ref()
    }

    /// Returns the host that has the replica's store, unless the store was destroyed or set aside.
    pub(super) fn host_with(&self, replica: ReplicaId) -> Option<&Host> {
        self.hosts.iter().find(|host| host.store == replica.store)
    }

    pub(super) fn start(&mut self) {
        for line in self.env.world.to_string().lines() {
            self.env.note(format_args!("WORLD {line}"));
        }
        self.slow_down();
        self.managers.start(&mut self.env);
        for host in &self.hosts {
            self.env
                .after(1_000, Event::StartNode { node: host.number });
        }
        for client in 0..self.clients.len() {
            self.env.wake_client(START_US / 2, client, Wake::Next);
        }
        if self.env.world.programs.is_some() {
            self.env.after(START_US / 2, Event::Program { number: 1 });
        }
        if let Some(distribution) = &self.distribution {
            distribution.start(START_US / 2, &mut self.env);
        }
        for (fault, planned) in self.plan.faults.iter().enumerate() {
            self.env
                .after(START_US + planned.at_us, Event::FaultBegins { fault });
        }
    }

    /// Makes idle clients resume their workloads.
    pub(super) fn wake_clients(&mut self) {
        for client in 0..self.clients.len() {
            self.clients[client].resting = false;
            self.env.wake_client(0, client, Wake::Next);
        }
    }

    /// Slows down the links and disks that the world makes slow during the fault phase.
    fn slow_down(&mut self) {
        for link in &self.env.world.slow_links {
            let (from, to) = (Endpoint::Node(link.from), Endpoint::Node(link.to));
            self.env.network.slow_down(from, to, link.delay_us);
        }
        for link in &self.env.world.narrow_links {
            let (from, to) = (Endpoint::Node(link.from), Endpoint::Node(link.to));
            self.env
                .network
                .limit_bandwidth(from, to, link.bytes_per_second);
        }
        for (node, longest_us) in &self.env.world.slow_disks {
            self.hosts[*node].disk.slow_us = *longest_us;
        }
    }

    pub(super) fn run_for(&mut self, duration_us: u64) {
        self.run_until(self.env.now_us() + duration_us);
    }

    pub(super) fn run_until(&mut self, end_us: u64) {
        while self.env.now_us() < end_us && !self.is_over() {
            let Some(event) = self.env.pop() else { return };
            self.switch_future_if_due();
            self.events += 1;
            self.on_event(event);
            if let Some((parents, layout)) = self.env.switched.take() {
                self.on_switch(&parents, layout);
            }
            self.check_clock_setting();
            for trigger in std::mem::take(&mut self.env.triggers) {
                self.follow_up(trigger);
            }
            for (node, shard) in std::mem::take(&mut self.env.refused) {
                self.env.statistics.no_lease += 1;
                self.check_refusal(node, shard);
            }
            if self.events.is_multiple_of(FULL_CHECK_EVENTS) {
                self.check_everything();
            }
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.env.violation.is_some() || self.events >= self.events_max()
    }

    /// Returns the event limit. It grows with the factor by which tick intervals are stretched, which exceeds 1 only in
    /// an idle phase that lasts a simulated day.
    fn events_max(&self) -> u64 {
        EVENTS_MAX * self.env.tick_factor
    }
}
