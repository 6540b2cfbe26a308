//! Checks that every `read` of a counter lies between its lower and upper bound. The counter starts at 0, and `add`
//! takes a number, which may be negative.
//!
//! A read of nil is 0. Reads are checked one by one, because only a linearizability search can find two that
//! contradict each other.
//!
//! Source: jepsen.checker/counter, github.com/jepsen-io/jepsen. Unlike there, a negative add that begins during a read
//! lowers that read's lower bound.

use super::CheckResult;
use super::bounds::Bounds;
use super::fields::{read_result, require_one_key, update_argument};
use super::models::unknown_function;
use super::report::Report;
use crate::history::{InputError, Operations, Outcome, Value};

const TOO_LOW: &str = "too-low";
const TOO_HIGH: &str = "too-high";

pub fn counter_bounds(operations: &Operations) -> Result<CheckResult, InputError> {
    require_one_key(operations)?;
    let mut report = Report::new(&[TOO_LOW, TOO_HIGH]);
    let (mut adds, mut reads) = (Vec::new(), Vec::new());
    for (index, operation) in (0..).zip(&operations.all) {
        match operations.name(operation) {
            "add" => adds.push((
                operation,
                number(update_argument(operation)?, operation.line)?,
            )),
            "read" => match read_result(operation)? {
                None => continue,
                Some(Value::Nil) => reads.push((index, 0)),
                Some(value) => reads.push((index, number(value, operation.end_line)?)),
            },
            other => return Err(unknown_function(other, operation, "add, read")),
        }
        if operation.outcome != Outcome::Failed {
            report.count(operation);
        }
    }
    let bounds = Bounds::of(&adds);
    let mut widest = 0;
    for &(index, value) in &reads {
        let read = &operations.all[index as usize];
        let (lower, upper) = bounds.fresh(read);
        widest = widest.max(upper - lower);
        if !(lower..=upper).contains(&value) {
            let name = if value < lower { TOO_LOW } else { TOO_HIGH };
            report.found(name, &[index], || {
                format!("the read of line {} saw {value}, but the counter was at least {lower} and at most {upper}", read.line)
            });
        }
    }
    report.figure("reads", reads.len() as u64);
    report.figure("widest_bounds", u64::try_from(widest).unwrap_or(u64::MAX));
    report.count_updates_after_last_read(operations);
    let inconclusive = reads
        .is_empty()
        .then(|| "the counter was never read".to_string());
    Ok(report.result_unless(inconclusive))
}

fn number(value: &Value, line: u64) -> Result<i128, InputError> {
    let number = value.as_int().map(i128::from);
    number.ok_or_else(|| InputError::at(line, format!("'{value}' is not a 64-bit integer")))
}

#[cfg(test)]
mod tests {
    use super::super::CheckResult;
    use super::super::report::testing::{figure, names, operations_of};
    use super::counter_bounds;

    fn check(text: &str) -> CheckResult {
        counter_bounds(&operations_of(text)).unwrap()
    }

    /// Checks a read after an acknowledged add of 5, an unknown add of 2 and a failed add of 100.
    fn read_of(saw: i64) -> Vec<&'static str> {
        names(&check(&format!(
            "0 invoke add 5
             0 ok add 5
             1 invoke add 2
             1 info add 2
             2 invoke add 100
             2 fail add 100
             3 invoke read nil
             3 ok read {saw}"
        )))
    }

    #[test]
    fn a_read_includes_acknowledged_adds_and_may_include_unknown_ones() {
        let found: Vec<_> = [4, 5, 6, 7, 8].map(read_of).to_vec();
        let none: &[&str] = &[];
        assert_eq!(found, [&["too-low"], none, none, none, &["too-high"]]);
    }

    #[test]
    fn adds_concurrent_with_a_read_may_count() {
        let read_of = |saw: i64| {
            let text = format!(
                "0 invoke add 1
                 3 invoke read nil
                 0 ok add 1
                 1 invoke add -3
                 1 ok add -3
                 3 ok read {saw}
                 2 invoke add 9
                 2 ok add 9"
            );
            names(&check(&text))
        };
        assert_eq!(read_of(-4), ["too-low"]);
        for saw in -3..=1 {
            assert_eq!(read_of(saw), [""; 0]);
        }
        assert_eq!(read_of(2), ["too-high"]);
    }

    #[test]
    fn completed_negative_adds_lower_the_upper_bound() {
        let text = "0 invoke add -3
                    0 ok add -3
                    1 invoke read nil
                    1 ok read 0
                    2 invoke read nil
                    2 info read nil";
        let checked = check(text);
        assert_eq!(names(&checked), ["too-high"]);
        assert_eq!((checked.operations, figure(&checked, "reads")), (2, 1));
    }

    #[test]
    fn malformed_input_is_rejected_with_its_line() {
        let line = |text| counter_bounds(&operations_of(text)).unwrap_err().line;
        assert_eq!(line("0 invoke add 1\n1 invoke add :a"), 2);
        assert_eq!(line("0 invoke reset 1"), 1);
    }
}
