//! Directed dependency graphs, with strongly connected components and searches for short cycles.
//!
//! Nothing here recurses, because a path can be as long as the history. An edge's kind is one bit, and every query
//! takes a mask of the kinds to follow. Source of the components: Tarjan, "Depth-first search and linear graph
//! algorithms" (SIAM J. Comput. 1972).

use std::collections::VecDeque;

/// A set of kinds of edges.
pub(super) type Mask = u8;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Edge {
    pub from: u32,
    pub to: u32,
    /// Exactly one bit.
    pub kind: Mask,
    /// A label for the caller, such as a key. The graph does not interpret it.
    pub about: u32,
}

/// The edges, sorted by source node and then by kind, so that a search prefers lower bits.
#[derive(Debug)]
pub(super) struct Graph {
    /// The offset of each node's first edge, plus a final end offset.
    starts: Vec<u32>,
    edges: Vec<Edge>,
}

impl Graph {
    /// Builds a graph. Self-loops say nothing about an order, and are dropped.
    pub fn new(nodes: usize, edges: &[Edge]) -> Graph {
        let mut starts = vec![0_u32; nodes + 1];
        let non_loops = || edges.iter().filter(|edge| edge.from != edge.to);
        for edge in non_loops() {
            starts[edge.from as usize + 1] += 1;
        }
        for node in 0..nodes {
            starts[node + 1] += starts[node];
        }
        let mut next = starts.clone();
        let mut sorted = vec![
            Edge {
                from: 0,
                to: 0,
                kind: 0,
                about: 0
            };
            starts[nodes] as usize
        ];
        for edge in non_loops() {
            let slot = &mut next[edge.from as usize];
            sorted[*slot as usize] = *edge;
            *slot += 1;
        }
        for node in 0..nodes {
            let own = starts[node] as usize..starts[node + 1] as usize;
            sorted[own].sort_by_key(|edge| edge.kind);
        }
        Graph {
            starts,
            edges: sorted,
        }
    }

    pub fn nodes(&self) -> usize {
        self.starts.len() - 1
    }

    pub fn edges(&self) -> &[Edge] {
        &self.edges
    }

    pub fn out(&self, node: u32) -> &[Edge] {
        let node = node as usize;
        &self.edges[self.starts[node] as usize..self.starts[node + 1] as usize]
    }

    /// Returns the subgraph of one component of `sccs`, with its nodes renumbered by their index in `nodes`. `index_of`
    /// is scratch space with one entry per node of this graph. Its stale entries are not read, because edges to other
    /// components are skipped.
    pub fn subgraph(&self, nodes: &[u32], sccs: &Components, index_of: &mut [u32]) -> Graph {
        for (number, node) in nodes.iter().enumerate() {
            index_of[*node as usize] = number as u32;
        }
        let mut edges = Vec::new();
        for node in nodes {
            let same = |edge: &&Edge| sccs.number[edge.to as usize] == sccs.number[*node as usize];
            edges.extend(self.out(*node).iter().filter(same).map(|edge| Edge {
                from: index_of[edge.from as usize],
                to: index_of[edge.to as usize],
                ..*edge
            }));
        }
        Graph::new(nodes.len(), &edges)
    }

    /// Computes the strongly connected components over the edges in the mask.
    pub fn components(&self, mask: Mask) -> Components {
        const UNSEEN: u32 = u32::MAX;
        let nodes = self.nodes();
        let mut components = Components {
            number: vec![UNSEEN; nodes],
            count: 0,
        };
        // Tarjan's index and lowlink of each node.
        let mut seen_at = vec![UNSEEN; nodes];
        let mut lowlink = vec![0_u32; nodes];
        let mut seen = 0;
        let mut stack: Vec<u32> = Vec::new();
        // The depth-first search's stack: each node with its next edge.
        let mut path: Vec<(u32, u32)> = Vec::new();
        for root in 0..nodes as u32 {
            if seen_at[root as usize] != UNSEEN {
                continue;
            }
            path.push((root, self.starts[root as usize]));
            while let Some((node, next)) = path.last_mut() {
                let at = *node as usize;
                if seen_at[at] == UNSEEN {
                    (seen_at[at], lowlink[at]) = (seen, seen);
                    seen += 1;
                    stack.push(*node);
                }
                if *next < self.starts[at + 1] {
                    let edge = self.edges[*next as usize];
                    *next += 1;
                    let to = edge.to as usize;
                    if edge.kind & mask == 0 || components.number[to] != UNSEEN {
                        continue;
                    }
                    if seen_at[to] == UNSEEN {
                        path.push((edge.to, self.starts[to]));
                    } else {
                        lowlink[at] = lowlink[at].min(seen_at[to]);
                    }
                    continue;
                }
                path.pop();
                if let Some((parent, _)) = path.last() {
                    let parent = *parent as usize;
                    lowlink[parent] = lowlink[parent].min(lowlink[at]);
                }
                if lowlink[at] == seen_at[at] {
                    while let Some(member) = stack.pop() {
                        components.number[member as usize] = components.count;
                        if member as usize == at {
                            break;
                        }
                    }
                    components.count += 1;
                }
            }
        }
        components
    }
}

/// The strongly connected components of a graph.
#[derive(Debug)]
pub(super) struct Components {
    /// The component of each node. An edge never leads to a higher number.
    pub number: Vec<u32>,
    pub count: u32,
}

impl Components {
    /// Returns the components with more than one node, each with its nodes in ascending order.
    pub fn cyclic(&self) -> Vec<Vec<u32>> {
        let mut sizes = vec![0_u32; self.count as usize];
        for number in &self.number {
            sizes[*number as usize] += 1;
        }
        let mut index_of = vec![u32::MAX; self.count as usize];
        let mut sets: Vec<Vec<u32>> = Vec::new();
        for (node, number) in self.number.iter().enumerate() {
            let number = *number as usize;
            if sizes[number] < 2 {
                continue;
            }
            if index_of[number] == u32::MAX {
                index_of[number] = sets.len() as u32;
                sets.push(Vec::with_capacity(sizes[number] as usize));
            }
            sets[index_of[number] as usize].push(node as u32);
        }
        sets
    }

    /// Returns whether both ends of the edge are in the same component.
    pub fn together(&self, edge: &Edge) -> bool {
        self.number[edge.from as usize] == self.number[edge.to as usize]
    }
}

/// A shortest-path search that reuses its buffers.
#[derive(Debug, Default)]
pub(super) struct Paths {
    /// For each node, the search that last reached it, its distance, and the edge that led to it.
    reached: Vec<(u32, u32, Option<Edge>)>,
    search: u32,
    queue: VecDeque<(u32, u32)>,
}

/// The limits of a path search.
pub(super) struct Limits<'a> {
    pub mask: Mask,
    /// Selects the nodes that the path may use.
    pub within: &'a dyn Fn(u32) -> bool,
    /// Selects the nodes that count towards the length. Auxiliary nodes do not.
    pub counts: &'a dyn Fn(u32) -> bool,
    /// Longer paths are ignored.
    pub length_max: u32,
}

impl Paths {
    /// Returns the edges of a shortest path. Returns `None` if there is none within the limits, or if `budget`, the
    /// number of edges that may be visited, runs out.
    pub fn shortest(
        &mut self,
        graph: &Graph,
        from: u32,
        to: u32,
        limits: &Limits,
        budget: &mut u64,
    ) -> Option<Vec<Edge>> {
        self.reached.resize(graph.nodes(), (0, 0, None));
        self.search += 1;
        self.queue.clear();
        self.queue.push_back((from, 0));
        self.reached[from as usize] = (self.search, 0, None);
        while let Some((node, length)) = self.queue.pop_front() {
            if node == to {
                return Some(self.path(to));
            }
            // The node was reached by a shorter route after this entry was queued.
            if self.reached[node as usize].1 < length {
                continue;
            }
            for edge in graph.out(node) {
                *budget = budget.saturating_sub(1);
                if edge.kind & limits.mask == 0 || !(limits.within)(edge.to) {
                    continue;
                }
                let counts = (limits.counts)(edge.to);
                let length = length + u32::from(counts);
                let (search, known, _) = self.reached[edge.to as usize];
                if length > limits.length_max || (search == self.search && known <= length) {
                    continue;
                }
                self.reached[edge.to as usize] = (self.search, length, Some(*edge));
                // A node that does not count has its predecessor's distance, so it goes to the front (0-1 BFS).
                match counts {
                    true => self.queue.push_back((edge.to, length)),
                    false => self.queue.push_front((edge.to, length)),
                }
            }
            if *budget == 0 {
                return None;
            }
        }
        None
    }

    fn path(&self, to: u32) -> Vec<Edge> {
        let mut path = Vec::new();
        let mut at = to;
        while let Some(edge) = self.reached[at as usize].2 {
            path.push(edge);
            at = edge.from;
        }
        path.reverse();
        path
    }

    /// Returns one short cycle over the edges in the mask for each strongly connected component.
    pub fn cycles(&mut self, graph: &Graph, mask: Mask) -> Vec<Vec<Edge>> {
        let components = graph.components(mask);
        let mut cycles = Vec::new();
        for nodes in components.cyclic() {
            let number = components.number[nodes[0] as usize];
            let mut best: Option<Vec<Edge>> = None;
            // One start node suffices to find a cycle, and a few suffice to find a readable one.
            for start in nodes.iter().take(STARTS_MAX) {
                let first = graph.out(*start).iter();
                for edge in first.filter(|e| e.kind & mask != 0 && components.together(e)) {
                    let limits = Limits {
                        mask,
                        within: &|node| components.number[node as usize] == number,
                        counts: &|_| true,
                        length_max: best.as_ref().map_or(u32::MAX, |best| best.len() as u32 - 2),
                    };
                    let mut budget = u64::MAX;
                    let rest = self.shortest(graph, edge.to, edge.from, &limits, &mut budget);
                    if let Some(rest) = rest {
                        let mut cycle = vec![*edge];
                        cycle.extend(rest);
                        best = Some(cycle);
                    }
                    // Two is as short as a cycle can be.
                    if best.as_ref().is_some_and(|best| best.len() == 2) {
                        break;
                    }
                }
            }
            cycles.extend(best);
        }
        cycles
    }
}

/// The maximum number of start nodes tried in each component.
const STARTS_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    fn graph(nodes: usize, edges: &[(u32, u32, Mask)]) -> Graph {
        let edge = |(from, to, kind): &(u32, u32, Mask)| Edge {
            from: *from,
            to: *to,
            kind: *kind,
            about: 0,
        };
        Graph::new(nodes, &edges.iter().map(edge).collect::<Vec<_>>())
    }

    #[test]
    fn components_follow_the_mask_and_are_numbered_backwards() {
        let edges = [
            (0, 1, 1),
            (1, 2, 1),
            (2, 0, 2),
            (2, 3, 1),
            (3, 4, 1),
            (4, 3, 1),
            (5, 5, 1),
        ];
        let graph = graph(6, &edges);
        let all = graph.components(3);
        assert_eq!(all.cyclic(), [vec![0, 1, 2], vec![3, 4]]);
        assert_eq!(graph.components(1).cyclic(), [vec![3, 4]]);
        for edge in graph.edges() {
            assert!(all.number[edge.from as usize] >= all.number[edge.to as usize]);
        }
    }

    #[test]
    fn the_shortest_cycle_is_returned() {
        let edges = [(0, 1, 1), (1, 2, 1), (2, 0, 1), (1, 3, 1), (3, 1, 2)];
        let graph = graph(4, &edges);
        let cycles = Paths::default().cycles(&graph, 3);
        let nodes: Vec<u32> = cycles[0].iter().map(|edge| edge.from).collect();
        assert_eq!(nodes, [1, 3]);
        assert_eq!(Paths::default().cycles(&graph, 1)[0].len(), 3);
    }

    #[test]
    fn uncounted_nodes_do_not_lengthen_a_path() {
        let graph = graph(
            6,
            &[
                (0, 1, 1),
                (1, 5, 1),
                (0, 2, 1),
                (2, 3, 1),
                (3, 4, 1),
                (4, 5, 1),
            ],
        );
        let limits = |counts| Limits {
            mask: 1,
            within: &|_| true,
            counts,
            length_max: u32::MAX,
        };
        let mut paths = Paths::default();
        let mut length = |counts| {
            let path = paths.shortest(&graph, 0, 5, &limits(counts), &mut 100);
            path.unwrap().len()
        };
        assert_eq!(length(&|_| true), 2);
        assert_eq!(length(&|node| node < 2 || node == 5), 4);
    }

    #[test]
    fn a_chain_of_a_million_nodes_needs_no_deep_stack() {
        let nodes = 1_000_000;
        let mut edges: Vec<(u32, u32, Mask)> = (1..nodes).map(|to| (to - 1, to, 1)).collect();
        assert_eq!(
            graph(nodes as usize, &edges).components(1).cyclic().len(),
            0
        );
        edges.push((nodes - 1, 0, 1));
        assert_eq!(
            graph(nodes as usize, &edges).components(1).cyclic()[0].len(),
            nodes as usize
        );
    }
}
