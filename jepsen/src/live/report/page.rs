//! Collects the content of a run's `report.html`, including the verdict sentence that all reports share.

use super::{RunDescription, verdict_words};
use crate::checker::history::{History, ReadOptions};
use crate::checker::page::{Checked, Effect, Fault, Page, Run, Status, sentence};
use crate::checker::{CheckResult, Verdict};
use crate::evidence::Evidence;
use crate::faults::{AppliedFault, FaultOutcome};
use crate::run::{Conclusion, RunResult};
use crate::workload::CheckerReport;
use std::path::Path;

/// Returns the verdict sentence and the HTML. The run has `workers` clients, and one more for the final operations.
pub fn render(
    description: &RunDescription,
    result: &RunResult,
    evidence: &Evidence,
    conclusion: &Conclusion,
    store: &Path,
    workers: usize,
) -> (String, String) {
    // A run that ended early has no readable history, and its conclusion says why.
    let history = History::read(&store.join("history.jsonl"), &ReadOptions::default()).ok();
    let report = result
        .found
        .iter()
        .min_by_key(|report| match report.verdict {
            Verdict::Violated(_) if result.is_binding(report) => 0,
            Verdict::Violated(_) => 1,
            Verdict::Unknown(_) => 2,
            Verdict::Holds => 3,
        });
    let outcome = match report.zip(history.as_ref()) {
        Some((report, history)) => report.result_in(&history.operations),
        None => CheckResult {
            verdict: Verdict::Unknown("the history was not checked".to_string()),
            operations: 0,
            unknown: 0,
            figures: Vec::new(),
        },
    };
    let (model, property) = report.map_or(("none", "none"), |report| {
        (report.checker, &report.property)
    });
    let checked = history
        .as_ref()
        .map(|history| Checked::of(history, &outcome, model, property, Some(workers + 1)));
    let violated = report.is_some_and(CheckerReport::is_violated);
    let (status, verdict) = match conclusion {
        Conclusion::AsPromised if violated => {
            (Status::Violated, "violation, allowed by this setting")
        }
        Conclusion::AsPromised if !description.expect_violation => (Status::Passed, "holds"),
        Conclusion::Violated(_) => (Status::Violated, verdict_words(description, conclusion)),
        _ => (Status::Inconclusive, verdict_words(description, conclusion)),
    };
    let page = Page {
        title: format!("{}: {}", description.workload, description.setting),
        status,
        verdict: verdict.to_string(),
        summary: summary(result, conclusion, checked.as_ref()),
        checked,
        run: Run {
            faults: result.faults.iter().map(fault).collect(),
            primaries: result
                .primaries
                .iter()
                .cloned()
                .map(|(at_ns, mut names)| {
                    names.dedup();
                    (at_ns, names)
                })
                .collect(),
            notes: notes(result, evidence, conclusion),
            files: files(store),
            repeat: Some(description.repeat.clone()),
        },
    };
    let curves = std::fs::read(store.join(super::CURVES)).unwrap_or_default();
    let html = page.render_with(&serde_json::from_slice::<Vec<_>>(&curves).unwrap_or_default());
    (page.summary, html)
}

/// Returns the verdict as a sentence. It is about the history only if the history decided the conclusion.
fn summary(result: &RunResult, conclusion: &Conclusion, checked: Option<&Checked>) -> String {
    let violated = result.found.iter().any(CheckerReport::is_violated);
    let because = |verdict: &str| {
        let reasons = conclusion.reasons();
        let reason = reasons.first().and_then(|reason| reason.lines().next());
        sentence(&format!("{verdict}: {}", reason.unwrap_or_default()))
    };
    match (conclusion, checked) {
        (Conclusion::AsPromised, Some(checked)) if violated => {
            checked.sentence() + " This setting allows that."
        }
        (Conclusion::AsPromised, Some(checked)) => checked.sentence(),
        (Conclusion::AsPromised, None) => "No guarantee of this setting was violated.".to_string(),
        (Conclusion::Violated(_), Some(checked))
            if result
                .found
                .iter()
                .any(|it| it.is_violated() && result.is_binding(it)) =>
        {
            checked.sentence()
        }
        (Conclusion::Violated(_), _) => because("The system failed"),
        (Conclusion::Unknown(_), _) => because("The verdict is unknown"),
        (Conclusion::Invalid(_), _) => because("The run is invalid"),
    }
}

fn notes(result: &RunResult, evidence: &Evidence, conclusion: &Conclusion) -> Vec<String> {
    let logs = result.crashes.iter().map(|crash| {
        format!(
            "The log of {} before it exited at {:.1} s:\n{}",
            crash.member,
            crash.at_ns as f64 / 1e9,
            crash.last_lines.join("\n")
        )
    });
    super::problems(result, conclusion)
        .into_iter()
        .chain(super::evidence::note(evidence, result))
        .chain(logs)
        .collect()
}

fn fault(applied: &AppliedFault) -> Fault {
    Fault {
        name: applied.name().to_string(),
        targets: applied.what.clone(),
        began_ns: applied.began_ns,
        ended_ns: applied.ended_ns,
        effect: match applied.outcome.clone() {
            FaultOutcome::Installed => Effect::Installed,
            FaultOutcome::Skipped(why) => Effect::Skipped(why),
            FaultOutcome::Indeterminate(why) => Effect::Indeterminate(why),
        },
    }
}

/// Returns the run's files that have content. The logs of clients come last, because there may be hundreds.
fn files(store: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(store).into_iter().flatten().flatten();
    let entries = entries.filter(|entry| entry.metadata().is_ok_and(|metadata| metadata.len() > 0));
    let mut names: Vec<String> = entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect();
    // This file is written later, because it contains the page's sentence.
    names.push(super::RESULTS.to_string());
    names.sort_by_cached_key(|name| {
        (
            name.ends_with(".log"),
            name.starts_with("client"),
            name.clone(),
        )
    });
    names.dedup();
    names
}
