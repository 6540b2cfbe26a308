//! Planned server outages: their schedule, the retries that they cause, and the availability while they last.

use super::Algorithm;
use super::step_context::Outcome;
use super::{Event, Server, World, ms};
use crate::result::{Blocked, DuringOutages};
use crate::scenario::{Arrivals, Outage, Scenario};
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
    /// True if a client sends nothing while it waits for a response.
    clients_block: bool,
    /// The start and the end of each outage that has begun. The end of the current one is `u64::MAX`.
    periods: Vec<(u64, u64)>,
    /// The transactions in flight by client and sequence number, each with whether it has met an outage.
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
            clients_block: scenario.load.arrivals == Arrivals::Closed,
            periods: Vec::new(),
            in_flight: BTreeMap::new(),
            counts: DuringOutages {
                blocked: vec![Blocked::default(); scenario.sites.len()],
                ..DuringOutages::default()
            },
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
        let is_down = self.periods.last().is_some_and(|(_, end)| *end == u64::MAX);
        self.counts.sent += u64::from(is_down);
        let key = (transaction.client, transaction.sequence);
        self.in_flight.insert(key, (transaction.clone(), is_down));
        true
    }

    /// Records the final outcome of a transaction whose client is at `site`.
    pub fn on_reply(&mut self, transaction: &Transaction, site: usize, outcome: Outcome, now: u64) {
        let key = (transaction.client, transaction.sequence);
        let has_failed = matches!(outcome, Outcome::Retry | Outcome::Redirect(_));
        self.counts.failed += u64::from(has_failed);
        let Some((_, true)) = self.in_flight.remove(&key) else {
            return;
        };
        let in_time = now - transaction.sent <= self.timeout;
        self.counts.answered += u64::from(in_time && outcome == Outcome::Done);
        if self.clients_block {
            let grace = if has_failed { 0 } else { self.timeout };
            let late = self.time_down(transaction.sent, now.saturating_sub(grace));
            let blocked = &mut self.counts.blocked[site];
            blocked.late += late;
            blocked.failed += u64::from(has_failed) * late;
        }
    }

    /// Returns how much of the time between `from` and `to` lies within outages.
    fn time_down(&self, from: u64, to: u64) -> u64 {
        let overlap = |(start, end): &(u64, u64)| to.min(*end).saturating_sub(from.max(*start));
        self.periods.iter().map(overlap).sum()
    }

    fn on_down(&mut self, now: u64) {
        self.periods.push((now, u64::MAX));
        for (_, has_met_outage) in self.in_flight.values_mut() {
            self.counts.sent += u64::from(!std::mem::replace(has_met_outage, true));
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

    /// Returns whether a transaction that has met an outage is still in flight.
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
                self.outages.on_down(self.environment.now);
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
                let period = self.outages.periods.last_mut();
                period.expect("the outage has begun").1 = self.environment.now;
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
