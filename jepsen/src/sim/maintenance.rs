//! The situation in which the operator works on the cluster during the faults: changes the lease and the number of
//! replicas, stops single nodes gracefully, and forces the promotion of a replica that has fallen far behind.

use super::faults::{Fault, FaultKind};
use super::setup::{Cluster, NAMESPACES};
use super::simulation::Simulation;
use crate::rng::SeededRng;
use understudy_protocol::tables::{Command, NamespaceChange, SettingsChange};
use understudy_protocol::time::Duration;

/// The managers refuse the shortest of these leases in some worlds.
const LEASES_MS: [u64; 4] = [900, 1_500, 3_000, 5_000];

/// Returns whether the seed's world may have this situation. The remainders leave out the seeds that are kept for past
/// bugs and for rare mutants.
pub fn is_enabled(seed: u64) -> bool {
    matches!(seed % 47, 41 | 42)
}

/// Draws the operator's steps, which begin within `phase_us`.
pub fn draw(rng: &mut SeededRng, cluster: &Cluster, phase_us: u64) -> Vec<Fault> {
    let mut steps = Vec::new();
    for _ in 0..rng.between(4, 10) {
        let what = match rng.below(4) {
            0 | 1 => FaultKind::ChangeLease {
                lease_ms: *rng.pick(&LEASES_MS),
            },
            2 => FaultKind::ChangeCopies {
                copies: rng.between(2, cluster.nodes as u64) as u32,
            },
            _ => FaultKind::StopNode {
                node: rng.index(cluster.nodes),
            },
        };
        steps.push(Fault {
            at_us: rng.below(phase_us),
            lasts_us: rng.between(100_000, 4_000_000),
            what,
        });
    }
    // The partition begins early and lasts long, so that the managers demote the replica before the others crash.
    steps.push(Fault {
        at_us: 0,
        lasts_us: phase_us / 2,
        what: FaultKind::LeftAlone {
            shard: rng.below(cluster.shards.into()) as u32,
            away_us: phase_us,
            lose: false,
        },
    });
    steps
}

impl Simulation {
    pub(super) fn change_lease(&mut self, lease_ms: u64) {
        let command = Command::SetSettings(SettingsChange {
            lease: Some(Duration::from_millis(lease_ms)),
            ..SettingsChange::default()
        });
        self.managers.command(command, &mut self.env);
    }

    pub(super) fn change_copies(&mut self, copies: u32) {
        for name in NAMESPACES {
            let change = NamespaceChange {
                copies: Some(copies),
                ..NamespaceChange::default()
            };
            self.change_namespace(name, change);
        }
    }

    /// Changes the settings of a namespace, unless the feature level is too low for that.
    pub(super) fn change_namespace(&mut self, name: &str, change: NamespaceChange) {
        let name = name.to_string();
        let command = Command::ChangeNamespace { name, change };
        if command.required_level() <= self.managers.tables().feature_level() {
            self.managers.command(command, &mut self.env);
        }
    }
}
