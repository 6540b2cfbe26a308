//! Explains the loss of set elements: how many acknowledged elements the last read lacks, and when they were added.

use super::checked::Checked;
use super::proof::Proof;
use super::text::{grouped, plural, short};
use crate::Finding;
use crate::history::{Outcome, Value};
use crate::models::argument;
use rustc_hash::FxHashSet;

/// Completes the proof, and returns a sentence if acknowledged elements are lost.
pub(super) fn explain(checked: &Checked, finding: &Finding, proof: &mut Proof) -> Option<String> {
    let ("lost", &[_, missed_by]) = (finding.name, &finding.operations[..]) else {
        return None;
    };
    let read = checked.operation(missed_by);
    let present: FxHashSet<&Value> = read.answered.elements()?.iter().collect();
    let (mut acknowledged, mut missing, mut lost) =
        (FxHashSet::default(), FxHashSet::default(), Vec::new());
    for (index, add) in (0..).zip(&checked.operations.all) {
        if add.key != read.key {
            return None;
        }
        if add.outcome == Outcome::Ok && checked.operations.name(add) == "add" {
            let element = argument(add).ok()?;
            acknowledged.insert(element);
            if add.ended < read.invoked && !present.contains(element) && missing.insert(element) {
                lost.push(index);
            }
        }
    }
    // The checker's total includes elements that were read but not acknowledged.
    let (_, total) = checked
        .result
        .figures
        .iter()
        .find(|(name, _)| *name == "lost")?;
    let others = (*total as usize).checked_sub(lost.len())?;
    let (first, last) = (*lost.first()?, *lost.last()?);

    proof.bars.clear();
    proof.bar(checked, last).role = Some("last lost add".to_string());
    proof.bar(checked, first).role = Some(
        if first == last {
            "lost"
        } else {
            "first lost add"
        }
        .to_string(),
    );
    let bar = proof.bar(checked, missed_by);
    bar.label = format!("read → {}", plural(present.len(), "element"));
    bar.role = Some(
        if first == last {
            "lacks it"
        } else {
            "lacks both"
        }
        .to_string(),
    );
    let examples = lost
        .iter()
        .take(10)
        .filter_map(|add| argument(checked.operation(*add)).ok());
    let examples: Vec<String> = examples.map(short).collect();
    let more = match lost.len() - examples.len() {
        0 => String::new(),
        more => format!(" and {} more", grouped(more)),
    };
    proof.caption = Some(format!(
        "Acknowledged before the last read began, and missing from it: {}{more}.",
        examples.join(", ")
    ));

    let verb = |count| if count == 1 { "is" } else { "are" };
    let mut sentence = format!(
        "{} of {} {} lost.",
        grouped(lost.len()),
        plural(acknowledged.len(), "acknowledged element"),
        verb(lost.len())
    );
    if others > 0 {
        sentence += &format!(
            " So {} {} that a read had seen.",
            verb(others),
            plural(others, "other element")
        );
    }
    proof.lost = lost;
    Some(sentence)
}
