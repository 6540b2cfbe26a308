//! A histogram of durations with fixed buckets, for metrics. No protocol decision depends on it.
//!
//! Nodes send bucket counts to the admin page, so the bounds are part of the API (`usage.proto`).

use crate::time::Duration;

/// The inclusive upper bounds of the buckets, in microseconds. They reach from a read in memory to a long deadline.
pub const BOUNDS_US: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 10_000_000,
];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Histogram {
    /// The count of each bucket, not cumulative. The last bucket has no upper bound.
    pub buckets: [u64; BOUNDS_US.len() + 1],
    pub sum_us: u64,
}

impl Histogram {
    pub fn record(&mut self, duration: Duration) {
        self.buckets[BOUNDS_US.partition_point(|bound| *bound < duration.0)] += 1;
        self.sum_us = self.sum_us.wrapping_add(duration.0);
    }

    pub fn merge(&mut self, other: &Histogram) {
        self.add_buckets(&other.buckets);
        self.sum_us = self.sum_us.wrapping_add(other.sum_us);
    }

    /// Adds bucket counts whose sum of durations is unknown.
    pub fn add_buckets(&mut self, counts: &[u64]) {
        for (bucket, count) in self.buckets.iter_mut().zip(counts) {
            *bucket += count;
        }
    }

    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Interpolates a percentile within its bucket, as Prometheus does. The result never exceeds the last bound.
    /// Returns `None` for an empty histogram.
    pub fn percentile(&self, percent: u64) -> Option<Duration> {
        // Ranks are scaled by 100, so that they stay integers.
        let mut rank = self.count() * percent;
        if rank == 0 {
            return None;
        }
        let mut lower = 0;
        for (upper, count) in BOUNDS_US.into_iter().zip(self.buckets) {
            if rank <= count * 100 {
                return Some(Duration(lower) + Duration(upper - lower).scale(rank, count * 100));
            }
            (rank, lower) = (rank - count * 100, upper);
        }
        Some(Duration(lower))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_inclusive_and_percentiles_are_interpolated() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.percentile(50), None);
        for us in [100, 101, 250, 60_000_000] {
            histogram.record(Duration(us));
        }
        assert_eq!(histogram.buckets[..3], [1, 2, 0]);
        assert_eq!(histogram.percentile(50), Some(Duration(175)));
        assert_eq!(histogram.percentile(99), Some(Duration(10_000_000)));
    }
}
