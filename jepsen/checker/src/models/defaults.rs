//! Builds the models with their default initial values. For other values, see
//! [`Checker::with_initial`](crate::linearizable::Checker::with_initial).

use super::counter::Counter;
use super::queue::Queue;
use super::set::Set;
use super::transactions::Transactions;
use super::{Initial, Kv, Register, Selected};
use crate::history::{InputError, Operations};
use crate::model::Call;

type Built<M> = Result<(M, Vec<Call>), InputError>;

/// Builds a register that starts as nil.
pub fn register(operations: &Operations, part: &[Selected]) -> Built<Register> {
    super::register::register(operations, part, None)
}

/// Builds a register with compare-and-set. With `by_key`, all operations of the part must have the same key.
pub fn cas_register(operations: &Operations, part: &[Selected], by_key: bool) -> Built<Register> {
    super::register::cas_register(operations, part, by_key, None)
}

/// Builds a free mutex.
pub fn mutex(operations: &Operations, part: &[Selected]) -> Built<Register> {
    super::register::mutex(operations, part, None)
}

/// Builds an absent string. All operations of the part must have the same key.
pub fn kv(operations: &Operations, part: &[Selected]) -> Result<Kv, InputError> {
    super::kv::kv(operations, part, None)
}

/// Builds an empty set.
pub fn set(operations: &Operations, part: &[Selected]) -> Built<Set> {
    super::set::set(operations, part, None)
}

/// Builds a counter that starts at 0.
pub fn counter(operations: &Operations, part: &[Selected]) -> Built<Counter> {
    super::counter::counter(operations, part, None)
}

/// Builds an empty queue.
pub fn queue(operations: &Operations, part: &[Selected]) -> Built<Queue> {
    super::queue::queue(operations, part, None)
}

/// Builds the registers that the transactions of the part use.
pub fn transactions(
    operations: &Operations,
    part: &[Selected],
    initial: Initial,
) -> Built<Transactions> {
    super::transactions::transactions(operations, part, initial, None)
}
