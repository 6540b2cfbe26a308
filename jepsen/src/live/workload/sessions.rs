//! The `sessions` workload: each worker writes and reads registers, and must never see an older state than it has seen
//! before.
//!
//! Every response includes the object's version, so the order of values is unambiguous.

use super::{CheckerReport, Expectation, Generator, Interface, Workload};
use crate::checker::history::{InputError, Operations, Value};
use crate::checker::sessions;
use crate::dice::SeededRng;
use crate::live::system::{Guarantees, Op, ReadGuarantee};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

const KEYS: u64 = 6;

#[derive(Default)]
pub struct Sessions {
    next: Arc<AtomicI64>,
}

struct WorkerGenerator {
    next: Arc<AtomicI64>,
}

impl Generator for WorkerGenerator {
    fn next(&mut self, rng: &mut SeededRng) -> Op {
        let key = rng.below(KEYS) as i64;
        match rng.permille(350) {
            true => {
                let value = self.next.fetch_add(1, Ordering::Relaxed);
                Op::keyed("write", key, Value::Int(value))
            }
            false => Op::keyed("read", key, Value::Nil),
        }
    }
}

impl Workload for Sessions {
    fn name(&self) -> &'static str {
        "sessions"
    }

    fn about(&self) -> &'static str {
        "reads at any copy that has what the session saw; it sees its own writes and never goes back"
    }

    fn interface(&self) -> Interface {
        Interface::Sessions
    }

    fn generator(&self, _worker: usize, _workers: usize) -> Box<dyn Generator> {
        let next = self.next.clone();
        Box::new(WorkerGenerator { next })
    }

    fn write(&self, attempt: i64) -> Op {
        let value = self.next.fetch_add(1, Ordering::Relaxed);
        Op::keyed("write", attempt.rem_euclid(KEYS as i64), Value::Int(value))
    }

    fn last(&self) -> Vec<Op> {
        let keys = 0..KEYS as i64;
        keys.map(|key| Op::keyed("read", key, Value::Nil)).collect()
    }

    fn expectation(&self, guarantees: Guarantees) -> Expectation {
        match guarantees.reads {
            ReadGuarantee::Session => Expectation::Holds,
            // A lazy primary does not know what a session saw at the previous primary.
            ReadGuarantee::Latest if guarantees.linearizable() => Expectation::Holds,
            ReadGuarantee::Latest => Expectation::Open,
            ReadGuarantee::Stale => Expectation::Breaks,
        }
    }

    fn judge(
        &self,
        operations: &Operations,
        _guarantees: Guarantees,
    ) -> Result<Vec<CheckerReport>, InputError> {
        let checked = sessions(operations)?;
        Ok(vec![CheckerReport::of("sessions", operations, checked)])
    }
}
