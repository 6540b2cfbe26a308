//! Finds acknowledged appends that are still missing at the end of a run.
//!
//! An isolation level without real time can order such an append after all reads. A live run knows more: its final
//! reads come after the recovery.

use super::VISIBLE_WITHIN;
use crate::checker::history::{Operation, Operations, Outcome, Value};
use crate::checker::{CheckResult, Finding, Verdict};
use std::collections::{HashMap, HashSet};

const LOST: &str = "lost-append";
const FINDINGS_MAX: usize = 20;

/// An append is lost if no final read saw it, although one began at least [`VISIBLE_WITHIN`] later. The final reads are
/// those after the last append.
pub fn lost_appends(operations: &Operations) -> CheckResult {
    let committed = (0u32..)
        .zip(&operations.all)
        .filter(|(_, txn)| txn.outcome == Outcome::Ok);
    let (mut seen, mut final_reads) = (HashSet::new(), HashMap::new());
    let last_append = operations
        .all
        .iter()
        .rposition(|txn| steps(&txn.asked, "append").next().is_some());
    for (index, txn) in committed
        .clone()
        .filter(|(index, _)| Some(*index as usize) > last_append)
    {
        for (list, elements) in steps(&txn.answered, "r") {
            let elements = elements.elements().unwrap_or_default();
            seen.extend(elements.iter().map(|element| (list, element)));
            final_reads.insert(list, (index, txn));
        }
    }
    let (mut findings, mut lost) = (Vec::new(), 0);
    for (index, txn) in committed.clone() {
        for (list, element) in steps(&txn.asked, "append").filter(|step| !seen.contains(step)) {
            let Some((read_index, read)) = final_reads
                .get(list)
                .filter(|(_, read)| must_see(read, txn))
            else {
                continue;
            };
            lost += 1;
            if findings.len() < FINDINGS_MAX {
                findings.push(Finding {
                    name: LOST,
                    text: format!(
                        "the append of {element} to list {list} was acknowledged on line {}, but the final read of line {} lacks it",
                        txn.end_line, read.line
                    ),
                    operations: vec![index, *read_index],
                });
            }
        }
    }
    CheckResult {
        verdict: match lost {
            0 => Verdict::Holds,
            _ => Verdict::Violated(findings),
        },
        operations: committed.count(),
        unknown: 0,
        figures: vec![(LOST, lost)],
    }
}

fn must_see(read: &Operation, append: &Operation) -> bool {
    let times = read.time_ns.zip(append.end_time_ns);
    times
        .is_some_and(|(read_ns, append_ns)| read_ns - append_ns >= VISIBLE_WITHIN.as_nanos() as i64)
}

/// Returns the list and the value of each step with this function.
fn steps<'a>(txn: &'a Value, function: &'a str) -> impl Iterator<Item = (&'a Value, &'a Value)> {
    let steps = txn.elements().unwrap_or_default().iter();
    steps.filter_map(move |step| match step.elements()? {
        [name, list, value] if name.name() == Some(function) => Some((list, value)),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::history::json;

    #[test]
    fn only_a_late_final_read_proves_the_loss_of_an_acknowledged_append() {
        let txn = |outcome, second: i64, steps: &str| Operation {
            process: 0,
            f: 0,
            outcome,
            invoked: 0,
            ended: 0,
            key: None,
            asked: json::parse(steps.as_bytes()).unwrap(),
            answered: json::parse(steps.as_bytes()).unwrap(),
            line: 1,
            end_line: 1,
            time_ns: Some(second * 1_000_000_000),
            end_time_ns: Some(second * 1_000_000_000),
        };
        let append = |outcome, second| txn(outcome, second, r#"[["append",1,5]]"#);
        let read = |second, list| txn(Outcome::Ok, second, &format!(r#"[["r",1,{list}]]"#));
        for (all, lost) in [
            (vec![append(Outcome::Ok, 0), read(10, "[]")], 1),
            (vec![append(Outcome::Ok, 0), read(9, "[]")], 0),
            (
                vec![append(Outcome::Ok, 0), read(10, "[5]"), read(11, "[]")],
                0,
            ),
            (vec![append(Outcome::Unknown, 0), read(10, "[]")], 0),
            (
                vec![
                    append(Outcome::Ok, 0),
                    read(10, "[]"),
                    append(Outcome::Failed, 11),
                ],
                0,
            ),
        ] {
            let operations = Operations {
                all,
                ..Operations::default()
            };
            assert_eq!(lost_appends(&operations).figures, [(LOST, lost)]);
        }
    }
}
