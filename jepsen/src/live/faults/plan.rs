//! Derives the fault schedule from a seed: the kind, start and duration of each fault.

use super::{FaultKind, FaultSelection};
use crate::rng::{Purpose, SeededRng};
use std::time::Duration;

/// The fault-free time before the first fault, and often after the last one.
const CALM_MS: u64 = 1_000;
/// The usual interval between the starts of two faults.
const CYCLE_MS: u64 = 7_000;
/// The minimum interval between faults. A shorter one leaves no time for a lease to expire.
pub const CYCLE_MIN_MS: u64 = 2_500;
/// The minimum duration of a fault. Longer than a lease (1 s), so that a paused process resumes without one.
pub const LENGTH_MIN_MS: u64 = 1_600;
/// The share of faults that are extended to overlap the next one.
const OVERLAPPING_PERMILLE: u32 = 250;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlannedFault {
    /// Index into the list of fault selections.
    pub wanted: usize,
    pub kind: FaultKind,
    /// The start time, relative to the start of the workload.
    pub at: Duration,
    pub length: Duration,
    /// The seed for choosing the fault's targets.
    pub seed: u64,
}

/// Plans the faults so that every selection occurs once before any repeats. Returns no faults if `time` is too short
/// for all.
pub fn plan(selections: &[FaultSelection], time: Duration, seed: u64) -> Vec<PlannedFault> {
    let mut rng = SeededRng::new(seed, Purpose::Faults, 0);
    let available_ms = (time.as_millis() as u64).saturating_sub(2 * CALM_MS);
    let count_min = selections.len() as u64;
    if count_min == 0 || available_ms / count_min < CYCLE_MIN_MS {
        return Vec::new();
    }
    let count = count_min.max(available_ms / CYCLE_MS);
    let cycle_ms = available_ms / count;
    let mut names: Vec<usize> = Vec::new();
    let mut kinds: Vec<Vec<FaultKind>> = vec![Vec::new(); selections.len()];
    let mut planned = Vec::new();
    for number in 0..count {
        let name = draw(&mut names, || (0..selections.len()).collect(), &mut rng);
        let kind = draw(
            &mut kinds[name],
            || selections[name].kinds.clone(),
            &mut rng,
        );
        let mut length_ms = (cycle_ms * rng.between(45, 70) / 100).max(LENGTH_MIN_MS);
        if rng.permille(OVERLAPPING_PERMILLE) {
            length_ms = length_ms * 17 / 10;
        }
        let at_ms = CALM_MS + number * cycle_ms + rng.below(cycle_ms / 6 + 1);
        let end_ms = (at_ms + length_ms).min(CALM_MS + available_ms);
        planned.push(PlannedFault {
            wanted: name,
            kind,
            at: Duration::from_millis(at_ms),
            length: Duration::from_millis(end_ms - at_ms).min(kind.max_duration()),
            seed: rng.next_u64(),
        });
    }
    // Often let the last fault last until the end. Otherwise the cluster would always have recovered before the final
    // checks.
    if let Some(last) = planned.last_mut().filter(|_| rng.permille(600)) {
        last.length = time.saturating_sub(last.at).min(last.kind.max_duration());
    }
    planned
}

/// Removes a random element from the bag, refilling the bag first if it is empty.
pub(super) fn draw<T>(bag: &mut Vec<T>, fill: impl FnOnce() -> Vec<T>, rng: &mut SeededRng) -> T {
    if bag.is_empty() {
        *bag = fill();
    }
    bag.swap_remove(rng.index(bag.len()))
}

#[cfg(test)]
mod tests {
    use super::super::parse;
    use super::*;

    #[test]
    fn plan_is_deterministic_and_covers_every_selection() {
        let selections = parse("all").unwrap();
        let time = Duration::from_secs(60);
        let planned = plan(&selections, time, 5);
        assert_eq!(planned, plan(&selections, time, 5));
        assert_ne!(planned, plan(&selections, time, 6));
        for index in 0..selections.len() {
            assert!(planned.iter().any(|planned| planned.wanted == index));
        }
        let ends = planned.iter().map(|planned| planned.at + planned.length);
        assert!(ends.max().unwrap() <= time);
        assert!(plan(&selections, Duration::from_secs(20), 5).is_empty());
        // A family uses each of its faults before it repeats one.
        let selections = parse("kill").unwrap();
        let planned = plan(&selections, time, 1);
        let first: Vec<FaultKind> = planned.iter().take(5).map(|planned| planned.kind).collect();
        assert!(selections[0].kinds.iter().all(|kind| first.contains(kind)));
    }
}
