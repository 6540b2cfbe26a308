//! Checks the final values: each was written by a step that did not definitely fail, and nothing was appended twice.
//!
//! Workloads use a unique text for every value and every appended piece, so each can be traced back to its step.

use crate::sim::history::{EventKind, History, Line};
use crate::sim::workload::{Operation, Step};
use std::collections::{BTreeMap, BTreeSet};

/// The texts that the steps wrote, with the steps' outcomes.
#[derive(Default)]
struct WrittenTexts {
    /// For each text, whether its step definitely failed.
    failed: BTreeMap<String, bool>,
}

/// Checks `values`, the final values of all objects, against the history.
pub fn values_are_explained(history: &History, values: &[String]) -> Result<(), String> {
    let written = written_texts(history);
    for value in values {
        let mut seen = BTreeSet::new();
        for piece in pieces(value) {
            match written.failed.get(piece) {
                None => return Err(format!("{piece} in {value} was never written")),
                Some(true) => return Err(format!("{piece} in {value} is of a step that failed")),
                Some(false) => {}
            }
            if !seen.insert(piece) {
                return Err(format!("{piece} is in {value} more than once"));
            }
        }
    }
    Ok(())
}

/// Collects the written texts. A step has definitely failed only if every attempt under its request id did, because a
/// later retry of the id may succeed or end with an unknown outcome.
fn written_texts(history: &History) -> WrittenTexts {
    let mut written = WrittenTexts::default();
    let mut texts_of: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let mut pending: BTreeMap<u64, &Line> = BTreeMap::new();
    for line in history.lines() {
        if line.kind == EventKind::Invoke {
            pending.insert(line.client, line);
        } else {
            pending.remove(&line.client);
            on_completed(
                &mut written,
                &mut texts_of,
                line,
                line.kind == EventKind::Failed,
            );
        }
    }
    // A step that never completed has an unknown outcome.
    for line in pending.into_values() {
        on_completed(&mut written, &mut texts_of, line, false);
    }
    written
}

fn on_completed<'a>(
    written: &mut WrittenTexts,
    texts_of: &mut BTreeMap<&'a str, Vec<String>>,
    line: &'a Line,
    failed: bool,
) {
    let id = line.request.as_deref();
    if let (Step::Again, Some(id)) = (&line.step, id) {
        record(written, texts_of.get(id).map_or(&[], Vec::as_slice), failed);
        return;
    }
    let texts = texts(&line.step);
    record(written, &texts, failed);
    // A retry repeats the original update. It never repeats a `Misuse` step, which sends other content under the same
    // id.
    if let (Step::Update { .. }, Some(id)) = (&line.step, id) {
        texts_of.insert(id, texts);
    }
}

fn record(written: &mut WrittenTexts, texts: &[String], failed: bool) {
    for text in texts {
        let slot = written.failed.entry(text.clone()).or_insert(failed);
        *slot &= failed;
    }
}

fn texts(step: &Step) -> Vec<String> {
    let operations = match step {
        Step::Update { operations, .. } | Step::Misuse { operations } => operations,
        Step::Read { .. } | Step::Again => return Vec::new(),
    };
    let text = |operation: &Operation| match operation {
        Operation::Put { value, .. } | Operation::Set { value, .. } => Some(value.clone()),
        Operation::Append { data, .. } => Some(data.clone()),
        _ => None,
    };
    operations.iter().filter_map(text).collect()
}

/// Splits a value into its initial text and the appended pieces, each of which is in brackets.
fn pieces(value: &str) -> impl Iterator<Item = &str> {
    let mut pieces: Vec<&str> = Vec::new();
    let mut rest = value;
    while let Some(open) = rest.find('[') {
        if open > 0 {
            pieces.push(&rest[..open]);
        }
        let close = rest[open..]
            .find(']')
            .map_or(rest.len(), |at| open + at + 1);
        pieces.push(&rest[open..close]);
        rest = &rest[close..];
    }
    if !rest.is_empty() {
        pieces.push(rest);
    }
    pieces.into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(kind: EventKind) -> History {
        let operations = vec![Operation::Append {
            key: "k".to_string(),
            component: String::new(),
            data: "[1.1]".to_string(),
        }];
        let mut history = History::default();
        for kind in [EventKind::Invoke, kind] {
            history.push(Line {
                index: 0,
                time_us: 0,
                client: 1,
                kind,
                request: Some("c:1".to_string()),
                step: Step::Update {
                    operations: operations.clone(),
                    conditions: Vec::new(),
                    copies: 0,
                },
                result: None,
                pair: None,
            });
        }
        history
    }

    #[test]
    fn a_value_needs_a_step_that_may_have_run_and_counts_once() {
        let is = |kind, value: &str| values_are_explained(&history(kind), &[value.to_string()]);
        assert!(is(EventKind::Ok, "[1.1]").is_ok());
        assert!(is(EventKind::Unknown, "[1.1]").is_ok());
        assert!(is(EventKind::Failed, "[1.1]").is_err());
        assert!(is(EventKind::Ok, "[1.1][1.1]").is_err());
        assert!(is(EventKind::Ok, "[2.1]").is_err());
    }

    #[test]
    fn a_retry_after_a_definite_failure_decides_the_outcome() {
        let is = |kind| {
            let mut history = history(EventKind::Failed);
            for kind in [EventKind::Invoke, kind] {
                let last = history.lines()[0].clone();
                let step = Step::Again;
                history.push(Line { kind, step, ..last });
            }
            values_are_explained(&history, &["[1.1]".to_string()])
        };
        assert!(is(EventKind::Ok).is_ok());
        assert!(is(EventKind::Unknown).is_ok());
        assert!(is(EventKind::Failed).is_err());
    }
}
