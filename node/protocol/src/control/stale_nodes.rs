//! Finds the nodes that may still use outdated tables, according to their heartbeats. An operator who revokes a
//! permission needs to know where it still applies.

use super::nodes::Nodes;
use crate::tables::{NodeRow, NodeState, Tables};
use understudy_proto::ids::{NodeId, Revision};

/// Returns the nodes that have not confirmed `revision`. Silent nodes are included, because they may be running
/// without contact to a manager. A process that is known to have exited is not, because its successor reloads the
/// tables.
pub(super) fn nodes_behind(nodes: &Nodes, tables: &Tables, revision: Revision) -> Vec<NodeId> {
    let may_run =
        |node: &&NodeRow| node.state != NodeState::Removed && !tables.has_ended(node.process());
    let is_current = |node: &NodeRow| {
        let status = nodes.status(node.id);
        status.is_some_and(|it| it.process() == node.process() && it.revision() >= revision)
    };
    let behind = tables.nodes().filter(may_run).filter(|it| !is_current(it));
    behind.map(|node| node.id).collect()
}
