//! The command `check`, which checks a history from any system and prints the anomalies.
//!
//! Exit codes: 0 the history is valid, 1 it is invalid, 2 the input is unusable, 3 unknown (out of memory).

mod bench;
mod model_name;

pub use model_name::ModelName;

use crate::elle::Consistency;
use crate::history::{Format, InputError, NEVER, Operation, Operations, Outcome, read};
use crate::page::{Checked, Page};
use crate::{CheckResult, Finding, Verdict};
use crate::{note, say};
use clap::Args;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::Instant;

pub const HOLDS: u8 = 0;
pub const VIOLATED: u8 = 1;
pub const UNUSABLE: u8 = 2;
pub const UNKNOWN: u8 = 3;

/// The maximum number of a finding's operations that are printed. `--json` has all of them.
const SHOWN_MAX: usize = 40;

#[derive(Args)]
#[command(after_long_help = model_name::HELP)]
pub struct Check {
    /// Files with histories, plain or gzip; - is standard input
    #[arg(required = true)]
    histories: Vec<PathBuf>,
    /// The model that the system claims to implement
    #[arg(long)]
    model: ModelName,
    /// The consistency level that list-append transactions must meet
    #[arg(long, default_value = "strict-serializable")]
    consistency: Consistency,
    /// The format of the input [default: guessed from the content]
    #[arg(long)]
    format: Option<Format>,
    /// Threads that search [default: one for each core]
    #[arg(long)]
    threads: Option<usize>,
    /// Memory that the search may take, in MiB; when it does not suffice the verdict is unknown
    #[arg(long, default_value_t = 2_048)]
    memory: u64,
    /// Print the verdict as one JSON document a history
    #[arg(long)]
    json: bool,
    /// Write an HTML report: the verdict, the history on one axis, and the operations that prove a violation
    #[arg(long, value_name = "FILE")]
    timeline: Option<PathBuf>,
    /// Do not look for the smallest part that shows a violation
    #[arg(long)]
    verdict_only: bool,
    /// Judge every history several times and print the milliseconds of the fastest, without reading it
    #[arg(long)]
    bench: bool,
    /// With --bench: run this program too, with a history and the model as its arguments; it prints the verdict and its
    /// milliseconds, apart by a space
    #[arg(long, requires = "bench", value_name = "PROGRAM")]
    against: Option<PathBuf>,
}

impl Check {
    pub fn run(&self) -> anyhow::Result<u8> {
        if self.bench {
            return bench::run(self);
        }
        anyhow::ensure!(
            self.timeline.is_none() || self.histories.len() == 1,
            "--timeline draws one history"
        );
        let mut worst = HOLDS;
        for path in &self.histories {
            let code = match self.check_file(path) {
                Ok((operations, checked)) => self.report(path, &operations, &checked),
                Err(unusable) => {
                    self.report_unusable(path, &unusable);
                    UNUSABLE
                }
            };
            worst = more_severe(worst, code);
        }
        Ok(worst)
    }

    fn check_file(&self, path: &Path) -> Result<(Operations, CheckResult), InputError> {
        let (_, events) = read(path, self.format)?;
        let operations = Operations::collect(events)?;
        // The verdict is printed early, so that the user need not wait for the search for a minimal counterexample.
        let on_violation = || {
            if !self.json {
                self.print_verdict(path, self.model.words().1);
            }
        };
        let settings = self.settings();
        let consistency = self.consistency;
        let checked = self
            .model
            .check(&operations, settings, consistency, &on_violation)?;
        Ok((operations, checked))
    }

    fn print_verdict(&self, path: &Path, verdict: &str) {
        if self.histories.len() > 1 {
            say!("{}:", path.display());
        }
        say!("{verdict}");
    }

    fn settings(&self) -> model_name::Settings {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        model_name::Settings {
            threads: self.threads.unwrap_or(cores).max(1),
            memory_bytes: self.memory.saturating_mul(1 << 20),
            explain: !self.verdict_only,
        }
    }

    fn report(&self, path: &Path, operations: &Operations, checked: &CheckResult) -> u8 {
        if self.json {
            say!("{}", as_json(path, self.model, operations, checked));
        } else {
            self.print(path, operations, checked);
        }
        if let Some(file) = &self.timeline {
            let model = self.model.name();
            let checked = Checked::new(operations, checked, &model, &model, None);
            let page = Page::of_history(path.display().to_string(), checked).render();
            // A failure to write the timeline does not change the verdict.
            if let Err(error) = std::fs::write(file, page) {
                note!("understudy-jepsen: {}: {error}", file.display());
            }
        }
        match checked.verdict {
            Verdict::Holds => HOLDS,
            Verdict::Violated(_) => VIOLATED,
            Verdict::Unknown(_) => UNKNOWN,
        }
    }

    fn print(&self, path: &Path, operations: &Operations, checked: &CheckResult) {
        let verdicts = self.model.words();
        match &checked.verdict {
            Verdict::Holds => self.print_verdict(path, verdicts.0),
            Verdict::Violated(_) if self.model.tells_early() => {}
            Verdict::Violated(_) => self.print_verdict(path, verdicts.1),
            Verdict::Unknown(why) => self.print_verdict(path, &format!("unknown: {why}")),
        }
        let figures = checked
            .figures
            .iter()
            .map(|(name, n)| format!(", {n} {name}"));
        say!(
            "{} operations judged, {} of them of unknown outcome{}",
            checked.operations,
            checked.unknown,
            figures.collect::<String>()
        );
        if let Verdict::Violated(findings) = &checked.verdict {
            findings
                .iter()
                .for_each(|finding| print_finding(operations, finding));
        }
    }

    fn report_unusable(&self, path: &Path, unusable: &InputError) {
        if self.json {
            let document = json!({
                "history": path.display().to_string(), "verdict": "unusable", "line": unusable.line, "error": unusable.what,
            });
            say!("{document}");
        }
        // The error also goes to stderr with --json, so that it is visible on the terminal.
        note!("understudy-jepsen: {}: {unusable}", path.display());
    }
}

/// Returns the more severe of two exit codes. Unusable input ranks highest, because nothing is known about that
/// history.
fn more_severe(one: u8, other: u8) -> u8 {
    let rank = |code: u8| {
        [UNUSABLE, VIOLATED, UNKNOWN, HOLDS]
            .iter()
            .position(|c| *c == code)
    };
    if rank(other) < rank(one) { other } else { one }
}

fn print_finding(operations: &Operations, finding: &Finding) {
    say!("\n{}: {}", finding.name, finding.text);
    for number in finding.operations.iter().take(SHOWN_MAX) {
        say!(
            "  {}",
            line_of(operations, &operations.all[*number as usize])
        );
    }
    let more = finding.operations.len().saturating_sub(SHOWN_MAX);
    if more > 0 {
        say!("  and {more} more");
    }
}

/// Formats an operation on one line.
fn line_of(operations: &Operations, operation: &Operation) -> String {
    let name = operations.name(operation);
    let key = operation
        .key
        .as_ref()
        .map_or(String::new(), |key| format!(" {key}"));
    let input = match operation.asked.is_nil() {
        true => String::new(),
        false => format!(" {}", operation.asked),
    };
    let outcome = match operation.outcome {
        Outcome::Ok if operation.answered == operation.asked => "ok".to_string(),
        Outcome::Ok => format!("ok {}", operation.answered),
        Outcome::Failed => "failed".to_string(),
        Outcome::Unknown => "of unknown outcome".to_string(),
    };
    let lines = match operation.end_line {
        0 => format!("line {}", operation.line),
        end => format!("lines {} to {end}", operation.line),
    };
    format!(
        "{lines}: process {} {name}{key}{input}: {outcome}",
        operation.process
    )
}

fn as_json(
    path: &Path,
    model: ModelName,
    operations: &Operations,
    checked: &CheckResult,
) -> serde_json::Value {
    let to_json = |number: &u32| {
        let operation = &operations.all[*number as usize];
        json!({
            "line": operation.line,
            "end_line": (operation.end_line > 0).then_some(operation.end_line),
            "process": operation.process,
            "f": operations.name(operation),
            "key": operation.key.as_ref().map(ToString::to_string),
            "asked": operation.asked.to_string(),
            "answered": (operation.ended != NEVER).then(|| operation.answered.to_string()),
        })
    };
    let finding = |finding: &Finding| {
        json!({
            "name": finding.name,
            "text": finding.text,
            "operations": finding.operations.iter().map(to_json).collect::<Vec<_>>(),
        })
    };
    let (verdict, why, findings) = match &checked.verdict {
        Verdict::Holds => (model.words().0, None, vec![]),
        Verdict::Violated(findings) => (
            model.words().1,
            None,
            findings.iter().map(finding).collect(),
        ),
        Verdict::Unknown(why) => ("unknown", Some(why), vec![]),
    };
    let figures: serde_json::Map<String, serde_json::Value> = checked
        .figures
        .iter()
        .map(|(name, n)| (name.replace(' ', "_"), json!(n)))
        .collect();
    json!({
        "history": path.display().to_string(),
        "model": model.name(),
        "verdict": verdict,
        "why": why,
        "operations": checked.operations,
        "unknown": checked.unknown,
        "figures": figures,
        "findings": findings,
    })
}

/// Runs `what`, and returns its result with the elapsed milliseconds.
fn timed<T>(work: impl FnOnce() -> T) -> (T, f64) {
    let start = Instant::now();
    let result = work();
    (result, start.elapsed().as_secs_f64() * 1e3)
}
