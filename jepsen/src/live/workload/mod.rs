//! What clients do, and what must be true of it: generators of operations, and the checkers that judge the history.
//!
//! A workload knows nothing of the system: the same one runs against whatever implements
//! [`System`](super::system::System) and understands its functions.

mod append;
mod bank;
mod counter;
mod lock;
mod log;
mod register;
mod results;
mod rollout;
mod sessions;
mod set;
mod watch;

pub use append::list_key;
pub use bank::account_key;
pub use lock::{LEASE_SECONDS, lock_key};
pub use log::object_key;
pub use register::register_key;
pub use results::{CheckerReport, Expectation};
pub use rollout::{SUBSCRIBERS, refuses, scope_of};
pub use set::ELEMENT_PREFIX;
pub use watch::WATCHED_PREFIX;

use super::system::{Completion, Guarantees, Op};
use crate::checker::history::{InputError, Operations};
use crate::dice::Dice;

/// Which functions a client has to understand.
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
    /// `read` and `write` of a key, with versions in the answers: `[value [epoch version]]`.
    Sessions,
    /// `request` of a number, `read` of all numbers in the order of a log.
    Log,
    /// `publish`, `consent` and `willing` of new values by key, `log`, and what a subscriber has `shown`.
    Rollout,
    /// `acquire`, `renew`, `release` and `read` of a lock with a lease.
    Lock,
    /// `write` and `delete` of a key, `watch` of some revisions; `begin` and `follow` of a watch that lasts.
    Watch,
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
    ];

    /// Whether everything of the workload is together in one place of the system, which a fault has to find.
    pub fn in_one_shard(self) -> bool {
        matches!(
            self,
            Interface::Counter | Interface::Bank | Interface::Log | Interface::Rollout
        )
    }
}

/// What the operations of one worker are drawn from.
pub trait Generator: Send {
    fn next(&mut self, dice: &mut Dice) -> Op;

    /// What came of the worker's operation.
    fn learn(&mut self, _op: &Op, _done: &Completion) {}
}

/// One kind of work.
pub trait Workload: Send + Sync {
    fn name(&self) -> &'static str;

    /// In a sentence, for `--list`.
    fn about(&self) -> &'static str;

    fn interface(&self) -> Interface;

    /// So many operations a second at most: more would only wait for one another.
    fn rate_max(&self) -> f64 {
        f64::INFINITY
    }

    /// Done before the history begins, in this order; each has to succeed.
    fn setup(&self) -> Vec<Op> {
        Vec::new()
    }

    fn generator(&self, worker: usize, workers: usize) -> Box<dyn Generator>;

    /// A write of the same kind as the generator's, another one each time: one of them has to succeed when all faults are over.
    fn write(&self, attempt: i64) -> Op;

    /// Done when all faults are over and after that write, in this order; a read that fails is tried again.
    fn last(&self) -> Vec<Op>;

    /// What is to come out when the system offers that.
    fn expectation(&self, guarantees: Guarantees) -> Expectation;

    /// Judges a whole history.
    fn judge(
        &self,
        operations: &Operations,
        guarantees: Guarantees,
    ) -> Result<Vec<CheckerReport>, InputError>;
}

/// All, in the order in which they are listed.
pub fn all() -> Vec<Box<dyn Workload>> {
    vec![
        Box::new(register::Register::default()),
        Box::new(set::Set::default()),
        Box::new(counter::Counter),
        Box::new(bank::Bank),
        Box::new(append::Append::default()),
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
