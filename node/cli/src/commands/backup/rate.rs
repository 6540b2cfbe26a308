//! Limits the rate at which a backup is read from the cluster, or restored into it.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The default rate in bytes per second, a small part of what a disk and a network carry.
pub const RATE_DEFAULT: u64 = 32 * 1024 * 1024;
/// The minimum rate in bytes per second. Servers drop a reader that takes over a minute for one part, and an object can
/// have 16 MiB.
const RATE_MIN: u64 = 1024 * 1024;

pub fn parse_rate(text: &str) -> Result<u64, String> {
    let rate = text.parse().ok();
    let rate = rate.filter(|rate| *rate == 0 || *rate >= RATE_MIN);
    rate.ok_or_else(|| format!("has to be 0, or at least {RATE_MIN}"))
}

/// One limit for all streams that share it. Backpressure makes the servers work no faster.
pub struct RateLimiter {
    /// 0 means no limit.
    bytes_per_second: u64,
    next: Mutex<Instant>,
}

impl RateLimiter {
    pub fn new(bytes_per_second: u64) -> RateLimiter {
        RateLimiter {
            bytes_per_second,
            next: Mutex::new(Instant::now()),
        }
    }

    pub async fn wait(&self, bytes: usize) {
        if self.bytes_per_second > 0 {
            sleep_until(self.reserve(bytes)).await;
        }
    }

    fn reserve(&self, bytes: usize) -> Instant {
        let time = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let mut next = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        // Time spent waiting for the cluster does not allow a burst afterwards.
        *next = Instant::now().max(*next) + time;
        *next
    }
}
