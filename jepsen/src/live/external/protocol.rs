//! The JSON lines between the harness and a client program.
//!
//! Parsing is strict: a misspelled or contradictory field that was ignored could turn a violation into a pass. This
//! module checks only the form of a response. The checkers decide whether its value is possible.

use crate::checker::history::event::Type;
use crate::checker::history::{Value, json};
use crate::recorder::push_json;
use crate::system::{Completion, Op};
use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

pub const STATUS: &str = "status";
pub const CUSTOM: &str = "custom";
/// The limits for the number of a user's functions, and for the length of their names.
const FUNCTIONS_MAX: usize = 100;
const FUNCTION_BYTES_MAX: usize = 64;
/// The limit for a client's text in messages and in the history's notes.
const EXCERPT_CHARACTERS: usize = 400;

/// A workload that client programs can run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protocol {
    Register,
    Set,
    Counter,
    Append,
    Bank,
    Sessions,
    /// The requests of the user's generator.
    Custom,
}

/// Each workload with its name and description.
pub const WORKLOADS: [(Protocol, &str, &str); 7] = [
    (
        Protocol::Register,
        "register",
        "read, write and cas of keys; must be linearizable",
    ),
    (
        Protocol::Set,
        "set",
        "add of unique elements, read of all; no acknowledged element may be missing",
    ),
    (
        Protocol::Counter,
        "counter",
        "add and read of one number; each add must count exactly once",
    ),
    (
        Protocol::Append,
        "append",
        "txn of appends to lists and reads; must satisfy --consistency",
    ),
    (
        Protocol::Bank,
        "bank",
        "open, transfer and read of accounts; the total must stay, and no transfer may be lost",
    ),
    (
        Protocol::Sessions,
        "sessions",
        "read and write of keys; no client may see an older value than it saw before",
    ),
    (
        Protocol::Custom,
        CUSTOM,
        "the requests that the file's `generator` prints; must satisfy --model or --model-command",
    ),
];

pub fn request(op: &Op) -> String {
    let mut line = format!(r#"{{"f":"{}""#, op.f);
    for (name, value) in [("key", op.key.as_ref()), ("value", Some(&op.value))] {
        if let Some(value) = value.filter(|value| !value.is_nil()) {
            line += &format!(r#","{name}":{}"#, to_json(value));
        }
    }
    line + "}"
}

/// Parses a request that the user has written in the form of [`request`].
pub fn parse_request(line: &[u8]) -> Result<Op, String> {
    let request = json::parse(line)
        .map_err(|error| format!("the request is not JSON ({})", excerpt(&error.what)))?;
    let is_known = |(name, _): &(Value, Value)| matches!(name.name(), Some("f" | "key" | "value"));
    if !matches!(&request, Value::Map(fields) if fields.iter().all(is_known)) {
        return Err(
            "a request is an object with the field `f`, and optionally `key` and `value`"
                .to_string(),
        );
    }
    Ok(Op {
        f: function_name(request.get("f").and_then(Value::name).unwrap_or_default())?,
        key: request.get("key").filter(|key| !key.is_nil()).cloned(),
        value: request.get("value").cloned().unwrap_or_default(),
    })
}

/// Returns a static copy of the name, which must need no quoting in JSON or EDN.
fn function_name(name: &str) -> Result<&'static str, String> {
    static NAMES: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
    let is_word = name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
    if !is_word || name.len() > FUNCTION_BYTES_MAX || name == STATUS {
        return Err(format!(
            "`f` must be a word of up to {FUNCTION_BYTES_MAX} letters, digits, `_` and `-`, other than `{STATUS}`"
        ));
    }
    let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(known) = names.get(name) {
        return Ok(known);
    }
    if names.len() >= FUNCTIONS_MAX {
        return Err(format!(
            "there are more than {FUNCTIONS_MAX} different functions"
        ));
    }
    let name = name.to_string().leak();
    names.insert(name);
    Ok(name)
}

impl Protocol {
    pub fn named(name: &str) -> Result<Protocol, String> {
        let found = WORKLOADS.iter().find(|(_, known, _)| *known == name);
        found.map(|(protocol, ..)| *protocol).ok_or_else(|| {
            let names = WORKLOADS.map(|(_, name, _)| name).join(", ");
            format!("there is no workload '{name}' for a system file; use one of {names}")
        })
    }

    /// Parses the response to `op`, or describes the client's mistake. For `status`, the value is the whole response.
    pub fn response(self, op: &Op, line: &[u8]) -> Result<Completion, String> {
        let response = json::parse(line).map_err(|error| {
            format!(
                "the response is not JSON ({}); print diagnostics to standard error",
                excerpt(&error.what)
            )
        })?;
        check_fields(op, &response)?;
        let field = |name| {
            response
                .get(name)
                .filter(|value| !value.is_nil() && value.name() != Some(""))
        };
        let (kind, value) = match field("type").and_then(Value::name) {
            // An `error` may explain why the system is not healthy.
            Some("ok") if op.f == STATUS => (Type::Ok, response.clone()),
            Some("ok") if field("error").is_some() => {
                return Err("an `ok` response cannot have an `error`".to_string());
            }
            Some("ok") => (Type::Ok, self.result(op, response.get("value"))?),
            Some("fail") => (Type::Fail, op.value.clone()),
            Some("info") => (Type::Info, op.value.clone()),
            _ => return Err(r#"`type` must be "ok", "fail" or "info""#.to_string()),
        };
        let remarks = [field("node"), field("error")].into_iter().flatten();
        let remarks: Vec<String> = remarks.map(Value::to_plain_string).collect();
        let note = excerpt(&remarks.join(": "));
        Ok(Completion { kind, value, note })
    }

    /// Returns the value that the history records for an `ok` response.
    fn result(self, op: &Op, value: Option<&Value>) -> Result<Value, String> {
        if self != Protocol::Custom && !matches!(op.f, "read" | "txn") {
            return match value {
                None | Some(Value::Nil | Value::Bool(true)) => Ok(op.value.clone()),
                Some(echo) if to_json(echo) == to_json(&op.value) => Ok(op.value.clone()),
                Some(_) => Err(format!(
                    "an `ok` response to `{}` has no `value`; respond `fail` if it had no effect",
                    op.f
                )),
            };
        }
        let (result, expected) = match self {
            Protocol::Custom => return Ok(value.unwrap_or(&op.value).clone()),
            Protocol::Register | Protocol::Sessions => (
                value.and_then(integer),
                "an integer, or null for an absent key",
            ),
            Protocol::Counter => (value.and_then(integer), "an integer"),
            Protocol::Set => (value.and_then(integers), "a list of integers"),
            Protocol::Bank => (
                value.and_then(balances),
                r#"the balances by account, such as {"0":95,"1":105}"#,
            ),
            Protocol::Append => (
                value.and_then(|value| steps(&op.value, value)),
                "the steps of the request, with a list of integers as the result of each read",
            ),
        };
        result.ok_or_else(|| format!("`value` must be {expected}"))
    }
}

fn check_fields(op: &Op, response: &Value) -> Result<(), String> {
    let Value::Map(fields) = response else {
        return Err("the response is not a JSON object".to_string());
    };
    for (name, value) in fields {
        match name.name().unwrap_or_default() {
            "type" | "value" | "error" | "node" => {}
            "healthy" | "whole" | "primaries" if op.f == STATUS || value.is_nil() => {}
            "f" if value.name() == Some(op.f) => {}
            "key" if value == op.key.as_ref().unwrap_or(&Value::Nil) => {}
            name @ ("f" | "key") => return Err(format!("`{name}` differs from the request")),
            name => {
                return Err(format!(
                    "unknown field `{}`; use type, value, error and node, and for status healthy and primaries",
                    excerpt(name)
                ));
            }
        }
    }
    Ok(())
}

fn integer(value: &Value) -> Option<Value> {
    matches!(value, Value::Nil | Value::Int(_)).then(|| value.clone())
}

/// Accepts null as the empty list, as Go encodes it.
fn integers(value: &Value) -> Option<Value> {
    let elements = if value.is_nil() {
        &[]
    } else {
        value.elements()?
    };
    let are_integers = elements.iter().all(|element| element.as_int().is_some());
    are_integers.then(|| Value::List(elements.to_vec()))
}

/// Accepts missing accounts, because the system may have lost them.
fn balances(value: &Value) -> Option<Value> {
    let entries = match value {
        Value::Map(entries) => entries.as_slice(),
        Value::Nil => &[],
        _ => return None,
    };
    let entries = entries.iter().map(|(account, balance)| {
        let name = account.name()?;
        let number = name
            .parse()
            .ok()
            .filter(|number: &i64| number.to_string() == name)?;
        Some((Value::Int(number), integer(balance)?))
    });
    entries.collect::<Option<_>>().map(Value::map)
}

fn steps(requested: &Value, returned: &Value) -> Option<Value> {
    let (requested, returned) = (requested.elements()?, returned.elements()?);
    if requested.len() != returned.len() {
        return None;
    }
    let steps = requested.iter().zip(returned).map(|(requested, returned)| {
        let ([f, key, argument], [returned_f, returned_key, result]) =
            (requested.elements()?, returned.elements()?)
        else {
            return None;
        };
        let result = match f.name()? {
            "r" => integers(result)?,
            _ => (result == argument).then(|| result.clone())?,
        };
        (f.name() == returned_f.name() && key == returned_key)
            .then(|| Value::List(vec![f.clone(), key.clone(), result]))
    });
    steps.collect::<Option<_>>().map(Value::List)
}

fn to_json(value: &Value) -> String {
    let mut text = String::new();
    push_json(value, &mut text);
    text
}

/// Shortens a client's text to one line without control characters.
pub fn excerpt(text: &str) -> String {
    let mut characters = text
        .trim_end()
        .chars()
        .map(|c| if c.is_control() { ' ' } else { c });
    let start: String = characters.by_ref().take(EXCERPT_CHARACTERS).collect();
    start + characters.next().map_or("", |_| "…")
}
