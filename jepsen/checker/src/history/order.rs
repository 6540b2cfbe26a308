//! Orders operations by their times or indexes, and finds where those disagree with the order of the lines.
//!
//! Small disagreements are normal, because a recorder reads the clock before it appends the event. They matter only if
//! they change the verdict, which the caller finds out by checking both orders.

use super::event::InputError;
use super::number::Stamp;
use super::operation::{NEVER, Operation, Operations};
use super::ties;
use rustc_hash::FxHashMap;

/// The source of the real-time order of events.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Order {
    Lines,
    Time,
    Index,
}

impl Order {
    pub fn name(self) -> &'static str {
        match self {
            Order::Lines => "lines",
            Order::Time => "time",
            Order::Index => "index",
        }
    }
}

/// The times or indexes of a history's events, by event index.
pub(super) type Stamps = Vec<Option<Stamp>>;

/// An order of the events that differs from the order of the lines.
#[derive(Debug)]
pub struct Disagreement {
    pub order: Order,
    /// The first line of a completion that precedes some invocation only in this order. It can turn a pass into a
    /// violation.
    pub stricter_at: Option<u64>,
    /// The first line of an invocation that follows some completion only in the file. It can turn a violation into a
    /// pass.
    pub looser_at: Option<u64>,
    /// The number of events of both kinds.
    pub(super) count: u64,
    stamps: Stamps,
}

impl Disagreement {
    /// Compares the stamps with the lines. Returns `None` if both give the same precedence between operations.
    pub(super) fn find(
        operations: &Operations,
        order: Order,
        stamps: &Stamps,
    ) -> Option<Disagreement> {
        let mut found = Disagreement {
            order,
            stricter_at: None,
            looser_at: None,
            count: 0,
            stamps: stamps.clone(),
        };
        let (mut last_invocation, mut last_completion) = (None, None);
        let mut points = points(operations);
        points.sort_unstable_by_key(|point| point.event);
        for point in points {
            let operation = &operations.all[point.operation];
            // An event without a stamp stays after the events of earlier lines.
            let stamp = stamps[point.event].or(last_invocation.max(last_completion));
            let stamp = stamp.max(found.stamps[operation.invoked as usize]);
            found.stamps[point.event] = stamp;
            if point.is_completion {
                if stamp < last_invocation {
                    found.stricter_at.get_or_insert(operation.end_line);
                    found.count += 1;
                }
                last_completion = last_completion.max(stamp);
            } else {
                if stamp < last_completion {
                    found.looser_at.get_or_insert(operation.line);
                    found.count += 1;
                }
                last_invocation = last_invocation.max(stamp);
            }
        }
        (found.count > 0).then_some(found)
    }

    /// Returns a copy of the history's operations in this order. The lines order equal stamps if `strict` is set.
    /// Otherwise, those of different processes overlap.
    pub fn apply(&self, operations: &Operations, strict: bool) -> Operations {
        let mut points = points(operations);
        if strict {
            points.sort_unstable_by_key(|point| (self.stamps[point.event], point.event));
        } else {
            ties::sort(&mut points, operations, &self.stamps, &|event| event, 0);
        }
        let mut copy = operations.clone();
        renumber(&mut copy, &points);
        copy
    }
}

/// Renumbers the events in the order of `points`.
pub(super) fn renumber(operations: &mut Operations, points: &[Point]) {
    for (event, point) in (0..).zip(points) {
        let operation = &mut operations.all[point.operation];
        match point.is_completion {
            true => operation.ended = event,
            false => operation.invoked = event,
        }
    }
    operations.events = points.len() as u32;
    operations
        .all
        .sort_unstable_by_key(|operation| operation.invoked);
}

/// Refuses an event that lacks the stamp by which it has to be sorted.
pub(super) fn require_stamps(
    operations: &Operations,
    order: Order,
    stamps: &Stamps,
) -> Result<(), InputError> {
    let Some(point) = points(operations)
        .into_iter()
        .find(|point| stamps[point.event].is_none())
    else {
        return Ok(());
    };
    let operation = &operations.all[point.operation];
    let line = if point.is_completion {
        operation.end_line
    } else {
        operation.line
    };
    Err(InputError::at(
        line,
        format!("the event has no valid {} to order it by", order.name()),
    ))
}

/// Refuses an operation whose completion has a smaller stamp than its invocation.
pub(super) fn require_forward(
    operations: &Operations,
    order: Order,
    stamps: &Stamps,
) -> Result<(), InputError> {
    let is_reversed =
        |operation: &&Operation| span(operation, stamps).is_some_and(|(start, end)| end < start);
    let Some(operation) = operations.all.iter().find(is_reversed) else {
        return Ok(());
    };
    let what = format!(
        "the completion has a smaller {} than its invocation in line {}; pass --order lines if the lines are in the right order",
        order.name(),
        operation.line
    );
    Err(InputError::at(operation.end_line, what))
}

/// Refuses a process whose stamps go back between two operations, as they do if a run was appended to an older one.
pub(super) fn require_one_run(
    operations: &Operations,
    order: Order,
    stamps: &Stamps,
) -> Result<(), InputError> {
    let mut latest = FxHashMap::default();
    for operation in &operations.all {
        let Some(start) = stamps[operation.invoked as usize] else {
            continue;
        };
        let end = span(operation, stamps).map_or(start, |(_, end)| end);
        if let Some((earlier, line)) = latest.insert(operation.process, (end, operation.line))
            && start < earlier
        {
            let (field, process) = (order.name(), operation.process);
            let what = format!(
                "the {field} of process {process} goes back after the operation of line {line}; split the file if it \
                 has several runs, or choose --order lines or --order {field}"
            );
            return Err(InputError::at(operation.line, what));
        }
    }
    Ok(())
}

/// Returns the stamps of a successful operation's invocation and completion.
pub(super) fn span(operation: &Operation, stamps: &Stamps) -> Option<(Stamp, Stamp)> {
    stamps[operation.invoked as usize].zip(*stamps.get(operation.ended as usize)?)
}

/// An event that constrains the order: an invocation or a successful completion.
pub(super) struct Point {
    pub event: usize,
    pub operation: usize,
    pub is_completion: bool,
}

pub(super) fn points(operations: &Operations) -> Vec<Point> {
    let mut points = Vec::with_capacity(operations.events as usize);
    for (index, operation) in operations.all.iter().enumerate() {
        for (event, is_completion) in [(operation.invoked, false), (operation.ended, true)] {
            if event != NEVER {
                points.push(Point {
                    event: event as usize,
                    operation: index,
                    is_completion,
                });
            }
        }
    }
    points
}
