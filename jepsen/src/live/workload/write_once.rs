//! Registers that the workers write only once, so that the final reads find values from before every fault. The other
//! registers are overwritten within moments, and their final values say nothing about an earlier fault.

use crate::checker::history::Value;
use crate::checker::history::event::Type;
use crate::rng::SeededRng;
use crate::sample::evenly;
use crate::system::{Completion, Op};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Beyond the keys of any window, and small enough for a client with 32-bit integers.
const FIRST_KEY: i64 = 1_000_000_000;
/// The share of the operations that write such a register.
const PERMILLE: u32 = 10;
const READS_MAX: usize = 200;

#[derive(Default)]
pub struct WriteOnce {
    issued: AtomicI64,
    acknowledged: Mutex<Vec<i64>>,
}

pub fn is_write_once(op: &Op) -> bool {
    op.key.as_ref().and_then(Value::as_int) >= Some(FIRST_KEY)
}

impl WriteOnce {
    /// Returns a new key if the worker should write it now. The run's first acknowledged write has such a key.
    pub fn next_key(&self, rng: &mut SeededRng) -> Option<i64> {
        let is_due = rng.permille(PERMILLE) || self.acknowledged().is_empty();
        is_due.then(|| FIRST_KEY + self.issued.fetch_add(1, Ordering::Relaxed))
    }

    pub fn learn(&self, op: &Op, done: &Completion) {
        if done.kind == Type::Ok && is_write_once(op) {
            let key = op.key.as_ref().and_then(Value::as_int);
            self.acknowledged().extend(key);
        }
    }

    pub fn reads(&self) -> Vec<Op> {
        let keys = evenly(self.acknowledged().clone(), READS_MAX);
        keys.map(|key| Op::keyed("read", key, Value::Nil)).collect()
    }

    fn acknowledged(&self) -> MutexGuard<'_, Vec<i64>> {
        let keys = self.acknowledged.lock();
        keys.unwrap_or_else(PoisonError::into_inner)
    }
}
