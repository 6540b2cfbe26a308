//! A long history of a queue with distinct values needs no search, and its violations have short explanations.

use crate::models::{check, event, sequential};

/// Returns 10,000 operations that leave the queue empty: pairs of concurrent enqueues, and then their dequeues.
fn backlog() -> String {
    let (mut enqueues, mut dequeues) = (String::new(), String::new());
    for first in (0..5_000).step_by(2) {
        for kind in ["invoke", "ok"] {
            enqueues += &event(0, kind, "enqueue", first);
            enqueues += &event(1, kind, "enqueue", first + 1);
        }
        dequeues += &sequential(&match first % 100 {
            0 => format!("dequeue nil -> ?; dequeue nil -> {first}"),
            _ => format!("dequeue nil -> {}; dequeue nil -> {first}", first + 1),
        });
    }
    enqueues + &dequeues
}

#[test]
fn long_histories_are_judged_and_explained_without_a_search() {
    let start = backlog() + &sequential("dequeue nil -> nil; enqueue :a -> nil; enqueue :b -> nil");
    for (results, shown, reason) in [
        ("? :b nil", 0, ""),
        (":c", 1, "had not been enqueued"),
        (":a :a", 2, "a second time"),
        (":b :a", 4, "an older value"),
        (":b ?", 3, "no dequeue returned :a or 50 of"),
        (":a nil :b", 3, "found the queue empty"),
    ] {
        let end: String = results
            .split(' ')
            .map(|result| sequential(&format!("dequeue nil -> {result}")))
            .collect();
        let run = check(
            &(start.clone() + &end),
            &["--model", "queue", "--memory", "16"],
        );
        assert_eq!(run.status, i32::from(shown > 0), "{run:?}");
        assert_eq!(run.json["figures"]["places_looked_at"], 0);
        if let Some(finding) = run.json["findings"].get(0) {
            assert_eq!(
                finding["operations"].as_array().unwrap().len(),
                shown,
                "{run:?}"
            );
            assert!(
                finding["text"].as_str().unwrap().contains(reason),
                "{run:?}"
            );
        }
    }
}

#[test]
fn several_values_together_can_rule_out_an_empty_dequeue() {
    for (meanwhile, status) in [
        ("enqueue 2 -> 2; dequeue nil -> 1", 1),
        ("dequeue nil -> 1; enqueue 2 -> 2", 0),
    ] {
        let history = [
            sequential("enqueue 1 -> 1"),
            event(9, "invoke", "dequeue", "nil"),
            sequential(meanwhile),
            event(9, "ok", "dequeue", "nil"),
            sequential("dequeue nil -> 2"),
        ];
        assert_eq!(
            check(&history.concat(), &["--model", "queue"]).status,
            status
        );
    }
}
