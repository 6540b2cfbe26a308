//! Decodes a record that describes a complete operation with its call and return times, as porcupine's users log them.

use super::{Decoded, Decoder, FUNCTION, OUTPUT, has_error, take_remark, unused};
use crate::history::event::{Event, InputError, Type};
use crate::history::number::Stamp;
use crate::history::record::Record;
use crate::history::{Remark, Value};

pub(super) const CALL: &[&str] = &["call", "call_time", "start", "start_time"];
const RETURN: &[&str] = &["return", "return_time", "end", "end_time"];

/// The functions that are pointless without a result.
const OBSERVERS: [&str; 5] = ["read", "get", "dequeue", "txn", "generate"];

impl Decoder {
    /// Returns the operation's invocation, and keeps its completion for the next call.
    pub(super) fn interval(
        &mut self,
        process: Value,
        stated: Option<Type>,
        mut record: Record,
    ) -> Result<Decoded, InputError> {
        if !record.has(FUNCTION) {
            flatten(&mut record)?;
        }
        let has_return_field = record.has(RETURN);
        let (call, returned) = take_times(&mut record)?;
        let (input, output) = (record.take(&["input"]), record.take(OUTPUT));
        let kind = outcome(&record, stated, returned.is_some(), output.as_ref())?;
        let (input, output) = match (input, output) {
            (Some(input), Some(output)) => (Some(input), Some(output)),
            (input, output) => {
                let value = record.take(&["value"]);
                (input.or(value.clone()), output.or(value))
            }
        };
        let steps = input.as_ref().or(output.as_ref()).unwrap_or(&Value::Nil);
        let f = self.take_function(&mut record, steps)?;
        let key = record.take_non_nil(&["key"]);
        let remark = take_remark(&mut record);

        let is_observer = OBSERVERS.contains(&&*f);
        let lacks_output = kind == Type::Ok && output.is_none() && unused::has_result(&f);
        let lacks_input = input.is_none() && !is_observer && unused::has_argument(&f);
        let is_incomplete = !has_return_field || lacks_output || lacks_input;
        unused::check_interval(&record, is_incomplete, &mut self.source)?;
        if lacks_output && is_observer {
            return record.refuse(format!(
                "the {f} returned, but has no output; write null for an absent value"
            ));
        }

        let has_bare_result = is_observer
            && input == output
            && output
                .as_ref()
                .is_some_and(|value| !value.is_nil() && value.elements().is_none());
        if has_bare_result && stated.is_none() && returned.is_none() {
            return record.refuse(format!("the {f} has a value, but no return time"));
        }

        let process = self.source.process_number(process);
        let decoded = |kind, value: Option<Value>, time, remark| Decoded {
            event: Event {
                process,
                kind,
                f: f.clone(),
                key: key.clone(),
                value: value.unwrap_or_default(),
                time_ns: self.time_ns(time),
                line: record.line,
            },
            time,
            index: None,
            remark,
        };
        let invocation = decoded(Type::Invoke, input, Some(call), remark);
        self.completion = Some(decoded(kind, output, returned, Remark::default()));
        Ok(invocation)
    }
}

/// Moves the fields of the structs in a serialized `porcupine.Operation` into the record:
/// `"Input": {"Op": "get", "Key": "x"}, "Output": {"Value": 1}`.
fn flatten(record: &mut Record) -> Result<(), InputError> {
    for side in ["input", "output"] {
        match record.take(&[side]) {
            Some(Value::Map(pairs)) => {
                let mut inner = Record::new(record.line, pairs)?;
                if let Some(value) = inner.take(&["value"]) {
                    record.add(side.into(), value)?;
                }
                for (name, value) in inner.fields {
                    let known = ["f", "op", "key", "error", "err"];
                    if !known.iter().any(|known| name.eq_ignore_ascii_case(known)) {
                        return record.refuse(format!("the {side} has the field {name:?}; only op, key, value and error are understood"));
                    }
                    record.add(name, value)?;
                }
            }
            Some(value) => record.add(side.into(), value)?,
            None => {}
        }
    }
    Ok(())
}

fn take_times(record: &mut Record) -> Result<(Stamp, Option<Stamp>), InputError> {
    let mut take = |names: &[&str]| match record.take_non_nil(names) {
        None => Ok(None),
        Some(value) => match Stamp::of(&value) {
            None => record.refuse(format!(
                "the {} time {value} is not a number below 1e20",
                names[0]
            )),
            time => Ok(time),
        },
    };
    match (take(CALL)?, take(RETURN)?) {
        (None, _) => record.refuse("the record has no call time"),
        (Some(call), Some(returned)) if returned < call => {
            record.refuse("the operation returns before its call; write null if it never returned")
        }
        (Some(call), returned) => Ok((call, returned)),
    }
}

fn outcome(
    record: &Record,
    stated: Option<Type>,
    returned: bool,
    output: Option<&Value>,
) -> Result<Type, InputError> {
    let has_output = output.is_some_and(|output| !output.is_nil());
    match (stated, returned) {
        (Some(Type::Invoke), _) => record.refuse("an invoke event cannot follow records with call and return times"),
        (Some(Type::Ok), false) => record.refuse("the operation is ok, but has no return time"),
        (Some(kind), _) => Ok(kind),
        (None, false) if has_output => record.refuse("the operation has an output, but no return time"),
        (None, false) => Ok(Type::Info),
        (None, true) if has_error(record) => record.refuse(
            "the operation has an error; add the type \"fail\" if it had no effect, or \"info\" if that is unknown",
        ),
        (None, true) => Ok(Type::Ok),
    }
}
