//! Workloads on the request log of one shard, which must contain every request exactly once.
//!
//! `follower`: followers read the log while it grows. `reconcile`: the log is read only after healing, when it also
//! contains the orphans of failovers, reapplied or as conflicts.

use super::{CheckerReport, Expectation, Generator, Interface, Workload};
use crate::checker::exactly_once;
use crate::checker::history::{InputError, NEVER, Operations, Value};
use crate::rng::SeededRng;
use crate::system::{Durability, Guarantees, Op};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

const FOLLOWERS: i64 = 2;
/// Reads are rare, because a response is as long as the log.
const READ_PERMILLE: u32 = 4;
/// The key that reads the log itself instead of a follower.
const LOG: i64 = -1;

pub struct Log {
    /// Whether followers read the log while it grows.
    followed: bool,
    next: Arc<AtomicI64>,
}

struct WorkerGenerator {
    worker: usize,
    followed: bool,
    next: Arc<AtomicI64>,
}

impl Log {
    pub fn follower() -> Log {
        Log {
            followed: true,
            next: Arc::default(),
        }
    }

    pub fn reconcile() -> Log {
        Log {
            followed: false,
            next: Arc::default(),
        }
    }
}

/// Requests share a few objects, so that orphans find their objects changed.
pub fn object_key(request: i64) -> String {
    format!("o/{}", request % 24)
}

impl Generator for WorkerGenerator {
    fn next(&mut self, rng: &mut SeededRng) -> Op {
        if self.followed && rng.permille(READ_PERMILLE) {
            let follower = self.worker as i64 % FOLLOWERS;
            return Op::keyed("read", follower, Value::Nil);
        }
        let request = self.next.fetch_add(1, Ordering::Relaxed);
        Op::new("request", Value::Int(request))
    }
}

impl Workload for Log {
    fn name(&self) -> &'static str {
        match self.followed {
            true => "follower",
            false => "reconcile",
        }
    }

    fn about(&self) -> &'static str {
        match self.followed {
            true => "followers of a request log; each request once and none missing",
            false => {
                "the request log in the end; each acknowledged request once, as itself or as a conflict"
            }
        }
    }

    fn interface(&self) -> Interface {
        Interface::Log
    }

    fn generator(&self, worker: usize, _workers: usize) -> Box<dyn Generator> {
        Box::new(WorkerGenerator {
            worker,
            followed: self.followed,
            next: self.next.clone(),
        })
    }

    fn write(&self, _attempt: i64) -> Op {
        let request = self.next.fetch_add(1, Ordering::Relaxed);
        Op::new("request", Value::Int(request))
    }

    fn probe(&self, earlier: &Op, previous: Option<(&Op, &Value)>) -> Option<Op> {
        previous.is_none().then(|| match earlier.f {
            "request" => self.write(0),
            _ => earlier.clone(),
        })
    }

    fn last(&self) -> Vec<Op> {
        let followers = 0..if self.followed { FOLLOWERS } else { 0 };
        let reads = followers.chain([LOG]);
        reads
            .map(|replica| Op::keyed("read", replica, Value::Nil))
            .collect()
    }

    fn expectation(&self, _guarantees: Guarantees) -> Expectation {
        Expectation::Holds
    }

    /// If failovers can orphan writes, followers truncate what they have read, so only their final reads are checked.
    fn judge(
        &self,
        operations: &Operations,
        guarantees: Guarantees,
    ) -> Result<Vec<CheckerReport>, InputError> {
        let judged = match guarantees.durability {
            Durability::Always => None,
            Durability::Reapplied => Some(without_early_reads(operations)),
        };
        let judged = judged.as_ref().unwrap_or(operations);
        let checked = exactly_once(judged)?;
        Ok(vec![CheckerReport::of("exactly-once", judged, checked)])
    }
}

/// Returns the history without the reads that began before the last request completed.
fn without_early_reads(operations: &Operations) -> Operations {
    let has_name = |operation, name| operations.name(operation) == name;
    let requests = operations
        .all
        .iter()
        .filter(|operation| has_name(operation, "request"));
    let ended = requests
        .map(|operation| operation.ended)
        .filter(|ended| *ended != NEVER);
    let last_end = ended.max().unwrap_or(0);
    let kept = operations.all.iter();
    let kept =
        kept.filter(|operation| has_name(operation, "request") || operation.invoked > last_end);
    Operations {
        all: kept.cloned().collect(),
        names: operations.names.clone(),
        events: operations.events,
    }
}
