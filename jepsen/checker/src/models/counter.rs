//! A counter that starts at 0, with `add` of a number (which may be negative) and `read`.

use super::{Interner, Selected, argument, calls_of, took_effect, unknown_function};
use crate::history::{InputError, Operation, Operations, Value};
use crate::model::{Call, Class, Model, State};

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Kind {
    Add(i128),
    Read(i128),
}

pub struct Counter {
    classes: Vec<Kind>,
    numbers: Interner<i128>,
    values: Vec<i128>,
    /// True if nothing is ever subtracted, so that a counter above a read's value cannot return to it.
    grows: bool,
    new_bytes: usize,
}

pub fn counter(
    operations: &Operations,
    part: &[Selected],
) -> Result<(Counter, Vec<Call>), InputError> {
    let calls = calls_of(operations, part, |name, operation| match name {
        "read" if !took_effect(operation) => Ok(None),
        "read" => Ok(Some(Kind::Read(number(&operation.answered, operation)?))),
        "add" => Ok(Some(Kind::Add(number(argument(operation)?, operation)?))),
        "inc" | "increment" => Ok(Some(Kind::Add(match &operation.asked {
            Value::Nil => 1,
            by => number(by, operation)?,
        }))),
        "dec" | "decrement" => Ok(Some(Kind::Add(match &operation.asked {
            Value::Nil => -1,
            by => -number(by, operation)?,
        }))),
        _ => Err(unknown_function(name, operation, "add, inc, dec, read")),
    })?;
    let grows = !calls
        .classes
        .iter()
        .any(|kind| matches!(kind, Kind::Add(n) if *n < 0));
    let mut counter = Counter {
        classes: calls.classes,
        numbers: Interner::default(),
        values: Vec::new(),
        grows,
        new_bytes: 0,
    };
    counter.state(0);
    Ok((counter, calls.calls))
}

/// Parses an integer as `i128`, whose sums cannot overflow in any history.
fn number(value: &Value, operation: &Operation) -> Result<i128, InputError> {
    let number = value.as_int().map(i128::from);
    number.ok_or_else(|| InputError::at(operation.line, format!("'{value}' is no whole number")))
}

impl Counter {
    fn state(&mut self, value: i128) -> State {
        let number = self.numbers.of(value);
        if number as usize == self.values.len() {
            self.values.push(value);
            self.new_bytes += 5 * size_of::<i128>();
        }
        number
    }
}

impl Model for Counter {
    fn start(&self) -> State {
        0
    }

    fn step(&mut self, state: State, class: Class) -> Option<State> {
        let value = self.values[state as usize];
        match self.classes[class as usize] {
            Kind::Add(by) => Some(self.state(value + by)),
            Kind::Read(seen) => (seen == value).then_some(state),
        }
    }

    fn reads(&self, class: Class) -> bool {
        matches!(self.classes[class as usize], Kind::Read(_))
    }

    fn left_for_certain(&mut self, class: Class) -> Option<State> {
        match self.classes[class as usize] {
            Kind::Read(seen) => Some(self.state(seen)),
            Kind::Add(_) => None,
        }
    }

    fn looks_ahead(&self) -> bool {
        self.grows
    }

    fn leads_to(&mut self, state: State, read: Class) -> bool {
        match self.classes[read as usize] {
            Kind::Read(seen) => self.values[state as usize] <= seen,
            Kind::Add(_) => true,
        }
    }

    fn grown(&mut self) -> usize {
        std::mem::take(&mut self.new_bytes)
    }
}
