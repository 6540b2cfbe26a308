//! The `register` workload: reads, writes of unique values, and compare-and-set on the last value seen, one register
//! per key.
//!
//! A few keys are in use at a time, each for a bounded number of operations, because operations with unknown outcomes
//! make the search expensive for a long-lived key. At the end all keys are read, so that a lost write is detected
//! however old it is. Some writes go to keys that are never overwritten.

use super::write_once::{WriteOnce, is_write_once};
use super::{
    CheckerReport, Expectation, FindLosses, Generator, Interface, Workload, durability,
    stale_register,
};
use crate::checker::history::event::Type;
use crate::checker::history::{InputError, Operations, Value};
use crate::checker::linearizable::ModelKind;
use crate::rng::SeededRng;
use crate::system::{Completion, Guarantees, Op};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// Keys in use at a time.
const KEYS: i64 = 8;
/// After this many operations, the window of keys moves on by one.
const OPERATIONS_PER_KEY: i64 = 400;
/// The final reads cover at most this many of the newest keys.
const READ_LAST_MAX: i64 = 10_000;
/// The weights of read, write and compare-and-set.
const WEIGHTS: [u32; 3] = [50, 30, 20];
/// The same for a key whose server may have crashed. A write would hide the loss of the previous value, but some
/// writes must still meet the fault.
const WEIGHTS_AFTER_ERROR: [u32; 3] = [75, 5, 20];

#[derive(Default)]
pub struct Register {
    shared: Arc<Shared>,
    allows_stale_reads: bool,
}

impl Register {
    /// Returns a workload that prefers to read a key after an error, to notice even a single lost write.
    pub fn reading_after_errors() -> Register {
        let shared = Shared {
            suspects: Some(Mutex::default()),
            ..Shared::default()
        };
        Register {
            shared: Arc::new(shared),
            allows_stale_reads: false,
        }
    }

    /// Requires only the updates to be linearizable, and each read to return a value that was written.
    pub fn allowing_stale_reads(self, allows_stale_reads: bool) -> Register {
        Register {
            allows_stale_reads,
            ..self
        }
    }
}

#[derive(Default)]
struct Shared {
    /// The keys whose last operation ended with an error, if the workload tracks them.
    suspects: Option<Mutex<BTreeSet<i64>>>,
    write_once: WriteOnce,
    operations: AtomicI64,
    value: AtomicI64,
    /// The last value that any worker saw, by key. A compare-and-set expects this value, or it would almost never
    /// succeed.
    seen: Mutex<BTreeMap<i64, Value>>,
}

impl Shared {
    /// The first key of the window in use.
    fn first_key(&self) -> i64 {
        self.operations.load(Ordering::Relaxed) / OPERATIONS_PER_KEY
    }

    fn new_value(&self) -> Value {
        Value::Int(self.value.fetch_add(1, Ordering::Relaxed) + 1)
    }

    fn suspects(&self) -> Option<MutexGuard<'_, BTreeSet<i64>>> {
        let suspects = self.suspects.as_ref()?;
        Some(suspects.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn seen(&self) -> MutexGuard<'_, BTreeMap<i64, Value>> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub fn register_key(key: &Value) -> String {
    format!("r/{key}")
}

struct WorkerGenerator {
    shared: Arc<Shared>,
}

impl Generator for WorkerGenerator {
    fn next(&mut self, rng: &mut SeededRng) -> Op {
        let fresh = || self.shared.new_value();
        if let Some(key) = self.shared.write_once.next_key(rng) {
            return Op::keyed("write", key, fresh());
        }
        self.shared.operations.fetch_add(1, Ordering::Relaxed);
        let first = self.shared.first_key();
        let key = first + rng.below(KEYS as u64) as i64;
        let weights = match self.shared.suspects() {
            Some(suspects) if suspects.contains(&key) => WEIGHTS_AFTER_ERROR,
            _ => WEIGHTS,
        };
        match rng.weighted(&weights) {
            0 => Op::keyed("read", key, Value::Nil),
            1 => Op::keyed("write", key, fresh()),
            _ => {
                let mut seen = self.shared.seen();
                *seen = seen.split_off(&first);
                let old = seen.get(&key).cloned().unwrap_or_default();
                Op::keyed("cas", key, Value::List(vec![old, fresh()]))
            }
        }
    }

    fn learn(&mut self, op: &Op, done: &Completion) {
        self.shared.write_once.learn(op, done);
        let key = op.key.as_ref().and_then(Value::as_int);
        let Some(key) = key.filter(|_| !is_write_once(op)) else {
            return;
        };
        if let Some(mut suspects) = self.shared.suspects() {
            match done.kind {
                Type::Ok => suspects.remove(&key),
                _ => suspects.insert(key),
            };
        }
        if done.kind != Type::Ok {
            return;
        }
        let value = match op.f {
            "cas" => done.value.pair().map(|(_, new)| new.clone()),
            _ => Some(done.value.clone()),
        };
        self.shared.seen().extend(value.map(|value| (key, value)));
    }
}

impl Workload for Register {
    fn name(&self) -> &'static str {
        "register"
    }

    fn about(&self) -> &'static str {
        "read, write and compare-and-set of keys; linearizable"
    }

    fn interface(&self) -> Interface {
        Interface::Register
    }

    fn generator(&self, _worker: usize, _workers: usize) -> Box<dyn Generator> {
        Box::new(WorkerGenerator {
            shared: self.shared.clone(),
        })
    }

    fn write(&self, _attempt: i64) -> Op {
        let value = self.shared.new_value();
        // The key is beyond the window, so that this write hides no loss from the final reads.
        Op::keyed("write", self.shared.first_key() + KEYS, value)
    }

    /// A `cas` expects the value that the probe has just written, because a read may be stale. A register that was
    /// written once gets a `cas` of its old value first: with stale reads, only that shows the order of the updates.
    fn probe(&self, earlier: &Op, previous: Option<(&Op, &Value)>) -> Option<Op> {
        let cas = |old: &Value| Value::List(vec![old.clone(), self.shared.new_value()]);
        let (f, value) = match (earlier.f, previous.map(|(op, result)| (op.f, result))) {
            (f, None) if f == "read" || is_write_once(earlier) => ("read", Value::Nil),
            (_, None) | ("write", Some(("cas", _))) => ("write", self.shared.new_value()),
            ("write", Some(("read", old))) | ("cas", Some(("write", old))) => ("cas", cas(old)),
            _ => return None,
        };
        let key = earlier.key.clone();
        Some(Op { f, key, value })
    }

    fn find_losses(&self) -> Option<FindLosses> {
        Some(durability::lost_writes)
    }

    fn last(&self) -> Vec<Op> {
        let end = self.shared.first_key() + KEYS + 1;
        let keys = (end - READ_LAST_MAX).max(0)..end;
        let reads = keys.map(|key| Op::keyed("read", key, Value::Nil));
        reads.chain(self.shared.write_once.reads()).collect()
    }

    fn expectation(&self, guarantees: Guarantees) -> Expectation {
        match guarantees.linearizable() || self.allows_stale_reads {
            true => Expectation::Holds,
            false => Expectation::Breaks,
        }
    }

    fn judge(
        &self,
        operations: &Operations,
        guarantees: Guarantees,
    ) -> Result<Vec<CheckerReport>, InputError> {
        self.judge_before(operations, guarantees, None)
    }

    fn judge_before(
        &self,
        operations: &Operations,
        _guarantees: Guarantees,
        deadline: Option<Instant>,
    ) -> Result<Vec<CheckerReport>, InputError> {
        if self.allows_stale_reads {
            return stale_register::judge(operations, deadline);
        }
        let kind = ModelKind::CasRegisterKv;
        let report =
            CheckerReport::linearizable_before("cas-register-kv", operations, kind, deadline)?;
        Ok(vec![report])
    }
}
