//! Collects the statistics of a run and decides when the run ends.

use super::Algorithm;
use super::step_context::Outcome;
use super::{Server, World};
use crate::result::{Component, Gauge, Measured, Resource, Series, SiteTimes};
use crate::scenario::{Arrivals, Scenario};
use crate::transaction::Transaction;

/// With more transactions in flight, the servers are certainly overloaded.
const IN_FLIGHT_MAX: i64 = 200_000;
/// A load that lasts longer (about three years) also means overload, because no scenario may ask for that much time.
const DURATION_MAX: u64 = 100_000_000 * 1_000_000_000;

#[derive(Debug)]
pub struct Tally {
    /// The numbers of completed transactions that end the run and the warm-up.
    target: u64,
    warm_up: u64,
    /// The number of completed transactions, whatever their outcome.
    completed: u64,
    /// True if the run was stopped because the load exceeded the capacity.
    flooded: bool,
    pub events: u64,
    /// The time at which the load started.
    began: u64,
    /// The time at which the statistics were last reset.
    counted_since: u64,
    all_sites: SiteTimes,
    sites: Vec<SiteTimes>,
    answered: u64,
    aborted: u64,
    failed: u64,
    in_flight: Gauge,
    /// The number of transactions in flight when the warm-up ended.
    in_flight_at_start: i64,
    /// The completed transactions over time.
    answers: Series,
    cpu: [u64; Component::COUNT],
    /// For checking Little's law over the whole run: the transactions in flight, and the total latency of completed
    /// ones.
    in_flight_total: Gauge,
    latency_sum: u128,
    /// The sum of the send times of the transactions in flight.
    sent_sum: u128,
}

impl Tally {
    pub fn new(scenario: &Scenario, clients: u64) -> Tally {
        let target = clients * scenario.run.transactions;
        Tally {
            target,
            warm_up: (target as f64 * scenario.run.warm_up) as u64,
            completed: 0,
            flooded: false,
            events: 0,
            began: 0,
            counted_since: 0,
            all_sites: SiteTimes::default(),
            sites: vec![SiteTimes::default(); scenario.sites.len()],
            answered: 0,
            aborted: 0,
            failed: 0,
            in_flight: Gauge::default(),
            in_flight_at_start: 0,
            answers: Series::default(),
            cpu: [0; Component::COUNT],
            in_flight_total: Gauge::default(),
            latency_sum: 0,
            sent_sum: 0,
        }
    }

    /// Marks the start of the load.
    pub fn begin(&mut self, now: u64) {
        (self.began, self.counted_since) = (now, now);
        self.in_flight.reset(now);
        self.in_flight_total.reset(now);
    }

    /// Returns whether clients have stopped sending.
    pub fn is_finished(&self) -> bool {
        self.completed >= self.target || self.flooded
    }

    /// Like `is_finished`, but first stops a run that is overloaded or makes no progress.
    pub fn check_finished(&mut self, now: u64) -> bool {
        self.flooded |=
            self.in_flight_total.value() > IN_FLIGHT_MAX || now - self.began > DURATION_MAX;
        self.is_finished()
    }

    pub fn on_sent(&mut self, now: u64) {
        self.in_flight.change(1, now);
        self.in_flight_total.change(1, now);
        self.sent_sum += u128::from(now);
    }

    /// Records a response. Returns true if it ended the warm-up.
    pub fn on_reply(
        &mut self,
        transaction: &Transaction,
        site: usize,
        outcome: Outcome,
        now: u64,
    ) -> bool {
        let took = now - transaction.sent;
        self.in_flight.change(-1, now);
        self.in_flight_total.change(-1, now);
        self.latency_sum += u128::from(took);
        self.sent_sum -= u128::from(transaction.sent);
        if self.completed >= self.target {
            // This transaction was still in flight when the measurement ended.
            return false;
        }
        self.completed += 1;
        self.answers.add(now - self.began, 1.0);
        match outcome {
            Outcome::Done => {
                self.answered += 1;
                for times in [&mut self.all_sites, &mut self.sites[site]] {
                    match transaction.is_update() {
                        true => times.updates.add(took),
                        false => times.reads.add(took),
                    }
                }
            }
            Outcome::Aborted => self.aborted += 1,
            Outcome::Retry | Outcome::Redirect(_) => self.failed += 1,
        }
        let warmed_up = self.completed == self.warm_up;
        if warmed_up {
            self.reset_stats(now);
        }
        warmed_up
    }

    fn reset_stats(&mut self, now: u64) {
        self.counted_since = now;
        self.all_sites = SiteTimes::default();
        self.sites.fill_with(SiteTimes::default);
        (self.answered, self.aborted, self.failed) = (0, 0, 0);
        self.in_flight.reset(now);
        self.in_flight_at_start = self.in_flight.value();
        self.cpu = [0; Component::COUNT];
    }

    pub fn on_step(&mut self, cpu: &[u64; Component::COUNT]) {
        for (sum, part) in self.cpu.iter_mut().zip(cpu) {
            *sum += part;
        }
    }

    pub fn on_work(&mut self, part: Component, cpu: u64) {
        self.cpu[part as usize] += cpu;
    }

    /// Asserts Little's law: the integral of the transactions in flight equals the sum of their latencies. This holds
    /// to the nanosecond in every run, unless the accounting has a bug.
    fn check_littles_law(&self, now: u64) {
        let unfinished =
            self.in_flight_total.value() as i128 * i128::from(now) - self.sent_sum as i128;
        assert_eq!(
            self.in_flight_total.sum(now),
            self.latency_sum as i128 + unfinished,
            "Little's law does not hold"
        );
    }

    /// Returns whether the backlog grew by more than chance explains.
    fn is_overloaded(&self, arrivals: Arrivals, busiest: f64) -> bool {
        let growth = self.in_flight.value() - self.in_flight_at_start;
        let threshold = self.completed.saturating_sub(self.warm_up) / 20 + 50;
        let is_open_loop = arrivals != Arrivals::Closed;
        self.flooded || is_open_loop && busiest > 0.95 && growth > threshold as i64
    }
}

impl<A: Algorithm> World<'_, A> {
    /// Returns all measurements since the warm-up.
    pub(super) fn measure(&mut self) -> Measured {
        let (now, tally) = (self.environment.now, &self.tally);
        tally.check_littles_law(now);
        let time = (now - tally.counted_since).max(1) as f64;
        let resources = self.resources(time);
        let busiest = resources[0].busy;
        let propagation = &self.environment.propagation;
        Measured {
            seconds: time / 1e9,
            all: tally.all_sites.clone(),
            sites: tally.sites.clone(),
            answered: tally.answered,
            aborted: tally.aborted,
            failed: tally.failed,
            in_flight: tally.in_flight.mean(now),
            lag: propagation.lag.clone(),
            missing: propagation.missing.mean(now) / propagation.mean_others(),
            on_one_disk: propagation.on_one_disk.mean(now),
            on_one_disk_most: propagation.on_one_disk.max().max(0) as u64,
            conflicts: self.environment.conflicts,
            cache_misses: self.environment.misses,
            during_outages: self.outages.counts(),
            between_servers: self.network.between_servers,
            with_clients: self.network.with_clients,
            cpu: tally.cpu.map(|time| time as f64 / 1e9),
            overloaded: tally.is_overloaded(self.scenario.load.arrivals, busiest),
            resources,
            packets: self.network.packets.clone(),
            bytes: self.network.bytes.clone(),
            answers: tally.answers.clone(),
            duration: now - tally.began,
            events: tally.events,
        }
    }

    /// Returns the busiest resource of each kind, in descending order of utilization.
    fn resources(&self, time: f64) -> Vec<Resource> {
        let name = |server: Server| self.scenario.server_name(server.0);
        let (link, link_busy) = self.network.busiest(self.scenario);
        let machine = self.machines.busiest_machine();
        let thread = self.machines.busiest_thread();
        let disk = self.machines.busiest_disk();
        let mut resources = vec![
            (format!("processors of {}", name(machine.0)), machine.1),
            (format!("one thread of {}", name(thread.0)), thread.1),
            (format!("disk of {}", name(disk.0)), disk.1),
            (link, link_busy),
        ];
        resources.sort_by_key(|(_, busy)| std::cmp::Reverse(*busy));
        let resource = |(name, busy)| Resource {
            name,
            // Work that began before the end is counted in full, so the ratio can exceed 1.
            busy: (busy as f64 / time).min(1.0),
        };
        resources.into_iter().map(resource).collect()
    }
}
