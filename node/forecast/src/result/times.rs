//! Statistics of measured durations: the mean with its confidence interval, and quantiles.

use hdrhistogram::Histogram;

/// Durations of one kind, in simulated nanoseconds.
#[derive(Clone, Debug)]
pub struct Times {
    /// The durations in microseconds, with three significant digits.
    histogram: Histogram<u64>,
    sum: u128,
    batches: Batches,
}

impl Times {
    pub fn new() -> Times {
        Times {
            histogram: Histogram::new(3).expect("three digits are allowed"),
            sum: 0,
            batches: Batches::default(),
        }
    }

    pub fn add(&mut self, time: u64) {
        let recorded = self.histogram.record(time / 1_000);
        recorded.expect("the histogram resizes itself");
        self.sum += u128::from(time);
        self.batches.add(time as f64);
    }

    /// Adds the measurements of another run.
    pub fn merge(&mut self, other: &Times) {
        let joined = self.histogram.add(&other.histogram);
        joined.expect("the histogram resizes itself");
        self.sum += other.sum;
    }

    pub fn count(&self) -> u64 {
        self.histogram.len()
    }

    pub fn sum(&self) -> u128 {
        self.sum
    }

    pub fn mean_ms(&self) -> f64 {
        self.sum as f64 / self.count().max(1) as f64 / 1e6
    }

    pub fn quantile_ms(&self, quantile: f64) -> f64 {
        self.histogram.value_at_quantile(quantile) as f64 / 1e3
    }

    /// Returns the half-width of the mean's 95 % confidence interval, or `None` if there are too few samples.
    pub fn interval_ms(&self) -> Option<f64> {
        Some(self.batches.interval()? / 1e6)
    }
}

impl Default for Times {
    fn default() -> Times {
        Times::new()
    }
}

/// The method of batch means. Consecutive samples are correlated, but the means of long batches hardly are, so the
/// confidence interval is computed from those means.
#[derive(Clone, Default, Debug)]
struct Batches {
    /// Each batch holds 2^`doublings` samples.
    doublings: u32,
    means: Vec<f64>,
    sum: f64,
    count: u64,
}

const BATCHES_MAX: usize = 40;
const BATCHES_MIN: usize = 10;

impl Batches {
    fn add(&mut self, value: f64) {
        self.sum += value;
        self.count += 1;
        let size = 1_u64 << self.doublings;
        if self.count < size {
            return;
        }
        self.means.push(self.sum / size as f64);
        (self.sum, self.count) = (0.0, 0);
        if self.means.len() == BATCHES_MAX {
            let pairs = self.means.as_chunks().0.iter();
            self.means = pairs.map(|[a, b]| (a + b) / 2.0).collect();
            self.doublings += 1;
        }
    }

    fn interval(&self) -> Option<f64> {
        (self.means.len() >= BATCHES_MIN).then(|| interval(&self.means))
    }
}

/// Returns the half-width of the 95 % confidence interval for the mean of at least two independent values.
pub fn interval(values: &[f64]) -> f64 {
    let count = values.len() as f64;
    let mean = values.iter().sum::<f64>() / count;
    let squares: f64 = values.iter().map(|value| (value - mean).powi(2)).sum();
    student_t(values.len() - 1) * (squares / (count - 1.0) / count).sqrt()
}

/// Returns the two-sided 95 % critical value of Student's t distribution.
fn student_t(freedom: usize) -> f64 {
    const FIRST: [f64; 10] = [
        12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228,
    ];
    match FIRST.get(freedom - 1) {
        Some(t) => *t,
        // The first terms of the series expansion are accurate to 0.001 from here on.
        None => {
            let (z, n) = (1.959_964_f64, freedom as f64);
            let first = (z.powi(3) + z) / (4.0 * n);
            let second = (5.0 * z.powi(5) + 16.0 * z.powi(3) + 3.0 * z) / (96.0 * n.powi(2));
            let third = 3.0 * z.powi(7) + 19.0 * z.powi(5) + 17.0 * z.powi(3) - 15.0 * z;
            z + first + second + third / (384.0 * n.powi(3))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dice::SeededRng;

    #[test]
    fn students_t_matches_published_tables() {
        for (freedom, t) in [
            (1, 12.706),
            (10, 2.228),
            (11, 2.201),
            (20, 2.086),
            (30, 2.042),
        ] {
            assert!((student_t(freedom) - t).abs() < 0.001, "{freedom}");
        }
    }

    #[test]
    fn nineteen_of_twenty_intervals_contain_the_mean() {
        let mut rng = SeededRng::new(3, 0_u64, 0);
        let mut holds = 0;
        for _ in 0..400 {
            let mut times = Times::new();
            (0..500).for_each(|_| times.add(rng.exponential(1e6) as u64));
            let off = (times.mean_ms() - 1.0).abs();
            holds += u32::from(off <= times.interval_ms().expect("there are enough"));
        }
        assert!((365..=395).contains(&holds), "{holds} of 400");
    }
}
