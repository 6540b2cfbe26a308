//! The `rollout` workload on a distribution. Each update changes a few keys. It needs no approval (`publish`), the
//! consent of all affected subscribers (`consent`), or the consent of any of them (`willing`). Subscribers log the
//! states that they use.
//!
//! Some values are marked so that one subscriber refuses them. If such a value is published anyway, that subscriber
//! stays at an older state and consents to nothing until the value is replaced, which the generator does soon.

use super::{CheckerReport, Expectation, Generator, Interface, Workload};
use crate::checker::history::event::Type;
use crate::checker::history::{InputError, Operations, Value};
use crate::checker::rollout;
use crate::rng::SeededRng;
use crate::system::{Completion, Durability, Guarantees, Op};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The number of subscribers, which are numbered from 1.
pub const SUBSCRIBERS: i64 = 30;
const GROUPS: i64 = 3;
/// The number of keys under each prefix: per host, per group, and under `all/`.
const KEYS: i64 = 3;
const KEYS_PER_UPDATE_MAX: u64 = 3;
/// Each update goes to up to 30 processes, which all write it to one disk.
const RATE_MAX: f64 = 12.0;
/// A value's last two digits are the number of the subscriber that refuses it, or 0 for none.
const MARKS: i64 = 100;
/// The share of updates without consent that contain a value which a subscriber refuses.
const REFUSED_PERMILLE: u32 = 30;
/// The same share among the updates that ask for consent.
const DECLINED_PERMILLE: u32 = 250;

/// Returns the key prefixes that a subscriber follows. Key suffixes differ between prefixes, so no key shadows another.
pub fn scope_of(subscriber: i64) -> Vec<String> {
    let group = subscriber % GROUPS;
    let prefixes = [
        format!("host/{subscriber}/"),
        format!("group/{group}/"),
        "all/".to_string(),
    ];
    prefixes.to_vec()
}

/// Whether the subscriber's application refuses the value.
pub fn refuses(subscriber: i64, value: i64) -> bool {
    value % MARKS == subscriber
}

#[derive(Default)]
pub struct Rollout {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    next: AtomicI64,
    /// Keys that have, or may have, a value that a subscriber refuses.
    refused: Mutex<BTreeSet<String>>,
}

struct WorkerGenerator {
    shared: Arc<Shared>,
}

impl Shared {
    /// Returns a new unique value.
    fn value(&self, refused_by: i64) -> Value {
        let number = self.next.fetch_add(1, Ordering::Relaxed) + 1;
        Value::Int(number * MARKS + refused_by)
    }

    fn refused(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn update(f: &'static str, changes: BTreeMap<String, Value>) -> Op {
    let changes = changes.into_iter();
    let changes = changes.map(|(key, value)| (Value::text(&key), value));
    Op::new(f, Value::map(changes.collect()))
}

/// Returns a random key, and a subscriber whose scope includes it.
fn key(rng: &mut SeededRng) -> (String, i64) {
    let subscriber = rng.between(1, SUBSCRIBERS as u64) as i64;
    let number = rng.below(KEYS as u64) as i64;
    let key = match rng.weighted(&[45, 35, 20]) {
        0 => format!("host/{subscriber}/h{number}"),
        1 => format!("group/{}/g{number}", subscriber % GROUPS),
        _ => format!("all/a{number}"),
    };
    (key, subscriber)
}

fn all_keys() -> impl Iterator<Item = String> {
    let hosts = (1..=SUBSCRIBERS).map(|host| format!("host/{host}/h"));
    let groups = (0..GROUPS).map(|group| format!("group/{group}/g"));
    let prefixes = hosts.chain(groups).chain(["all/a".to_string()]);
    prefixes.flat_map(|prefix| (0..KEYS).map(move |number| format!("{prefix}{number}")))
}

impl Generator for WorkerGenerator {
    fn next(&mut self, rng: &mut SeededRng) -> Op {
        let refused = self.shared.refused().first().cloned();
        if let Some(key) = refused.filter(|_| rng.permille(500)) {
            return update("publish", BTreeMap::from([(key, self.shared.value(0))]));
        }
        let (f, refused_permille) = match rng.weighted(&[40, 50, 10]) {
            0 => ("publish", REFUSED_PERMILLE),
            1 => ("consent", DECLINED_PERMILLE),
            _ => ("willing", DECLINED_PERMILLE),
        };
        let mut changes = BTreeMap::new();
        for _ in 1..rng.between(1, KEYS_PER_UPDATE_MAX) {
            let deleted = rng.permille(300);
            let value = if deleted {
                Value::Nil
            } else {
                self.shared.value(0)
            };
            changes.insert(key(rng).0, value);
        }
        let (key, concerned) = key(rng);
        let refused_by = if rng.permille(refused_permille) {
            concerned
        } else {
            0
        };
        changes.insert(key, self.shared.value(refused_by));
        update(f, changes)
    }

    fn learn(&mut self, op: &Op, done: &Completion) {
        let Value::Map(changes) = &op.value else {
            return;
        };
        let mut refused = self.shared.refused();
        for (key, value) in changes {
            let key = key.name().unwrap_or_default();
            let is_refused = value.as_int().is_some_and(|value| value % MARKS != 0);
            if is_refused && done.kind != Type::Fail {
                refused.insert(key.to_string());
            } else if !is_refused && done.kind == Type::Ok {
                refused.remove(key);
            }
        }
    }
}

impl Workload for Rollout {
    fn name(&self) -> &'static str {
        "rollout"
    }

    fn about(&self) -> &'static str {
        "updates for 30 subscribers, some with their consent; each shows the log, and no consent is skipped"
    }

    fn interface(&self) -> Interface {
        Interface::Rollout
    }

    fn rate_max(&self) -> f64 {
        RATE_MAX
    }

    fn generator(&self, _worker: usize, _workers: usize) -> Box<dyn Generator> {
        Box::new(WorkerGenerator {
            shared: self.shared.clone(),
        })
    }

    /// Updates all keys with the consent of all subscribers. That replaces every refused value, and involves every
    /// subscriber.
    fn write(&self, _attempt: i64) -> Op {
        let changes = all_keys().map(|key| (key, self.shared.value(0)));
        update("consent", changes.collect())
    }

    fn probe(&self, earlier: &Op, previous: Option<(&Op, &Value)>) -> Option<Op> {
        let (None, Value::Map(changes)) = (previous, &earlier.value) else {
            return None;
        };
        let keys = changes.iter().map(|(key, _)| key.to_plain_string());
        let changes = keys.map(|key| (key, self.shared.value(0)));
        Some(update(earlier.f, changes.collect()))
    }

    fn last(&self) -> Vec<Op> {
        let subscribers = 1..=SUBSCRIBERS;
        let shown = subscribers.map(|number| Op::keyed("shown", number, Value::Nil));
        std::iter::once(Op::new("log", Value::Nil))
            .chain(shown)
            .collect()
    }

    /// A distribution is always an in_sync namespace, so in practice the checks must hold.
    fn expectation(&self, guarantees: Guarantees) -> Expectation {
        match guarantees.durability {
            Durability::Always => Expectation::Holds,
            Durability::Reapplied => Expectation::Open,
        }
    }

    fn judge(
        &self,
        operations: &Operations,
        _guarantees: Guarantees,
    ) -> Result<Vec<CheckerReport>, InputError> {
        let checked = rollout(operations)?;
        Ok(vec![CheckerReport::of("rollout", operations, checked)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Purpose;

    #[test]
    fn refused_values_are_in_the_refusers_scope_and_are_soon_replaced() {
        let workload = Rollout::default();
        let mut generator = workload.generator(0, 1);
        let mut rng = SeededRng::new(3, Purpose::Workers, 0);
        let (mut seen, mut refused) = (BTreeSet::new(), 0);
        for _ in 0..2_000 {
            let op = generator.next(&mut rng);
            let Value::Map(changes) = &op.value else {
                panic!("an update is a map: {op:?}");
            };
            let values = changes
                .iter()
                .filter_map(|(key, value)| Some((key.name()?, value.as_int()?)));
            for (key, value) in values {
                assert!(seen.insert(value), "{value} comes twice");
                let by = (1..=SUBSCRIBERS).find(|subscriber| refuses(*subscriber, value));
                let concerns = |by| scope_of(by).iter().any(|prefix| key.starts_with(prefix));
                assert!(by.is_none_or(concerns), "{key} is none of {by:?}");
                refused += u64::from(by.is_some());
            }
            generator.learn(&op, &Completion::ok(op.value.clone()));
        }
        assert!(refused > 100, "{refused}");
        for _ in 0..200 {
            let op = generator.next(&mut rng);
            if op.f == "publish" {
                generator.learn(&op, &Completion::ok(op.value.clone()));
            }
        }
        assert!(workload.shared.refused().len() < 10);
    }
}
