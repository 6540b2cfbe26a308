//! One event of a history, in any format: the invocation or completion of an operation by a process.

use super::value::Value;
use std::fmt;
use std::sync::Arc;

/// The type of an event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Type {
    Invoke,
    /// The operation took effect, with the given result.
    Ok,
    /// The operation did not take effect and never will.
    Fail,
    /// The outcome is unknown: the operation may have taken effect, or may still do so.
    Info,
}

impl Type {
    pub fn parse(name: &str) -> Option<Type> {
        match name {
            "invoke" => Some(Type::Invoke),
            "ok" => Some(Type::Ok),
            "fail" => Some(Type::Fail),
            "info" => Some(Type::Info),
            _ => None,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Type::Invoke => "invoke",
            Type::Ok => "ok",
            Type::Fail => "fail",
            Type::Info => "info",
        }
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct Event {
    pub process: i64,
    pub kind: Type,
    /// The function: `read`, `write`, `cas`, …
    pub f: Arc<str>,
    /// The key, where the format has a field for it.
    pub key: Option<Value>,
    pub value: Value,
    /// Nanoseconds since the start, if the history has times.
    pub time_ns: Option<i64>,
    /// The line in the file, starting at 1.
    pub line: u64,
}

/// An error that makes the input unusable, with its line.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InputError {
    /// 0 if the error belongs to no line.
    pub line: u64,
    pub what: String,
}

impl InputError {
    pub fn at(line: u64, what: impl Into<String>) -> InputError {
        let what = what.into();
        InputError { line, what }
    }
}

impl fmt::Display for InputError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => f.write_str(&self.what),
            line => write!(f, "line {line}: {}", self.what),
        }
    }
}

impl std::error::Error for InputError {}
