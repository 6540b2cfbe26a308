//! Validates the fields of operations for the checkers of lists, sets, counters and accounts, so that a field that
//! could change the verdict is never ignored.

use crate::history::{InputError, Operation, Operations, Outcome, Value};

/// Refuses a history of several objects. Merging them could hide a write that went to the wrong one.
pub(crate) fn require_one_key(operations: &Operations) -> Result<(), InputError> {
    let mut pairs = operations.all.windows(2);
    let Some([earlier, later]) = pairs.find(|pair| pair[0].key != pair[1].key) else {
        return Ok(());
    };
    let what = format!(
        "the field 'key' differs from that of line {}; this model needs a separate history for each key",
        earlier.line
    );
    Err(InputError::at(later.line, what))
}

/// Returns the argument of an update that has no result. Its completion may repeat the argument or confirm success.
pub(crate) fn update_argument(operation: &Operation) -> Result<&Value, InputError> {
    let confirms = |result: &Value| {
        matches!(result, Value::Nil | Value::Bool(true))
            || matches!(result.name(), Some("ok" | "OK"))
    };
    match (&operation.asked, &operation.answered) {
        (Value::Nil, Value::Nil) => Err(InputError::at(operation.line, "an argument is missing")),
        (Value::Nil, argument) => Ok(argument),
        (argument, result) if confirms(result) || repeats(argument, result) => Ok(argument),
        (argument, result) => {
            let what = format!(
                "this model cannot check the result {result}: repeat the argument {argument} or omit the value, and \
                 use the type 'fail' for an update that had no effect"
            );
            Err(InputError::at(operation.end_line, what))
        }
    }
}

/// Compares two values. A JSON client returns the keywords of a map as strings.
fn repeats(argument: &Value, result: &Value) -> bool {
    let (Value::Map(sent), Value::Map(returned)) = (argument, result) else {
        return argument == result;
    };
    let same_field = |a: &Value, b: &Value| a == b || (a.name().is_some() && a.name() == b.name());
    sent.len() == returned.len()
        && sent
            .iter()
            .zip(returned)
            .all(|(a, b)| same_field(&a.0, &b.0) && a.1 == b.1)
}

/// Returns the result of a read, or `None` unless it succeeded. Nil is a result: the object does not exist.
pub(crate) fn read_result(operation: &Operation) -> Result<Option<&Value>, InputError> {
    if let Some((key, Value::Nil)) = operation.asked.pair() {
        let what = format!(
            "the read names the key {key}; this model needs a separate history for each key, with plain values"
        );
        return Err(InputError::at(operation.line, what));
    }
    Ok((operation.outcome == Outcome::Ok).then_some(&operation.answered))
}
