//! Splits a request into its accesses to single objects, by the conventions of the built-in models.

use crate::checker::cli::{ModelChoice, ModelName};
use crate::checker::history::Value;
use crate::system::Op;

pub const TXN: &str = "txn";
/// The functions of the built-in models and workloads that change nothing, and the steps of transactions that do not.
const READS: [&str; 11] = [
    "read",
    "r",
    "check",
    "get",
    "seen",
    "log",
    "shown",
    "watch",
    "follow",
    "final-read",
    "remaining",
];
/// The key of the only object of a workload without keys.
pub static NO_KEY: Value = Value::Nil;

/// A request on one object, or one step of a transaction.
#[derive(Clone, Copy)]
pub struct Access<'a> {
    /// The function, or the name of the step.
    pub name: &'a str,
    pub key: &'a Value,
    pub value: &'a Value,
}

impl Access<'_> {
    /// Returns the access as a step of a transaction.
    pub fn to_step(self) -> Value {
        let name = Value::Keyword(self.name.into());
        Value::List(vec![name, self.key.clone(), self.value.clone()])
    }
}

pub fn is_read(name: &str) -> bool {
    READS.contains(&name)
}

/// Returns the steps of a transaction, or `None` for any other request.
pub fn steps<'a>(f: &str, value: &'a Value) -> Option<Vec<Access<'a>>> {
    let step = |step: &'a Value| match step.elements()? {
        [name, key, value] => name.name().map(|name| Access { name, key, value }),
        _ => None,
    };
    let steps = value.elements().filter(|_| f == TXN)?;
    steps.iter().map(step).collect()
}

/// The way in which a workload's requests name their keys.
#[derive(Clone, Copy, Default)]
pub struct Keys {
    /// Whether a request without a key has the value `[key value]`.
    in_values: bool,
}

impl Keys {
    pub fn of(model: Option<&ModelChoice>) -> Keys {
        use ModelName::{CasRegisterKv, Kv, Sessions};
        let in_values =
            |it: &ModelChoice| it.by_key || matches!(it.model, Some(CasRegisterKv | Kv | Sessions));
        Keys {
            in_values: model.is_some_and(in_values),
        }
    }

    /// Returns the key and the plain value of a request or a result.
    pub fn split<'a>(self, key: Option<&'a Value>, value: &'a Value) -> (&'a Value, &'a Value) {
        match (key, value.pair()) {
            (None, Some(pair)) if self.in_values => pair,
            _ => (key.unwrap_or(&NO_KEY), value),
        }
    }

    /// Splits the argument or the result of a request into its accesses.
    pub fn accesses<'a>(
        self,
        name: &'a str,
        key: Option<&'a Value>,
        value: &'a Value,
    ) -> Vec<Access<'a>> {
        steps(name, value).unwrap_or_else(|| {
            let (key, value) = self.split(key, value);
            vec![Access { name, key, value }]
        })
    }

    pub fn accesses_of(self, op: &Op) -> Vec<Access<'_>> {
        self.accesses(op.f, op.key.as_ref(), &op.value)
    }

    /// Returns a request in the form of `op` that makes only this access.
    pub fn request(self, op: &Op, access: Access) -> Op {
        let (key, value) = (access.key.clone(), access.value.clone());
        let (key, value) = match (&op.key, op.value.pair()) {
            _ if steps(op.f, &op.value).is_some() => {
                (op.key.clone(), Value::List(vec![access.to_step()]))
            }
            (None, Some(_)) if self.in_values => (None, Value::List(vec![key, value])),
            _ => (Some(key).filter(|key| !key.is_nil()), value),
        };
        Op {
            f: op.f,
            key,
            value,
        }
    }
}
