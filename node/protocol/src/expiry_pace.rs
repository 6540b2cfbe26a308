//! A token bucket that limits how fast a node deletes expired objects, over all its shards, so that a mass expiry leaves
//! processor time for requests.

use crate::time::{Duration, Instant};

/// The deletions per millisecond that each data thread adds to the node's rate. With three copies of each shard, they
/// take about a third of the two processors that a node has for each data thread.
const OBJECTS_PER_MS_AND_THREAD: u64 = 7;
/// The longest time for which credit accumulates. It is longer than the time between two ticks, so no credit is lost.
const BURST: Duration = Duration::from_millis(40);
/// The least credit that a sweep may use. Smaller records would cost more for each object.
const OBJECTS_MIN: u64 = 32;

/// One node's token bucket.
#[derive(Clone, Debug)]
pub struct ExpiryPace {
    objects_per_ms: u64,
    /// The time up to which the credit is spent.
    spent_until: Instant,
}

impl ExpiryPace {
    pub fn new(data_threads: usize) -> ExpiryPace {
        ExpiryPace {
            objects_per_ms: OBJECTS_PER_MS_AND_THREAD * data_threads.max(1) as u64,
            spent_until: Instant::ZERO,
        }
    }

    /// Returns the number of objects that a sweep may delete now.
    pub fn allowed(&self, now: Instant) -> usize {
        let credit = now.since(self.spent_until).min(BURST).0 * self.objects_per_ms / 1_000;
        if credit < OBJECTS_MIN {
            0
        } else {
            credit as usize
        }
    }

    pub fn spend(&mut self, objects: usize, now: Instant) {
        let cost = Duration((objects as u64 * 1_000).div_ceil(self.objects_per_ms));
        // Starved shards delete without credit. Their debt is limited, so that the limit does not outlast the mass expiry.
        self.spent_until = (self.spent_until.max(now - BURST) + cost).min(now + BURST);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_follows_the_threads_and_not_the_shards() {
        for (threads, shards) in [(1, 1), (1, 500), (32, 16)] {
            let (mut pace, mut deleted) = (ExpiryPace::new(threads), 0);
            for tick in 0..500 {
                let now = Instant::ZERO + Duration::from_millis(60_000 + 20 * tick);
                for _ in 0..shards {
                    let objects = pace.allowed(now).min(500);
                    pace.spend(objects, now);
                    deleted += objects;
                }
            }
            let expected = 70_000 * threads;
            assert!(
                deleted.abs_diff(expected) < expected / 50,
                "{threads} threads: {deleted}"
            );
        }
    }
}
