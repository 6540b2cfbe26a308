//! Paces a loop that waits for a condition, and fails the test if the wait takes too long.

use std::time::{Duration, Instant};

pub struct Polling {
    pub interval: Duration,
    pub deadline: Instant,
}

impl Polling {
    /// Starts a wait that may last for `timeout`.
    pub fn every_ms(interval_ms: u64, timeout: Duration) -> Polling {
        Polling {
            interval: Duration::from_millis(interval_ms),
            deadline: Instant::now() + timeout,
        }
    }
}

/// Sleeps until the next attempt. Panics with the formatted message if the deadline has passed.
macro_rules! pause {
    ($polling:ident, $($message:tt)+) => {{
        assert!(std::time::Instant::now() < $polling.deadline, $($message)+);
        tokio::time::sleep($polling.interval).await;
    }};
}
pub(crate) use pause;
