//! The models by their command-line names.

use super::analysis::to_check_result;
use crate::bank;
use crate::elle::{self, Consistency};
use crate::history::{InputError, Operations};
use crate::linearizable::{self, ModelKind};
use crate::result::CheckResult;
use clap::ValueEnum;

pub use crate::linearizable::Settings;

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum ModelName {
    /// A register, nil at first: read, write
    Register,
    /// A register with compare-and-set, nil at first: read, write, cas [old new]
    CasRegister,
    /// The same, one for each key: every value is [key value]
    CasRegisterKv,
    /// Strings by key, absent at first: get (nil or "" if absent), put, append, delete
    Kv,
    /// Registers that begin as 0: txn of steps [:read k v] and [:write k v]
    MultiRegister,
    /// A lock, free at first: acquire, release
    Mutex,
    /// A set, empty at first: add, read
    Set,
    /// A counter, 0 at first: read; add, inc and dec, which may return the new value
    Counter,
    /// A first-in, first-out queue: enqueue, dequeue (nil: it was empty)
    Queue,
    /// Objects, nil at first: txn of steps :r, :w, :append, :cas [old new] and :check
    Transactions,
    /// Lists by key, judged by cycles as Elle does: txn of steps [:append k v] and [:r k list]
    #[value(alias = "list-append-txn")]
    ListAppend,
    /// Unique elements: add, read of all; nothing that was acknowledged or seen is lost
    SetFull,
    /// A counter: add, read; every read is between the lowest and the highest possible value
    CounterBounds,
    /// Accounts: transfer {:from :to :amount}, read of all balances; the total is constant, no balance is negative
    Bank,
    /// generate; no id is given twice
    UniqueIds,
    /// Registers by key: write, read of [key value]; no process reads an older state than it saw before
    Sessions,
    /// request, and read of the ids in a log; each acknowledged one is there, none twice
    ExactlyOnce,
    /// final-read of each replica; all are equal
    Convergence,
    /// publish, consent and willing of new values by key, log, and what each subscriber has shown; each state matches
    /// the log, and no required consent was skipped
    Rollout,
    /// Locks by key, with times: acquire, which returns [holder token ms], renew, release, read; one holder, and no lease ends early
    LeasedLocks,
    /// write and delete by key, which returns a revision; watch, which returns [from to [[revision key value] ...]]; each change once, in order
    Watches,
}

/// The names of the positive and the negative verdict.
const LINEARIZABLE: (&str, &str) = ("linearizable", "not-linearizable");

impl ModelName {
    pub fn name(self) -> String {
        let value = self.to_possible_value().expect("no model is hidden");
        value.get_name().to_string()
    }

    /// Returns the names of the positive and the negative verdict.
    pub fn words(self) -> (&'static str, &'static str) {
        match self.kind() {
            Some(_) => LINEARIZABLE,
            // For transactions, linearizability is called strict serializability.
            None if self == ModelName::ListAppend => LINEARIZABLE,
            None => ("holds", "violated"),
        }
    }

    /// Returns whether [`ModelName::check`] calls `on_violation` before it minimizes a counterexample.
    pub fn tells_early(self) -> bool {
        self.kind().is_some()
    }

    /// Returns the model's kind if the linearizability search checks it.
    pub(super) fn kind(self) -> Option<ModelKind> {
        Some(match self {
            ModelName::Register => ModelKind::Register,
            ModelName::CasRegister => ModelKind::CasRegister,
            ModelName::CasRegisterKv => ModelKind::CasRegisterKv,
            ModelName::Kv => ModelKind::Kv,
            ModelName::MultiRegister => ModelKind::MultiRegister,
            ModelName::Mutex => ModelKind::Mutex,
            ModelName::Set => ModelKind::Set,
            ModelName::Counter => ModelKind::Counter,
            ModelName::Queue => ModelKind::Queue,
            ModelName::Transactions => ModelKind::Transactions,
            _ => return None,
        })
    }

    /// Checks the operations against the model. For `on_violation`, see [`linearizable::judge_with`].
    pub fn check(
        self,
        operations: &Operations,
        settings: Settings,
        consistency: Consistency,
        on_violation: &dyn Fn(),
    ) -> Result<CheckResult, InputError> {
        if let Some(kind) = self.kind() {
            let analysis = linearizable::judge_with(operations, kind, settings, on_violation)?;
            return Ok(to_check_result(operations, Some(kind), None, analysis));
        }
        match self {
            ModelName::SetFull => crate::set_full(operations, false),
            ModelName::CounterBounds => crate::counter_bounds(operations),
            ModelName::Bank => crate::bank(operations, bank::Rules::default()),
            ModelName::UniqueIds => crate::unique_ids(operations),
            ModelName::Sessions => crate::sessions(operations),
            ModelName::ExactlyOnce => crate::exactly_once(operations),
            ModelName::Convergence => crate::convergence(operations),
            ModelName::Rollout => crate::rollout(operations),
            ModelName::LeasedLocks => crate::leased_locks(operations),
            ModelName::Watches => crate::watches(operations),
            // The remaining model, list-append, is checked by cycle detection.
            _ => elle::list_append(operations, consistency),
        }
    }
}
