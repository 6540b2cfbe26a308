//! Checks a history of the `expiry` workload.
//!
//! | finding | meaning |
//! |---|---|
//! | `gone-early` | an object was absent before the shortest time to live that could apply had passed |
//! | `came-back` | an object was present after it had been absent |
//! | `prolonged` | an object's expiry time changed without a renewal, for example through a retry |
//! | `never-expired` | a short-lived object remained in the end, although its time to live was never removed |
//!
//! A time to live is counted from the invocation of its write, on the history's clock. Without linearizability, a
//! failover or a stale read can hide any write of a short-lived object, so only `never-expired` applies to those.

use super::is_long_lived;
use crate::checker::history::{InputError, Operation, Operations, Outcome, Value};
use crate::checker::{CheckResult, Finding, Verdict};
use std::collections::{BTreeMap, BTreeSet};

/// The name of the check that has all findings but `never-expired`.
pub const EARLY: &str = "expiry";
/// The name of the check that has the finding `never-expired`.
pub const EVENTUAL: &str = "eventual-expiry";
/// The allowance for rounding, and for the step of a new leader's clock.
const TOLERANCE_NS: i64 = 50_000_000;
const FINDINGS_MAX: usize = 20;

/// An operation with its index in the history.
type Indexed<'a> = (u32, &'a Operation);

/// A write that took effect, or may have.
struct Write<'a> {
    index: u32,
    operation: &'a Operation,
    /// The earliest time at which this write lets the object expire; `None` if it removes the time to live.
    due_ns: Option<i64>,
}

/// The operations on one key, each list in the order of invocation.
#[derive(Default)]
struct KeyHistory<'a> {
    /// The first write is the put.
    writes: Vec<Write<'a>>,
    present: Vec<Indexed<'a>>,
    absent: Vec<Indexed<'a>>,
    /// The reads that found the object.
    reads: Vec<Indexed<'a>>,
    /// The final operation, if it found the object.
    remaining: Option<u32>,
}

/// A finding's name, and the operations that show it.
type Anomaly = (&'static str, Vec<u32>);

/// Returns the results of the checks [`EARLY`] and [`EVENTUAL`].
pub fn expiry(operations: &Operations, linearizable: bool) -> Result<[CheckResult; 2], InputError> {
    let keys = by_key(operations)?;
    let early = check(operations, &keys, |key, history| {
        match linearizable || is_long_lived(key) {
            true => vec![
                history.gone_early(),
                history.came_back(),
                history.prolonged(),
            ],
            false => Vec::new(),
        }
    });
    let eventual = check(operations, &keys, |key, history| {
        vec![history.never_expired().filter(|_| !is_long_lived(key))]
    });
    Ok([early, eventual])
}

fn check(
    operations: &Operations,
    keys: &BTreeMap<i64, KeyHistory<'_>>,
    anomalies: impl Fn(i64, &KeyHistory<'_>) -> Vec<Option<Anomaly>>,
) -> CheckResult {
    let mut findings = Vec::new();
    for (key, history) in keys {
        for (name, shown_by) in anomalies(*key, history).into_iter().flatten() {
            let line = |index: &u32| operations.all[*index as usize].line;
            let lines: Vec<u64> = shown_by.iter().map(line).collect();
            findings.push(Finding {
                name,
                text: format!("the operations of lines {lines:?} show it for key {key}"),
                operations: shown_by,
            });
        }
    }
    findings.truncate(FINDINGS_MAX);
    let remaining = keys.values().filter(|it| it.remaining.is_some());
    let unknown = (operations.all.iter()).filter(|it| it.outcome == Outcome::Unknown);
    CheckResult {
        verdict: match findings.is_empty() {
            true => Verdict::Holds,
            false => Verdict::Violated(findings),
        },
        operations: operations.all.len(),
        unknown: unknown.count(),
        figures: vec![
            ("keys", keys.len() as u64),
            ("remaining", remaining.count() as u64),
        ],
    }
}

fn by_key(operations: &Operations) -> Result<BTreeMap<i64, KeyHistory<'_>>, InputError> {
    let mut keys: BTreeMap<i64, KeyHistory<'_>> = BTreeMap::new();
    for (index, operation) in (0_u32..).zip(&operations.all) {
        let (f, is_ok) = (operations.name(operation), operation.outcome == Outcome::Ok);
        if operation.outcome == Outcome::Failed || f == "retry" {
            continue;
        }
        if f == "remaining" {
            if is_ok {
                add_remaining(&mut keys, (index, operation))?;
            }
            continue;
        }
        let key = number(operation.key.as_ref().unwrap_or(&Value::Nil), operation)?;
        let history = keys.entry(key).or_default();
        if is_ok && f != "put" {
            if operation.answered.is_nil() {
                history.absent.push((index, operation));
                continue;
            }
            history.present.push((index, operation));
        }
        let due_ns = match f {
            "read" => {
                history.reads.extend(is_ok.then_some((index, operation)));
                continue;
            }
            "persist" => None,
            "put" | "renew" => {
                let ttl_ns = number(&operation.asked, operation)?.saturating_mul(1_000_000);
                // Clocks may drift by 1 %, which the tolerance covers only for a short time to live.
                let ttl_ns = ttl_ns - if is_long_lived(key) { ttl_ns / 100 } else { 0 };
                let began = operation
                    .time_ns
                    .ok_or_else(|| InputError::at(operation.line, "the time is missing"))?;
                Some(began.saturating_add(ttl_ns))
            }
            _ => {
                return Err(InputError::at(
                    operation.line,
                    format!("unknown function '{f}'"),
                ));
            }
        };
        history.writes.push(Write {
            index,
            operation,
            due_ns,
        });
    }
    Ok(keys)
}

/// Records the final operation as an observation of every key.
fn add_remaining<'a>(
    keys: &mut BTreeMap<i64, KeyHistory<'a>>,
    (index, operation): Indexed<'a>,
) -> Result<(), InputError> {
    let listed = operation.answered.elements().unwrap_or_default().iter();
    let listed = listed.map(|key| number(key, operation));
    let listed = listed.collect::<Result<BTreeSet<i64>, InputError>>()?;
    for (key, history) in keys.iter_mut() {
        if !listed.contains(key) {
            history.absent.push((index, operation));
        }
    }
    for key in listed {
        let history = keys.entry(key).or_default();
        history.present.push((index, operation));
        history.remaining = Some(index);
    }
    Ok(())
}

fn number(value: &Value, operation: &Operation) -> Result<i64, InputError> {
    let error = || InputError::at(operation.line, format!("'{value}' is not a whole number"));
    value.as_int().ok_or_else(error)
}

/// Returns whether `first` certainly took effect before `second` began.
fn precedes(first: &Operation, second: &Operation) -> bool {
    first.ended < second.invoked
}

impl KeyHistory<'_> {
    fn gone_early(&self) -> Option<Anomaly> {
        self.absent.iter().find_map(|(index, absent)| {
            // The last write that certainly came before applies, or any later one that had begun.
            let last = self
                .writes
                .iter()
                .rposition(|it| precedes(it.operation, absent))?;
            let seen_ns = absent.end_time_ns?.saturating_add(TOLERANCE_NS);
            let is_due = self.writes[last..].iter().any(|write| {
                !precedes(absent, write.operation) && write.due_ns.is_some_and(|due| due <= seen_ns)
            });
            (!is_due).then(|| ("gone-early", vec![self.writes[last].index, *index]))
        })
    }

    fn came_back(&self) -> Option<Anomaly> {
        let put = self.writes.first()?.operation;
        let existed_before = |absent: &Operation| {
            precedes(put, absent) || self.present.iter().any(|(_, it)| precedes(it, absent))
        };
        let gone = self.absent.iter().filter(|(_, it)| existed_before(it));
        let (first, absent) = gone.min_by_key(|(_, it)| it.ended)?;
        let (second, _) = self.present.iter().find(|(_, it)| precedes(absent, it))?;
        Some(("came-back", vec![*first, *second]))
    }

    fn prolonged(&self) -> Option<Anomaly> {
        let mut neighbours = self.reads.iter().zip(self.reads.iter().skip(1));
        neighbours.find_map(|((first, a), (second, b))| {
            let is_explained = self.writes.iter().skip(1).any(|write| {
                !precedes(write.operation, a) && write.operation.invoked < a.ended.max(b.ended)
            });
            let is_changed = a.answered != b.answered;
            (is_changed && !is_explained).then(|| ("prolonged", vec![*first, *second]))
        })
    }

    fn never_expired(&self) -> Option<Anomaly> {
        let remaining = self.remaining?;
        let may_persist = self.writes.iter().any(|write| write.due_ns.is_none());
        let writes = self.writes.iter().map(|write| write.index);
        (!may_persist).then(|| ("never-expired", writes.chain([remaining]).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::history::NEVER;

    /// An operation on one key: its start in milliseconds, its function, its argument, and its result. The result is
    /// `None` if the outcome is unknown. Each operation takes one millisecond.
    type Step = (i64, &'static str, i64, Option<Value>);

    fn write(at_ms: i64, f: &'static str, ttl_ms: i64) -> Step {
        (at_ms, f, ttl_ms, Some(Value::Int(ttl_ms)))
    }

    fn read(at_ms: i64, expires_at_ms: Option<i64>) -> Step {
        (
            at_ms,
            "read",
            0,
            Some(expires_at_ms.map_or(Value::Nil, Value::Int)),
        )
    }

    fn remaining(keys: &[i64]) -> Step {
        let keys = keys.iter().copied().map(Value::Int).collect();
        (60_000, "remaining", 0, Some(Value::List(keys)))
    }

    fn findings(steps: &[Step], linearizable: bool) -> Vec<&'static str> {
        findings_of(1, steps, linearizable)
    }

    fn findings_of(key: i64, steps: &[Step], linearizable: bool) -> Vec<&'static str> {
        let mut operations = Operations::default();
        for (number, (at_ms, f, asked, answered)) in (0_u32..).zip(steps) {
            operations.names.push((*f).into());
            let is_ok = answered.is_some();
            operations.all.push(Operation {
                process: number.into(),
                f: number as u16,
                outcome: if is_ok { Outcome::Ok } else { Outcome::Unknown },
                invoked: 2 * number,
                ended: if is_ok { 2 * number + 1 } else { NEVER },
                key: Some(Value::Int(key)),
                asked: Value::Int(*asked),
                answered: answered.clone().unwrap_or_default(),
                line: number.into(),
                end_line: number.into(),
                time_ns: Some(at_ms * 1_000_000),
                end_time_ns: Some((at_ms + 1) * 1_000_000),
            });
        }
        let names = |checked: CheckResult| match checked.verdict {
            Verdict::Violated(findings) => findings.iter().map(|it| it.name).collect(),
            Verdict::Holds | Verdict::Unknown(_) => Vec::new(),
        };
        expiry(&operations, linearizable)
            .unwrap()
            .map(names)
            .concat()
    }

    /// Checks a history in which the object is put at time 0, with one second to live.
    fn after_put(steps: &[Step]) -> Vec<&'static str> {
        findings(&[&[write(0, "put", 1_000)][..], steps].concat(), true)
    }

    #[test]
    fn an_object_that_is_renewed_and_then_expires_is_accepted() {
        let steps = [
            read(100, Some(1_000)),
            write(200, "retry", 1_000),
            write(500, "renew", 2_000),
            read(2_000, Some(2_500)),
            read(2_600, None),
            remaining(&[]),
        ];
        assert_eq!(after_put(&steps), [""; 0]);
        assert_eq!(
            after_put(&[write(500, "persist", 0), remaining(&[1])]),
            [""; 0]
        );
    }

    #[test]
    fn an_object_that_is_gone_before_its_time_is_found() {
        assert_eq!(after_put(&[read(900, None)]), ["gone-early"]);
        let renewed = [write(500, "renew", 2_000), read(1_500, None)];
        assert_eq!(after_put(&renewed), ["gone-early"]);
        let permanent = [write(500, "persist", 0), remaining(&[])];
        assert_eq!(after_put(&permanent), ["gone-early"]);
    }

    #[test]
    fn a_write_with_an_unknown_outcome_may_or_may_not_apply() {
        assert_eq!(
            after_put(&[(100, "renew", 200, None), read(400, None)]),
            [""; 0]
        );
        for keys in [&[][..], &[1]] {
            assert_eq!(
                after_put(&[(100, "persist", 0, None), remaining(keys)]),
                [""; 0]
            );
        }
        let late = [
            (0, "put", 1_000, None),
            read(100, None),
            read(200, Some(1_150)),
        ];
        assert_eq!(findings(&late, true), [""; 0]);
    }

    #[test]
    fn an_object_that_comes_back_is_found_only_with_linearizability() {
        let steps = [
            write(0, "put", 1_000),
            read(1_100, None),
            read(1_200, Some(1_000)),
        ];
        assert_eq!(findings(&steps, true), ["came-back"]);
        assert_eq!(findings(&steps, false), [""; 0]);
    }

    #[test]
    fn a_retry_that_prolongs_the_time_is_found() {
        let steps = [
            read(100, Some(1_000)),
            write(200, "retry", 1_000),
            read(300, Some(1_200)),
        ];
        assert_eq!(after_put(&steps), ["prolonged"]);
    }

    #[test]
    fn a_long_lived_object_must_last_in_every_mode() {
        for linearizable in [true, false] {
            let end = |ttl_ms, keys| {
                findings_of(
                    -1,
                    &[write(0, "put", ttl_ms), remaining(keys)],
                    linearizable,
                )
            };
            assert_eq!(end(80_000, &[]), ["gone-early"]);
            assert_eq!(end(80_000, &[-1]), [""; 0]);
            assert_eq!(end(40_000, &[]), [""; 0]);
        }
    }

    #[test]
    fn an_object_that_remains_is_found_in_every_mode() {
        for linearizable in [true, false] {
            let steps = [write(0, "put", 1_000), remaining(&[1])];
            assert_eq!(findings(&steps, linearizable), ["never-expired"]);
        }
    }
}
