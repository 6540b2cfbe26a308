//! The search tries every log: every order of every subset of the requested ids.

use crate::oracles::compare::{Unknown, any_sequence, assert_cases, compare};
use crate::oracles::histories::{Call, Recorder, items, list};
use understudy_checker::exactly_once;
use understudy_checker::history::Value;

fn generate(recorder: &mut Recorder) {
    let mut log = Vec::new();
    for _ in 0..2 + recorder.below(5) {
        let id = recorder.below(4);
        if recorder.below(4) == 0 {
            let len = recorder.index(log.len() + 1);
            recorder.call("read", Some(id % 2), Value::Nil, list(&log[..len]));
        } else if recorder.call("request", None, Value::Int(id), Value::Int(id))
            && !log.contains(&id)
        {
            log.push(id);
        }
    }
    for replica in 0..3 {
        let ids = match recorder.below(6) {
            0 => Value::set(items(&list(&log)).to_vec()),
            _ => list(&log),
        };
        recorder.final_read("read", Some(replica), ids);
        if !recorder.last().is_ok() {
            recorder
                .calls
                .retain(|call| call.key != Some(replica) || !call.is_ok());
        }
    }
}

fn is_legal(calls: &[Call]) -> bool {
    let requests = || {
        calls
            .iter()
            .filter(|call| call.f == "request" && call.may_have_run())
    };
    let acknowledged = || {
        requests()
            .filter(|call| call.is_ok())
            .map(|call| &call.argument)
    };
    let reads = || calls.iter().filter(|call| call.f == "read" && call.is_ok());
    let is_final = |read: &Call| {
        reads().all(|other| other.key != read.key || other.begin_ms <= read.begin_ms)
            && acknowledged()
                .all(|id| requests().any(|call| call.argument == *id && call.precedes(read)))
    };
    let mut ids: Vec<_> = requests().map(|call| &call.argument).collect();
    ids.sort();
    ids.dedup();
    any_sequence(&ids, &|log| {
        reads().all(|read| {
            let seen = items(&read.result);
            let was_sent =
                |id: &Value| requests().any(|call| call.argument == *id && !read.precedes(call));
            let mut replica: Vec<_> = log
                .iter()
                .copied()
                .filter(|id| seen.contains(id) && was_sent(id))
                .collect();
            let is_set = matches!(read.result, Value::Set(_));
            if is_set {
                replica.sort();
            }
            let is_complete = || {
                acknowledged().all(|id| seen.contains(id)) && (is_set || log.starts_with(&replica))
            };
            replica.iter().copied().eq(seen) && (!is_final(read) || is_complete())
        })
    })
}

#[test]
fn every_final_read_is_a_complete_prefix() {
    assert_cases(
        exactly_once,
        &[
            ("missing", "request 1 -> 1; read -> [1]; read -> nil"),
            ("missing", "request 1 -> 1; read :a -> []; read :b -> [1]"),
            (
                "missing",
                "request 1 -> info; request 2 -> 2; read@1 -> [1 2]; read@2 -> [2]",
            ),
            (
                "missing",
                "request 1 -> info; request 2 -> info; read@1 -> [1]; read@2 -> [2]",
            ),
            (
                "holds",
                "request 1 -> info; request 2 -> 2; read@1 -> [2 1]; read@2 -> [2]",
            ),
        ],
    );
}

#[test]
fn unchecked_input_does_not_pass() {
    assert_cases(
        exactly_once,
        &[
            ("unknown", "request 1 -> fail; read -> []"),
            ("unknown", "read@1 -> []; request 1 -> 1; read@2 -> [1]"),
            ("unknown", "request 1 -> 1; read@1 -> fail; read@2 -> [1]"),
            ("unknown", "request 1 -> 1; read -> []; request 2 -> 2"),
            ("line 2", "request 1 -> false; read -> [1]"),
            ("line 1", "request@1 1 -> 1; read@2 -> [1]"),
            ("line 4", "request 1 -> 1; read :a -> [:b [1]]"),
        ],
    );
}

#[test]
fn agrees_with_exhaustive_search() {
    compare(exactly_once, generate, is_legal, Unknown::OnlyIfLegal);
}
