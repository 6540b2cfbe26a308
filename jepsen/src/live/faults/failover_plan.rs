//! The fault schedule for a system that states its failover time.
//!
//! Faults last from half to twice that time. The first fault of each selection has the full length and prefers the
//! primary, so that no seed passes a system without a failover. The first power loss hits all servers instead, because a
//! replica would otherwise hide a missing sync. Faults never overlap, because a second fault could prevent the failover.

use super::plan::{PlannedFault, draw};
use super::{FaultKind, FaultSelection, Target, cuts_power};
use crate::rng::{Purpose, SeededRng};
use std::time::Duration;

/// The fault-free time before the first fault.
const CALM: Duration = Duration::from_secs(2);
/// The minimum length of a fault, with a margin above the length below which it does not count.
const SHORTEST: Duration = Duration::from_secs(2);
/// The minimum time for clients to reconnect and write, after a failover and after a fault.
const RECONNECT: Duration = Duration::from_secs(3);

/// The shortest run in which each selection gets one fault of full length.
pub fn time_needed(selections: &[FaultSelection], failover: Duration) -> Duration {
    let cycle = full_length(failover).saturating_add(gap(failover));
    CALM.saturating_add(cycle.saturating_mul(selections.len() as u32))
}

/// Plans as many faults as fit. Below [`time_needed`], some selections get none.
pub fn plan_for_failover(
    selections: &[FaultSelection],
    time: Duration,
    seed: u64,
    failover: Duration,
) -> Vec<PlannedFault> {
    let mut planned = Vec::new();
    if selections.is_empty() {
        return planned;
    }
    let mut rng = SeededRng::new(seed, Purpose::Faults, 0);
    let mut names = Vec::new();
    let mut kinds: Vec<Vec<FaultKind>> = selections
        .iter()
        .map(|selection| selection.kinds.clone())
        .collect();
    let mut at = CALM;
    loop {
        let is_first = planned.len() < selections.len();
        let longest = full_length(failover).min(time.saturating_sub(at + gap(failover)));
        let shortest = match is_first {
            true => full_length(failover),
            false => SHORTEST.max(failover / 2),
        };
        if longest < shortest {
            return planned;
        }
        let wanted = draw(&mut names, || (0..selections.len()).collect(), &mut rng);
        let unused = &mut kinds[wanted];
        let is_preferred = |kind: &FaultKind| match cuts_power(&selections[wanted].name) {
            true => *kind == FaultKind::Kill(Target::All),
            false => kind.targets_primary(),
        };
        let kind = match unused.iter().position(is_preferred) {
            Some(index) if is_first => unused.swap_remove(index),
            _ => draw(unused, || selections[wanted].kinds.clone(), &mut rng),
        };
        let length = shortest + (longest - shortest) * rng.below(1_001) as u32 / 1_000;
        planned.push(PlannedFault {
            wanted,
            kind,
            at,
            length,
            seed: rng.next_u64(),
        });
        at += length + gap(failover);
    }
}

fn full_length(failover: Duration) -> Duration {
    failover.saturating_add(failover.max(RECONNECT))
}

/// The fault-free time after each fault.
pub(super) fn gap(failover: Duration) -> Duration {
    RECONNECT.max(failover / 2)
}

#[cfg(test)]
mod tests {
    use super::super::parse;
    use super::*;

    #[test]
    fn every_seed_begins_each_family_with_a_full_fault_of_the_primary() {
        let selections = parse("kill,pause,partition").unwrap();
        for failover in [1, 3_000, 30_001, 600_000].map(Duration::from_millis) {
            let time = time_needed(&selections, failover);
            for seed in 0..50 {
                let planned = plan_for_failover(&selections, time, seed, failover);
                for wanted in 0..selections.len() {
                    let first = planned.iter().find(|fault| fault.wanted == wanted).unwrap();
                    assert!(first.kind.targets_primary() && first.length >= failover * 2);
                }
            }
            assert_eq!(
                plan_for_failover(&selections, time - CALM, 0, failover).len(),
                2
            );
        }
    }

    #[test]
    fn the_first_power_loss_hits_all_servers() {
        let (selections, failover) = (parse("power").unwrap(), Duration::from_secs(1));
        for seed in 0..20 {
            let planned = plan_for_failover(&selections, Duration::from_secs(30), seed, failover);
            assert_eq!(planned[0].kind, FaultKind::Kill(Target::All));
        }
    }

    #[test]
    fn later_faults_vary_in_kind_and_length_and_never_overlap() {
        let selections = parse("kill").unwrap();
        let (failover, time) = (Duration::from_secs(30), Duration::from_secs(3_600));
        let planned = plan_for_failover(&selections, time, 1, failover);
        for kind in &selections[0].kinds {
            assert!(planned[..5].iter().any(|fault| fault.kind == *kind));
        }
        assert!(planned.iter().any(|fault| fault.length < failover));
        let mut end = Duration::ZERO;
        for fault in planned {
            assert!(fault.at > end && (failover / 2..=failover * 2).contains(&fault.length));
            end = fault.at + fault.length;
        }
        assert!(end < time);
    }
}
