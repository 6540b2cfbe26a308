//! A seeded random number generator with one independent stream for each purpose.
//!
//! An extra fault or message must not change the workload, so each purpose has its own stream. The distributions are
//! computed here from the generator's raw output, so that a seed replays the same with later versions of the library.

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

#[derive(Debug, Clone)]
pub struct SeededRng(ChaCha8Rng);

impl SeededRng {
    /// Opens stream `number` of a purpose. Each simulation lists its purposes, with gaps between their values.
    pub fn new(seed: u64, purpose: impl Into<u64>, number: u64) -> SeededRng {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        rng.set_stream(purpose.into() + number);
        SeededRng(rng)
    }

    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    pub fn next_u128(&mut self) -> u128 {
        u128::from(self.next_u64()) << 64 | u128::from(self.next_u64())
    }

    /// An alias of [`SeededRng::next_u64`].
    pub fn word(&mut self) -> u64 {
        self.next_u64()
    }

    /// An alias of [`SeededRng::next_u128`].
    pub fn wide(&mut self) -> u128 {
        self.next_u128()
    }

    /// Returns a number in `0..bound`. Bounds are small, so the modulo bias does not matter.
    pub fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "the bound must be positive");
        self.next_u64() % bound
    }

    pub fn index(&mut self, length: usize) -> usize {
        self.below(length as u64) as usize
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns true with a probability of `chance` in 1,000.
    pub fn permille(&mut self, chance: u32) -> bool {
        self.below(1_000) < u64::from(chance)
    }

    pub fn pick<'a, T>(&mut self, list: &'a [T]) -> &'a T {
        &list[self.index(list.len())]
    }

    /// Returns an index with a probability proportional to its weight.
    pub fn weighted(&mut self, weights: &[u32]) -> usize {
        let sum: u64 = weights.iter().map(|w| u64::from(*w)).sum();
        let mut at = self.below(sum.max(1));
        for (index, weight) in weights.iter().enumerate() {
            if at < u64::from(*weight) {
                return index;
            }
            at -= u64::from(*weight);
        }
        0
    }

    /// Returns a number in `0.0..1.0`.
    pub fn fraction(&mut self) -> f64 {
        (self.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Returns an exponentially distributed number: the time until the next event of a Poisson process.
    pub fn exponential(&mut self, mean: f64) -> f64 {
        -mean * (1.0 - self.fraction()).ln()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_replays_and_streams_are_independent() {
        let draw = |purpose: u64, number| {
            let mut rng = SeededRng::new(7, purpose, number);
            [rng.next_u64(), rng.between(5, 9), rng.below(3)]
        };
        assert_eq!(draw(2, 0), draw(2, 0));
        assert_eq!(draw(2, 1), draw(3, 0));
        assert_ne!(draw(2, 0), draw(3, 0));
    }

    #[test]
    fn fraction_and_exponential_have_the_expected_means() {
        let mut rng = SeededRng::new(1, 0_u64, 0);
        let many = 100_000;
        let fractions: f64 = (0..many).map(|_| rng.fraction()).sum();
        let waits: f64 = (0..many).map(|_| rng.exponential(3.0)).sum();
        let (fraction, wait) = (fractions / f64::from(many), waits / f64::from(many));
        assert!((fraction - 0.5).abs() < 0.005, "{fraction}");
        assert!((wait - 3.0).abs() < 0.05, "{wait}");
    }
}
