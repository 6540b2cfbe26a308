//! Checks snapshot isolation for appends that no read saw.
//!
//! Two writers of a key must not overlap, but without a read the graph has no `ww` edge between them. The search
//! schedules the events, picks two writers that overlap, and tries both of their orders. After a cycle it returns to
//! the latest assumption that the cycle used, so that unrelated pairs do not multiply the work.
//!
//! Strongly connected components can run one after another, so each is searched alone. The search can still take
//! exponential time. If its budget runs out, the verdict is unknown.

use super::dependencies::{Dependencies, WW};
use super::snapshots::Events;
use super::transactions::{Step, Transactions};
use super::versions::Versions;
use crate::graph::{Edge, Graph, Mask};
use crate::report::Report;
use std::collections::BTreeSet;

pub(super) const WRITE_CONFLICT: &str = "write-conflict";

/// Building and ordering the events visits each edge about this many times.
const VISITS_PER_EDGE: u64 = 3;

pub(super) struct OutOfBudget;

/// The reason why some assumed orders cannot all hold.
struct Refutation {
    /// The assumptions, by their depth in the search.
    assumptions: BTreeSet<usize>,
    /// The nodes of the cycles that they close.
    nodes: BTreeSet<u32>,
}

/// Two writers that have no valid order, as a `ww` edge, and the nodes that prove it.
struct Conflict {
    writers: Edge,
    nodes: BTreeSet<u32>,
}

/// Reports the writers that must have overlapped. The graph must have no cycle that snapshot isolation forbids.
pub(super) fn find(
    transactions: &Transactions,
    versions: &Versions,
    dependencies: &Dependencies,
    mut budget: u64,
    report: &mut Report,
) -> Result<(), OutOfBudget> {
    let full = &dependencies.graph;
    let components = full.components(Mask::MAX);
    let mut index_of = vec![0; full.nodes()];
    for nodes in components.cyclic() {
        let members = &nodes[..nodes.partition_point(|node| (*node as usize) < transactions.len())];
        let graph = full.subgraph(&nodes, &components, &mut index_of);
        let writes = unread_writes(transactions, versions, members);
        let Some(conflict) = search(&graph, writes, &mut budget)? else {
            continue;
        };
        let involved = conflict
            .nodes
            .iter()
            .filter_map(|node| members.get(*node as usize).copied());
        let Edge {
            from, to, about, ..
        } = conflict.writers;
        report.found(WRITE_CONFLICT, &involved.collect::<Vec<_>>(), || {
            format!(
                "{} and {} both appended to key {}, so one must have seen all appends of the other, but the reads rule \
                 out both orders",
                transactions.name(members[from.min(to) as usize]),
                transactions.name(members[from.max(to) as usize]),
                transactions.keys[about as usize]
            )
        });
    }
    Ok(())
}

/// Returns the distinct pairs of a key and an index into `members` that have an unread append.
fn unread_writes(
    transactions: &Transactions,
    versions: &Versions,
    members: &[u32],
) -> Vec<(u32, u32)> {
    let mut writes = Vec::new();
    for (node, member) in (0..).zip(members) {
        for step in transactions.steps(*member) {
            if let Step::Append(number) = *step
                && let element = &transactions.elements[number as usize]
                && element.is_last
                && !versions.seen[number as usize]
            {
                writes.push((element.key, node));
            }
        }
    }
    writes
}

fn search(
    graph: &Graph,
    mut writes: Vec<(u32, u32)>,
    budget: &mut u64,
) -> Result<Option<Conflict>, OutOfBudget> {
    // The known dependencies, followed by one edge for each assumption.
    let mut edges = graph.edges().to_vec();
    let known = edges.len();
    // For each assumption, the refutation of the opposite order if that has been tried.
    let mut opposites: Vec<Option<Refutation>> = Vec::new();
    loop {
        let events = Events::of(graph.nodes(), &edges);
        if let Some(cycle) = events.cycles().next() {
            let mut refutation = Refutation {
                assumptions: cycle
                    .iter()
                    .filter_map(|index| index.checked_sub(known))
                    .collect(),
                nodes: cycle.iter().map(|index| edges[*index].from).collect(),
            };
            loop {
                let depth = refutation
                    .assumptions
                    .pop_last()
                    .expect("the known dependencies have no forbidden cycle");
                edges.truncate(known + depth + 1);
                opposites.truncate(depth + 1);
                let writers = &mut edges[known + depth];
                let Some(opposite) = opposites[depth].take() else {
                    (writers.from, writers.to) = (writers.to, writers.from);
                    opposites[depth] = Some(refutation);
                    break;
                };
                refutation.assumptions.extend(opposite.assumptions);
                refutation.nodes.extend(opposite.nodes);
                if refutation.assumptions.is_empty() {
                    return Ok(Some(Conflict {
                        writers: *writers,
                        nodes: refutation.nodes,
                    }));
                }
            }
        } else if let Some(assumption) = overlapping(&events, &mut writes) {
            edges.push(assumption);
            opposites.push(None);
        } else {
            return Ok(None);
        }
        let cost = VISITS_PER_EDGE * (edges.len() + graph.nodes() + writes.len()) as u64;
        *budget = budget.checked_sub(cost).ok_or(OutOfBudget)?;
    }
}

/// Returns two writers of one key that overlap in the schedule, as a `ww` edge from the one that began first.
fn overlapping(events: &Events, writes: &mut [(u32, u32)]) -> Option<Edge> {
    writes.sort_by_key(|(key, node)| (*key, events.interval(*node)));
    writes.windows(2).find_map(|pair| {
        let ((key, from), (next_key, to)) = (pair[0], pair[1]);
        let overlaps = key == next_key && events.interval(to).0 < events.interval(from).1;
        overlaps.then_some(Edge {
            from,
            to,
            kind: WW,
            about: key,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::elle::dependencies::RW;
    use crate::random_histories::Rng;

    /// Histories that are small enough to execute in every order rarely need nested assumptions.
    #[test]
    fn backjumping_agrees_with_trying_every_order_of_every_pair() {
        const PAIRS: u32 = 5;
        const NODES: usize = 2 * PAIRS as usize;
        let mut verdicts = [0; 2];
        for seed in 0..1_500 {
            let mut rng = Rng::new(seed);
            let mut node = || rng.below(NODES) as u32;
            let random = (0..30 + seed % 30).map(|_| Edge {
                from: node(),
                to: node(),
                kind: RW,
                about: 0,
            });
            let known: Vec<Edge> = random.filter(|edge| edge.from / 2 != edge.to / 2).collect();
            let valid = (0..1_u32 << PAIRS).any(|orders| {
                let assumed = (0..PAIRS).map(|key| {
                    let from = 2 * key + ((orders >> key) & 1);
                    Edge {
                        from,
                        to: from ^ 1,
                        kind: WW,
                        about: key,
                    }
                });
                let edges: Vec<Edge> = known.iter().copied().chain(assumed).collect();
                Events::of(NODES, &edges).cycles().next().is_none()
            });
            let writes = (0..2 * PAIRS).map(|node| (node / 2, node)).collect();
            let found = search(&Graph::new(NODES, &known), writes, &mut 1_000_000);
            assert_eq!(
                found.ok().map(|conflict| conflict.is_none()),
                Some(valid),
                "seed {seed}"
            );
            verdicts[usize::from(valid)] += 1;
        }
        assert!(verdicts.iter().all(|count| *count > 100), "{verdicts:?}");
    }
}
