//! The `lock` workload: a worker acquires a lock with a lease, renews it for a while, and releases it or lets it
//! expire.
//!
//! Most operations are reads of the holder, each of which shows whether a lease still existed. At the end every lock is
//! acquired once more, which detects a lease that never expires, and gives a token that must exceed all earlier ones.

use super::{CheckerReport, Expectation, Generator, Interface, Workload};
use crate::checker::history::event::Type;
use crate::checker::history::{InputError, Operations, Value};
use crate::checker::leased_locks;
use crate::rng::SeededRng;
use crate::system::{Completion, Guarantees, Op};

/// The lease duration: longer than a failover, and shorter than most faults.
pub const LEASE_SECONDS: i64 = 3;
/// Fewer locks than workers, so that the workers compete.
const LOCKS: i64 = 6;

pub struct Lock;

#[derive(Default)]
struct WorkerGenerator {
    /// The lock that the worker holds, and its holder id.
    held: Option<(i64, Value)>,
}

pub fn lock_key(key: &Value) -> String {
    format!("lock/{key}")
}

impl Generator for WorkerGenerator {
    fn next(&mut self, rng: &mut SeededRng) -> Op {
        let any = rng.below(LOCKS as u64) as i64;
        let read = Op::keyed("read", any, Value::Nil);
        let Some((lock, holder)) = self.held.clone() else {
            return match rng.permille(300) {
                true => Op::keyed("acquire", any, Value::Nil),
                false => read,
            };
        };
        // At twenty operations a second: a renewal each second, and a lock is held for two.
        match rng.weighted(&[925, 50, 15, 10]) {
            0 => read,
            1 => Op::keyed("renew", lock, holder),
            2 => {
                self.held = None;
                Op::keyed("release", lock, holder)
            }
            _ => {
                self.held = None;
                read
            }
        }
    }

    fn learn(&mut self, op: &Op, done: &Completion) {
        match (op.f, done.kind) {
            ("acquire", Type::Ok) => {
                let holder = done.value.elements().and_then(<[Value]>::first).cloned();
                self.held = op.key.as_ref().and_then(Value::as_int).zip(holder);
            }
            ("renew", Type::Ok) if done.value == Value::Bool(false) => self.held = None,
            _ => {}
        }
    }
}

impl Workload for Lock {
    fn name(&self) -> &'static str {
        "lock"
    }

    fn about(&self) -> &'static str {
        "locks with leases, by etcd's protocol; one holder at a time, and no lease ends early"
    }

    fn interface(&self) -> Interface {
        Interface::Lock
    }

    fn rate_max(&self) -> f64 {
        200.0
    }

    fn generator(&self, _worker: usize, _workers: usize) -> Box<dyn Generator> {
        Box::new(WorkerGenerator::default())
    }

    /// Acquires a lock that has never been used.
    fn write(&self, attempt: i64) -> Op {
        Op::keyed("acquire", LOCKS + attempt, Value::Nil)
    }

    /// Acquires, renews and releases the lock, whatever the function.
    fn probe(&self, earlier: &Op, previous: Option<(&Op, &Value)>) -> Option<Op> {
        let (f, value) = match previous.map(|(op, result)| (op.f, &op.value, result)) {
            None if earlier.f == "read" => ("read", Value::Nil),
            None => ("acquire", Value::Nil),
            Some(("acquire", _, grant)) => ("renew", grant.elements()?.first()?.clone()),
            Some(("renew", holder, _)) => ("release", holder.clone()),
            Some(_) => return None,
        };
        let key = earlier.key.clone();
        Some(Op { f, key, value })
    }

    fn last(&self) -> Vec<Op> {
        let read = |lock| Op::keyed("read", lock, Value::Nil);
        (0..LOCKS).map(read).collect()
    }

    fn expectation(&self, guarantees: Guarantees) -> Expectation {
        match guarantees.linearizable() {
            true => Expectation::Holds,
            false => Expectation::Open,
        }
    }

    fn judge(
        &self,
        operations: &Operations,
        _guarantees: Guarantees,
    ) -> Result<Vec<CheckerReport>, InputError> {
        let checked = leased_locks(operations)?;
        Ok(vec![CheckerReport::of("leased-locks", operations, checked)])
    }
}
