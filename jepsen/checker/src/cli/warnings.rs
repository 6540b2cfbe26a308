//! Finds the reasons why a pass may mean less than it seems to.

use crate::history::{History, Operation, Operations, Outcome, Value};
use rustc_hash::FxHashSet;
use std::mem::discriminant;

/// Returns the most serious warning.
pub(super) fn of_pass(history: &History) -> Option<&'static str> {
    let operations = &history.operations;
    if has_mixed_keys(operations) {
        Some("the keys have different types; 1 and \"1\" are different keys")
    } else if history.rounds() > 1 {
        Some(
            "several processes return and call again at the same time, which can hide a violation; record with a finer clock",
        )
    } else if reads_only_before_updates(operations) {
        Some("all reads ended before the first update began, so a lost update may go unnoticed")
    } else if reads_only_unwritten_keys(operations) {
        Some("no read is of a key that an update used, so a lost update may go unnoticed")
    } else {
        None
    }
}

/// A recorder that crashed after its initial read leaves such a history.
fn reads_only_before_updates(operations: &Operations) -> bool {
    let successes = operations.all.iter().filter(|it| it.outcome == Outcome::Ok);
    let (updates, others): (Vec<_>, Vec<_>) = successes.partition(|it| is_update(operations, it));
    let last_end = others.iter().map(|it| it.ended).max();
    last_end
        .zip(updates.first())
        .is_some_and(|(ended, update)| ended < update.invoked)
}

/// A recorder that chooses random keys from a large range leaves such a history.
fn reads_only_unwritten_keys(operations: &Operations) -> bool {
    let is_read = |it: &&Operation| matches!(operations.name(it), "read" | "get");
    let effective = operations.all.iter();
    let effective = effective.filter(|it| it.outcome != Outcome::Failed);
    let (reads, others): (Vec<_>, Vec<_>) = effective.partition(is_read);
    let Some(written) = (others.iter())
        .map(|it| it.key.as_ref().filter(|_| is_update(operations, it)))
        .collect::<Option<FxHashSet<&Value>>>()
    else {
        return false;
    };
    let is_unwritten = |key| !written.contains(key);
    !written.is_empty() && (reads.iter()).all(|it| it.key.as_ref().is_some_and(is_unwritten))
}

/// Whether the operation changes the state without observing it.
fn is_update(operations: &Operations, operation: &Operation) -> bool {
    let updates = |name: &str| {
        matches!(
            name,
            "write" | "w" | "put" | "add" | "append" | "delete" | "enqueue"
        )
    };
    match (operations.name(operation), operation.asked.elements()) {
        ("txn", Some(steps @ [_, ..])) => steps.iter().all(|step| {
            let name = step.elements().and_then(<[Value]>::first);
            name.and_then(Value::name).is_some_and(updates)
        }),
        (name, _) => updates(name),
    }
}

fn has_mixed_keys(operations: &Operations) -> bool {
    let all = operations.all.iter();
    let mut types = all.filter_map(|operation| operation.key.as_ref().map(discriminant));
    let first = types.next();
    types.any(|other| Some(other) != first)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::testing::{history, operations_of};

    #[test]
    fn reads_of_unwritten_keys_are_noticed() {
        let get = |key| {
            history(&format!(
                r#"{{:process 0 :type :invoke :f :put :key 1 :value "a"}}
                   {{:process 0 :type :ok :f :put :key 1 :value "a"}}
                   {{:process 0 :type :invoke :f :get :key {key}}}
                   {{:process 0 :type :ok :f :get :key {key}}}"#
            ))
        };
        assert!(reads_only_unwritten_keys(&get(2)));
        assert!(!reads_only_unwritten_keys(&get(1)));
    }

    #[test]
    fn a_transaction_is_a_read_or_an_update_by_its_steps() {
        assert!(reads_only_before_updates(&operations_of(
            "0 invoke txn [[:r 1 nil]]
             0 ok txn [[:r 1 nil]]
             0 invoke txn [[:append 1 2]]
             0 ok txn [[:append 1 2]]"
        )));
    }
}
