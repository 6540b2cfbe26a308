//! A token bucket that limits how fast a node sends snapshots, over all its shards, so that moving shards leaves
//! bandwidth for other traffic.
//!
//! Credit accumulates for up to one second. A chunk may be sent while the credit is positive, and may overdraw it. The
//! next chunk then waits until the debt is paid. Records are not counted, so neither writers nor complete replicas are
//! throttled.

use crate::shard::effect::Pace;
use crate::time::{Duration, Instant};
use std::cell::RefCell;

const SECOND: Duration = Duration::from_millis(1_000);

/// One node's token bucket.
#[derive(Clone, Debug)]
pub struct SnapshotPace {
    /// Zero means unlimited.
    bytes_per_second: u64,
    /// Negative if overdrawn.
    credit: i64,
    refilled_at: Instant,
}

impl SnapshotPace {
    /// Creates a full bucket. A `bytes_per_second` of zero means unlimited.
    pub fn new(bytes_per_second: u64, now: Instant) -> SnapshotPace {
        // Cap the rate, so that the arithmetic cannot overflow.
        let bytes_per_second = bytes_per_second.min(1 << 40);
        SnapshotPace {
            bytes_per_second,
            credit: bytes_per_second as i64,
            refilled_at: now,
        }
    }

    /// Refills the bucket, and returns whether a chunk may be sent.
    pub fn try_send_chunk(&mut self, now: Instant) -> bool {
        if self.bytes_per_second == 0 {
            return true;
        }
        self.refill(now);
        self.credit > 0
    }

    pub fn spend(&mut self, bytes: u64, now: Instant) {
        if self.bytes_per_second > 0 {
            self.refill(now);
            self.credit -= bytes.min(1 << 40) as i64;
        }
    }

    fn refill(&mut self, now: Instant) {
        let rate = self.bytes_per_second;
        let elapsed = now.since(self.refilled_at).0;
        let earned = u128::from(rate) * u128::from(elapsed) / u128::from(SECOND.0);
        if earned == 0 {
            // Leave `refilled_at` unchanged, so that the elapsed time counts towards the next byte.
            return;
        }
        let earned = i64::try_from(earned).unwrap_or(i64::MAX);
        self.credit = self.credit.saturating_add(earned).min(rate as i64);
        self.refilled_at = now;
    }
}

impl Pace for RefCell<SnapshotPace> {
    fn may_send_chunk(&self, now: Instant) -> bool {
        self.borrow_mut().try_send_chunk(now)
    }

    fn on_chunk_sent(&self, bytes: u64, now: Instant) {
        self.borrow_mut().spend(bytes, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(ms)
    }

    #[test]
    fn throughput_is_limited_to_the_rate_plus_one_second_of_burst() {
        const RATE: u64 = 3_000_000;
        const CHUNK: u64 = 1_000_000;
        let mut pace = SnapshotPace::new(RATE, at(0));
        let mut sent = 0;
        for ms in 0..20_000 {
            while pace.try_send_chunk(at(ms)) {
                pace.spend(CHUNK, at(ms));
                sent += CHUNK;
            }
            let most = RATE + RATE * ms / 1_000 + CHUNK;
            assert!(sent <= most, "{sent} after {ms} ms");
        }
        assert!(sent >= 19 * RATE, "{sent}");
    }

    #[test]
    fn credit_is_saved_for_a_second_only() {
        let mut pace = SnapshotPace::new(1_000, at(0));
        pace.spend(1_000, at(0));
        assert!(!pace.try_send_chunk(at(0)));
        assert!(pace.try_send_chunk(at(60_000)));
        pace.spend(1_001, at(60_000));
        assert!(!pace.try_send_chunk(at(60_000)));
        assert!(pace.try_send_chunk(at(60_003)));
    }

    #[test]
    fn slow_rate_refills_despite_frequent_polling() {
        let mut pace = SnapshotPace::new(10, at(0));
        pace.spend(20, at(0));
        let first = (0..5_000).find(|ms| pace.try_send_chunk(at(*ms)));
        assert_eq!(first, Some(1_100));
    }

    #[test]
    fn zero_rate_is_unlimited() {
        let mut pace = SnapshotPace::new(0, at(0));
        pace.spend(u64::MAX, at(0));
        assert!(pace.try_send_chunk(at(0)));
    }
}
