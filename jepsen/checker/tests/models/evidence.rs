//! A pass needs a successful operation that observes the state.

use crate::models::{check, sequential};
use clap::ValueEnum;
use understudy_checker::Verdict;
use understudy_checker::cli::{ModelChoice, ModelName, parse_value};
use understudy_checker::history::{Operations, edn::EdnEvents};
use understudy_checker::linearizable::Settings;

const REASON: &str = "no successful operation observed the state";

fn judge(choice: &ModelChoice, history: &str) -> Verdict {
    let settings = Settings {
        threads: 1,
        memory_bytes: 1 << 28,
        explain: true,
    };
    choice.validate().unwrap();
    let operations = Operations::collect(EdnEvents::new(history.as_bytes())).unwrap();
    choice.judge(&operations, settings, None).unwrap().verdict
}

#[test]
fn no_model_passes_an_empty_history() {
    for model in ModelName::value_variants() {
        let mut choice = ModelChoice::default();
        choice.model = Some(*model);
        let verdict = judge(&choice, "");
        assert!(
            matches!(&verdict, Verdict::Unknown(why) if why.contains(REASON)),
            "{model:?}: {verdict:?}"
        );
    }
}

#[test]
fn only_a_result_that_depends_on_the_state_is_evidence() {
    for (model, blind, observing) in [
        ("register", "write 1 -> 1; read nil -> ?", "read nil -> 1"),
        (
            "cas-register",
            "write 1 -> 1; cas [1 1] -> ?",
            "cas [1 2] -> true",
        ),
        ("cas-register", "write 1 -> true", "cas [3 2] -> false"),
        (
            "cas-register-kv",
            "write [1 1] -> [1 1]",
            "read [1 nil] -> [1 1]",
        ),
        (
            "kv",
            r#"put [1 "a"] -> [1 nil]; append [1 "b"] -> [1 nil]"#,
            r#"get [1 nil] -> [1 "ab"]"#,
        ),
        (
            "kv",
            r#"put [1 "a"] -> [1 nil]; append [1 "aa"] -> [1 nil]"#,
            r#"get [1 nil] -> [1 "aaa"]"#,
        ),
        ("mutex", "acquire nil -> ?", "acquire nil -> nil"),
        ("set", "add 1 -> 1", "add 2 -> true"),
        ("counter", "add 1 -> 1; add 2 -> 2", "inc nil -> 4"),
        (
            "queue",
            "enqueue 1 -> 1; dequeue nil -> ?",
            "dequeue nil -> 1",
        ),
        (
            "queue",
            "enqueue 1 -> 1; enqueue 1 -> 1",
            "dequeue nil -> 1",
        ),
        (
            "transactions",
            "txn [[:w 1 1] [:append 2 1]] -> nil; txn nil -> [[:w 1 1] [:r 1 1]]",
            "txn [[:cas 1 [1 2]]] -> nil",
        ),
        (
            "multi-register",
            "txn nil -> [[:w 1 1] [:r 1 nil]]",
            "txn nil -> [[:r 1 1]]",
        ),
        (
            "list-append",
            "txn [[:append 1 1]] -> nil",
            "txn nil -> [[:r 1 [1]]]",
        ),
    ] {
        let run = check(&sequential(blind), &["--model", model]);
        assert_eq!(run.status, 3, "{blind}: {run:?}");
        assert!(run.json["why"].as_str().unwrap().contains(REASON));
        let run = check(
            &sequential(blind),
            &["--model", model, "--allow-unobserved"],
        );
        assert_eq!(run.status, if model == "list-append" { 2 } else { 0 });
        let run = check(
            &sequential(&format!("{blind}; {observing}")),
            &["--model", model],
        );
        assert_eq!(run.status, 0, "{observing}: {run:?}");
    }
}

#[test]
fn a_read_before_all_updates_gives_a_warning() {
    let warning = |operations: &str| {
        check(&sequential(operations), &["--model", "register"]).json["warning"].to_string()
    };
    let start = "read nil -> nil; write 1 -> 1";
    assert!(warning(start).contains("before the first update"));
    assert_eq!(warning(&format!("{start}; read nil -> 1")), "null");
}

#[test]
fn every_success_is_evidence_for_a_model_program() {
    let mut choice = ModelChoice::default();
    choice.command = Some("while read l; do echo [1]; done".to_string());
    choice.initial = Some(parse_value("1").unwrap());
    let verdict = |operations| judge(&choice, &sequential(operations));
    assert!(matches!(verdict("poke 1 -> ?"), Verdict::Unknown(why) if why.contains(REASON)));
    assert!(matches!(verdict("poke 1 -> 1"), Verdict::Holds));
}

#[test]
fn a_choice_names_exactly_one_model() {
    let mut choice = ModelChoice::default();
    assert!(choice.validate().is_err());
    choice.model = Some(ModelName::Register);
    choice.command = Some("true".to_string());
    assert!(choice.validate().is_err());
    (choice.command, choice.by_key) = (None, true);
    assert!(choice.validate().is_err());
}
