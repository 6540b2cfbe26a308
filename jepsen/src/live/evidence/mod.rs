//! Counts the evidence behind a pass. *Evidence* is an observation, after a fault, of something that was acknowledged
//! before the fault. Without it, the history meets the property whatever the fault destroyed.
//!
//! `observations` finds the observations of a history, and asks a user's `own_model` which operations observe. `onsets`
//! has the times of the faults. `traffic` counts the reads and writes, because a run without writes proves nothing either.

mod observations;
mod onsets;
mod own_model;
#[cfg(test)]
mod tests;
mod traffic;

pub use onsets::{Onset, Onsets};
pub use traffic::{Outcomes, Traffic};

use crate::checker::Verdict;
use crate::checker::history::Operations;
use crate::faults::AppliedFault;
use crate::run::RunResult;
use crate::workload::Workload;
use observations::Observation;

/// The evidence of a run.
#[derive(Default, Debug)]
pub struct Evidence {
    /// One entry for each checker that found no violation and reached a verdict.
    pub properties: Vec<PropertyEvidence>,
    /// `None` if the history was not checked.
    pub traffic: Option<Traffic>,
}

#[derive(Debug)]
pub struct PropertyEvidence {
    pub checker: &'static str,
    /// The observations that are evidence for any fault. Without faults, all observations of an acknowledged write.
    pub total: u64,
    /// The count for each of [`RunResult::faults`] that was installed.
    pub by_fault: Vec<Option<u64>>,
}

/// The times that the assessment needs, on the history's clock.
pub struct Timeline {
    /// One entry for each of [`RunResult::faults`].
    pub onsets: Vec<Option<Onset>>,
    /// The period in which the workers ran.
    pub workload_ns: std::ops::Range<i64>,
}

impl Evidence {
    /// Counts the evidence. Makes each verdict that lacks it unknown, and a run with too few writes invalid.
    pub fn assess(
        history: &Operations,
        workload: &dyn Workload,
        timeline: &Timeline,
        result: &mut RunResult,
    ) -> anyhow::Result<Evidence> {
        let traffic = Traffic::count(history, workload, &timeline.workload_ns, &result.faults);
        result.broken.extend(traffic.why_invalid());
        result.failovers.remarks.extend(traffic.warning());
        let mut properties = Vec::new();
        for report in &mut result.found {
            if !matches!(report.verdict, Verdict::Holds) {
                continue;
            }
            let found = observations::find(history, workload, report, timeline.workload_ns.end)?;
            let evidence = PropertyEvidence::count(report.checker, &found, &timeline.onsets);
            if let Some(why) = evidence.why_lacking(&result.faults) {
                report.verdict = Verdict::Unknown(why);
            } else {
                let warning = warning(&found, &timeline.onsets, &result.faults);
                result.failovers.remarks.extend(warning);
            }
            properties.push(evidence);
        }
        let traffic = Some(traffic);
        Ok(Evidence {
            properties,
            traffic,
        })
    }

    pub fn of_checker(&self, checker: &str) -> Option<&PropertyEvidence> {
        self.properties.iter().find(|it| it.checker == checker)
    }

    /// Returns each checker's count for the fault with this index.
    pub fn of_fault(&self, index: usize) -> Vec<(&'static str, u64)> {
        let count = |it: &PropertyEvidence| Some((it.checker, (*it.by_fault.get(index)?)?));
        self.properties.iter().filter_map(count).collect()
    }
}

/// Returns a warning if all evidence for a fault is results that were written after it.
fn warning(
    found: &[Observation],
    onsets: &[Option<Onset>],
    faults: &[AppliedFault],
) -> Option<String> {
    let is_seen = |onset: &Onset| {
        let is_older = |it: &Observation| it.returned_ns < onset.start && it.at_ns > onset.end;
        found.iter().any(is_older)
    };
    let is_unseen = |onset: &Option<Onset>| onset.as_ref().is_some_and(|it| !is_seen(it));
    let fault = &faults[onsets.iter().position(is_unseen)?];
    Some(format!(
        "warning: after {} at {:.1} s, the operations returned only values that were written later, so the history may hide a loss",
        fault.name(),
        fault.began_ns as f64 / 1e9
    ))
}

impl PropertyEvidence {
    fn count(checker: &'static str, found: &[Observation], onsets: &[Option<Onset>]) -> Self {
        let mut by_fault = Vec::from_iter(onsets.iter().map(|it| it.as_ref().map(|_| 0)));
        let has_faults = onsets.iter().any(Option::is_some);
        let mut total = 0;
        for observation in found {
            let mut counts = !has_faults && observation.written_ns < observation.at_ns;
            for (onset, count) in onsets.iter().zip(&mut by_fault) {
                if let (Some(onset), Some(count)) = (onset, count)
                    && observation.written_ns < onset.start
                    && observation.at_ns > onset.end
                {
                    *count += 1;
                    counts = true;
                }
            }
            total += u64::from(counts);
        }
        PropertyEvidence {
            checker,
            total,
            by_fault,
        }
    }

    fn why_lacking(&self, faults: &[AppliedFault]) -> Option<String> {
        const SO: &str = "so the history could not have shown a loss";
        match self.by_fault.iter().position(|count| *count == Some(0)) {
            Some(index) => Some(format!(
                "no evidence for {} at {:.1} s: no later operation observed a write from before it, {SO}",
                faults[index].name(),
                faults[index].began_ns as f64 / 1e9
            )),
            None => (self.total == 0)
                .then(|| format!("no evidence: no operation observed an acknowledged write, {SO}")),
        }
    }
}
