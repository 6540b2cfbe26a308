//! Histories and their checkers. The operations that clients observed are checked against a model, against each other,
//! and against the final state.
//!
//! Nothing here depends on the system that produced a history.

pub mod bank;
mod bounds;
mod caveats;
pub mod cli;
mod convergence;
mod counter_bounds;
pub mod duration;
pub mod elle;
mod exactly_once;
mod excerpt;
mod fields;
mod graph;
pub mod history;
#[cfg(test)]
mod invariants_against_brute_force;
mod leased_locks;
pub mod linearizable;
pub mod model;
mod model_program;
pub mod models;
#[cfg(test)]
mod no_false_alarms;
pub mod page;
#[cfg(test)]
mod random_histories;
mod report;
mod rollout;
pub mod say;
mod sessions;
mod set_full;
pub mod time_limit;
mod unique_ids;
mod watches;

pub use bank::bank;
pub use convergence::convergence;
pub use counter_bounds::counter_bounds;
pub use elle::list_append;
pub use exactly_once::exactly_once;
pub use excerpt::NOT_LOCATED;
pub use leased_locks::leased_locks;
pub use rollout::rollout;
pub use sessions::sessions;
pub use set_full::set_full;
pub use unique_ids::unique_ids;
pub use watches::watches;

/// The result of a check.
#[derive(Clone, Debug)]
pub struct CheckResult {
    pub verdict: Verdict,
    /// The number of operations checked.
    pub operations: usize,
    /// The number of checked operations whose outcome is unknown.
    pub unknown: usize,
    /// Further statistics, as (name, value).
    pub figures: Vec<(&'static str, u64)>,
}

#[derive(Clone, Debug)]
pub enum Verdict {
    Holds,
    /// At least one finding, the most severe first.
    Violated(Vec<Finding>),
    /// The reason why no verdict is possible.
    Unknown(String),
}

/// One anomaly in a history.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// The anomaly's standard name, such as `lost` or `G1c`.
    pub name: &'static str,
    /// A sentence that describes this instance.
    pub text: String,
    /// The indexes of the operations that show the anomaly.
    pub operations: Vec<u32>,
}
