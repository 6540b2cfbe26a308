//! Infers each key's version order from its longest read. Every other read must be a prefix of it.
//!
//! Such a read is represented by its length. A read that is not a prefix (a *misfit*) keeps its list.

use super::transactions::{NONE, Step, Transactions};
use crate::history::{Outcome, Value};
use crate::report::Report;
use rustc_hash::FxHashSet;

pub(super) const DUPLICATE_ELEMENTS: &str = "duplicate-elements";
pub(super) const INCOMPATIBLE_ORDER: &str = "incompatible-order";

#[derive(Default, Debug)]
pub(super) struct Order<'a> {
    /// The longest read.
    longest: &'a [Value],
    /// The transaction that made the longest read.
    pub reader: u32,
    /// The read's elements up to the first duplicate, with [`NONE`] for a value that no transaction appended.
    pub elements: Vec<u32>,
    /// True if no read contradicts the order or itself, so that unread elements must come after it.
    pub certain: bool,
}

impl<'a> Order<'a> {
    pub fn has_duplicates(&self) -> bool {
        self.elements.len() < self.longest.len()
    }

    pub fn starts_with(&self, list: &[Value]) -> bool {
        self.longest.starts_with(list)
    }

    pub fn value(&self, at: usize) -> &'a Value {
        &self.longest[at]
    }
}

#[derive(Debug)]
pub(super) struct Read<'a> {
    pub reader: u32,
    pub key: u32,
    pub list: &'a [Value],
    /// The length of the prefix that was read, or `None` if the list is not a prefix of the order.
    pub length: Option<usize>,
}

#[derive(Debug)]
pub(super) struct Versions<'a> {
    /// The version order of each key.
    pub orders: Vec<Order<'a>>,
    /// The reads of transactions that definitely committed.
    pub reads: Vec<Read<'a>>,
    /// For each element, whether some read saw it.
    pub seen: Vec<bool>,
    /// For each element, its index in its key's order, or [`NONE`].
    pub positions: Vec<u32>,
    /// For each transaction, whether it is known to have committed.
    pub committed: Vec<bool>,
}

impl<'a> Versions<'a> {
    pub fn of(transactions: &Transactions<'a>, report: &mut Report) -> Versions<'a> {
        let mut versions = Versions {
            orders: longest_reads(transactions),
            reads: Vec::new(),
            seen: vec![false; transactions.elements.len()],
            positions: vec![NONE; transactions.elements.len()],
            committed: Vec::new(),
        };
        versions.build_orders(transactions, report);
        versions.measure_reads(transactions, report);
        versions.committed = committed(transactions, &versions.seen);
        versions
    }

    /// Returns the last element of a read.
    pub fn last_element(&self, read: &Read<'a>, transactions: &Transactions<'a>) -> u32 {
        match (read.length, read.list.last()) {
            (_, None) => NONE,
            (Some(length), _) => self.orders[read.key as usize].elements[length - 1],
            (None, Some(value)) => transactions.element(read.key, value),
        }
    }

    /// Counts the appends that no read saw, although one of their key began after they were acknowledged.
    pub fn missed_appends(&self, transactions: &Transactions) -> usize {
        let operation = |number: u32| &transactions.operations.all[number as usize];
        let mut last_reads = vec![0; self.orders.len()];
        // The reads are in order of invocation.
        for read in &self.reads {
            last_reads[read.key as usize] = operation(read.reader).invoked;
        }
        let elements = transactions.elements.iter().zip(&self.seen);
        let missed = elements.filter(|(element, seen)| {
            !**seen && operation(element.writer).ended < last_reads[element.key as usize]
        });
        missed.count()
    }

    fn build_orders(&mut self, transactions: &Transactions<'a>, report: &mut Report) {
        let mut unwritten: FxHashSet<&Value> = FxHashSet::default();
        for (key, order) in self.orders.iter_mut().enumerate() {
            unwritten.clear();
            order.elements.reserve_exact(order.longest.len());
            for value in order.longest {
                let element = transactions.element(key as u32, value);
                // Each element belongs to one key, so only this order can have marked it.
                let is_new = match element {
                    NONE => unwritten.insert(value),
                    _ => !std::mem::replace(&mut self.seen[element as usize], true),
                };
                if !is_new {
                    order.certain = false;
                    report_duplicate(transactions, order.reader, key as u32, value, report);
                    break;
                }
                if element != NONE {
                    self.positions[element as usize] = order.elements.len() as u32;
                }
                order.elements.push(element);
            }
        }
    }

    /// Records each read with its prefix length, and reports the reads that are not a prefix of the longest one.
    fn measure_reads(&mut self, transactions: &Transactions<'a>, report: &mut Report) {
        for read in reads(transactions) {
            let order = &mut self.orders[read.key as usize];
            let fits = order.starts_with(read.list);
            let length = read.list.len();
            if fits && length <= order.elements.len() {
                let length = Some(length);
                self.reads.push(Read { length, ..read });
                continue;
            }
            order.certain = false;
            if !fits {
                let longest = order.reader;
                report_misfit(transactions, &read, longest, report);
            }
            for value in read.list {
                let element = transactions.element(read.key, value);
                if element != NONE {
                    self.seen[element as usize] = true;
                }
            }
            self.reads.push(read);
        }
    }
}

fn reads<'a, 't>(transactions: &'t Transactions<'a>) -> impl Iterator<Item = Read<'a>> + 't {
    let numbers = 0..transactions.len() as u32;
    numbers.flat_map(move |reader| {
        let steps = transactions.steps(reader).iter();
        steps.filter_map(move |step| match *step {
            Step::Append(_) => None,
            Step::Read { key, list } => Some(Read {
                reader,
                key,
                list,
                length: None,
            }),
        })
    })
}

fn longest_reads<'a>(transactions: &Transactions<'a>) -> Vec<Order<'a>> {
    let mut orders: Vec<Order> = Vec::new();
    orders.resize_with(transactions.keys.len(), || Order {
        longest: &[],
        reader: NONE,
        elements: Vec::new(),
        certain: true,
    });
    for read in reads(transactions) {
        let order = &mut orders[read.key as usize];
        if order.reader == NONE || read.list.len() > order.longest.len() {
            (order.longest, order.reader) = (read.list, read.reader);
        }
    }
    orders
}

fn report_misfit(transactions: &Transactions, read: &Read, longest: u32, report: &mut Report) {
    let mut seen: FxHashSet<&Value> = FxHashSet::default();
    if let Some(value) = read.list.iter().find(|value| !seen.insert(value)) {
        report_duplicate(transactions, read.reader, read.key, value, report);
        return;
    }
    report.found(INCOMPATIBLE_ORDER, &[read.reader, longest], || {
        format!(
            "{} and {} saw lists of key {} of which neither is a prefix of the other",
            transactions.name(read.reader),
            transactions.name(longest),
            transactions.keys[read.key as usize]
        )
    });
}

fn report_duplicate(
    transactions: &Transactions,
    reader: u32,
    key: u32,
    value: &Value,
    report: &mut Report,
) {
    report.found(DUPLICATE_ELEMENTS, &[reader], || {
        format!(
            "{} saw {value} more than once in the list of key {}",
            transactions.name(reader),
            transactions.keys[key as usize]
        )
    });
}

/// Returns which transactions committed. One with an unknown outcome did if a read saw any of its appends.
fn committed(transactions: &Transactions, seen: &[bool]) -> Vec<bool> {
    let numbers = 0..transactions.len() as u32;
    let is_committed = |number: u32| match transactions.outcome(number) {
        Outcome::Ok => true,
        Outcome::Failed => false,
        Outcome::Unknown => transactions.steps(number).iter().any(|step| match step {
            Step::Append(element) => seen[*element as usize],
            Step::Read { .. } => false,
        }),
    };
    numbers.map(is_committed).collect()
}
