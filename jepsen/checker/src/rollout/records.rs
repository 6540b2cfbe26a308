//! Parses the values of a distribution's history: requested updates, the committed log, and the subscribers' notes. A
//! *note* records a state that a subscriber passed to its application, or that the application accepted or refused. A
//! subscriber's *scope* is the set of key prefixes that it mirrors.

use crate::fields::as_list;
use crate::history::{InputError, Operation, Value};
use std::collections::BTreeMap;
use std::fmt;

/// A record's log position: its epoch and its index in the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Version(i64, i64);

/// New values by key, where `None` deletes the key.
pub type Changes<'a> = BTreeMap<&'a str, Option<i64>>;

/// The values of all existing keys.
pub type State<'a> = BTreeMap<&'a str, i64>;

/// The clients' committed records, and the history of each key's values.
#[derive(Default)]
pub struct Log<'a> {
    pub records: Vec<(Version, Changes<'a>)>,
    keys: BTreeMap<&'a str, Vec<(Version, Option<i64>)>>,
}

/// A subscriber's notes, in order.
pub struct Subscriber<'a> {
    pub name: &'a Value,
    pub scope: Vec<&'a str>,
    pub notifications: Vec<Notification<'a>>,
}

#[derive(PartialEq)]
pub struct Notification<'a> {
    pub kind: NotificationKind,
    /// The version of the subscriber's newest committed state at that time.
    pub version: Version,
    pub state: State<'a>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NotificationKind {
    /// The state was shown to the application.
    Shows,
    /// The application checked the state and can use it.
    Accepts,
    Refuses,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

/// Parses a map from keys to integers or nil.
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
    let changes: Changes = changes.collect::<Result<_, _>>()?;
    // A keyword and a string can name the same key.
    if changes.len() < pairs.len() {
        return Err(unusable());
    }
    Ok(changes)
}

impl<'a> Log<'a> {
    /// Parses `[[version changes] ...]`.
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

    /// Returns whether the key existed just before `version`.
    pub fn existed_before(&self, key: &str, version: Version) -> bool {
        let values = self.keys.get(key).map_or(&[][..], Vec::as_slice);
        let before = &values[..values.partition_point(|(at, _)| *at < version)];
        before.last().is_some_and(|(_, value)| value.is_some())
    }

    /// Returns the state of the keys in `scope` after the log up to `version`.
    pub fn state(&self, scope: &[&str], version: Version) -> State<'a> {
        let within = self.keys.iter().filter(|(key, _)| in_scope(scope, key));
        let values = within.filter_map(|(key, values)| {
            let upto = values.partition_point(|(at, _)| *at <= version);
            let (_, value) = values[..upto].last()?;
            Some((*key, (*value)?))
        });
        values.collect()
    }
}

impl<'a> Subscriber<'a> {
    /// Parses `{:scope [prefix ...] :told [[what version state] ...]}`.
    pub fn of(name: &'a Value, operation: &'a Operation) -> Result<Subscriber<'a>, InputError> {
        let answered = &operation.answered;
        let malformed = || unusable(answered, "a map of exactly :scope and :told", operation);
        if !matches!(answered, Value::Map(fields) if fields.len() == 2) {
            return Err(malformed());
        }
        let field = |name| answered.get(name).ok_or_else(malformed);
        let prefix = |prefix: &'a Value| {
            let name = prefix.name();
            name.ok_or_else(|| unusable(prefix, "a prefix", operation))
        };
        let notifications = elements(field("told")?, operation)?
            .iter()
            .map(|note| Notification::parse(note, operation));
        Ok(Subscriber {
            name,
            scope: field("scope")?
                .elements()
                .ok_or_else(malformed)?
                .iter()
                .map(prefix)
                .collect::<Result<_, _>>()?,
            notifications: notifications.collect::<Result<_, _>>()?,
        })
    }

    /// Returns the notes of the states that the subscriber showed.
    pub fn shown(&self) -> impl Iterator<Item = &Notification<'a>> {
        self.notifications
            .iter()
            .filter(|note| note.kind == NotificationKind::Shows)
    }

    /// Returns whether any of the keys is in the subscriber's scope.
    pub fn is_affected(&self, changes: &Changes<'_>) -> bool {
        changes.keys().any(|key| in_scope(&self.scope, key))
    }
}

impl<'a> Notification<'a> {
    fn parse(note: &'a Value, operation: &Operation) -> Result<Notification<'a>, InputError> {
        let unusable = || {
            unusable(
                note,
                "[shows, accepts or refuses, version, state]",
                operation,
            )
        };
        let Some([what, at, state]) = note.elements() else {
            return Err(unusable());
        };
        let kind = match what.name() {
            Some("shows") => NotificationKind::Shows,
            Some("accepts") => NotificationKind::Accepts,
            Some("refuses") => NotificationKind::Refuses,
            _ => return Err(unusable()),
        };
        let values = changes(state, operation)?.into_iter();
        Ok(Notification {
            kind,
            version: version(at, operation)?,
            state: values
                .filter_map(|(key, value)| Some((key, value?)))
                .collect(),
        })
    }
}

pub fn in_scope(scope: &[&str], key: &str) -> bool {
    scope.iter().any(|prefix| key.starts_with(prefix))
}

fn version(value: &Value, operation: &Operation) -> Result<Version, InputError> {
    let parts = value.pair();
    let version =
        parts.and_then(|(epoch, version)| Some(Version(epoch.as_int()?, version.as_int()?)));
    version.ok_or_else(|| unusable(value, "a version [epoch version]", operation))
}

fn elements<'a>(value: &'a Value, operation: &Operation) -> Result<&'a [Value], InputError> {
    as_list(value).ok_or_else(|| unusable(value, "a list", operation))
}

fn unusable(value: &Value, expected: &str, operation: &Operation) -> InputError {
    let text: String = value.to_string().chars().take(200).collect();
    let line = operation.end_line.max(operation.line);
    InputError::at(line, format!("'{text}' is not {expected}"))
}
