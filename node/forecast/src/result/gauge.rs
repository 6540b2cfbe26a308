//! A gauge that tracks its time-weighted mean and its maximum.

#[derive(Clone, Copy, Default, Debug)]
pub struct Gauge {
    value: i64,
    max: i64,
    /// The integral of the value over time in nanoseconds.
    sum: i128,
    started_at: u64,
    changed_at: u64,
}

impl Gauge {
    pub fn change(&mut self, delta: i64, at: u64) {
        self.sum += i128::from(self.value) * i128::from(at - self.changed_at);
        self.changed_at = at;
        self.value += delta;
        self.max = self.max.max(self.value);
    }

    pub fn value(&self) -> i64 {
        self.value
    }

    pub fn max(&self) -> i64 {
        self.max
    }

    pub fn reset(&mut self, at: u64) {
        (self.sum, self.started_at, self.changed_at) = (0, at, at);
        self.max = self.value;
    }

    /// Returns the integral of the value up to the time `at`.
    pub fn sum(&self, at: u64) -> i128 {
        self.sum + i128::from(self.value) * i128::from(at - self.changed_at)
    }

    pub fn mean(&self, at: u64) -> f64 {
        self.sum(at) as f64 / (at - self.started_at).max(1) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mean_is_weighted_by_time() {
        let mut gauge = Gauge::default();
        gauge.change(2, 10);
        gauge.change(-1, 20);
        assert_eq!((gauge.sum(40), gauge.max(), gauge.value()), (40, 2, 1));
        assert_eq!(gauge.mean(40), 1.0);
        gauge.reset(40);
        assert_eq!((gauge.mean(60), gauge.max()), (1.0, 1));
    }
}
