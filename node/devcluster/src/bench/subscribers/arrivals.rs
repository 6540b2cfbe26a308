//! Tracks when an update has reached all subscribers. The subscribers share one counter, so none has to be polled.

use super::TIMEOUT;
use anyhow::{Context, bail};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// The arrivals of the current update. Only one update is tracked at a time.
#[derive(Debug, Default)]
pub struct Arrivals {
    progress: Mutex<Progress>,
    complete: Notify,
}

#[derive(Debug, Default)]
struct Progress {
    number: u64,
    /// The number of subscribers that do not have the update yet.
    missing: u32,
    first: Option<Instant>,
    last: Option<Instant>,
}

impl Arrivals {
    /// Starts tracking update `number`, which has to reach `subscribers` subscribers.
    pub fn expect(&self, number: u64, subscribers: u32) {
        *self.progress.lock() = Progress {
            number,
            missing: subscribers,
            ..Progress::default()
        };
    }

    /// Records that one more subscriber has update `number`. Other updates and surplus arrivals are ignored.
    pub fn on_arrival(&self, number: u64) {
        let now = Instant::now();
        let mut progress = self.progress.lock();
        if number != progress.number || progress.missing == 0 {
            return;
        }
        progress.first.get_or_insert(now);
        progress.missing -= 1;
        if progress.missing == 0 {
            progress.last = Some(now);
            self.complete.notify_one();
        }
    }

    /// Waits for all expected arrivals, and returns the times of the first and the last.
    pub async fn wait_all(&self) -> anyhow::Result<(Instant, Instant)> {
        let complete = timeout(TIMEOUT, self.complete.notified()).await;
        let progress = self.progress.lock();
        if complete.is_err() {
            bail!(
                "{} subscribers lack update {} after {TIMEOUT:?}",
                progress.missing,
                progress.number
            );
        }
        let times = progress.first.zip(progress.last);
        times.context("no arrival was expected")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_update_is_complete_when_the_last_subscriber_has_it() {
        let arrivals = Arrivals::default();
        for number in 1..=2 {
            arrivals.expect(number, 2);
            arrivals.on_arrival(number);
            // A late arrival of the previous update does not count.
            arrivals.on_arrival(number - 1);
            tokio::task::yield_now().await;
            arrivals.on_arrival(number);
            arrivals.on_arrival(number);
            let (first, last) = arrivals.wait_all().await.unwrap();
            assert!(first <= last);
        }
    }
}
