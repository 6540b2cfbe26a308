//! Checks that all replicas have the same content at the end. Each replica has a `final-read`, which returns a map, a
//! list or any other value.
//!
//! The replica is named by the operation's key, else by its argument, else by its process. If the argument names it, the
//! results may be pairs `[replica content]`, either all of them or none. Each replica's last successful read counts.
//!
//! Operations of other functions are the workload, and the figure `workload_operations` counts them. Only their times
//! are checked: one that is invoked or acknowledged during the final reads is refused, because the reads are then not
//! final. Operations with unknown outcomes must have settled before the final reads.
//!
//! The verdict is unknown if fewer than two replicas were read, if one never responded, or if all are empty.

use crate::fields::{as_list, replica};
use crate::history::{InputError, Operation, Operations, Outcome, Value};
use crate::report::Report;
use crate::result::CheckResult;
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;

const DIVERGED: &str = "diverged";

/// The maximum number of differences that a finding lists.
const LISTED_MAX: usize = 5;

struct FinalRead<'a> {
    index: u32,
    content: &'a Value,
}

pub fn convergence(operations: &Operations) -> Result<CheckResult, InputError> {
    let mut report = Report::new(&[DIVERGED]);
    let mut copies: BTreeMap<Value, Option<FinalRead>> = BTreeMap::new();
    let (reads, workload): (Vec<_>, Vec<_>) = (0..)
        .zip(&operations.all)
        .partition(|(_, operation)| operations.name(operation) == "final-read");
    // A content can look like a pair by chance, as `[1 2]` does at replica 1. So one decision covers all reads.
    let mut successful = reads.iter().filter(|(_, read)| read.outcome == Outcome::Ok);
    let all_paired = successful.all(|(_, read)| paired_content(read).is_some());
    for (index, operation) in reads {
        let name = replica(operation)?
            .cloned()
            .unwrap_or(Value::Int(operation.process));
        let copy = copies.entry(name).or_default();
        if operation.outcome == Outcome::Ok {
            report.count(operation);
            *copy = Some(FinalRead {
                index,
                content: content(operation, all_paired)?,
            });
        }
    }
    let silent = copies.values().filter(|copy| copy.is_none()).count();
    let responded: Vec<(&Value, &FinalRead)> = copies
        .iter()
        .filter_map(|(name, copy)| copy.as_ref().map(|copy| (name, copy)))
        .collect();
    if let Some(first) = responded.iter().map(|(_, read)| read.index).min() {
        require_finished(&workload, &operations.all[first as usize], operations)?;
    }
    report.figure("workload_operations", workload.len() as u64);
    let contents = compare(&responded, operations, &mut report);
    report.figure("copies", copies.len() as u64);
    report.figure("contents", contents as u64);
    let unknown_reason = match (responded.len(), silent) {
        (0 | 1, _) => Some("fewer than two copies were read at the end".to_string()),
        (_, 0) => is_empty(responded[0].1.content).then(|| "all copies are empty".to_string()),
        _ => Some(format!("copies that were not read at the end: {silent}")),
    };
    Ok(report.result(!responded.is_empty(), unknown_reason))
}

/// Returns the content of a result `[replica content]` that repeats the replica of the argument.
fn paired_content(read: &Operation) -> Option<&Value> {
    match (replica(read), as_list(&read.answered)?) {
        (Ok(Some(name)), [same, content]) if read.key.is_none() && same == name => Some(content),
        _ => None,
    }
}

fn content(read: &Operation, all_paired: bool) -> Result<&Value, InputError> {
    if !all_paired && !matches!(as_list(&read.asked), Some([_, Value::Nil])) {
        return Ok(&read.answered);
    }
    paired_content(read).ok_or_else(|| {
        InputError::at(
            read.end_line,
            "the result is not [replica content] with the replica of the invocation",
        )
    })
}

/// Refuses workload operations that are invoked or acknowledged after the first final read began.
fn require_finished(
    workload: &[(u32, &Operation)],
    first_read: &Operation,
    operations: &Operations,
) -> Result<(), InputError> {
    let late = workload
        .iter()
        .find(|(_, operation)| match operation.outcome {
            Outcome::Ok => operation.ended > first_read.invoked,
            Outcome::Unknown => operation.invoked > first_read.invoked,
            Outcome::Failed => false,
        });
    let Some((_, late)) = late else { return Ok(()) };
    let what = format!(
        "the function '{}' must end before the final-read of line {} begins",
        operations.name(late),
        first_read.line
    );
    Err(InputError::at(late.line, what))
}

fn is_empty(content: &Value) -> bool {
    match content {
        Value::Nil => true,
        Value::Map(entries) => entries.is_empty(),
        other => other.elements().is_some_and(<[Value]>::is_empty),
    }
}

/// Reports the replicas that differ from the most common content. Returns the number of distinct contents.
fn compare(
    replicas: &[(&Value, &FinalRead)],
    operations: &Operations,
    report: &mut Report,
) -> usize {
    let mut holders: FxHashMap<&Value, usize> = FxHashMap::default();
    for (_, replica) in replicas {
        *holders.entry(replica.content).or_default() += 1;
    }
    // Ties go to the first replica, so that the result does not depend on a hash map's order.
    let mut commonest: Option<&(&Value, &FinalRead)> = None;
    for replica in replicas {
        if commonest
            .is_none_or(|commonest| holders[replica.1.content] > holders[commonest.1.content])
        {
            commonest = Some(replica);
        }
    }
    let Some((reference, commonest)) = commonest else {
        return 0;
    };
    for (name, replica) in replicas
        .iter()
        .filter(|(_, c)| c.content != commonest.content)
    {
        report.found(DIVERGED, &[commonest.index, replica.index], || {
            let line = operations.all[replica.index as usize].end_line;
            let difference = difference(commonest.content, replica.content);
            format!(
                "copy {name} (line {line}) does not hold what copy {reference} holds: {difference}"
            )
        });
    }
    holders.len()
}

fn difference(one: &Value, other: &Value) -> String {
    let differences: Vec<String> = match (one, other) {
        (Value::Map(one), Value::Map(other)) => diff_maps(one, other),
        (Value::Set(one), Value::Set(other)) => diff_sets(one, other),
        (Value::List(one), Value::List(other)) => diff_lists(one, other),
        _ => vec![format!("{other} instead of {one}")],
    };
    let more = differences.len().saturating_sub(LISTED_MAX);
    let listed = differences[..differences.len() - more].join("; ");
    match more {
        0 => listed,
        more => format!("{listed}; and {more} more"),
    }
}

fn diff_maps(one: &[(Value, Value)], other: &[(Value, Value)]) -> Vec<String> {
    let one: BTreeMap<_, _> = one.iter().map(|(key, value)| (key, value)).collect();
    let other: BTreeMap<_, _> = other.iter().map(|(key, value)| (key, value)).collect();
    let mut diffs = Vec::new();
    for (key, value) in &one {
        match other.get(key) {
            None => diffs.push(format!("{key} is missing")),
            Some(theirs) if theirs == value => {}
            Some(theirs) => diffs.push(format!("{key} is {theirs} instead of {value}")),
        }
    }
    let extra = other.keys().filter(|key| !one.contains_key(*key));
    diffs.extend(extra.map(|key| format!("{key} is there in addition")));
    diffs
}

/// Both sets must be sorted.
fn diff_sets(one: &[Value], other: &[Value]) -> Vec<String> {
    let missing = one.iter().filter(|e| other.binary_search(e).is_err());
    let extra = other.iter().filter(|e| one.binary_search(e).is_err());
    let missing = missing.map(|element| format!("{element} is missing"));
    let extra = extra.map(|element| format!("{element} is there in addition"));
    missing.chain(extra).collect()
}

fn diff_lists(one: &[Value], other: &[Value]) -> Vec<String> {
    let same = one.iter().zip(other).take_while(|(a, b)| a == b).count();
    let at = |list: &[Value]| {
        list.get(same)
            .map_or("the end".to_string(), Value::to_string)
    };
    vec![format!(
        "after {same} equal elements there comes {} instead of {}",
        at(other),
        at(one)
    )]
}

#[cfg(test)]
mod tests {
    use super::super::report::testing::{history, names, operations_of};
    use super::super::{CheckResult, Verdict};
    use super::convergence;

    fn check(text: &str) -> CheckResult {
        convergence(&operations_of(text)).unwrap()
    }

    fn text(checked: &CheckResult) -> &str {
        match &checked.verdict {
            Verdict::Violated(findings) => &findings[0].text,
            Verdict::Holds => "holds",
            Verdict::Unknown(why) => why,
        }
    }

    /// Checks two replicas with equal maps and a third with `content`.
    fn third(content: &str) -> CheckResult {
        check(&format!(
            "0 invoke write [1 2]
             0 info write nil
             1 invoke final-read :a
             1 ok final-read [:a {{1 2, 3 4}}]
             2 invoke final-read [:b nil]
             2 ok final-read [:b {{3 4, 1 2}}]
             0 invoke final-read :c
             0 ok final-read [:c {content}]"
        ))
    }

    #[test]
    fn replicas_with_the_same_content_have_converged() {
        let same = third("{1 2, 3 4}");
        assert_eq!((text(&same), same.operations), ("holds", 3));
    }

    #[test]
    fn a_diverged_replica_is_reported_with_the_difference() {
        let differs = third("{1 2, 3 5, 6 7}");
        assert_eq!(names(&differs), ["diverged"]);
        assert_eq!(
            text(&differs),
            "copy :c (line 8) does not hold what copy :a holds: 3 is 5 instead of 4; 6 is there in addition"
        );
        assert!(text(&third("{}")).ends_with("1 is missing; 3 is missing"));
    }

    #[test]
    fn lists_are_compared_in_order_and_a_process_may_be_the_replica() {
        let lists = |other: &str| {
            check(&format!(
                "0 invoke final-read nil\n0 ok final-read [1 2]\n1 invoke final-read nil\n1 ok final-read {other}"
            ))
        };
        assert_eq!(text(&lists("[1 2]")), "holds");
        assert_eq!(names(&lists("[2 1]")), ["diverged"]);
        assert!(
            text(&lists("[1]"))
                .ends_with("after 1 equal elements there comes the end instead of 2")
        );
        assert!(text(&lists("#{1 2}")).ends_with("#{1 2} instead of [1 2]"));
    }

    #[test]
    fn the_last_response_of_a_replica_counts() {
        let checked = history(
            "{:process 0 :type :invoke :f :final-read :key :a}
             {:process 0 :type :ok :f :final-read :key :a :value [1]}
             {:process 0 :type :invoke :f :final-read :key :a}
             {:process 0 :type :ok :f :final-read :key :a :value [1 2]}
             {:process 0 :type :invoke :f :final-read :key :b}
             {:process 0 :type :ok :f :final-read :key :b :value [1 2]}",
        );
        assert_eq!(text(&convergence(&checked).unwrap()), "holds");
    }

    #[test]
    fn a_replica_without_a_response_makes_the_verdict_unknown() {
        let one = "0 invoke final-read :a\n0 ok final-read 1\n";
        assert!(text(&check(one)).starts_with("fewer than two"));
        let two = format!("{one}0 invoke final-read :b\n0 ok final-read 1\n");
        assert_eq!(text(&check(&two)), "holds");
        let three = format!("{two}0 invoke final-read :c\n0 info final-read nil");
        assert!(text(&check(&three)).ends_with("not read at the end: 1"));
    }
}
