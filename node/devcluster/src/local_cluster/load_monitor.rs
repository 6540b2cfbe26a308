//! Records the acknowledgements that the clients of a load receive: when, for which shard, and from which primary.
//!
//! The demo's timeline, the failover measurements and the benchmarks read these records. Clients only update atomics,
//! and take a short lock only while a fault is being timed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use understudy_proto::NodeId;

/// The width of one step of the timeline.
pub const BUCKET: Duration = Duration::from_millis(100);

/// The acknowledgements and errors of a running load.
#[derive(Debug)]
pub struct LoadMonitor {
    started: Instant,
    shards: usize,
    /// The number of acknowledgements, at index `bucket * shards + shard`.
    counts: Vec<AtomicU32>,
    total: AtomicU64,
    errors: AtomicU64,
    /// The time of the last acknowledgement, in microseconds since the start.
    last_ack_us: AtomicU64,
    longest_pause_us: AtomicU64,
    /// Whether a failover is being timed. The flag lets clients skip the lock of `timed` otherwise.
    timing: AtomicBool,
    timed: Mutex<Option<FailoverTimes>>,
}

/// The shards that lost their primary, and when another primary first acknowledged a write on each.
#[derive(Clone, Debug)]
pub struct FailoverTimes {
    lost: NodeId,
    /// Each shard with the time of its first acknowledgement by a new primary, or `None` until then.
    back: Vec<(u32, Option<Duration>)>,
    /// The time of the lost primary's last acknowledgement on each shard.
    last: BTreeMap<u32, Duration>,
}

impl FailoverTimes {
    pub fn is_complete(&self) -> bool {
        self.back.iter().all(|(_, back)| back.is_some())
    }

    /// Returns the longest time between the lost primary's last acknowledgement and the new primary's first, over the
    /// shards that have both.
    pub fn longest_pause(&self) -> Option<Duration> {
        let pauses = self.back.iter().filter_map(|(shard, back)| {
            let last = self.last.get(shard)?;
            Some(back.as_ref()?.saturating_sub(*last))
        });
        pauses.max()
    }

    /// Returns each shard's recovery time since the start, or `None` if it has not recovered yet.
    pub fn recovered_at(&self) -> &[(u32, Option<Duration>)] {
        &self.back
    }
}

impl LoadMonitor {
    /// Acknowledgements later than `longest` after now count in the last bucket.
    pub fn new(shards: u32, longest: Duration) -> LoadMonitor {
        let buckets = longest.div_duration_f64(BUCKET).ceil() as usize + 1;
        let shards = shards.max(1) as usize;
        LoadMonitor {
            started: Instant::now(),
            shards,
            counts: (0..buckets * shards).map(|_| AtomicU32::new(0)).collect(),
            total: AtomicU64::new(0),
            errors: AtomicU64::new(0),
            last_ack_us: AtomicU64::new(0),
            longest_pause_us: AtomicU64::new(0),
            timing: AtomicBool::new(false),
            timed: Mutex::default(),
        }
    }

    /// Returns the time since the start.
    pub fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Records an acknowledgement from this primary.
    pub fn on_ack(&self, shard: u32, primary: NodeId) {
        let now = self.now();
        let micros = now.as_micros() as u64;
        let previous = self.last_ack_us.fetch_max(micros, Ordering::Relaxed);
        self.longest_pause_us
            .fetch_max(micros.saturating_sub(previous), Ordering::Relaxed);
        self.total.fetch_add(1, Ordering::Relaxed);
        let bucket = (now.as_micros() / BUCKET.as_micros()) as usize;
        let at = bucket.min(self.buckets() - 1) * self.shards + shard as usize;
        if let Some(count) = self.counts.get(at) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        if self.timing.load(Ordering::Acquire) {
            self.record_failover_ack(shard, primary, now);
        }
    }

    /// Records a request that failed or has an unknown outcome.
    pub fn on_error(&self) {
        self.errors.fetch_add(1, Ordering::Relaxed);
    }

    pub fn total(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    pub fn errors(&self) -> u64 {
        self.errors.load(Ordering::Relaxed)
    }

    /// Starts recording when each of these shards is first acknowledged by a node other than `lost`.
    pub fn start_timing(&self, lost: NodeId, shards: &[u32]) {
        let back = shards.iter().map(|shard| (*shard, None)).collect();
        let last = BTreeMap::new();
        *self.timed() = Some(FailoverTimes { lost, back, last });
        self.timing.store(true, Ordering::Release);
    }

    /// Returns the failover times recorded so far.
    pub fn timing(&self) -> Option<FailoverTimes> {
        self.timed().clone()
    }

    pub fn stop_timing(&self) -> Option<FailoverTimes> {
        self.timing.store(false, Ordering::Release);
        self.timed().take()
    }

    /// Resets the longest pause.
    pub fn start_watching_pauses(&self) {
        let now = self.now().as_micros() as u64;
        self.last_ack_us.fetch_max(now, Ordering::Relaxed);
        self.longest_pause_us.store(0, Ordering::Relaxed);
    }

    /// Returns the longest time between two acknowledgements of any shards since `start_watching_pauses`, including a
    /// pause that is still going on.
    pub fn longest_pause(&self) -> Duration {
        let now = self.now().as_micros() as u64;
        let ongoing = now.saturating_sub(self.last_ack_us.load(Ordering::Relaxed));
        Duration::from_micros(ongoing.max(self.longest_pause_us.load(Ordering::Relaxed)))
    }

    /// Returns the acknowledgements of one bucket, by shard.
    pub fn bucket(&self, bucket: usize) -> Vec<u32> {
        let from = bucket.min(self.buckets() - 1) * self.shards;
        let counts = &self.counts[from..from + self.shards];
        counts
            .iter()
            .map(|count| count.load(Ordering::Relaxed))
            .collect()
    }

    pub fn buckets(&self) -> usize {
        self.counts.len() / self.shards
    }

    fn record_failover_ack(&self, shard: u32, primary: NodeId, now: Duration) {
        let mut timed = self.timed();
        let Some(timed) = timed.as_mut() else {
            return;
        };
        if timed.lost == primary {
            timed.last.insert(shard, now);
            return;
        }
        let entry = timed.back.iter_mut().find(|(known, _)| *known == shard);
        if let Some((_, back)) = entry {
            back.get_or_insert(now);
        }
    }

    /// Ignores poisoning: the value is consistent between calls.
    fn timed(&self) -> MutexGuard<'_, Option<FailoverTimes>> {
        self.timed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_back_when_another_node_acknowledges_it() {
        let monitor = LoadMonitor::new(2, Duration::from_secs(1));
        monitor.start_timing(NodeId(1), &[0, 1]);
        monitor.on_ack(0, NodeId(1));
        monitor.on_ack(1, NodeId(2));
        let timed = monitor.timing().expect("it was started");
        assert!(!timed.is_complete());
        assert!(timed.recovered_at()[0].1.is_none() && timed.recovered_at()[1].1.is_some());
        monitor.on_ack(0, NodeId(3));
        let timed = monitor.stop_timing().expect("it was started");
        assert!(timed.is_complete());
        // The lost primary acknowledged nothing on shard 1, so that shard has no pause.
        let last = timed.recovered_at()[0]
            .1
            .map(|back| back >= timed.longest_pause().unwrap());
        assert_eq!(last, Some(true));
        assert_eq!(monitor.total(), 3);
    }
}
