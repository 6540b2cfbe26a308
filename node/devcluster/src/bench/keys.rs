//! Generates the keys of a load from a seed, with a uniform or a zipfian distribution as in YCSB.
//!
//! Ranks are scattered over the key space, so that hot keys are spread over the shards.

use super::args::{Distribution, Workload};
use crate::local_cluster::bulk_load;
use crate::measure::load::random_value;
use bytes::Bytes;
use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use understudy_client::Namespace;

#[derive(Clone, Debug)]
pub struct Keys {
    count: u64,
    zipf: Option<Zipf>,
}

impl Keys {
    pub fn new(workload: &Workload) -> Keys {
        let zipf = match workload.distribution {
            Distribution::Uniform => None,
            Distribution::Zipfian => Some(Zipf::new(workload.keys, workload.theta)),
        };
        Keys {
            count: workload.keys,
            zipf,
        }
    }

    pub fn draw(&self, rng: &mut impl Rng) -> Bytes {
        let rank = match &self.zipf {
            None => rng.random_range(0..self.count),
            Some(zipf) => zipf.draw(rng),
        };
        key(rank)
    }
}

/// Returns the key of a rank. Keys are distinct, because `scatter` is a permutation of the 64-bit integers.
pub fn key(rank: u64) -> Bytes {
    format!("key-{:016x}", scatter(rank)).into()
}

/// Returns a further key in the shard of `key`, which becomes its tag.
pub fn key_in_same_shard(key: &[u8], number: u32) -> Bytes {
    format!("{{{}}}{number}", String::from_utf8_lossy(key)).into()
}

/// The finaliser of splitmix64.
fn scatter(mut number: u64) -> u64 {
    number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// Bulk-loads the keys of the ranks `0..count` with random values.
pub async fn load_objects(
    namespace: &Namespace,
    count: u64,
    value_size: u32,
    seed: u64,
) -> anyhow::Result<()> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let rows = (0..count).map(|rank| (key(rank), random_value(&mut rng, value_size)));
    bulk_load::load(namespace, rows).await.map(drop)
}

/// The zipfian generator of Gray et al., "Quickly generating billion-record synthetic databases", as used by YCSB.
#[derive(Clone, Debug)]
struct Zipf {
    count: u64,
    theta: f64,
    alpha: f64,
    zeta: f64,
    eta: f64,
}

impl Zipf {
    /// Clamps `theta` to lie strictly between 0 and 1. At 1 the formulas would divide by zero.
    fn new(count: u64, theta: f64) -> Zipf {
        let theta = theta.clamp(0.01, 0.999);
        let zeta = |count: u64| -> f64 { (1..=count).map(|i| (i as f64).powf(-theta)).sum() };
        let zeta_n = zeta(count);
        Zipf {
            count,
            theta,
            alpha: 1.0 / (1.0 - theta),
            zeta: zeta_n,
            eta: (1.0 - (2.0 / count as f64).powf(1.0 - theta))
                / (1.0 - zeta(2.min(count)) / zeta_n),
        }
    }

    fn draw(&self, rng: &mut impl Rng) -> u64 {
        let uniform: f64 = rng.random_range(0.0..1.0);
        let scaled = uniform * self.zeta;
        if scaled < 1.0 || self.count < 3 {
            return 0;
        }
        if scaled < 1.0 + 0.5_f64.powf(self.theta) {
            return 1;
        }
        let rank = self.count as f64 * (self.eta * uniform - self.eta + 1.0).powf(self.alpha);
        (rank as u64).min(self.count - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zipfian_ranks_have_the_expected_frequencies() {
        let zipf = Zipf::new(1_000, 0.99);
        let mut rng = ChaCha8Rng::seed_from_u64(5);
        let mut hits = vec![0_u32; 1_000];
        for _ in 0..200_000 {
            hits[zipf.draw(&mut rng) as usize] += 1;
        }
        // Rank 0 gets 1/zeta(1000, 0.99) = 12.9 % of the draws, and rank 1 gets 2^-0.99 of that.
        assert!((25_000..26_700).contains(&hits[0]), "{}", hits[0]);
        assert!((12_400..13_700).contains(&hits[1]), "{}", hits[1]);
        assert!(hits[900] > 0 && hits[900] < 200, "{}", hits[900]);
    }
}
