//! That a watch tells every change of its revisions, once and in their order. Each change has a revision of its own.
//!
//! | function | asked | answered |
//! |---|---|---|
//! | `write` of a key | a number that nobody else writes | its revision |
//! | `delete` of a key | | its revision, or nil if there was nothing |
//! | `watch`, `follow` | | `[from to changes]`: all changes of these revisions as they came, each `[revision key value]`, of a deletion with nil |
//!
//! A change is known from its answer, or from any watch that told it: so watches also have to agree on writes whose outcome is unknown.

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

/// The key, and the value or nil.
type Change<'a> = (&'a Value, &'a Value);

struct Watched<'a> {
    number: u32,
    line: u64,
    from: i64,
    to: i64,
    changes: Vec<(i64, Change<'a>)>,
}

struct WatchedChanges<'a> {
    report: Report,
    /// What may have been written or deleted.
    asked: BTreeSet<Change<'a>>,
    /// By revision, each with the operation that told it first.
    changes: BTreeMap<i64, (Change<'a>, u32)>,
    /// Of writes.
    revisions: BTreeMap<Change<'a>, (i64, u32)>,
}

pub fn watches(operations: &Operations) -> Result<CheckResult, InputError> {
    let mut known = WatchedChanges {
        report: Report::new(&[MISSED, REPEATED, REORDERED, DIFFERENT, INVENTED, RAN_TWICE]),
        asked: BTreeSet::new(),
        changes: BTreeMap::new(),
        revisions: BTreeMap::new(),
    };
    let mut all = Vec::new();
    for (number, operation) in (0..).zip(&operations.all) {
        match (operations.name(operation), operation.outcome) {
            ("write" | "delete", Outcome::Failed) => continue,
            ("write" | "delete", _) => known.on_asked(number, operation),
            ("watch" | "follow", Outcome::Ok) => all.push(watched(number, operation)?),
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
    for watched in &all {
        for (revision, change) in &watched.changes {
            known.on_told(*revision, *change, watched.number);
        }
    }
    all.iter().for_each(|watched| known.judge(watched));
    let told: usize = all.iter().map(|watched| watched.changes.len()).sum();
    let mut report = known.report;
    report.figure("changes", known.changes.len() as u64);
    report.figure("watches", all.len() as u64);
    report.figure("told", told as u64);
    Ok(report.result_unless((told == 0).then(|| "no watch told anything".to_string())))
}

impl<'a> WatchedChanges<'a> {
    fn on_asked(&mut self, number: u32, operation: &'a Operation) {
        let key = operation.key.as_ref().unwrap_or(&Value::Nil);
        self.asked.insert((key, &operation.asked));
        if let Some(revision) = operation.answered.as_int() {
            self.on_told(revision, (key, &operation.asked), number);
        }
    }

    fn on_told(&mut self, revision: i64, change: Change<'a>, number: u32) {
        let (key, value) = change;
        if !self.asked.contains(&change) {
            self.report.found(INVENTED, &[number], || {
                format!("revision {revision} makes key {key} {value}, which nobody did")
            });
        }
        let (first, by) = *self.changes.entry(revision).or_insert((change, number));
        if first != change {
            self.report.found(DIFFERENT, &[by, number], || {
                let (first_key, first) = first;
                format!("revision {revision} makes key {first_key} {first}, and key {key} {value}")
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

    fn judge(&mut self, watched: &Watched) {
        let (number, line) = (watched.number, watched.line);
        let mut seen = BTreeSet::new();
        for &(revision, _) in &watched.changes {
            let newest = seen.last().copied().unwrap_or(i64::MIN);
            // What is before its beginning, its client had already.
            if !seen.insert(revision) || revision < watched.from {
                self.report.found(REPEATED, &[number], || {
                    format!("the watch of line {line} tells revision {revision} again")
                });
            } else if revision < newest {
                self.report.found(REORDERED, &[number], || {
                    format!("the watch of line {line} tells revision {revision} after {newest}")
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

fn watched(number: u32, operation: &Operation) -> Result<Watched<'_>, InputError> {
    let line = operation.end_line;
    let wrong = || InputError::at(line, "a watch tells [from to [[revision key value] ...]]");
    let Some([Value::Int(from), Value::Int(to), changes]) = operation.answered.elements() else {
        return Err(wrong());
    };
    let changes = changes.elements().ok_or_else(wrong)?.iter();
    let changes = changes.map(|change| match change.elements() {
        Some([Value::Int(revision), key, value]) => Ok((*revision, (key, value))),
        _ => Err(wrong()),
    });
    Ok(Watched {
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

    fn found(told: &[&str]) -> Vec<&'static str> {
        let told = told
            .iter()
            .map(|told| format!("0 invoke watch nil\n0 ok watch {told}\n"));
        let text = CHANGES.to_string() + &told.collect::<String>();
        names(&watches(&operations_of(&text)).unwrap())
    }

    const WITHOUT: &str = "[1 5 [[2 nil 10] [5 nil nil]]]";
    const WITH: &str = "[1 5 [[2 nil 10] [3 nil 11] [5 nil nil]]]";

    #[test]
    fn a_write_of_unknown_outcome_is_told_by_all_or_by_none() {
        assert_eq!(found(&[WITHOUT, "[3 5 [[5 nil nil]]]"]), [""; 0]);
        assert_eq!(found(&[WITH, "[1 2 [[2 nil 10]]]"]), [""; 0]);
        assert_eq!(found(&[WITHOUT, WITH]), [MISSED]);
    }

    #[test]
    fn each_way_to_tell_it_wrong_has_its_name() {
        for (told, name) in [
            ("[1 5 [[2 nil 10]]]", MISSED),
            ("[1 1 [[5 nil nil]]]", MISSED),
            ("[1 2 [[2 nil 10] [2 nil 10]]]", REPEATED),
            ("[3 5 [[2 nil 10] [5 nil nil]]]", REPEATED),
            ("[1 5 [[5 nil nil] [2 nil 10]]]", REORDERED),
            ("[1 2 [[2 nil 11]]]", DIFFERENT),
            ("[3 3 [[3 nil 12]]]", INVENTED),
            ("[3 3 [[3 nil 10]]]", RAN_TWICE),
        ] {
            assert_eq!(found(&[told]), [name], "{told}");
        }
    }

    #[test]
    fn an_answer_of_another_form_is_refused_with_its_line() {
        let history = operations_of("0 invoke watch nil\n0 ok watch [1 2 [3]]");
        assert_eq!(watches(&history).unwrap_err().line, 2);
    }
}
