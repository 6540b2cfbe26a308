//! Validates the fields of operations for the checkers that do not search for a linearization, so that a field that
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

/// Returns whether a completion's value says only that the operation succeeded.
pub(crate) fn confirms(result: &Value) -> bool {
    matches!(result, Value::Nil | Value::Bool(true)) || matches!(result.name(), Some("ok" | "OK"))
}

/// Returns the argument of an update that has no result. Its completion may repeat the argument or confirm success.
pub(crate) fn update_argument(operation: &Operation) -> Result<&Value, InputError> {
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
    // Jepsen's tests of independent keys wrap every value as `[key value]`. Any other argument is a placeholder.
    if let Some((key, Value::Nil)) = operation.asked.pair()
        && operation
            .answered
            .pair()
            .is_some_and(|(returned, _)| returned == key)
    {
        let what = format!(
            "the read names the key {key}; this model needs a separate history for each key, with plain values"
        );
        return Err(InputError::at(operation.line, what));
    }
    Ok((operation.outcome == Outcome::Ok).then_some(&operation.answered))
}

/// Refuses a key on a function that has none.
pub(crate) fn require_no_key(operation: &Operation) -> Result<(), InputError> {
    let Some(key) = &operation.key else {
        return Ok(());
    };
    Err(InputError::at(
        operation.line,
        format!("this function takes no key, but has the key {key}"),
    ))
}

/// Refuses an argument of a function that has none. Some recorders copy the result into the invocation.
pub(crate) fn require_no_argument(operation: &Operation) -> Result<(), InputError> {
    let argument = &operation.asked;
    if argument.is_nil() || *argument == operation.answered {
        return Ok(());
    }
    Err(InputError::at(
        operation.line,
        format!("this function takes no argument, but has the argument {argument}"),
    ))
}

/// Returns the elements of a list. Unlike [`Value::elements`] it rejects a set, whose order is the parser's.
pub(crate) fn as_list(value: &Value) -> Option<&[Value]> {
    match value {
        Value::List(elements) => Some(elements),
        Value::Tagged(tagged) => as_list(&tagged.1),
        _ => None,
    }
}

/// Returns the replica that a read's invocation names: by its key, its argument, or the argument `[replica nil]`.
pub(crate) fn replica(operation: &Operation) -> Result<Option<&Value>, InputError> {
    if let Some(key) = &operation.key {
        if operation.asked != *key {
            require_no_argument(operation)?;
        }
        return Ok(Some(key));
    }
    match as_list(&operation.asked) {
        Some([name, Value::Nil]) => Ok(Some(name)),
        Some(_) => require_no_argument(operation).map(|()| None),
        None => Ok(Some(&operation.asked).filter(|name| !name.is_nil())),
    }
}

#[cfg(test)]
mod tests {
    use crate::history::Value;
    use crate::report::testing::operations_of;
    use crate::{bank, counter_bounds, list_append, set_full};

    #[test]
    fn fields_that_cannot_be_checked_are_refused() {
        for (model, update) in [
            ("set", "add 1"),
            ("counter", "add 1"),
            ("bank", "transfer [0 1 1]"),
            ("list", "txn [[:append 1 1]]"),
        ] {
            let refused_line = |rest: &str, key: Option<Value>| {
                let mut operations = operations_of(&format!("0 invoke {update}\n{rest}"));
                operations.all[0].key = key;
                let result = match model {
                    "set" => set_full(&operations, false),
                    "counter" => counter_bounds(&operations),
                    "bank" => bank(&operations, Default::default()),
                    _ => list_append(&operations, Default::default()),
                };
                result.err().map(|error| error.line)
            };
            let f = update.split_once(' ').unwrap().0;
            for rest in [
                &format!("0 ok {f} false"),
                &format!("0 ok {f} 2"),
                "1 invoke read [7 nil]\n1 ok read [7 []]",
            ] {
                assert_eq!(refused_line(rest, None), Some(2), "{model}: {rest}");
            }
            let second = format!("0 ok {f} nil\n1 invoke {update}\n1 fail {update}");
            assert_eq!(refused_line(&second, None), None, "{model}");
            assert_eq!(
                refused_line(&second, Some(Value::Int(7))),
                Some(3),
                "{model}"
            );
        }
    }
}
