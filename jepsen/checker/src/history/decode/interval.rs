//! Decodes a record that describes a complete operation with its call and return times, as porcupine's users log them.

use super::{Decoded, Decoder, FUNCTION, OUTPUT, has_error, take_remark, unused};
use crate::history::event::{Event, InputError, Type};
use crate::history::number::Stamp;
use crate::history::record::Record;
use crate::history::{Remark, Value};
use rustc_hash::FxHashMap;

pub(super) const CALL: &[&str] = &["call", "call_time", "start", "start_time"];
const RETURN: &[&str] = &["return", "return_time", "end", "end_time"];

/// The functions that are pointless without a result.
const OBSERVERS: [&str; 5] = ["read", "get", "dequeue", "txn", "generate"];

/// The invocations of records with neither a return time nor a type, by process and call time.
pub(super) type Unreturned = FxHashMap<(i64, Stamp), Event>;

impl Decoder {
    /// Returns the operation's invocation, and keeps its completion for the next call.
    pub(super) fn interval(
        &mut self,
        process: Value,
        stated: Option<Type>,
        mut record: Record,
    ) -> Result<Decoded, InputError> {
        let has_structs = !record.has(FUNCTION);
        if has_structs {
            flatten(&mut record)?;
        }
        let has_return_field = record.has(RETURN);
        let (call, returned) = self.take_times(&mut record)?;
        let (input, output) = (record.take(&["input"]), record.take(OUTPUT));
        let kind = outcome(&record, stated, returned.is_some(), output.as_ref())?;
        let has_input_field = input.is_some();
        let (mut input, mut output) = match (input, output) {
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
        if has_structs {
            input.take_if(|input| is_observer && is_unset(input));
            output.take_if(|output| input.is_some() && !unused::has_result(&f) && is_unset(output));
        }
        let lacks_output = kind == Type::Ok && output.is_none() && unused::has_result(&f);
        let lacks_input = input.is_none() && !is_observer && unused::has_argument(&f);
        let is_incomplete = !has_return_field || lacks_output || lacks_input;
        let result = output.as_ref().unwrap_or(&Value::Nil);
        unused::check_interval(
            &record,
            &f,
            result,
            is_incomplete,
            stated.is_some(),
            &mut self.source,
        )?;
        if lacks_output && is_observer {
            return record.refuse(format!(
                "the {f} returned, but has no output; write null for an absent value"
            ));
        }

        let value_is_result = is_observer
            && &*f != "txn"
            && !has_input_field
            && input.as_ref().is_some_and(is_filled_in);
        if value_is_result && kind == Type::Ok && input != output {
            return record.refuse(format!(
                "the value of the {f} differs from its output; drop one of the fields with --ignore-field"
            ));
        }
        if value_is_result && stated.is_none() && returned.is_none() {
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
        if stated.is_none() && returned.is_none() {
            self.unreturned
                .insert((process, call), invocation.event.clone());
        } else {
            self.require_single_record(&invocation.event, call)?;
        }
        Ok(invocation)
    }

    /// Refuses an operation that was logged both at its call and at its return. The first record would count as another
    /// operation that can take effect at any later time, and would explain every stale read.
    fn require_single_record(&self, event: &Event, call: Stamp) -> Result<(), InputError> {
        match self.unreturned.get(&(event.process, call)) {
            Some(first)
                if (&first.f, &first.key, &first.value) == (&event.f, &event.key, &event.value) =>
            {
                let what = format!(
                    "line {} has the same operation without a return time; remove that line, or give it the type \
                     \"info\" if it is a separate attempt",
                    first.line
                );
                Err(InputError::at(event.line, what))
            }
            _ => Ok(()),
        }
    }

    fn take_times(&mut self, record: &mut Record) -> Result<(Stamp, Option<Stamp>), InputError> {
        let mut take = |names: &[&str]| match record.take_non_nil(names) {
            // Porcupine requires a return time, so the largest one stands for an operation that never returned.
            None | Some(Value::Int(i64::MAX)) => Ok(None),
            Some(value) => match self.time(&value, record.line)? {
                None => record.refuse(format!(
                    "the {} time {value} is neither a number below 1e20 nor an RFC 3339 date",
                    names[0]
                )),
                time => Ok(time),
            },
        };
        match (take(CALL)?, take(RETURN)?) {
            (None, _) => record.refuse("the record has no call time"),
            (Some(call), Some(returned)) if returned < call => record
                .refuse("the operation returns before its call; write null if it never returned"),
            (Some(call), returned) => Ok((call, returned)),
        }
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

/// Returns whether the value is nil, or the empty string that Go writes for a field that was never set.
fn is_unset(value: &Value) -> bool {
    value.is_nil() || value.name() == Some("")
}

/// Returns whether the value is more than a placeholder such as nil or `[key nil]`.
fn is_filled_in(value: &Value) -> bool {
    !value.pair().map_or(value, |(_, inner)| inner).is_nil()
}

fn outcome(
    record: &Record,
    stated: Option<Type>,
    returned: bool,
    output: Option<&Value>,
) -> Result<Type, InputError> {
    let has_output = output.is_some_and(|output| !is_unset(output));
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
