//! The load generator: schedules requests, records their latencies, and runs workers through a measurement window.
//!
//! A worker has one request in flight. In a closed loop it starts the next request when the response arrives. In an open loop it follows
//! a timetable, and latency counts from the time at which a request was due. This avoids coordinated omission: a stalled server is
//! charged for the requests that could not start.

use bytes::Bytes;
use hdrhistogram::Histogram;
use rand::Rng;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::sleep_until;

/// The largest latency that a histogram distinguishes: one hour.
const LATENCY_US_MAX: u64 = 3_600_000_000;
/// The number of distinct values in a load. They are generated in advance, so that generating them is not measured.
pub const VALUES: usize = 64;

/// The durations of the two phases of a load.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    pub warm_up: Duration,
    pub measured: Duration,
}

/// The measured phase of a load.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    pub from: Instant,
    pub to: Instant,
}

impl Window {
    /// Returns the window of a load whose warm-up starts now.
    pub fn open(timing: Timing) -> Window {
        Window::after(Instant::now(), timing)
    }

    /// Returns the window of a load whose warm-up starts at `start`.
    pub fn after(start: Instant, timing: Timing) -> Window {
        let from = start + timing.warm_up;
        let to = from + timing.measured;
        Window { from, to }
    }

    pub fn contains(self, time: Instant) -> bool {
        (self.from..self.to).contains(&time)
    }

    /// Waits until a worker's next request is due, and returns the time from which its latency counts, or `None` after the window.
    ///
    /// A closed loop has no `timetable`. That of an open loop holds the next due time and the interval between requests.
    pub async fn next_start(self, timetable: Option<&mut (Instant, Duration)>) -> Option<Instant> {
        let start = match timetable {
            None => Instant::now(),
            Some((due, interval)) => {
                sleep_until((*due).into()).await;
                std::mem::replace(due, *due + *interval)
            }
        };
        (start < self.to).then_some(start)
    }
}

/// Latencies in microseconds, to three significant digits.
///
/// The histogram grows on demand. A load has thousands of them, and clearing 184 KiB for each would outlast its warm-up.
#[derive(Clone, Debug)]
pub struct Latencies(Histogram<u64>);

impl Default for Latencies {
    fn default() -> Latencies {
        Latencies(Histogram::new(3).expect("the precision is valid"))
    }
}

impl Latencies {
    /// Records one latency. A latency above one hour is recorded as one hour.
    pub fn record(&mut self, latency: Duration) {
        self.record_n(latency, 1);
    }

    pub fn record_n(&mut self, latency: Duration, count: u64) {
        let micros = latency.as_micros().min(LATENCY_US_MAX.into()) as u64;
        self.0.record_n(micros, count).expect("the histogram grows");
    }

    /// Records a request that completes now, unless now is outside the window.
    pub fn on_response(&mut self, started: Instant, window: Window) {
        let now = Instant::now();
        if window.contains(now) {
            self.record(now - started);
        }
    }

    pub fn merge<'a>(all: impl IntoIterator<Item = &'a Latencies>) -> Latencies {
        let mut merged = Latencies::default();
        for latencies in all {
            merged.0.add(&latencies.0).expect("the histogram grows");
        }
        merged
    }

    pub fn count(&self) -> u64 {
        self.0.len()
    }

    pub fn quantile_ms(&self, quantile: f64) -> f64 {
        self.0.value_at_quantile(quantile) as f64 / 1e3
    }

    pub fn histogram(&self) -> &Histogram<u64> {
        &self.0
    }
}

/// Waits for all workers, and returns their results with the readings of `probe` at the start and the end of the window.
///
/// The first error of a worker or of the probe cancels the load.
pub async fn drive<T: 'static, R, F: Future<Output = anyhow::Result<R>>>(
    mut workers: JoinSet<anyhow::Result<T>>,
    window: Window,
    probe: impl Fn() -> F,
) -> anyhow::Result<(Vec<T>, (R, R))> {
    let results = async {
        let mut results = Vec::new();
        while let Some(result) = workers.join_next().await {
            results.push(result??);
        }
        anyhow::Ok(results)
    };
    let readings = async {
        sleep_until(window.from.into()).await;
        let before = probe().await?;
        sleep_until(window.to.into()).await;
        Ok((before, probe().await?))
    };
    tokio::try_join!(results, readings)
}

/// Returns an incompressible value.
pub fn random_value(rng: &mut impl Rng, bytes: u32) -> Bytes {
    let mut value = vec![0; bytes as usize];
    rng.fill_bytes(&mut value);
    value.into()
}

/// Returns the CPU time per operation in microseconds.
pub fn micros_each(cpu: Duration, operations: u64) -> f64 {
    cpu.as_secs_f64() * 1e6 / operations.max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_start_small_and_grow_to_one_hour() {
        let (mut short, mut long) = (Latencies::default(), Latencies::default());
        short.record_n(Duration::from_millis(1), 3);
        assert!(short.histogram().distinct_values() <= 2_048);
        long.record(Duration::MAX);
        let merged = Latencies::merge([&short, &long]);
        assert_eq!((merged.count(), merged.quantile_ms(0.5)), (4, 1.0));
        assert!((3_600_000.0..3_604_000.0).contains(&merged.quantile_ms(1.0)));
    }

    #[tokio::test]
    async fn a_late_open_loop_keeps_its_timetable_and_ends_with_the_window() {
        let (from, step) = (Instant::now(), Duration::from_millis(1));
        let to = from + 2 * step;
        let (window, mut timetable) = (Window { from, to }, (from, step));
        sleep_until(to.into()).await;
        for due in [Some(from), Some(from + step), None] {
            assert_eq!(window.next_start(Some(&mut timetable)).await, due);
        }
        assert_eq!(window.next_start(None).await, None);
    }
}
