//! Builds the dependency graph of the transactions.
//!
//! `ww` leads from a writer to the writer of the next element, `wr` from a writer to a read that saw its element last,
//! and `rw` from a read to the writer of the first element that it missed. Further edges give process order and
//! real-time order.
//!
//! The graph's size is linear in the history. Where many nodes would each have edges to many others, auxiliary nodes
//! connect them. For real time these are *barriers*: a completed transaction leads to the next barrier, each barrier to
//! the following one, and the latest barrier to each transaction that begins:
//!
//! ```text
//!     T1 ended     T2 ended
//!         \           \
//!       barrier ---> barrier ---> …
//!            \            \
//!          T3 begins    T4 begins
//! ```

use super::Consistency;
use super::transactions::{NONE, Transactions};
use super::versions::{Order, Versions};
use crate::graph::{Edge, Graph, Mask};
use crate::history::{NEVER, Outcome};
use rustc_hash::FxHashMap;

pub(super) const WW: Mask = 1;
pub(super) const WR: Mask = 1 << 1;
pub(super) const RW: Mask = 1 << 2;
pub(super) const PROCESS: Mask = 1 << 3;
pub(super) const REALTIME: Mask = 1 << 4;
/// An edge out of an auxiliary node. Every search follows it, because the edge into that node determines the kind.
pub(super) const LINK: Mask = 1 << 5;

pub(super) struct Dependencies {
    /// The first nodes are the transactions, by number. The auxiliary nodes follow.
    pub graph: Graph,
    pub consistency: Consistency,
}

struct Builder<'a> {
    transactions: &'a Transactions<'a>,
    versions: &'a Versions<'a>,
    edges: Vec<Edge>,
    nodes: u32,
}

impl Dependencies {
    pub fn of(
        transactions: &Transactions,
        versions: &Versions,
        consistency: Consistency,
    ) -> Dependencies {
        let mut builder = Builder {
            transactions,
            versions,
            edges: Vec::new(),
            nodes: transactions.len() as u32,
        };
        let mut ends = builder.add_orders();
        builder.add_reads(&mut ends);
        builder.add_unseen(&ends);
        if consistency == Consistency::StrictSerializable {
            builder.add_processes();
            builder.add_real_time();
        }
        let graph = Graph::new(builder.nodes as usize, &builder.edges);
        Dependencies { graph, consistency }
    }
}

/// For one key, the writer that follows each prefix of its order, and the readers of the whole order.
struct KeyOrder {
    /// For each length the transaction that appended the next element; [`NONE`] at the end.
    next: Vec<u32>,
    /// The transaction that appended the last element.
    last: u32,
    /// The transactions that read the whole order.
    readers: Vec<u32>,
}

impl Builder<'_> {
    fn edge(&mut self, from: u32, to: u32, kind: Mask, about: u32) {
        if from != to {
            let edge = Edge {
                from,
                to,
                kind,
                about,
            };
            self.edges.push(edge);
        }
    }

    fn node(&mut self) -> u32 {
        self.nodes += 1;
        self.nodes - 1
    }

    fn add_orders(&mut self) -> Vec<KeyOrder> {
        let mut ends = Vec::with_capacity(self.versions.orders.len());
        for (key, order) in self.versions.orders.iter().enumerate() {
            let writers = self.writers(order);
            let mut last = NONE;
            for writer in writers.iter().copied().filter(|writer| *writer != NONE) {
                if last != NONE {
                    self.edge(last, writer, WW, key as u32);
                }
                last = writer;
            }
            ends.push(KeyOrder {
                next: next_writers(&writers),
                last,
                readers: Vec::new(),
            });
        }
        ends
    }

    /// Returns the writer of each element, or `NONE` if no transaction appended it or the writer failed.
    fn writers(&self, order: &Order) -> Vec<u32> {
        let writer_of = |element: &u32| match *element {
            NONE => NONE,
            element if self.transactions.has_failed(element) => NONE,
            element => self.transactions.elements[element as usize].writer,
        };
        order.elements.iter().map(writer_of).collect()
    }

    fn add_reads(&mut self, ends: &mut [KeyOrder]) {
        let versions = self.versions;
        for read in &versions.reads {
            let last = versions.last_element(read, self.transactions);
            if last != NONE && !self.transactions.has_failed(last) {
                let writer = self.transactions.elements[last as usize].writer;
                // The successor of a transaction's own append is already covered by a `ww` edge.
                if writer == read.reader {
                    continue;
                }
                self.edge(writer, read.reader, WR, read.key);
            }
            let Some(length) = read.length else {
                continue;
            };
            let end = &mut ends[read.key as usize];
            match end.next[length] {
                NONE => end.readers.push(read.reader),
                next => self.edge(read.reader, next, RW, read.key),
            }
        }
    }

    /// A committed element that no read saw comes after all that were seen.
    fn add_unseen(&mut self, ends: &[KeyOrder]) {
        let mut writers: Vec<Vec<u32>> = vec![Vec::new(); ends.len()];
        let unseen = self.transactions.elements.iter().zip(&self.versions.seen);
        for (element, _) in unseen.filter(|(_, seen)| !**seen) {
            let key = element.key as usize;
            let known = self.versions.committed[element.writer as usize];
            if known && self.versions.orders[key].certain {
                writers[key].push(element.writer);
            }
        }
        for (key, (mut writers, end)) in writers.into_iter().zip(ends).enumerate() {
            writers.sort_unstable();
            writers.dedup();
            for writer in &writers {
                if end.last != NONE {
                    self.edge(end.last, *writer, WW, key as u32);
                }
            }
            self.add_readers_of_end(&end.readers, &writers, key as u32);
        }
    }

    /// Adds `rw` dependencies from each reader to each writer except itself. One chain of auxiliary nodes reaches the
    /// writers up to an index, and another those from an index on.
    fn add_readers_of_end(&mut self, readers: &[u32], writers: &[u32], key: u32) {
        if readers.is_empty() || writers.is_empty() {
            return;
        }
        let (up_to, from) = (self.nodes, self.nodes + writers.len() as u32);
        for (index, writer) in writers.iter().enumerate() {
            let up_to = self.node();
            self.edge(up_to, *writer, LINK, key);
            if index > 0 {
                self.edge(up_to, up_to - 1, LINK, key);
            }
        }
        for (index, writer) in writers.iter().enumerate() {
            let from = self.node();
            self.edge(from, *writer, LINK, key);
            if index + 1 < writers.len() {
                self.edge(from, from + 1, LINK, key);
            }
        }
        let last = writers.len() as u32 - 1;
        for reader in readers {
            match writers.binary_search(reader) {
                Err(_) => self.edge(*reader, up_to + last, RW, key),
                Ok(own) => {
                    let own = own as u32;
                    if own > 0 {
                        self.edge(*reader, up_to + own - 1, RW, key);
                    }
                    if own < last {
                        self.edge(*reader, from + own + 1, RW, key);
                    }
                }
            }
        }
    }

    fn add_processes(&mut self) {
        let mut last_txn: FxHashMap<i64, u32> = FxHashMap::default();
        for (number, operation) in self.transactions.operations.all.iter().enumerate() {
            let number = number as u32;
            if !self.versions.committed[number as usize] {
                continue;
            }
            // Transactions of one process overlap if their recorded times are equal, and may then be in the wrong order.
            if let Some(previous) = last_txn.get(&operation.process)
                && self.transactions.operations.all[*previous as usize].ended < operation.invoked
            {
                self.edge(*previous, number, PROCESS, NONE);
            }
            // A transaction with an unknown outcome may take effect after its process's later ones.
            if operation.outcome == Outcome::Ok {
                last_txn.insert(operation.process, number);
            }
        }
    }

    fn add_real_time(&mut self) {
        let operations = self.transactions.operations;
        // For each event index, the transaction and whether it completes there.
        let mut events: Vec<(u32, bool)> = vec![(NONE, false); operations.events as usize];
        for (number, operation) in operations.all.iter().enumerate() {
            if self.versions.committed[number] {
                events[operation.invoked as usize] = (number as u32, false);
                if operation.ended != NEVER {
                    events[operation.ended as usize] = (number as u32, true);
                }
            }
        }
        let mut completed: Vec<u32> = Vec::new();
        let mut barrier = NONE;
        for (number, ends) in events {
            if number == NONE {
                continue;
            }
            if ends {
                completed.push(number);
                continue;
            }
            if !completed.is_empty() {
                let next = self.node();
                for earlier in completed.drain(..) {
                    self.edge(earlier, next, REALTIME, NONE);
                }
                if barrier != NONE {
                    self.edge(barrier, next, LINK, NONE);
                }
                barrier = next;
            }
            if barrier != NONE {
                self.edge(barrier, number, LINK, NONE);
            }
        }
    }
}

/// Returns, for each prefix length, the writer of the next element that has a valid writer.
fn next_writers(writers: &[u32]) -> Vec<u32> {
    let mut next = vec![NONE; writers.len() + 1];
    for at in (0..writers.len()).rev() {
        next[at] = match writers[at] {
            NONE => next[at + 1],
            writer => writer,
        };
    }
    next
}
