//! Replaces the crate `base2histogram`, with only the items that openraft names.
//!
//! openraft always fills histograms, although only its feature `runtime-stats` can read them, which we do not enable.
//! For the first histogram, the original crate (up to 0.2.4 at least) builds the lookup tables of all 16 precisions.
//! They take 25 MiB, more than half of a manager's memory. These histograms have one bucket per power of two, and need
//! no table. Delete this package once the original builds its tables on demand.

use std::fmt;
use std::marker::PhantomData;

/// Counts values by their number of significant bits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Histogram<T = ()>(Vec<u64>, PhantomData<T>);

/// Percentiles, each rounded up to the end of its bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PercentileStats {
    pub samples: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

/// Named histograms. Only `runtime-stats` would draw them.
#[derive(Debug, Default)]
pub struct AsciiChart(Vec<(&'static str, Histogram)>);

impl<T> Histogram<T> {
    pub fn new() -> Self {
        Histogram(vec![0; u64::BITS as usize + 1], PhantomData)
    }

    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    pub fn record_n(&mut self, value: u64, count: u64) {
        self.0[(u64::BITS - value.leading_zeros()) as usize] += count;
    }

    pub fn percentile_stats(&self) -> PercentileStats {
        let samples: u64 = self.0.iter().sum();
        let percentile = |share: f64| {
            let mut seen = 0;
            let below = self.0.iter().take_while(|count| {
                seen += **count;
                (seen as f64) < share * samples as f64
            });
            ((1_u128 << below.count()) - 1) as u64
        };
        PercentileStats {
            samples,
            p50: percentile(0.5),
            p90: percentile(0.9),
            p99: percentile(0.99),
            p99_9: percentile(0.999),
        }
    }
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl AsciiChart {
    pub fn new() -> Self {
        AsciiChart::default()
    }

    pub fn add(mut self, name: &'static str, histogram: Histogram) -> Self {
        self.0.push((name, histogram));
        self
    }
}
