//! The workloads `counter` and `idempotency`: each add is retried until its outcome is known, and must count once.
//! `counter` retries under a request id. `idempotency` uses an idempotency key, and also repeats acknowledged adds.

use super::cautious::Cautious;
use super::{CheckerReport, Expectation, FindLosses, Generator, Interface, Workload, durability};
use crate::checker::history::{InputError, Operations, Value};
use crate::checker::{counter_bounds, counter_bounds_with_stale_reads};
use crate::rng::SeededRng;
use crate::system::{Guarantees, Op};

const LAST_READS: usize = 3;

/// The name of the counter whose adds have idempotency keys. The operations of `idempotency` have it as their key.
pub const KEYED_COUNTER: &str = "keyed";

#[derive(Clone, Copy)]
pub struct Counter {
    pub uses_keys: bool,
}

impl Counter {
    fn op(self, f: &'static str, value: Value) -> Op {
        let key = self.uses_keys.then(|| Value::text(KEYED_COUNTER));
        Op { f, key, value }
    }
}

impl Generator for Counter {
    fn next(&mut self, rng: &mut SeededRng) -> Op {
        match rng.permille(200) {
            true => self.op("read", Value::Nil),
            false => self.op("add", Value::Int(rng.between(1, 5) as i64)),
        }
    }
}

impl Workload for Counter {
    fn name(&self) -> &'static str {
        if self.uses_keys {
            "idempotency"
        } else {
            "counter"
        }
    }

    fn about(&self) -> &'static str {
        match self.uses_keys {
            false => {
                "adds, repeated under the same request id until their outcome is known; each counts exactly once"
            }
            true => {
                "adds under idempotency keys, repeated also after they were acknowledged; each counts exactly once"
            }
        }
    }

    fn interface(&self) -> Interface {
        Interface::Counter
    }

    fn generator(&self, _worker: usize, _workers: usize) -> Box<dyn Generator> {
        Box::new(Cautious::new(*self, self.op("read", Value::Nil)))
    }

    fn write(&self, _attempt: i64) -> Op {
        self.op("add", Value::Int(1))
    }

    fn probe(&self, earlier: &Op, previous: Option<(&Op, &Value)>) -> Option<Op> {
        previous.is_none().then(|| earlier.clone())
    }

    fn find_losses(&self) -> Option<FindLosses> {
        Some(durability::lost_adds)
    }

    fn last(&self) -> Vec<Op> {
        vec![self.op("read", Value::Nil); LAST_READS]
    }

    fn expectation(&self, _guarantees: Guarantees) -> Expectation {
        Expectation::Holds
    }

    /// Without linearizability a read may be too low: an orphaned add becomes a conflict if other adds came in between,
    /// and a stale replica lacks the newest adds. No add may ever count twice.
    fn judge(
        &self,
        operations: &Operations,
        guarantees: Guarantees,
    ) -> Result<Vec<CheckerReport>, InputError> {
        let checked = match guarantees.linearizable() {
            true => counter_bounds(operations)?,
            false => counter_bounds_with_stale_reads(operations)?,
        };
        Ok(vec![CheckerReport::of(
            "counter-bounds",
            operations,
            checked,
        )])
    }
}
