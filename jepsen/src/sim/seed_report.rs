//! The result and statistics of one seed.

use super::growth::GrowthCounts;
use super::history::History;
use std::ops::AddAssign;
use understudy_protocol::invariants::TransactionCounts;

/// The outcome of a seed. Each variant has its own exit code.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SeedResult {
    Clean,
    /// An invariant is broken.
    InvariantBroken {
        invariant: String,
        what: String,
    },
    /// The code under test panicked.
    Panicked {
        what: String,
    },
    /// The cluster did not converge after the faults had ended.
    NotConverged {
        what: String,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Statistics {
    pub events: u64,
    /// The faults that were executed. Skipped ones are not counted.
    pub faults: u64,
    pub acknowledged: u64,
    /// The records left in orphan logs at the end.
    pub orphans: u64,
    /// The orphans that were applied again after a failover.
    pub recorded_again: u64,
    pub conflicts: u64,
    /// Conflicts that a client resolved.
    pub decided: u64,
    /// The dedup entries that expired, and the conflicts that this caused.
    pub forgotten: u64,
    pub may_have_run: u64,
    /// The writes acknowledged when no manager had led for longer than a lease.
    pub without_managers: u64,
    /// The writes and reads refused for lack of a lease.
    pub no_lease: u64,
    /// The coalesced deltas that replicas installed.
    pub deltas: u64,
    /// The records sent as operations, and those sent with the resulting objects.
    pub operations: u64,
    pub with_objects: u64,
    /// The promotions that the operator forced.
    pub forced: u64,
    /// The scrubbed pages in which a replica matched its primary.
    pub compared: u64,
    /// The updates that took effect with the subscribers' consent, and those that were declined.
    pub consented: u64,
    pub declined: u64,
    /// The replicas that failed because of what they read.
    pub broken: u64,
    /// The requests of which a client learned that they never run.
    pub never: u64,
    /// The objects that were deleted for their time.
    pub expired: u64,
    /// The orphans that were merged into changed objects.
    pub merged: u64,
    /// The number of times that a shard changed its mode.
    pub mode_changes: u64,
    pub virtual_us: u64,
}

#[derive(Clone, Debug)]
pub struct SeedReport {
    pub result: SeedResult,
    pub hash: u64,
    pub statistics: Statistics,
    /// The newest lines of the trace.
    pub last_lines: Vec<String>,
    pub history: History,
    /// The last time at which an acknowledged write came close to being lost.
    pub near_miss_us: Option<u64>,
}

impl SeedResult {
    pub fn exit_code(&self) -> u8 {
        match self {
            SeedResult::Clean => 0,
            SeedResult::InvariantBroken { .. } => 1,
            SeedResult::Panicked { .. } => 3,
            SeedResult::NotConverged { .. } => 4,
        }
    }

    /// Formats the outcome on one line.
    pub fn describe(&self) -> String {
        match self {
            SeedResult::Clean => "clean".to_string(),
            SeedResult::InvariantBroken { invariant, what } => {
                format!("{invariant} is broken: {what}")
            }
            SeedResult::Panicked { what } => format!("the code under test panicked: {what}"),
            SeedResult::NotConverged { what } => format!("I13, no convergence: {what}"),
        }
    }
}

/// The counts that the released [`Statistics`] has no fields for.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Counts {
    pub transactions: TransactionCounts,
    pub growths: GrowthCounts,
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Counts) {
        self.transactions += other.transactions;
        self.growths += other.growths;
    }
}
