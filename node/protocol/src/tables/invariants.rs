//! Checks the invariants that must hold after every command, for tests, the simulator and a recovery of the managers.
//!
//! `apply` asserts single rows on every change. This module adds the checks that span rows, and scans all tables to do
//! so.

use super::membership::NodeState;
use super::state::Tables;
use std::collections::BTreeSet;
use understudy_proto::ids::ShardId;

/// Returns one message per violated invariant.
pub fn violations(tables: &Tables) -> Vec<String> {
    let mut faults = Vec::new();
    settings(tables, &mut faults);
    nodes(tables, &mut faults);
    namespaces(tables, &mut faults);
    shards(tables, &mut faults);
    sessions(tables, &mut faults);
    faults
}

fn settings(tables: &Tables, faults: &mut Vec<String>) {
    let settings = tables.settings();
    if settings.lease_longest < settings.lease() {
        faults.push("lease_longest is shorter than the granted lease".to_string());
    }
    if settings.lease_ever < settings.lease_longest {
        faults.push("lease_ever is shorter than lease_longest".to_string());
    }
}

fn nodes(tables: &Tables, faults: &mut Vec<String>) {
    let mut names = BTreeSet::new();
    let mut stores = BTreeSet::new();
    for node in tables.nodes().filter(|n| n.state != NodeState::Removed) {
        if !names.insert(&node.name) {
            faults.push(format!("two nodes have the name {}", node.name));
        }
        if !stores.insert(node.store) {
            faults.push(format!("two nodes have the store {}", node.store));
        }
        if node.ended > node.incarnation {
            faults.push(format!("node {} ended before it started", node.id));
        }
    }
}

fn namespaces(tables: &Tables, faults: &mut Vec<String>) {
    let mut seen: BTreeSet<ShardId> = BTreeSet::new();
    for namespace in tables.namespaces() {
        for (index, shard) in (0..).zip(namespace.shard_ids()) {
            let row = tables.shard(shard);
            if row.is_some_and(|row| row.children != namespace.children(index)) {
                faults.push(format!("shard {shard} has the wrong children"));
            }
            if row.is_none_or(|r| r.namespace != namespace.id) || !seen.insert(shard) {
                faults.push(format!(
                    "shard {shard} of {} is missing or belongs to another namespace",
                    namespace.name
                ));
            }
        }
    }
    if seen.len() != tables.shards().len() {
        faults.push("a shard belongs to no namespace".to_string());
    }
}

fn shards(tables: &Tables, faults: &mut Vec<String>) {
    for (shard, row) in tables.shards() {
        faults.extend(
            row.violations()
                .iter()
                .map(|f| format!("shard {shard}: {f}")),
        );
        if row.revision > tables.revision() {
            faults.push(format!("shard {shard} has a revision of the future"));
        }
        for replica in row.copies().filter(|c| tables.node(c.node).is_none()) {
            faults.push(format!("shard {shard} names {replica} of an unknown node"));
        }
        if let Some(p) = row.primary
            && tables
                .node(p.node)
                .is_some_and(|n| n.incarnation < p.incarnation)
        {
            faults.push(format!("shard {shard} names the unknown process {p}"));
        }
    }
}

fn sessions(tables: &Tables, faults: &mut Vec<String>) {
    if tables.registration_floor_ms() > tables.clock_ms() {
        faults.push("the registration floor is above the clock".to_string());
    }
}
