//! `--model-command`: verdicts, keys, and programs that break the protocol or hang.

use crate::models::{Run, check, sequential};

/// A register whose `flip` stores 0 or 1 without returning it. It fails if it gets a request twice.
const COIN: &str = r#"python3 -c '
import json, sys
seen = set()
for line in sys.stdin:
    assert line not in seen
    seen.add(line)
    step = json.loads(line)
    if step["f"] == "flip":
        states = [0, 1]
    elif step["f"] == "read":
        states = [step["state"]] if step["unknown"] or step["result"] == step["state"] else []
    else:
        states = {"error": "unknown function"}
    print(json.dumps(states), flush=True)
'"#;

fn run(program: &str, operations: &str, flags: &[&str]) -> Run {
    check(
        &sequential(operations),
        &[&["--model-command", program], flags].concat(),
    )
}

#[test]
fn a_program_decides_the_verdict() {
    for (operations, flags, status) in [
        ("flip nil -> nil; read nil -> 1", &[][..], 0),
        ("flip nil -> nil; read nil -> 1; read nil -> 0", &[], 1),
        ("flip nil -> ?; read nil -> nil; read nil -> 0", &[], 0),
        ("read nil -> 7", &["--initial=7"], 0),
        ("flip nil :key 1 -> nil; read nil :key 2 -> 1", &[], 1),
        (
            "flip [1 nil] -> [1 nil]; read [2 nil] -> [2 nil]",
            &["--by-key"],
            0,
        ),
        ("flip nil :key 1 -> nil; read nil -> 1", &[], 2),
    ] {
        let run = run(COIN, operations, flags);
        assert_eq!(run.status, status, "{operations}: {run:?}");
        assert_eq!(run.stderr.is_empty(), status != 2, "{run:?}");
    }
    let refused = run(COIN, "flip nil -> nil; toss nil -> nil", &[]);
    assert_eq!(refused.json["line"], 3, "{refused:?}");
}

#[test]
fn a_broken_program_gives_no_verdict() {
    for program in [
        "./no-such-program",
        "true",
        "read l; echo [1]; exit 1",
        "while read l; do echo ready; done",
        "while read l; do echo true; done",
        "while read l; do echo; done",
        "while read l; do echo [1]; echo [1]; done",
        "while read l; do echo [1]; done; echo []",
        "while read l; do echo [1]; done; exit 1",
        "read l; head -c 20000000 /dev/zero",
    ] {
        let run = run(program, "a 1 -> 1; b 2 -> 2", &[]);
        assert_eq!(run.status, 2, "{program}: {run:?}");
        assert!(run.stderr.contains("the model program"), "{run:?}");
    }
}

#[test]
fn a_hanging_program_is_killed_with_its_children() {
    // The request is larger than a pipe's buffer, so even writing it blocks.
    let operations = format!("write \"{}\" -> nil", "x".repeat(200_000));
    let run = run(
        "(sleep 60; echo survived >&2) & wait",
        &operations,
        &["--time-limit=200ms"],
    );
    assert_eq!((run.status, run.stderr.as_str()), (3, ""));
}

#[test]
fn only_an_extra_line_during_minimization_withdraws_a_violation() {
    // Only the minimization sends a request with an unknown outcome, for `b`.
    let history = [
        crate::models::event(1, "invoke", "b", 1),
        sequential("a 1 -> 1"),
        crate::models::event(1, "ok", "b", 1),
    ];
    let extra = r"while read l; do case $l in *true*) printf '[]\n[]\n';; *) echo [];; esac; done";
    let run = check(&history.concat(), &["--model-command", extra]);
    assert_eq!(run.status, 2, "{run:?}");
    for failure in ["exit 1", "sleep 60"] {
        let program = format!(
            "while read l; do case $l in *true*) echo reached >&2; {failure};; esac; echo []; done"
        );
        let run = check(
            &history.concat(),
            &["--model-command", &program, "--time-limit=3s"],
        );
        assert_eq!(
            (run.status, run.stderr.as_str()),
            (1, "reached\n"),
            "{run:?}"
        );
    }
}

#[test]
fn a_program_takes_no_consistency_level() {
    for flag in [
        "--consistency=read-committed",
        "--consistency=snapshot-isolation",
        "--consistency=serializable",
        "--consistency=strict-serializable",
        "--fresh-reads",
    ] {
        let run = run(COIN, "read nil -> nil", &[flag]);
        assert_eq!(run.status, 2, "{flag}: {run:?}");
        assert!(run.stderr.contains("cannot be used with"), "{run:?}");
    }
}
