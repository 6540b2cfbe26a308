//! The expected verdict of a workload, and the report of a checker.

use crate::checker::cli::ModelName;
use crate::checker::history::{InputError, Operations};
use crate::checker::{self, CheckResult, linearizable};
use std::time::Instant;

/// The expected verdict of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Expectation {
    Holds,
    /// The property is not guaranteed. If a primary was isolated, the checker must find a violation.
    Breaks,
    /// Either verdict is acceptable.
    Open,
}

impl Expectation {
    pub fn name(self) -> &'static str {
        match self {
            Expectation::Holds => "must hold",
            Expectation::Breaks => "must break",
            Expectation::Open => "may break",
        }
    }
}

/// The result of one checker.
#[derive(Clone, Debug)]
pub struct CheckerReport {
    pub checker: &'static str,
    /// The property that the checker tested.
    pub property: String,
    pub verdict: checker::Verdict,
    pub operations: usize,
    /// The number of operations with an unknown outcome.
    pub unknown: usize,
    /// The checker's statistics, by name.
    pub figures: Vec<(&'static str, u64)>,
    /// The lines of the history that show the first violation.
    pub lines: Vec<u64>,
}

const MEMORY_BYTES: u64 = 2 << 30;

impl CheckerReport {
    pub fn of(
        checker: &'static str,
        operations: &Operations,
        checked: CheckResult,
    ) -> CheckerReport {
        let lines = match &checked.verdict {
            checker::Verdict::Violated(findings) => {
                let first = findings.first().map_or(&[][..], |first| &first.operations);
                lines_of(operations, first)
            }
            _ => Vec::new(),
        };
        let model = <ModelName as clap::ValueEnum>::from_str(checker, false);
        let property = model.map_or(checker, |model| model.property(Default::default()));
        CheckerReport {
            checker,
            property: property.to_string(),
            verdict: checked.verdict,
            operations: checked.operations,
            unknown: checked.unknown,
            figures: checked.figures,
            lines,
        }
    }

    /// Names the property, if the checker did not run at its default level.
    pub fn with_property(self, property: impl Into<String>) -> CheckerReport {
        CheckerReport {
            property: property.into(),
            ..self
        }
    }

    /// Extends the property's name if the checker also required reads to show every acknowledged write.
    pub fn with_fresh_reads(mut self, required: bool) -> CheckerReport {
        if required {
            self.property += ", with no stale reads";
        }
        self
    }

    pub fn is_violated(&self) -> bool {
        matches!(self.verdict, checker::Verdict::Violated(_))
    }

    /// Returns the result, with the operations of the first finding as indexes into the complete history. A workload
    /// may have given its checker only a part of it.
    pub fn result_in(&self, history: &Operations) -> CheckResult {
        let mut verdict = self.verdict.clone();
        if let checker::Verdict::Violated(findings) = &mut verdict
            && let Some(first) = findings.first_mut()
            && lines_of(history, &first.operations) != self.lines
        {
            let involved = (0..)
                .zip(&history.all)
                .filter(|(_, operation)| self.lines.binary_search(&operation.line).is_ok());
            first.operations = involved.map(|(index, _)| index).collect();
        }
        self.result(verdict)
    }

    /// Returns the warnings about what a pass leaves unchecked.
    pub fn caveats(&self) -> Vec<String> {
        self.result(self.verdict.clone()).caveats()
    }

    fn result(&self, verdict: checker::Verdict) -> CheckResult {
        CheckResult {
            verdict,
            operations: self.operations,
            unknown: self.unknown,
            figures: self.figures.clone(),
        }
    }

    /// Checks whether the history is linearizable.
    pub fn linearizable(
        checker: &'static str,
        operations: &Operations,
        kind: linearizable::ModelKind,
    ) -> Result<CheckerReport, InputError> {
        CheckerReport::linearizable_before(checker, operations, kind, None)
    }

    pub(super) fn linearizable_before(
        checker: &'static str,
        operations: &Operations,
        kind: linearizable::ModelKind,
        deadline: Option<Instant>,
    ) -> Result<CheckerReport, InputError> {
        let search = linearizable::Checker::new(kind, CheckerReport::search_settings());
        CheckerReport::search(checker, operations, search.deadline(deadline))
    }

    pub(crate) fn search_settings() -> linearizable::Settings {
        linearizable::Settings {
            threads: std::thread::available_parallelism().map_or(1, usize::from),
            memory_bytes: MEMORY_BYTES,
            explain: true,
        }
    }

    /// Searches for an order of the operations that the model of `search` allows.
    pub(super) fn search(
        checker: &'static str,
        operations: &Operations,
        search: linearizable::Checker,
    ) -> Result<CheckerReport, InputError> {
        let judged = search.judge(operations)?;
        let mut lines = Vec::new();
        let mut figures = vec![
            ("parts", judged.parts as u64),
            ("looked at", judged.looked_at),
        ];
        let verdict = match judged.verdict {
            linearizable::Linearizability::Linearizable => checker::Verdict::Holds,
            linearizable::Linearizability::Unknown(why) => checker::Verdict::Unknown(why),
            linearizable::Linearizability::Violation(violation) => {
                lines = lines_of(operations, &violation.core);
                if !violation.prefix_exact {
                    figures.push((checker::NOT_LOCATED, 1));
                }
                let last = &operations.all[violation.breaks as usize];
                let text = format!(
                    "no order explains the history up to the {} on line {}; {} operations show it",
                    operations.name(last),
                    last.end_line,
                    violation.core.len()
                );
                checker::Verdict::Violated(vec![checker::Finding {
                    name: "not linearizable",
                    text,
                    operations: violation.core,
                }])
            }
        };
        Ok(CheckerReport {
            checker,
            property: "linearizability".to_string(),
            verdict,
            operations: judged.operations,
            unknown: judged.unknown,
            figures,
            lines,
        })
    }
}

/// Returns the history lines on which these operations begin and end.
fn lines_of(operations: &Operations, numbers: &[u32]) -> Vec<u64> {
    let mut lines: Vec<u64> = numbers
        .iter()
        .filter_map(|number| operations.all.get(*number as usize))
        .flat_map(|operation| [operation.line, operation.end_line])
        .filter(|line| *line != 0)
        .collect();
    lines.sort_unstable();
    lines.dedup();
    lines
}
