//! Measures the round trip to each other manager, and checks that Raft's timing fits it.
//!
//! The leader's heartbeats supply the samples. A leader whose lease is shorter than two round trips to a majority keeps losing the lease,
//! and then grants nothing to the nodes although all managers follow it. That condition is logged once for each change, with the settings
//! that would fit.

use super::settings::RaftSettings;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The round trip is the minimum of this many samples, because a busy process responds late regardless of distance.
const SAMPLES: usize = 16;
/// The minimum number of samples. The first call includes connecting.
const SAMPLES_MIN: usize = 4;
/// Older samples are from a manager that has stopped responding, or from an earlier leadership.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(10);
/// The interval at which round trips are compared with the settings.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The network distance between the leader and another manager.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Distance {
    /// The round trip, in microseconds.
    pub round_trip_us: u64,
    /// The settings to change if the round trip is too long for Raft's timing, or empty.
    pub advice: String,
}

/// The recent round trips by manager id. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct RoundTrips(Arc<Mutex<BTreeMap<u64, Measured>>>);

#[derive(Debug)]
struct Measured {
    samples: VecDeque<Duration>,
    at: Instant,
}

impl RoundTrips {
    pub(super) fn record(&self, manager: u64, rtt: Duration) {
        let mut all = self.0.lock();
        let peer = all.entry(manager).or_insert_with(|| Measured {
            samples: VecDeque::new(),
            at: Instant::now(),
        });
        if peer.at.elapsed() > SAMPLE_AGE_MAX {
            peer.samples.clear();
        }
        peer.samples.truncate(SAMPLES - 1);
        peer.samples.push_front(rtt);
        peer.at = Instant::now();
    }

    /// Returns the round trips of the managers that responded recently.
    pub fn recent(&self) -> BTreeMap<u64, Duration> {
        let all = self.0.lock();
        let fresh = all.iter().filter(|(_, peer)| {
            peer.at.elapsed() <= SAMPLE_AGE_MAX && peer.samples.len() >= SAMPLES_MIN
        });
        fresh
            .filter_map(|(manager, peer)| Some((*manager, *peer.samples.iter().min()?)))
            .collect()
    }

    /// Returns the distances of this leader's followers.
    pub(super) fn distances(&self, settings: &RaftSettings) -> BTreeMap<u64, Distance> {
        let known = self.recent().into_iter();
        let distance = |rtt: Duration| Distance {
            round_trip_us: rtt.as_micros() as u64,
            advice: advice(settings, rtt).unwrap_or_default(),
        };
        known
            .map(|(manager, rtt)| (manager, distance(rtt)))
            .collect()
    }

    /// Logs when the settings cease or begin to fit. `warned` has the timeout that was last advised for each manager.
    pub(super) fn compare(&self, settings: &RaftSettings, warned: &mut BTreeMap<u64, Duration>) {
        for (manager, rtt) in self.recent() {
            let advised = warned.get(&manager).copied();
            match settings.for_round_trip(rtt) {
                // The warning is repeated only if the advised timeout has become too short too.
                Some(fitting) if advised.is_none_or(|b| b < settings.min_timeout(rtt)) => {
                    let why = advice(settings, rtt).unwrap_or_default();
                    tracing::warn!(manager, "raft: another manager is far away: {why}");
                    warned.insert(manager, fitting.election_timeout_max);
                }
                // The margin keeps a round trip that jitters around the bound from being logged repeatedly.
                None if advised.is_some()
                    && settings.for_round_trip(rtt.mul_f32(1.2)).is_none() =>
                {
                    tracing::info!(
                        manager,
                        "raft: the settings fit the round trip to the manager again"
                    );
                    warned.remove(&manager);
                }
                _ => {}
            }
        }
    }
}

/// Reads the values at each scrape.
impl Collector for RoundTrips {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let known = self.recent();
        if known.is_empty() {
            return Ok(());
        }
        let mut family = encoder.encode_descriptor(
            "manager_round_trip_seconds",
            "Round-trip time from the leader to another manager",
            None,
            MetricType::Gauge,
        )?;
        for (manager, rtt) in known {
            let labels = [("manager", manager.to_string())];
            ConstGauge::new(rtt.as_secs_f64()).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

/// Returns the settings to change for this round trip, or `None` if the current ones fit.
fn advice(settings: &RaftSettings, round_trip: Duration) -> Option<String> {
    let fitting = settings.for_round_trip(round_trip)?;
    let ms = |rtt: Duration| rtt.as_millis();
    Some(format!(
        "a round trip of {} ms is too long for raft.election_timeout_max_ms = {}; set at each manager \
         raft.election_timeout_min_ms = {}, raft.election_timeout_max_ms = {} and founding.lease_ms = {} or more, and restart \
         one after the other",
        ms(round_trip),
        ms(settings.election_timeout_max),
        ms(fitting.election_timeout_min),
        ms(fitting.election_timeout_max),
        ms(fitting.min_lease()),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_round_trip_is_the_minimum_of_recent_samples() {
        let ms = Duration::from_millis;
        let trips = RoundTrips::default();
        for rtt in [90, 7, 80] {
            trips.record(2, ms(rtt));
        }
        assert_eq!(trips.recent(), BTreeMap::new(), "too few");
        trips.record(2, ms(8));
        assert_eq!(trips.recent(), BTreeMap::from([(2, ms(7))]));
        for _ in 0..SAMPLES {
            trips.record(2, ms(60));
        }
        assert_eq!(trips.recent(), BTreeMap::from([(2, ms(60))]));
        let long_ago = Instant::now().checked_sub(2 * SAMPLE_AGE_MAX);
        trips.0.lock().get_mut(&2).unwrap().at = long_ago.unwrap();
        assert_eq!(trips.recent(), BTreeMap::new());
        for _ in 0..SAMPLES_MIN {
            trips.record(2, ms(200));
        }
        assert_eq!(
            trips.recent(),
            BTreeMap::from([(2, ms(200))]),
            "the old ones are gone"
        );
    }
}
