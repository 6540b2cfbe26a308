//! Computes the replication lag that is shown to operators.
//!
//! Both positions come from the nodes' latest reports, which are one or two heartbeats old. So the replicas of a busy
//! shard always appear to lag by a few records. For a healthy replica this lag does not grow.

use super::message::ReplicaReport;
use super::nodes::Nodes;
use crate::tables::{ShardRow, Tables};
use std::collections::BTreeMap;
use understudy_proto::ids::{NodeId, ShardId};

/// The number of missing records, by shard and node. Replicas that are up to date or have not reported to this leader
/// are omitted.
pub type Lags = BTreeMap<ShardId, BTreeMap<NodeId, u64>>;

pub(super) fn lags(nodes: &Nodes, tables: &Tables) -> Lags {
    let rows = tables.shards().iter();
    let lags = rows.map(|(shard, row)| (*shard, lags_of(nodes, *shard, row)));
    lags.filter(|(_, lags)| !lags.is_empty()).collect()
}

fn lags_of(nodes: &Nodes, shard: ShardId, row: &ShardRow) -> BTreeMap<NodeId, u64> {
    let Some(primary) = row.primary.map(|process| process.copy()) else {
        return BTreeMap::new();
    };
    let Some(newest) = nodes.report(shard, primary).map(|report| report.last) else {
        return BTreeMap::new();
    };
    let others = row.copies().filter(|replica| *replica != primary);
    let lag = |report: &ReplicaReport| {
        let missing = newest.version.0.saturating_sub(report.last.version.0);
        // A replica in an earlier epoch lacks at least the current epoch's first record.
        (report.last < newest).then_some(missing.max(1))
    };
    let lags = others.filter_map(|replica| {
        let report = nodes.report(shard, replica)?;
        Some((replica.node, lag(report)?))
    });
    lags.collect()
}
