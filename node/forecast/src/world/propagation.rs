//! Measures replication lag, and the number of acknowledged updates that only one disk has.
//!
//! Each update is tracked separately, so replicas may apply updates in any order.

use super::Placement;
use super::backlog::Backlog;
use crate::result::{Gauge, Times};
use crate::transaction::Transaction;

#[derive(Debug)]
pub struct Propagation {
    /// The number of replicas of each shard, not counting the one that executes an update.
    other_replicas: Vec<u32>,
    /// For each update and replica, the time from the acknowledgement until the replica applied the update.
    pub lag: Times,
    /// The acknowledged updates that a replica lacks, summed over all replicas.
    pub missing: Gauge,
    pub backlog: Backlog,
    /// The acknowledged updates that are only on the disk of the server that executed them.
    pub on_one_disk: Gauge,
}

impl Propagation {
    pub fn new(placement: &Placement) -> Propagation {
        let replicas = placement
            .shards()
            .map(|shard| placement.copies(shard).len());
        Propagation {
            other_replicas: replicas.map(|replicas| replicas as u32 - 1).collect(),
            lag: Times::new(),
            missing: Gauge::default(),
            backlog: Backlog::default(),
            on_one_disk: Gauge::default(),
        }
    }

    /// Returns the mean number of other replicas, over the shards that have any. The result is at least 1.
    pub fn mean_others(&self) -> f64 {
        let shards = self
            .other_replicas
            .iter()
            .filter(|others| **others > 0)
            .count();
        let copies: u32 = self.other_replicas.iter().sum();
        f64::from(copies.max(1)) / shards.max(1) as f64
    }

    /// Returns whether every shard has a second replica.
    pub fn is_replicated(&self) -> bool {
        !self.other_replicas.contains(&0)
    }

    /// Resets the statistics at the end of the warm-up.
    pub fn reset_stats(&mut self, now: u64) {
        self.lag = Times::new();
        self.missing.reset(now);
        self.on_one_disk.reset(now);
    }

    pub fn on_acknowledged(&mut self, update: &Transaction, now: u64) {
        let mut progress = update.progress.get();
        if progress.acknowledged.is_some() {
            return;
        }
        progress.acknowledged = Some(now);
        update.progress.set(progress);
        (0..progress.copies).for_each(|_| self.lag.add(0));
        let others = self.other_replicas[update.shard.0];
        let missing = self.missing.value() as u64;
        self.backlog.on_arrival(missing, u64::from(others));
        let lacking = others.saturating_sub(progress.copies);
        self.missing.change(i64::from(lacking), now);
        if !progress.stored {
            self.on_one_disk.change(1, now);
        }
    }

    /// Records that a second disk has the update.
    pub fn on_stored(&mut self, update: &Transaction, now: u64) {
        let mut progress = update.progress.get();
        if !progress.stored {
            progress.stored = true;
            update.progress.set(progress);
            if progress.acknowledged.is_some() {
                self.on_one_disk.change(-1, now);
            }
        }
    }

    /// Records that one more replica has applied the update.
    pub fn on_applied(&mut self, update: &Transaction, now: u64) {
        self.on_stored(update, now);
        let mut progress = update.progress.get();
        if progress.copies >= self.other_replicas[update.shard.0] {
            return;
        }
        progress.copies += 1;
        update.progress.set(progress);
        let Some(acknowledged) = progress.acknowledged else {
            return;
        };
        self.lag.add(now - acknowledged);
        self.missing.change(-1, now);
    }
}
