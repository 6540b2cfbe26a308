//! Injects corruption into replicas whose process stays up, and checks that they are not trusted afterwards.
//!
//! A *generation* is one version of a replica's stored contents, and a snapshot starts a new one. Corruption stays
//! with the affected generation. Until a snapshot replaces it, only a primary may serve reads from it, and the replica
//! does not offer itself in a failover while a healthy one could take over.

use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{ProcessId, ReplicaId, ShardId};
use understudy_protocol::invariants::{Checked, Violation};
use understudy_protocol::shard::Replica;
use understudy_protocol::shard::effect::{Difference, Effect};
use understudy_protocol::shard::message::Subscribe;
use understudy_protocol::store::{Contents, Generation, StoreError};
use understudy_protocol::tables::ShardRow;
use understudy_protocol::time::{Duration, Instant};

/// The number of heartbeat intervals for which a corrupt replica lets others take over before it offers itself.
const HOLD_BACK_INTERVALS: u64 = 50;

/// The corruption injected into one process.
#[derive(Debug, Default)]
pub struct Damage {
    /// The replicas whose reads will fail, each with the number of failures left.
    scheduled: BTreeMap<ShardId, u32>,
    detected: BTreeMap<ShardId, DamagedContents>,
    /// The simulated time at which each replica last failed.
    last_us: BTreeMap<ShardId, u64>,
    /// The replicas that report a wrong log checksum.
    differing: BTreeSet<ShardId>,
}

#[derive(Clone, Copy, Debug)]
struct DamagedContents {
    generation: Generation,
    since: Instant,
}

impl Damage {
    /// Makes the replica's next reads find corrupt data, until it has failed `times` times.
    pub fn schedule(&mut self, shard: ShardId, times: u32) {
        *self.scheduled.entry(shard).or_default() += times;
    }

    /// Cancels further failures of corrupt replicas. A corrupt primary keeps running despite failed reads, so it would
    /// never use them up.
    pub fn heal(&mut self) {
        self.scheduled
            .retain(|shard, _| !self.detected.contains_key(shard));
    }

    /// Cancels the failures of a replica whose shard is gone. No later read would make it fail and use them up.
    pub fn cancel(&mut self, shard: ShardId) {
        self.scheduled.remove(&shard);
    }

    /// Falsifies the replica's log checksum, so that its primary makes it receive a snapshot.
    pub fn corrupt_checksum(&mut self, shard: ShardId) {
        self.differing.insert(shard);
    }

    pub fn on_subscribe(&mut self, shard: ShardId, subscribe: &mut Subscribe) {
        if subscribe.copying.is_some() {
            self.differing.remove(&shard);
        }
        subscribe.checksum ^= u64::from(self.differing.contains(&shard));
    }

    /// Returns the error with which the replica's reads and its reopening fail, if any.
    pub fn read_error(&self, shard: ShardId) -> Option<StoreError> {
        let error = || StoreError::Corrupt("a block that nobody wrote".to_string());
        self.scheduled.contains_key(&shard).then(error)
    }

    /// Drops the reports of operations that could not run because their input was unreadable. That is no divergence
    /// between replicas.
    pub fn drop_differences(&self, shard: ShardId, effects: &mut Vec<Effect>) {
        let is_rejected = |effect: &Effect| {
            let what = Difference::Rejected;
            matches!(effect, Effect::Differs { difference: found, .. } if *found == what)
        };
        if self.scheduled.contains_key(&shard) {
            effects.retain(|effect| !is_rejected(effect));
        }
    }

    /// Records that the replica hit the corruption in a step, or could not be opened.
    pub fn on_broken(&mut self, shard: ShardId, replica: &Replica, now: Instant, now_us: u64) {
        if let Some(times) = self.scheduled.get_mut(&shard) {
            *times -= 1;
        }
        self.scheduled.retain(|_, times| *times > 0);
        let damaged = DamagedContents {
            generation: replica.meta().live.generation,
            since: now,
        };
        self.detected.entry(shard).or_insert(damaged);
        self.last_us.insert(shard, now_us);
    }

    /// Clears the corruption once the replica's contents have been replaced or deleted. Called after each step.
    pub fn on_step(&mut self, shard: ShardId, replica: &Replica) {
        let contents = &replica.meta().live;
        let damaged = self.detected.get(&shard);
        let is_replaced = |damaged: &DamagedContents| {
            damaged.generation != contents.generation || *contents == Contents::default()
        };
        if damaged.is_some_and(is_replaced) {
            self.detected.remove(&shard);
            self.scheduled.remove(&shard);
        }
    }

    pub fn affects(&self, shard: ShardId) -> bool {
        self.detected.contains_key(&shard)
    }

    /// Returns whether the replica is corrupt, or has been since `since_us`.
    pub fn affected_since(&self, shard: ShardId, since_us: u64) -> bool {
        self.affects(shard) || self.last_us.get(&shard).is_some_and(|at| *at > since_us)
    }

    /// Checks that a replica which reports corruption really is corrupt. A false report costs a snapshot, and possibly
    /// the shard's only candidate.
    pub fn check_broken(&self, process: ProcessId, shard: ShardId, error: &StoreError) -> Checked {
        match self.scheduled.contains_key(&shard) || self.affects(shard) {
            true => Ok(()),
            false => Err(Violation {
                invariant: "DAMAGE",
                what: format!("shard {shard}: {process} takes a sound copy for damaged: {error}"),
            }),
        }
    }

    /// Checks a read that a non-primary replica has served.
    pub fn check_read(&self, process: ProcessId, shard: ShardId) -> Checked {
        match self.affects(shard) {
            true => violation(process, shard, "answers a read"),
            false => Ok(()),
        }
    }

    /// Checks a sealed replica that reports itself as promotable.
    pub fn check_offer(
        &self,
        process: ProcessId,
        shard: ShardId,
        row: Option<&ShardRow>,
        interval: Duration,
        now: Instant,
    ) -> Checked {
        let Some(damaged) = self.detected.get(&shard) else {
            return Ok(());
        };
        let me = process.copy();
        let others = row.is_some_and(|row| has_others(row, me));
        let hold_back = interval.scale(HOLD_BACK_INTERVALS, 1);
        match others && now.since(damaged.since) < hold_back {
            true => violation(process, shard, "offers itself for a promotion"),
            false => Ok(()),
        }
    }
}

/// Returns whether another replica could take over.
fn has_others(row: &ShardRow, me: ReplicaId) -> bool {
    match row.is_in_sync() {
        true => row.in_sync.iter().any(|replica| *replica != me),
        false => !row.secondaries.is_empty(),
    }
}

fn violation(process: ProcessId, shard: ShardId, what: &str) -> Checked {
    Err(Violation {
        invariant: "DAMAGE",
        what: format!("shard {shard}: {process} found damage in its copy, and {what}"),
    })
}
