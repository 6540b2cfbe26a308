//! Orders events that have the same time.
//!
//! Operations of different processes overlap at an equal time, but each process still runs its own in sequence. One
//! order of events can express that for only one process per time: placing the returns of two processes before their
//! next calls would also order an operation of one before an operation of the other. Such processes take turns in
//! successive rounds. No round invents a constraint, so a violation in any round is real.

use super::operation::Operations;
use super::order::{self, Point, Stamps};
use rustc_hash::{FxHashMap, FxHashSet};

/// Sorts the points by time. `position` gives an event's position in its file. Returns the number of rounds after which
/// every process has had its turn at every time.
pub(super) fn sort(
    points: &mut [Point],
    operations: &Operations,
    times: &Stamps,
    position: &dyn Fn(usize) -> usize,
    round: usize,
) -> usize {
    let process = |point: &Point| operations.all[point.operation].process;
    let recorded_at = |point: &Point| {
        let operation = &operations.all[point.operation];
        (operation.line, position(operation.invoked as usize))
    };

    // Lines order operations with identical times only if all lines of their process are in the order of time.
    points.sort_by_cached_key(|point| (recorded_at(point), point.is_completion));
    let mut latest = FxHashMap::default();
    let mut shuffled = FxHashSet::default();
    for point in points.iter() {
        let time = times[point.event];
        if latest.insert(process(point), time).flatten() > time {
            shuffled.insert(process(point));
        }
    }

    points.sort_by_key(|point| times[point.event]);
    let mut rounds = 0;
    let ties = points.chunk_by_mut(|a, b| times[a.event] == times[b.event]);
    for tie in ties.filter(|tie| tie.len() > 1) {
        tie.sort_by_key(|point| {
            let operation = &operations.all[point.operation];
            let by_span = shuffled.contains(&operation.process).then(|| {
                let call = times[operation.invoked as usize];
                let span = order::span(operation, times).or(call.zip(call));
                (span, point.is_completion)
            });
            (operation.process, by_span)
        });
        let calling_after_return: Vec<i64> = tie
            .chunk_by(|a, b| process(a) == process(b))
            .filter(|own| !own.is_sorted_by_key(|point| point.is_completion))
            .map(|own| process(&own[0]))
            .collect();
        let count = calling_after_return.len();
        rounds = rounds.max(count);
        let chosen = round.checked_rem(count).map(|at| calling_after_return[at]);
        tie.sort_by_key(|point| match point.is_completion {
            _ if Some(process(point)) == chosen => 1,
            false => 0,
            true => 2,
        });
    }
    rounds
}

#[cfg(test)]
mod tests {
    use crate::history::{History, Operation};
    use rand_chacha::ChaCha8Rng;
    use rand_chacha::rand_core::{Rng, SeedableRng};
    use std::collections::BTreeSet;
    use std::io::Cursor;

    #[test]
    fn the_rounds_together_give_exactly_the_order_of_times_and_processes() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        for _ in 0..500 {
            let (mut clocks, mut spans, mut text) = ([0; 3], Vec::new(), String::new());
            for id in 0..10 {
                let process = rng.next_u32() as usize % clocks.len();
                let call = clocks[process] + rng.next_u32() % 2;
                let end = call + rng.next_u32() % 2;
                clocks[process] = end;
                spans.push((id, process, call, end));
                text += &format!(
                    "{{:process {process} :f :write :value {id} :call {call} :return {end}}}"
                );
            }
            let mut expected = BTreeSet::new();
            for &(first, process, _, end) in &spans {
                for &(second, other, call, _) in &spans {
                    if end < call || (process == other && first < second) {
                        expected.insert((first, second));
                    }
                }
            }

            let input = Cursor::new(text.clone());
            let mut history = History::read_from(input, &Default::default()).unwrap();
            let id = |operation: &Operation| operation.asked.as_int().unwrap();
            let mut actual = BTreeSet::new();
            for round in 0..history.rounds().max(1) {
                history.select_round(round);
                let all = &history.operations.all;
                for first in all {
                    let later = all.iter().filter(|second| first.ended < second.invoked);
                    actual.extend(later.map(|second| (id(first), id(second))));
                }
            }
            assert_eq!(actual, expected, "{text}");
        }
    }
}
