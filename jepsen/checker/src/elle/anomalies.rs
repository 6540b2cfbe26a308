//! Anomalies that need no cycle search: reads of values that were never written, aborted or intermediate, transactions
//! that contradict themselves, and lost updates.

use super::Consistency;
use super::transactions::{NONE, Step, Transactions};
use super::versions::{Order, Read, Versions};
use crate::history::{Outcome, Value};
use crate::report::Report;
use rustc_hash::FxHashMap;

/// A read of an element that no transaction appended.
pub(super) const UNWRITTEN: &str = "unwritten";
/// A transaction that does not see its own earlier steps, or sees its later ones.
pub(super) const INTERNAL: &str = "internal";
/// A read of an element of a transaction that failed.
pub(super) const G1A: &str = "G1a";
/// An append after an element of a transaction that failed.
pub(super) const DIRTY_UPDATE: &str = "dirty-update";
/// A read between two appends of another transaction.
pub(super) const G1B: &str = "G1b";
/// Two transactions that saw the same version and both appended to it.
pub(super) const LOST_UPDATE: &str = "lost-update";

pub(super) fn find(
    transactions: &Transactions,
    versions: &Versions,
    consistency: Consistency,
    report: &mut Report,
) {
    let repeatable_reads = consistency != Consistency::ReadCommitted;
    find_internal(transactions, versions, repeatable_reads, report);
    let orders = versions.orders.iter().enumerate();
    let first_failed: Vec<Option<usize>> = orders
        .map(|(key, order)| find_in_order(key as u32, order, transactions, report))
        .collect();
    for read in &versions.reads {
        match read.length {
            Some(length) => {
                let order = &versions.orders[read.key as usize];
                let failed = first_failed[read.key as usize].filter(|at| *at < length);
                if let Some(at) = failed {
                    report_aborted(transactions, read, order.elements[at], report);
                }
            }
            None => find_in_misfit(read, transactions, report),
        }
        let last = versions.last_element(read, transactions);
        if last != NONE {
            find_intermediate(transactions, read, last, report);
        }
    }
    if repeatable_reads {
        find_lost_updates(transactions, versions, report);
    }
}

/// Checks a key's longest read. Returns the index of the first element whose transaction failed.
fn find_in_order(
    key: u32,
    order: &Order,
    transactions: &Transactions,
    report: &mut Report,
) -> Option<usize> {
    let mut first_failed = None;
    // The last failed element that no committed append has followed yet.
    let mut last_failed = None;
    for (at, element) in order.elements.iter().enumerate() {
        if *element == NONE {
            report_unwritten(transactions, order.reader, key, order.value(at), report);
        } else if transactions.has_failed(*element) {
            first_failed.get_or_insert(at);
            last_failed = Some(*element);
        } else if let Some(failed) = last_failed.take() {
            report_dirty(transactions, failed, *element, report);
        }
    }
    first_failed
}

/// Checks a read that is not a prefix of its key's longest read, for elements that were never appended or whose
/// transaction failed.
fn find_in_misfit(read: &Read, transactions: &Transactions, report: &mut Report) {
    let mut reported_aborted = false;
    for value in read.list {
        let element = transactions.element(read.key, value);
        if element == NONE {
            report_unwritten(transactions, read.reader, read.key, value, report);
        } else if transactions.has_failed(element) && !reported_aborted {
            reported_aborted = true;
            report_aborted(transactions, read, element, report);
        }
    }
}

fn find_intermediate(transactions: &Transactions, read: &Read, last: u32, report: &mut Report) {
    let element = &transactions.elements[last as usize];
    // A read of a failed transaction is more severe, and is reported as G1a instead.
    if element.is_last || element.writer == read.reader || transactions.has_failed(last) {
        return;
    }
    report.found(G1B, &[read.reader, element.writer], || {
        format!(
            "{} saw key {} up to {}, after which {} appended more to it",
            transactions.name(read.reader),
            transactions.keys[read.key as usize],
            element.value,
            transactions.name(element.writer)
        )
    });
}

/// The content of a key that a transaction must see, given its own steps.
#[derive(Default)]
struct ExpectedList<'a> {
    /// The list that the transaction last read, if reads must be repeatable.
    base: Option<&'a [Value]>,
    /// The elements that it has appended since `base`, or since its start.
    appended: Vec<&'a Value>,
    /// The longest list that it has read, which must not contain its later appends.
    longest: &'a [Value],
}

fn find_internal(
    transactions: &Transactions,
    versions: &Versions,
    repeatable_reads: bool,
    report: &mut Report,
) {
    let mut keys: FxHashMap<u32, ExpectedList> = FxHashMap::default();
    for number in 0..transactions.len() as u32 {
        // Only a successful transaction reports its reads, and a single step cannot contradict itself.
        if transactions.outcome(number) != Outcome::Ok || transactions.steps(number).len() < 2 {
            continue;
        }
        keys.clear();
        for step in transactions.steps(number) {
            let (key, problem) = match *step {
                Step::Append(element) => {
                    let position = versions.positions[element as usize] as usize;
                    let element = &transactions.elements[element as usize];
                    let known = keys.entry(element.key).or_default();
                    known.appended.push(element.value);
                    let problem = known.longest.get(position) == Some(element.value);
                    (
                        element.key,
                        problem.then_some("saw what it appended only later"),
                    )
                }
                Step::Read { key, list } => {
                    let known = keys.entry(key).or_default();
                    let problem = (!known.explains(list))
                        .then_some("did not see what it had read and appended before");
                    if list.len() > known.longest.len() {
                        known.longest = list;
                    }
                    if repeatable_reads {
                        known.base = Some(list);
                        known.appended.clear();
                    }
                    (key, problem)
                }
            };
            if let Some(problem) = problem {
                report.found(INTERNAL, &[number], || {
                    let key = transactions.keys[key as usize];
                    format!(
                        "{} {problem} in the list of key {key}",
                        transactions.name(number)
                    )
                });
            }
        }
    }
}

impl ExpectedList<'_> {
    /// Returns whether `list` ends with the transaction's own appends, preceded by the list that it last read, if any.
    fn explains(&self, list: &[Value]) -> bool {
        let Some(own) = list.len().checked_sub(self.appended.len()) else {
            return false;
        };
        let (prefix, own) = list.split_at(own);
        own.iter().eq(self.appended.iter().copied()) && self.base.is_none_or(|base| base == prefix)
    }
}

/// Finds transactions that read the same version of a key and then appended to it. Only one of them can come first, and
/// the others would have seen its append.
fn find_lost_updates(transactions: &Transactions, versions: &Versions, report: &mut Report) {
    // The transactions, by key and by the length of the list that they read.
    let mut updates: FxHashMap<(u32, usize), Vec<u32>> = FxHashMap::default();
    // For each key that the transaction has used, the length of its first read, until it appends to the key.
    let mut first_reads: FxHashMap<u32, Option<usize>> = FxHashMap::default();
    for reads in versions.reads.chunk_by(|a, b| a.reader == b.reader) {
        let reader = reads[0].reader;
        let mut lengths = reads.iter().map(|read| read.length);
        first_reads.clear();
        for step in transactions.steps(reader) {
            match *step {
                Step::Read { key, .. } => {
                    let length = lengths.next().flatten();
                    first_reads.entry(key).or_insert(length);
                }
                Step::Append(element) => {
                    let key = transactions.elements[element as usize].key;
                    if let Some(length) = first_reads.insert(key, None).flatten() {
                        updates.entry((key, length)).or_default().push(reader);
                    }
                }
            }
        }
    }
    let mut lost: Vec<_> = updates
        .into_iter()
        .filter(|(_, writers)| writers.len() > 1)
        .collect();
    lost.sort_unstable();
    for ((key, length), writers) in lost {
        report.found(LOST_UPDATE, &writers, || {
            let names: Vec<String> = writers
                .iter()
                .map(|number| transactions.name(*number))
                .collect();
            format!(
                "{} all saw {length} elements in the list of key {}, and all appended to it",
                names.join(", "),
                transactions.keys[key as usize]
            )
        });
    }
}

fn report_unwritten(
    transactions: &Transactions,
    reader: u32,
    key: u32,
    value: &Value,
    report: &mut Report,
) {
    report.found(UNWRITTEN, &[reader], || {
        format!(
            "{} saw {value} in the list of key {}, which no transaction appended",
            transactions.name(reader),
            transactions.keys[key as usize]
        )
    });
}

fn report_aborted(transactions: &Transactions, read: &Read, element: u32, report: &mut Report) {
    let element = &transactions.elements[element as usize];
    report.found(G1A, &[read.reader, element.writer], || {
        format!(
            "{} saw {} in the list of key {}, which {} appended, and that failed",
            transactions.name(read.reader),
            element.value,
            transactions.keys[read.key as usize],
            transactions.name(element.writer)
        )
    });
}

fn report_dirty(transactions: &Transactions, failed: u32, after: u32, report: &mut Report) {
    let failed = &transactions.elements[failed as usize];
    let after = &transactions.elements[after as usize];
    report.found(DIRTY_UPDATE, &[failed.writer, after.writer], || {
        format!(
            "{} appended {} to key {} after {} of {}, which failed",
            transactions.name(after.writer),
            after.value,
            transactions.keys[failed.key as usize],
            failed.value,
            transactions.name(failed.writer)
        )
    });
}
