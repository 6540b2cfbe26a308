//! Reports the result of a run, on the terminal, in `results.json` and in `report.html`.

mod evidence;
mod page;
#[cfg(test)]
mod tests;

use super::evidence::Evidence;
use super::faults::AppliedFault;
use super::run::{Conclusion, RunResult};
use super::workload::CheckerReport;
use crate::checker::Verdict;
use crate::checker::page::{plural, totals};
use crate::{note, say};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;

const PAGE: &str = "report.html";
/// The measurements that the page draws, if the system has written any into the run's directory.
pub(crate) const CURVES: &str = "curves.json";
const RESULTS: &str = "results.json";
/// The maximum number of history lines printed for a violation. A minimal counterexample is rarely longer.
const LINES_SHOWN: usize = 16;
const LINE_CHARACTERS: usize = 300;

/// The description of a run in the report.
#[derive(Clone, Default, Debug)]
pub struct RunDescription {
    pub workload: String,
    pub setting: String,
    pub network: String,
    /// The command line that repeats the run.
    pub repeat: String,
    /// True if the run succeeds by finding a violation.
    pub expect_violation: bool,
}

impl RunDescription {
    pub fn exit_code(&self, conclusion: &Conclusion) -> u8 {
        match conclusion {
            Conclusion::AsPromised if self.expect_violation => 1,
            Conclusion::Violated(_) if self.expect_violation => 0,
            _ => conclusion.exit_code(),
        }
    }
}

/// Writes the reports into `store`, which already has the history and the logs, and prints the summary.
pub fn publish(
    description: &RunDescription,
    result: &RunResult,
    conclusion: &Conclusion,
    store: &Path,
    workers: usize,
) {
    let evidence = &Evidence::default();
    publish_with(description, result, evidence, conclusion, store, workers);
}

/// Like [`publish`], with the counts of the evidence.
pub(super) fn publish_with(
    description: &RunDescription,
    result: &RunResult,
    evidence: &Evidence,
    conclusion: &Conclusion,
    store: &Path,
    workers: usize,
) {
    let (summary, html) = page::render(description, result, evidence, conclusion, store, workers);
    let mut results = json(description, result, conclusion);
    evidence::add_to_json(evidence, result, &mut results);
    results["summary"] = json!(summary);
    save(&store.join(RESULTS), &format!("{results:#}"));
    let has_page = save(&store.join(PAGE), &html);

    print_observations(description, result, evidence, store);
    say!("\n{summary}");
    print_verdict(description, result, evidence, conclusion);
    say!("store: {}", store.display());
    say!("repeat: {}", description.repeat);
    if has_page {
        say!("report: {}", store.join(PAGE).display());
    }
}

/// Prints the observations and the verdict with all of its reasons. Unlike [`publish`], it writes no file.
#[deprecated(note = "use `publish`, which also writes results.json and report.html")]
pub fn print(
    description: &RunDescription,
    result: &RunResult,
    conclusion: &Conclusion,
    store: &Path,
) {
    print_observations(description, result, &Evidence::default(), store);
    let expectation = result.expectation().name();
    say!("verdict: {} ({expectation})", conclusion.name());
    for reason in conclusion.reasons() {
        say!("  {reason}");
    }
    say!("store: {}", store.display());
    say!("repeat: {}", description.repeat);
}

/// Returns whether the file was written. A full disk must not change the verdict.
fn save(path: &Path, text: &str) -> bool {
    std::fs::write(path, text)
        .inspect_err(|error| note!("cannot write {}: {error}", path.display()))
        .is_ok()
}

fn print_observations(
    description: &RunDescription,
    result: &RunResult,
    evidence: &Evidence,
    store: &Path,
) {
    say!(
        "{}: {}; {}",
        description.workload,
        description.setting,
        description.network
    );
    for (index, applied) in result.faults.iter().enumerate() {
        let counts = evidence::of_fault(evidence, index).map(|it| format!("; evidence: {it}"));
        say!(
            "  {}{}",
            describe_fault(applied),
            counts.unwrap_or_default()
        );
    }
    let (ok, fail, info) = result.counts.sums();
    let rate = (ok + fail + info) as f64 / result.worked.as_secs_f64().max(1e-9);
    // A run that ended early has no counts.
    if !result.counts.0.is_empty() {
        say!(
            "{} operations in {:.1} s ({rate:.0}/s): {ok} ok, {fail} fail, {info} info",
            ok + fail + info,
            result.worked.as_secs_f64()
        );
    }
    for line in evidence::of_traffic(evidence) {
        say!("  all {line}");
    }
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
            Ok(_) if result.faults.is_empty() => {}
            Ok(took) => say!(
                "healthy at most {:.1} s after the last fault",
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
            say!("  proof in history.jsonl:");
            print_lines(&store.join("history.jsonl"), &report.lines);
        }
    }
    for crash in &result.crashes {
        say!("{} ended by itself ({}):", crash.member, crash.status);
        crash.last_lines.iter().for_each(|line| say!("    {line}"));
    }
}

fn print_verdict(
    description: &RunDescription,
    result: &RunResult,
    evidence: &Evidence,
    conclusion: &Conclusion,
) {
    let words = verdict_words(description, conclusion);
    match description.expect_violation {
        true => say!("verdict: {words}"),
        false => say!("verdict: {words} ({})", result.expectation().name()),
    }
    for report in &result.found {
        let operations = plural(report.operations, "operation");
        match report.verdict {
            Verdict::Unknown(_) => say!(
                "  property: {}; no verdict on {operations}",
                report.property
            ),
            _ => say!("  property: {}; {operations} judged", report.property),
        }
        if let Some(counts) = evidence.of_checker(report.checker) {
            say!("  evidence: {}", evidence::of_property(counts));
        }
        for caveat in report.caveats() {
            say!("  warning: {caveat}");
        }
    }
    for problem in problems(result, conclusion) {
        say!("  {problem}");
    }
}

fn verdict_words(description: &RunDescription, conclusion: &Conclusion) -> &'static str {
    match conclusion {
        Conclusion::AsPromised if description.expect_violation => {
            "no violation, but one was expected"
        }
        Conclusion::Violated(_) if description.expect_violation => "violation, as expected",
        _ => conclusion.name(),
    }
}

/// Returns the reasons for the conclusion, the errors of the harness, and missing failovers.
/// Findings of checkers are reported elsewhere.
fn problems(result: &RunResult, conclusion: &Conclusion) -> Vec<String> {
    let mut problems = conclusion.reasons();
    if let Conclusion::Violated(_) = conclusion {
        for report in &result.found {
            problems.retain(|reason| !reason.starts_with(&format!("{}: ", report.checker)));
        }
        problems.extend(result.broken.iter().cloned());
        problems.extend(result.failovers.missing.iter().cloned());
    }
    problems.extend(result.failovers.remarks.iter().cloned());
    problems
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
        applied.name(),
        applied.what
    )
}

fn describe(report: &CheckerReport) -> String {
    let verdict = match &report.verdict {
        Verdict::Holds => "holds".to_string(),
        Verdict::Unknown(why) => format!("unknown: {why}"),
        Verdict::Violated(findings) => {
            let first = findings.first().map_or("", |first| first.text.as_str());
            format!(
                "VIOLATED, {}; first finding: {first}",
                totals(findings, &report.figures)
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
    let last = match &result.last {
        Some(Ok(reads)) => json!({"reads": reads}),
        Some(Err(problem)) => json!({"not": problem}),
        None => Value::Null,
    };
    json!({
        "verdict": conclusion.name(),
        "exit_code": description.exit_code(conclusion),
        "reasons": conclusion.reasons(),
        "remarks": result.failovers.remarks,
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
        "final_operations": last,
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
        "fault": applied.name(),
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
        "property": report.property,
        "verdict": verdict,
        "findings": findings,
        "lines": report.lines,
        "operations": report.operations,
        "unknown": report.unknown,
        "figures": figures,
    })
}
