//! Describes the evidence of a run, as text and in `results.json`.

use crate::checker::page::plural;
use crate::evidence::{Evidence, Outcomes, PropertyEvidence};
use crate::run::RunResult;
use serde_json::{Map, Value, json};

/// Returns the counts of the fault with this index, if it has any.
pub fn of_fault(evidence: &Evidence, index: usize) -> Option<String> {
    let counts = evidence.of_fault(index).into_iter();
    let counts = Vec::from_iter(counts.map(|(checker, count)| format!("{count} for {checker}")));
    (!counts.is_empty()).then(|| counts.join(", "))
}

pub fn of_property(evidence: &PropertyEvidence) -> String {
    let total = plural(evidence.total as usize, "observation");
    match evidence.by_fault.iter().flatten().min() {
        Some(least) => format!("{total}, at least {least} for each fault"),
        None => format!("{total} of acknowledged writes"),
    }
}

/// Returns one line for the reads, and one for the writes.
pub fn of_traffic(evidence: &Evidence) -> Vec<String> {
    let line =
        |(name, Outcomes { ok, fail, info })| format!("{name}: {ok} ok, {fail} fail, {info} info");
    outcomes(evidence).map(line).collect()
}

fn outcomes(evidence: &Evidence) -> impl Iterator<Item = (&'static str, Outcomes)> {
    let traffic = evidence.traffic.iter();
    traffic.flat_map(|it| [("reads", it.reads), ("writes", it.writes)])
}

/// Returns the page's note on the evidence.
pub fn note(evidence: &Evidence, result: &RunResult) -> Option<String> {
    let mut lines = of_traffic(evidence);
    lines.extend(result.found.iter().filter_map(|report| {
        let counts = of_property(evidence.of_checker(report.checker)?);
        Some(format!(
            "{} ({}): {counts}",
            report.property, report.checker
        ))
    }));
    lines.extend(
        (result.faults.iter().enumerate()).filter_map(|(index, fault)| {
            let (seconds, counts) = (fault.began_ns as f64 / 1e9, of_fault(evidence, index)?);
            Some(format!("{} at {seconds:.1} s: {counts}", fault.name()))
        }),
    );
    let title =
        "Evidence: the observations, after a fault, of writes that were acknowledged before it";
    (!lines.is_empty()).then(|| format!("{title}\n{}", lines.join("\n")))
}

/// Adds the evidence to the document of [`super::json`].
pub fn add_to_json(evidence: &Evidence, result: &RunResult, results: &mut Value) {
    for (name, Outcomes { ok, fail, info }) in outcomes(evidence) {
        results[name] = json!({"ok": ok, "fail": fail, "info": info});
    }
    for (index, report) in result.found.iter().enumerate() {
        let total = evidence.of_checker(report.checker).map(|it| it.total);
        results["checkers"][index]["evidence"] = json!(total);
    }
    for index in 0..result.faults.len() {
        let counts = evidence.of_fault(index).into_iter();
        let counts = counts.map(|(checker, count)| (checker.to_string(), json!(count)));
        results["faults"][index]["evidence"] = Map::from_iter(counts).into();
    }
}
