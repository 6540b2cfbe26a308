//! Tests the sentences and the limits of the page. `tests/report_page` tests its layout in a browser.

use super::*;
use crate::CheckResult;
use crate::cli::ModelName;
use crate::history::{History, Operation, Operations, Outcome};
use crate::linearizable::Settings;
use crate::report::testing::operations_of;
use clap::ValueEnum;

/// Parses operations that run one after the other, as `outcome f value` with `;` between them.
fn sequence(text: &str) -> Operations {
    let events = text.split("; ").enumerate().map(|(process, operation)| {
        let (_, call) = operation.split_once(' ').unwrap();
        let call = if call.starts_with("read") {
            "read"
        } else {
            call
        };
        format!("{process} invoke {call}\n{process} {operation}\n")
    });
    operations_of(&events.collect::<String>())
}

fn check(model: &str, operations: &Operations) -> CheckResult {
    let settings = Settings {
        threads: 1,
        memory_bytes: 1 << 28,
        explain: true,
    };
    let model = ModelName::from_str(model, false).unwrap();
    model
        .check(operations, settings, Default::default(), &|| {})
        .unwrap()
}

/// Returns the verdict sentence and the page.
fn report(model: &str, operations: &Operations) -> (String, String) {
    let result = check(model, operations);
    let page = Page::of_history(
        "history".to_string(),
        Checked::new(operations, &result, model, "property", None),
    );
    (page.summary.clone(), page.render())
}

#[test]
fn a_register_sentence_claims_only_what_the_history_shows() {
    for (history, expected) in [
        (
            "ok write 1; ok write 2; ok read 1",
            "At line 6 process 2 read 1 from the register. By line 4 it had been replaced by 2.",
        ),
        (
            "ok write 1; ok write 2; ok write 1; ok write 3; ok read 1",
            "By line 8 it had been replaced by 3.",
        ),
        (
            "info write 1; ok read 1; ok write 2; ok read 1",
            "By line 6 it had been replaced by 2.",
        ),
        (
            "ok write 1; ok write 2; ok cas [1 3]",
            "a cas of process 2 found 1",
        ),
        (
            "ok write 1; ok read nil",
            "By line 2 the value was already 1.",
        ),
        (
            "fail write 1; ok read 1",
            "Every write of that value until then failed.",
        ),
        (
            "ok read 1; ok write 1",
            "No write of that value had begun by then.",
        ),
        // The cas may have written 1 at any time, so nothing certainly replaced that value.
        ("info cas [7 1]; ok write 2; ok read 1", "No order"),
        (
            "ok write 1; ok read 1",
            "No violation was found in 2 operations.",
        ),
    ] {
        let (sentence, _) = report("cas-register", &sequence(history));
        assert!(sentence.contains(expected), "{history}: {sentence}");
    }
}

#[test]
fn the_failed_write_of_the_value_is_drawn() {
    let (_, page) = report("register", &sequence("ok write 5; fail write 1; ok read 1"));
    assert!(page.contains("<code>write 1</code>") && page.contains("<b>failed</b>"));
    assert!(page.contains("nothing but 5."));
}

#[test]
fn the_listed_values_include_every_result_that_the_checker_accepts() {
    let outcomes = ["ok", "fail", "info"];
    for case in 0..27 {
        let [a, b, c] = [1, 3, 9].map(|digit| outcomes[case / digit % 3]);
        let history = |value| {
            sequence(&format!(
                "ok write 1; {a} write 2; {b} write 3; {c} write 4; ok read {value}"
            ))
        };
        let wrong = history(9);
        let result = check("register", &wrong);
        let caption = Checked::new(&wrong, &result, "register", "", None)
            .proof
            .unwrap()
            .caption
            .unwrap();
        for value in 1..=4 {
            let legal = matches!(check("register", &history(value)).verdict, Verdict::Holds);
            assert_eq!(
                caption.contains(&value.to_string()),
                legal,
                "{a} {b} {c}: {caption}"
            );
        }
    }
}

#[test]
fn times_count_from_the_start_and_tell_the_operations_apart() {
    let mut operations = sequence("ok write 1; ok write 2; ok read 1");
    for operation in &mut operations.all {
        let time = |event| Some(1_700_000_000_000_000_000 + i64::from(event) * 1_000_000);
        (operation.time_ns, operation.end_time_ns) =
            (time(operation.invoked), time(operation.ended));
    }
    let (sentence, _) = report("register", &operations);
    assert!(
        sentence.starts_with("At 0.005 s") && sentence.contains("By 0.003 s"),
        "{sentence}"
    );

    operations.all[0].time_ns = Some(i64::MIN);
    operations.all[1].end_time_ns = Some(i64::MAX);
    assert!(report("register", &operations).0.starts_with("At line 6"));
}

#[test]
fn all_lost_elements_are_counted_and_unacknowledged_ones_separately() {
    let adds: String = (1..=1_216)
        .map(|element| format!("ok add {element}; "))
        .collect();
    let (sentence, page) = report(
        "set-full",
        &sequence(&format!("info add 0; ok read [0]; {adds}ok read [1]")),
    );
    assert_eq!(
        sentence,
        "1,215 of 1,216 acknowledged elements are lost. So is 1 other element that a read had seen."
    );
    assert!(page.contains("Findings: 1,216 lost"));
    let (sentence, _) = report("set-full", &sequence("ok add 1; ok add 2; ok read nil"));
    assert_eq!(sentence, "2 of 2 acknowledged elements are lost.");
}

#[test]
fn values_are_escaped_and_cut() {
    let value = format!("\"<script>\u{202e}{}\"", "x".repeat(100_000));
    let (sentence, page) = report(
        "register",
        &sequence(&format!("ok write {value}; ok write 2; ok read {value}")),
    );
    assert!(sentence.len() < 150 && page.len() < 30_000);
    assert!(
        page.contains("&lt;script&gt;") && !page.contains("<script") && !page.contains('\u{202e}')
    );
}

#[test]
fn a_million_operations_make_a_small_page() {
    let mut operations = sequence("ok write 1");
    let (result, write) = (check("register", &operations), operations.all[0].clone());
    let operation = |index: i64| Operation {
        outcome: [Outcome::Ok, Outcome::Failed, Outcome::Unknown][index as usize % 3],
        time_ns: Some(index * 1_000_000),
        end_time_ns: Some(index * 1_000_000 + 1.2_f64.powi(index as i32 % 101) as i64),
        ..write.clone()
    };
    operations.all = (0..1_000_000).map(operation).collect();
    let mut page = Page::of_history(
        String::new(),
        Checked::new(&operations, &result, "register", "", None),
    );
    for index in 0..10_000 {
        let began_ns = index * 100_000_000;
        let member = format!("servers-{}", index % 100);
        page.run.primaries.push((began_ns, vec![member.clone()]));
        page.run.faults.push(Fault {
            name: "kill".to_string(),
            targets: member,
            began_ns,
            ended_ns: began_ns + 1,
            effect: Effect::Installed,
        });
    }
    let bytes = page.render().len();
    assert!(bytes < 500_000, "{bytes} bytes");
}

#[test]
fn names_nodes_and_faults_come_from_the_history() {
    let events = [
        ":nemesis :type :info :f :start-partition",
        ":nemesis :type :info :f :start-partition :value :majority",
        ":nemesis :type :info :f :begin-kill-one",
        ":nemesis :type :info :f :kill-one :value \"skipped: no target\"",
        ":nemesis :type :info :f :stop-partition",
        ":nemesis :type :info :f :kill",
        ":alice :type :invoke :f :read :value nil",
        ":alice :type :ok :f :read :value 1 :node \"east\"",
    ];
    let lines = (0..)
        .zip(events)
        .map(|(time, event)| format!("{{:time {time} :process {event}}}\n"));
    let input = std::io::Cursor::new(lines.collect::<String>());
    let history = History::read_from(input, &Default::default()).unwrap();
    let result = check("register", &history.operations);
    let page = Page::of_history(
        String::new(),
        Checked::of(&history, &result, "register", "", None),
    );
    assert!(page.summary.contains("process alice read 1") && page.render().contains(", east"));
    let installed = page
        .run
        .faults
        .iter()
        .filter(|fault| fault.effect == Effect::Installed);
    let spans: Vec<_> = installed
        .map(|fault| {
            (
                &*fault.name,
                &*fault.targets,
                fault.began_ns,
                fault.ended_ns,
            )
        })
        .collect();
    assert_eq!(spans, [("partition", "majority", 0, 4), ("kill", "", 5, 7)]);
}

#[test]
fn incompatible_lists_are_shown_where_they_differ() {
    let history = "ok txn [[:append 0 1]]; ok txn [[:append 0 2]]; ok txn [[:r 0 [1 2]]]; ok txn [[:r 0 [2 1]]]";
    let (_, page) = report("list-append", &sequence(history));
    assert!(page.contains("Element 1 of key 0 is 1 in T2, and 2 in T3."));
}

#[test]
fn a_check_that_timed_out_does_not_claim_to_have_judged_everything() {
    let operations = sequence("ok add 1; ok read []");
    let result = CheckResult {
        verdict: check("set-full", &operations).verdict,
        ..crate::time_limit::TimedOut::default().into_result()
    };
    let scope = Checked::new(&operations, &result, "set-full", "", None).scope();
    assert!(scope.contains("The time limit ended"), "{scope}");
}
