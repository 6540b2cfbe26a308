//! The *trial*: a run that lasts until it is clear whether a backlog keeps growing. It ignores the scenario's run
//! length, so the verdict cannot depend on it.
//!
//! Threads, disks and links have backlogs of their own, which name the bottleneck. All other queues, such as outboxes,
//! locks and the replicas' logs, hold either pending transactions or updates that a replica lacks. Each of these two
//! is one more backlog.

use super::backlog::Trend;
use super::{Algorithm, Event, World, ms};
use crate::defaults;
use crate::result::{Overload, Verdict};
use crate::scenario::{Kind, Scenario};

/// The number of transactions in a window that reveals an excess of a few per cent.
const SAMPLE: u64 = 10_000;
/// Large values reduce the sample, so that a window writes about this much.
const SAMPLE_BYTES: u64 = 512 << 20;
/// A backlog that is still unclear in a window of this many samples grows too slowly to matter.
const SAMPLES_MAX: u64 = 16;
/// A twentieth of the sample suffices if no resource is busier than this.
const RELAXED: f64 = 0.7;
/// If no resource is busier than `IDLE`, a window of `IDLE_MS` suffices.
const IDLE: f64 = 0.1;
const IDLE_MS: f64 = 50_000.0;
/// The time that ticks and batching add to a replica's lag.
const BATCHING_MS: f64 = 30.0;

#[derive(Debug)]
pub struct Trial {
    /// The number of windows that have ended, and the length of the current one.
    windows: u32,
    length: u64,
    /// The number of transactions that had been sent when the current window began.
    sent_before: u64,
    /// The most updates on one disk in the windows that have ended.
    pub on_one_disk_most: u64,
    pub verdict: Verdict,
}

impl Trial {
    pub fn new(scenario: &Scenario) -> Trial {
        Trial {
            windows: 0,
            length: ramp_up(scenario),
            sent_before: 0,
            on_one_disk_most: 0,
            verdict: Verdict::Unknown,
        }
    }
}

/// Returns the time after the start of the load in which queues fill up although the servers can carry the load.
pub fn ramp_up(scenario: &Scenario) -> u64 {
    let (replication, costs) = (&scenario.replication, &scenario.costs);
    let links = scenario.wan.iter().flatten();
    let links = links.chain([&scenario.lan, &scenario.clients]);
    let latencies = links.map(|link| link.latency_ms + link.jitter_ms);
    let operations = scenario.load.operations as f64;
    let kind = replication.algorithm.kind;
    let round_trips = match replication.linear || kind == Kind::SharedStore {
        true => 3.0 + operations,
        false => 3.0,
    };
    // A transaction across shards commits twice, and its locks last for a third commit.
    let commits = if replication.transactions { 3.0 } else { 1.0 };
    let network = commits * round_trips * 2.0 * latencies.fold(0.0, f64::max);
    let disks = commits * 4.0 * (costs.sync_ms + costs.write_ms) + operations * costs.read_ms;
    let cpu = 10.0 * (costs.turn_us + costs.wake_us + costs.message_us) / 1e3;
    // An `in_sync` secondary may learn only from the next heartbeat that an update is committed.
    let heartbeat = u64::from(kind == Kind::InSync) * defaults::heartbeat_interval().as_millis();
    ms(network + disks + cpu + heartbeat as f64 + BATCHING_MS)
}

fn sample(scenario: &Scenario) -> u64 {
    let load = &scenario.load;
    let stored = u64::from(scenario.replication.algorithm.stores) * load.value_bytes;
    let bytes = (stored * load.operations) as f64 * (1.0 - load.reads);
    (SAMPLE_BYTES / (bytes as u64).max(1)).min(SAMPLE)
}

impl<A: Algorithm> World<'_, A> {
    /// Schedules the end of the ramp-up, which follows the last outage.
    pub(super) fn begin_trial(&mut self) {
        if let Some(trial) = &self.trial {
            let delay = self.outages.end() + trial.length;
            self.queue.after(delay, Event::WindowOver);
        }
    }

    pub(super) fn on_window_over(&mut self) {
        let mut trial = self.trial.take().expect("only a trial has windows");
        let sent = self.tally.sent - trial.sent_before;
        trial.verdict = self.judge(&trial, sent);
        if trial.verdict == Verdict::Unknown {
            let most = self.environment.propagation.on_one_disk.max();
            trial.on_one_disk_most = trial.on_one_disk_most.max(most as u64);
            trial.length <<= u32::from(trial.windows > 0);
            (trial.windows, trial.sent_before) = (trial.windows + 1, self.tally.sent);
            self.reset_stats();
            self.queue.after(trial.length, Event::WindowOver);
        } else {
            self.tally.stop();
        }
        self.trial = Some(trial);
    }

    /// Judges the window that has just ended, in which the clients sent `sent` transactions.
    fn judge(&mut self, trial: &Trial, sent: u64) -> Verdict {
        let trends = self.end_windows();
        // The first window is the ramp-up, and a rise lies between two of the others.
        if trial.windows < 2 || self.outages.has_unanswered() {
            return Verdict::Unknown;
        }
        let sample = sample(self.scenario);
        let is_last = trial.windows > 2 && sent >= SAMPLES_MAX * sample;
        // A replica that catches up by a snapshot falls further behind until the snapshot is complete.
        let may_grow = trial.windows == 2 || trial.length < self.outages.duration() && !is_last;
        if !may_grow && let Some(overload) = self.overload(&trends, sent, trial.length) {
            return Verdict::Overloaded(overload);
        }
        let busy = self.resources()[0].busy;
        let is_enough = sent >= sample
            || busy < RELAXED && sent >= (sample / 20).max(self.clients.len() as u64)
            || busy < IDLE && trial.length >= ms(IDLE_MS) && self.tally.sent > 0;
        let is_steady = trends.iter().all(|(_, trend)| *trend == Trend::Steady);
        match is_last || is_steady && is_enough {
            true => Verdict::Stable,
            false => Verdict::Unknown,
        }
    }

    /// Ends the window of every backlog. Returns their trends, each with its resource if it has one.
    fn end_windows(&mut self) -> Vec<(Option<String>, Trend)> {
        let mut trends = self.network.end_windows(self.scenario);
        trends.extend(self.machines.end_windows(self.scenario));
        let named = trends.into_iter().map(|(name, trend)| (Some(name), trend));
        let lag = &mut self.environment.propagation.backlog;
        let others = [&mut self.tally.backlog, lag].map(|each| (None, each.end_window()));
        named.chain(others).collect()
    }

    fn overload(
        &self,
        trends: &[(Option<String>, Trend)],
        sent: u64,
        length: u64,
    ) -> Option<Overload> {
        let growing = trends.iter().filter_map(|(name, trend)| match trend {
            Trend::Growing { served } => Some((name, *served)),
            _ => None,
        });
        let mut growing: Vec<_> = growing.collect();
        growing.sort_by(|a, b| a.1.total_cmp(&b.1));
        let served = growing.first()?.1;
        let named = growing.iter().find_map(|(name, _)| (*name).clone());
        let busiest = self.resources().swap_remove(0);
        let is_saturated = busiest.busy >= RELAXED;
        let resource = named.or(is_saturated.then_some(busiest.name));
        let unnamed = match self.scenario.replication.transactions {
            true => "locks or replication",
            false => "replication",
        };
        Some(Overload {
            resource: resource.unwrap_or_else(|| unnamed.to_string()),
            transactions_per_s: served * sent as f64 * 1e9 / length as f64,
        })
    }
}
