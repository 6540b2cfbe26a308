//! What a history tells of a distribution: updates that were asked for, the committed log, and what subscribers wrote down.

use crate::history::{InputError, Operation, Value};
use std::collections::BTreeMap;
use std::fmt;

/// Of a record: its epoch, and its place in the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Version(i64, i64);

/// New values by key; `None`: the key is deleted.
pub type Changes<'a> = BTreeMap<&'a str, Option<i64>>;

/// The values of all keys that there are.
pub type State<'a> = BTreeMap<&'a str, i64>;

/// The committed records of clients, and each key's values in their order.
#[derive(Default)]
pub struct Log<'a> {
    pub records: Vec<(Version, Changes<'a>)>,
    keys: BTreeMap<&'a str, Vec<(Version, Option<i64>)>>,
}

/// What a subscriber wrote down, in its order.
pub struct Subscriber<'a> {
    pub name: &'a Value,
    pub scope: Vec<&'a str>,
    pub told: Vec<Notification<'a>>,
}

pub struct Notification<'a> {
    pub what: What,
    /// Of the newest committed state that the subscriber had then.
    pub version: Version,
    pub state: State<'a>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum What {
    /// The application has this state.
    Shows,
    /// The application was asked about it, and can use it.
    Accepts,
    Refuses,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

/// A map of keys to numbers, or to nil.
pub fn changes<'a>(value: &'a Value, operation: &Operation) -> Result<Changes<'a>, InputError> {
    let unusable = || unusable(value, "a map of keys to whole numbers", operation);
    let Value::Map(pairs) = value else {
        return Err(unusable());
    };
    let changes = pairs.iter().map(|(key, value)| {
        let key = key.name().ok_or_else(unusable)?;
        match value {
            Value::Nil => Ok((key, None)),
            value => Ok((key, Some(value.as_int().ok_or_else(unusable)?))),
        }
    });
    changes.collect()
}

impl<'a> Log<'a> {
    /// `[[version changes] ...]`
    pub fn of(operation: &'a Operation) -> Result<Log<'a>, InputError> {
        let mut log = Log::default();
        for record in elements(&operation.answered, operation)? {
            let (version, changed) = record
                .pair()
                .ok_or_else(|| unusable(record, "a pair [version changes]", operation))?;
            let (version, changed) = (
                self::version(version, operation)?,
                changes(changed, operation)?,
            );
            if log.records.last().is_some_and(|(last, _)| *last >= version) {
                return Err(unusable(record, "after the record before it", operation));
            }
            for (key, value) in &changed {
                log.keys.entry(key).or_default().push((version, *value));
            }
            log.records.push((version, changed));
        }
        Ok(log)
    }

    /// What the log up to a version makes of the keys in a scope.
    pub fn state(&self, scope: &[&str], version: Version) -> State<'a> {
        let within = self.keys.iter().filter(|(key, _)| holds(scope, key));
        let values = within.filter_map(|(key, values)| {
            let upto = values.partition_point(|(at, _)| *at <= version);
            let (_, value) = values[..upto].last()?;
            Some((*key, (*value)?))
        });
        values.collect()
    }
}

impl<'a> Subscriber<'a> {
    /// `{:scope [prefix ...] :told [[what version state] ...]}`
    pub fn of(operation: &'a Operation) -> Result<Subscriber<'a>, InputError> {
        let answered = &operation.answered;
        let field = |name| {
            let missing = || unusable(answered, "a map with :scope and :told", operation);
            elements(answered.get(name).ok_or_else(missing)?, operation)
        };
        let prefix = |prefix: &'a Value| {
            let name = prefix.name();
            name.ok_or_else(|| unusable(prefix, "a prefix", operation))
        };
        let told = field("told")?
            .iter()
            .map(|told| Notification::of(told, operation));
        Ok(Subscriber {
            name: operation.key.as_ref().unwrap_or(&operation.asked),
            scope: field("scope")?
                .iter()
                .map(prefix)
                .collect::<Result<_, _>>()?,
            told: told.collect::<Result<_, _>>()?,
        })
    }

    /// Whether any of the keys is in its scope.
    pub fn is_concerned(&self, changes: &Changes<'_>) -> bool {
        changes.keys().any(|key| holds(&self.scope, key))
    }
}

impl<'a> Notification<'a> {
    fn of(told: &'a Value, operation: &Operation) -> Result<Notification<'a>, InputError> {
        let unusable = || {
            unusable(
                told,
                "[shows, accepts or refuses, version, state]",
                operation,
            )
        };
        let Some([what, at, state]) = told.elements() else {
            return Err(unusable());
        };
        let what = match what.name() {
            Some("shows") => What::Shows,
            Some("accepts") => What::Accepts,
            Some("refuses") => What::Refuses,
            _ => return Err(unusable()),
        };
        let values = changes(state, operation)?.into_iter();
        Ok(Notification {
            what,
            version: version(at, operation)?,
            state: values
                .filter_map(|(key, value)| Some((key, value?)))
                .collect(),
        })
    }
}

fn holds(scope: &[&str], key: &str) -> bool {
    scope.iter().any(|prefix| key.starts_with(prefix))
}

fn version(value: &Value, operation: &Operation) -> Result<Version, InputError> {
    let parts = value.pair();
    let version =
        parts.and_then(|(epoch, version)| Some(Version(epoch.as_int()?, version.as_int()?)));
    version.ok_or_else(|| unusable(value, "a version [epoch version]", operation))
}

fn elements<'a>(value: &'a Value, operation: &Operation) -> Result<&'a [Value], InputError> {
    let elements = value.elements();
    elements.ok_or_else(|| unusable(value, "a list", operation))
}

fn unusable(value: &Value, wanted: &str, operation: &Operation) -> InputError {
    let shown: String = value.to_string().chars().take(200).collect();
    let line = operation.end_line.max(operation.line);
    InputError::at(line, format!("'{shown}' is not {wanted}"))
}
