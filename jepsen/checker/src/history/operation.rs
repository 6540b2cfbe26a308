//! Pairs events into operations: an invocation and its outcome.
//!
//! The order of the lines is the order in time. An operation that never completed, or completed with `info`, has an
//! unknown outcome: it may take effect once at any time after its invocation, or never. A failed operation did not take
//! effect.

use super::event::{Event, InputError, Type};
use super::value::Value;
use rustc_hash::FxHashMap;
use std::sync::Arc;

/// The end index of an operation that is not known to have taken effect.
pub const NEVER: u32 = u32::MAX;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    Ok,
    Failed,
    Unknown,
}

#[derive(Clone, Debug)]
pub struct Operation {
    pub process: i64,
    /// Index into [`Operations::names`].
    pub f: u16,
    pub outcome: Outcome,
    /// The event index of the invocation.
    pub invoked: u32,
    /// The event index of the completion, or [`NEVER`] unless the operation definitely took effect.
    pub ended: u32,
    pub key: Option<Value>,
    /// The value of the invocation.
    pub asked: Value,
    /// The value of the completion. Nil unless the outcome is `Ok`, because the value of an `info` line constrains
    /// nothing.
    pub answered: Value,
    pub line: u64,
    /// The line of the completion, or 0 if there is none.
    pub end_line: u64,
    pub time_ns: Option<i64>,
    pub end_time_ns: Option<i64>,
}

/// All operations of a history, in order of invocation.
#[derive(Clone, Default, Debug)]
pub struct Operations {
    pub all: Vec<Operation>,
    /// The function names.
    pub names: Vec<Arc<str>>,
    /// The number of events.
    pub events: u32,
}

impl Operations {
    pub fn collect(
        events: impl Iterator<Item = Result<Event, InputError>>,
    ) -> Result<Operations, InputError> {
        let mut operations = Operations::default();
        let mut open: FxHashMap<i64, usize> = FxHashMap::default();
        for event in events {
            operations.add(event?, &mut open)?;
        }
        Ok(operations)
    }

    pub fn name(&self, operation: &Operation) -> &str {
        &self.names[operation.f as usize]
    }

    /// Adds an event. Returns the event index of its operation's invocation, or `None` if it belongs to no operation.
    pub(super) fn add(
        &mut self,
        event: Event,
        open: &mut FxHashMap<i64, usize>,
    ) -> Result<Option<u32>, InputError> {
        let at = self.events;
        self.count_events(1, event.line)?;
        let f = self.number_of(&event.f, event.line)?;
        let process = event.process;
        if event.kind == Type::Invoke {
            if let Some(earlier) = open.insert(process, self.all.len()) {
                let what = format!(
                    "process {process} invokes an operation while that of line {} is open",
                    self.all[earlier].line
                );
                return Err(InputError::at(event.line, what));
            }
            self.all.push(Operation {
                process,
                f,
                outcome: Outcome::Unknown,
                invoked: at,
                ended: NEVER,
                key: event.key,
                asked: event.value,
                answered: Value::Nil,
                line: event.line,
                end_line: 0,
                time_ns: event.time_ns,
                end_time_ns: None,
            });
            return Ok(Some(at));
        }
        let Some(index) = open.remove(&process) else {
            // Jepsen writes `info` lines for what its harness does in a client's name.
            if event.kind == Type::Info {
                return Ok(None);
            }
            let what = format!("process {process} ends an operation that it did not invoke");
            return Err(InputError::at(event.line, what));
        };
        let operation = &mut self.all[index];
        if operation.f != f {
            let what = format!(
                "process {process} completes {:?}, but line {} invoked {:?}",
                event.f, operation.line, self.names[operation.f as usize]
            );
            return Err(InputError::at(event.line, what));
        }
        if operation.key.is_some() && event.key.is_some() && operation.key != event.key {
            let what = format!(
                "the key differs from that of the invocation in line {}",
                operation.line
            );
            return Err(InputError::at(event.line, what));
        }
        operation.key = operation.key.take().or(event.key);
        operation.end_line = event.line;
        operation.end_time_ns = event.time_ns;
        match event.kind {
            Type::Ok => {
                operation.outcome = Outcome::Ok;
                operation.ended = at;
                operation.answered = event.value;
            }
            Type::Fail => operation.outcome = Outcome::Failed,
            Type::Info | Type::Invoke => {}
        }
        Ok(Some(operation.invoked))
    }

    pub(super) fn count_events(&mut self, count: u32, line: u64) -> Result<(), InputError> {
        self.events = self.events.saturating_add(count);
        match self.events {
            NEVER => Err(InputError::at(line, "more than 4,294,967,294 events")),
            _ => Ok(()),
        }
    }

    pub(super) fn number_of(&mut self, f: &Arc<str>, line: u64) -> Result<u16, InputError> {
        if let Some(index) = self
            .names
            .iter()
            .position(|name| Arc::ptr_eq(name, f) || name == f)
        {
            return Ok(index as u16);
        }
        if self.names.len() >= 1_000 {
            return Err(InputError::at(line, "more than 1,000 different functions"));
        }
        self.names.push(f.clone());
        Ok((self.names.len() - 1) as u16)
    }
}

#[cfg(test)]
mod tests {
    use super::super::read::{Format, read_from};
    use super::*;
    use std::io::Cursor;

    fn operations(text: &'static str) -> Result<Operations, InputError> {
        Operations::collect(read_from(Cursor::new(text), Some(Format::Edn)).unwrap().1)
    }

    #[test]
    fn a_completion_matches_the_open_invocation_of_its_process() {
        let read = operations(
            "{:process 0 :type :invoke :f :write :value 1}
             {:process 1 :type :invoke :f :read :value nil}
             {:process 1 :type :ok :f :read :value 1}
             {:process 0 :type :info :f :write :value :timed-out}
             {:process 2 :type :info :f :log :value 1}
             {:process 1 :type :invoke :f :write :value 2}
             {:process 1 :type :fail :f :write :value 2}
             {:process 3 :type :invoke :f :read}",
        )
        .unwrap();
        let outcomes: Vec<Outcome> = read.all.iter().map(|o| o.outcome).collect();
        let unknown = Outcome::Unknown;
        assert_eq!(outcomes, [unknown, Outcome::Ok, Outcome::Failed, unknown]);
        assert_eq!((read.all[1].invoked, read.all[1].ended), (1, 2));
        assert_eq!((read.all[0].ended, read.all[0].end_line), (NEVER, 4));
    }

    #[test]
    fn an_impossible_event_order_is_rejected_with_its_line() {
        for (text, line) in [
            ("{:process 0 :type :ok :f :read}", 1),
            (
                "{:process 0 :type :invoke :f :read}\n{:process 0 :type :invoke :f :read}",
                2,
            ),
            (
                "{:process 0 :type :invoke :f :read}\n{:process 0 :type :ok :f :write}",
                2,
            ),
        ] {
            assert_eq!(operations(text).unwrap_err().line, line);
        }
    }
}
