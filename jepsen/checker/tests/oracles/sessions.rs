//! The search tries every order of the writes to a key. No session may move backwards in that order.

use crate::oracles::compare::{Unknown, any_sequence, assert_cases, compare};
use crate::oracles::histories::{Call, Recorder, int, items, list};
use understudy_checker::history::Value;
use understudy_checker::sessions;

fn generate(recorder: &mut Recorder) {
    let versioned_of_two = recorder.below(3);
    for key in 0..1 + recorder.below(4) / 3 {
        let (mut log, mut positions, mut written) = (vec![0], [0; 2], 0);
        for _ in 0..5 + recorder.below(6) {
            let session = recorder.index(2);
            let versioned = recorder.below(2) < versioned_of_two;
            let result = |value, position: usize| match position {
                0 => Value::Nil,
                _ if versioned => list(&[value, position as i64]),
                _ => Value::Int(value),
            };
            let mut position = log.len();
            if recorder.below(5) > written {
                written += 1;
                if recorder.call(
                    "write",
                    Some(key),
                    Value::Int(written),
                    result(written, position),
                ) {
                    log.push(written);
                }
            } else {
                position = positions[session] + recorder.index(log.len() - positions[session]);
                recorder.call(
                    "read",
                    Some(key),
                    Value::Nil,
                    result(log[position], position),
                );
            }
            recorder.last().process = session as i64;
            if recorder.last().is_ok() {
                positions[session] = position;
            }
        }
    }
}

fn is_legal(calls: &[Call]) -> bool {
    (0..2).all(|key| {
        let calls: Vec<_> = calls.iter().filter(|call| call.key == Some(key)).collect();
        let writes: Vec<_> = calls
            .iter()
            .copied()
            .filter(|call| call.f == "write" && call.may_have_run())
            .collect();
        any_sequence(&writes, &|order| explains(order, &calls))
    })
}

fn explains(order: &[&Call], calls: &[&Call]) -> bool {
    // Each call that took effect, with the position of its value (`None` for nil) and its version.
    let mut placed = Vec::new();
    for call in calls {
        let (value, version) = match items(&call.result) {
            [value, version] if call.is_ok() => (value, Some(int(version))),
            _ => (&call.result, None),
        };
        let position = order.iter().position(|write| match call.f {
            "write" => write.begin_ms == call.begin_ms,
            _ => call.is_ok() && write.argument == *value && !call.precedes(write),
        });
        if position.is_some() || (call.is_ok() && call.f == "read" && value.is_nil()) {
            placed.push((call, position, version));
        } else if call.is_ok() {
            return false;
        }
    }
    placed.iter().all(|(one, from, low)| {
        placed.iter().all(|(other, to, high)| {
            let backwards = one.process == other.process && one.precedes(other) && to < from;
            !backwards && (low.is_none() || high.is_none() || low.cmp(high) == from.cmp(to))
        })
    })
}

#[test]
fn reads_return_only_writes_that_can_have_happened() {
    assert_cases(
        sessions,
        &[
            ("unexpected", "write@1 1 -> fail; read@1 -> 1"),
            ("unexpected", "read@1 -> 1; write@1 1 -> 1"),
            ("holds", "write@1 1 -> fail; write@1 1 -> 1; read@1 -> 1"),
            ("holds", "write@1 -> 1; write@1 -> 2; read@1 -> 2"),
            (
                "monotonic-writes",
                "write@1 1 -> [1 5]; write@1 2 -> info; &read@1 -> [2 4]",
            ),
        ],
    );
}

#[test]
fn unchecked_input_does_not_pass() {
    assert_cases(
        sessions,
        &[
            ("unknown", "write@1 1 -> 1; read@1 -> 99"),
            ("unknown", "write@1 1 -> 1; &read@1 -> nil"),
            ("line 2", "write@1 1 -> [2 5]"),
            ("line 2", "write@1 1 -> false"),
            ("line 2", "write@1 [1 4] -> [1 5]"),
            ("line 1", "write@1 -> nil"),
            ("line 1", "read@1 5 -> nil"),
            ("line 4", "write@1 1 -> [1 5]; write@1 2 -> [2 [0 1]]"),
        ],
    );
}

#[test]
fn agrees_with_exhaustive_search() {
    compare(sessions, generate, is_legal, Unknown::AlsoIfIllegal);
}
