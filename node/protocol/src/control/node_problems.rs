//! Sums up the problems that nodes report in their heartbeats, for the cluster's status. No decision depends on the
//! result.

use super::leader::Leader;
use super::message::Condition;
use crate::tables::{NodeState, Tables};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::{NamespaceId, NodeId};

/// The problems that the running nodes report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeProblems {
    /// The nodes whose store is full or damaged.
    pub full_or_damaged: BTreeSet<NodeId>,
    /// The nodes whose store accepts no writes until they restart.
    pub failed: BTreeSet<NodeId>,
    /// The number of open conflicts of each namespace that has any.
    pub conflicts: BTreeMap<NamespaceId, u64>,
}

impl Leader {
    /// Ignores nodes that are down or have restarted, because their last heartbeat is out of date.
    pub(super) fn node_problems(&self, tables: &Tables) -> NodeProblems {
        let mut problems = NodeProblems::default();
        for node in tables.nodes() {
            let runs = !matches!(node.state, NodeState::Down | NodeState::Removed);
            let status = self.nodes.status(node.id);
            let Some(status) = status.filter(|it| runs && it.process() == node.process()) else {
                continue;
            };
            if status.store_failed().is_some() {
                problems.failed.insert(node.id);
            } else if status.condition() == Condition::StoreUnwell {
                problems.full_or_damaged.insert(node.id);
            }
            for (namespace, count) in status.conflicts() {
                let sum = problems.conflicts.entry(*namespace).or_default();
                *sum = sum.saturating_add(*count);
            }
        }
        problems
    }
}
