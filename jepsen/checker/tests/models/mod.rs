//! Tests the models of the linearizability search, model programs and the time limit through `understudy-check`.

mod caveats;
mod counterexamples;
mod evidence;
mod model_program;
mod proof_sizes;
mod queue;
mod released_api;
mod results;
mod time_limit;

use std::process::Command;

#[derive(Debug)]
struct Run {
    status: i32,
    json: serde_json::Value,
    stderr: String,
}

/// Checks an EDN history. Returns only when every process that inherited the checker's standard error has ended.
fn check(history: &str, flags: &[&str]) -> Run {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, history).unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_understudy-check"))
        .arg(file.path())
        .arg("--json")
        .args(flags)
        .output()
        .unwrap();
    Run {
        status: output.status.code().unwrap(),
        json: serde_json::from_slice(&output.stdout).unwrap_or_default(),
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

/// Checks an EDN history. Returns the text that the checker prints, and its page.
fn text_and_page(history: &str, flags: &[&str]) -> (String, String) {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("history.edn"), history).unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_understudy-check"))
        .current_dir(&directory)
        .args(["history.edn", "--timeline", "page.html"])
        .args(flags)
        .output()
        .unwrap();
    let page = std::fs::read_to_string(directory.path().join("page.html")).unwrap();
    (String::from_utf8(output.stdout).unwrap(), page)
}

fn event(process: usize, kind: &str, f: &str, value: impl std::fmt::Display) -> String {
    format!("{{:process {process} :type :{kind} :f :{f} :value {value}}}\n")
}

/// Builds a history from operations like `write 1 -> nil; read nil -> 1`. The result `?` is an unknown outcome.
fn sequential(operations: &str) -> String {
    let mut history = String::new();
    for (process, operation) in operations.split("; ").enumerate() {
        let (f, rest) = operation.split_once(' ').unwrap();
        let (argument, result) = rest.split_once(" -> ").unwrap();
        history += &event(process, "invoke", f, argument);
        history += &match result {
            "?" => event(process, "info", f, "nil"),
            _ => event(process, "ok", f, result),
        };
    }
    history
}
