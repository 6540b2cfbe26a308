//! Draws a fault plan: the kinds, start times and durations of the faults. Each seed draws its own weights (swarm
//! testing), so some runs have only one kind of fault and others have all kinds.

use super::{Fault, FaultKind};
use crate::rng::{Purpose, SeededRng};
use serde::{Deserialize, Serialize};

/// The size of the cluster that a plan targets.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterSize {
    pub nodes: usize,
    pub managers: usize,
    pub shards: u32,
    /// Faults begin within this time.
    pub phase_us: u64,
}

/// All faults of a run, ordered by start time.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct FaultPlan {
    pub faults: Vec<Fault>,
}

/// The kinds and number of faults in a plan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FaultMix {
    /// Faults of any kind and duration.
    Usual,
    /// `count` faults of a few kinds, each lasting at most `longest_us`.
    Few {
        weights: [u32; ALL_KINDS],
        count: u64,
        longest_us: u64,
    },
}

impl FaultMix {
    pub const NONE: FaultMix = FaultMix::Few {
        weights: [0; ALL_KINDS],
        count: 0,
        longest_us: 0,
    };

    pub fn draw(rng: &mut SeededRng) -> FaultMix {
        let mut weights = [0; ALL_KINDS];
        for _ in 0..rng.between(1, 5) {
            weights[rng.index(ALL_KINDS)] += rng.between(1, 5) as u32;
        }
        FaultMix::Few {
            weights,
            count: *rng.pick(&[0, 4, 12, 30]),
            longest_us: *rng.pick(&[100_000, 700_000, 2_500_000, 9_000_000]),
        }
    }

    /// Returns whether the mix includes an operator who declares stores lost.
    pub fn declares_stores_lost(&self) -> bool {
        match self {
            FaultMix::Usual => false,
            FaultMix::Few { weights, .. } => weights[GIVES_UP] > 0,
        }
    }
}

const KINDS: usize = 26;
/// Includes the kinds that occur only in `FaultMix::Few`.
const ALL_KINDS: usize = KINDS + 4;
/// The index of `FaultKind::GivesUp` among the weights.
const GIVES_UP: usize = 29;
/// Fewer faults would not reach the interesting interleavings. Some planned faults are impossible when they are due, so
/// a few more are planned.
const FAULTS_MIN: u64 = 5;
const FAULTS_PLANNED_MIN: usize = 8;
const FAULTS_MAX: u64 = 14;

/// A few seeds in each period of this length have a single fault, so that its effects can be checked in isolation.
const SINGLE_FAULT_PERIOD: u64 = 64;

impl FaultPlan {
    pub fn draw(seed: u64, mix: &FaultMix, size: ClusterSize) -> FaultPlan {
        match mix {
            FaultMix::Usual => FaultPlan::usual(seed, size),
            FaultMix::Few {
                weights,
                count,
                longest_us,
            } => {
                let mut rng = SeededRng::new(seed, Purpose::Faults, 0);
                let mut draw_one = |_| {
                    let fault = draw(&mut rng, size, weights);
                    let lasts_us = rng.between(1_000, *longest_us);
                    Fault { lasts_us, ..fault }
                };
                let mut faults: Vec<Fault> = (0..*count).map(&mut draw_one).collect();
                faults.sort_by_key(|fault| fault.at_us);
                FaultPlan { faults }
            }
        }
    }

    fn usual(seed: u64, size: ClusterSize) -> FaultPlan {
        if let Some(plan) = FaultPlan::single_fault(seed, size) {
            return plan;
        }
        let mut rng = SeededRng::new(seed, Purpose::Faults, 0);
        let mut weights = [0; KINDS];
        for weight in &mut weights {
            *weight = if rng.permille(400) {
                0
            } else {
                rng.between(1, 10) as u32
            };
        }
        weights[0] += 1;
        let count = rng.between(FAULTS_MIN, FAULTS_MAX);
        let mut faults: Vec<Fault> = (0..count).map(|_| draw(&mut rng, size, &weights)).collect();
        // A separate stream leaves plans that already have enough faults unchanged.
        let mut extra_rng = SeededRng::new(seed, Purpose::MoreFaults, 0);
        while faults.len() < FAULTS_PLANNED_MIN {
            faults.push(draw(&mut extra_rng, size, &weights));
        }
        let mut rng = SeededRng::new(seed, Purpose::LeaseFaults, 0);
        if rng.permille(300) {
            faults.push(no_managers(&mut rng, size));
        }
        if rng.permille(200) {
            let shard = rng.below(u64::from(size.shards)) as u32;
            faults.push(Fault {
                at_us: rng.below(size.phase_us),
                lasts_us: rng.between(3_000_000, 9_000_000),
                what: FaultKind::NeitherLease { shard },
            });
        }
        faults.extend(pause_of_a_successor(seed, size));
        let mut rng = SeededRng::new(seed, Purpose::StoreFaults, 0);
        if rng.permille(300) {
            faults.push(Fault {
                at_us: rng.below(size.phase_us),
                lasts_us: rng.between(500_000, 6_000_000),
                what: FaultKind::StoreFails {
                    node: rng.index(size.nodes),
                },
            });
        }
        let mut rng = SeededRng::new(seed, Purpose::StoreFaults, 1);
        if rng.permille(250) {
            for _ in 0..rng.between(1, 3) {
                faults.push(replica_breaks(&mut rng, size));
            }
        }
        let mut rng = SeededRng::new(seed, Purpose::ForcedFaults, 0);
        if rng.permille(250) {
            faults.push(left_alone(&mut rng, size));
        }
        if rng.permille(100) {
            faults.push(forced_beside(&mut rng, size));
        }
        faults.sort_by_key(|fault| fault.at_us);
        FaultPlan { faults }
    }

    fn single_fault(seed: u64, size: ClusterSize) -> Option<FaultPlan> {
        let mut rng = SeededRng::new(seed, Purpose::LeaseFaults, 1);
        let fault = match seed % SINGLE_FAULT_PERIOD {
            57 => Fault {
                at_us: rng.between(500_000, 2_000_000),
                ..no_managers(&mut rng, size)
            },
            58 => Fault {
                at_us: rng.below(500_000),
                lasts_us: size.phase_us,
                what: FaultKind::NeitherLease {
                    shard: rng.below(u64::from(size.shards)) as u32,
                },
            },
            59 | 60 => Fault {
                at_us: rng.below(500_000),
                ..left_alone(&mut rng, size)
            },
            61 => Fault {
                at_us: rng.below(500_000),
                ..forced_beside(&mut rng, size)
            },
            62 => replica_breaks(&mut rng, size),
            _ => return None,
        };
        let faults = vec![fault];
        Some(FaultPlan { faults })
    }
}

fn replica_breaks(rng: &mut SeededRng, size: ClusterSize) -> Fault {
    Fault {
        at_us: rng.below(size.phase_us),
        lasts_us: 0,
        what: FaultKind::CopyBreaks {
            shard: rng.below(u64::from(size.shards)) as u32,
            primary: rng.permille(500),
            times: rng.between(1, 3) as u32,
        },
    }
}

fn no_managers(rng: &mut SeededRng, size: ClusterSize) -> Fault {
    Fault {
        at_us: rng.below(size.phase_us),
        lasts_us: rng.between(1_500_000, 6_000_000),
        what: FaultKind::NoManagers {
            paused: rng.permille(500),
        },
    }
}

/// Draws a `PauseSuccessor` fault from a separate random stream. The fault needs a process that has crashed and
/// restarted, so it starts late.
fn pause_of_a_successor(seed: u64, size: ClusterSize) -> Option<Fault> {
    let mut rng = SeededRng::new(seed, Purpose::Agents, 2);
    rng.permille(400).then(|| Fault {
        at_us: rng.between(size.phase_us / 3, size.phase_us),
        lasts_us: rng.between(20_000, 1_500_000),
        what: FaultKind::PauseSuccessor,
    })
}

/// Draws a `LeftAlone` fault. `lasts_us` covers only its first half, the partition. The second half, the crash of the
/// other replicas, begins when the first ends.
fn left_alone(rng: &mut SeededRng, size: ClusterSize) -> Fault {
    Fault {
        at_us: rng.below(size.phase_us / 2),
        lasts_us: rng.between(300_000, 2_500_000),
        what: FaultKind::LeftAlone {
            shard: rng.below(u64::from(size.shards)) as u32,
            away_us: rng.between(3_500_000, 7_000_000),
            lose: rng.permille(300),
        },
    }
}

fn forced_beside(rng: &mut SeededRng, size: ClusterSize) -> Fault {
    Fault {
        at_us: rng.below(size.phase_us),
        lasts_us: rng.between(3_000_000, 9_000_000),
        what: FaultKind::ForcedBeside {
            shard: rng.below(u64::from(size.shards)) as u32,
        },
    }
}

fn draw(rng: &mut SeededRng, size: ClusterSize, weights: &[u32]) -> Fault {
    // Half of the faults are short, so that several coincide. The others last longer than a lease.
    let lasts_us = match rng.below(4) {
        0 => rng.between(20_000, 300_000),
        1 => rng.between(300_000, 1_200_000),
        2 => rng.between(1_200_000, 4_000_000),
        _ => rng.between(1_500_000, 9_000_000),
    };
    let at_us = rng.below(size.phase_us);
    let what = draw_kind(rng, size, weights);
    Fault {
        at_us,
        lasts_us,
        what,
    }
}

fn draw_kind(rng: &mut SeededRng, size: ClusterSize, weights: &[u32]) -> FaultKind {
    let node = rng.index(size.nodes);
    let other = (node + 1 + rng.index(size.nodes - 1)) % size.nodes;
    let manager = rng.index(size.managers);
    let shard = rng.below(u64::from(size.shards)) as u32;
    let seen = rng.permille(400);
    let mut subset: Vec<usize> = (0..size.nodes).filter(|_| rng.permille(500)).collect();
    if subset.is_empty() {
        subset.push(node);
    }
    match rng.weighted(weights) {
        0 => FaultKind::CrashNode { node, seen },
        1 => FaultKind::CrashPrimary { shard, seen },
        2 => FaultKind::CrashNodes { nodes: subset },
        3 => FaultKind::CrashManager { manager },
        4 => FaultKind::CrashLeader,
        5 => FaultKind::TransferLeadership,
        6 => FaultKind::PauseNode { node },
        7 => FaultKind::PausePrimary { shard },
        8 => FaultKind::PauseLeader,
        9 => FaultKind::IsolateNode { node },
        10 => FaultKind::IsolateManager { manager },
        11 => FaultKind::IsolateLeader,
        12 => {
            // With all nodes on one side there would be no partition.
            subset.truncate(size.nodes - 1);
            FaultKind::Halves { first: subset }
        }
        13 => FaultKind::OneWay {
            from: node,
            to: other,
        },
        14 => FaultKind::PrimaryAlone { shard },
        15 => FaultKind::NodesFromManagers { nodes: subset },
        16 => FaultKind::ManagersApart,
        17 => FaultKind::Noise {
            loss_permille: rng.between(0, 300) as u32,
            repeat_permille: rng.between(0, 300) as u32,
            delay_max_us: rng.between(1_000, 900_000),
        },
        18 => FaultKind::DiskFails { node },
        19 => FaultKind::DiskHangs { node },
        20 => FaultKind::LeaderWithPrimary {
            shard,
            returns: seen,
        },
        21 => FaultKind::Flaky {
            nodes: subset,
            loss_permille: rng.between(300, 950) as u32,
        },
        22 => FaultKind::Drain { node },
        23 => FaultKind::LoseStore { node },
        24 => FaultKind::Flicker {
            shard,
            loss_permille: rng.between(400, 750) as u32,
        },
        26 => FaultKind::PowerCut,
        27 => FaultKind::OldMachine { node },
        28 => FaultKind::DiskFull { node },
        GIVES_UP => FaultKind::GivesUp {
            node,
            other: seen.then_some(other),
        },
        _ => FaultKind::Transfer { shard },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_replays_and_has_enough_faults() {
        let size = ClusterSize {
            nodes: 3,
            managers: 3,
            shards: 8,
            phase_us: 10_000_000,
        };
        for seed in 0..200 {
            let plan = FaultPlan::usual(seed, size);
            assert_eq!(plan, FaultPlan::usual(seed, size));
            let alone = matches!(seed % SINGLE_FAULT_PERIOD, 57..=62);
            assert!(plan.faults.len() >= FAULTS_PLANNED_MIN || alone);
            assert!(plan.faults.is_sorted_by_key(|fault| fault.at_us));
            let empty = |fault: &Fault| match &fault.what {
                FaultKind::CrashNodes { nodes }
                | FaultKind::NodesFromManagers { nodes }
                | FaultKind::Flaky { nodes, .. } => nodes.is_empty(),
                FaultKind::Halves { first } => first.is_empty() || first.len() == size.nodes,
                _ => false,
            };
            assert!(!plan.faults.iter().any(empty));
        }
    }
}
