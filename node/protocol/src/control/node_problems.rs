//! Sums up the problems that nodes report in their heartbeats, for the cluster's status. No decision depends on the
//! result.

use super::leader::Leader;
use super::message::{Condition, InDoubt};
use crate::tables::Tables;
use crate::time::{Duration, Instant};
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
    /// The transactions in doubt of each namespace that has any. `None` if the leader has not reported them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_doubt: Option<BTreeMap<NamespaceId, InDoubt>>,
}

impl Leader {
    /// Returns by how many milliseconds each of these wall clocks is ahead of the cluster time.
    pub(super) fn clock_offsets(
        &self,
        walls: impl IntoIterator<Item = (NodeId, u64)>,
        now: Instant,
    ) -> BTreeMap<NodeId, i64> {
        let time = self.clock.time(now);
        let offset = |(id, wall_ms): (NodeId, u64)| {
            Some((id, wall_ms.wrapping_sub(time?.middle_ms()).cast_signed()))
        };
        walls.into_iter().filter_map(offset).collect()
    }

    pub(super) fn node_problems(
        &self,
        tables: &Tables,
        skew_limit: Duration,
        now: Instant,
    ) -> NodeProblems {
        let walls = tables
            .nodes()
            .filter_map(|it| Some((it.id, self.running_status(it)?.wall_ms(now))));
        let wrong = |mut offsets: BTreeMap<NodeId, i64>| {
            offsets.retain(|_, ms| ms.unsigned_abs() > skew_limit.as_millis());
            offsets
        };
        let has_waited = now.since(self.elected_at) > tables.settings().down_after().scale(2, 1);
        let mut problems = NodeProblems {
            node_clocks: wrong(self.clock_offsets(walls, now)),
            manager_clocks: wrong(self.manager_clocks.clone()),
            clock_error_ms: self.clock.error_ms,
            lacks_time: has_waited && self.clock.time(now).is_none() && tables.clock_ms() > 0,
            ..NodeProblems::default()
        };
        let mut in_doubt = BTreeMap::<NamespaceId, InDoubt>::new();
        for node in tables.nodes() {
            let Some(status) = self.running_status(node) else {
                continue;
            };
            if status.store_failed().is_some() {
                problems.failed.insert(node.id);
            } else if status.condition() == Condition::StoreUnwell {
                problems.full_or_damaged.insert(node.id);
            }
            let damaged = status.reports().filter(|it| it.damaged).count();
            problems
                .damaged_copies
                .extend((damaged > 0).then_some((node.id, damaged)));
            for (namespace, count) in status.conflicts() {
                let sum = problems.conflicts.entry(*namespace).or_default();
                *sum = sum.saturating_add(*count);
            }
            for (namespace, reported) in status.in_doubt() {
                let sum = in_doubt.entry(*namespace).or_default();
                *sum = sum.merge(*reported);
            }
        }
        problems.in_doubt = Some(in_doubt);
        problems
    }
}
