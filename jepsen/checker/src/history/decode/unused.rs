//! Decides whether a field that the decoder does not know is reported or refused.
//!
//! Jepsen tests attach arbitrary fields to operations, so most are only reported. A field is refused if its name
//! suggests a key, value or outcome, or if the operation lacks something that the field could hold.

use crate::history::event::{Event, InputError, Type};
use crate::history::record::Record;
use crate::history::{Source, Value};
use rustc_hash::FxHashMap;

const SIGNIFICANT: &[&str] = &[
    "k",
    "keys",
    "register",
    "object",
    "v",
    "val",
    "value",
    "values",
    "arg",
    "args",
    "output",
    "result",
    "ret",
    "ok",
    "success",
    "succeeded",
    "failed",
    "outcome",
    "unknown",
];

/// The names that are significant if the result is nil, as it is when a recorder copies the invocation and adds a field.
const RESULTS: &[&str] = &[
    "return", "returned", "response", "reply", "res", "out", "got", "read", "observed", "actual",
    "data",
];

/// The parts of names that suggest an outcome. They are significant in a record without a type.
const OUTCOME_PARTS: &[&str] = &[
    "err", "exc", "fail", "status", "state", "code", "timeout", "timed",
];

#[derive(Default)]
pub(super) struct UnusedFields {
    /// The open invocations without a value, by process. One with an unknown field has the refusal that applies unless
    /// its completion has a value.
    without_value: FxHashMap<i64, Result<(), InputError>>,
}

impl UnusedFields {
    /// Checks the fields that remain in an event's record.
    pub fn check_event(
        &mut self,
        event: &Event,
        has_value: bool,
        rest: &Record,
        source: &mut Source,
    ) -> Result<(), InputError> {
        if has_value && rest.fields.is_empty() && self.without_value.is_empty() {
            return Ok(());
        }
        let without_value = self.without_value.remove(&event.process);
        report_all(rest, source);
        match event.kind {
            Type::Info
                if without_value.is_some() && is_write(&event.f) && !event.value.is_nil() =>
            {
                return rest.refuse(
                    "the value of an info event is not used; put the argument in the invocation",
                );
            }
            Type::Fail | Type::Info => return Ok(()),
            _ if has_value => {}
            Type::Invoke => {
                refuse_any(rest, |_, _| is_write(&event.f))?;
                let refusal = refuse_any(rest, |_, _| has_argument(&event.f));
                self.without_value.insert(event.process, refusal);
            }
            Type::Ok => {
                let lacks_argument = without_value.transpose()?.is_some() && has_argument(&event.f);
                refuse_any(rest, |_, _| lacks_argument || has_result(&event.f))?;
            }
        }
        let is_ok = event.kind == Type::Ok;
        refuse_any(rest, |name, value| {
            is_among(name, SIGNIFICANT)
                || (is_ok && may_be_result(&event.f, &event.value, name, value))
        })
    }
}

/// Checks the fields that remain in an interval's record.
pub(super) fn check_interval(
    rest: &Record,
    f: &str,
    output: &Value,
    is_incomplete: bool,
    has_type: bool,
    source: &mut Source,
) -> Result<(), InputError> {
    report_all(rest, source);
    refuse_any(rest, |name, value| {
        is_incomplete
            || is_among(name, SIGNIFICANT)
            || may_be_result(f, output, name, value)
            || (!has_type && may_be_outcome(name, value))
    })
}

/// Returns whether an unknown field may hold the real result of an operation that seems to return `result`.
fn may_be_result(f: &str, result: &Value, name: &str, value: &Value) -> bool {
    let is_conditional = matches!(f, "cas" | "acquire" | "release");
    (is_conditional && *value == Value::Bool(false))
        || (result.is_nil() && has_result(f) && is_among(name, RESULTS))
}

fn may_be_outcome(name: &str, value: &Value) -> bool {
    let name = name.to_ascii_lowercase();
    matches!(value, Value::Bool(_)) || OUTCOME_PARTS.iter().any(|part| name.contains(part))
}

/// Returns whether the function's invocation may need a value.
pub(super) fn has_argument(f: &str) -> bool {
    !matches!(f, "acquire" | "release" | "delete")
}

/// Returns whether the function's completion may need a value.
pub(super) fn has_result(f: &str) -> bool {
    has_argument(f) && !is_write(f)
}

fn is_write(f: &str) -> bool {
    matches!(
        f,
        "write" | "put" | "append" | "add" | "enqueue" | "transfer"
    )
}

pub(super) fn report(name: &str, line: u64, source: &mut Source) {
    source.notice(&format!("ignored field {name:?}"), line);
}

fn report_all(rest: &Record, source: &mut Source) {
    for (name, _) in &rest.fields {
        report(name, rest.line, source);
    }
}

fn refuse_any(rest: &Record, matters: impl Fn(&str, &Value) -> bool) -> Result<(), InputError> {
    match rest.fields.iter().find(|(name, value)| !value.is_nil() && matters(name, value)) {
        None => Ok(()),
        Some((name, _)) => rest.refuse(format!(
            "the field {name:?} is not understood, and may hold the operation's key, value or outcome; rename it, or \
             drop it with --ignore-field"
        )),
    }
}

fn is_among(name: &str, names: &[&str]) -> bool {
    names.iter().any(|other| name.eq_ignore_ascii_case(other))
}
