//! Checks that a watch delivers every change in its revision range, exactly once and in order. Each change has its own
//! revision.
//!
//! | function | argument | response |
//! |---|---|---|
//! | `write` of a key | a unique number | its revision |
//! | `delete` of a key | | its revision, or nil if the key did not exist |
//! | `watch`, `follow` | | `[from to changes]`: the changes in this range in delivery order, each `[revision key value]`, with nil for a deletion |
//!
//! A change is known from its response or from any watch that delivered it. So watches must also agree on writes with
//! unknown outcomes.

use super::CheckResult;
use super::models::unknown_function;
use super::report::Report;
use crate::history::{InputError, Operation, Operations, Outcome, Value};
use std::collections::{BTreeMap, BTreeSet};

const MISSED: &str = "missed";
const REPEATED: &str = "repeated";
const REORDERED: &str = "reordered";
const DIFFERENT: &str = "different";
const INVENTED: &str = "invented";
const RAN_TWICE: &str = "ran-twice";

/// A key and its new value, or nil for a deletion.
type Change<'a> = (&'a Value, &'a Value);

struct WatchResult<'a> {
    number: u32,
    line: u64,
    from: i64,
    to: i64,
    changes: Vec<(i64, Change<'a>)>,
}

struct KnownChanges<'a> {
    report: Report,
    /// The writes and deletes that may have taken effect.
    attempted: BTreeSet<Change<'a>>,
    /// The changes by revision, each with the first operation that reported it.
    changes: BTreeMap<i64, (Change<'a>, u32)>,
    /// The revision of each write, with the first operation that reported it.
    revisions: BTreeMap<Change<'a>, (i64, u32)>,
}

pub fn watches(operations: &Operations) -> Result<CheckResult, InputError> {
    let mut known = KnownChanges {
        report: Report::new(&[MISSED, REPEATED, REORDERED, DIFFERENT, INVENTED, RAN_TWICE]),
        attempted: BTreeSet::new(),
        changes: BTreeMap::new(),
        revisions: BTreeMap::new(),
    };
    let mut results = Vec::new();
    for (number, operation) in (0..).zip(&operations.all) {
        match (operations.name(operation), operation.outcome) {
            ("write" | "delete", Outcome::Failed) => continue,
            ("write" | "delete", _) => known.on_attempt(number, operation),
            ("watch" | "follow", Outcome::Ok) => results.push(parse_watch(number, operation)?),
            ("watch" | "follow", _) => continue,
            (name, _) => {
                return Err(unknown_function(
                    name,
                    operation,
                    "write, delete, watch, follow",
                ));
            }
        }
        known.report.count(operation);
    }
    for watched in &results {
        for (revision, change) in &watched.changes {
            known.on_reported(*revision, *change, watched.number);
        }
    }
    results
        .iter()
        .for_each(|watched| known.check_watch(watched));
    let delivered: usize = results.iter().map(|watched| watched.changes.len()).sum();
    let mut report = known.report;
    report.figure("changes", known.changes.len() as u64);
    report.figure("watches", results.len() as u64);
    report.figure("told", delivered as u64);
    Ok(report.result_unless((delivered == 0).then(|| "no watch delivered a change".to_string())))
}

impl<'a> KnownChanges<'a> {
    fn on_attempt(&mut self, number: u32, operation: &'a Operation) {
        let key = operation.key.as_ref().unwrap_or(&Value::Nil);
        self.attempted.insert((key, &operation.asked));
        if let Some(revision) = operation.answered.as_int() {
            self.on_reported(revision, (key, &operation.asked), number);
        }
    }

    fn on_reported(&mut self, revision: i64, change: Change<'a>, number: u32) {
        let (key, value) = change;
        if !self.attempted.contains(&change) {
            self.report.found(INVENTED, &[number], || {
                format!("revision {revision} sets key {key} to {value}, which no client wrote")
            });
        }
        let (first, by) = *self.changes.entry(revision).or_insert((change, number));
        if first != change {
            self.report.found(DIFFERENT, &[by, number], || {
                let (first_key, first) = first;
                format!("revision {revision} sets both key {first_key} to {first} and key {key} to {value}")
            });
        }
        if value.is_nil() {
            return;
        }
        let (first, by) = *self.revisions.entry(change).or_insert((revision, number));
        if first != revision {
            self.report.found(RAN_TWICE, &[by, number], || {
                format!("{value} was written once, and has the revisions {first} and {revision}")
            });
        }
    }

    fn check_watch(&mut self, watched: &WatchResult) {
        let (number, line) = (watched.number, watched.line);
        let mut seen = BTreeSet::new();
        for &(revision, _) in &watched.changes {
            let newest = seen.last().copied().unwrap_or(i64::MIN);
            // The client already had the revisions before the start of the watch.
            if !seen.insert(revision) || revision < watched.from {
                self.report.found(REPEATED, &[number], || {
                    format!("the watch of line {line} delivers revision {revision} again")
                });
            } else if revision < newest {
                self.report.found(REORDERED, &[number], || {
                    format!("the watch of line {line} delivers revision {revision} after {newest}")
                });
            }
        }
        let to = seen.last().map_or(watched.to, |last| watched.to.max(*last));
        let due = self.changes.range(watched.from..);
        for (revision, (_, by)) in due.take_while(|(revision, _)| **revision <= to) {
            if !seen.contains(revision) {
                self.report.found(MISSED, &[*by, number], || {
                    format!("the watch of line {line} lacks revision {revision}")
                });
            }
        }
    }
}

fn parse_watch(number: u32, operation: &Operation) -> Result<WatchResult<'_>, InputError> {
    let line = operation.end_line;
    let malformed = || {
        InputError::at(
            line,
            "a watch must return [from to [[revision key value] ...]]",
        )
    };
    let Some([Value::Int(from), Value::Int(to), changes]) = operation.answered.elements() else {
        return Err(malformed());
    };
    let changes = changes.elements().ok_or_else(malformed)?.iter();
    let changes = changes.map(|change| match change.elements() {
        Some([Value::Int(revision), key, value]) => Ok((*revision, (key, value))),
        _ => Err(malformed()),
    });
    Ok(WatchResult {
        number,
        line,
        from: *from,
        to: *to,
        changes: changes.collect::<Result<_, _>>()?,
    })
}

#[cfg(test)]
mod tests {
    use super::super::report::testing::{names, operations_of};
    use super::*;

    /// 10 has revision 2, the deletion 5; 11 may have been written, and 12 was not.
    const CHANGES: &str = "0 invoke write 10\n0 ok write 2\n1 invoke write 11\n1 info write 11
                           0 invoke write 12\n0 fail write 12\n0 invoke delete nil\n0 ok delete 5\n";

    fn found(results: &[&str]) -> Vec<&'static str> {
        let results = results
            .iter()
            .map(|watch| format!("0 invoke watch nil\n0 ok watch {watch}\n"));
        let text = CHANGES.to_string() + &results.collect::<String>();
        names(&watches(&operations_of(&text)).unwrap())
    }

    const WITHOUT: &str = "[1 5 [[2 nil 10] [5 nil nil]]]";
    const WITH: &str = "[1 5 [[2 nil 10] [3 nil 11] [5 nil nil]]]";

    #[test]
    fn write_with_unknown_outcome_is_delivered_by_all_watches_or_none() {
        assert_eq!(found(&[WITHOUT, "[3 5 [[5 nil nil]]]"]), [""; 0]);
        assert_eq!(found(&[WITH, "[1 2 [[2 nil 10]]]"]), [""; 0]);
        assert_eq!(found(&[WITHOUT, WITH]), [MISSED]);
    }

    #[test]
    fn each_kind_of_violation_has_its_finding() {
        for (watch, name) in [
            ("[1 5 [[2 nil 10]]]", MISSED),
            ("[1 1 [[5 nil nil]]]", MISSED),
            ("[1 2 [[2 nil 10] [2 nil 10]]]", REPEATED),
            ("[3 5 [[2 nil 10] [5 nil nil]]]", REPEATED),
            ("[1 5 [[5 nil nil] [2 nil 10]]]", REORDERED),
            ("[1 2 [[2 nil 11]]]", DIFFERENT),
            ("[3 3 [[3 nil 12]]]", INVENTED),
            ("[3 3 [[3 nil 10]]]", RAN_TWICE),
        ] {
            assert_eq!(found(&[watch]), [name], "{watch}");
        }
    }

    #[test]
    fn malformed_response_is_rejected_with_its_line() {
        let history = operations_of("0 invoke watch nil\n0 ok watch [1 2 [3]]");
        assert_eq!(watches(&history).unwrap_err().line, 2);
    }
}
