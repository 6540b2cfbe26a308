//! The search draws ids from a pool without replacement. A call with an unknown outcome may draw any id, or none.

use crate::oracles::compare::{Unknown, assert_cases, compare};
use crate::oracles::histories::{Call, Recorder};
use understudy_checker::history::Value;
use understudy_checker::unique_ids;

fn generate(recorder: &mut Recorder) {
    let mut next = 0;
    for _ in 0..2 + recorder.below(4) {
        next += i64::from(recorder.call("generate", None, Value::Nil, Value::Int(next)));
    }
}

fn is_legal(calls: &[Call]) -> bool {
    draw(calls, 0)
}

/// `taken` has a bit for each id. Three mutations raise an id to at most 10.
fn draw(calls: &[Call], taken: u16) -> bool {
    let Some((call, rest)) = calls.split_first() else {
        return true;
    };
    let mut ids = (0..=10)
        .filter(|id| taken & (1 << id) == 0 && (!call.is_ok() || call.result == Value::Int(*id)));
    (!call.is_ok() && draw(rest, taken))
        || (call.may_have_run() && ids.any(|id| draw(rest, taken | (1 << id))))
}

#[test]
fn unchecked_input_does_not_pass() {
    assert_cases(
        unique_ids,
        &[
            ("unknown", "generate -> fail; generate -> info"),
            ("unknown", "generate -> 1"),
            ("line 3", "generate@1 -> 1; generate@2 -> 1"),
            ("line 1", "generate 2 -> [1 2]; generate 2 -> [2 3]"),
        ],
    );
}

#[test]
fn agrees_with_exhaustive_search() {
    compare(unique_ids, generate, is_legal, Unknown::OnlyIfLegal);
}
