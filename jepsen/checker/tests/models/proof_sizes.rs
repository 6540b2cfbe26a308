//! One violation in a long history has a short proof. `against_brute_force` checks that proofs are correct.

use crate::models::{Run, check, event, sequential};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

const ROUNDS: usize = 150;

/// Returns the operations of all rounds, followed by `last`.
fn history(round: impl Fn(usize) -> String, last: &str) -> String {
    let rounds: String = (1..=ROUNDS).map(|n| sequential(&round(n))).collect();
    rounds + &sequential(last)
}

fn list(numbers: impl Iterator<Item = usize>) -> String {
    format!("{:?}", Vec::from_iter(numbers))
}

/// Returns the size of the proof, and whether the finding calls it minimal.
#[track_caller]
fn proof(run: &Run) -> (usize, bool) {
    assert_eq!(run.status, 1, "{run:?}");
    let finding = &run.json["findings"][0];
    let is_minimal = !finding["text"].as_str().unwrap().contains("not minimized");
    (finding["operations"].as_array().unwrap().len(), is_minimal)
}

fn register(n: usize) -> String {
    format!("write {n} -> nil; read nil -> {n}")
}

fn set(n: usize) -> String {
    format!("add {n} -> nil; read nil -> {}", list(1..=n))
}

#[test]
fn every_model_proves_a_planted_violation_with_few_operations() {
    type Round = fn(usize) -> String;
    let counter: Round = |n| {
        let sum: usize = (1..=n).map(|n| n % 5 + 1).sum();
        format!("add {} -> nil; read nil -> {sum}", n % 5 + 1)
    };
    let txn: Round = |n| format!("txn [[:w 1 {n}]] -> nil; txn nil -> [[:r 1 {n}]]");
    let without_75 = format!("read nil -> {}", list((1..=ROUNDS).filter(|n| *n != 75)));
    let with_999 = format!("read nil -> {}", list((1..=ROUNDS).chain([999])));
    let cases: &[(&str, Round, &str, usize)] = &[
        ("register", register, "read nil -> 75", 3),
        ("cas-register", register, "cas [75 0] -> nil", 3),
        (
            "cas-register-kv",
            |n| format!("write [1 {n}] -> [1 nil]; read [1 nil] -> [1 {n}]"),
            "read [1 nil] -> [1 75]",
            3,
        ),
        (
            "kv",
            |n| format!(r#"put [1 "{n};"] -> [1 nil]; get [1 nil] -> [1 "{n};"]"#),
            r#"get [1 nil] -> [1 "75;"]"#,
            3,
        ),
        (
            "kv",
            |n| format!(r#"append [1 "{n};"] -> [1 nil]"#),
            "get [1 nil] -> [1 nil]",
            2,
        ),
        ("multi-register", txn, "txn nil -> [[:r 1 75]]", 3),
        ("transactions", txn, "txn nil -> [[:r 1 75]]", 3),
        (
            "mutex",
            |_| "acquire nil -> ?".into(),
            "acquire nil -> nil; acquire nil -> nil",
            2,
        ),
        ("set", set, "read nil -> []", 2),
        ("set", set, &without_75, 2),
        ("set", set, &with_999, 1),
        ("counter", counter, "read nil -> 0", 2),
        ("counter", counter, "add 3 -> nil; read nil -> 450", 3),
        ("counter", counter, "add 3 -> nil; read nil -> 456", 1),
        (
            "counter",
            |n| format!("inc nil -> {n}"),
            "inc nil -> 150",
            2,
        ),
        (
            "queue",
            |n| format!("enqueue {n} -> nil"),
            "dequeue nil -> nil",
            2,
        ),
        (
            "queue",
            |n| format!("enqueue {} -> nil", n % 5),
            "dequeue nil -> nil",
            2,
        ),
        (
            "queue",
            |n| format!("enqueue {0} -> nil; dequeue nil -> {0}", n % 5),
            "dequeue nil -> 7",
            1,
        ),
        ("set-full", set, &without_75, 2),
        ("counter-bounds", counter, "read nil -> 0", 1),
        (
            "list-append",
            |n| {
                format!(
                    "txn [[:append 1 {n}]] -> nil; txn nil -> [[:r 1 {}]]",
                    list(1..=n)
                )
            },
            "txn nil -> [[:r 1 [1]]]",
            2,
        ),
    ];
    for (model, round, last, size) in cases {
        let run = check(&history(round, last), &["--model", model]);
        assert_eq!(proof(&run), (*size, true), "{model}: {last}");
    }
}

/// Returns a history of five clients of a set, with some unknown adds. An acknowledged element disappears late in it.
fn concurrent_set(seed: u64) -> String {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let (mut text, mut elements, mut acknowledged) = (String::new(), Vec::new(), Vec::new());
    // The element that each client adds, or `None` for a read, and the result once the operation has taken effect.
    let mut open = [const { None::<(Option<usize>, Option<String>)> }; 5];
    for step in 0..900 {
        if step == 800 {
            let lost = acknowledged[rng.next_u32() as usize % acknowledged.len()];
            elements.retain(|element| *element != lost);
        }
        let client = rng.next_u32() as usize % open.len();
        open[client] = match open[client].take() {
            None if rng.next_u32() % 2 == 0 => {
                text += &event(client, "invoke", "add", step);
                Some((Some(step), None))
            }
            None => {
                text += &event(client, "invoke", "read", "nil");
                Some((None, None))
            }
            Some((added, None)) => {
                elements.extend(added);
                Some((added, Some(list(elements.iter().copied()))))
            }
            Some((None, Some(seen))) => {
                text += &event(client, "ok", "read", seen);
                None
            }
            Some((Some(added), Some(_))) => {
                let is_known = rng.next_u32() % 5 > 0;
                acknowledged.extend(is_known.then_some(added));
                text += &event(client, if is_known { "ok" } else { "info" }, "add", added);
                None
            }
        };
    }
    text
}

#[test]
fn a_loss_among_concurrent_and_unknown_adds_has_a_proof_of_two_operations() {
    for seed in 0..10 {
        let run = check(&concurrent_set(seed), &["--model", "set"]);
        assert_eq!(proof(&run), (2, true), "seed {seed}");
    }
}

/// A register and a set.
const PROGRAM: &str = r#"python3 -c '
import json, sys
for line in sys.stdin:
    step = json.loads(line)
    if step["f"] == "write":
        states = [step["value"]]
    elif step["f"] == "add":
        states = [sorted(step["state"] + [step["value"]])]
    else:
        states = [step["state"]] if step["unknown"] or step["result"] == step["state"] else []
    print(json.dumps(states), flush=True)
'"#;

#[test]
fn a_model_program_has_a_short_proof_or_says_that_it_is_not_minimal() {
    let flags = ["--model-command", PROGRAM, "--initial=[]"];
    let rounds: String = (1..=20).map(|n| sequential(&register(n))).collect();
    let run = check(&(rounds + &sequential("read nil -> 10")), &flags);
    assert_eq!(proof(&run), (3, true));
    // A proof of two operations would need every subset of the other adds.
    let run = check(&history(set, "read nil -> []"), &flags);
    assert!(!proof(&run).1);
}
