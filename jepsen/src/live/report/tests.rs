//! Tests that the page and `results.json` agree with the conclusion of a run.

use super::*;
use crate::checker::history::{Operations, Value as Datum, read};
use crate::checker::set_full;
use crate::evidence::PropertyEvidence;
use crate::recorder::record;
use crate::system::{Completion, Op};
use crate::workload::Expectation;

/// Records a run that loses 29 of 30 elements. The checker does not get the first operation, as in the `log` workload.
fn lossy_run(store: &Path, expectation: Expectation) -> RunResult {
    let (recorder, writer) = record(store).unwrap();
    let call = |f, argument, result| {
        let op = Op::new(f, argument);
        recorder.invoked(4, &op).unwrap();
        recorder.ended(4, &op, &Completion::ok(result)).unwrap();
    };
    call("read", Datum::Nil, Datum::List(Vec::new()));
    (0..30).for_each(|element| call("add", Datum::Int(element), Datum::Int(element)));
    call("read", Datum::Nil, Datum::List(vec![Datum::Int(0)]));
    drop(recorder);
    let (_, events) = read(&writer.finish().unwrap(), None).unwrap();
    let mut operations = Operations::collect(events).unwrap();
    operations.all.remove(0);
    let checked = set_full(&operations, false).unwrap();
    RunResult {
        found: vec![CheckerReport::of("set-full", &operations, checked)],
        expectation: Some(expectation),
        ..RunResult::default()
    }
}

fn published(
    result: &RunResult,
    conclusion: &Conclusion,
    store: &Path,
    expect_violation: bool,
) -> (Value, String) {
    let description = RunDescription {
        expect_violation,
        ..RunDescription::default()
    };
    publish(&description, result, conclusion, store, 2);
    let text = |name| std::fs::read_to_string(store.join(name)).unwrap();
    let results: Value = serde_json::from_str(&text(RESULTS)).unwrap();
    assert!(text(PAGE).contains(results["summary"].as_str().unwrap()));
    (results, text(PAGE))
}

#[test]
fn a_violation_is_reported_with_its_true_total_also_if_it_is_expected() {
    let store = tempfile::tempdir().unwrap();
    let result = lossy_run(store.path(), Expectation::Holds);
    assert!(describe(&result.found[0]).contains("VIOLATED, 29 lost"));
    for (expected, exit_code) in [(false, 1), (true, 0)] {
        let (results, page) = published(&result, &result.conclusion(&[]), store.path(), expected);
        assert_eq!(
            results["summary"],
            "29 of 30 acknowledged elements are lost."
        );
        assert_eq!(results["exit_code"], exit_code);
        assert!(page.contains("client 1") && page.contains("href=\"history.jsonl\""));
        assert!(!page.contains("as promised"));
    }
}

#[test]
fn an_allowed_violation_is_neither_hidden_nor_blamed_for_a_failure() {
    let store = tempfile::tempdir().unwrap();
    let mut result = lossy_run(store.path(), Expectation::Open);
    let (_, page) = published(&result, &Conclusion::AsPromised, store.path(), false);
    assert!(page.contains("are lost. This setting allows that."));
    result.inspected.push("the replicas differ".to_string());
    let (results, _) = published(&result, &result.conclusion(&[]), store.path(), false);
    assert_eq!(
        results["summary"],
        "The system failed: the replicas differ."
    );
}

#[test]
fn the_evidence_of_each_fault_is_in_the_results_and_on_the_page() {
    let store = tempfile::tempdir().unwrap();
    let mut result = lossy_run(store.path(), Expectation::Open);
    result.faults = crate::testing::history("kill; read - - -").1;
    let evidence = Evidence {
        properties: vec![PropertyEvidence {
            checker: "set-full",
            total: 7,
            by_fault: vec![Some(7)],
        }],
        traffic: None,
    };
    let (description, conclusion) = (RunDescription::default(), Conclusion::AsPromised);
    publish_with(
        &description,
        &result,
        &evidence,
        &conclusion,
        store.path(),
        2,
    );
    let text = |name| std::fs::read_to_string(store.path().join(name)).unwrap();
    let results: Value = serde_json::from_str(&text(RESULTS)).unwrap();
    assert_eq!(results["checkers"][0]["evidence"], 7);
    assert_eq!(results["faults"][0]["evidence"], json!({"set-full": 7}));
    assert!(text(PAGE).contains("kill-all at 0.0 s: 7 for set-full"));
}

#[test]
fn a_run_without_a_history_has_a_page() {
    let store = tempfile::tempdir().unwrap();
    let result = RunResult {
        broken: vec!["a server exited:\n  its log".to_string()],
        ..RunResult::default()
    };
    let (results, page) = published(&result, &result.conclusion(&[]), store.path(), true);
    assert_eq!(results["summary"], "The run is invalid: a server exited.");
    assert_eq!(results["exit_code"], 4);
    assert!(page.contains("its log"));
}

/// The test harness does not capture `say!`, so the test runs itself in a child process, which prints.
#[test]
#[expect(deprecated)]
fn print_shows_the_verdict_and_writes_no_file() {
    const STORE: &str = "REPORT_TEST_STORE";
    if let Some(store) = std::env::var_os(STORE) {
        let description = RunDescription {
            repeat: "the command".to_string(),
            ..RunDescription::default()
        };
        let result = lossy_run(store.as_ref(), Expectation::Holds);
        let conclusion = Conclusion::Violated(vec!["set-full: lost".to_string()]);
        return print(&description, &result, &conclusion, store.as_ref());
    }
    let store = tempfile::tempdir().unwrap();
    let child = std::process::Command::new(std::env::current_exe().unwrap())
        .arg("print_shows_the_verdict_and_writes_no_file")
        .env(STORE, store.path())
        .output();
    let printed = String::from_utf8(child.unwrap().stdout).unwrap();
    let end = format!(
        "verdict: violation ({})\n  set-full: lost\nstore: {}\nrepeat: the command\n",
        Expectation::Holds.name(),
        store.path().display()
    );
    assert!(printed.contains("VIOLATED, 29 lost"), "{printed}");
    assert!(printed.contains(&end), "{printed}");
    assert!(!store.path().join(RESULTS).exists() && !store.path().join(PAGE).exists());
}
