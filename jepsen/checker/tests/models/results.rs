//! Arguments, results and initial values count, are refused with their line, or are reported.

use crate::models::{check, sequential};

#[test]
fn results_decide_the_verdict() {
    for (model, operations, right, wrong) in [
        ("counter", "inc nil -> 1; inc nil", "2", "1"),
        ("counter", "add 5 -> 5; add 2", "7", "8"),
        (
            "counter",
            "read nil -> 0; add 9223372036854775807 -> nil; inc nil",
            "nil",
            "-9223372036854775808",
        ),
        ("cas-register", "write 1 -> 1; cas [1 2]", "true", "false"),
        ("cas-register", "cas [1 2] -> false; read nil", "nil", "2"),
        ("register", "write nil -> 1; read nil", "1", "nil"),
        ("mutex", "acquire nil -> true; acquire nil", "false", "true"),
        ("set", "add 1 -> true; add 1", "false", "true"),
        (
            "kv",
            r#"put [1 ""] -> [1 nil]; get [1 nil]"#,
            r#"[1 ""]"#,
            "[1 nil]",
        ),
        (
            "transactions",
            "txn [[:append 1 []]] -> nil; txn nil",
            "[[:r 1 [[]]]]",
            "[[:r 1 [nil]]]",
        ),
    ] {
        for (result, status) in [(right, 0), (wrong, 1)] {
            let operations = format!("{operations} -> {result}");
            let run = check(&sequential(&operations), &["--model", model]);
            assert_eq!(run.status, status, "{operations}: {run:?}");
        }
    }
}

#[test]
fn values_that_cannot_be_checked_are_refused_with_their_line() {
    for (model, operations, line) in [
        ("register", "write 1 -> 2", 2),
        ("register", "write 1 -> false", 2),
        ("register", "write nil -> :ok", 1),
        ("register", "write nil -> 1; write nil -> ?", 3),
        ("register", "read [1 nil] -> [1 2]", 1),
        ("register", "cas [1 2] -> true", 1),
        ("cas-register", "cas [nil 1] -> [nil 2]", 2),
        ("cas-register-kv", "write [1 1] -> [2 1]", 2),
        ("cas-register-kv", "write [1 1] -> [1 2]", 2),
        ("mutex", "acquire :a -> nil; release :b -> nil", 3),
        ("mutex", "acquire nil -> 17", 2),
        ("kv", r#"append [1 "a"] -> [1 "ba"]"#, 2),
        ("kv", r#"put [1 "a"] -> [1 false]"#, 2),
        ("kv", r#"delete [1 "a"] -> [1 nil]"#, 1),
        ("kv", "delete [1 nil] -> [1 true]", 2),
        ("set", "add 1 -> 2", 2),
        ("set", "read nil -> nil", 2),
        ("counter", "add 1 -> false", 2),
        ("counter", "read nil -> nil", 2),
        ("counter", "add 9223372036854775808 -> nil", 1),
        ("queue", "enqueue 1 -> false", 2),
        ("queue", "enqueue :empty -> nil", 1),
        ("queue", "enqueue 1 :key 2 -> nil", 1),
        ("transactions", "txn [[:w 1 1]] -> [[:w 1 2]]", 2),
        ("transactions", "txn [[:w 1 1]] -> false", 2),
        ("multi-register", "txn [[:r 1 nil]] -> nil", 2),
    ] {
        let run = check(&sequential(operations), &["--model", model]);
        assert_eq!(run.status, 2, "{operations}: {run:?}");
        assert_eq!(run.json["line"], line, "{operations}: {run:?}");
    }
}

#[test]
fn values_without_a_meaning_are_counted() {
    for (model, operations, figure) in [
        ("register", "read 3 -> nil", "ignored_arguments_of_reads"),
        (
            "multi-register",
            "txn nil -> [[:r 1 nil]]",
            "unchecked_reads_of_nil",
        ),
        (
            "counter",
            "add 1 -> 1",
            "results_taken_as_repeated_arguments",
        ),
    ] {
        let run = check(&sequential(operations), &["--model", model]);
        assert_eq!(run.json["figures"][figure], 1, "{run:?}");
    }
}

#[test]
fn an_initial_value_is_used_or_refused() {
    for (model, initial, operations, status) in [
        ("register", "0", "read nil -> nil", 1),
        ("register", ":a", "read nil -> :a", 0),
        ("register", "1 2", "read nil -> 1", 2),
        ("counter", "-3", "inc nil -> -2", 0),
        ("counter", "[]", "read nil -> 0", 2),
        ("kv", "abc", r#"get [1 nil] -> [1 "abc"]"#, 0),
        (
            "multi-register",
            r#"{"x": 5}"#,
            "txn nil -> [[:r :x 5] [:r :y 0]]",
            0,
        ),
        ("counter-bounds", "1", "read nil -> 0", 2),
    ] {
        let run = check(
            &sequential(operations),
            &["--model", model, "--initial", initial],
        );
        assert_eq!(run.status, status, "{model} from {initial}: {run:?}");
    }
}

#[test]
fn transactions_of_one_process_with_equal_times_follow_their_lines() {
    let record = |step, time| {
        format!(
            "{{:process 0 :f :txn :input [{step}] :output [{step}] :call {time} :return {time}}}\n"
        )
    };
    for (time, statuses) in [(1, [1, 0]), (2, [1, 1])] {
        let mut lines = [record("[:r 1 [1]]", 1), record("[:append 1 1]", time)];
        for status in statuses {
            let run = check(&lines.concat(), &["--model", "list-append"]);
            assert_eq!(run.status, status, "{run:?}");
            lines.reverse();
        }
    }
}
