//! The operations of the marketplace, and the checks of their history.
//!
//! | operation | value | effect |
//! |---|---|---|
//! | `transfer` | `[from to amount]` | moves money, and pays a fee of 1, under an idempotency key |
//! | `retry` | | repeats an acknowledged transfer of the last day, and must have no effect |
//! | `visit` | | a new client adds 1 to the visits, and exits |
//! | `enqueue`, `dequeue` | the number of jobs | adds a job, or removes the oldest one if there is any |
//! | `login`, `price` | a number | writes a session that expires, or a price that is mirrored |
//! | `read` | `[visits jobs fees balance...]` | reads all counts at the end |

use super::scale::{NEW_CLIENTS_PER_SECOND, Scale};
use crate::checker::history::{InputError, Operation, Operations, Outcome, Value};
use crate::checker::{CheckResult, Finding, Verdict};
use crate::rng::SeededRng;
use crate::system::{Guarantees, Op};
use crate::workload::{CheckerReport, Expectation, Generator, Interface, Workload};
use std::time::Duration;

/// The positions in the result of `read`. The balances follow.
const COUNTS: [&str; 3] = [
    "the number of visits",
    "the number of jobs",
    "the fee account",
];
const VISITS: usize = 0;
const JOBS: usize = 1;
const FEES: usize = 2;
const PRICES: u64 = 500;
const FINDINGS_MAX: usize = 10;

#[derive(Clone, Copy)]
pub struct Marketplace(pub Scale);

fn list(numbers: impl IntoIterator<Item = u64>) -> Value {
    Value::List(
        numbers
            .into_iter()
            .map(|it| Value::Int(it as i64))
            .collect(),
    )
}

pub fn numbers(value: &Value) -> Vec<i64> {
    let elements = value.elements().unwrap_or_default();
    elements.iter().filter_map(Value::as_int).collect()
}

impl Generator for Marketplace {
    fn next(&mut self, rng: &mut SeededRng) -> Op {
        if rng.below(self.0.rate.into()) < NEW_CLIENTS_PER_SECOND.into() {
            return Op::new("visit", Value::Nil);
        }
        let accounts = self.0.accounts();
        match rng.below(100) {
            0 => Op::new("retry", Value::Nil),
            1 => Op::new("price", Value::Int(rng.below(PRICES) as i64)),
            2..5 => Op::new("enqueue", Value::Int(1)),
            // More often than `enqueue`, so that the queue stays short.
            5..9 => Op::new("dequeue", Value::Int(1)),
            9..15 => Op::new("login", Value::Int(rng.below(1 << 48) as i64)),
            _ => Op::new(
                "transfer",
                list([
                    rng.below(accounts),
                    rng.below(accounts),
                    rng.between(1, 1_000),
                ]),
            ),
        }
    }
}

impl Workload for Marketplace {
    fn name(&self) -> &'static str {
        "soak"
    }

    fn about(&self) -> &'static str {
        "transfers with a fee, sessions, a work queue and short-lived clients"
    }

    fn interface(&self) -> Interface {
        Interface::Bank
    }

    fn generator(&self, _worker: usize, _workers: usize) -> Box<dyn Generator> {
        Box::new(*self)
    }

    fn write(&self, _attempt: i64) -> Op {
        Op::new("transfer", list([0, 1, 1]))
    }

    fn last(&self) -> Vec<Op> {
        vec![Op::new("read", Value::Nil)]
    }

    fn expectation(&self, _guarantees: Guarantees) -> Expectation {
        Expectation::Holds
    }

    fn judge(
        &self,
        history: &Operations,
        _guarantees: Guarantees,
    ) -> Result<Vec<CheckerReport>, InputError> {
        let mut findings = self.wrong_counts(history);
        findings.extend(self.failures_outside_faults(history));
        findings.truncate(FINDINGS_MAX);
        let checked = CheckResult {
            verdict: if findings.is_empty() {
                Verdict::Holds
            } else {
                Verdict::Violated(findings)
            },
            operations: history.all.len(),
            unknown: history
                .all
                .iter()
                .filter(|it| it.outcome == Outcome::Unknown)
                .count(),
            figures: Vec::new(),
        };
        let report = CheckerReport::of("soak", history, checked);
        Ok(vec![report.with_property(
            "each request once, and no failure outside a fault",
        )])
    }
}

impl Marketplace {
    /// Compares the final read with the requests. Each count is exact, except for requests with an unknown outcome.
    fn wrong_counts(&self, history: &Operations) -> Vec<Finding> {
        let mut bounds = vec![(0, 0); COUNTS.len() + self.0.accounts() as usize];
        let mut read = Vec::new();
        for operation in history
            .all
            .iter()
            .filter(|it| it.outcome != Outcome::Failed)
        {
            let name = &*history.names[usize::from(operation.f)];
            if name == "read" {
                read = numbers(&operation.answered);
            }
            let is_certain = operation.outcome == Outcome::Ok;
            for (index, change) in changes(name, operation) {
                bounds[index].0 += if is_certain { change } else { change.min(0) };
                bounds[index].1 += if is_certain { change } else { change.max(0) };
            }
        }
        let finding = |name, text| Finding {
            name,
            text,
            operations: Vec::new(),
        };
        if read.len() != bounds.len() {
            let text = format!(
                "the final read has {} of {} counts",
                read.len(),
                bounds.len()
            );
            return vec![finding("missing-accounts", text)];
        }
        let total: i64 = read[FEES..].iter().sum();
        let wrong_total = (total != 0).then(|| {
            finding(
                "wrong-money",
                format!("the balances add up to {total}, not to 0"),
            )
        });
        let wrong = read
            .iter()
            .zip(bounds)
            .enumerate()
            .filter(|(_, (count, (low, high)))| !(low..=high).contains(count));
        let wrong = wrong.map(|(index, (count, (low, high)))| {
            let name = COUNTS.get(index).map_or_else(
                || format!("account {}", index - COUNTS.len()),
                |it| it.to_string(),
            );
            finding(
                "not-once",
                format!("{name} is {count}, but the requests give {low} to {high}"),
            )
        });
        wrong_total.into_iter().chain(wrong).collect()
    }

    fn failures_outside_faults(&self, history: &Operations) -> Vec<Finding> {
        let faults = self.0.faults();
        let began_ns = history.all.first().and_then(|it| it.time_ns).unwrap_or(0);
        let since_start =
            |ns: Option<i64>| Duration::from_nanos(ns.unwrap_or(i64::MAX).abs_diff(began_ns));
        // The schedule starts a moment before the first operation, and a fault a moment after its planned time.
        let margin = Duration::from_secs(1);
        let failed = (0..)
            .zip(&history.all)
            .filter(|(_, it)| it.outcome != Outcome::Ok);
        let outside = failed.filter(|(_, it)| {
            let (began, ended) = (
                since_start(it.time_ns),
                since_start(it.end_time_ns.or(it.time_ns)),
            );
            !faults.iter().any(|fault| {
                began <= fault.at + fault.length + margin && fault.at <= ended + margin
            })
        });
        let finding = |(index, it): (u32, &Operation)| Finding {
            name: "unavailable",
            text: format!(
                "a {} failed outside a fault, after {:.1?}",
                history.names[usize::from(it.f)],
                since_start(it.time_ns)
            ),
            operations: vec![index],
        };
        outside.take(FINDINGS_MAX).map(finding).collect()
    }
}

/// Returns the counts that the operation changes, and by how much.
fn changes(name: &str, operation: &Operation) -> Vec<(usize, i64)> {
    let account = |number: i64| COUNTS.len() + number as usize;
    match (name, &numbers(&operation.asked)[..]) {
        ("transfer", &[from, to, amount]) => vec![
            (account(from), -amount - 1),
            (account(to), amount),
            (FEES, 1),
        ],
        ("visit", _) => vec![(VISITS, 1)],
        ("enqueue", _) => vec![(JOBS, 1)],
        ("dequeue", _) => vec![(JOBS, -operation.answered.as_int().unwrap_or(1))],
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::read_history;

    /// Judges a visit, a transfer of 5 that ends as `outcome` after `seconds`, and a final read.
    fn findings(outcome: &str, seconds: u64, counts: [i64; 5]) -> Vec<&'static str> {
        let scale = Scale {
            time: Duration::from_secs(300),
            rate: 1,
            key_days: 1,
            seed: 0,
        };
        let read = format!("{counts:?}");
        let operations = [
            ("visit", "null", "ok", 0),
            ("transfer", "[0,1,5]", outcome, seconds),
            ("read", &read, "ok", 300),
        ];
        let mut text = String::new();
        for (process, (f, value, outcome, seconds)) in operations.into_iter().enumerate() {
            for kind in ["invoke", outcome] {
                let time = seconds * 1_000_000_000;
                text += &format!(
                    "{{\"process\":{process},\"type\":\"{kind}\",\"f\":\"{f}\",\"value\":{value},\"time\":{time}}}\n"
                );
            }
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        let (history, workload) = (read_history(file.path()).unwrap(), Marketplace(scale));
        let all = [
            workload.wrong_counts(&history),
            workload.failures_outside_faults(&history),
        ]
        .concat();
        let mut names = Vec::from_iter(all.iter().map(|it| it.name));
        names.dedup();
        names
    }

    #[test]
    fn lost_repeated_partial_and_failed_transfers_are_found() {
        let [never, once, twice] = [0, 1, 2].map(|n| [1, 0, n, -6 * n, 5 * n]);
        assert!(findings("ok", 10, once).is_empty());
        assert_eq!(findings("ok", 10, never), ["not-once"]);
        assert_eq!(findings("ok", 10, twice), ["not-once"]);
        // The first fault begins after 60 s.
        assert!(findings("info", 61, once).is_empty() && findings("info", 61, never).is_empty());
        assert_eq!(findings("info", 61, [1, 0, 0, -6, 5]), ["wrong-money"]);
        assert_eq!(findings("fail", 61, once), ["not-once"]);
        assert_eq!(findings("fail", 10, never), ["unavailable"]);
    }
}
