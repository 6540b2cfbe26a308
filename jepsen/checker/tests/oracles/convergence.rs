//! The search tries every common content, and for each replica every read from which on it has that content.

use crate::oracles::compare::{Unknown, assert_cases, compare};
use crate::oracles::histories::{Call, Recorder, list};
use understudy_checker::convergence;
use understudy_checker::history::Value;

fn generate(recorder: &mut Recorder) {
    let content = [recorder.below(3), recorder.below(3)];
    let keyed = recorder.below(2) == 0;
    for replica in 0..3 {
        if recorder.below(3) == 0 {
            recorder.final_read("final-read", Some(replica), list(&content[..1]));
        }
        recorder.final_read("final-read", Some(replica), list(&content));
        if !recorder.last().is_ok() {
            recorder
                .calls
                .retain(|call| call.key != Some(replica) || !call.is_ok());
        }
    }
    for call in recorder.calls.iter_mut().filter(|_| !keyed) {
        call.argument = Value::text(&call.key.take().unwrap().to_string());
    }
}

fn is_legal(calls: &[Call]) -> bool {
    let reads = || calls.iter().filter(|call| call.is_ok());
    calls.iter().map(|call| &call.result).any(|content| {
        reads().all(|replica| {
            let own: Vec<_> = reads()
                .filter(|read| read.key == replica.key && read.argument == replica.argument)
                .collect();
            (0..own.len()).any(|settled| own[settled..].iter().all(|read| read.result == *content))
        })
    })
}

#[test]
fn content_that_starts_with_a_replica_name_is_not_a_pair() {
    assert_cases(
        convergence,
        &[
            ("holds", "final-read 1 -> [1 2]; final-read 2 -> [1 2]"),
            ("diverged", "final-read 1 -> [1 2]; final-read 2 -> 2"),
        ],
    );
}

#[test]
fn unchecked_input_does_not_pass() {
    assert_cases(
        convergence,
        &[
            ("unknown", "final-read@1 -> nil; final-read@2 -> nil"),
            (
                "unknown",
                "add 1 -> 1; final-read@1 -> []; final-read@2 -> []",
            ),
            (
                "line 5",
                "final-read@1 -> 7; final-read@2 -> 7; final_read@3 -> 8",
            ),
            (
                "line 3",
                "final-read@1 -> 7; write 8 -> 8; final-read@2 -> 8",
            ),
            (
                "line 2",
                "final-read [1 nil] -> [3 7]; final-read [2 nil] -> [3 7]",
            ),
            ("line 1", "final-read@1 :table -> 7; final-read@2 -> 7"),
        ],
    );
}

#[test]
fn agrees_with_exhaustive_search() {
    compare(convergence, generate, is_legal, Unknown::OnlyIfLegal);
}
