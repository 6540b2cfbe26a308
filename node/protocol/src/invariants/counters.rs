//! Checks the counters of one log against the operations of its requests (I5, I8).
//!
//! The other checks trust the changes that a record states. This one does not, so it detects a merge that applies an
//! addition twice, to a stale value, or beyond the request's bound.

use super::i5_fold::fold;
use super::{Branches, Checked, Violation};
use crate::object::{Object, Value};
use crate::outcome::Outcome;
use crate::record::Body;
use crate::request::{Op, Precondition};
use crate::transaction::writes;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{LogPosition, ShardId};

/// Checks the log up to `end`. Every request that took effect met its bounds. Each counter in an object whose key has
/// `sum_prefix` equals the sum of its additions, in which each request counts once.
pub(super) fn check_counters(
    branches: &Branches,
    shard: ShardId,
    end: LogPosition,
    sum_prefix: &[u8],
) -> Checked {
    let violation = |invariant, what| Violation::new(invariant, format!("shard {shard}: {what}"));
    let path = branches.path(shard, end);
    let path = path.map_err(|at| violation("I5", format!("{at} was never formed")))?;
    let mut objects: BTreeMap<Bytes, Object> = BTreeMap::new();
    let mut sums: BTreeMap<(&Bytes, &Bytes), i64> = BTreeMap::new();
    let mut counted = BTreeSet::new();
    for position in path {
        let record = &branches.get(shard, position).expect("on the path").record;
        let Body::Request(body) = &record.body else {
            continue;
        };
        if !matches!(body.outcome, Outcome::Applied(_)) {
            continue;
        }
        // A transaction across shards that only reads has tested its bounds before it is logged.
        if body.is_part() && !writes(&body.ops) {
            continue;
        }
        if let Some(bound) = body.preconditions.iter().find(|it| breaks(it, &objects)) {
            let what = format!("{position} takes effect despite {bound:?}");
            return Err(violation("I5", what));
        }
        let is_first = counted.insert(body.id);
        for op in &body.ops {
            if let Op::Add {
                key, name, delta, ..
            } = op
                && is_first
                && key.starts_with(sum_prefix)
            {
                *sums.entry((key, name)).or_default() += delta;
            }
        }
        for change in body.changes.iter().filter(|change| change.is_write()) {
            let old = objects.remove(&change.key);
            let new = fold(old.as_ref(), change, position, body.id);
            objects.extend(new.map(|new| (change.key.clone(), new)));
        }
    }
    for ((key, name), sum) in sums {
        let value = counter(&objects, key, name);
        if value != Some(sum) {
            let what = format!("{key:?} {name:?} is {value:?}, its additions sum to {sum}");
            return Err(violation("I8", what));
        }
    }
    Ok(())
}

fn breaks(condition: &Precondition, objects: &BTreeMap<Bytes, Object>) -> bool {
    match condition {
        Precondition::AtLeast { key, name, bound } => {
            counter(objects, key, name).is_none_or(|value| value < *bound)
        }
        Precondition::AtMost { key, name, bound } => {
            counter(objects, key, name).is_none_or(|value| value > *bound)
        }
        _ => false,
    }
}

/// Returns the counter's value, which is 0 if the component is absent, or `None` if the component is not a counter.
fn counter(objects: &BTreeMap<Bytes, Object>, key: &Bytes, name: &Bytes) -> Option<i64> {
    let component = objects.get(key).and_then(|object| object.component(name));
    match component.map(|component| &component.value) {
        None => Some(0),
        Some(Value::Counter(value)) => Some(*value),
        Some(Value::Data(_)) => None,
    }
}
