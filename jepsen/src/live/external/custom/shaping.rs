//! Shapes a user's requests, so that a correct system gets evidence for each fault:
//!
//! - After a fault, the newest keys are read before they are overwritten.
//! - A queue keeps a reserve of messages, so that it is not empty at a fault.
//! - The keys that were written or deleted before each fault are remembered for the reads at the end.
//!
//! A request that is in the way is replaced. A generator has to tolerate that, as it has to tolerate a failure.

use super::functions::Functions;
use crate::checker::history::Value;
use crate::checker::history::event::Type;
use crate::sample::evenly;
use crate::system::{Completion, Op};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The number of keys that are read back for each fault, and for the end of the run.
const RECENT_KEYS: usize = 16;
const READ_BACK_MAX: usize = 200;
/// Few keys are protected, because the writes to the others must meet the fault.
const PROTECTED_KEYS: usize = 2;

pub enum Replacement {
    /// A read of this protected key.
    Read(Value),
    /// An `enqueue` to the queue with this key.
    Enqueue(Value),
}

#[derive(Default)]
pub struct Shaping {
    /// The number of messages that a queue keeps.
    reserve: i64,
    /// A lower bound for the length of each queue.
    lengths: BTreeMap<Value, i64>,
    /// The keys of the last acknowledged writes, the newest first.
    recent: VecDeque<Value>,
    /// The same for deletions. They are kept apart, because a read of an absent key is no evidence.
    deleted: VecDeque<Value>,
    /// The keys that were in one of these lists at a fault.
    earlier: Vec<Value>,
    /// The keys that have not been read since the last fault.
    protected: BTreeSet<Value>,
    /// The functions that the system refused before the first fault.
    refused: BTreeSet<String>,
    faults: u64,
}

impl Shaping {
    pub fn with_reserve(reserve: i64) -> Shaping {
        Shaping {
            reserve,
            ..Shaping::default()
        }
    }

    pub fn faults(&self) -> u64 {
        self.faults
    }

    pub fn was_refused(&self, name: &str) -> bool {
        self.refused.contains(name)
    }

    pub fn on_fault(&mut self) {
        self.faults += 1;
        let newest = self.recent.iter().chain(&self.deleted);
        self.earlier.extend(newest.cloned());
        self.protected = self.recent.iter().take(PROTECTED_KEYS).cloned().collect();
    }

    /// Returns the replacement for a request that would destroy evidence.
    pub fn replacement(&self, functions: &Functions, op: &Op) -> Option<Replacement> {
        functions.keys.accesses_of(op).into_iter().find_map(|it| {
            let length = self.lengths.get(it.key).copied().unwrap_or(0);
            if it.name == "dequeue" && self.reserve > 0 && length <= self.reserve {
                return Some(Replacement::Enqueue(it.key.clone()));
            }
            (functions.may_overwrite(it.name) && self.protected.contains(it.key))
                .then(|| Replacement::Read(it.key.clone()))
        })
    }

    pub fn on_invoke(&mut self, functions: &Functions, op: &Op) {
        if op.f == "dequeue" {
            let (key, _) = functions.keys.split(op.key.as_ref(), &op.value);
            *self.lengths.entry(key.clone()).or_default() -= 1;
        }
    }

    /// Records that the system refused a function between two successes of a client, unless a fault may be the cause.
    pub fn on_refusal(&mut self, functions: &Functions, op: &Op) {
        let accesses = functions.keys.accesses_of(op).into_iter();
        let accesses = accesses.filter(|_| self.faults == 0);
        self.refused.extend(accesses.map(|it| it.name.to_string()));
    }

    /// `faults` is the number of faults before the invocation.
    pub fn learn(&mut self, functions: &Functions, op: &Op, done: &Completion, faults: u64) {
        for access in functions.keys.accesses_of(op) {
            let (name, key) = (access.name, access.key);
            let is_empty = done.kind == Type::Ok && done.value.is_nil();
            if (name == "enqueue" && done.kind == Type::Ok)
                || (name == "dequeue" && (done.kind == Type::Fail || is_empty))
            {
                *self.lengths.entry(key.clone()).or_default() += 1;
            }
            if done.kind == Type::Ok && !functions.is_read(name) {
                self.recent.retain(|other| other != key);
                self.deleted.retain(|other| other != key);
                let newest = match name {
                    "delete" => &mut self.deleted,
                    _ => &mut self.recent,
                };
                newest.push_front(key.clone());
                newest.truncate(RECENT_KEYS);
            } else if done.kind == Type::Ok && faults == self.faults {
                self.protected.remove(key);
            }
        }
    }

    pub fn keys_to_read_back(&self) -> BTreeSet<Value> {
        let earlier = evenly(self.earlier.clone(), READ_BACK_MAX);
        let newest = self.recent.iter().chain(&self.deleted);
        earlier.chain(newest.cloned()).collect()
    }

    /// Whether the clients have left a message in the queue with this key.
    pub fn has_messages(&self, key: &Value) -> bool {
        self.lengths.get(key).is_some_and(|length| *length > 0)
    }
}
