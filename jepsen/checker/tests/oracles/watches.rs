//! The search builds the log revision by revision. Each revision goes to any remaining change, or stays unused.

use crate::oracles::compare::{Unknown, assert_cases, compare};
use crate::oracles::histories::{Call, Recorder, int, items};
use understudy_checker::history::Value;
use understudy_checker::watches;

fn event(revision: i64, change: &Call) -> Value {
    Value::List(vec![
        Value::Int(revision),
        Value::Int(change.key.unwrap()),
        change.argument.clone(),
    ])
}

fn generate(recorder: &mut Recorder) {
    let (mut log, mut revision) = (Vec::new(), 0);
    for left in (0..2 + recorder.below(4)).rev() {
        revision += 1 + recorder.below(2);
        let key = Some(recorder.below(4) / 3);
        let (f, value, result) = match recorder.below(7) {
            0 => ("delete", Value::Nil, Value::Nil),
            1..4 => ("delete", Value::Nil, Value::Int(revision)),
            value => ("write", Value::Int(20 + value), Value::Int(revision)),
        };
        if recorder.call(f, key, value, result.clone()) && !result.is_nil() {
            log.push(event(revision, recorder.last()));
        }
        if left == 0 || recorder.below(2) == 0 {
            let (from, to) = (recorder.below(revision), revision - recorder.below(2));
            let events = log
                .iter()
                .filter(|event| int(&items(event)[0]) >= from)
                .cloned()
                .collect();
            recorder.call(
                "watch",
                None,
                Value::Nil,
                Value::List(vec![Value::Int(from), Value::Int(to), Value::List(events)]),
            );
        }
    }
}

fn is_legal(calls: &[Call]) -> bool {
    let (watches, changes): (Vec<_>, Vec<_>) = calls.iter().partition(|call| call.f == "watch");
    let changes: Vec<_> = changes
        .into_iter()
        .filter(|call| call.may_have_run() && !(call.is_ok() && call.result.is_nil()))
        .collect();
    let watches: Vec<_> = watches
        .into_iter()
        .filter(|call| call.is_ok())
        .map(|call| (call, items(&items(&call.result)[2])))
        .collect();
    extend(0, 0, &changes, &watches)
}

/// Each watch comes with the events that it has yet to deliver.
fn extend(revision: i64, now_ms: i64, changes: &[&Call], watches: &[(&Call, &[Value])]) -> bool {
    let acknowledged = changes
        .iter()
        .filter(|call| call.is_ok())
        .map(|call| &call.result);
    let delivered = watches
        .iter()
        .flat_map(|(_, events)| *events)
        .map(|event| &items(event)[0]);
    let Some(next_due) = acknowledged.chain(delivered).map(int).min() else {
        return true;
    };
    if next_due < revision {
        return false;
    }
    extend(revision + 1, now_ms, changes, watches)
        || (0..changes.len()).any(|index| {
            let (mut changes, mut watches) = (changes.to_vec(), watches.to_vec());
            let change = changes.remove(index);
            let now_ms = now_ms.max(change.begin_ms);
            if change.is_ok() && (int(&change.result) != revision || change.end_ms < now_ms) {
                return false;
            }
            for (watch, events) in &mut watches {
                let range = items(&watch.result);
                if revision >= int(&range[0]) && (revision <= int(&range[1]) || !events.is_empty())
                {
                    if events.first() != Some(&event(revision, change)) || watch.end_ms < now_ms {
                        return false;
                    }
                    *events = &events[1..];
                }
            }
            extend(revision + 1, now_ms, &changes, &watches)
        })
}

#[test]
fn each_revision_needs_a_request_of_its_own() {
    assert_cases(
        watches,
        &[
            (
                "ran-twice",
                "delete@1 -> info; watch -> [1 2 [[1 1 nil] [2 1 nil]]]",
            ),
            ("invented", "delete@1 -> nil; watch -> [1 1 [[1 1 nil]]]"),
            ("invented", "watch -> [1 1 [[1 1 7]]]; write@1 7 -> 1"),
            (
                "different",
                "delete@1 -> 1; delete@1 -> 1; watch -> [1 1 [[1 1 nil]]]",
            ),
            (
                "reordered",
                "write@1 7 -> 2; write@1 8 -> 1; watch -> [1 2 [[1 1 8] [2 1 7]]]",
            ),
            (
                "holds",
                "write@1 7 -> 1; write@1 7 -> 2; watch -> [1 2 [[1 1 7] [2 1 7]]]",
            ),
        ],
    );
}

#[test]
fn unchecked_input_does_not_pass() {
    assert_cases(
        watches,
        &[
            (
                "line 2",
                "write@1 7 -> nil; write@1 8 -> 2; watch -> [1 2 [[2 1 8]]]",
            ),
            (
                "line 6",
                "write@1 7 -> 1; write@1 8 -> 2; watch [1 2] -> [2 2 [[2 1 8]]]",
            ),
            ("line 4", "write@1 7 -> 1; watch -> [1 1 #{[1 1 7]}]"),
            ("line 3", "write@1 7 -> 1; watch@2 -> [1 1 [[1 1 7]]]"),
            ("line 1", "delete@1 7 -> 1"),
        ],
    );
}

#[test]
fn agrees_with_exhaustive_search() {
    compare(watches, generate, is_legal, Unknown::OnlyIfLegal);
}
