//! Sorts the operations of a rollout into updates, reads of the log, and the notes of each subscriber.

use super::records::{Changes, Log, Subscriber, Version, changes};
use crate::fields::{replica, require_no_argument, require_no_key, update_argument};
use crate::history::{InputError, Operation, Operations, Outcome, Value};
use crate::models::unknown_function;
use crate::report::Report;
use rustc_hash::FxHashMap;
use std::collections::{BTreeMap, BTreeSet};

/// The subscribers whose consent an update needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Consent {
    NotNeeded,
    Any,
    All,
}

/// An update that a client requested.
pub struct Update<'a> {
    pub index: u32,
    pub operation: &'a Operation,
    pub consent: Consent,
    pub changes: Changes<'a>,
    /// The index of the update's record in the log.
    pub record: Option<usize>,
}

#[derive(Default)]
pub struct History<'a> {
    pub operations: &'a [Operation],
    pub updates: Vec<Update<'a>>,
    /// The index in `updates` for each key and value. A failed update gives way to its retry.
    pub by_value: FxHashMap<(&'a str, i64), usize>,
    /// The reads of the log, each with the index of its operation.
    pub logs: Vec<(u32, Log<'a>)>,
    /// The longest notes of each subscriber, with the index of the operation that read them.
    pub subscribers: BTreeMap<&'a Value, (u32, Subscriber<'a>)>,
    /// The newest shown version in each read of notes, with the index of its operation.
    pub newest_shown: Vec<(Version, u32)>,
    /// The subscribers that never responded.
    pub unread: BTreeSet<&'a Value>,
}

impl<'a> History<'a> {
    pub fn parse(operations: &'a Operations, report: &mut Report) -> Result<Self, InputError> {
        let mut history = History {
            operations: &operations.all,
            ..History::default()
        };
        for (index, operation) in (0..).zip(&operations.all) {
            match (operations.name(operation), operation.outcome) {
                ("publish", _) => history.on_update(index, Consent::NotNeeded)?,
                ("willing", _) => history.on_update(index, Consent::Any)?,
                ("consent", _) => history.on_update(index, Consent::All)?,
                ("log", Outcome::Ok) => {
                    require_no_key(operation)?;
                    require_no_argument(operation)?;
                    history.logs.push((index, Log::of(operation)?));
                }
                ("log", _) => continue,
                ("shown", outcome) => {
                    let name = replica(operation)?.unwrap_or(&Value::Nil);
                    if outcome != Outcome::Ok {
                        history.unread.insert(name);
                        continue;
                    }
                    history.on_notes(index, Subscriber::of(name, operation)?)?;
                }
                (other, _) => {
                    let known = "publish, willing, consent, log, shown";
                    return Err(unknown_function(other, operation, known));
                }
            }
            report.count(operation);
        }
        history
            .unread
            .retain(|name| !history.subscribers.contains_key(name));
        Ok(history)
    }

    pub fn operation(&self, index: u32) -> &'a Operation {
        &self.operations[index as usize]
    }

    fn on_update(&mut self, index: u32, consent: Consent) -> Result<(), InputError> {
        let operation = self.operation(index);
        require_no_key(operation)?;
        let changes = changes(update_argument(operation)?, operation)?;
        let failed = operation.outcome == Outcome::Failed;
        if !failed && changes.values().all(Option::is_none) {
            return Err(InputError::at(
                operation.line,
                "an update must set at least one value, which identifies it in the log",
            ));
        }
        for (key, value) in changes
            .iter()
            .filter_map(|(key, value)| Some((*key, (*value)?)))
        {
            let earlier = self
                .by_value
                .get(&(key, value))
                .map(|earlier| self.updates[*earlier].operation);
            match earlier.filter(|earlier| earlier.outcome != Outcome::Failed) {
                None => {
                    self.by_value.insert((key, value), self.updates.len());
                }
                Some(_) if failed => {}
                Some(earlier) => {
                    let what = format!(
                        "line {} already sets {key:?} to {value}: published values must be unique",
                        earlier.line
                    );
                    return Err(InputError::at(operation.line, what));
                }
            }
        }
        self.updates.push(Update {
            index,
            operation,
            consent,
            changes,
            record: None,
        });
        Ok(())
    }

    fn on_notes(&mut self, index: u32, subscriber: Subscriber<'a>) -> Result<(), InputError> {
        self.newest_shown
            .extend(subscriber.shown().map(|note| (note.version, index)).max());
        if let Some((earlier, known)) = self.subscribers.get(subscriber.name) {
            let mut pairs = known.notifications.iter().zip(&subscriber.notifications);
            if known.scope != subscriber.scope || pairs.any(|(old, new)| old != new) {
                let what = format!(
                    "the scope or notes of subscriber {} contradict line {}",
                    subscriber.name,
                    self.operation(*earlier).end_line
                );
                return Err(InputError::at(self.operation(index).end_line, what));
            }
            if known.notifications.len() > subscriber.notifications.len() {
                return Ok(());
            }
        }
        self.subscribers
            .insert(subscriber.name, (index, subscriber));
        Ok(())
    }
}
