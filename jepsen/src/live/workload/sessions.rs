//! The `sessions` workload: each worker writes and reads registers, and must never see an older state than it has seen
//! before.
//!
//! Every response includes the object's version, so the order of values is unambiguous. A system file's client has no
//! versions. The window of keys moves on, so that later writes do not hide a loss from the final reads.

use super::write_once::WriteOnce;
use super::{CheckerReport, Expectation, FindLosses, Generator, Interface, Workload, durability};
use crate::checker::history::{InputError, Operations, Value};
use crate::checker::sessions;
use crate::rng::SeededRng;
use crate::system::{Completion, Guarantees, Op, ReadGuarantee};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

/// Keys in use at a time.
const KEYS: i64 = 6;
/// After this many writes, the window of keys moves on by one.
const WRITES_PER_KEY: i64 = 50;
/// The final reads cover at most this many of the newest keys.
const READ_LAST_MAX: i64 = 10_000;

fn first_key(next: &AtomicI64) -> i64 {
    next.load(Ordering::Relaxed) / WRITES_PER_KEY
}

fn write(key: i64, next: &AtomicI64) -> Op {
    let value = next.fetch_add(1, Ordering::Relaxed);
    Op::keyed("write", key, Value::Int(value))
}

#[derive(Default)]
pub struct Sessions {
    next: Arc<AtomicI64>,
    write_once: Arc<WriteOnce>,
}

struct WorkerGenerator {
    next: Arc<AtomicI64>,
    write_once: Arc<WriteOnce>,
}

impl Generator for WorkerGenerator {
    fn next(&mut self, rng: &mut SeededRng) -> Op {
        if let Some(key) = self.write_once.next_key(rng) {
            return write(key, &self.next);
        }
        let key = first_key(&self.next) + rng.below(KEYS as u64) as i64;
        match rng.permille(350) {
            true => write(key, &self.next),
            false => Op::keyed("read", key, Value::Nil),
        }
    }

    fn learn(&mut self, op: &Op, done: &Completion) {
        self.write_once.learn(op, done);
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
        Box::new(WorkerGenerator {
            next: self.next.clone(),
            write_once: self.write_once.clone(),
        })
    }

    /// The key is beyond the window, so that this write hides no loss from the final reads.
    fn write(&self, _attempt: i64) -> Op {
        write(first_key(&self.next) + KEYS, &self.next)
    }

    fn probe(&self, earlier: &Op, previous: Option<(&Op, &Value)>) -> Option<Op> {
        let key = earlier.key.as_ref()?.as_int()?;
        previous.is_none().then(|| match earlier.f {
            "write" => write(key, &self.next),
            _ => earlier.clone(),
        })
    }

    fn find_losses(&self) -> Option<FindLosses> {
        Some(durability::lost_session_writes)
    }

    fn last(&self) -> Vec<Op> {
        let end = first_key(&self.next) + KEYS + 1;
        let keys = (end - READ_LAST_MAX).max(0)..end;
        let reads = keys.map(|key| Op::keyed("read", key, Value::Nil));
        reads.chain(self.write_once.reads()).collect()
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
