//! The settings of a world that are independent of its situations. Each follows from a remainder of the seed, or from a
//! random stream of its own, so a new setting leaves the runs of the other seeds unchanged.
//!
//! `replay` prints these settings before the trace. They are not a part of the trace, or of its hash.

use super::distribution::Topology;
use super::progress::Trial;
use super::setup::LOG_BYTES;
use super::sites::Sites;
use crate::rng::{Purpose, SeededRng};
use understudy_protocol::policy::{CompactionRule, LogHold};
use understudy_protocol::time::Duration;

#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    /// Replicas that did not ask for a tick get one too, which must have no effect.
    pub ticks_all_replicas: bool,
    /// The limit for the snapshots that a node sends, or 0 for none.
    pub snapshot_bytes_per_second: u64,
    pub scrubs: bool,
    /// If set, all logs are compacted up to their ends after this delay.
    compaction_delay: Option<Duration>,
    backups: Option<Backups>,
    /// Even a brief imbalance triggers rebalancing.
    pub rebalances_eagerly: bool,
    /// The leader reacts to broken links as early as the lease allows. Few faults outlast the default delays.
    pub avoids_broken_links_early: bool,
    /// Each machine has an agent that accepts restart requests.
    pub has_agents: bool,
    /// Set if primaries follow their writers between sites.
    pub sites: Option<Sites>,
    /// Set if the cluster also has a namespace with subscribers.
    pub distribution: Option<Topology>,
    /// The trial of transactions with which the run ends.
    pub trial: Option<Trial>,
}

/// Periodic backups. The simulator only holds the logs for them.
#[derive(Clone, Copy, Debug)]
struct Backups {
    interval_ms: u64,
    held_bytes_max: Option<u64>,
}

impl Tuning {
    pub fn of(seed: u64) -> Tuning {
        let topology = match seed % 12 >= 10 {
            true => Topology::Relayed,
            false => Topology::Direct,
        };
        Tuning {
            ticks_all_replicas: seed % 8 == 5,
            snapshot_bytes_per_second: if seed % 5 == 2 { 20_000 } else { 0 },
            scrubs: seed % 3 == 1,
            compaction_delay: (seed % 11 == 8).then(|| Duration::from_millis(seed % 3 * 200)),
            backups: (seed % 13 == 12).then(|| Backups {
                interval_ms: 2_000 + seed % 3 * 3_000,
                held_bytes_max: seed.is_multiple_of(2).then_some(5 * LOG_BYTES),
            }),
            rebalances_eagerly: seed % 4 == 1,
            avoids_broken_links_early: seed.is_multiple_of(2),
            has_agents: SeededRng::new(seed, Purpose::Agents, 0).permille(500),
            sites: Sites::draw(seed),
            distribution: (seed % 6 >= 4).then_some(topology),
            trial: Trial::of(seed),
        }
    }

    pub fn compaction_rule(&self) -> Option<CompactionRule> {
        self.compaction_delay.map(|delay| CompactionRule {
            key: b"compacted",
            first_kept: |_, end| Some(end),
            delay,
            outcome_delay: delay,
            expires_outcomes_of: |client| client.0.is_multiple_of(2),
        })
    }

    /// Returns the hold of the last backup before `wall_ms`.
    pub fn log_hold(&self, wall_ms: u64) -> Option<LogHold> {
        self.backups.map(|backups| LogHold {
            namespace: None,
            since_ms: wall_ms - wall_ms % backups.interval_ms,
            bytes_max: backups.held_bytes_max,
        })
    }
}
