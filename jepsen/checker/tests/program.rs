//! Tests `understudy-check`, the standalone form of `understudy-jepsen check`: same verdicts and exit statuses.

use std::io::Write;
use std::process::{Command, Output, Stdio};

const READ: &str = r#"{"process": 0, "type": "invoke", "f": "write", "value": 1}
{"process": 0, "type": "ok", "f": "write", "value": 1}
{"process": 1, "type": "invoke", "f": "read"}
{"process": 1, "type": "ok", "f": "read", "value": 1}
"#;

fn check(history: &str) -> Output {
    let mut child = Command::new(env!("CARGO_BIN_EXE_understudy-check"))
        .args(["-", "--model", "register"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = child.stdin.take().unwrap();
    input.write_all(history.as_bytes()).unwrap();
    drop(input);
    child.wait_with_output().unwrap()
}

#[test]
fn standalone_program_checks_a_history() {
    let good = check(READ);
    assert_eq!(good.status.code(), Some(0));
    assert!(good.stdout.starts_with(b"linearizable\n"));
    let never_written = READ.replace(r#""read", "value": 1"#, r#""read", "value": 2"#);
    assert_eq!(check(&never_written).status.code(), Some(1));
    assert_eq!(check("no history").status.code(), Some(2));
}
