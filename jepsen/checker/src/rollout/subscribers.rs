//! Checks the subscribers' notes against the log: the states that they showed, and their consent.

use super::history::{Consent, History};
use super::records::{Log, Notification, NotificationKind, State, Subscriber, Version, in_scope};
use super::{BACKWARDS, NOT_THE_LOG, PASSED_OVER, REFUSED};
use crate::history::Outcome;
use crate::report::Report;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::Excluded;

/// Checks the shown states. Returns false if one may stem from updates that took effect after the log was read.
pub fn check_states(history: &History, log: &Log, report: &mut Report) -> bool {
    let pending = history
        .updates
        .iter()
        .filter(|update| update.record.is_none() && update.operation.outcome != Outcome::Failed);
    let pending: BTreeSet<_> = pending.flat_map(|update| update.changes.clone()).collect();
    let end = log.records.last().map(|(version, _)| *version);
    let mut decided = true;
    for (index, subscriber) in history.subscribers.values() {
        check_sequence(*index, subscriber, report);
        for Notification { version, state, .. } in subscriber.shown() {
            let expected = log.state(&subscriber.scope, *version);
            if expected == *state {
                continue;
            }
            let mut differing = state
                .keys()
                .chain(expected.keys())
                .filter(|key| state.get(*key) != expected.get(*key));
            let is_pending = |key: &&str| {
                in_scope(&subscriber.scope, key)
                    && pending.contains(&(*key, state.get(key).copied()))
            };
            if Some(*version) > end && differing.all(is_pending) {
                decided = false;
                continue;
            }
            let name = subscriber.name;
            report.found(NOT_THE_LOG, &[*index], || {
                format!(
                    "subscriber {name} shows {state:?} as {version}, but the log has {expected:?}"
                )
            });
        }
    }
    decided
}

/// Reports shown states that are older than an earlier one, or that the application has refused.
fn check_sequence(index: u32, subscriber: &Subscriber, report: &mut Report) {
    let name = subscriber.name;
    let mut newest = None;
    let mut refused = BTreeSet::new();
    for Notification {
        kind,
        version,
        state,
    } in &subscriber.notifications
    {
        match kind {
            NotificationKind::Accepts => {
                refused.remove(state);
            }
            NotificationKind::Refuses => {
                refused.insert(state);
            }
            NotificationKind::Shows => {
                // After a restart, an unchanged state may carry the older version at which it first arrived.
                if let Some((newer, newer_state)) = newest
                    && version < newer
                    && state != newer_state
                {
                    report.found(BACKWARDS, &[index], || {
                        format!("subscriber {name} shows {version} after {newer}")
                    });
                }
                newest = newest.max(Some((version, state)));
                if refused.contains(state) {
                    report.found(REFUSED, &[index], || {
                        format!("subscriber {name} shows {version}, which its application refused")
                    });
                }
            }
        }
    }
}

/// Reports updates that took effect without the required consent. Returns false if a consent may be in notes that were
/// not read. `read` is the operation that returned `log`.
pub fn check_consent(history: &History, read: u32, log: &Log, report: &mut Report) -> bool {
    let voters: Vec<_> = history
        .subscribers
        .values()
        .map(|(index, subscriber)| Voter::new(*index, subscriber))
        .collect();
    let (mut with_consent, mut decided) = (0, true);
    for update in &history.updates {
        let Some(record) = update
            .record
            .filter(|_| update.consent != Consent::NotNeeded)
        else {
            continue;
        };
        let (version, changed) = &log.records[record];
        let affected = voters
            .iter()
            .filter(|voter| voter.subscriber.is_affected(changed));
        let (agreed, missing): (Vec<&Voter>, Vec<_>) =
            affected.partition(|voter| voter.consented(*version, log));
        with_consent += u64::from(agreed.len() + missing.len() > 0);
        if update.consent == Consent::Any && !agreed.is_empty() {
            continue;
        }
        let committed = update.operation.ended.min(history.operation(read).ended);
        let (skipped, read_early): (Vec<&Voter>, Vec<_>) = missing.into_iter().partition(|voter| {
            history.operation(voter.index).invoked > committed
                || voter.shown.range(version..).next().is_some()
        });
        decided &= read_early.is_empty();
        if update.consent == Consent::Any && !(read_early.is_empty() && history.unread.is_empty()) {
            continue;
        }
        for voter in skipped {
            let (line, name) = (update.operation.line, voter.subscriber.name);
            report.found(PASSED_OVER, &[update.index, voter.index], || {
                format!("the update of line {line} took effect at {version}, and subscriber {name} had not accepted it before")
            });
        }
    }
    report.figure("with_consent", with_consent);
    decided
}

/// A subscriber's notes, indexed for looking up its consent.
struct Voter<'a> {
    index: u32,
    subscriber: &'a Subscriber<'a>,
    /// The accepted states, each with the versions that the subscriber had reached when it accepted.
    accepted: BTreeMap<&'a State<'a>, BTreeSet<Version>>,
    shown: BTreeMap<Version, &'a State<'a>>,
}

impl<'a> Voter<'a> {
    fn new(index: u32, subscriber: &'a Subscriber<'a>) -> Self {
        let mut voter = Voter {
            index,
            subscriber,
            accepted: BTreeMap::new(),
            shown: BTreeMap::new(),
        };
        for note in &subscriber.notifications {
            match note.kind {
                NotificationKind::Shows => {
                    voter.shown.insert(note.version, &note.state);
                }
                NotificationKind::Accepts => {
                    let newest = voter.shown.keys().next_back().unwrap_or(&note.version);
                    voter
                        .accepted
                        .entry(&note.state)
                        .or_default()
                        .insert(note.version.max(*newest));
                }
                NotificationKind::Refuses => {}
            }
        }
        voter
    }

    /// Returns whether the subscriber consented to the record at `version`. A deletion can restore an old state, whose
    /// acceptance at that time is no consent to the deletion.
    fn consented(&self, version: Version, log: &Log) -> bool {
        let scope = &self.subscriber.scope;
        let result = log.state(scope, version);
        let Some(accepted) = self.accepted.get(&result) else {
            return false;
        };
        accepted.range(..version).rev().any(|had| {
            let mut between = self.shown.range((Excluded(*had), Excluded(version)));
            between.all(|(_, state)| **state == result || **state == log.state(scope, *had))
        })
    }
}
