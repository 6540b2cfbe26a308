//! Checks the log against the requested updates. `log` is the longest read of it, and `read` that operation's index.

use super::history::History;
use super::records::{Changes, Log, Version};
use super::{LOST, NOT_THE_LOG, REORDERED, TWICE, UNEXPECTED};
use crate::history::Outcome;
use crate::report::Report;

/// Matches each record to its update by value, and reports mismatches.
pub fn match_updates<'a>(history: &mut History<'a>, read: u32, log: &Log<'a>, report: &mut Report) {
    for (index, (version, changed)) in log.records.iter().enumerate() {
        let matching = changed
            .iter()
            .find_map(|(key, value)| history.by_value.get(&(*key, (*value)?)));
        let Some(update) = matching.map(|matching| &mut history.updates[*matching]) else {
            report.found(UNEXPECTED, &[read], || {
                format!("record {version} changes {changed:?}, which no client published")
            });
            continue;
        };
        let line = update.operation.line;
        if update.operation.outcome == Outcome::Failed {
            report.found(UNEXPECTED, &[update.index, read], || {
                format!("record {version} is the update of line {line}, which failed")
            });
        } else if !matches_update(&update.changes, changed, *version, log) {
            report.found(UNEXPECTED, &[update.index, read], || {
                format!("record {version} differs from the update of line {line}: {changed:?}")
            });
        }
        if let Some(first) = update.record.replace(index) {
            let first = log.records[first].0;
            report.found(TWICE, &[update.index, read], || {
                format!("the update of line {line} took effect at {first} and at {version}")
            });
        }
    }
}

/// Returns whether a record has exactly the requested changes. The deletion of an absent key may be missing.
fn matches_update(requested: &Changes, changed: &Changes, version: Version, log: &Log) -> bool {
    let is_present = |(key, value): (&&str, &Option<i64>)| match changed.get(key) {
        Some(found) => found == value,
        None => value.is_none() && !log.existed_before(key, version),
    };
    requested.iter().all(is_present) && changed.keys().all(|key| requested.contains_key(key))
}

pub fn check_prefixes(reads: &[(u32, Log)], read: u32, log: &Log, report: &mut Report) {
    for (index, other) in reads {
        let mut pairs = other.records.iter().zip(&log.records);
        if let Some(((version, _), _)) = pairs.find(|(one, other)| one != other) {
            report.found(NOT_THE_LOG, &[*index, read], || {
                format!("two reads of the log differ at record {version}")
            });
        }
    }
}

/// Reports updates that were invoked after a response had reported their version or a later one.
pub fn check_real_time(history: &History, reads: &[(u32, Log)], log: &Log, report: &mut Report) {
    let applied = history
        .updates
        .iter()
        .filter_map(|update| Some((log.records[update.record?].0, update.index)));
    let ends = reads
        .iter()
        .filter_map(|(index, log)| Some((log.records.last()?.0, *index)));
    let mut responses: Vec<_> = applied
        .clone()
        .chain(ends)
        .chain(history.newest_shown.iter().copied())
        .collect();
    responses.sort_by_key(|(_, index)| history.operation(*index).ended);
    let mut responses = responses.into_iter().peekable();
    let mut newest = None;
    for (version, index) in applied {
        let update = history.operation(index);
        while let Some(response) =
            responses.next_if(|(_, by)| history.operation(*by).ended < update.invoked)
        {
            newest = newest.max(Some(response));
        }
        if let Some((reached, by)) = newest
            && reached >= version
        {
            report.found(REORDERED, &[by, index], || {
                let (line, before) = (update.line, history.operation(by).end_line);
                format!("the update of line {line} has version {version}, but the log had reached {reached} by line {before}")
            });
        }
    }
}

/// Reports acknowledged updates that the last read lacks. Returns whether all acknowledged updates have a record.
pub fn find_lost(history: &History, (read, last): &(u32, Log), report: &mut Report) -> bool {
    let mut complete = true;
    for update in history
        .updates
        .iter()
        .filter(|update| update.operation.outcome == Outcome::Ok)
    {
        complete &= update.record.is_some();
        let is_due = update.operation.ended < history.operation(*read).invoked;
        if is_due
            && update
                .record
                .is_none_or(|record| record >= last.records.len())
        {
            let line = update.operation.line;
            report.found(LOST, &[update.index, *read], || {
                format!("the update of line {line} was acknowledged and is not in the log")
            });
        }
    }
    complete
}
