//! Runs a simulation to its end, and collects its result and statistics.

use super::Simulation;
use crate::sim::seed_report::{Counts, SeedReport, SeedResult, Statistics};

impl Simulation {
    /// Runs the simulation to its end and returns the report.
    pub fn run(self) -> SeedReport {
        self.run_and_count().0
    }

    /// Like `run`, and also returns the counts that the released `Statistics` has no fields for.
    pub(in crate::sim) fn run_and_count(mut self) -> (SeedReport, Counts) {
        self.start();
        let converged = self.run_phases();
        let result = match (self.env.violation.take(), converged) {
            (Some(violation), _) => SeedResult::InvariantBroken {
                invariant: violation.invariant.to_string(),
                what: violation.what,
            },
            (None, Err(what)) => SeedResult::NotConverged { what },
            (None, Ok(())) => SeedResult::Clean,
        };
        let report = SeedReport {
            result,
            hash: self.env.trace.hash(),
            statistics: self.statistics(),
            last_lines: self.env.trace.last().map(str::to_string).collect(),
            history: self.history,
            near_miss_us: self.env.near_miss_us,
        };
        let counts = Counts {
            transactions: self.env.invariants.transaction_counts(),
            growths: self.env.growths,
        };
        (report, counts)
    }

    fn statistics(&self) -> Statistics {
        let counts = self.env.invariants.counts();
        Statistics {
            events: self.events,
            virtual_us: self.env.now_us(),
            acknowledged: counts.acknowledged_writes,
            orphans: counts.orphans,
            recorded_again: counts.records.reapplied,
            conflicts: counts.records.conflicts,
            decided: counts.records.resolved_conflicts,
            forgotten: counts.records.expired_entries,
            may_have_run: counts.records.may_have_run,
            deltas: counts.deltas,
            consented: counts.consented_updates,
            declined: counts.declined_updates,
            expired: counts.expired_objects,
            merged: counts.merged_orphans,
            ..self.env.statistics
        }
    }
}
