//! A pass that a broken system can get says what it leaves unchecked.

use crate::models::{check, sequential, text_and_page};
use serde_json::json;

#[test]
fn a_weak_pass_has_a_warning_in_every_output() {
    // `_` stands for the result that makes the pass weak or strong.
    for (model, operations, weak, strong, warning) in [
        (
            "counter",
            "read nil -> 0; add 1 -> 1; add 1 -> _",
            "1",
            "2",
            "2 results went unchecked",
        ),
        (
            "multi-register",
            "txn nil -> [[:r 2 0] [:r 1 _]]",
            "nil",
            "0",
            "1 read of nil",
        ),
        (
            "counter",
            "add 5 -> nil; add _ -> ?; read nil -> 5",
            "5",
            "4",
            "any one of 1 acknowledged update",
        ),
        (
            "counter-bounds",
            "add 5 -> nil; add 9 -> nil; add _ -> ?; read nil -> 14",
            "5",
            "4",
            "any one of 1 acknowledged update",
        ),
        (
            "bank --fresh-reads",
            "read nil -> {0 5 1 5}; transfer [0 1 2] -> nil; transfer [0 1 _] -> ?; read nil -> {0 3 1 7}",
            "2",
            "1",
            "any one of 1 acknowledged update",
        ),
        (
            "queue",
            "enqueue 1 -> 1; dequeue nil -> _; dequeue nil -> nil",
            "?",
            "1",
            "loss of up to 1 value",
        ),
        (
            "mutex",
            "acquire nil -> nil; release nil -> _; acquire nil -> nil",
            "?",
            "nil",
            "1 release with an unknown outcome",
        ),
        (
            "set-full",
            "add 1 -> 1; read nil -> [1]; add 2 -> 2; read nil -> _",
            "?",
            "[1 2]",
            "loss of 1 acknowledged update",
        ),
        (
            "set-full",
            "add 1 -> 1; read nil -> _; read nil -> [1]",
            "[]",
            "[1]",
            "stale reads missed 1 element",
        ),
        (
            "counter-bounds",
            "read nil -> 0; add 2 -> 2; read nil -> _",
            "?",
            "2",
            "loss of 1 acknowledged update",
        ),
        (
            "bank",
            "read nil -> {0 5 1 5}; transfer [0 1 2] -> nil; read nil -> _",
            "{0 5 1 5}",
            "{0 3 1 7}",
            "the reads of 2 accounts",
        ),
        (
            "bank",
            "read nil -> _; transfer [0 1 2] -> nil; read nil -> {0 3 1 7}; read nil -> {0 3 1 7}",
            "?",
            "{0 5 1 5}",
            "1 transfer may have changed",
        ),
        (
            "list-append --consistency snapshot-isolation",
            "txn [[:append 1 1]] -> nil; txn [[:r 1 nil]] -> [[:r 1 _]]; txn [[:append 1 2]] -> nil",
            "[]",
            "[1]",
            "missed 1 acknowledged append",
        ),
    ] {
        let flags: Vec<_> = ["--model"].into_iter().chain(model.split(' ')).collect();
        let [weak, strong] =
            [weak, strong].map(|result| sequential(&operations.replace('_', result)));
        let run = check(&strong, &flags);
        assert_eq!(
            (run.status, &run.json["caveats"]),
            (0, &json!([])),
            "{run:?}"
        );
        let (text, page) = text_and_page(&weak, &flags);
        for output in [text, page, check(&weak, &flags).json["caveats"].to_string()] {
            assert!(output.contains(warning), "{operations}: {output}");
        }
    }
}

#[test]
fn a_fresh_read_of_the_bank_bounds_the_later_ones() {
    let history = sequential(
        "read nil -> {0 9 1 0}; transfer [0 1 5] -> ?; read nil -> {0 4 1 5}; transfer [0 1 3] -> nil; \
         read nil -> {0 4 1 5}",
    );
    assert_eq!(check(&history, &["--model=bank"]).status, 0);
    assert_eq!(
        check(&history, &["--model=bank", "--fresh-reads"]).status,
        1
    );
}

#[test]
fn one_read_does_not_prove_a_constant_total() {
    for (operations, status) in [
        ("transfer [0 1 2] -> nil; read nil -> {0 0 1 0}", 3),
        ("read nil -> {0 5 1 5}; transfer [0 1 2] -> nil", 3),
        ("transfer [0 1 2] -> nil; read nil -> {0 -1 1 3}", 1),
    ] {
        let run = check(&sequential(operations), &["--model", "bank"]);
        assert_eq!(run.status, status, "{run:?}");
    }
}
