//! `--time-limit` ends every kind of check with status 3, unless a violation was found.

use crate::models::{check, event, sequential};

/// Returns 40 concurrent appends and an impossible read. The search would have to try every order.
fn intractable() -> String {
    let mut history = String::new();
    for kind in ["invoke", "ok"] {
        history.extend((0..40).map(|n| event(n, kind, "txn", format!("[[:append 1 {n}]]"))));
    }
    history + &sequential("txn nil -> [[:r 1 [99]]]")
}

#[test]
fn the_search_stops_at_the_limit() {
    let run = check(
        &intractable(),
        &["--model", "transactions", "--time-limit", "50ms"],
    );
    assert_eq!(run.status, 3);
    assert!(run.json["why"].as_str().unwrap().contains("time limit"));
}

#[test]
fn a_violation_outranks_a_part_that_ran_out_of_time() {
    let history = intractable() + &sequential("txn nil -> [[:r 2 7]]");
    let flags = [
        "--model=transactions",
        "--time-limit=2s",
        "--threads=2",
        "--memory=256",
    ];
    assert_eq!(check(&history, &flags).status, 1);
}

#[test]
fn the_limit_applies_to_checks_without_a_search() {
    for (model, operations) in [
        ("queue", "enqueue 1 -> 1; dequeue nil -> 1"),
        ("set-full", "add 1 -> 1; read nil -> [1]"),
        (
            "list-append",
            "txn [[:append 1 1] [:r 1 nil]] -> [[:append 1 1] [:r 1 [1]]]",
        ),
    ] {
        for (limit, status) in [("0", 3), ("1h", 0)] {
            let run = check(
                &sequential(operations),
                &["--model", model, "--time-limit", limit],
            );
            assert_eq!(run.status, status, "{run:?}");
        }
    }
}
