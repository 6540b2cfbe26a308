//! Checks that a transaction's appends to one key appear in the list completely, in order, and next to each other.
//!
//! The dependency graph has one node per transaction, so it cannot show these anomalies. Only the longest read of each
//! key is checked: every other read is a prefix of it, or is reported already.

use super::transactions::{NONE, Step, Transactions};
use super::versions::Versions;
use crate::report::Report;

pub(super) const REORDERED: &str = "reordered-appends";
pub(super) const PARTIAL: &str = "partial-appends";
pub(super) const INTERLEAVED: &str = "interleaved-appends";

pub(super) fn find(transactions: &Transactions, versions: &Versions, report: &mut Report) {
    let element = |number: u32| &transactions.elements[number as usize];
    let mut appends = Vec::new();
    for writer in
        (0..transactions.len() as u32).filter(|writer| versions.committed[*writer as usize])
    {
        appends.clear();
        appends.extend(
            transactions
                .steps(writer)
                .iter()
                .filter_map(|step| match step {
                    Step::Append(number) => Some(*number),
                    Step::Read { .. } => None,
                }),
        );
        // The sort is stable, so the appends to each key keep their order.
        appends.sort_by_key(|number| element(*number).key);
        for of_key in appends.chunk_by(|a, b| element(*a).key == element(*b).key) {
            let key = element(of_key[0]).key as usize;
            let order = &versions.orders[key];
            if order.has_duplicates() {
                continue;
            }
            let defects = of_key.windows(2).filter_map(|pair| {
                let [first, second] =
                    [pair[0], pair[1]].map(|number| versions.positions[number as usize]);
                Some((Defect::of(first, second, order.elements.len())?, pair))
            });
            let Some((defect, pair)) = defects.min() else {
                continue;
            };
            let (first, second) = (element(pair[0]).value, element(pair[1]).value);
            let (name, seen) = match defect {
                Defect::Reversed => (REORDERED, format!("{second} before {first}")),
                Defect::FirstMissing => (PARTIAL, format!("{second} without {first}")),
                Defect::SecondMissing => (
                    PARTIAL,
                    format!("{first} and later elements without {second}"),
                ),
                Defect::Separated => (INTERLEAVED, "other elements between them".to_string()),
            };
            let mut involved = vec![writer, order.reader];
            involved.dedup();
            report.found(name, &involved, || {
                format!(
                    "{} appended {first} and then {second} to key {}, but {} saw {seen}",
                    transactions.name(writer),
                    transactions.keys[key],
                    transactions.name(order.reader)
                )
            });
        }
    }
}

/// A defect of two consecutive appends. Earlier variants can cause later ones, and are reported in their place.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Defect {
    Reversed,
    FirstMissing,
    SecondMissing,
    Separated,
}

impl Defect {
    /// Takes the positions of the two elements in a list of `length` elements.
    fn of(first: u32, second: u32, length: usize) -> Option<Defect> {
        match (first, second) {
            (NONE, NONE) => None,
            (NONE, _) => Some(Defect::FirstMissing),
            // A list that ends between the two is the writer's own read, or G1b.
            (_, NONE) => (first as usize + 1 < length).then_some(Defect::SecondMissing),
            _ if second < first => Some(Defect::Reversed),
            _ => (second > first + 1).then_some(Defect::Separated),
        }
    }
}
