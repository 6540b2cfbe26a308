//! How long a cluster may take to be well again after its last fault.
//!
//! A world may have chunks of two entries and a disk that takes a fifth of a second for each, and then one full copy takes minutes. So the
//! time is doubled for a full copy that began early and has gone on since. One that begins anew, or stands still, gets no more time.

use super::simulation::Simulation;
use std::collections::BTreeMap;
use understudy_proto::{LogPosition, ShardId};
use understudy_protocol::store::CopyProgress;

/// After the last fault everything has to be well within this time: waits for leases, elections, retries, full copies.
pub(super) const CONVERGE_US: u64 = 60_000_000;
/// Full copies are looked at so long after the beginning, and before the end.
const MARGIN_US: u64 = 5_000_000;

/// How far each has come, by host, shard, and the position at which it began.
type FullCopies = BTreeMap<(usize, ShardId, LogPosition), CopyProgress>;

pub(super) struct Patience {
    pub began_us: u64,
    early: Option<FullCopies>,
    late: Option<FullCopies>,
    doubled: bool,
}

impl Patience {
    pub fn new(began_us: u64) -> Patience {
        Patience {
            began_us,
            early: None,
            late: None,
            doubled: false,
        }
    }

    /// To be asked again and again while something is missing.
    pub fn is_over(&mut self, simulation: &Simulation) -> bool {
        let passed_us = simulation.env.now_us() - self.began_us;
        if self.doubled {
            return passed_us >= 2 * CONVERGE_US;
        }
        if passed_us < MARGIN_US {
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

fn full_copies(simulation: &Simulation) -> FullCopies {
    let mut found = FullCopies::new();
    for host in &simulation.hosts {
        // Of a copy of the disk: to open a shard begins its batches anew.
        let mut store = host.disk.store.clone();
        for shard in store.shards().unwrap_or_default() {
            let staging = store.open_shard(shard).ok().and_then(|it| it.meta.staging);
            if let Some(staging) = staging {
                let copy = (host.number, shard, staging.contents.base);
                found.insert(copy, staging.progress);
            }
        }
    }
    found
}
