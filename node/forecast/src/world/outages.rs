//! Planned server outages: their schedule, the retries that they cause, and the availability while they last.

use super::Algorithm;
use super::step_context::Outcome;
use super::{Event, Server, World, ms};
use crate::result::DuringOutages;
use crate::scenario::{Outage, Scenario};
use crate::transaction::Transaction;
use std::collections::BTreeMap;
use std::rc::Rc;

#[derive(Clone, Copy, Debug)]
pub enum Step {
    Down(Server),
    /// Other replicas take over the server's shards.
    Failover(Server),
    Back(Server),
}

#[derive(Debug)]
pub struct Outages {
    planned: Vec<Outage>,
    take_over: u64,
    timeout: u64,
    is_down: bool,
    /// The transactions in flight by client and sequence number, each with whether it was sent during an outage.
    /// Tracked only if outages are planned.
    in_flight: BTreeMap<(usize, u64), (Rc<Transaction>, bool)>,
    pub counts: DuringOutages,
}

impl Outages {
    pub fn new(scenario: &Scenario) -> Outages {
        Outages {
            planned: scenario.outages.clone(),
            take_over: ms(scenario.replication.take_over_ms),
            timeout: ms(scenario.load.timeout_ms),
            is_down: false,
            in_flight: BTreeMap::new(),
            counts: DuringOutages::default(),
        }
    }

    /// Returns the steps of all outages, with their times since the start of the load.
    pub fn steps(&self) -> Vec<(u64, Step)> {
        let mut steps = Vec::new();
        for outage in &self.planned {
            let server = Server(outage.server);
            let (at, lasts) = (ms(outage.at_s * 1e3), ms(outage.for_s * 1e3));
            steps.push((at, Step::Down(server)));
            if self.take_over < lasts {
                steps.push((at + self.take_over, Step::Failover(server)));
            }
            steps.push((at + lasts, Step::Back(server)));
        }
        steps
    }

    /// Tracks a new transaction. Returns true if an outage could lose it.
    pub fn on_sent(&mut self, transaction: &Rc<Transaction>) -> bool {
        if self.planned.is_empty() {
            return false;
        }
        self.counts.sent += u64::from(self.is_down);
        let key = (transaction.client, transaction.sequence);
        self.in_flight
            .insert(key, (transaction.clone(), self.is_down));
        true
    }

    pub fn on_reply(&mut self, transaction: &Transaction, outcome: Outcome, now: u64) {
        let key = (transaction.client, transaction.sequence);
        self.counts.failed += u64::from(matches!(outcome, Outcome::Retry | Outcome::Redirect(_)));
        if let Some((_, true)) = self.in_flight.remove(&key) {
            let in_time = now - transaction.sent <= self.timeout;
            self.counts.answered += u64::from(in_time && outcome == Outcome::Done);
        }
    }

    /// Returns the time from the start of the load to the end of the last outage.
    pub fn end(&self) -> u64 {
        let times = self.steps().into_iter().map(|(at, _)| at);
        times.max().unwrap_or_default()
    }

    /// Returns the total duration of the outages.
    pub fn duration(&self) -> u64 {
        self.planned.iter().map(|each| ms(each.for_s * 1e3)).sum()
    }

    /// Returns whether a transaction that was sent during an outage is still in flight.
    pub fn has_unanswered(&self) -> bool {
        self.in_flight.values().any(|(_, in_outage)| *in_outage)
    }

    fn affected(&self, is_lost: impl Fn(&Transaction) -> bool) -> Vec<Rc<Transaction>> {
        let all = self.in_flight.values().map(|(transaction, _)| transaction);
        all.filter(|each| is_lost(each)).cloned().collect()
    }
}

impl<A: Algorithm> World<'_, A> {
    pub(super) fn on_outage(&mut self, step: Step) {
        if self.tally.is_finished() {
            return;
        }
        let placement = &mut self.environment.placement;
        let (server, changed) = match step {
            Step::Down(server) => {
                placement.mark_down(server);
                self.machines.on_crash(server);
                self.outboxes.on_crash(server);
                self.algorithm.on_down(server);
                self.outages.is_down = true;
                (server, Vec::new())
            }
            Step::Failover(server) => {
                let algorithm = &self.algorithm;
                let successor = |shard, replicas: &[Server]| algorithm.successor(shard, replicas);
                let mut shards = placement.shards();
                self.outages.counts.moved_primaries |= shards.any(|shard| {
                    placement.primary(shard) == server && placement.copies(shard).len() > 1
                });
                (server, placement.fail_over(server, successor))
            }
            Step::Back(server) => {
                self.outages.is_down = false;
                (server, placement.mark_up(server))
            }
        };
        changed
            .iter()
            .for_each(|shard| self.send_assignment(*shard));
        // Clients connected to the server notice its crash at once. Clients whose requests were forwarded to it notice
        // at the failover. Without replication, every request was forwarded to it.
        let all = !self.scenario.replication.algorithm.copies && matches!(step, Step::Back(_));
        let is_lost = |transaction: &Transaction| match changed.is_empty() {
            true => transaction.entry_server.get() == server,
            false => all || changed.binary_search(&transaction.shard).is_ok(),
        };
        for transaction in self.outages.affected(is_lost) {
            self.after(0, Event::Retry(transaction));
        }
    }
}
