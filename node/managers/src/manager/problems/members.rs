//! Describes the problems of managers and nodes.

use super::{Observed, declare_lost_advice, is_away};
use crate::raft::{Group, recover_command};
use std::cell::LazyCell;
use std::collections::BTreeSet;
use understudy_proto::NodeId;
use understudy_protocol::tables::{NodeRow, NodeState, Tables};

/// The condition of a manager that reaches no leader with a majority.
pub const MAJORITY: &str = "majority";

/// Describes the problem of [`MAJORITY`].
pub fn no_majority(group: &Group) -> String {
    let voters = group.managers().iter().filter(|it| it.voter).count();
    let (me, majority) = (group.describe_manager(group.id()), voters / 2 + 1);
    let recover = recover_command(group.data_dir());
    format!(
        "{me}, which reports this, hears no leader with a majority: start managers until {majority} of them run, or repair the \
         network; if they are gone for good, stop {me}, and run `{recover}` on its machine"
    )
}

pub(super) fn silent_managers(observed: &Observed<'_>) -> Vec<String> {
    let describe = |id: &u64| {
        let name = observed.tables.describe_manager(*id);
        format!(
            "no answer from {name}: start it; if it is gone for good, run `understudy cluster managers remove {id}`, and add a new one"
        )
    };
    observed.silent.iter().map(describe).collect()
}

/// Describes the nodes that are away, or run with a store that was declared lost.
pub(super) fn unusable_nodes(observed: &Observed<'_>) -> Vec<String> {
    let tables = observed.tables;
    let in_use = LazyCell::new(|| nodes_in_use(tables));
    let describe = |node: &NodeRow| {
        let (id, store, name) = (node.id, node.store, tables.describe_node(node.id));
        Some(match node.state {
            NodeState::Removed => return None,
            NodeState::Suspect => format!("no heartbeat from {name}"),
            NodeState::Down => {
                let advice = down_node_advice(tables, node, in_use.contains(&id));
                format!("no heartbeat from {name}: {advice}")
            }
            _ => format!(
                "{name} runs with a store that was declared lost, and gets no copies: take the store back with \
                 `understudy cluster declare-lost {id} {store} --undo`, or restart the node with an empty directory"
            ),
        })
    };
    let is_unusable = |node: &&NodeRow| is_away(node) || tables.is_lost(node.copy());
    tables
        .nodes()
        .filter(is_unusable)
        .filter_map(describe)
        .collect()
}

fn down_node_advice(tables: &Tables, node: &NodeRow, is_in_use: bool) -> String {
    let id = node.id;
    if !tables.is_lost(node.copy()) {
        return format!("start it; {}", declare_lost_advice(node.copy()));
    }
    let replace =
        "its store is declared lost, so start a node with that name and an empty directory";
    match is_in_use {
        true => replace.to_string(),
        false => format!("{replace}, or run `understudy cluster remove {id}`"),
    }
}

/// Returns the nodes that cannot be removed, because a shard or an open cut lists them.
fn nodes_in_use(tables: &Tables) -> BTreeSet<NodeId> {
    let replicas = tables.shards().values().flat_map(|row| {
        let awaited = row.open_cuts.iter().flat_map(|cut| &cut.stores);
        row.copies().chain(awaited.copied())
    });
    replicas.map(|replica| replica.node).collect()
}
