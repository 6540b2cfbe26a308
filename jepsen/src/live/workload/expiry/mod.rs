//! The `expiry` workload: objects with a time to live are written, renewed, made permanent and read.
//!
//! | function | argument | result |
//! |---|---|---|
//! | `put` | the time to live in milliseconds | |
//! | `retry`: repeats the key's acknowledged put | the same | |
//! | `renew` | the new time to live | nil if the object is absent |
//! | `persist`: removes the time to live | 0 | nil if the object is absent |
//! | `read` | | the expiry time, 0 for never, or nil if the object is absent |
//! | `remaining`: waits until no object has a time to live | | the keys of all objects |
//!
//! Each key is put once, and only that worker writes it afterwards. The worker abandons the key after a `persist`, and
//! after a write that did not succeed. All workers read all recent keys.

mod check;

use super::{CheckerReport, Expectation, Generator, Interface, Workload};
use crate::checker::history::event::Type;
use crate::checker::history::{InputError, Operations, Value};
use crate::rng::SeededRng;
use crate::system::{Completion, Guarantees, Op};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

const TTL_MS_MIN: u64 = 200;
const TTL_MS_MAX: u64 = 3_000;
/// The number of its newest keys that a worker keeps writing.
const OWN_KEYS: usize = 8;
/// The number of newest keys that are read. Enough of them are old, so reads see objects expire.
const READ_KEYS: u64 = 128;

#[derive(Default)]
pub struct Expiry {
    next_key: Arc<AtomicI64>,
}

struct WorkerGenerator {
    next_key: Arc<AtomicI64>,
    /// The worker's acknowledged puts, oldest first.
    puts: VecDeque<Op>,
}

fn new_put(next_key: &AtomicI64, ttl_ms: u64) -> Op {
    let key = next_key.fetch_add(1, Ordering::Relaxed);
    Op::keyed("put", key, Value::Int(ttl_ms as i64))
}

impl Generator for WorkerGenerator {
    fn next(&mut self, rng: &mut SeededRng) -> Op {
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
        match (op.f, done.kind) {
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
            puts: VecDeque::new(),
        })
    }

    fn write(&self, _attempt: i64) -> Op {
        new_put(&self.next_key, TTL_MS_MIN)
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
        let checked = check::expiry(operations, guarantees.linearizable())?;
        Ok(vec![CheckerReport::of("expiry", operations, checked)])
    }
}
