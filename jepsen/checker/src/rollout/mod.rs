//! Checks that the subscribers of a distribution show the states of its log, and that no required consent was skipped.
//! A subscriber's *scope* is the set of key prefixes that it mirrors. It *shows* a state when it hands that state to
//! its application.
//!
//! - `publish` takes a map from keys to new values, where nil deletes the key. No value is published twice.
//! - `consent` is the same, but takes effect only if every affected subscriber accepts it, and `willing` if at least
//!   one does.
//! - `log` returns the committed records in order, as `[[version changes] ...]`. A version is `[epoch version]`.
//! - `shown` returns one subscriber's notes, as `{:scope [prefix ...] :told [[what version state] ...]}`: each state
//!   that it `shows`, and each that its application `accepts` or `refuses`, with the version of its newest committed
//!   state at that time.
//!
//! The last result for the log and for each subscriber counts. A subscriber that consents to an update accepts exactly
//! the resulting state while it still has an older version, because nothing in its scope changes in between. So consent
//! can be verified without a clock. All subscribers must be present for the whole history.

mod records;

use super::CheckResult;
use super::models::unknown_function;
use super::report::Report;
use crate::history::{InputError, Operation, Operations, Outcome, Value};
use records::{Changes, Log, NotificationKind, State, Subscriber, Version, changes};
use rustc_hash::FxHashMap;
use std::collections::{BTreeMap, BTreeSet};

const LOST: &str = "lost";
const TWICE: &str = "twice";
const UNEXPECTED: &str = "unexpected";
const NOT_THE_LOG: &str = "not-the-log";
const BACKWARDS: &str = "backwards";
const REFUSED: &str = "refused";
const PASSED_OVER: &str = "passed-over";

const FINDINGS: &[&str] = &[
    LOST,
    TWICE,
    UNEXPECTED,
    NOT_THE_LOG,
    BACKWARDS,
    REFUSED,
    PASSED_OVER,
];

/// The subscribers whose consent an update needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Consent {
    NotNeeded,
    Any,
    All,
}

/// An update that a client requested.
struct Update<'a> {
    index: u32,
    operation: &'a Operation,
    consent: Consent,
    changes: Changes<'a>,
    /// The index of the update's record in the log.
    record: Option<usize>,
}

#[derive(Default)]
struct History<'a> {
    updates: Vec<Update<'a>>,
    /// The log, with the index of the operation that read it.
    log: Option<(u32, Log<'a>)>,
    subscribers: BTreeMap<&'a Value, (u32, Subscriber<'a>)>,
}

pub fn rollout(operations: &Operations) -> Result<CheckResult, InputError> {
    let mut report = Report::new(FINDINGS);
    let mut history = History::parse(operations, &mut report)?;
    let Some((read, log)) = history.log.take() else {
        return Ok(report.result_unless(Some("the log was not read".to_string())));
    };
    history.find_updates(read, &log, operations, &mut report);
    let mut accepted = Vec::new();
    for (index, subscriber) in history.subscribers.values() {
        check_subscriber(*index, subscriber, &log, &mut report);
        accepted.push(accepted_states(subscriber));
    }
    let with_consent = history.find_missing_consent(&log, &accepted, &mut report);
    let counts = history.subscribers.values();
    let counts = counts.map(|(_, subscriber)| subscriber.notifications.len());
    report.figure("subscribers", history.subscribers.len() as u64);
    report.figure("states", counts.sum::<usize>() as u64);
    report.figure("records", log.records.len() as u64);
    report.figure("with_consent", with_consent);
    let unknown = history.subscribers.is_empty();
    let unknown = unknown.then(|| "no subscriber told what it shows".to_string());
    Ok(report.result_unless(unknown))
}

impl<'a> History<'a> {
    fn parse(operations: &'a Operations, report: &mut Report) -> Result<History<'a>, InputError> {
        let mut history = History::default();
        for (index, operation) in (0..).zip(&operations.all) {
            let consent = match operations.name(operation) {
                "publish" => Consent::NotNeeded,
                "willing" => Consent::Any,
                "consent" => Consent::All,
                name @ ("log" | "shown") => {
                    if operation.outcome == Outcome::Ok {
                        history.on_answer(name, index, operation)?;
                        report.count(operation);
                    }
                    continue;
                }
                other => {
                    let known = "publish, willing, consent, log, shown";
                    return Err(unknown_function(other, operation, known));
                }
            };
            report.count(operation);
            history.updates.push(Update {
                index,
                operation,
                consent,
                changes: changes(&operation.asked, operation)?,
                record: None,
            });
        }
        Ok(history)
    }

    fn on_answer(
        &mut self,
        name: &str,
        index: u32,
        operation: &'a Operation,
    ) -> Result<(), InputError> {
        if name == "log" {
            self.log = Some((index, Log::of(operation)?));
        } else {
            let subscriber = Subscriber::of(operation)?;
            self.subscribers
                .insert(subscriber.name, (index, subscriber));
        }
        Ok(())
    }

    /// Matches each record to its update by value, since values are unique, and reports mismatches.
    fn find_updates(
        &mut self,
        read: u32,
        log: &Log<'a>,
        operations: &Operations,
        report: &mut Report,
    ) {
        let values =
            |changes: &Changes<'a>| changes.values().copied().flatten().collect::<Vec<_>>();
        let mut by_value: FxHashMap<i64, usize> = FxHashMap::default();
        for (index, update) in self.updates.iter().enumerate() {
            by_value.extend(
                values(&update.changes)
                    .into_iter()
                    .map(|value| (value, index)),
            );
        }
        for (index, (version, changed)) in log.records.iter().enumerate() {
            let matching = values(changed)
                .first()
                .and_then(|value| by_value.get(value));
            let Some(update) = matching.map(|matching| &mut self.updates[*matching]) else {
                report.found(UNEXPECTED, &[read], || {
                    format!("record {version} changes {changed:?}, which nobody published")
                });
                continue;
            };
            let line = update.operation.line;
            if update.operation.outcome == Outcome::Failed {
                report.found(UNEXPECTED, &[update.index, read], || {
                    format!(
                        "record {version} is the update of line {line}, which did not take effect"
                    )
                });
            } else if !matches_update(&update.changes, changed) {
                report.found(UNEXPECTED, &[update.index, read], || {
                    format!("record {version} has not all of the update of line {line}, or more: {changed:?}")
                });
            }
            if let Some(first) = update.record.replace(index) {
                let first = log.records[first].0;
                report.found(TWICE, &[update.index, read], || {
                    format!("the update of line {line} took effect at {first} and at {version}")
                });
            }
        }
        let began = operations.all[read as usize].invoked;
        let missing = self.updates.iter().filter(|update| {
            let known = update.operation.outcome == Outcome::Ok && update.operation.ended < began;
            known && update.record.is_none()
        });
        for update in missing {
            let line = update.operation.line;
            report.found(LOST, &[update.index, read], || {
                format!("the update of line {line} was acknowledged and is not in the log")
            });
        }
    }

    /// Reports updates that took effect without the required consent. `accepted` has one entry per subscriber, in
    /// order. Returns the number of applied updates that needed consent and affected some subscriber.
    fn find_missing_consent(
        &self,
        log: &Log<'a>,
        accepted: &[BTreeMap<&State<'a>, Version>],
        report: &mut Report,
    ) -> u64 {
        let mut with_consent = 0;
        for update in &self.updates {
            let Some(record) = update
                .record
                .filter(|_| update.consent != Consent::NotNeeded)
            else {
                continue;
            };
            let (version, changed) = &log.records[record];
            let affected = self.subscribers.values().zip(accepted);
            let affected = affected.filter(|((_, subscriber), _)| subscriber.is_affected(changed));
            let (mut agreed, mut missing) = (0, Vec::new());
            for ((index, subscriber), accepted) in affected {
                let state = log.state(&subscriber.scope, *version);
                match accepted.get(&state).is_some_and(|had| had < version) {
                    true => agreed += 1,
                    false => missing.push((*index, subscriber.name)),
                }
            }
            with_consent += u64::from(agreed + missing.len() > 0);
            if update.consent == Consent::Any && agreed > 0 {
                continue;
            }
            for (index, name) in missing {
                let line = update.operation.line;
                report.found(PASSED_OVER, &[update.index, index], || {
                    format!(
                        "the update of line {line} took effect at {version}, and subscriber {name} had not accepted it before"
                    )
                });
            }
        }
        with_consent
    }
}

/// Returns whether a record has exactly the requested changes. The deletion of an absent key may be missing.
fn matches_update(requested: &Changes<'_>, changed: &Changes<'_>) -> bool {
    let is_present = |(key, value): (&&str, &Option<i64>)| match changed.get(key) {
        Some(found) => found == value,
        None => value.is_none(),
    };
    requested.iter().all(is_present) && changed.keys().all(|key| requested.contains_key(key))
}

/// Checks the states that a subscriber shows, in order.
fn check_subscriber(index: u32, subscriber: &Subscriber<'_>, log: &Log<'_>, report: &mut Report) {
    let (name, mut newest) = (subscriber.name, Version::default());
    let mut refused = BTreeSet::new();
    for note in &subscriber.notifications {
        let version = note.version;
        match note.kind {
            NotificationKind::Accepts => {
                refused.remove(&note.state);
            }
            NotificationKind::Refuses => {
                refused.insert(&note.state);
            }
            NotificationKind::Shows => {
                // After a restart, an unchanged state may carry the older version at which it first arrived.
                if version < newest && note.state != log.state(&subscriber.scope, newest) {
                    report.found(BACKWARDS, &[index], || {
                        format!("subscriber {name} shows {version} after {newest}")
                    });
                }
                newest = newest.max(version);
                let expected = log.state(&subscriber.scope, version);
                if expected != note.state {
                    report.found(NOT_THE_LOG, &[index], || {
                        let shown = &note.state;
                        format!("subscriber {name} shows {shown:?} as {version}, and the log makes {expected:?}")
                    });
                } else if refused.contains(&note.state) {
                    report.found(REFUSED, &[index], || {
                        format!("subscriber {name} shows {version}, which its application refused")
                    });
                }
            }
        }
    }
}

/// Returns the states that the subscriber's application accepted, each with the subscriber's version at the first
/// acceptance.
fn accepted_states<'s, 'a>(subscriber: &'s Subscriber<'a>) -> BTreeMap<&'s State<'a>, Version> {
    let mut accepted = BTreeMap::new();
    let note = subscriber.notifications.iter();
    for note in note.filter(|note| note.kind == NotificationKind::Accepts) {
        accepted.entry(&note.state).or_insert(note.version);
    }
    accepted
}

#[cfg(test)]
mod tests;
