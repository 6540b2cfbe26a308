//! Workloads: generators of operations, and the checkers for the resulting history.
//!
//! A workload is independent of the system. It runs against any implementation of [`System`](super::system::System)
//! whose clients support the workload's functions, which are the kinds of operation, such as `read`.

pub(super) mod access;
mod append;
pub(super) mod bank;
mod bank_model;
mod cautious;
mod counter;
pub(super) mod durability;
pub(super) mod expiry;
mod lock;
mod log;
mod register;
mod results;
mod rollout;
mod sessions;
mod set;
pub(super) mod stale_register;
mod watch;
mod write_once;

pub(super) use append::Append;
pub use append::list_key;
pub use bank::account_key;
pub use counter::KEYED_COUNTER;
pub use durability::FindLosses;
pub use lock::{LEASE_SECONDS, lock_key};
pub use log::object_key;
pub(super) use register::Register;
pub use register::register_key;
pub use results::{CheckerReport, Expectation};
pub use rollout::{SUBSCRIBERS, refuses, scope_of};
pub use set::ELEMENT_PREFIX;
pub use watch::WATCHED_PREFIX;

use super::system::{Completion, Guarantees, Op};
use crate::checker::cli::ModelChoice;
use crate::checker::history::{InputError, Operations, Value};
use crate::rng::SeededRng;
use std::time::Instant;

/// The set of functions that a workload requires from a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Interface {
    /// `read`, `write`, `cas` of a key.
    Register,
    /// `add` of an element, `read` of all.
    Set,
    /// `add` of a number, `read`.
    Counter,
    /// `open` accounts, `transfer` between them, `read` of all.
    Bank,
    /// `txn` of `[:append k v]` and `[:r k nil]`.
    Append,
    /// `read` and `write` of a key, with versions in the responses: `[value [epoch version]]`.
    Sessions,
    /// `request` of a number, `read` of all numbers in the order of a log.
    Log,
    /// `publish`, `consent` and `willing` of new values by key, `log`, and what a subscriber has `shown`.
    Rollout,
    /// `acquire`, `renew`, `release` and `read` of a lock with a lease.
    Lock,
    /// `write` and `delete` of a key, `watch` of a revision range; `begin` and `follow` of a long-lived watch.
    Watch,
    /// `put`, `retry`, `renew`, `persist` and `read` of a key with a time to live; the keys `remaining` in the end.
    Expiry,
}

impl Interface {
    pub const ALL: &[Interface] = &[
        Interface::Register,
        Interface::Set,
        Interface::Counter,
        Interface::Bank,
        Interface::Append,
        Interface::Sessions,
        Interface::Log,
        Interface::Rollout,
        Interface::Lock,
        Interface::Watch,
        Interface::Expiry,
    ];

    /// Whether all the workload's data is in one shard, so that a fault must hit that shard to matter.
    pub fn in_one_shard(self) -> bool {
        matches!(
            self,
            Interface::Counter | Interface::Bank | Interface::Log | Interface::Rollout
        )
    }
}

/// Generates the operations of one worker.
pub trait Generator: Send {
    fn next(&mut self, rng: &mut SeededRng) -> Op;

    /// Receives the outcome of the worker's last operation.
    fn learn(&mut self, _op: &Op, _done: &Completion) {}

    /// Called after `next`. An error means that the operation is unusable, and ends the run.
    fn check(&self) -> anyhow::Result<()> {
        Ok(())
    }
}

/// A workload: its operations, its checkers and their expected result.
pub trait Workload: Send + Sync {
    fn name(&self) -> &'static str;

    /// A one-line description for `--list`.
    fn about(&self) -> &'static str;

    fn interface(&self) -> Interface;

    /// The maximum useful rate in operations per second. More operations would only queue.
    fn rate_max(&self) -> f64 {
        f64::INFINITY
    }

    /// The operations that run in order before the history begins. Each must succeed.
    fn setup(&self) -> Vec<Op> {
        Vec::new()
    }

    fn generator(&self, worker: usize, workers: usize) -> Box<dyn Generator>;

    /// Returns a write like the generator's, a new one for each attempt. One of them must succeed after the faults.
    fn write(&self, attempt: i64) -> Op;

    /// Like `write`, for the first write after the faults. `None` if a correct system may refuse every such write.
    fn final_write(&self, attempt: i64) -> Option<Op> {
        Some(self.write(attempt))
    }

    /// The final reads. They run in order at each server, as the last operations of the run. Each is retried if it fails.
    fn last(&self) -> Vec<Op>;

    /// Reads of written data that run at each server after the faults, before the final write and the probes overwrite
    /// it. They may fail. They also replace the final reads if `last` is empty. A `dequeue` is repeated until its queue
    /// is empty.
    fn read_back(&self) -> Vec<Op> {
        Vec::new()
    }

    /// Whether a request with this function and argument may change the state.
    fn writes(&self, f: &str, value: &Value) -> bool {
        match access::steps(f, value) {
            Some(steps) => steps.iter().any(|step| !access::is_read(step.name)),
            None => !access::is_read(f),
        }
    }

    /// Returns the next operation of a probe, or `None` after its last. A probe shows that the function of `earlier`
    /// still works on its key. A correct system that has recovered must accept all of its operations.
    ///
    /// `previous` is the probe's last operation with its result. After a failure, the probe begins again. If a function
    /// has no probe, the workers continue after the faults until it has succeeded again.
    fn probe(&self, earlier: &Op, previous: Option<(&Op, &Value)>) -> Option<Op> {
        (previous.is_none() && !self.writes(earlier.f, &earlier.value)).then(|| earlier.clone())
    }

    /// Called when a fault has taken effect.
    fn on_fault(&self) {}

    /// The user's model, if it replaces the workload's own checkers.
    fn model(&self) -> Option<&ModelChoice> {
        None
    }

    /// Returns the function that compares the final reads of one server with the acknowledged writes.
    fn find_losses(&self) -> Option<FindLosses> {
        None
    }

    /// The expected verdict for a system with these guarantees.
    fn expectation(&self, guarantees: Guarantees) -> Expectation;

    /// Checks a complete history.
    fn judge(
        &self,
        operations: &Operations,
        guarantees: Guarantees,
    ) -> Result<Vec<CheckerReport>, InputError>;

    /// Like `judge`. A checker that can stop at the deadline does so, and reports the violations found by then.
    fn judge_before(
        &self,
        operations: &Operations,
        guarantees: Guarantees,
        _deadline: Option<Instant>,
    ) -> Result<Vec<CheckerReport>, InputError> {
        self.judge(operations, guarantees)
    }
}

/// Returns all workloads in the order of `--list`.
pub fn all() -> Vec<Box<dyn Workload>> {
    vec![
        Box::new(Register::default()),
        Box::new(set::Set::default()),
        Box::new(counter::Counter { uses_keys: false }),
        Box::new(counter::Counter { uses_keys: true }),
        Box::new(expiry::Expiry::default()),
        Box::new(bank::Bank::default()),
        Box::new(Append::default()),
        Box::new(sessions::Sessions::default()),
        Box::new(log::Log::follower()),
        Box::new(log::Log::reconcile()),
        Box::new(rollout::Rollout::default()),
        Box::new(lock::Lock),
        Box::new(watch::Watch::default()),
    ]
}

pub fn named(name: &str) -> Option<Box<dyn Workload>> {
    all().into_iter().find(|workload| workload.name() == name)
}
