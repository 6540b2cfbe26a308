//! Gives the fields of records their meaning, in the same way for every syntax.
//!
//! A file has either one record per event, or one per operation with its call and return times (an interval). Its first
//! client record decides which.

mod interval;
mod unnamed;
mod unused;

use super::clock::Clock;
use super::event::{Event, InputError, Type};
use super::load::ReadOptions;
use super::number::{Stamp, TimeUnit};
use super::record::{Record, Records};
use super::source::{NemesisEvent, Remark, Source, is_nemesis};
use super::value::Value;
use std::sync::Arc;

/// The accepted names of fields, in order of precedence.
const PROCESS: &[&str] = &["process", "client", "client_id", "client-id", "clientid"];
const FUNCTION: &[&str] = &["f", "op"];
const TIME: &[&str] = &["time", "time_ns", "timestamp", "ts"];
const OUTPUT: &[&str] = &["output", "result"];

/// The maximum number of interned function names. A history has only a few.
const NAMES_MAX: usize = 64;

/// An event with the fields that [`Event`] does not have.
pub(super) struct Decoded {
    pub event: Event,
    pub time: Option<Stamp>,
    pub index: Option<Stamp>,
    pub remark: Remark,
}

pub(super) struct Decoder {
    records: Box<dyn Records>,
    options: ReadOptions,
    pub source: Source,
    /// Whether the records are intervals, or `None` before the first client record.
    pub intervals: Option<bool>,
    /// The completion of the interval whose invocation was returned last.
    completion: Option<Decoded>,
    pub clock: Option<Clock>,
    unreturned: interval::Unreturned,
    has_invocation: bool,
    unnamed: unnamed::OpenOperations,
    unused: unused::UnusedFields,
    names: Vec<Arc<str>>,
}

impl Decoder {
    pub fn new(records: Box<dyn Records>, options: ReadOptions) -> Decoder {
        Decoder {
            records,
            options,
            source: Source::default(),
            intervals: None,
            completion: None,
            clock: None,
            unreturned: Default::default(),
            has_invocation: false,
            unnamed: Default::default(),
            unused: Default::default(),
            names: Vec::new(),
        }
    }

    /// Returns the next client event in the order of the file. An interval yields two consecutive events.
    pub fn next_event(&mut self) -> Result<Option<Decoded>, InputError> {
        if let Some(completion) = self.completion.take() {
            return Ok(Some(completion));
        }
        while let Some(mut record) = self.records.next_record(&mut self.source)? {
            for name in &self.options.ignored_fields {
                if record.take(&[name]).is_some() {
                    unused::report(name, record.line, &mut self.source);
                }
            }
            let process = record.take(PROCESS).unwrap_or_default();
            if is_nemesis(&process) {
                self.nemesis(record);
                continue;
            }
            let decoded = self.client_record(process, record)?;
            self.has_invocation |= decoded.event.kind == Type::Invoke;
            return Ok(Some(decoded));
        }
        self.require_understood().map(|()| None)
    }

    /// Refuses a file without operations, unless it is empty or has only nemesis events.
    fn require_understood(&self) -> Result<(), InputError> {
        let skipped: u64 = self.source.notices.iter().map(|notice| notice.count).sum();
        let only_nemesis = self.intervals.is_none() && skipped == self.source.nemesis.len() as u64;
        if self.has_invocation || only_nemesis {
            return Ok(());
        }
        let what = "no operation was found in this file; --help describes the formats, and --format selects one";
        Err(InputError::at(1, what))
    }

    fn nemesis(&mut self, mut record: Record) {
        let time = record.take(TIME).or_else(|| record.take(interval::CALL));
        let event = NemesisEvent {
            f: record.take(FUNCTION).unwrap_or_default().to_plain_string(),
            value: record.take(&["value"]).unwrap_or_default(),
            time_ns: time
                .as_ref()
                .and_then(Clock::read)
                .and_then(|(clock, time)| time.to_ns(self.unit(clock))),
            line: record.line,
        };
        self.source.nemesis.push(event);
        self.source
            .notice("nemesis events, not judged", record.line);
    }

    fn client_record(&mut self, process: Value, mut record: Record) -> Result<Decoded, InputError> {
        let kind = take_type(&mut record)?;
        let is_interval = || kind != Some(Type::Invoke) && record.has(interval::CALL);
        let intervals = *self.intervals.get_or_insert_with(is_interval);
        if process.is_nil() && (intervals || kind == Some(Type::Invoke)) {
            self.source.first_without_process.get_or_insert(record.line);
            self.source
                .notice("operations without a process", record.line);
        }
        match kind {
            _ if intervals => self.interval(process, kind, record),
            Some(kind) => self.event(process, kind, record),
            None => record.refuse(
                "the record has no type; either all records have one, or all have a call time",
            ),
        }
    }

    fn event(
        &mut self,
        process: Value,
        kind: Type,
        mut record: Record,
    ) -> Result<Decoded, InputError> {
        let value = take_value(&mut record, kind)?;
        let has_value = value.is_some();
        let value = value.unwrap_or_default();
        let time = self.take_time(&mut record)?;
        let mut event = Event {
            process: 0,
            kind,
            f: self.take_function(&mut record, &value)?,
            key: record.take_non_nil(&["key"]),
            value,
            time_ns: self.time_ns(time),
            line: record.line,
        };
        event.process = match process {
            Value::Nil => self.unnamed.process_of(&event, &mut self.source)?,
            name => self.source.process_number(name),
        };
        let index = self.take_index(&mut record);
        if kind == Type::Ok && has_error(&record) {
            self.source
                .notice("ok events with an error, judged as ok", record.line);
        }
        let remark = take_remark(&mut record);
        self.unused
            .check_event(&event, has_value, &record, &mut self.source)?;
        Ok(Decoded {
            event,
            time,
            index,
            remark,
        })
    }

    fn take_index(&mut self, record: &mut Record) -> Option<Stamp> {
        let index = Stamp::of(&record.take_non_nil(&["index"])?);
        if index.is_none() {
            let what = "ignored indexes that are not numbers below 1e20";
            self.source.notice(what, record.line);
        }
        index
    }

    fn take_time(&mut self, record: &mut Record) -> Result<Option<Stamp>, InputError> {
        let Some(value) = record.take_non_nil(TIME) else {
            return Ok(None);
        };
        let time = self.time(&value, record.line)?;
        if time.is_none() {
            let what = "ignored times that are neither numbers below 1e20 nor RFC 3339 dates";
            self.source.notice(what, record.line);
        }
        Ok(time)
    }

    /// Returns `None` if the value is not a time.
    fn time(&mut self, value: &Value, line: u64) -> Result<Option<Stamp>, InputError> {
        let Some((clock, time)) = Clock::read(value) else {
            return Ok(None);
        };
        clock.require_same(&mut self.clock, line)?;
        Ok(Some(time))
    }

    fn time_ns(&self, time: Option<Stamp>) -> Option<i64> {
        time?.to_ns(self.unit(self.clock?))
    }

    fn unit(&self, clock: Clock) -> TimeUnit {
        match clock {
            Clock::Number => self.options.time_unit.unwrap_or(TimeUnit::Ns),
            Clock::Date | Clock::LocalDate => TimeUnit::S,
        }
    }

    /// Takes the function's name. Elle's histories omit it for transactions.
    fn take_function(
        &mut self,
        record: &mut Record,
        value: &Value,
    ) -> Result<Arc<str>, InputError> {
        let f = record.take_non_nil(FUNCTION);
        let name = match f.as_ref().map(Value::name) {
            Some(Some(name)) => name,
            None if is_transaction(value) => "txn",
            _ => {
                return record.refuse(
                    "the record needs a field f with the name of a function, such as \"read\"",
                );
            }
        };
        if let Some(interned) = self.names.iter().find(|interned| &***interned == name) {
            return Ok(interned.clone());
        }
        let interned: Arc<str> = name.into();
        if self.names.len() < NAMES_MAX {
            self.names.push(interned.clone());
        }
        Ok(interned)
    }
}

fn take_type(record: &mut Record) -> Result<Option<Type>, InputError> {
    let Some(value) = record.take_non_nil(&["type"]) else {
        return Ok(None);
    };
    match value.name().and_then(Type::parse) {
        None => record.refuse(format!("the type {value} is not invoke, ok, fail or info")),
        kind => Ok(kind),
    }
}

/// Takes an event's value, which may also be called `input` in an invocation and `output` in a completion.
fn take_value(record: &mut Record, kind: Type) -> Result<Option<Value>, InputError> {
    let aliases = match kind {
        Type::Invoke => &["input"],
        Type::Ok => OUTPUT,
        Type::Fail | Type::Info => &[],
    };
    let mut value = record.take(&["value"]);
    for alias in aliases {
        match (&value, record.take(&[alias])) {
            (None | Some(Value::Nil), Some(other)) => value = Some(other),
            (Some(value), Some(other)) if *value != other => {
                return record.refuse(format!(
                    "the value {value} differs from the {alias} {other}; drop one of the fields with --ignore-field"
                ));
            }
            _ => {}
        }
    }
    Ok(value)
}

fn has_error(record: &Record) -> bool {
    record.fields.iter().any(|(name, value)| {
        let is_empty = matches!(value, Value::Nil | Value::Bool(false)) || value.name() == Some("");
        !is_empty
            && ["error", "err", "exception"]
                .iter()
                .any(|error| name.eq_ignore_ascii_case(error))
    })
}

fn take_remark(record: &mut Record) -> Remark {
    let mut text = |names| Some(record.take_non_nil(names)?.to_plain_string());
    Remark {
        node: text(&["node"]),
        error: text(&["error", "err", "note"]),
    }
}

fn is_transaction(value: &Value) -> bool {
    let is_step = |step: &Value| matches!(step.elements(), Some([f, _, _]) if f.name().is_some());
    value
        .elements()
        .is_some_and(|steps| steps.iter().all(is_step))
}
