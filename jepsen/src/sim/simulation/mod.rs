//! Runs one simulated cluster from a seed. The seed draws a *world*: the cluster's size, settings and optional
//! situations. A run has these phases:
//!
//! 1. The fault phase.
//! 2. Optionally a permanent fault of one node (`permanent_fault`), during which the other nodes must serve.
//! 3. Healing and convergence.
//! 4. Optionally a full restart (`stop`), a second group of managers with older tables (`former`), and an idle phase
//!    (`idle_check`) or a trial of transactions (`progress`).
//!
//! Each event changes one component, and the checks then examine what it touched. Everything is checked periodically
//! and at the end. The same seed gives the same events in the same order. A run can switch to an alternative *future*,
//! which continues with other random choices from a given time.

mod dispatch;
mod initial_state;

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
use super::node::Host;
use super::progress::TrialCalls;
use super::seed_report::{Counts, SeedReport, SeedResult, Statistics};
use super::timeout::{CONVERGE_US, ConvergenceTimeout};
use super::workload::{Operation, Step};
use crate::rng::SeededRng;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{ReplicaId, ShardId};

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
    pub(super) copies: usize,
    pub(super) events: u64,
    pub(super) faults_done: u64,
    pub(super) disturbances: Disturbances,
    /// The failovers that must have happened when a fault ends, by the fault's index.
    pub(super) expected: BTreeMap<usize, ExpectedFailover>,
    pub(super) forced_promotions: BTreeMap<usize, ForcedPromotion>,
    /// The number of writes acknowledged long after the managers last had a quorum.
    unmanaged_acks: u64,
    lease_refusals: u64,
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

    /// Runs the simulation to its end and returns the report.
    pub fn run(self) -> SeedReport {
        self.run_and_count().0
    }

    /// Like `run`, and also returns the counts that the released `Statistics` has no fields for.
    pub(super) fn run_and_count(mut self) -> (SeedReport, Counts) {
        self.start();
        let converged = self.run_phases();
        let statistics = Statistics {
            faults: self.faults_done,
            events: self.events,
            acknowledged: self.env.invariants.acknowledged() as u64,
            orphans: self.env.invariants.orphans() as u64,
            // `reconciled`, `forgotten` and `consents` each return two counters.
            recorded_again: self.env.invariants.reconciled().0 as u64,
            conflicts: self.env.invariants.reconciled().1 as u64,
            decided: self.env.invariants.resolved_conflicts() as u64,
            forgotten: self.env.invariants.expiry_counts().0 as u64,
            may_have_run: self.env.invariants.expiry_counts().1 as u64,
            without_managers: self.unmanaged_acks,
            no_lease: self.lease_refusals,
            deltas: self.env.invariants.deltas() as u64,
            operations: self.env.operations,
            with_objects: self.env.with_objects,
            forced: self.env.forced,
            mode_changes: self.env.mode_changes,
            never: self.env.never_ran,
            compared: self.env.pages_matched,
            consented: self.env.invariants.consents().0 as u64,
            declined: self.env.invariants.consents().1 as u64,
            broken: self.env.failed_replicas,
            expired: self.env.invariants.expired_objects() as u64,
            merged: self.env.invariants.merged() as u64,
            virtual_us: self.env.now_us(),
        };
        let result = match (self.env.violation.take(), converged) {
            (Some(violation), _) => SeedResult::InvariantBroken {
                invariant: violation.invariant.to_string(),
                what: violation.what,
            },
            (None, Err(what)) => SeedResult::NotConverged { what },
            (None, Ok(())) => SeedResult::Clean,
        };
        let report = SeedReport {
            result,
            hash: self.env.trace.hash(),
            statistics,
            last_lines: self.env.trace.last().map(str::to_string).collect(),
            history: self.history,
            near_miss_us: self.env.near_miss_us,
        };
        let counts = Counts {
            transactions: self.env.invariants.transaction_counts(),
            growths: self.env.growths,
        };
        (report, counts)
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
            let wake = Wake::Next;
            self.env.after(START_US / 2, Event::Client { client, wake });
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

    /// Runs the fault phase, healing and convergence. Then each shard must take a write, and all replicas must receive
    /// it.
    fn run_phases(&mut self) -> Result<(), String> {
        while self.env.now_us() < self.faults_until_us && !self.is_over() {
            // An alternative future may extend the fault phase.
            self.run_until(self.faults_until_us);
        }
        if self.is_over() {
            return self.check_event_limit();
        }
        self.heal();
        if let Some(lasting) = self.env.world.lasting.clone() {
            self.run_with_broken_node(&lasting)?;
            self.heal();
        }
        self.converge(true)?;
        if let Some(stop) = self.env.world.stop.clone().filter(|_| !self.is_over()) {
            self.stop_all(&stop);
            self.converge(true)?;
        }
        if let Some(former) = self.env.world.former.clone().filter(|_| !self.is_over()) {
            let tables = self.replace_managers(&former)?;
            self.converge(true)?;
            self.run_former_managers(tables);
            self.converge(true)?;
        }
        let all: Vec<u32> = (0..self.layout.shards).collect();
        self.run_probes(&all)?;
        if self.layout.has_transactions && !self.is_over() {
            self.run_contended_probes()?;
        }
        self.converge(false)?;
        if let Some(rest) = self.env.world.rest.clone().filter(|_| !self.is_over()) {
            self.run_idle(&rest);
        }
        if self.run_progress_trial()? {
            self.converge(false)?;
        }
        if self.env.violation.is_none() {
            self.check_everything();
            self.check_history();
            self.check_counters();
        }
        Ok(())
    }

    /// Makes idle clients resume their workloads.
    pub(super) fn wake_clients(&mut self) {
        for client in 0..self.clients.len() {
            self.clients[client].resting = false;
            let wake = Wake::Next;
            self.env.after(0, Event::Client { client, wake });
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
                self.lease_refusals += 1;
                self.check_refusal(node, shard);
            }
            if self.events.is_multiple_of(FULL_CHECK_EVENTS) {
                self.check_everything();
            }
        }
    }

    fn check_event_limit(&self) -> Result<(), String> {
        let endless = self.events >= self.events_max() && self.env.violation.is_none();
        if endless {
            Err(format!("{EVENTS_MAX} events were not enough"))
        } else {
            Ok(())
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

    /// Runs until the cluster has converged, or returns why it did not. With `working`, the clients keep writing for
    /// the first second.
    fn converge(&mut self, working: bool) -> Result<(), String> {
        let mut timeout = ConvergenceTimeout::new(self.env.now_us());
        let (began_us, mut switches) = (timeout.began_us, self.env.growths.switches);
        let mut pending = None;
        while !self.is_over() {
            // The clients work a little longer and then stop, because the replicas could never be equal otherwise.
            let idle = !working || self.env.now_us() - began_us > 1_000_000;
            self.clients
                .iter_mut()
                .for_each(|client| client.resting = idle);
            if let Some(distribution) = &mut self.distribution {
                distribution.stop_faults(idle, &mut self.env);
            }
            self.undrain_all();
            self.remove_level_cap();
            self.revoke_lost_stores();
            self.declare_lost_primaries_stopped();
            self.promote_waiting_shards();
            self.cancel_blocked_growth();
            self.run_until(self.env.now_us() + POLL_US);
            let previous = std::mem::replace(&mut pending, self.pending_reason());
            if let Some(what) = pending.as_ref().filter(|_| pending != previous) {
                self.env.note(format_args!("MISSING {what}"));
            }
            if idle && pending.is_none() {
                return Ok(());
            }
            // The managers spread the new shards only after the switch.
            if std::mem::replace(&mut switches, self.env.growths.switches) != switches {
                timeout = ConvergenceTimeout::new(self.env.now_us());
            }
            if timeout.poll_expired(self) {
                if !self.is_copying_to_children() {
                    break;
                }
                timeout = ConvergenceTimeout::new(self.env.now_us());
            }
        }
        match pending {
            Some(what) if self.env.violation.is_none() => Err(what),
            _ => self.check_event_limit(),
        }
    }

    /// Writes to each of these shards, and fails unless every write succeeds.
    pub(super) fn run_probes(&mut self, shards: &[u32]) -> Result<(), String> {
        let tags: Vec<String> = shards.iter().map(|shard| self.tag_of(*shard)).collect();
        let client = &mut self.clients[0];
        for tag in tags {
            let (key, value) = (format!("{{{tag}}}probe"), "probe".to_string());
            let operations = vec![Operation::Put { key, value }];
            client.probes.push_back(Step::Update {
                operations,
                conditions: Vec::new(),
                copies: 0,
            });
        }
        let wake = Wake::Next;
        self.env.after(0, Event::Client { client: 0, wake });
        let deadline = self.env.now_us() + CONVERGE_US;
        while self.env.now_us() < deadline && !self.is_over() {
            self.run_until(self.env.now_us() + POLL_US);
            let client = &self.clients[0];
            if client.probes.is_empty() && client.is_idle() {
                break;
            }
        }
        match std::mem::take(&mut self.clients[0].probes_failed) {
            0 => Ok(()),
            count => Err(format!("{count} of {} shards take no write", shards.len())),
        }
    }

    pub(super) fn tag_of(&self, shard: u32) -> String {
        let shards = self.layout.shards;
        let is_in_shard = |tag: &u32| {
            let tag = tag.to_string();
            understudy_proto::shard_of_key::shard_index(tag.as_bytes(), shards) == shard
        };
        (0..)
            .find(is_in_shard)
            .expect("some number hashes to every shard")
            .to_string()
    }
}
