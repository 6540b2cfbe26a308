//! Explains anomalies of list-append transactions that are not cycles.

use super::checked::Checked;
use super::proof::Proof;
use super::text::short;
use crate::history::Value;
use std::collections::BTreeMap;

/// The characters of a value in a bar. Any step of a transaction may be the wrong one, and there are few bars.
const VALUE_CHARACTERS: usize = 90;
const KEYS_MAX: usize = 3;

/// Names the transactions as the findings do, and says where two of them read different elements. The bars cannot show
/// that, because they have only the ends of long lists.
pub(super) fn annotate(checked: &Checked, proof: &mut Proof) {
    for bar in &mut proof.bars {
        let steps = checked.label(checked.operation(bar.operation), VALUE_CHARACTERS);
        bar.label = format!("T{}: {steps}", bar.operation);
    }
    let [one, other] = &proof.bars[..] else {
        return;
    };
    let (one, other) = (one.operation, other.operation);
    let other_reads = reads(checked, other);
    let differences = reads(checked, one).into_iter().filter_map(|(key, list)| {
        let mut pairs = (1..).zip(list.iter().zip(*other_reads.get(key)?));
        let (position, (left, right)) = pairs.find(|(_, (left, right))| left != right)?;
        let [key, left, right] = [key, left, right].map(short);
        Some(format!(
            "Element {position} of key {key} is {left} in T{one}, and {right} in T{other}."
        ))
    });
    proof.caption = differences
        .take(KEYS_MAX)
        .reduce(|all, next| all + " " + &next);
}

/// Returns the last list that a transaction read from each key.
fn reads<'a>(checked: &Checked<'a>, transaction: u32) -> BTreeMap<&'a Value, &'a [Value]> {
    let steps = checked
        .operation(transaction)
        .answered
        .elements()
        .unwrap_or_default();
    let read = |step: &'a Value| match step.elements()? {
        [function, key, list] if function.name() != Some("append") => Some((key, list.elements()?)),
        _ => None,
    };
    steps.iter().filter_map(read).collect()
}
