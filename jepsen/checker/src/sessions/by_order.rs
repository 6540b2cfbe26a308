//! Checks a key whose values do not all have versions. Builds a graph with an edge from each value to those that must
//! be newer, and reports cycles. [`sessions`](super::sessions) defines which finding a cycle is.

use super::{
    Key, MONOTONIC_READS, MONOTONIC_WRITES, READ_YOUR_WRITES, SESSION_ORDER, WRITES_FOLLOW_READS,
};
use crate::graph::{Edge, Graph, Mask, Paths};
use crate::history::{Operations, Value};
use crate::report::Report;
use rustc_hash::FxHashMap;

/// The edge kinds: reasons why one value must be newer than another.
const BY_START: Mask = 1;
const BY_VERSION: Mask = 1 << 1;
const BY_WRITES: Mask = 1 << 2;
const BY_READ_AND_WRITE: Mask = 1 << 3;
const BY_WRITE_AND_READ: Mask = 1 << 4;
const BY_READS: Mask = 1 << 5;

const BY_ALL_WRITES: Mask = BY_START | BY_VERSION | BY_WRITES | BY_READ_AND_WRITE;

/// The finding for a cycle of edges of these kinds. The first matching entry wins.
const FINDING_BY_EDGE_KINDS: [(Mask, &str); 5] = [
    (BY_START | BY_VERSION | BY_WRITES, MONOTONIC_WRITES),
    (BY_ALL_WRITES, WRITES_FOLLOW_READS),
    (BY_ALL_WRITES | BY_WRITE_AND_READ, READ_YOUR_WRITES),
    (BY_ALL_WRITES | BY_READS, MONOTONIC_READS),
    (Mask::MAX, SESSION_ORDER),
];

pub(super) fn check(name: &Value, key: &Key, operations: &Operations, report: &mut Report) {
    let edges = ordering_edges(key);
    let graph = Graph::new(key.values.len(), &edges);
    let mut paths = Paths::default();
    let mut reported = vec![false; key.values.len()];
    for (mask, finding) in FINDING_BY_EDGE_KINDS {
        for cycle in paths.cycles(&graph, mask) {
            if cycle.iter().any(|edge| reported[edge.from as usize]) {
                continue;
            }
            let with_sessions = cycle.iter().filter(|edge| edge.about != u32::MAX);
            let involved: Vec<u32> = with_sessions.map(|edge| edge.about).collect();
            report.found(finding, &involved, || {
                describe_cycle(name, key, &cycle, operations)
            });
        }
        // A cycle under this mask is also a cycle under the wider masks. Report it only once.
        for nodes in graph.components(mask).cyclic() {
            for node in nodes {
                reported[node as usize] = true;
            }
        }
    }
}

/// Returns the edges from each value to those that must be newer, each with the operation that implies it.
fn ordering_edges(key: &Key) -> Vec<Edge> {
    let mut edges = Vec::new();
    let mut edge = |from: usize, to: usize, kind, about| {
        edges.push(Edge {
            from: from as u32,
            to: to as u32,
            kind,
            about,
        });
    };
    for value in 1..key.values.len() {
        edge(0, value, BY_START, u32::MAX);
    }
    let mut versioned: Vec<usize> = (0..key.values.len()).collect();
    versioned.retain(|value| key.versions[*value].is_some());
    versioned.sort_by_key(|value| &key.versions[*value]);
    for two in versioned.windows(2) {
        edge(two[0], two[1], BY_VERSION, u32::MAX);
    }
    let mut last: FxHashMap<i64, (Option<usize>, Option<usize>)> = FxHashMap::default();
    for observed in &key.observations {
        let (written, seen) = last.entry(observed.process).or_default();
        let (after_write, after_read) = match observed.is_write {
            true => (BY_WRITES, BY_READ_AND_WRITE),
            false => (BY_WRITE_AND_READ, BY_READS),
        };
        if let Some(written) = *written {
            edge(written, observed.value, after_write, observed.index);
        }
        if let Some(seen) = *seen {
            edge(seen, observed.value, after_read, observed.index);
        }
        match observed.is_write {
            _ if !observed.acknowledged => {}
            true => *written = Some(observed.value),
            false => *seen = Some(observed.value),
        }
    }
    edges
}

fn describe_cycle(name: &Value, key: &Key, cycle: &[Edge], operations: &Operations) -> String {
    let reasons = cycle.iter().map(|edge| {
        let (from, to) = (
            &key.values[edge.from as usize],
            &key.values[edge.to as usize],
        );
        let reason = match edge.kind {
            BY_START => return format!("{to} was written and {from} was there at first"),
            BY_VERSION => return format!("{to} has a later version than {from}"),
            BY_WRITES => "wrote {from} and then {to}",
            BY_READ_AND_WRITE => "saw {from} and then wrote {to}",
            BY_WRITE_AND_READ => "wrote {from} and then saw {to}",
            _ => "saw {from} and then {to}",
        };
        let operation = &operations.all[edge.about as usize];
        let reason = reason.replace("{from}", &from.to_string());
        let reason = reason.replace("{to}", &to.to_string());
        format!(
            "process {} {reason} (line {})",
            operation.process, operation.line
        )
    });
    let reasons: Vec<String> = reasons.collect();
    format!(
        "no order of the values of key {name} goes with this: {}",
        reasons.join("; ")
    )
}
