//! Checks the JSON, exit statuses, workloads, faults and system files of `understudy-jepsen`. Its command `check` is the
//! code of `understudy-check`. `jepsen/tests/check_command.rs` includes this file.

#[path = "../facts.rs"]
mod facts;
#[path = "../json.rs"]
mod json;

use facts::Facts;
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::Command;

const HISTORY: &str = r#"{"process": 0, "type": "invoke", "f": "add", "value": 1, "unknown_field": 1}
{"process": 0, "type": "ok", "f": "add", "value": 1}
"#;
const READ: &str = r#"{"process": 1, "type": "invoke", "f": "read"}
{"process": 1, "type": "ok", "f": "read", "value": [1], "node": "n1"}
"#;

/// Records the exit status, and returns the standard output and standard error.
fn run(dir: &Path, line: &str, facts: &mut Facts) -> [String; 2] {
    let mut command = Command::new(env!("CARGO_BIN_EXE_understudy-jepsen"));
    let output = command
        .args(line.split(' '))
        .current_dir(dir)
        .output()
        .unwrap();
    facts.insert(format!("{line}: status {}", output.status.code().unwrap()));
    [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap())
}

#[test]
fn outputs_are_those_that_were_released() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, mut facts) = (dir.path(), Facts::new());
    for (name, end) in [
        ("correct", READ),
        ("lost", READ.replace("[1]", "[]").as_str()),
        ("unread", ""),
        ("invalid", "{nonsense}\n"),
    ] {
        fs::write(dir.join(name), format!("{HISTORY}{end}")).unwrap();
        for model in ["set", "set-full"] {
            let line = format!("check {name} --model {model} --json");
            let [stdout, stderr] = run(dir, &line, &mut facts);
            let document: Value = serde_json::from_str(&stdout).expect(&stderr);
            facts.insert(format!("{line}: verdict {}", document["verdict"]));
            json::fields(&format!("{line}: "), &document, &[], &mut facts);
        }
    }
    for line in [
        "fuzz --seeds 1",
        "replay 1",
        "replay 1 --mutant unknown",
        "test --workload unknown",
    ] {
        run(dir, line, &mut facts);
    }
    run(dir, "init example", &mut facts);
    for line in ["test --list", "test --list --system example/system.toml"] {
        let [list, _] = run(dir, line, &mut facts);
        let names = list
            .lines()
            .filter_map(|row| row.strip_prefix("  ")?.split(' ').next());
        facts.extend(
            names
                .filter(|name| !name.is_empty())
                .map(|name| format!("{line}: {name}")),
        );
    }
    for table in ["", "defaults.", "groups.NAME."] {
        fs::write(dir.join("invalid.toml"), format!("{table}unknown = 1")).unwrap();
        let [_, error] = run(dir, "test --system invalid.toml", &mut facts);
        facts.extend(
            json::expected_fields(&error).map(|key| format!("a system file takes {table}{key}")),
        );
    }
    facts::assert_recorded("outputs-harness.txt", &facts);
}

#[test]
#[ignore = "starts real processes; the gate's part `released` runs it"]
fn fields_of_results_are_those_that_were_released() {
    let (dir, mut facts) = (tempfile::tempdir().unwrap(), Facts::new());
    run(dir.path(), "init example", &mut facts);
    // A pause does not trigger the example's deliberate bug.
    let line = "test --system example/system.toml --plain --seed 1 --workload set --nemesis pause --time 1s";
    let [stdout, stderr] = run(dir.path(), line, &mut facts);
    let store = stdout
        .lines()
        .find_map(|line| line.strip_prefix("store: "))
        .expect(&stderr);
    let results = fs::read(dir.path().join(store).join("results.json")).unwrap();
    let varying = [".figures", ".remarks", ".why"].map(String::from);
    json::fields(
        "results.json: ",
        &serde_json::from_slice(&results).unwrap(),
        &varying,
        &mut facts,
    );
    facts::assert_recorded("results-harness.txt", &facts);
}
