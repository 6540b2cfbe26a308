//! Throttles the writer so that RocksDB never stalls writes by itself. A stall would also delay the disk probes, and
//! the node would lose its leases although its disk works.
//!
//! There are two limits. The write rate is halved step by step as the backlog of flushes and compactions grows. And a
//! *round* (group commit) is no larger than what the disk recently synced within `SYNC_TARGET`, so that no sync lasts
//! long enough to cost a lease.

use std::time::Duration;
use understudy_proto::limits::{COMMIT_ROUND_BYTES_MAX, WRITER_QUEUE_BYTES_MAX};

/// The flush and compaction work that RocksDB has outstanding.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Backlog {
    /// The size of the unflushed memtables, in percent of their budget.
    pub memtables_percent: u64,
    /// The highest number of level-0 files in any family. Each makes reads slower.
    pub files: u64,
    /// Bytes that compactions still have to write.
    pub compaction_bytes: u64,
}

/// The writer's current limits, and the measurements behind them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Pace {
    /// The queue's limit while writes are not throttled. A round takes at most half of it.
    queue_bytes_max: usize,
    /// The round size that the disk recently synced within `SYNC_TARGET`.
    synced_bytes: usize,
    /// The rate limit in bytes per second; `None` is unlimited.
    pub rate: Option<u64>,
    /// The bytes written since the backlog was last checked.
    unchecked_bytes: usize,
    /// How long after a round the next one may wait for the clients that it served. Their next requests would otherwise wait
    /// for the rest of one sync and all of another. This is the shortest recent sync, because the others may have waited for a
    /// CPU, or for a file to grow.
    pub linger: Duration,
    /// The number of further rounds for which that sync counts as recent.
    linger_rounds: u32,
}

impl Default for Pace {
    fn default() -> Pace {
        Pace {
            queue_bytes_max: WRITER_QUEUE_BYTES_MAX,
            synced_bytes: COMMIT_ROUND_BYTES_MAX,
            rate: None,
            unchecked_bytes: 0,
            linger: Duration::ZERO,
            linger_rounds: 0,
        }
    }
}

/// The rate of the first step; each further one halves it.
const FIRST_RATE: u64 = 64 << 20;
/// A rate so low that any working disk catches up.
const LOWEST_RATE: u64 = 1 << 20;
/// Memtables may exceed their budget by a quarter, because a flush takes time. Each further quarter is one throttling
/// step.
const MEMTABLES_OK_PERCENT: u64 = 125;
const MEMTABLES_STEP_PERCENT: u64 = 25;
/// RocksDB starts a compaction at four or eight level-0 files. Throttling starts at a multiple of that.
const FILES_OK: u64 = 16;
const FILES_STEP: u64 = 4;
const COMPACTION_STEP_BYTES: u64 = 32 << 30;

/// The target for the longest sync. A lease tolerates one second without a sync.
const SYNC_TARGET: Duration = Duration::from_millis(200);
/// The longest time that a round waits for more batches, even on a slow disk.
const LINGER_MAX: Duration = Duration::from_millis(5);
/// Smaller rounds would not be faster.
const ROUND_BYTES_MIN: usize = 256 * 1024;

/// The number of rounds for which a sync counts as recent.
const RECENT_ROUNDS: u32 = 16;
/// The bytes written between checks of the backlog. This amount cannot create a large backlog, and a check costs more
/// than a small write.
const CHECK_BYTES: usize = 1 << 20;

impl Pace {
    /// `queue_bytes` may lower the limit of the queue.
    pub fn new(queue_bytes: usize) -> Pace {
        Pace {
            queue_bytes_max: queue_bytes.min(WRITER_QUEUE_BYTES_MAX),
            ..Pace::default()
        }
    }

    /// Returns the maximum size of a round. A single batch may exceed it.
    pub fn round_bytes(&self) -> usize {
        self.synced_bytes
            .min(self.bytes_per(8))
            .min(self.queue_bytes_max / 2)
    }

    /// Returns the queue size at which `has_capacity` becomes false, so that queued batches are written within a
    /// second.
    pub fn queue_bytes(&self) -> usize {
        self.queue_bytes_max.min(self.bytes_per(1))
    }

    /// Returns the bytes that the rate allows in `1 / part` seconds.
    fn bytes_per(&self, part: u64) -> usize {
        let allowed = self.rate.map(|rate| usize::try_from(rate / part));
        allowed.and_then(Result::ok).unwrap_or(usize::MAX)
    }

    /// Updates the measurements after a round. Returns whether the backlog should be checked.
    pub fn on_round(&mut self, bytes: usize, took: Duration) -> bool {
        let next = match took > SYNC_TARGET {
            true => scaled(bytes, took),
            false => self.synced_bytes * 2,
        };
        self.synced_bytes = next.clamp(ROUND_BYTES_MIN, COMMIT_ROUND_BYTES_MAX);
        if took <= self.linger || self.linger_rounds == 0 {
            (self.linger, self.linger_rounds) = (took.min(LINGER_MAX), RECENT_ROUNDS);
        }
        self.linger_rounds -= 1;
        self.unchecked_bytes += bytes;
        self.rate.is_some() || self.unchecked_bytes >= CHECK_BYTES
    }

    pub fn on_backlog(&mut self, backlog: Backlog) {
        self.rate = backlog.rate();
        self.unchecked_bytes = 0;
    }
}

/// Returns how many of the bytes the disk would have synced within `SYNC_TARGET`.
fn scaled(bytes: usize, took: Duration) -> usize {
    (bytes as f64 * SYNC_TARGET.as_secs_f64() / took.as_secs_f64()) as usize
}

impl Backlog {
    fn rate(self) -> Option<u64> {
        let steps_of = |value: u64, free: u64, step: u64| value.saturating_sub(free).div_ceil(step);
        let steps = steps_of(
            self.memtables_percent,
            MEMTABLES_OK_PERCENT,
            MEMTABLES_STEP_PERCENT,
        )
        .max(steps_of(self.files, FILES_OK, FILES_STEP))
        .max(self.compaction_bytes / COMPACTION_STEP_BYTES);
        let halved = FIRST_RATE.checked_shr(steps.saturating_sub(1) as u32);
        (steps > 0).then(|| halved.unwrap_or(0).max(LOWEST_RATE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUICK: Duration = Duration::from_millis(5);

    fn backlog(memtables_percent: u64, files: u64) -> Backlog {
        Backlog {
            memtables_percent,
            files,
            compaction_bytes: 0,
        }
    }

    fn rate(backlog: Backlog) -> Option<u64> {
        let mut pace = Pace::default();
        pace.on_backlog(backlog);
        pace.rate
    }

    #[test]
    fn a_backlog_halves_the_rate_step_by_step_and_never_stops_it() {
        assert_eq!(rate(backlog(125, 16)), None);
        assert_eq!(rate(backlog(126, 0)), Some(FIRST_RATE));
        assert_eq!(rate(backlog(200, 0)), Some(FIRST_RATE / 4));
        let mut before = FIRST_RATE;
        for files in 17..200 {
            let rate = rate(backlog(0, files)).unwrap();
            assert!(rate <= before);
            before = rate;
        }
        assert_eq!(before, LOWEST_RATE);
    }

    #[test]
    fn queued_batches_are_written_within_a_second() {
        let mut pace = Pace::default();
        assert_eq!(pace.round_bytes(), COMMIT_ROUND_BYTES_MAX);
        assert_eq!(pace.queue_bytes(), WRITER_QUEUE_BYTES_MAX);
        pace.on_backlog(backlog(0, 1_000));
        assert_eq!(pace.queue_bytes(), LOWEST_RATE as usize);
        assert_eq!(pace.round_bytes(), LOWEST_RATE as usize / 8);
    }

    #[test]
    fn a_round_lingers_for_the_duration_of_the_shortest_recent_sync() {
        let mut pace = Pace::default();
        for (took, linger) in [(QUICK / 2, QUICK / 2), (QUICK / 4, QUICK / 4)] {
            pace.on_round(64, took);
            assert_eq!(pace.linger, linger);
        }
        for round in 1..=RECENT_ROUNDS {
            assert_eq!(pace.linger, QUICK / 4, "round {round}");
            pace.on_round(64, Duration::from_secs(1));
        }
        assert_eq!(pace.linger, LINGER_MAX);
    }

    #[test]
    fn a_slow_disk_gets_smaller_rounds_until_it_is_faster() {
        let mut pace = Pace::default();
        assert!(pace.on_round(20 << 20, Duration::from_secs(1)));
        assert_eq!(pace.round_bytes(), 4 << 20);
        pace.on_round(64, Duration::from_secs(1));
        assert_eq!(pace.round_bytes(), ROUND_BYTES_MIN);
        for _ in 0..8 {
            pace.on_round(64, QUICK);
        }
        assert_eq!(pace.round_bytes(), COMMIT_ROUND_BYTES_MAX);
    }
}
