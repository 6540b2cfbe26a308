//! Tests each anomaly with a minimal history.

use super::{Consistency, check, explain_cycle, list_append, meaning};
use crate::history::{Format, Operations, Outcome, read};
use crate::random_histories::Rng;
use crate::report::testing::{figure, history, names, operations_of};
use crate::{CheckResult, Verdict};
use std::path::Path;

/// Builds a history of concurrent transactions, each given as `type steps`.
fn concurrent(transactions: &[&str]) -> Operations {
    let mut text = String::new();
    for (process, txn) in transactions.iter().enumerate() {
        let steps = txn.split_once(' ').unwrap().1;
        text += &format!("{{:process {process} :type :invoke :f :txn :value [{steps}]}}\n");
    }
    for (process, txn) in transactions.iter().enumerate() {
        let (kind, steps) = txn.split_once(' ').unwrap();
        text += &format!("{{:process {process} :type :{kind} :f :txn :value [{steps}]}}\n");
    }
    history(&text)
}

/// Builds a history of sequential transactions, each given as `process type steps`.
fn sequential(transactions: &[&str]) -> Operations {
    let mut text = String::new();
    for txn in transactions {
        let mut words = txn.splitn(3, ' ');
        let [process, kind, steps] = [(); 3].map(|()| words.next().unwrap());
        for kind in ["invoke", kind] {
            text += &format!("{{:process {process} :type :{kind} :f :txn :value [{steps}]}}\n");
        }
    }
    history(&text)
}

fn strict(operations: &Operations) -> CheckResult {
    list_append(operations, Consistency::StrictSerializable).unwrap()
}

fn serializable(operations: &Operations) -> CheckResult {
    list_append(operations, Consistency::Serializable).unwrap()
}

fn found_concurrent(transactions: &[&str]) -> Vec<&'static str> {
    names(&strict(&concurrent(transactions)))
}

fn first_text(checked: &CheckResult) -> &str {
    match &checked.verdict {
        Verdict::Violated(findings) => &findings[0].text,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_serial_history_has_no_anomaly() {
    let checked = strict(&sequential(&[
        "0 ok [:append 1 1] [:r 1 [1]] [:append 1 2] [:r 1 [1 2]] [:r 2 nil]",
        "1 ok [:r 1 [1 2]] [:append 1 3] [:append 2 1]",
        "2 info [:append 2 2] [:r 1 nil]",
        "3 ok [:r 2 [1]]",
        "3 fail [:append 2 3]",
        "3 ok [:append 2 3] [:r 1 [1 2 3]] [:r 2 [1 2 3]]",
    ]));
    assert_eq!(names(&checked), [""; 0]);
    assert_eq!((checked.operations, checked.unknown), (5, 1));
    assert_eq!(figure(&checked, "keys"), 2);
}

#[test]
fn two_orders_of_writes_are_g0() {
    let found = concurrent(&[
        "ok [:append 1 1] [:append 2 1]",
        "ok [:append 1 2] [:append 2 2]",
        "ok [:r 1 [1 2]]",
        "ok [:r 2 [2 1]]",
    ]);
    let checked = strict(&found);
    assert_eq!(names(&checked), ["G0"]);
    assert_eq!(
        first_text(&checked),
        "T0 (line 1) -ww[key 1]-> T1 (line 2) -ww[key 2]-> T0 (write cycle)"
    );
}

#[test]
fn reads_that_wait_for_each_other_are_g1c() {
    let found = found_concurrent(&["ok [:append 1 1] [:r 2 [1]]", "ok [:append 2 1] [:r 1 [1]]"]);
    assert_eq!(found, ["G1c"]);
}

#[test]
fn a_read_of_half_a_transaction_is_g_single() {
    let found = found_concurrent(&[
        "ok [:append 1 1] [:append 2 1]",
        "ok [:r 1 [1]] [:r 2 nil]",
        "ok [:r 2 [1]]",
    ]);
    assert_eq!(found, ["G-single"]);
}

#[test]
fn write_skew_is_g2_even_if_the_writes_are_never_read() {
    let skew = ["ok [:r 1 nil] [:append 2 1]", "ok [:r 2 nil] [:append 1 1]"];
    assert_eq!(found_concurrent(&skew), ["G2-item"]);
    let seen = [skew[0], skew[1], "ok [:r 1 [1]] [:r 2 [1]]"];
    assert_eq!(found_concurrent(&seen), ["G2-item"]);
}

#[test]
fn an_unread_append_does_not_conflict_with_its_own_transaction() {
    let one = ["ok [:r 1 nil] [:append 1 1]", "ok [:r 1 nil]"];
    assert_eq!(found_concurrent(&one), [""; 0]);
    let blind = [
        "ok [:append 1 1]",
        "ok [:append 1 2]",
        "ok [:append 1 3] [:r 1 nil]",
    ];
    assert_eq!(found_concurrent(&blind), ["internal"]);
}

#[test]
fn a_lost_update_is_named() {
    let lost = ["ok [:r 1 nil] [:append 1 1]", "ok [:r 1 nil] [:append 1 2]"];
    assert_eq!(found_concurrent(&lost), ["lost-update", "G2-item"]);
    let seen = [lost[0], lost[1], "ok [:r 1 [1]]"];
    assert_eq!(found_concurrent(&seen), ["lost-update", "G-single"]);
}

#[test]
fn a_stale_read_is_wrong_only_in_real_time() {
    let stale = ["0 ok [:append 1 1]", "1 ok [:r 1 nil]", "2 ok [:r 1 [1]]"];
    let checked = strict(&sequential(&stale));
    assert_eq!(names(&checked), ["G-single-realtime"]);
    assert_eq!(
        first_text(&checked),
        "T1 (line 3) -rw[key 1]-> T0 (line 1) -realtime-> T1 (stale read)"
    );
    assert_eq!(names(&serializable(&sequential(&stale))), [""; 0]);
    let own = ["0 ok [:append 1 1]", "0 ok [:r 1 nil]"];
    assert_eq!(names(&strict(&sequential(&own))), ["G-single-process"]);
}

#[test]
fn cycles_have_process_and_realtime_variants() {
    for (in_time, expected) in [
        (
            &[
                "0 ok [:append 1 1]",
                "1 ok [:append 1 2]",
                "2 ok [:r 1 [2 1]]",
            ][..],
            "G0-realtime",
        ),
        (
            &[
                "0 ok [:append 1 1]",
                "0 ok [:append 1 2]",
                "2 ok [:r 1 [2 1]]",
            ],
            "G0-process",
        ),
        (&["0 ok [:r 1 [1]]", "1 ok [:append 1 1]"], "G1c-realtime"),
        (&["0 ok [:r 1 [1]]", "0 ok [:append 1 1]"], "G1c-process"),
    ] {
        assert_eq!(names(&strict(&sequential(in_time))), [expected]);
        assert_eq!(names(&serializable(&sequential(in_time))), [""; 0]);
    }
}

#[test]
fn g2_item_has_process_and_realtime_variants() {
    let check = |second: u32| {
        let line = |process: u32, kind: &str, steps: &str| {
            format!("{{:process {process} :type :{kind} :f :txn :value [{steps}]}}\n")
        };
        // One reader sees the first append and later misses the second. A reader that is open throughout sees the
        // opposite.
        let text = [
            line(0, "invoke", "[:append 1 1]"),
            line(1, "invoke", "[:append 2 1]"),
            line(2, "invoke", "[:r 1 nil] [:r 2 nil]"),
            line(3, "invoke", "[:r 1 nil]"),
            line(3, "ok", "[:r 1 [1]]"),
            line(second, "invoke", "[:r 2 nil]"),
            line(second, "ok", "[:r 2 nil]"),
            line(2, "ok", "[:r 1 nil] [:r 2 [1]]"),
            line(0, "ok", "[:append 1 1]"),
            line(1, "ok", "[:append 2 1]"),
        ];
        history(&text.concat())
    };
    assert_eq!(names(&strict(&check(4))), ["G2-item-realtime"]);
    assert_eq!(names(&strict(&check(3))), ["G2-item-process"]);
    assert_eq!(names(&serializable(&check(3))), [""; 0]);
}

#[test]
fn reads_of_uncommitted_data_are_found() {
    let failed = ["fail [:append 1 1]", "ok [:r 1 [1]]"];
    assert_eq!(found_concurrent(&failed), ["G1a"]);
    let below = ["fail [:append 1 1]", "ok [:append 1 2]", "ok [:r 1 [1 2]]"];
    assert_eq!(found_concurrent(&below), ["G1a", "dirty-update"]);
    let half = [
        "ok [:append 1 1] [:append 1 2]",
        "ok [:r 1 [1]]",
        "ok [:r 1 [1 2]]",
    ];
    assert_eq!(found_concurrent(&half), ["G1b", "G-single"]);
    assert_eq!(found_concurrent(&["ok [:r 1 [7]]"]), ["unwritten"]);
}

#[test]
fn an_unknown_transaction_counts_once_it_is_read() {
    let unseen = [
        "info [:append 1 1] [:append 2 1]",
        "ok [:r 1 nil] [:r 2 nil]",
    ];
    assert_eq!(found_concurrent(&unseen), [""; 0]);
    let half = [
        "info [:append 1 1] [:append 2 1]",
        "ok [:r 1 nil] [:r 2 [1]]",
    ];
    assert_eq!(found_concurrent(&half), ["G-single"]);
}

#[test]
fn lists_must_grow_in_one_order_and_hold_each_element_once() {
    let writes = ["ok [:append 1 1]", "ok [:append 1 2]"];
    let orders = [writes[0], writes[1], "ok [:r 1 [1 2]]", "ok [:r 1 [2 1]]"];
    assert_eq!(found_concurrent(&orders), ["incompatible-order"]);
    let twice = [writes[0], writes[1], "ok [:r 1 [1 2 1]]"];
    assert_eq!(found_concurrent(&twice), ["duplicate-elements"]);
    let other = [writes[0], writes[1], "ok [:r 1 [2 1]]", "ok [:r 1 [1 1]]"];
    assert_eq!(found_concurrent(&other), ["duplicate-elements"]);
    // A read of a failed element in an order of its own is found as well.
    let both = [
        "ok [:append 1 1]",
        "fail [:append 1 2]",
        "ok [:r 1 [1]]",
        "ok [:r 1 [2]]",
    ];
    assert_eq!(found_concurrent(&both), ["incompatible-order", "G1a"]);
}

#[test]
fn a_transaction_must_agree_with_itself() {
    for steps in [
        "ok [:append 1 1] [:r 1 nil]",
        "ok [:r 1 nil] [:append 1 1] [:r 1 nil]",
        "ok [:append 1 1] [:append 1 2] [:r 1 [2 1]]",
        "ok [:r 1 [1]] [:append 1 1]",
        "ok [:r 1 nil] [:append 1 1] [:r 1 [1]] [:r 1 nil]",
    ] {
        assert!(found_concurrent(&[steps]).contains(&"internal"), "{steps}");
    }
}

#[test]
fn many_blind_appends_to_one_key_stay_few_edges() {
    let mut txns: Vec<String> = Vec::new();
    for number in 0..1_000 {
        txns.push(format!(
            "ok [:r 1 nil] [:r {} nil] [:append 2 {number}]",
            number + 10
        ));
    }
    let txns: Vec<&str> = txns.iter().map(String::as_str).collect();
    let checked = strict(&concurrent(&txns));
    assert_eq!(names(&checked), [""; 0]);
    let readers: Vec<String> = (0..1_000)
        .map(|number| format!("ok [:r 1 nil] [:append 1 {number}]"))
        .collect();
    let readers: Vec<&str> = readers.iter().map(String::as_str).collect();
    let checked = strict(&concurrent(&readers));
    assert_eq!(names(&checked), ["lost-update", "G2-item"]);
    assert!(figure(&checked, "dependencies") < 10_000);
}

#[test]
fn malformed_input_is_rejected_with_its_line() {
    let line = |operations: Operations| {
        let refused = list_append(&operations, Consistency::StrictSerializable);
        refused.unwrap_err().line
    };
    assert_eq!(
        line(sequential(&["0 ok [:append 1 1]", "1 ok [:append 1 1]"])),
        3
    );
    assert_eq!(line(sequential(&["0 ok [:w 1 1]"])), 1);
    assert_eq!(line(sequential(&["0 ok [:r 1 5]"])), 2);
    assert_eq!(line(sequential(&["0 ok [:r 1]"])), 2);
    assert_eq!(line(history("{:process 0 :type :invoke :f :read}")), 1);
}

#[test]
fn a_snapshot_isolation_history_is_not_serializable() {
    let name = "shared/histories/elle/si-without-g-single.edn";
    let above = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let Some(path) = above.map(|dir| dir.join(name)).find(|path| path.exists()) else {
        println!("skipped: there is no {name} beside the project");
        return;
    };
    let (_, events) = read(&path, Some(Format::Edn)).unwrap();
    let operations = Operations::collect(events).unwrap();
    assert!(operations.all.iter().all(|o| o.outcome == Outcome::Ok));
    assert_eq!(names(&serializable(&operations)), ["G2-item"]);
    let strictly = names(&strict(&operations));
    assert!(strictly.contains(&"G2-item") && strictly.contains(&"G-single-realtime"));
}

/// Returns the findings at snapshot isolation of a history that is valid at read committed.
fn snapshot_findings(transactions: &[&str]) -> Vec<&'static str> {
    let found = |level| names(&list_append(&concurrent(transactions), level).unwrap());
    assert_eq!(found(Consistency::ReadCommitted), [""; 0]);
    found(Consistency::SnapshotIsolation)
}

#[test]
fn the_appends_of_a_transaction_stay_complete_ordered_and_adjacent() {
    for (list, expected) in [
        ("2 1 3", &["reordered-appends"][..]),
        ("2 3", &["partial-appends"]),
        ("1 3", &["partial-appends"]),
        ("1 2 9", &["partial-appends", "G0"]),
        ("1 9 2 3", &["G0", "interleaved-appends"]),
        ("9 1 2 3", &[]),
    ] {
        let read = format!("ok [:r 1 [{list}]]");
        let operations = concurrent(&[
            "info [:append 1 1] [:append 1 2] [:append 1 3]",
            "ok [:append 1 9]",
            &read,
        ]);
        assert_eq!(
            names(&list_append(&operations, Consistency::ReadCommitted).unwrap()),
            expected,
            "{list}"
        );
    }
}

#[test]
fn write_skew_is_explained_and_passes_as_snapshot_isolation() {
    let skew = ["ok [:r 1 nil] [:append 2 7]", "ok [:r 2 nil] [:append 1 8]"];
    assert_eq!(snapshot_findings(&skew), [""; 0]);
    let operations = concurrent(&skew);
    let Verdict::Violated(findings) = serializable(&operations).verdict else {
        panic!("write skew is not serializable");
    };
    let mut edges = explain_cycle(&operations, &findings[0]).unwrap();
    assert_eq!(meaning(&edges), "write skew");
    edges.sort_by_key(|edge| edge.from);
    assert_eq!(
        edges[0].sentence,
        "T0 read key 1 and did not see 8, which T1 appended."
    );
    assert_eq!(
        edges[1].sentence,
        "T1 read key 2 and did not see 7, which T0 appended."
    );
}

#[test]
fn a_long_fork_violates_snapshot_isolation() {
    let fork = [
        "ok [:append 1 1]",
        "ok [:append 2 1]",
        "ok [:r 1 [1]] [:r 2 nil]",
        "ok [:r 1 nil] [:r 2 [1]]",
    ];
    assert_eq!(snapshot_findings(&fork), ["G-nonadjacent"]);
    assert!(first_text(&serializable(&concurrent(&fork))).ends_with("(long fork)"));
}

#[test]
fn concurrent_writers_violate_snapshot_isolation_without_a_later_read() {
    let lost = ["ok [:r 1 nil] [:append 1 1]", "ok [:r 1 nil] [:append 1 2]"];
    assert_eq!(snapshot_findings(&lost), ["lost-update"]);
    let blind = [
        "ok [:r 1 nil] [:append 2 1] [:append 3 1]",
        "ok [:r 2 nil] [:append 1 1] [:append 3 2]",
    ];
    assert_eq!(snapshot_findings(&blind), ["write-conflict"]);
    let without_budget = check(&concurrent(&blind), Consistency::SnapshotIsolation, 0).unwrap();
    assert!(matches!(without_budget.verdict, Verdict::Unknown(_)));
}

#[test]
fn a_completion_must_repeat_the_invoked_steps() {
    for completion in [
        "nil",
        "[[:r 2 nil]]",
        "[[:append 1 1]]",
        "[[:append 1 2] [:r 2 nil]]",
        "[[:append 1 1] [:r 3 nil]]",
        "[[:r 2 nil] [:append 1 1]]",
        "#{[:append 1 1] [:r 2 nil]}",
    ] {
        let text = format!("0 invoke txn [[:append 1 1] [:r 2 nil]]\n0 ok txn {completion}");
        let refused = list_append(&operations_of(&text), Consistency::default());
        assert_eq!(refused.unwrap_err().line, 2, "{completion}");
    }
}

/// Prints the time for large histories. Run with `--ignored --nocapture`.
#[test]
#[ignore = "measures speed"]
fn a_large_history_takes_seconds() {
    for (stale_in, at_the_end) in [
        (0, ""),
        (100, ""),
        (3, ""),
        // The whole history lies between this read and the appends that it missed.
        (0, "[:r 0 nil]"),
        (100, "[:r 0 nil] [:r 1 nil]"),
    ] {
        let mut text = large(100_000, stale_in);
        let broken = stale_in > 0 || !at_the_end.is_empty();
        for kind in ["invoke", "ok"] {
            text += &format!("{{:process 99 :type :{kind} :f :txn :value [{at_the_end}]}}\n");
        }
        let operations = history(&text);
        let begin = std::time::Instant::now();
        let checked = strict(&operations);
        println!(
            "{stale_in} {at_the_end:?}: {:?}, {:?}",
            begin.elapsed(),
            checked.figures
        );
        assert_eq!(matches!(checked.verdict, Verdict::Violated(_)), broken);
    }
}

/// Generates a history of 20 clients with about 100 elements per key. One read in `stale_in` misses an element, or none
/// for 0.
fn large(transactions: usize, stale_in: usize) -> String {
    let mut rng = Rng::new(1);
    let mut roll = |sides| rng.below(sides);
    let mut lists: Vec<Vec<String>> = vec![Vec::new(); transactions];
    let mut open: Vec<Option<String>> = vec![None; 20];
    let (mut text, mut begun) = (String::new(), 0);
    while begun < transactions {
        let process = roll(open.len());
        if let Some(steps) = open[process].take() {
            text += &format!("{{:process {process} :type :ok :f :txn :value [{steps}]}}\n");
            continue;
        }
        let mut steps = String::new();
        for _ in 0..1 + roll(4) {
            let key = begun / 50 + roll(5);
            if roll(2) == 0 {
                let value = lists[key].len().to_string();
                steps += &format!("[:append {key} {value}] ");
                lists[key].push(value);
            } else {
                let old = usize::from(stale_in > 0 && roll(stale_in) == 0);
                let seen = lists[key].len().saturating_sub(old);
                steps += &format!("[:r {key} [{}]] ", lists[key][..seen].join(" "));
            }
        }
        text += &format!("{{:process {process} :type :invoke :f :txn :value [{steps}]}}\n");
        open[process] = Some(steps);
        begun += 1;
    }
    text
}
