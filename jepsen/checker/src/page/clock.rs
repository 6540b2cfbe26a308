//! Places operations on an axis: nanoseconds since the start of the run, or event numbers if the history has no times.

use crate::history::{NEVER, Operation, Operations};

/// A history whose first time is larger counts from another origin than its own start, such as the Unix epoch.
const FIRST_NS_MAX: i64 = 60_000_000_000;

#[derive(Clone, Copy)]
pub(super) struct Clock {
    /// The start of the run on the history's clock. `None` unless every event has a time, and time passes.
    origin_ns: Option<i64>,
}

impl Clock {
    pub fn of(operations: &Operations, live: bool) -> Clock {
        let times = || {
            let all = operations.all.iter();
            all.flat_map(|operation| [operation.time_ns, operation.end_time_ns])
                .flatten()
        };
        let complete = operations.all.iter().all(|operation| {
            operation.time_ns.is_some()
                && (operation.ended == NEVER || operation.end_time_ns >= operation.time_ns)
        });
        let origin_ns = match times().min() {
            _ if live => Some(0),
            first if !complete || first == times().max() => None,
            Some(0..=FIRST_NS_MAX) => Some(0),
            first => first,
        };
        Clock { origin_ns }
    }

    pub fn has_times(self) -> bool {
        self.origin_ns.is_some()
    }

    pub fn position(self, time_ns: i64) -> f64 {
        (i128::from(time_ns) - i128::from(self.origin_ns.unwrap_or(0))) as f64
    }

    pub fn start(self, operation: &Operation) -> f64 {
        match operation.time_ns {
            Some(time_ns) if self.has_times() => self.position(time_ns),
            _ => f64::from(operation.invoked),
        }
    }

    /// Returns the position of the operation's completion, if that is known.
    pub fn end(self, operation: &Operation) -> Option<f64> {
        match self.has_times() {
            true => operation.end_time_ns.map(|time_ns| self.position(time_ns)),
            false => (operation.ended != NEVER).then_some(f64::from(operation.ended)),
        }
    }

    pub fn end_or_start(self, operation: &Operation) -> f64 {
        self.end(operation).unwrap_or(self.start(operation))
    }

    /// Names the completions of two operations, with enough digits to tell them apart. Lines stand in for times that
    /// are missing or that contradict the order of the events.
    pub fn moments(self, earlier: &Operation, later: &Operation) -> [String; 2] {
        let ends = [earlier, later].map(|operation| self.end_or_start(operation));
        if !self.has_times() || ends[0] > ends[1] {
            return [earlier, later]
                .map(|operation| format!("line {}", operation.end_line.max(operation.line)));
        }
        let distance = if ends[0] < ends[1] {
            ends[1] - ends[0]
        } else {
            ends[1]
        };
        ends.map(|end| seconds(end, digits(distance).max(1)))
    }

    pub fn moment(self, operation: &Operation) -> String {
        let [moment, _] = self.moments(operation, operation);
        moment
    }

    /// Describes when an operation ran.
    pub fn span(self, operation: &Operation) -> String {
        let start = self.start(operation);
        match self.end(operation) {
            _ if !self.has_times() => lines(operation),
            None => format!("from {}", seconds(start, 3)),
            Some(end) => {
                let digits = digits(end - start).max(3);
                format!("{:.digits$}–{}", start / 1e9, seconds(end, digits))
            }
        }
    }
}

pub(super) fn lines(operation: &Operation) -> String {
    match operation.end_line > operation.line {
        true => format!("lines {}–{}", operation.line, operation.end_line),
        false => format!("line {}", operation.line),
    }
}

/// Returns the number of decimals of a second that resolve `distance_ns`.
pub(super) fn digits(distance_ns: f64) -> usize {
    let resolves = |digits: &usize| distance_ns >= 10_f64.powi(9 - *digits as i32);
    (0..=9).find(resolves).unwrap_or(0)
}

pub(super) fn seconds(ns: f64, digits: usize) -> String {
    format!("{:.digits$} s", ns / 1e9)
}
