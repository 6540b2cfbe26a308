//! Reports the result of a run, on the terminal and in `results.json`.

use super::faults::AppliedFault;
use super::run::{Conclusion, RunResult};
use super::workload::CheckerReport;
use crate::checker::Verdict;
use crate::say;
use serde_json::{Value, json};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;

/// The maximum number of history lines printed for a violation. A minimal counterexample is rarely longer.
const LINES_SHOWN: usize = 16;
const LINE_CHARACTERS: usize = 300;

/// The description of a run in the report.
#[derive(Clone, Debug)]
pub struct RunDescription {
    pub workload: String,
    pub setting: String,
    pub network: String,
    /// The command line that repeats the run.
    pub repeat: String,
}

pub fn print(
    description: &RunDescription,
    result: &RunResult,
    conclusion: &Conclusion,
    store: &Path,
) {
    say!(
        "{}: {}; {}",
        description.workload,
        description.setting,
        description.network
    );
    for applied in &result.faults {
        say!("  {}", describe_fault(applied));
    }
    let (ok, fail, info) = result.counts.sums();
    let rate = (ok + fail + info) as f64 / result.worked.as_secs_f64().max(1e-9);
    say!(
        "{} operations in {:.1} s ({rate:.0}/s): {ok} ok, {fail} fail, {info} info",
        ok + fail + info,
        result.worked.as_secs_f64()
    );
    for (f, counted) in &result.counts.0 {
        let ms = |quantile| counted.took.value_at_quantile(quantile) as f64 / 1e3;
        say!(
            "  {f}: {} ok, {} fail, {} info; p50 {:.1} ms, p99 {:.1} ms, longest {:.0} ms",
            counted.ok,
            counted.fail,
            counted.info,
            ms(0.5),
            ms(0.99),
            counted.took.max() as f64 / 1e3
        );
    }
    if let Some(healed) = &result.healed {
        match healed {
            Ok(took) => say!(
                "whole at most {:.1} s after the last fault",
                took.as_secs_f64()
            ),
            Err(problem) => say!("{problem}"),
        }
    }
    for report in &result.found {
        say!(
            "{} ({:.1} s)",
            describe(report),
            result.judging.as_secs_f64()
        );
        if !report.lines.is_empty() {
            say!("  evidence in history.jsonl:");
            print_lines(&store.join("history.jsonl"), &report.lines);
        }
    }
    for crash in &result.crashes {
        say!("{} ended by itself ({}):", crash.member, crash.status);
        crash.last_lines.iter().for_each(|line| say!("    {line}"));
    }
    let expectation = result.expectation().name();
    say!("verdict: {} ({expectation})", conclusion.name());
    conclusion
        .reasons()
        .iter()
        .for_each(|reason| say!("  {reason}"));
    say!("store: {}", store.display());
    say!("repeat: {}", description.repeat);
}

/// Prints the given lines of the history, truncated to fit a screen.
fn print_lines(history: &Path, lines: &[u64]) {
    let Ok(file) = File::open(history) else {
        return;
    };
    let shown = &lines[..lines.len().min(LINES_SHOWN)];
    for (number, line) in (1..).zip(BufReader::new(file).lines()) {
        let Ok(line) = line else { return };
        if shown.contains(&number) {
            let line: String = line.chars().take(LINE_CHARACTERS).collect();
            say!("    {number}: {line}");
        }
        if shown.last().is_none_or(|last| number >= *last) {
            break;
        }
    }
    if lines.len() > shown.len() {
        say!(
            "    and {} more; results.json names them",
            lines.len() - shown.len()
        );
    }
}

fn describe_fault(applied: &AppliedFault) -> String {
    let why = match applied.outcome.why() {
        "" => String::new(),
        why => format!(" ({why})"),
    };
    format!(
        "{:6.1} to {:5.1} s  {}{why}: {} {}",
        applied.began_ns as f64 / 1e9,
        applied.ended_ns as f64 / 1e9,
        applied.outcome.name(),
        applied.kind.name(),
        applied.what
    )
}

fn describe(report: &CheckerReport) -> String {
    let verdict = match &report.verdict {
        Verdict::Holds => "holds".to_string(),
        Verdict::Unknown(why) => format!("unknown: {why}"),
        Verdict::Violated(findings) => {
            let first = findings.first().map_or("", |first| first.text.as_str());
            let name = findings.first().map_or("", |first| first.name);
            format!(
                "VIOLATED, {} findings, first {name}: {first}",
                findings.len()
            )
        }
    };
    let figures: Vec<String> = report
        .figures
        .iter()
        .map(|(name, figure)| format!("{figure} {name}"))
        .collect();
    format!(
        "{}: {verdict}; {} operations, {} of them unknown; {}",
        report.checker,
        report.operations,
        report.unknown,
        figures.join(", ")
    )
}

pub fn json(description: &RunDescription, result: &RunResult, conclusion: &Conclusion) -> Value {
    let functions: serde_json::Map<String, Value> = result
        .counts
        .0
        .iter()
        .map(|(f, counted)| {
            let figures = json!({
                "ok": counted.ok,
                "fail": counted.fail,
                "info": counted.info,
                "p50_us": counted.took.value_at_quantile(0.5),
                "p99_us": counted.took.value_at_quantile(0.99),
                "max_us": counted.took.max(),
            });
            (f.to_string(), figures)
        })
        .collect();
    let healed = match &result.healed {
        Some(Ok(took)) => json!({"after_ms": took.as_millis() as u64}),
        Some(Err(problem)) => json!({"not": problem}),
        None => Value::Null,
    };
    json!({
        "verdict": conclusion.name(),
        "exit_code": conclusion.exit_code(),
        "reasons": conclusion.reasons(),
        "promise": result.expectation().name(),
        "workload": description.workload,
        "setting": description.setting,
        "network": description.network,
        "repeat": description.repeat,
        "worked_ms": result.worked.as_millis() as u64,
        "functions": functions,
        "faults": result.faults.iter().map(fault_json).collect::<Vec<_>>(),
        "checkers": result.found.iter().map(checker_json).collect::<Vec<_>>(),
        "crashes": result.crashes.iter().map(|crash| json!({
            "member": crash.member,
            "at_ns": crash.at_ns,
            "status": crash.status,
            "last_lines": crash.last_lines,
        })).collect::<Vec<_>>(),
        "healed": healed,
        "inspected": result.inspected,
        "traffic": result.traffic.map(|traffic| json!({
            "packets": traffic.packets,
            "bytes": traffic.bytes,
            "overflowed": traffic.overflowed,
        })),
    })
}

fn fault_json(applied: &AppliedFault) -> Value {
    json!({
        "wanted": applied.wanted,
        "fault": applied.kind.name(),
        "what": applied.what,
        "outcome": applied.outcome.name(),
        "why": applied.outcome.why(),
        "began_ns": applied.began_ns,
        "ended_ns": applied.ended_ns,
        "held_ms": applied.held.as_millis() as u64,
    })
}

fn checker_json(report: &CheckerReport) -> Value {
    let (verdict, findings) = match &report.verdict {
        Verdict::Holds => ("holds", Vec::new()),
        Verdict::Unknown(why) => ("unknown", vec![json!({"text": why})]),
        Verdict::Violated(findings) => {
            let findings = findings.iter();
            let findings =
                findings.map(|finding| json!({"name": finding.name, "text": finding.text}));
            ("violated", findings.collect())
        }
    };
    let figures: serde_json::Map<String, Value> = report
        .figures
        .iter()
        .map(|(name, figure)| (name.to_string(), json!(figure)))
        .collect();
    json!({
        "checker": report.checker,
        "verdict": verdict,
        "findings": findings,
        "lines": report.lines,
        "operations": report.operations,
        "unknown": report.unknown,
        "figures": figures,
    })
}
