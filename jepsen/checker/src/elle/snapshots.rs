//! Orders the snapshots and commits of transactions, as snapshot isolation requires.
//!
//! A transaction is two events: its snapshot, and later its commit. A `ww` or `wr` dependency puts the source's commit
//! before the target's snapshot. An `rw` dependency puts the source's snapshot before the target's commit. The events
//! therefore form a cycle exactly if the transactions form one without two adjacent `rw` edges, and finding it takes
//! linear time.

use super::dependencies::{LINK, RW};
use super::transactions::NONE;
use crate::graph::{Edge, Graph, Limits, Mask, Paths};
use rustc_hash::FxHashMap;

const DEPENDENCY: Mask = 1;
/// The edge between a transaction's two events. As the higher bit it is followed last, so snapshots are taken late.
const OWN_SNAPSHOT: Mask = 2;
/// The number of cycles compared before the shortest is reported.
const CYCLES_MAX: usize = 8;

/// The graph of events, in which each edge leads to an *earlier* event. Commits have the numbers of their nodes, and
/// the snapshots follow.
pub(super) struct Events {
    graph: Graph,
    nodes: u32,
    /// The component of each event. Without cycles, this is the event's time in a valid schedule.
    times: Vec<u32>,
}

impl Events {
    pub fn of(nodes: usize, dependencies: &[Edge]) -> Events {
        let snapshot = |node: u32| node + nodes as u32;
        let own = (0..nodes as u32).map(|node| Edge {
            from: node,
            to: snapshot(node),
            kind: OWN_SNAPSHOT,
            about: NONE,
        });
        let between = (0..).zip(dependencies).map(|(index, edge)| {
            let (earlier, later) = match edge.kind {
                RW => (snapshot(edge.from), edge.to),
                // Without real time, auxiliary nodes only continue `rw` edges.
                LINK => (edge.from, edge.to),
                _ => (edge.from, snapshot(edge.to)),
            };
            Edge {
                from: later,
                to: earlier,
                kind: DEPENDENCY,
                about: index,
            }
        });
        let graph = Graph::new(2 * nodes, &between.chain(own).collect::<Vec<_>>());
        let times = graph.components(Mask::MAX).number;
        Events {
            graph,
            nodes: nodes as u32,
            times,
        }
    }

    /// Returns the times of a transaction's snapshot and commit. They are meaningful only if there is no cycle.
    pub fn interval(&self, node: u32) -> (u32, u32) {
        (
            self.times[(node + self.nodes) as usize],
            self.times[node as usize],
        )
    }

    /// Yields a cycle for each edge that lies on one, as indexes of dependencies.
    pub fn cycles(&self) -> impl Iterator<Item = Vec<usize>> {
        let component = |event: u32| self.times[event as usize];
        let cyclic = self
            .graph
            .edges()
            .iter()
            .filter(move |edge| component(edge.from) == component(edge.to));
        cyclic.map(move |edge| {
            let limits = Limits {
                mask: Mask::MAX,
                within: &|event| component(event) == component(edge.to),
                counts: &|_| true,
                length_max: u32::MAX,
            };
            let mut unlimited = u64::MAX;
            let path =
                Paths::default().shortest(&self.graph, edge.to, edge.from, &limits, &mut unlimited);
            let path = path.expect("the component is strongly connected");
            let forwards = path.iter().rev().chain([edge]);
            forwards
                .filter(|edge| edge.kind == DEPENDENCY)
                .map(|edge| edge.about as usize)
                .collect()
        })
    }
}

/// Returns a cycle without two adjacent `rw` edges, if there is one. The edges out of auxiliary nodes are left out.
pub(super) fn forbidden_cycle(graph: &Graph) -> Option<Vec<Edge>> {
    let events = Events::of(graph.nodes(), graph.edges());
    let cycles = events.cycles().take(CYCLES_MAX).map(|cycle| {
        let edges = cycle.into_iter().map(|index| graph.edges()[index]);
        without_repeats(edges.filter(|edge| edge.kind != LINK))
    });
    cycles.min_by_key(Vec::len)
}

/// A cycle of events can pass a transaction twice. It then consists of two loops, of which at least one is forbidden.
fn without_repeats(walk: impl Iterator<Item = Edge>) -> Vec<Edge> {
    let mut cycle: Vec<Edge> = Vec::new();
    let mut positions: FxHashMap<u32, usize> = FxHashMap::default();
    for edge in walk {
        if let Some(&position) = positions.get(&edge.from) {
            let inner = cycle.split_off(position);
            if inner[0].kind != RW || inner[inner.len() - 1].kind != RW {
                return inner;
            }
            for removed in inner {
                positions.remove(&removed.from);
            }
        }
        positions.insert(edge.from, cycle.len());
        cycle.push(edge);
    }
    cycle
}
