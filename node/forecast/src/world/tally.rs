//! Collects the statistics of a run and decides when the run ends.

use super::Algorithm;
use super::backlog::Backlog;
use super::step_context::Outcome;
use super::trial::ramp_up;
use super::{Length, Server, World};
use crate::result::{Component, Gauge, Measured, Overload, Resource, Series, SiteTimes, Verdict};
use crate::scenario::{Scenario, TRIAL_TRANSACTIONS_MAX};
use crate::transaction::Transaction;

/// With more transactions in flight and no outage, the servers are certainly overloaded.
const IN_FLIGHT_MAX: i64 = 200_000;
/// A load that lasts longer (about three years) also means overload, because no scenario may ask for that much time.
const DURATION_MAX: u64 = 100_000_000 * 1_000_000_000;

#[derive(Debug)]
pub struct Tally {
    /// The number of completed transactions that ends the run.
    target: u64,
    /// While the warm-up lasts, the number of completed transactions and the time that it needs at least.
    warm_up: Option<(u64, u64)>,
    in_flight_max: i64,
    pub sent: u64,
    /// The transactions in flight.
    pub backlog: Backlog,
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
    pub fn new(scenario: &Scenario, clients: u64, length: Length) -> Tally {
        let target = match length {
            Length::Transactions => clients * scenario.run.transactions,
            Length::Trial => scenario.run.trial_transactions_max,
        };
        let warms_up = length == Length::Transactions && scenario.run.warm_up > 0.0;
        let warm_up = (target as f64 * scenario.run.warm_up) as u64;
        Tally {
            target,
            warm_up: warms_up.then(|| (warm_up, ramp_up(scenario))),
            // During an outage, the clients' deadline bounds the transactions in flight.
            in_flight_max: match scenario.outages.is_empty() {
                true => IN_FLIGHT_MAX,
                false => TRIAL_TRANSACTIONS_MAX as i64,
            },
            sent: 0,
            backlog: Backlog::default(),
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

    pub fn stop(&mut self) {
        self.target = self.completed;
    }

    /// Like `is_finished`, but first stops a run that is overloaded or makes no progress.
    pub fn check_finished(&mut self, now: u64) -> bool {
        self.flooded |=
            self.in_flight_total.value() > self.in_flight_max || now - self.began > DURATION_MAX;
        self.is_finished()
    }

    pub fn on_sent(&mut self, now: u64) {
        self.sent += 1;
        self.backlog.on_arrival(self.in_flight.value() as u64, 1);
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
            Outcome::Done => self.answered += 1,
            Outcome::Aborted => self.aborted += 1,
            Outcome::Retry | Outcome::Redirect(_) => self.failed += 1,
        }
        // Without the timeouts, the response times would improve as more transactions fail.
        if outcome != Outcome::Aborted {
            for times in [&mut self.all_sites, &mut self.sites[site]] {
                match transaction.is_update() {
                    true => times.updates.add(took),
                    false => times.reads.add(took),
                }
            }
        }
        let Some((count, time)) = self.warm_up else {
            return false;
        };
        // A longer warm-up does not shorten the measurement.
        self.target += u64::from(self.completed > count);
        let warmed_up = self.completed >= count && now - self.began >= time;
        if warmed_up {
            self.warm_up = None;
        }
        warmed_up
    }

    pub fn reset_stats(&mut self, now: u64) {
        self.counted_since = now;
        self.all_sites = SiteTimes::default();
        self.sites.fill_with(SiteTimes::default);
        (self.answered, self.aborted, self.failed) = (0, 0, 0);
        self.in_flight.reset(now);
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
}

impl<A: Algorithm> World<'_, A> {
    /// Returns all measurements since the warm-up.
    pub(super) fn measure(&mut self) -> Measured {
        let (now, tally) = (self.environment.now, &self.tally);
        tally.check_littles_law(now);
        let time = (now - tally.counted_since).max(1) as f64;
        let resources = self.resources();
        let verdict = match &self.trial {
            _ if tally.flooded => Verdict::Overloaded(Overload {
                resource: resources[0].name.clone(),
                transactions_per_s: tally.answered as f64 * 1e9 / time,
            }),
            Some(trial) => trial.verdict.clone(),
            None => Verdict::Unknown,
        };
        let propagation = &self.environment.propagation;
        let most_before = self.trial.as_ref().map_or(0, |it| it.on_one_disk_most);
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
            on_one_disk_most: propagation.on_one_disk.max().max(most_before as i64) as u64,
            is_replicated: propagation.is_replicated(),
            conflicts: self.environment.conflicts,
            cache_misses: self.environment.misses,
            during_outages: self.outages.counts.clone(),
            between_servers: self.network.between_servers,
            with_clients: self.network.with_clients,
            cpu: tally.cpu.map(|time| time as f64 / 1e9),
            work: self.environment.costs.work,
            verdict,
            resources,
            packets: self.network.packets.clone(),
            bytes: self.network.bytes.clone(),
            answers: tally.answers.clone(),
            duration: now - tally.began,
            events: tally.events,
        }
    }

    /// Returns the busiest resource of each kind, in descending order of utilization.
    pub(super) fn resources(&self) -> Vec<Resource> {
        let time = (self.environment.now - self.tally.counted_since).max(1) as f64;
        let name = |server: Server| self.scenario.server_name(server.0);
        let (link, link_busy) = self.network.busiest(self.scenario);
        let machine = self.machines.busiest_machine();
        let owner = machine.0.map_or("the clients".to_string(), name);
        let thread = self.machines.busiest_thread();
        let disk = self.machines.busiest_disk();
        let mut resources = vec![
            (format!("processors of {owner}"), machine.1),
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
