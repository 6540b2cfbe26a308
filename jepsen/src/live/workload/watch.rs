//! The `watch` workload: writes and deletes keys under watches. Some watches last for the whole run (`follow`), and
//! others replay a past revision range (`watch`).

use super::{CheckerReport, Expectation, Generator, Interface, Workload};
use crate::checker::history::event::Type;
use crate::checker::history::{InputError, Operations, Value};
use crate::checker::watches;
use crate::rng::SeededRng;
use crate::system::{Completion, Guarantees, Op};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

pub const WATCHED_PREFIX: &str = "w/";
/// Two followers at each of three members.
const FOLLOWERS: i64 = 6;
const KEYS: u64 = 16;
/// A replayed range spans at most this many of the worker's own changes. That is a few seconds, so it often includes a
/// failover.
const REVISIONS_MAX: usize = 50;

#[derive(Default)]
pub struct Watch {
    next: Arc<AtomicI64>,
}

struct WorkerGenerator {
    next: Arc<AtomicI64>,
    /// The revisions of the worker's last changes.
    revisions: VecDeque<i64>,
}

fn write(key: i64, next: &AtomicI64) -> Op {
    Op::keyed(
        "write",
        key,
        Value::Int(next.fetch_add(1, Ordering::Relaxed)),
    )
}

fn follower_ops(f: &'static str) -> Vec<Op> {
    let op = |follower| Op::keyed(f, follower, Value::Nil);
    (0..FOLLOWERS).map(op).collect()
}

impl Generator for WorkerGenerator {
    fn next(&mut self, rng: &mut SeededRng) -> Op {
        let key = rng.below(KEYS) as i64;
        match (rng.weighted(&[80, 18, 2]), self.revisions.back()) {
            (1, _) => Op::keyed("delete", key, Value::Nil),
            (2, Some(to)) => {
                let from = self.revisions[rng.index(self.revisions.len())];
                let range = vec![Value::Int(from), Value::Int(*to)];
                Op::new("watch", Value::List(range))
            }
            _ => write(key, &self.next),
        }
    }

    fn learn(&mut self, _op: &Op, done: &Completion) {
        if done.kind == Type::Ok {
            self.revisions.extend(done.value.as_int());
        }
        if self.revisions.len() > REVISIONS_MAX {
            self.revisions.pop_front();
        }
    }
}

impl Workload for Watch {
    fn name(&self) -> &'static str {
        "watch"
    }

    fn about(&self) -> &'static str {
        "watches of keys that change, by etcd's protocol; none misses, repeats or reorders a change"
    }

    fn interface(&self) -> Interface {
        Interface::Watch
    }

    fn setup(&self) -> Vec<Op> {
        follower_ops("begin")
    }

    fn generator(&self, _worker: usize, _workers: usize) -> Box<dyn Generator> {
        Box::new(WorkerGenerator {
            next: self.next.clone(),
            revisions: VecDeque::new(),
        })
    }

    fn write(&self, _attempt: i64) -> Op {
        write(0, &self.next)
    }

    /// Begins with a write, because a `delete` needs a value, and the range of an earlier `watch` may be trimmed.
    fn probe(&self, earlier: &Op, previous: Option<(&Op, &Value)>) -> Option<Op> {
        let key = earlier.key.as_ref().and_then(Value::as_int).unwrap_or(0);
        match (earlier.f, previous.map(|(op, result)| (op.f, result))) {
            (_, None) => Some(write(key, &self.next)),
            ("delete", Some(("write", _))) => Some(earlier.clone()),
            ("watch", Some(("write", revision))) => {
                Some(Op::new("watch", Value::List(vec![revision.clone(); 2])))
            }
            _ => None,
        }
    }

    fn last(&self) -> Vec<Op> {
        follower_ops("follow")
    }

    fn expectation(&self, _guarantees: Guarantees) -> Expectation {
        Expectation::Holds
    }

    fn judge(
        &self,
        operations: &Operations,
        _guarantees: Guarantees,
    ) -> Result<Vec<CheckerReport>, InputError> {
        let checked = watches(operations)?;
        Ok(vec![CheckerReport::of("watches", operations, checked)])
    }
}
