//! Tests `--consistency` and `--fresh-reads` through the program.

use std::path::Path;
use std::process::Command;

/// Checks successful operations of one process, each `(f, value)`. Returns the status, standard output and error.
fn check(name: &str, operations: &[(&str, &str)], flags: &str) -> (i32, String, String) {
    let mut history = String::new();
    for (f, value) in operations {
        for kind in ["invoke", "ok"] {
            history += &format!("{{:process 0 :type :{kind} :f :{f} :value {value}}}\n");
        }
    }
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("levels-{name}.edn"));
    std::fs::write(&path, history).unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_understudy-check"))
        .arg(path)
        .args(flags.split(' '))
        .output()
        .unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (
        output.status.code().unwrap(),
        text(output.stdout),
        text(output.stderr),
    )
}

#[test]
fn the_verdict_names_the_weaker_levels() {
    let skew = "[[:r 2 nil] [:append 1 1]]";
    let lost_update = "[[:r 1 nil] [:r 2 nil] [:append 2 2] [:append 1 1]]";
    for (second, level, status, verdict) in [
        (skew, "serializable", 1, "not-linearizable"),
        (skew, "snapshot-isolation", 0, "snapshot-isolation"),
        (
            lost_update,
            "snapshot-isolation",
            1,
            "not-snapshot-isolation",
        ),
        (lost_update, "read-committed", 0, "read-committed"),
        ("[[:r 1 [9]]]", "read-committed", 1, "not-read-committed"),
    ] {
        let history = [("txn", "[[:r 1 nil] [:append 2 1]]"), ("txn", second)];
        let flags = format!("--model list-append --consistency {level}");
        let (code, text, _) = check("words", &history, &flags);
        assert_eq!((code, text.lines().next()), (status, Some(verdict)));
        let (_, json, _) = check("words", &history, &format!("{flags} --json"));
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(&json).unwrap()["verdict"],
            verdict
        );
    }
}

#[test]
fn a_flag_that_the_model_ignores_is_refused_or_reported() {
    for (flag, status) in [
        ("--consistency snapshot-isolation", 2),
        ("--consistency read-committed", 2),
        ("--fresh-reads", 2),
        ("--consistency serializable", 0),
    ] {
        let (code, _, error) = check(
            "ignored",
            &[("write", "1"), ("read", "1")],
            &format!("--model register {flag}"),
        );
        assert_eq!(code, status, "{flag}");
        assert!(error.contains("applies only to"), "{error}");
    }
}

#[test]
fn fresh_reads_must_show_acknowledged_updates() {
    let bank = [
        ("read", "{0 5, 1 5}"),
        ("transfer", "[0 1 2]"),
        ("read", "{0 5, 1 5}"),
    ];
    let set = [("add", "1"), ("read", "[]"), ("read", "[1]")];
    for (model, history, finding) in [
        ("bank", bank, "at least 3 and at most 3"),
        ("set-full", set, "stale:"),
    ] {
        assert_eq!(check("fresh", &history, &format!("--model {model}")).0, 0);
        let (code, text, _) = check("fresh", &history, &format!("--model {model} --fresh-reads"));
        assert!(code == 1 && text.contains(finding), "{text}");
    }
}
