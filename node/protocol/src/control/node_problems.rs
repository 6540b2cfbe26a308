//! Sums up the problems that nodes report in their heartbeats, for the cluster's status. No decision depends on the
//! result.

use super::message::{Condition, InDoubt};
use super::nodes::Nodes;
use crate::tables::Tables;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::{NamespaceId, NodeId, ShardId};

/// The problems that the running nodes report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeProblems {
    /// The nodes whose store is full or damaged.
    pub full_or_damaged: BTreeSet<NodeId>,
    /// The nodes whose store accepts no writes until they restart.
    pub failed: BTreeSet<NodeId>,
    /// The number of open conflicts of each namespace that has any.
    pub conflicts: BTreeMap<NamespaceId, u64>,
    /// The nodes with a wrong wall clock, and by how many milliseconds it is ahead of the cluster time.
    #[serde(default)]
    pub node_clocks: BTreeMap<NodeId, i64>,
    /// The same for the managers.
    #[serde(default)]
    pub manager_clocks: BTreeMap<NodeId, i64>,
    /// The distance between the cluster time and the majority of the nodes' wall clocks.
    #[serde(default)]
    pub clock_error_ms: u64,
    /// True if the leader has waited in vain for enough nodes to find the cluster time.
    #[serde(default)]
    pub lacks_time: bool,
    /// The number of damaged replicas of each node that has any.
    #[serde(default)]
    pub damaged_copies: BTreeMap<NodeId, usize>,
    /// The shards of these replicas. A leader before version 0.4 reports only their number.
    #[serde(default)]
    pub damaged_shards: BTreeMap<NodeId, BTreeSet<ShardId>>,
    /// The transactions in doubt of each namespace that has any. `None` if the leader has not reported them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_doubt: Option<BTreeMap<NamespaceId, InDoubt>>,
}

impl NodeProblems {
    /// Adds the problems that the heartbeats report.
    pub(super) fn with_reported(mut self, tables: &Tables, nodes: &Nodes) -> NodeProblems {
        let mut in_doubt = BTreeMap::<NamespaceId, InDoubt>::new();
        for node in tables.nodes() {
            let Some(status) = nodes.running_status(node) else {
                continue;
            };
            if status.store_failed().is_some() {
                self.failed.insert(node.id);
            } else if status.condition() == Condition::StoreUnwell {
                self.full_or_damaged.insert(node.id);
            }
            for report in status.reports().filter(|it| it.damaged) {
                *self.damaged_copies.entry(node.id).or_default() += 1;
                let shards = self.damaged_shards.entry(node.id).or_default();
                shards.insert(report.shard);
            }
            for (namespace, count) in status.conflicts() {
                let sum = self.conflicts.entry(*namespace).or_default();
                *sum = sum.saturating_add(*count);
            }
            for (namespace, reported) in status.in_doubt() {
                let sum = in_doubt.entry(*namespace).or_default();
                *sum = sum.merge(*reported);
            }
        }
        self.in_doubt = Some(in_doubt);
        self
    }
}
