//! Tests of the evidence in small histories.

use super::*;
use crate::checker::CheckResult;
use crate::testing::history;
use crate::workload::{self, CheckerReport, stale_register};

/// Assesses a history that a checker with this name and property has passed.
fn assess_as(checker: &'static str, property: &str, text: &str) -> (Evidence, RunResult) {
    let (history, faults) = history(text);
    let passed = CheckResult {
        verdict: Verdict::Holds,
        operations: 0,
        unknown: 0,
        figures: Vec::new(),
    };
    let timeline = Timeline {
        onsets: faults
            .iter()
            .map(|it| Some(it.began_ns..it.began_ns))
            .collect(),
        workload_ns: 0..i64::MAX,
    };
    let mut result = RunResult {
        found: vec![CheckerReport::of(checker, &history, passed).with_property(property)],
        faults,
        ..RunResult::default()
    };
    let workload = workload::named("register").unwrap();
    let evidence = Evidence::assess(&history, &*workload, &timeline, &mut result);
    (evidence.unwrap(), result)
}

/// Returns the count of each fault, or the total without faults. Checks that the verdict follows them.
fn counts_as(checker: &'static str, property: &str, text: &str) -> Vec<u64> {
    let (evidence, result) = assess_as(checker, property, text);
    let PropertyEvidence {
        total, by_fault, ..
    } = &evidence.properties[0];
    let mut counts = Vec::from_iter(by_fault.iter().flatten().copied());
    if counts.is_empty() {
        counts.push(*total);
    }
    let is_unknown = matches!(result.found[0].verdict, Verdict::Unknown(_));
    assert_eq!(is_unknown, counts.contains(&0), "{text}");
    counts
}

#[test]
fn only_an_observation_of_an_earlier_write_is_evidence() {
    let cases: &[(&str, &[u64])] = &[
        ("write 1 5 5; kill; read 1 - 5", &[1]),
        ("write 1 5 5; read 1 - 5; kill", &[0]),
        ("write 1 5 5; kill; read 2 - -", &[0]),
        ("write 1 5 5; kill; read 1 - -", &[0]),
        ("write 1 5 5; kill; read 1 - fail", &[0]),
        ("write 1 5 info; kill; read 1 - 5", &[0]),
        ("write 1 5 5; kill; write 1 6 6; read 1 - 6", &[0]),
        ("write 1 5 5; kill; write 1 5 5; read 1 - 5", &[0]),
        ("write 1 5 5; kill; cas 1 [5,6] [5,6]", &[1]),
        ("write 1 0 [0,[1,1]]; kill; read 1 - [0,[1,1]]", &[1]),
        ("write 1 5 5; kill; read 1 - 5; kill; write 1 6 6", &[1, 0]),
        (
            "write 1 5 5; kill; write 2 6 6; kill; read 1 - 5; read 2 - 6",
            &[1, 2],
        ),
        ("write 1 5 5; read 1 - 5", &[1]),
        ("write 1 5 5; read 2 - -", &[0]),
        (
            r#"put 1 "a" "a"; kill; append 1 "b" "b"; get 1 - "ab""#,
            &[1],
        ),
        (
            r#"append 1 "a" "a"; kill; put 1 "b" "b"; append 1 "c" "c"; get 1 - "bc""#,
            &[0],
        ),
        ("add - 1 1; kill; add - 2 2; read - - [1,2]", &[1]),
        ("add - 1 1; kill; add - 2 2; read - - []", &[0]),
        ("kill; add - 1 1; read - - [1]", &[0]),
        ("inc - - 1; kill; inc - - 2", &[1]),
        ("enqueue - 1 1; kill; dequeue - - 1", &[1]),
        (
            "enqueue - 1 1; dequeue - - 1; kill; enqueue - 1 1; dequeue - - 1",
            &[0],
        ),
        ("enqueue - 1 1; kill; enqueue - 1 1; dequeue - - 1", &[1]),
        ("request - 1 1; kill; read 7 - [1]", &[1]),
        (
            "acquire 1 - [7,1,9]; kill; acquire 1 - [8,2,9]; acquire 2 - [9,3,9]",
            &[1],
        ),
        (
            r#"txn - [["append",1,5]] [["append",1,5]]; kill; txn - [["r",1,null]] [["r",1,[5]]]"#,
            &[1],
        ),
        (
            r#"txn - [["append",1,5]] [["append",1,5]]; kill; txn - [["append",1,6]] [["append",1,6]]"#,
            &[0],
        ),
    ];
    for (text, expected) in cases {
        assert_eq!(counts_as("model", "", text), *expected, "{text}");
    }
}

#[test]
fn each_property_has_its_own_evidence() {
    let order = |text| counts_as("model", stale_register::ORDER_OF_UPDATES, text);
    assert_eq!(order("write 1 5 5; kill; read 1 - 5"), [0]);
    assert_eq!(order("write 1 5 5; kill; cas 1 [5,6] [5,6]"), [1]);
    // The final phase of these histories never begins.
    assert_eq!(
        counts_as("durability", "", "write 1 5 5; kill; read 1 - 5"),
        [0]
    );
    let watches = |changes| {
        let text = format!("write 1 5 10; kill; write 2 6 11; follow 0 - [10,11,{changes}]");
        counts_as("watches", "", &text)
    };
    assert_eq!([watches("[[10,1,5]]"), watches("[[11,2,6]]")], [[1], [0]]);
}

#[test]
fn expiry_needs_an_object_that_lasts_and_one_that_expires() {
    for (text, early, eventual) in [
        ("put 1 200 200; kill; remaining - - []", 0, 1),
        ("put -1 9000 9000; kill; remaining - - [-1]", 1, 0),
        ("put 1 200 200; kill; read 1 - 7; remaining - - []", 1, 1),
    ] {
        assert_eq!(counts_as("expiry", "", text), [early], "{text}");
        assert_eq!(counts_as("eventual-expiry", "", text), [eventual], "{text}");
    }
}

#[test]
fn a_run_in_which_almost_no_write_succeeded_is_invalid() {
    let writes = |ok: usize, failed: usize| {
        let write = |result| format!(r#"txn - [["append",1,5]] {result};"#);
        write("-").repeat(ok) + &write("fail").repeat(failed)
    };
    let reads = r#"txn - [["r",1,null]] [["r",1,[5]]];"#.repeat(100);
    let judge = |text: String| {
        let (evidence, result) = assess_as("model", "", &(text + reads.trim_end_matches(';')));
        assert_eq!(evidence.traffic.unwrap().reads.ok, 100);
        (result.broken.len(), result.failovers.remarks.len())
    };
    assert_eq!(judge(writes(10, 10)), (0, 0));
    assert_eq!(judge(writes(9, 0)), (1, 0));
    assert_eq!(judge(writes(15, 1_000)), (1, 0));
    // A slow restart is an outage, but a server that refuses most writes after its restart gets a warning.
    assert_eq!(
        judge(writes(15, 0) + "kill;" + &writes(0, 1_000) + &writes(1, 0)),
        (0, 0)
    );
    assert_eq!(judge(writes(15, 0) + "kill;" + &writes(1, 100)), (0, 1));
}
