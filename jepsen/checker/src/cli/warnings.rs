//! Finds the reasons why a pass may mean less than it seems to.

use crate::history::{History, Operations, Outcome};
use std::mem::discriminant;

/// Returns the most serious warning.
pub(super) fn of_pass(history: &History) -> Option<&'static str> {
    let operations = &history.operations;
    if all_successes(operations, |_| false) {
        Some("no operation succeeded, so this history says nothing about the system")
    } else if has_reads(operations) && all_successes(operations, |f| !is_read(f)) {
        Some("no read succeeded, so this history says little about the system")
    } else if has_mixed_keys(operations) {
        Some("the keys have different types; 1 and \"1\" are different keys")
    } else if history.rounds() > 1 {
        Some(
            "several processes return and call again at the same time, which can hide a violation; record with a finer clock",
        )
    } else {
        None
    }
}

fn all_successes(operations: &Operations, accepts: impl Fn(&str) -> bool) -> bool {
    let mut all = operations.all.iter();
    all.all(|operation| operation.outcome != Outcome::Ok || accepts(operations.name(operation)))
}

fn is_read(f: &str) -> bool {
    matches!(f, "read" | "get")
}

fn has_reads(operations: &Operations) -> bool {
    operations.names.iter().any(|f| is_read(f))
}

fn has_mixed_keys(operations: &Operations) -> bool {
    let all = operations.all.iter();
    let mut types = all.filter_map(|operation| operation.key.as_ref().map(discriminant));
    let first = types.next();
    types.any(|other| Some(other) != first)
}
