//! Splits a part (a set of operations that is checked independently, such as those of one key) into segments that are
//! searched one by one. A split point is a point where only one state is possible, whatever came before: a call
//! overlapped no other call and determines the state by itself, and no call with an unknown outcome can still matter.

use super::budget::Budget;
use super::search::{Search, SearchResult, seen_until, states_left};
use crate::history::NEVER;
use crate::model::{Call, Model, State};

/// Searches the segments in order. Returns the result and the number of configurations visited.
pub fn search<M: Model>(model: &mut M, calls: &[Call], budget: &mut Budget) -> (SearchResult, u64) {
    let mut visited = 0;
    let mut start = model.start();
    let mut from = 0;
    let cuts = split_points(model, calls);
    let last = (calls.len(), start);
    for (until, state) in cuts.into_iter().chain([last]) {
        let mut search = Search::new(model, &calls[from..until], start);
        let result = search.run(budget);
        visited += search.visited;
        budget.give_back(search.bytes());
        if result != SearchResult::Order {
            return (result, visited);
        }
        (from, start) = (until, state);
    }
    (SearchResult::Order, visited)
}

/// Returns the split points: the number of calls before each, and the state there.
fn split_points<M: Model>(model: &mut M, calls: &[Call]) -> Vec<(usize, State)> {
    let seen = seen_until(model, calls);
    let mut cuts = Vec::new();
    // `ended` is the latest completion so far. The unknown calls so far can matter until `live`.
    let (mut ended, mut live) = (0, 0);
    for (index, call) in calls.iter().enumerate() {
        let alone = index == 0 || ended < call.invoked;
        if call.ended == NEVER {
            let matters = match model.plain_values() {
                true => states_left(model, call.class)
                    .filter_map(|left| seen.get(&left))
                    .max()
                    .copied(),
                false => Some(NEVER),
            };
            live = live.max(matters.unwrap_or(0));
            continue;
        }
        ended = ended.max(call.ended);
        let next = calls.get(index + 1).map_or(0, |next| next.invoked);
        if alone
            && call.ended < next
            && live <= call.ended
            && let Some(state) = model.left_for_certain(call.class)
        {
            cuts.push((index + 1, state));
        }
    }
    cuts
}
