//! Drawing a plan: which faults, when, how long. Each seed draws its own weights, so that some runs have one kind of
//! fault only and others all of them at once.

use super::{Fault, FaultKind};
use crate::dice::{Dice, Purpose};
use serde::{Deserialize, Serialize};

/// What there is to break.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterSize {
    pub nodes: usize,
    pub managers: usize,
    pub shards: u32,
    /// Faults begin inside this time.
    pub phase_us: u64,
}

/// All faults of a run, by the time of their beginning.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct FaultPlan {
    pub faults: Vec<Fault>,
}

/// Which faults a plan has.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FaultMix {
    /// Any kinds, of any length.
    Usual,
    /// A few kinds, so many times, and at most so long.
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

    pub fn draw(dice: &mut Dice) -> FaultMix {
        let mut weights = [0; ALL_KINDS];
        for _ in 0..dice.between(1, 5) {
            weights[dice.index(ALL_KINDS)] += dice.between(1, 5) as u32;
        }
        FaultMix::Few {
            weights,
            count: *dice.pick(&[0, 4, 12, 30]),
            longest_us: *dice.pick(&[100_000, 700_000, 2_500_000, 9_000_000]),
        }
    }

    /// Whether it has people who give up stores.
    pub fn gives_up(&self) -> bool {
        match self {
            FaultMix::Usual => false,
            FaultMix::Few { weights, .. } => weights[GIVES_UP] > 0,
        }
    }
}

const KINDS: usize = 26;
/// With those that come only where there are few.
const ALL_KINDS: usize = KINDS + 4;
const GIVES_UP: usize = 29;
/// Fewer would not reach the interesting orders of events. Some of the planned cannot be done when their time comes, so
/// there are a few more.
const FAULTS_MIN: u64 = 5;
const FAULTS_PLANNED_MIN: usize = 8;
const FAULTS_MAX: u64 = 14;

/// In one seed of so many there is one fault only, so that what it must not do can be told from what others did.
const ALONE_EVERY: u64 = 64;

impl FaultPlan {
    pub fn draw(seed: u64, mix: &FaultMix, size: ClusterSize) -> FaultPlan {
        match mix {
            FaultMix::Usual => FaultPlan::usual(seed, size),
            FaultMix::Few {
                weights,
                count,
                longest_us,
            } => {
                let mut dice = Dice::new(seed, Purpose::Faults, 0);
                let mut one = |_| {
                    let fault = draw(&mut dice, size, weights);
                    let lasts_us = dice.between(1_000, *longest_us);
                    Fault { lasts_us, ..fault }
                };
                let mut faults: Vec<Fault> = (0..*count).map(&mut one).collect();
                faults.sort_by_key(|fault| fault.at_us);
                FaultPlan { faults }
            }
        }
    }

    fn usual(seed: u64, size: ClusterSize) -> FaultPlan {
        if let Some(plan) = FaultPlan::alone(seed, size) {
            return plan;
        }
        let mut dice = Dice::new(seed, Purpose::Faults, 0);
        let mut weights = [0; KINDS];
        for weight in &mut weights {
            *weight = if dice.permille(400) {
                0
            } else {
                dice.between(1, 10) as u32
            };
        }
        weights[0] += 1;
        let count = dice.between(FAULTS_MIN, FAULTS_MAX);
        let mut faults: Vec<Fault> = (0..count)
            .map(|_| draw(&mut dice, size, &weights))
            .collect();
        // From dice of their own: a plan with enough stays as it was.
        let mut more = Dice::new(seed, Purpose::MoreFaults, 0);
        while faults.len() < FAULTS_PLANNED_MIN {
            faults.push(draw(&mut more, size, &weights));
        }
        let mut dice = Dice::new(seed, Purpose::LeaseFaults, 0);
        if dice.permille(300) {
            faults.push(no_managers(&mut dice, size));
        }
        if dice.permille(200) {
            let shard = dice.below(u64::from(size.shards)) as u32;
            faults.push(Fault {
                at_us: dice.below(size.phase_us),
                lasts_us: dice.between(3_000_000, 9_000_000),
                what: FaultKind::NeitherLease { shard },
            });
        }
        faults.extend(pause_of_a_successor(seed, size));
        let mut dice = Dice::new(seed, Purpose::StoreFaults, 0);
        if dice.permille(300) {
            faults.push(Fault {
                at_us: dice.below(size.phase_us),
                lasts_us: dice.between(500_000, 6_000_000),
                what: FaultKind::StoreFails {
                    node: dice.index(size.nodes),
                },
            });
        }
        let mut dice = Dice::new(seed, Purpose::StoreFaults, 1);
        if dice.permille(250) {
            for _ in 0..dice.between(1, 3) {
                faults.push(copy_breaks(&mut dice, size));
            }
        }
        let mut dice = Dice::new(seed, Purpose::ForcedFaults, 0);
        if dice.permille(250) {
            faults.push(left_alone(&mut dice, size));
        }
        if dice.permille(100) {
            faults.push(forced_beside(&mut dice, size));
        }
        faults.sort_by_key(|fault| fault.at_us);
        FaultPlan { faults }
    }

    fn alone(seed: u64, size: ClusterSize) -> Option<FaultPlan> {
        let mut dice = Dice::new(seed, Purpose::LeaseFaults, 1);
        let fault = match seed % ALONE_EVERY {
            57 => Fault {
                at_us: dice.between(500_000, 2_000_000),
                ..no_managers(&mut dice, size)
            },
            58 => Fault {
                at_us: dice.below(500_000),
                lasts_us: size.phase_us,
                what: FaultKind::NeitherLease {
                    shard: dice.below(u64::from(size.shards)) as u32,
                },
            },
            59 | 60 => Fault {
                at_us: dice.below(500_000),
                ..left_alone(&mut dice, size)
            },
            61 => Fault {
                at_us: dice.below(500_000),
                ..forced_beside(&mut dice, size)
            },
            62 => copy_breaks(&mut dice, size),
            _ => return None,
        };
        let faults = vec![fault];
        Some(FaultPlan { faults })
    }
}

fn copy_breaks(dice: &mut Dice, size: ClusterSize) -> Fault {
    Fault {
        at_us: dice.below(size.phase_us),
        lasts_us: 0,
        what: FaultKind::CopyBreaks {
            shard: dice.below(u64::from(size.shards)) as u32,
            primary: dice.permille(500),
            times: dice.between(1, 3) as u32,
        },
    }
}

fn no_managers(dice: &mut Dice, size: ClusterSize) -> Fault {
    Fault {
        at_us: dice.below(size.phase_us),
        lasts_us: dice.between(1_500_000, 6_000_000),
        what: FaultKind::NoManagers {
            paused: dice.permille(500),
        },
    }
}

/// From dice of its own, like the agents. It takes a process that died and came back, so it comes late.
fn pause_of_a_successor(seed: u64, size: ClusterSize) -> Option<Fault> {
    let mut dice = Dice::new(seed, Purpose::Agents, 2);
    dice.permille(400).then(|| Fault {
        at_us: dice.between(size.phase_us / 3, size.phase_us),
        lasts_us: dice.between(20_000, 1_500_000),
        what: FaultKind::PauseSuccessor,
    })
}

/// The first half ends after that time; the second begins then.
fn left_alone(dice: &mut Dice, size: ClusterSize) -> Fault {
    Fault {
        at_us: dice.below(size.phase_us / 2),
        lasts_us: dice.between(300_000, 2_500_000),
        what: FaultKind::LeftAlone {
            shard: dice.below(u64::from(size.shards)) as u32,
            away_us: dice.between(3_500_000, 7_000_000),
            lose: dice.permille(300),
        },
    }
}

fn forced_beside(dice: &mut Dice, size: ClusterSize) -> Fault {
    Fault {
        at_us: dice.below(size.phase_us),
        lasts_us: dice.between(3_000_000, 9_000_000),
        what: FaultKind::ForcedBeside {
            shard: dice.below(u64::from(size.shards)) as u32,
        },
    }
}

fn draw(dice: &mut Dice, size: ClusterSize, weights: &[u32]) -> Fault {
    // Half of them short, so that several come together; the others longer than a lease.
    let lasts_us = match dice.below(4) {
        0 => dice.between(20_000, 300_000),
        1 => dice.between(300_000, 1_200_000),
        2 => dice.between(1_200_000, 4_000_000),
        _ => dice.between(1_500_000, 9_000_000),
    };
    let at_us = dice.below(size.phase_us);
    let what = draw_kind(dice, size, weights);
    Fault {
        at_us,
        lasts_us,
        what,
    }
}

fn draw_kind(dice: &mut Dice, size: ClusterSize, weights: &[u32]) -> FaultKind {
    let node = dice.index(size.nodes);
    let other = (node + 1 + dice.index(size.nodes - 1)) % size.nodes;
    let manager = dice.index(size.managers);
    let shard = dice.below(u64::from(size.shards)) as u32;
    let seen = dice.permille(400);
    let mut some: Vec<usize> = (0..size.nodes).filter(|_| dice.permille(500)).collect();
    if some.is_empty() {
        some.push(node);
    }
    match dice.weighted(weights) {
        0 => FaultKind::CrashNode { node, seen },
        1 => FaultKind::CrashPrimary { shard, seen },
        2 => FaultKind::CrashNodes { nodes: some },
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
            // All of them on one side would be no fault.
            some.truncate(size.nodes - 1);
            FaultKind::Halves { first: some }
        }
        13 => FaultKind::OneWay {
            from: node,
            to: other,
        },
        14 => FaultKind::PrimaryAlone { shard },
        15 => FaultKind::NodesFromManagers { nodes: some },
        16 => FaultKind::ManagersApart,
        17 => FaultKind::Noise {
            loss_permille: dice.between(0, 300) as u32,
            repeat_permille: dice.between(0, 300) as u32,
            delay_max_us: dice.between(1_000, 900_000),
        },
        18 => FaultKind::DiskFails { node },
        19 => FaultKind::DiskHangs { node },
        20 => FaultKind::LeaderWithPrimary {
            shard,
            returns: seen,
        },
        21 => FaultKind::Flaky {
            nodes: some,
            loss_permille: dice.between(300, 950) as u32,
        },
        22 => FaultKind::Drain { node },
        23 => FaultKind::LoseStore { node },
        24 => FaultKind::Flicker {
            shard,
            loss_permille: dice.between(400, 750) as u32,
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
            let alone = matches!(seed % ALONE_EVERY, 57..=62);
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
