//! Counts the replicas and primaries of each node, in each namespace and in total.
//!
//! Namespaces differ in size and traffic, while the shards of one namespace are alike. So every choice of a node
//! compares the counts of the shard's namespace first, and the totals second.

use crate::tables::NodeRow;
use std::collections::BTreeMap;
use understudy_proto::ids::{NamespaceId, NodeId};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    /// Any replica, including a primary.
    Copy,
    Primary,
}

/// One namespace, or all namespaces if `None`.
pub(super) type Scope = Option<NamespaceId>;

#[derive(Debug, Default)]
pub(super) struct Counts(BTreeMap<(Role, Scope, NodeId), isize>);

impl Counts {
    pub(super) fn add(&mut self, role: Role, namespace: NamespaceId, node: NodeId, change: isize) {
        for key in [Some(namespace), None].map(|scope| (role, scope, node)) {
            let count = self.0.entry(key).or_default();
            *count += change;
            if *count == 0 {
                self.0.remove(&key);
            }
        }
    }

    pub(super) fn get(&self, role: Role, scope: Scope, node: NodeId) -> isize {
        self.0.get(&(role, scope, node)).copied().unwrap_or(0)
    }
}

/// Weights a count by the node's capacity.
pub(super) fn share(node: &NodeRow, count: isize) -> isize {
    count * 1_024 / node.capacity.max(1) as isize
}
