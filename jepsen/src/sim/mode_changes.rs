//! The situation in which the operator changes the namespaces between `lazy` and `in_sync` while clients write.

use super::faults::{Fault, FaultKind};
use super::setup::{Cluster, NAMESPACES};
use super::simulation::Simulation;
use crate::rng::SeededRng;
use understudy_protocol::tables::{NamespaceChange, ReplicationMode};

/// Each namespace needs two shards, because an `in_sync` namespace with one shard cannot become `lazy`.
pub const SHARDS_MIN: u32 = 4;
/// The share of the changes before which a replica goes away.
const AWAY_PERMILLE: u32 = 700;

/// Returns whether the seed's world has this situation. About a fifth do. The remainders leave out the seeds that are
/// kept for past bugs and for rare mutants.
pub fn is_enabled(seed: u64) -> bool {
    matches!(seed % 19, 3 | 8 | 16 | 18)
}

/// Draws the changes, and the outages around them. An outage may span several changes, and a change may begin before
/// the previous one has ended.
pub fn draw(rng: &mut SeededRng, cluster: &Cluster, phase_us: u64) -> Vec<Fault> {
    let mut faults = Vec::new();
    for _ in 0..rng.between(2, 6) {
        let at_us = rng.below(phase_us);
        if rng.permille(AWAY_PERMILLE) {
            let before_us = rng.below(2_000_000).min(at_us);
            faults.push(Fault {
                at_us: at_us - before_us,
                lasts_us: before_us + rng.between(100_000, 4_000_000),
                what: outage(rng, cluster),
            });
        }
        faults.push(Fault {
            at_us,
            lasts_us: 0,
            what: FaultKind::ChangeMode,
        });
    }
    faults
}

/// A crashed replica returns with a short log, and an isolated primary with a diverged one.
fn outage(rng: &mut SeededRng, cluster: &Cluster) -> FaultKind {
    let node = rng.index(cluster.nodes);
    match rng.below(3) {
        0 => FaultKind::CrashNode { node, seen: true },
        1 => FaultKind::PauseNode { node },
        _ => FaultKind::IsolateNode { node },
    }
}

impl Simulation {
    /// Changes each namespace to its other mode.
    pub(super) fn change_modes(&mut self) {
        for name in NAMESPACES {
            let tables = self.managers.tables();
            let mode = tables
                .namespace_by_name(name)
                .map(|it| match it.settings.mode {
                    ReplicationMode::Lazy => ReplicationMode::InSync,
                    ReplicationMode::InSync => ReplicationMode::Lazy,
                });
            let change = NamespaceChange {
                mode,
                ..NamespaceChange::default()
            };
            self.change_namespace(name, change);
        }
    }
}
