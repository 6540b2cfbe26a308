//! Parses the JSON lines that `txn` and `import` read: operations, conditions and entire objects. docs/reference/cli/txn.md and
//! docs/operate/import-export.md specify them.
//!
//! ```text
//! {"op": "put", "key": "a", "value": "1"}            {"if": "absent", "key": "a"}
//! {"op": "add", "key": "a", "name": "n", "delta": 2} {"if": "value", "key": "a", "value": "1"}
//! {"op": "delete", "key": "a"}                       {"if": "at_least", "key": "a", "name": "n", "bound": 5}
//! {"op": "expire", "key": "a", "after_ms": 60000}    {"key": "a", "value": "1", "ttl_ms": 60000}
//! {"key": "a", "value": "1"}                         {"key": "a", "components": [{"name": "n", "value": "1"}]}
//! ```
//!
//! An unknown field is an error that suggests the most similar name. So is a repeated field. No part of such a line is used.

use super::binary::from_json;
use super::fields::{Fields, unknown_error};
use super::responses::position_from_json;
use super::tree::Tree;
use bytes::Bytes;
use serde_json::Value;
use understudy_client::v1::{self, op, precondition};

/// One parsed line.
#[derive(Clone, Debug, PartialEq)]
pub enum Line {
    Op(v1::Op),
    Condition(v1::Precondition),
    /// An object as `export` prints it, converted to the operations that recreate it from any previous state.
    Object(Vec<v1::Op>),
}

/// Parses a line. The error says what is wrong with it.
pub fn parse(text: &str) -> Result<Line, String> {
    let Tree(line) = serde_json::from_str(text).map_err(|error| invalid_json(&error))?;
    match line {
        Value::Object(map) => parse_fields(map.into()),
        _ => Err("has to be an object, {...}".to_string()),
    }
}

/// Describes an error in one line of a file. The caller adds the line's number.
fn invalid_json(error: &serde_json::Error) -> String {
    format!("invalid JSON: {error}").replace(" at line 1 column ", " at column ")
}

/// Like `parse`, for a line that is already a JSON object.
pub fn parse_fields(mut fields: Fields) -> Result<Line, String> {
    let line = if let Some(kind) = fields.optional("op") {
        Line::Op(parse_op(text_of("op", &kind)?, &mut fields)?)
    } else if let Some(kind) = fields.optional("if") {
        Line::Condition(parse_condition(text_of("if", &kind)?, &mut fields)?)
    } else {
        let key = fields.bytes("key")?;
        let mut ops = parse_object(&key, &mut fields)?;
        ops.extend(parse_object_expiry(key, &mut fields)?);
        Line::Object(ops)
    };
    fields.reject_unknown(line.fields())?;
    Ok(line)
}

impl Line {
    /// Returns the valid field names, from which an error suggests the nearest.
    fn fields(&self) -> &'static [&'static str] {
        match self {
            Line::Op(v1::Op {
                kind: Some(op::Kind::Expire(_)),
            }) => &["op", "key", "after_ms", "at_ms", "only_if_unset"],
            Line::Op(v1::Op {
                kind: Some(op::Kind::Add(_)),
            }) => &["op", "key", "name", "delta", "no_result"],
            Line::Op(_) => &["op", "key", "name", "value", "delta"],
            Line::Condition(_) => &["if", "key", "name", "value", "pair", "bound"],
            Line::Object(_) => &[
                "key",
                "value",
                "components",
                "pair",
                "expires_at_ms",
                "ttl_ms",
                "op",
                "if",
            ],
        }
    }
}

fn parse_op(kind: &str, fields: &mut Fields) -> Result<v1::Op, String> {
    let key = fields.bytes("key")?;
    Ok(to_op(match kind {
        "put" => op::Kind::Put(op::Put {
            key,
            value: fields.bytes("value")?,
        }),
        "delete" => op::Kind::Delete(op::Delete { key }),
        "set" => op::Kind::SetComponent(op::SetComponent {
            key,
            name: fields.name()?,
            value: fields.bytes("value")?,
        }),
        "remove" => op::Kind::RemoveComponent(op::RemoveComponent {
            key,
            name: fields.name()?,
        }),
        "add" => op::Kind::Add(op::Add {
            key,
            name: fields.name()?,
            delta: fields.number("delta")?,
            no_result: fields.flag("no_result")?,
        }),
        "append" => op::Kind::Append(op::Append {
            key,
            name: fields.name()?,
            data: fields.bytes("value")?,
        }),
        "get" => op::Kind::Get(op::Get { key }),
        "expire" => op::Kind::Expire(parse_expire(key, fields)?),
        other => {
            let known = [
                "put", "delete", "set", "remove", "add", "append", "get", "expire",
            ];
            return Err(unknown_error("op", other, &known));
        }
    }))
}

fn parse_expire(key: Bytes, fields: &mut Fields) -> Result<op::Expire, String> {
    let named = ["after_ms", "at_ms"]
        .into_iter()
        .find(|name| fields.contains(name));
    let (after_ms, at_ms) = (
        fields.milliseconds("after_ms")?,
        fields.milliseconds("at_ms")?,
    );
    // JavaScript encodes the result of a failed calculation as null, which must not make the object permanent.
    if let (Some(name), None, None) = (named, after_ms, at_ms) {
        return Err(format!(
            "{name} is null; give a number of milliseconds, or leave the field out to remove the time to live"
        ));
    }
    Ok(op::Expire {
        key,
        after_ms: after_ms.unwrap_or(0),
        at_ms: at_ms.unwrap_or(0),
        only_if_unset: fields.flag("only_if_unset")?,
    })
}

fn parse_condition(kind: &str, fields: &mut Fields) -> Result<v1::Precondition, String> {
    let key = fields.bytes("key")?;
    let kind = match kind {
        "absent" => precondition::Kind::Absent(true),
        "present" => precondition::Kind::Absent(false),
        "pair" => precondition::Kind::Pair(position_from_json(&fields.required("pair")?)?),
        "value" => precondition::Kind::Component(precondition::ComponentValue {
            name: fields.name()?,
            value: Some(v1::Value {
                kind: Some(parse_value(&fields.required("value")?)?),
            }),
        }),
        "at_least" => precondition::Kind::AtLeast(parse_bound(fields)?),
        "at_most" => precondition::Kind::AtMost(parse_bound(fields)?),
        other => {
            let known = ["absent", "present", "pair", "value", "at_least", "at_most"];
            return Err(unknown_error("if", other, &known));
        }
    };
    Ok(v1::Precondition {
        key,
        kind: Some(kind),
    })
}

fn parse_bound(fields: &mut Fields) -> Result<precondition::CounterBound, String> {
    Ok(precondition::CounterBound {
        name: fields.name()?,
        bound: fields.number("bound")?,
    })
}

/// Returns the operation that gives an object its expiry time. A read prints both fields, and `expires_at_ms` then has
/// precedence, so that an object that is written back keeps its time.
fn parse_object_expiry(key: Bytes, fields: &mut Fields) -> Result<Option<v1::Op>, String> {
    let (after_ms, at_ms) = match (
        fields.milliseconds("ttl_ms")?,
        fields.milliseconds("expires_at_ms")?,
    ) {
        (None, None) => return Ok(None),
        (_, Some(0)) | (Some(0), None) => {
            return Err("ttl_ms and expires_at_ms are at least 1; leave them out for an object that does not expire".to_string());
        }
        (_, Some(at_ms)) => (0, at_ms),
        (Some(after_ms), None) => (after_ms, 0),
    };
    Ok(Some(to_op(op::Kind::Expire(op::Expire {
        key,
        after_ms,
        only_if_unset: false,
        at_ms,
    }))))
}

fn parse_object(key: &Bytes, fields: &mut Fields) -> Result<Vec<v1::Op>, String> {
    // `export` prints the object's log position, which an import ignores.
    fields.optional("pair");
    let value = fields.optional("value");
    let components = fields.optional("components");
    match (value, components) {
        (Some(value), None) => Ok(component_ops(key, Bytes::new(), &value, true)?),
        (None, Some(Value::Array(components))) => {
            let mut ops = vec![to_op(op::Kind::Delete(op::Delete { key: key.clone() }))];
            for component in components {
                let Value::Object(map) = component else {
                    return Err("components have to be objects with name and value".to_string());
                };
                let mut fields = Fields::from(map);
                fields.optional("pair");
                let (name, value) = (fields.bytes("name")?, fields.required("value")?);
                fields.reject_unknown(&["name", "value", "pair"])?;
                ops.extend(component_ops(key, name, &value, false)?);
            }
            Ok(ops)
        }
        (None, Some(_)) => Err("components has to be a list".to_string()),
        (Some(_), Some(_)) => Err("an object has a value or components, not both".to_string()),
        (None, None) => Err("there is no field op, if, value or components".to_string()),
    }
}

/// Returns the operations that write one component. `is_only` means that it is the object's only component.
fn component_ops(
    key: &Bytes,
    name: Bytes,
    value: &Value,
    is_only: bool,
) -> Result<Vec<v1::Op>, String> {
    let key = key.clone();
    Ok(match parse_value(value)? {
        v1::value::Kind::Data(value) if is_only => {
            vec![to_op(op::Kind::Put(op::Put { key, value }))]
        }
        v1::value::Kind::Data(value) => vec![to_op(op::Kind::SetComponent(op::SetComponent {
            key,
            name,
            value,
        }))],
        v1::value::Kind::Counter(delta) => {
            let delete = to_op(op::Kind::Delete(op::Delete { key: key.clone() }));
            let add = to_op(op::Kind::Add(op::Add {
                key,
                name,
                delta,
                no_result: false,
            }));
            if is_only {
                vec![delete, add]
            } else {
                vec![add]
            }
        }
    })
}

/// Parses a component's value: bytes, or `{"counter": n}`.
fn parse_value(value: &Value) -> Result<v1::value::Kind, String> {
    if let Some(counter) = value.get("counter") {
        let counter = counter.as_i64();
        return counter
            .map(v1::value::Kind::Counter)
            .ok_or_else(|| format!("{value}: a counter is a whole number of 64 bits"));
    }
    from_json(value).map(v1::value::Kind::Data)
}

fn to_op(kind: op::Kind) -> v1::Op {
    v1::Op { kind: Some(kind) }
}

fn text_of<'a>(field: &str, value: &'a Value) -> Result<&'a str, String> {
    let text = value.as_str();
    text.ok_or_else(|| format!("{field} is {value}, has to be a text"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::object_json;
    use understudy_client::{Component, LogPosition, Object, Value as ObjectValue};

    fn error(text: &str) -> String {
        parse(text).unwrap_err()
    }

    #[test]
    fn operations_and_conditions_are_lines() {
        let line = parse(r#"{"op": "put", "key": "a", "value": {"hex": "00ff"}}"#).unwrap();
        let put = op::Put {
            key: "a".into(),
            value: Bytes::from_static(b"\x00\xff"),
        };
        assert_eq!(line, Line::Op(to_op(op::Kind::Put(put))));
        let line = parse(r#"{"op": "add", "key": "a", "delta": -3, "no_result": true}"#).unwrap();
        let add = op::Add {
            key: "a".into(),
            name: Bytes::new(),
            delta: -3,
            no_result: true,
        };
        assert_eq!(line, Line::Op(to_op(op::Kind::Add(add))));
        let Line::Condition(condition) =
            parse(r#"{"if": "pair", "key": "a", "pair": "2.9"}"#).unwrap()
        else {
            panic!("a condition");
        };
        let pair = v1::Pair {
            epoch: 2,
            version: 9,
        };
        assert_eq!(condition.kind, Some(precondition::Kind::Pair(pair)));
    }

    #[test]
    fn a_counter_condition_has_a_bound_and_an_optional_name() {
        let kind = |text| match parse(text).unwrap() {
            Line::Condition(condition) => condition.kind.unwrap(),
            other => panic!("{other:?} is not a condition"),
        };
        let bound = |name: &'static str, bound| precondition::CounterBound {
            name: name.into(),
            bound,
        };
        assert_eq!(
            kind(r#"{"if": "at_least", "key": "k", "name": "apple", "bound": 5}"#),
            precondition::Kind::AtLeast(bound("apple", 5))
        );
        assert_eq!(
            kind(r#"{"if": "at_most", "key": "k", "bound": -1}"#),
            precondition::Kind::AtMost(bound("", -1))
        );
        assert!(error(r#"{"if": "at_most", "key": "k"}"#).contains("'bound' is missing"));
        assert!(error(r#"{"if": "at_most", "key": "k", "bound": "1"}"#).contains("whole number"));
    }

    #[test]
    fn operations_and_objects_can_have_an_expiry_time() {
        let expire = |after_ms, at_ms, only_if_unset| {
            to_op(op::Kind::Expire(op::Expire {
                key: "a".into(),
                after_ms,
                only_if_unset,
                at_ms,
            }))
        };
        let last_op = |text| match parse(text).unwrap() {
            Line::Op(op) => op,
            Line::Object(mut ops) => ops.pop().unwrap(),
            other => panic!("{other:?} has no operation"),
        };
        let renewal = r#"{"op": "expire", "key": "a", "after_ms": 5, "only_if_unset": true}"#;
        assert_eq!(last_op(renewal), expire(5, 0, true));
        assert_eq!(
            last_op(r#"{"op": "expire", "key": "a"}"#),
            expire(0, 0, false)
        );
        assert_eq!(
            last_op(r#"{"key": "a", "value": "1", "ttl_ms": 5}"#),
            expire(5, 0, false)
        );
        let read = r#"{"key": "a", "value": "1", "ttl_ms": 0, "expires_at_ms": 9}"#;
        assert_eq!(last_op(read), expire(0, 9, false));
        assert!(error(r#"{"key": "a", "value": "1", "ttl_ms": 0}"#).contains("at least 1"));
        assert!(error(r#"{"op": "expire", "key": "a", "after_ms": null}"#).contains("is null"));
        assert!(error(r#"{"op": "expire", "key": "a", "at_ms": null}"#).contains("is null"));
        let one_null = r#"{"op": "expire", "key": "a", "after_ms": 5, "at_ms": null}"#;
        assert_eq!(last_op(one_null), expire(5, 0, false));
        assert!(error(r#"{"op": "expire", "key": "a", "after_ms": -1}"#).contains("whole number"));
        assert!(error(r#"{"op": "expire", "key": "a", "ttl_ms": 1}"#).contains("does not exist"));
    }

    #[test]
    fn an_invalid_line_gets_a_specific_error() {
        assert!(error("{").starts_with("invalid JSON: "));
        assert_eq!(error("[1]"), "has to be an object, {...}");
        assert!(error(r#"{"op": "putt", "key": "a"}"#).contains("the nearest is 'put'"));
        assert!(
            error(r#"{"op": "put", "key": "a", "value": "1", "vale": "2"}"#)
                .contains("the field 'vale' does not exist; the nearest is 'value'")
        );
        assert!(error(r#"{"op": "put", "key": "a"}"#).contains("'value' is missing"));
        assert!(error(r#"{"op": "add", "key": "a", "delta": 1.5}"#).contains("whole number"));
        assert!(
            error(r#"{"op": "add", "key": "a", "delta": 1, "no_result": 1}"#)
                .contains("true or false")
        );
        assert!(
            error(r#"{"op": "get", "key": "a", "no_result": true}"#).contains("does not exist")
        );
        assert!(error(r#"{"key": "a"}"#).contains("no field op"));
        assert!(error(r#"{"if": "pair", "key": "a", "pair": "2"}"#).contains("EPOCH.VERSION"));
    }

    #[test]
    fn import_reads_the_output_of_export() {
        let component = |name: &'static str, value: ObjectValue| Component {
            name: name.into(),
            value,
            pair: LogPosition::new(1, 2),
        };
        let object = |components| Object {
            key: "k".into(),
            pair: LogPosition::new(1, 2),
            components,
        };
        let plain = object(vec![component("", ObjectValue::Data("v".into()))]);
        let counter = object(vec![component("", ObjectValue::Counter(5))]);
        let several = object(vec![
            component("a", ObjectValue::Data("v".into())),
            component("n", ObjectValue::Counter(-5)),
        ]);
        for (object, ops) in [(plain, 1), (counter, 2), (several, 3)] {
            let line = parse(&object_json(&object).to_string()).unwrap();
            let Line::Object(made) = line else {
                panic!("an object")
            };
            assert_eq!(made.len(), ops);
        }
    }
}
