//! Checks registers whose reads may be stale: the updates are linearizable, and each read returns a value that was
//! written. Values are unique.

use super::CheckerReport;
use crate::checker::history::{InputError, Operation, Operations, Outcome};
use crate::checker::linearizable::ModelKind;
use crate::checker::{CheckResult, Finding, Verdict};
use std::collections::HashMap;
use std::time::Instant;

/// The property for which a read is no evidence.
pub const ORDER_OF_UPDATES: &str = "linearizability of the updates";
const UNEXPECTED: &str = "unexpected";
const FINDINGS_MAX: usize = 20;

pub fn judge(
    history: &Operations,
    deadline: Option<Instant>,
) -> Result<Vec<CheckerReport>, InputError> {
    let is_update = |operation: &&Operation| history.name(operation) != "read";
    let updates = Operations {
        all: history.all.iter().filter(is_update).cloned().collect(),
        names: history.names.clone(),
        events: history.events,
    };
    let kind = ModelKind::CasRegisterKv;
    let order = CheckerReport::linearizable_before("cas-register-kv", &updates, kind, deadline)?;
    let values = CheckerReport::of("read-values", history, unexpected_reads(history));
    Ok(vec![
        order.with_property(ORDER_OF_UPDATES),
        values.with_property("reads of written values"),
    ])
}

fn unexpected_reads(history: &Operations) -> CheckResult {
    let (mut written_at, mut reads) = (HashMap::new(), Vec::new());
    for (index, operation) in (0..).zip(&history.all) {
        match (history.name(operation), operation.outcome) {
            ("read", Outcome::Ok) => reads.push((index, operation)),
            ("read", _) | (_, Outcome::Failed) => {}
            _ => {
                let value = operation
                    .asked
                    .pair()
                    .map_or(&operation.asked, |(_, new)| new);
                written_at.insert((&operation.key, value), operation.invoked);
            }
        }
    }
    let unexpected = reads.iter().filter(|(_, read)| {
        let written_at = written_at.get(&(&read.key, &read.answered));
        !read.answered.is_nil() && written_at.is_none_or(|at| *at > read.ended)
    });
    let findings = unexpected
        .clone()
        .take(FINDINGS_MAX)
        .map(|(index, read)| Finding {
            name: UNEXPECTED,
            text: format!(
                "the read of line {} saw {}, whose write failed, began later or does not exist",
                read.line, read.answered
            ),
            operations: vec![*index],
        });
    let count = unexpected.count() as u64;
    CheckResult {
        verdict: match count {
            0 => Verdict::Holds,
            _ => Verdict::Violated(findings.collect()),
        },
        operations: reads.len(),
        unknown: 0,
        figures: vec![(UNEXPECTED, count)],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::history::read::read_from;
    use std::io::Cursor;

    /// Returns which of the two checks find a violation in this sequence of (outcome, function, value).
    fn violated(operations: &[(&str, &str, &str)]) -> Vec<bool> {
        let mut text = String::new();
        for (outcome, f, value) in operations {
            for kind in ["invoke", outcome] {
                text += &format!(
                    r#"{{"process":0,"type":"{kind}","f":"{f}","key":1,"value":{value}}}"#
                );
                text.push('\n');
            }
        }
        let history = Operations::collect(read_from(Cursor::new(text), None).unwrap().1).unwrap();
        let reports = judge(&history, None).unwrap();
        reports.iter().map(CheckerReport::is_violated).collect()
    }

    #[test]
    fn only_reads_may_be_stale() {
        let start = [
            ("ok", "write", "1"),
            ("ok", "cas", "[1,2]"),
            ("fail", "write", "3"),
        ];
        let then = |last| violated(&[&start[..], &[last]].concat());
        assert_eq!(then(("ok", "read", "1")), [false, false]);
        assert_eq!(then(("ok", "read", "null")), [false, false]);
        assert_eq!(then(("ok", "read", "3")), [false, true]);
        assert_eq!(then(("ok", "cas", "[1,4]")), [true, false]);
    }
}
