//! The time limit for a cluster to converge after its last fault.
//!
//! With chunks of two entries and a disk that needs 200 ms for each, one snapshot takes minutes. So the limit is
//! doubled if a snapshot began in the first half and is still making progress. A snapshot that restarts or stalls earns no extra
//! time.

use super::simulation::Simulation;
use std::collections::BTreeMap;
use understudy_proto::{LogPosition, ShardId};
use understudy_protocol::store::SnapshotProgress;

/// The time within which the cluster must converge after the last fault. It covers lease expiry, elections, retries and
/// snapshots.
pub(super) const CONVERGE_US: u64 = 60_000_000;
/// Snapshots are sampled at half of the limit, and this long before the limit.
const MARGIN_US: u64 = 5_000_000;

/// The progress of each running snapshot, by host, shard and starting position.
type StagedSnapshots =
    BTreeMap<(usize, ShardId, LogPosition), (SnapshotProgress, Option<LogPosition>)>;

pub(super) struct ConvergenceTimeout {
    pub began_us: u64,
    early: Option<StagedSnapshots>,
    late: Option<StagedSnapshots>,
    doubled: bool,
}

impl ConvergenceTimeout {
    pub fn new(began_us: u64) -> ConvergenceTimeout {
        ConvergenceTimeout {
            began_us,
            early: None,
            late: None,
            doubled: false,
        }
    }

    /// Returns whether the limit has passed. Must be called repeatedly while the cluster has not converged, because it
    /// takes the samples.
    pub fn poll_expired(&mut self, simulation: &Simulation) -> bool {
        let passed_us = simulation.env.now_us() - self.began_us;
        if self.doubled {
            return passed_us >= 2 * CONVERGE_US;
        }
        if passed_us < CONVERGE_US / 2 {
            return false;
        }
        let early = self.early.get_or_insert_with(|| full_copies(simulation));
        if passed_us < CONVERGE_US - MARGIN_US {
            return false;
        }
        let late = self.late.get_or_insert_with(|| full_copies(simulation));
        if passed_us < CONVERGE_US {
            return false;
        }
        self.doubled = full_copies(simulation).iter().any(|(copy, progress)| {
            early.contains_key(copy) && late.get(copy).is_some_and(|before| before != progress)
        });
        !self.doubled
    }
}

fn full_copies(simulation: &Simulation) -> StagedSnapshots {
    let mut copies = StagedSnapshots::new();
    for host in &simulation.hosts {
        // The store is cloned, because opening a shard resets its batch numbers.
        let mut store = host.disk.store.clone();
        for shard in store.shards().unwrap_or_default() {
            if let Ok(saved) = store.open_shard(shard)
                && let Some(staging) = saved.meta.staging
            {
                let copy = (host.number, shard, staging.contents.base);
                copies.insert(
                    copy,
                    (staging.progress, saved.staged_last.map(|it| it.position)),
                );
            }
        }
    }
    copies
}
