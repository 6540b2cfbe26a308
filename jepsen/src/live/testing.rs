//! Builds histories for the tests of the evidence and of the probes.

use crate::checker::history::Operations;
use crate::checker::history::read::read_from;
use crate::faults::{AppliedFault, FaultKind, FaultOutcome, Target};
use std::io::Cursor;
use std::time::Duration;

/// Parses a sequence of operations and faults, separated by semicolons. An operation is `[process:]f key argument result`
/// in JSON without spaces, where `-` is null, and the result may be `fail` or `info`. The word `kill` is a fault.
pub fn history(text: &str) -> (Operations, Vec<AppliedFault>) {
    let (mut lines, mut faults) = (String::new(), Vec::new());
    for (at_ns, step) in (0..).step_by(10).zip(text.split(';')) {
        let json = |word| if word == "-" { "null" } else { word };
        let words = Vec::from_iter(step.split_whitespace().map(json));
        let [f, key, argument, result] = words[..] else {
            assert_eq!(words, ["kill"]);
            faults.push(AppliedFault {
                wanted: "kill".to_string(),
                kind: FaultKind::Kill(Target::All),
                began_ns: at_ns,
                ended_ns: at_ns + 1,
                held: Duration::ZERO,
                what: String::new(),
                isolated: None,
                outcome: FaultOutcome::Installed,
            });
            continue;
        };
        let (process, f) = f.split_once(':').unwrap_or(("0", f));
        let (outcome, result) = match result {
            "fail" | "info" => (result, argument),
            _ => ("ok", result),
        };
        let key = match key {
            "null" => String::new(),
            key => format!(r#""key":{key},"#),
        };
        for (kind, value, time) in [("invoke", argument, at_ns), (outcome, result, at_ns + 1)] {
            lines += &format!(
                r#"{{"process":{process},"type":"{kind}","f":"{f}",{key}"value":{value},"time":{time}}}"#
            );
            lines.push('\n');
        }
    }
    let (_, events) = read_from(Cursor::new(lines), None).unwrap();
    (Operations::collect(events).unwrap(), faults)
}
