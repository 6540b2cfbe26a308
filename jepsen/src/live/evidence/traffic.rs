//! Counts the workers' reads and writes, and decides whether enough writes succeeded.
//!
//! The share of successes leaves out each outage: a fault, and the time until the next acknowledged write.

use crate::checker::history::{Operations, Outcome};
use crate::faults::{AppliedFault, FaultOutcome};
use crate::workload::Workload;
use std::ops::Range;

/// A run with fewer acknowledged writes is invalid.
const WRITES_MIN: u64 = 10;
/// So is a run in which a lower share of the writes succeeded. Many clients that compete for one lock stay above it.
const PERCENT_MIN: u64 = 2;
/// A lower share between two faults gives a warning, if the period has [`ATTEMPTS_MIN`] writes.
const WARNING_PERCENT: u64 = 10;
const ATTEMPTS_MIN: u64 = 30;

#[derive(Clone, Copy, Default, Debug)]
pub struct Outcomes {
    pub ok: u64,
    pub fail: u64,
    pub info: u64,
}

#[derive(Default, Debug)]
pub struct Traffic {
    pub reads: Outcomes,
    pub writes: Outcomes,
    /// The writes outside the outages, by the number of faults before them.
    calm: Vec<Outcomes>,
}

impl Outcomes {
    fn add(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Ok => self.ok += 1,
            Outcome::Failed => self.fail += 1,
            Outcome::Unknown => self.info += 1,
        }
    }

    fn total(&self) -> u64 {
        self.ok + self.fail + self.info
    }
}

impl Traffic {
    pub(super) fn count(
        history: &Operations,
        workload: &dyn Workload,
        period_ns: &Range<i64>,
        faults: &[AppliedFault],
    ) -> Traffic {
        let is_injected = |it: &&AppliedFault| !matches!(it.outcome, FaultOutcome::Skipped(_));
        let mut faults = faults.iter().filter(is_injected).peekable();
        let (mut traffic, mut calm) = (Traffic::default(), Outcomes::default());
        let mut healed_ns = i64::MIN;
        for operation in &history.all {
            let Some(at_ns) = operation.time_ns.filter(|it| period_ns.contains(it)) else {
                continue;
            };
            if !workload.writes(history.name(operation), &operation.asked) {
                traffic.reads.add(operation.outcome);
                continue;
            }
            traffic.writes.add(operation.outcome);
            while let Some(fault) = faults.next_if(|it| it.began_ns <= at_ns) {
                traffic.calm.push(std::mem::take(&mut calm));
                healed_ns = healed_ns.max(fault.ended_ns);
            }
            let has_recovered =
                traffic.calm.is_empty() || calm.ok > 0 || operation.outcome == Outcome::Ok;
            if at_ns > healed_ns && has_recovered {
                calm.add(operation.outcome);
            }
        }
        traffic.calm.push(calm);
        traffic
    }

    pub(super) fn why_invalid(&self) -> Option<String> {
        let calm_ok: u64 = self.calm.iter().map(|it| it.ok).sum();
        let calm_total: u64 = self.calm.iter().map(Outcomes::total).sum();
        let (ok, total) = (self.writes.ok, self.writes.total());
        (ok < WRITES_MIN || 100 * calm_ok < PERCENT_MIN * calm_total)
            .then(|| format!("almost no write succeeded: {ok} of {total}"))
    }

    pub(super) fn warning(&self) -> Option<String> {
        let is_low = |it: &Outcomes| {
            it.total() >= ATTEMPTS_MIN && 100 * it.ok < WARNING_PERCENT * it.total()
        };
        let index = self.calm.iter().position(is_low)?;
        let (ok, total) = (self.calm[index].ok, self.calm[index].total());
        let when = match index {
            0 => "before any fault".to_string(),
            _ => format!("after fault {index} had ended"),
        };
        let warning = format!("warning: only {ok} of {total} writes succeeded {when}");
        self.why_invalid().is_none().then_some(warning)
    }
}
