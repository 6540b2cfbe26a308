//! The `append` workload: transactions that append to and read lists, each as one request.
//!
//! Lists form groups, each with its own key tag, so that several shards get work. A transaction stays within one group.
//! A client that leaves out the tags makes transactions across shards.

use super::access;
use super::{CheckerReport, Expectation, FindLosses, Generator, Interface, Workload, durability};
use crate::checker::elle::{Consistency, list_append};
use crate::checker::history::{InputError, Operations, Value};
use crate::rng::SeededRng;
use crate::system::{Durability, Guarantees, Op, ReadGuarantee};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

const GROUPS: i64 = 3;
/// The number of a group's lists that are in use at a time.
const LISTS: i64 = 3;
/// After this many appends the group moves on by one list, which bounds the size of reads.
const APPENDS_PER_LIST: i64 = 50;
const STEPS_MAX: u64 = 4;

#[derive(Default)]
pub struct Append {
    shared: Arc<[Group; GROUPS as usize]>,
    /// The level to check. Without one, it follows from the system's guarantees.
    level: Option<Consistency>,
}

impl Append {
    pub fn at_level(level: Consistency) -> Append {
        Append {
            level: Some(level),
            ..Append::default()
        }
    }

    fn append_to(&self, list: i64) -> Op {
        let state = &self.shared[list.rem_euclid(GROUPS) as usize];
        let number = state.appends.fetch_add(1, Ordering::Relaxed);
        let step = step("append", list, Value::Int(number + 1));
        Op::new("txn", Value::List(vec![step]))
    }
}

#[derive(Default)]
struct Group {
    appends: AtomicI64,
}

impl Group {
    fn first_list(&self) -> i64 {
        self.appends.load(Ordering::Relaxed) / APPENDS_PER_LIST
    }
}

struct WorkerGenerator {
    shared: Arc<[Group; GROUPS as usize]>,
}

/// A list's number modulo `GROUPS` is its group.
fn list_number(group: i64, number: i64) -> i64 {
    number * GROUPS + group
}

pub fn list_key(list: &Value) -> String {
    let group = list.as_int().unwrap_or(0).rem_euclid(GROUPS);
    format!("{{g{group}}}{list}")
}

fn step(name: &str, list: i64, value: Value) -> Value {
    Value::List(vec![Value::Keyword(name.into()), Value::Int(list), value])
}

impl Generator for WorkerGenerator {
    fn next(&mut self, rng: &mut SeededRng) -> Op {
        let group = rng.below(GROUPS as u64) as i64;
        let state = &self.shared[group as usize];
        let steps = (0..rng.between(1, STEPS_MAX)).map(|_| {
            let list = list_number(group, state.first_list() + rng.below(LISTS as u64) as i64);
            match rng.permille(500) {
                true => step("r", list, Value::Nil),
                // A number that is unique within the list.
                false => {
                    let number = state.appends.fetch_add(1, Ordering::Relaxed);
                    step("append", list, Value::Int(number + 1))
                }
            }
        });
        Op::new("txn", Value::List(steps.collect()))
    }
}

impl Workload for Append {
    fn name(&self) -> &'static str {
        "append"
    }

    fn about(&self) -> &'static str {
        "transactions of appends and reads; strictly serializable"
    }

    fn interface(&self) -> Interface {
        Interface::Append
    }

    fn generator(&self, _worker: usize, _workers: usize) -> Box<dyn Generator> {
        let shared = self.shared.clone();
        Box::new(WorkerGenerator { shared })
    }

    fn write(&self, attempt: i64) -> Op {
        let group = attempt.rem_euclid(GROUPS);
        self.append_to(list_number(group, self.shared[group as usize].first_list()))
    }

    fn probe(&self, earlier: &Op, previous: Option<(&Op, &Value)>) -> Option<Op> {
        let step = access::steps(earlier.f, &earlier.value)?.pop()?;
        let list = step.key.as_int()?;
        previous.is_none().then(|| match step.name {
            "append" => self.append_to(list),
            _ => earlier.clone(),
        })
    }

    fn find_losses(&self) -> Option<FindLosses> {
        Some(durability::lost_appends)
    }

    fn last(&self) -> Vec<Op> {
        let lists_of = |group: i64| {
            let end = self.shared[group as usize].first_list() + LISTS;
            (0..end).map(move |number| list_number(group, number))
        };
        let lists = (0..GROUPS).flat_map(lists_of);
        lists
            .map(|list| Op::new("txn", Value::List(vec![step("r", list, Value::Nil)])))
            .collect()
    }

    fn expectation(&self, guarantees: Guarantees) -> Expectation {
        match guarantees.durability {
            Durability::Always => Expectation::Holds,
            Durability::Reapplied => Expectation::Breaks,
        }
    }

    /// A stale replica has a consistent earlier state, so its reads are serializable, though not strictly.
    fn judge(
        &self,
        operations: &Operations,
        guarantees: Guarantees,
    ) -> Result<Vec<CheckerReport>, InputError> {
        let consistency = self.level.unwrap_or(match guarantees.reads {
            ReadGuarantee::Latest => Consistency::StrictSerializable,
            _ => Consistency::Serializable,
        });
        let checked = list_append(operations, consistency)?;
        let isolation = CheckerReport::of("list-append", operations, checked);
        Ok(vec![isolation.with_property(consistency.property())])
    }
}
