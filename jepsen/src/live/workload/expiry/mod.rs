//! The `expiry` workload: objects with a time to live are written, renewed, made permanent and read.
//!
//! | function | argument | result |
//! |---|---|---|
//! | `put` | the time to live in milliseconds | |
//! | `retry`: repeats the key's acknowledged put | the same | |
//! | `renew` | the new time to live | nil if the object is absent |
//! | `persist`: removes the time to live | 0 | nil if the object is absent |
//! | `read` | | the expiry time, 0 for never, or nil if the object is absent |
//! | `remaining`: waits until no short-lived object has a time to live | | the keys of all objects |
//!
//! Each key is put once, and only that worker writes it afterwards. The worker abandons the key after a `persist`, and
//! after a write that did not succeed. All workers read all recent keys.
//!
//! Objects with negative keys are *long-lived*: they outlast faults, and no later request touches them. Even a lazy
//! namespace must have them in the end, because it reapplies an orphaned write that has no conflict.

mod check;

pub use check::{EARLY, EVENTUAL};

use super::{CheckerReport, Expectation, Generator, Interface, Workload};
use crate::checker::history::event::Type;
use crate::checker::history::{InputError, Operations, Value};
use crate::rng::SeededRng;
use crate::system::{Completion, Guarantees, Op};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

const TTL_MS_MIN: u64 = 200;
const TTL_MS_MAX: u64 = 3_000;
/// A long-lived object has this time to live, doubled up to [`DOUBLINGS_MAX`] times. The longest outlasts any run.
const LONG_TTL_MS_MIN: u64 = 5_000;
const DOUBLINGS_MAX: u64 = 17;
/// The number of its newest keys that a worker keeps writing.
const OWN_KEYS: usize = 8;
/// The number of newest keys that are read. Enough of them are old, so reads see objects expire.
const READ_KEYS: u64 = 128;

#[derive(Default)]
pub struct Expiry {
    next_key: Arc<AtomicI64>,
    long_lived: Arc<LongLived>,
}

#[derive(Default)]
struct LongLived {
    count: AtomicI64,
    /// Whether a put has been acknowledged. Until then, all have the longest time to live.
    exists: AtomicBool,
}

struct WorkerGenerator {
    next_key: Arc<AtomicI64>,
    long_lived: Arc<LongLived>,
    /// The worker's acknowledged puts, oldest first.
    puts: VecDeque<Op>,
}

pub fn is_long_lived(key: i64) -> bool {
    key < 0
}

impl LongLived {
    fn next_put(&self, rng: &mut SeededRng) -> Option<Op> {
        let doublings = match self.exists.load(Ordering::Relaxed) {
            false => DOUBLINGS_MAX,
            true if rng.permille(20) => rng.between(0, DOUBLINGS_MAX),
            true => return None,
        };
        let key = -1 - self.count.fetch_add(1, Ordering::Relaxed);
        let ttl_ms = LONG_TTL_MS_MIN << doublings;
        Some(Op::keyed("put", key, Value::Int(ttl_ms as i64)))
    }
}

fn new_put(next_key: &AtomicI64, ttl_ms: u64) -> Op {
    let key = next_key.fetch_add(1, Ordering::Relaxed);
    Op::keyed("put", key, Value::Int(ttl_ms as i64))
}

impl Generator for WorkerGenerator {
    fn next(&mut self, rng: &mut SeededRng) -> Op {
        if let Some(put) = self.long_lived.next_put(rng) {
            return put;
        }
        let (choice, ttl_ms) = (rng.below(100), rng.between(TTL_MS_MIN, TTL_MS_MAX));
        if choice < 10 || self.puts.is_empty() {
            return new_put(&self.next_key, ttl_ms);
        }
        let put = self.puts[rng.index(self.puts.len())].clone();
        let (f, value) = match choice {
            10..16 => ("retry", put.value),
            16..22 => ("renew", Value::Int(ttl_ms as i64)),
            22..24 => ("persist", Value::Int(0)),
            _ => {
                let keys = self.next_key.load(Ordering::Relaxed);
                let age = rng.below(READ_KEYS.min(keys as u64)) as i64;
                return Op::keyed("read", keys - 1 - age, Value::Nil);
            }
        };
        let key = put.key;
        Op { f, key, value }
    }

    fn learn(&mut self, op: &Op, done: &Completion) {
        let key = op.key.as_ref().and_then(Value::as_int);
        match (op.f, done.kind) {
            ("put", Type::Ok) if key.is_some_and(is_long_lived) => {
                self.long_lived.exists.store(true, Ordering::Relaxed);
            }
            ("read", _) | ("retry" | "renew", Type::Ok) => {}
            ("put", Type::Ok) => {
                self.puts.push_back(op.clone());
                if self.puts.len() > OWN_KEYS {
                    self.puts.pop_front();
                }
            }
            _ => self.puts.retain(|put| put.key != op.key),
        }
    }
}

impl Workload for Expiry {
    fn name(&self) -> &'static str {
        "expiry"
    }

    fn about(&self) -> &'static str {
        "objects with a time to live; none goes early or comes back, no retry prolongs one, and all go in the end"
    }

    fn interface(&self) -> Interface {
        Interface::Expiry
    }

    fn generator(&self, _worker: usize, _workers: usize) -> Box<dyn Generator> {
        Box::new(WorkerGenerator {
            next_key: self.next_key.clone(),
            long_lived: self.long_lived.clone(),
            puts: VecDeque::new(),
        })
    }

    fn write(&self, _attempt: i64) -> Op {
        new_put(&self.next_key, TTL_MS_MIN)
    }

    /// A key is put only once, and the retry of an old put may be a conflict, so those probes use a new key.
    fn probe(&self, earlier: &Op, previous: Option<(&Op, &Value)>) -> Option<Op> {
        match (earlier.f, previous) {
            ("put" | "retry", None) => Some(self.write(0)),
            ("retry", Some((put @ Op { f: "put", .. }, _))) => Some(Op {
                f: "retry",
                ..put.clone()
            }),
            (_, None) => Some(earlier.clone()),
            _ => None,
        }
    }

    fn last(&self) -> Vec<Op> {
        vec![Op::new("remaining", Value::Nil)]
    }

    fn expectation(&self, _guarantees: Guarantees) -> Expectation {
        Expectation::Holds
    }

    fn judge(
        &self,
        operations: &Operations,
        guarantees: Guarantees,
    ) -> Result<Vec<CheckerReport>, InputError> {
        let [early, eventual] = check::expiry(operations, guarantees.linearizable())?;
        let property = match guarantees.linearizable() {
            true => "no object expires early, comes back or is prolonged",
            false => "no long-lived object expires early",
        };
        Ok(vec![
            CheckerReport::of(EARLY, operations, early).with_property(property),
            CheckerReport::of(EVENTUAL, operations, eventual)
                .with_property("every short-lived object expires"),
        ])
    }
}
