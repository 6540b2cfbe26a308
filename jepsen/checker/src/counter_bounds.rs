//! Checks that every `read` of a counter lies between its lower and upper bound. The counter starts at 0, and `add`
//! takes a number, which may be negative.
//!
//! An add definitely counts if it completed before the read began. It may count if it began before the read completed
//! and did not fail. The lower bound is the sum of the definite adds and the negative possible ones, and the upper
//! bound uses the positive ones instead. Reads are checked one by one, because only a linearizability search can find
//! two that contradict each other.
//!
//! Source: jepsen.checker/counter, github.com/jepsen-io/jepsen. Unlike there, a negative add that begins during a read
//! lowers that read's lower bound.

use super::CheckResult;
use super::models::{argument, unknown_function};
use super::report::Report;
use crate::history::{InputError, NEVER, Operation, Operations, Outcome, Value};

const TOO_LOW: &str = "too-low";
const TOO_HIGH: &str = "too-high";

struct Read {
    index: u32,
    value: i128,
    lower: i128,
    upper: i128,
}

/// An event that changes the sums or is checked against them.
#[derive(Clone, Copy)]
enum Event {
    AddBegins(i128),
    AddEnds(i128),
    ReadBegins(usize),
    ReadEnds(usize),
}

/// An event with its index in the history.
type Timed = (u32, Event);

/// The sums of the completed adds (`sure_`) and of all adds that have begun (`may_`). `up` sums the positive adds, and
/// `down` the negative ones.
#[derive(Default)]
struct Sums {
    sure_up: i128,
    sure_down: i128,
    may_up: i128,
    may_down: i128,
}

pub fn counter_bounds(operations: &Operations) -> Result<CheckResult, InputError> {
    let mut report = Report::new(&[TOO_LOW, TOO_HIGH]);
    let (mut reads, events) = reads_and_events(operations, &mut report)?;
    let mut sums = Sums::default();
    for (_, event) in events {
        match event {
            Event::AddBegins(by) if by < 0 => sums.may_down += by,
            Event::AddBegins(by) => sums.may_up += by,
            Event::AddEnds(by) if by < 0 => sums.sure_down += by,
            Event::AddEnds(by) => sums.sure_up += by,
            Event::ReadBegins(read) => {
                reads[read].lower = sums.sure_up;
                reads[read].upper = sums.sure_down;
            }
            Event::ReadEnds(read) => {
                reads[read].lower += sums.may_down;
                reads[read].upper += sums.may_up;
            }
        }
    }
    for read in &reads {
        check_read(read, &operations.all[read.index as usize], &mut report);
    }
    report.figure("reads", reads.len() as u64);
    let widest = reads.iter().map(|read| read.upper - read.lower).max();
    let widest = u64::try_from(widest.unwrap_or(0)).unwrap_or(u64::MAX);
    report.figure("widest_bounds", widest);
    Ok(report.result())
}

fn check_read(read: &Read, operation: &Operation, report: &mut Report) {
    let Read {
        index,
        value,
        lower,
        upper,
    } = *read;
    if value < lower {
        report.found(TOO_LOW, &[index], || {
            format!(
                "the read of line {} saw {value}; it was {lower} at least (and {upper} at most)",
                operation.line
            )
        });
    }
    if value > upper {
        report.found(TOO_HIGH, &[index], || {
            format!(
                "the read of line {} saw {value}; it was {upper} at most (and {lower} at least)",
                operation.line
            )
        });
    }
}

/// Returns the successful reads, and all events in time order.
fn reads_and_events(
    operations: &Operations,
    report: &mut Report,
) -> Result<(Vec<Read>, Vec<Timed>), InputError> {
    let (mut reads, mut events) = (Vec::new(), Vec::new());
    for (index, operation) in operations.all.iter().enumerate() {
        match operations.name(operation) {
            "add" => {
                let by = number(argument(operation)?, operation)?;
                if operation.outcome == Outcome::Failed {
                    continue;
                }
                events.push((operation.invoked, Event::AddBegins(by)));
                if operation.ended != NEVER {
                    events.push((operation.ended, Event::AddEnds(by)));
                }
            }
            "read" => {
                if operation.outcome != Outcome::Ok || operation.answered.is_nil() {
                    continue;
                }
                events.push((operation.invoked, Event::ReadBegins(reads.len())));
                events.push((operation.ended, Event::ReadEnds(reads.len())));
                reads.push(Read {
                    index: index as u32,
                    value: number(&operation.answered, operation)?,
                    lower: 0,
                    upper: 0,
                });
            }
            other => return Err(unknown_function(other, operation, "add, read")),
        }
        report.count(operation);
    }
    events.sort_unstable_by_key(|(at, _)| *at);
    Ok((reads, events))
}

/// Parses an integer as `i128`, whose sums cannot overflow in any history.
fn number(value: &Value, operation: &Operation) -> Result<i128, InputError> {
    let number = value.as_int().map(i128::from);
    number.ok_or_else(|| InputError::at(operation.line, format!("'{value}' is no whole number")))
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
