//! How fast the writer may go, so that RocksDB never stops or delays a write by itself: that would delay the probes, too, and
//! cost the node its leases while its disk works.
//!
//! Two things set the pace. What flushes and compactions have not worked off halves the rate of what is written, step by
//! step. And a round is no larger than what the disk lately synced in a fraction of the time that a lease allows.

use super::keys::Family;
use super::open::Database;
use std::time::Duration;
use understudy_proto::limits::{COMMIT_ROUND_BYTES_MAX, WRITER_QUEUE_BYTES_MAX};

/// What was written and is not yet in its place.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Backlog {
    /// Memtables that are not flushed, in hundredths of their budget.
    pub memtables_percent: u64,
    /// Files of one family that no compaction has taken yet; each makes reads slower.
    pub files: u64,
    /// Bytes that compactions still have to write.
    pub compaction_bytes: u64,
}

/// How the writer goes at the moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Pace {
    /// What the disk lately synced in time.
    synced_bytes: usize,
    /// Bytes a second; `None`: as fast as the disk takes them.
    pub rate: Option<u64>,
    /// Written since the backlog was looked at.
    unseen_bytes: usize,
    /// How long a round waits for those who were answered by the last one: as long as the last sync took. What comes in that time
    /// would else wait for the rest of a sync and a whole one more.
    pub gather: Duration,
    /// Rounds since one was quick, and since one stalled.
    since_quick: u32,
    since_stall: u32,
}

impl Default for Pace {
    fn default() -> Pace {
        Pace {
            synced_bytes: COMMIT_ROUND_BYTES_MAX,
            rate: None,
            unseen_bytes: 0,
            gather: Duration::ZERO,
            since_quick: u32::MAX,
            since_stall: u32::MAX,
        }
    }
}

/// The rate of the first step; each further one halves it.
const FIRST_RATE: u64 = 64 << 20;
/// So slow that any disk that works catches up.
const LOWEST_RATE: u64 = 1 << 20;
/// Memtables may pass their budget by a quarter, because the flush that brings them below it takes its time; then each quarter
/// is a step.
const MEMTABLES_FREE_PERCENT: u64 = 125;
const MEMTABLES_STEP_PERCENT: u64 = 25;
/// RocksDB compacts four files at once; these are a few times as many.
const FILES_FREE: u64 = 16;
const FILES_STEP: u64 = 4;
const COMPACTION_STEP_BYTES: u64 = 32 << 30;

/// How long one sync should take at most: a lease allows a second without one.
const SYNC_AIM: Duration = Duration::from_millis(200);
/// On a slow disk nobody waits longer than this for others.
const GATHER_MAX: Duration = Duration::from_millis(5);
/// Smaller rounds would not be faster.
const ROUND_BYTES_MIN: usize = 256 * 1024;

/// A disk is quick if one of so many rounds took no longer: the others may have waited for a processor, or for a file to grow.
const QUICK: Duration = Duration::from_micros(300);
const QUICK_AMONG: u32 = 16;
/// And if none of so many took this long.
const STALL: Duration = Duration::from_millis(20);
const STALL_AMONG: u32 = 1_024;
/// A larger round is not quick on any disk.
const QUICK_BYTES_MAX: usize = 256 * 1024;

/// So much cannot bring RocksDB from no backlog to a large one, and looking takes longer than a small write.
const LOOK_BYTES: usize = 1 << 20;

impl Pace {
    /// Of one round, unless a single batch is larger.
    pub fn round_bytes(&self) -> usize {
        self.synced_bytes.min(self.in_part(8))
    }

    /// Above it `has_room` says no: what waits is written within a second.
    pub fn queue_bytes(&self) -> usize {
        WRITER_QUEUE_BYTES_MAX.min(self.in_part(1))
    }

    /// Whether a round of so many bytes will likely be over before it would pay to wake another thread for it.
    pub fn is_quick(&self, bytes: usize) -> bool {
        let disk = self.since_quick < QUICK_AMONG && self.since_stall >= STALL_AMONG;
        disk && self.rate.is_none() && bytes <= QUICK_BYTES_MAX
    }

    /// What the rate allows in a part of a second.
    fn in_part(&self, part: u64) -> usize {
        let allowed = self.rate.map(|rate| usize::try_from(rate / part));
        allowed.and_then(Result::ok).unwrap_or(usize::MAX)
    }

    /// After a round; whether the backlog is to be looked at.
    pub fn on_round(&mut self, bytes: usize, took: Duration) -> bool {
        let next = match took > SYNC_AIM {
            true => scaled(bytes, took),
            false => self.synced_bytes * 2,
        };
        self.synced_bytes = next.clamp(ROUND_BYTES_MIN, COMMIT_ROUND_BYTES_MAX);
        self.gather = took.min(GATHER_MAX);
        let count = |since: u32, now: bool| if now { 0 } else { since.saturating_add(1) };
        self.since_quick = count(self.since_quick, took <= QUICK);
        self.since_stall = count(self.since_stall, took >= STALL);
        self.unseen_bytes += bytes;
        self.rate.is_some() || self.unseen_bytes >= LOOK_BYTES
    }

    pub fn see(&mut self, backlog: Backlog) {
        self.rate = backlog.rate();
        self.unseen_bytes = 0;
    }
}

/// As much of the bytes as the disk would have synced in time.
fn scaled(bytes: usize, took: Duration) -> usize {
    (bytes as f64 * SYNC_AIM.as_secs_f64() / took.as_secs_f64()) as usize
}

impl Backlog {
    fn rate(self) -> Option<u64> {
        let over = |value: u64, free: u64, step: u64| value.saturating_sub(free).div_ceil(step);
        let steps = over(
            self.memtables_percent,
            MEMTABLES_FREE_PERCENT,
            MEMTABLES_STEP_PERCENT,
        )
        .max(over(self.files, FILES_FREE, FILES_STEP))
        .max(self.compaction_bytes / COMPACTION_STEP_BYTES);
        let halved = FIRST_RATE.checked_shr(steps.saturating_sub(1) as u32);
        (steps > 0).then(|| halved.unwrap_or(0).max(LOWEST_RATE))
    }
}

impl Database {
    pub fn backlog(&self) -> Backlog {
        // Without those that are flushed and still read.
        let memtables = self.numbers("rocksdb.cur-size-all-mem-tables");
        let budget = self.write_buffers.get_buffer_size().max(1) as u64;
        let most = |name| self.numbers(name).into_iter().max().unwrap_or(0);
        Backlog {
            memtables_percent: memtables.iter().sum::<u64>() * 100 / budget,
            files: most("rocksdb.num-files-at-level0"),
            compaction_bytes: most("rocksdb.estimate-pending-compaction-bytes"),
        }
    }

    /// How often RocksDB delayed or stopped writes by itself. With the store's options it never does.
    pub fn stalls(&self) -> u64 {
        let of = |family| {
            let told = self.property(family, "rocksdb.cf-write-stall-stats");
            let totals = told.split(", ").filter(|part| part.starts_with("total-"));
            let count = |part: &str| part.rsplit(' ').next()?.trim().parse::<u64>().ok();
            totals.filter_map(count).sum::<u64>()
        };
        Family::ALL.map(of).into_iter().sum()
    }

    pub(super) fn numbers(&self, name: &str) -> [u64; Family::ALL.len()] {
        let of = |family| self.property(family, name).trim().parse::<u64>();
        Family::ALL.map(|family| of(family).unwrap_or(0))
    }

    fn property(&self, family: Family, name: &str) -> String {
        let found = self.db.property_value_cf(self.family(family), name);
        found.ok().flatten().unwrap_or_default()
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
        pace.see(backlog);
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
    fn what_waits_is_written_within_a_second() {
        let mut pace = Pace::default();
        assert_eq!(pace.round_bytes(), COMMIT_ROUND_BYTES_MAX);
        assert_eq!(pace.queue_bytes(), WRITER_QUEUE_BYTES_MAX);
        pace.see(backlog(0, 1_000));
        assert_eq!(pace.queue_bytes(), LOWEST_RATE as usize);
        assert_eq!(pace.round_bytes(), LOWEST_RATE as usize / 8);
    }

    #[test]
    fn who_was_answered_gets_the_time_of_a_sync_to_ask_again() {
        let mut pace = Pace::default();
        let slow = Duration::from_secs(1);
        for (took, gather) in [(QUICK / 2, QUICK / 2), (slow, GATHER_MAX)] {
            pace.on_round(64, took);
            assert_eq!(pace.gather, gather);
        }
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
