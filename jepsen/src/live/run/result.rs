//! The observations of a run, and the verdict that follows from them.

use crate::checker::Verdict;
use crate::failovers::{Failovers, PrimaryChange};
use crate::faults::{self, AppliedFault, FaultOutcome, FaultSelection};
use crate::network::Traffic;
use crate::worker::Counts;
use crate::workload::{CheckerReport, Expectation, durability};
use std::time::Duration;

/// A run with fewer successful operations is invalid.
const OK_MIN: u64 = 50;

/// A process that exited unexpectedly.
#[derive(Clone, Debug)]
pub struct Crash {
    pub member: String,
    pub at_ns: i64,
    pub status: String,
    pub last_lines: Vec<String>,
}

/// Everything that was observed in a run.
#[derive(Default, Debug)]
pub struct RunResult {
    pub faults: Vec<AppliedFault>,
    pub primaries: Vec<PrimaryChange>,
    pub failovers: Failovers,
    pub counts: Counts,
    pub crashes: Vec<Crash>,
    /// How long the workload ran.
    pub worked: Duration,
    /// The time from the end of the last fault until the system was seen healthy, or the remaining problem. An upper
    /// bound, because health is polled only after the clients have finished.
    pub healed: Option<Result<Duration, String>>,
    /// The number of final reads, or the failure of a final operation.
    pub last: Option<Result<u64, String>>,
    /// The violations that the system's own final inspection found.
    pub inspected: Vec<String>,
    pub traffic: Option<Traffic>,
    /// The reports of the checkers.
    pub found: Vec<CheckerReport>,
    /// How long the checkers ran.
    pub judging: Duration,
    pub expectation: Option<Expectation>,
    /// Errors of the harness, which make the run invalid.
    pub broken: Vec<String>,
}

/// The verdict of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Conclusion {
    AsPromised,
    Violated(Vec<String>),
    Unknown(String),
    Invalid(Vec<String>),
}

impl Conclusion {
    pub fn exit_code(&self) -> u8 {
        match self {
            Conclusion::AsPromised => 0,
            Conclusion::Violated(_) => 1,
            Conclusion::Unknown(_) => 3,
            Conclusion::Invalid(_) => 4,
        }
    }

    pub fn name(&self) -> &'static str {
        match self {
            Conclusion::AsPromised => "as promised",
            Conclusion::Violated(_) => "violation",
            Conclusion::Unknown(_) => "unknown",
            Conclusion::Invalid(_) => "invalid run",
        }
    }

    pub fn reasons(&self) -> Vec<String> {
        match self {
            Conclusion::AsPromised => Vec::new(),
            Conclusion::Violated(reasons) | Conclusion::Invalid(reasons) => reasons.clone(),
            Conclusion::Unknown(why) => vec![why.clone()],
        }
    }
}

impl RunResult {
    pub fn conclusion(&self, selections: &[FaultSelection]) -> Conclusion {
        let violations = self.violations();
        if !violations.is_empty() {
            return Conclusion::Violated(violations);
        }
        let invalid = self.invalid_reasons(selections);
        if !invalid.is_empty() {
            return Conclusion::Invalid(invalid);
        }
        let unknown = self.found.iter().find_map(|report| match &report.verdict {
            Verdict::Unknown(why) => Some(format!("{}: {why}", report.checker)),
            _ => None,
        });
        unknown.map_or(Conclusion::AsPromised, Conclusion::Unknown)
    }

    /// The expected verdict, given the faults that occurred. A violation is required only if a primary was isolated,
    /// because only that reliably produces orphans. Other faults depend on timing.
    pub fn expectation(&self) -> Expectation {
        let isolated_primary = |applied: &AppliedFault| {
            applied.kind == faults::FaultKind::Partition(faults::Partition::Primary)
                && applied.outcome == FaultOutcome::Installed
        };
        match self.expectation.unwrap_or(Expectation::Open) {
            Expectation::Breaks if !self.faults.iter().any(isolated_primary) => Expectation::Open,
            expectation => expectation,
        }
    }

    /// Whether the report's findings are violations. Weaker reads never excuse a lost write.
    pub(crate) fn is_binding(&self, report: &CheckerReport) -> bool {
        self.expectation() == Expectation::Holds || report.checker == durability::CHECKER
    }

    fn violations(&self) -> Vec<String> {
        let mut violations = Vec::new();
        for report in self.found.iter().filter(|report| self.is_binding(report)) {
            if let Verdict::Violated(findings) = &report.verdict {
                let findings = findings.iter().take(5);
                violations.extend(findings.map(|finding| {
                    format!("{}: {}: {}", report.checker, finding.name, finding.text)
                }));
            }
        }
        for crash in &self.crashes {
            violations.push(format!(
                "{} ended by itself: {}",
                crash.member, crash.status
            ));
        }
        if let Some(Err(problem)) = &self.healed {
            violations.push(problem.clone());
        }
        if let Some(Err(why)) = &self.last {
            violations.push(why.clone());
        }
        violations.extend(self.inspected.iter().cloned());
        violations
    }

    fn invalid_reasons(&self, selections: &[FaultSelection]) -> Vec<String> {
        let mut invalid = self.broken.clone();
        // If an error ended the run early, the reasons below are only its consequences.
        if !invalid.is_empty() && self.found.is_empty() {
            return invalid;
        }
        let is_installed = |applied: &AppliedFault| applied.outcome == FaultOutcome::Installed;
        if selections.iter().any(|selection| selection.optional)
            && !self.faults.iter().any(is_installed)
        {
            invalid.push("not one fault was installed".to_string());
        }
        for selection in selections.iter().filter(|selection| !selection.optional) {
            let installed = |applied: &&AppliedFault| {
                applied.wanted == selection.name && applied.outcome == FaultOutcome::Installed
            };
            if !self.faults.iter().any(|applied| installed(&applied)) {
                let why = self
                    .faults
                    .iter()
                    .find(|applied| applied.wanted == selection.name);
                let why = why.map_or("there was no time for it", |applied| applied.outcome.why());
                invalid.push(format!("'{}' was never installed: {why}", selection.name));
            }
        }
        invalid.extend(self.failovers.missing.iter().cloned());
        let (ok, ..) = self.counts.sums();
        if ok < OK_MIN {
            invalid.push(format!("only {ok} operations succeeded"));
        }
        // If no write, or no read, ever succeeded, the run could not have detected a loss.
        for (f, counted) in &self.counts.0 {
            if counted.ok == 0 {
                invalid.push(format!("not one {f} succeeded"));
            }
        }
        let holds = |report: &CheckerReport| matches!(report.verdict, Verdict::Holds);
        if self.expectation() == Expectation::Breaks && self.found.iter().all(holds) {
            invalid.push(
                "a primary was cut off, but the expected violation was not found".to_string(),
            );
        }
        invalid
    }
}
