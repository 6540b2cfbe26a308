//! Leads a run through its phases:
//!
//! 1. The fault phase.
//! 2. Optionally a permanent fault of one node (`permanent_fault`), during which the other nodes must serve.
//! 3. Healing and convergence.
//! 4. Optionally a full restart (`stop`), a second group of managers with older tables (`recovery`), and an idle phase
//!    (`idle_check`) or a trial of transactions (`progress`).

use super::{EVENTS_MAX, POLL_US, Simulation};
use crate::sim::event::Wake;
use crate::sim::timeout::{CONVERGE_US, ConvergenceTimeout};
use crate::sim::workload::{Operation, Step};

/// The time for which the clients keep working with [`Clients::WorkBriefly`].
const WORK_US: u64 = 1_000_000;

/// The clients' behaviour while the cluster converges. They have to stop, because the replicas could never be equal
/// otherwise.
#[derive(PartialEq)]
enum Clients {
    WorkBriefly,
    Rest,
}

impl Simulation {
    /// Runs the fault phase, healing and convergence. Then each shard must take a write, and all replicas must receive
    /// it.
    pub(super) fn run_phases(&mut self) -> Result<(), String> {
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
        self.converge(Clients::WorkBriefly)?;
        if let Some(stop) = self.env.world.stop.clone().filter(|_| !self.is_over()) {
            self.stop_all(&stop);
            self.converge(Clients::WorkBriefly)?;
        }
        if let Some(former) = self.env.world.former.clone().filter(|_| !self.is_over()) {
            let tables = self.replace_managers(&former)?;
            self.converge(Clients::WorkBriefly)?;
            self.run_former_managers(tables);
            self.converge(Clients::WorkBriefly)?;
        }
        let all: Vec<u32> = (0..self.layout.shards).collect();
        self.run_probes(&all)?;
        if self.layout.has_transactions && !self.is_over() {
            self.run_contended_probes()?;
        }
        self.converge(Clients::Rest)?;
        if let Some(rest) = self.env.world.rest.clone().filter(|_| !self.is_over()) {
            self.run_idle(&rest);
        }
        if self.run_progress_trial()? {
            self.converge(Clients::Rest)?;
        }
        if self.env.violation.is_none() {
            self.check_everything();
            self.check_history();
            self.check_counters();
        }
        Ok(())
    }

    fn check_event_limit(&self) -> Result<(), String> {
        let endless = self.events >= self.events_max() && self.env.violation.is_none();
        if endless {
            Err(format!("{EVENTS_MAX} events were not enough"))
        } else {
            Ok(())
        }
    }

    /// Runs until the cluster has converged, or returns why it did not.
    fn converge(&mut self, clients: Clients) -> Result<(), String> {
        let mut timeout = ConvergenceTimeout::new(self.env.now_us());
        let (began_us, mut switches) = (timeout.began_us, self.env.growths.switches);
        let mut pending = None;
        while !self.is_over() {
            let idle = clients == Clients::Rest || self.env.now_us() - began_us > WORK_US;
            self.clients
                .iter_mut()
                .for_each(|client| client.resting = idle);
            if let Some(distribution) = &mut self.distribution {
                distribution.stop_faults(idle, &mut self.env);
            }
            self.repair_as_operator();
            self.run_for(POLL_US);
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

    /// Takes back the operator's earlier commands, and unblocks the shards that wait for the operator. A command can be lost
    /// with a leader, so this is repeated until the tables show the result.
    fn repair_as_operator(&mut self) {
        self.undrain_all();
        self.remove_level_cap();
        self.revoke_lost_stores();
        self.declare_lost_primaries_stopped();
        self.promote_waiting_shards();
        self.cancel_blocked_growth();
    }

    /// Writes to each of these shards, and fails unless every write succeeds.
    pub(in crate::sim) fn run_probes(&mut self, shards: &[u32]) -> Result<(), String> {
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
        self.env.wake_client(0, 0, Wake::Next);
        let deadline = self.env.now_us() + CONVERGE_US;
        while self.env.now_us() < deadline && !self.is_over() {
            self.run_for(POLL_US);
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

    pub(in crate::sim) fn tag_of(&self, shard: u32) -> String {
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
