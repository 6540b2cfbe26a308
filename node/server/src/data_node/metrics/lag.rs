//! Samples the replication lag of the node's primaries, and the size of the logs that backups hold.
//!
//! A shard's lag in time is the age of the oldest record that a secondary has not acknowledged. So an idle shard has
//! no lag. The primary knows the times of its newest records, and an older record is read from the store.

use super::transactions::TransactionSample;
use crate::data_node::node::Node;
use crate::shard::PrimaryState;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use understudy_proto::{NamespaceId, ShardId};
use understudy_protocol::record::Record;
use understudy_protocol::shard::Lag;
use understudy_protocol::store::Stored;
use understudy_runtime::clock;
use understudy_store::storage::Database;

/// A sample reads one record of each shard whose slowest secondary has advanced and is still far behind.
const INTERVAL: Duration = Duration::from_secs(2);

/// The namespaces that lag.
pub type Lags = BTreeMap<NamespaceId, NamespaceLag>;

#[derive(Clone, Copy, Debug, Default)]
pub struct NamespaceLag {
    /// The maximum over the shards.
    pub age_ms: u64,
    /// The sum over the shards.
    pub bytes: u64,
}

/// The namespaces whose logs are held.
pub type HeldLogs = BTreeMap<NamespaceId, NamespaceHolds>;

#[derive(Clone, Copy, Debug, Default)]
pub struct NamespaceHolds {
    pub bytes: u64,
    pub shards_with_lost_hold: u64,
}

/// The shards that lag, each with the timestamp of its first missing record, if that record could be read.
type Lagging = BTreeMap<ShardId, Lag>;

pub(super) async fn run(node: Arc<Node>) {
    let mut lagging = Lagging::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let now_ms = node.control.wall_ms(clock::now());
        let mut primaries = node.host.primaries().await;
        // The transactions are sampled here too, so that the data threads are woken only once.
        let transactions = TransactionSample::of(&node, &primaries);
        *node.metrics.transactions.lock() = transactions;
        *node.metrics.held_logs.lock() = held_logs(&node, &primaries);
        primaries.retain(|primary| primary.lag.is_some());
        let previous = std::mem::take(&mut lagging);
        if !primaries.is_empty() {
            let database = node.database.clone();
            let read = move || with_timestamps(&database, &primaries, &previous);
            lagging = node.store_reads.run(read).await.unwrap_or_default();
        }
        *node.metrics.lags.lock() = by_namespace(&node, &lagging, now_ms);
    }
}

fn held_logs(node: &Node, primaries: &[PrimaryState]) -> HeldLogs {
    let (directory, mut all) = (node.directory.read(), HeldLogs::new());
    let is_held = |it: &&PrimaryState| it.held_log.bytes > 0 || it.held_log.has_lost_hold;
    for primary in primaries.iter().filter(is_held) {
        if let Some(row) = directory.shard(primary.shard) {
            let total = all.entry(row.namespace).or_default();
            total.bytes += primary.held_log.bytes;
            total.shards_with_lost_hold += u64::from(primary.held_log.has_lost_hold);
        }
    }
    all
}

fn with_timestamps(database: &Database, primaries: &[PrimaryState], previous: &Lagging) -> Lagging {
    let entry = |primary: &PrimaryState| {
        let lag = primary.lag?;
        let known = previous.get(&primary.shard);
        let known = known.filter(|old| old.first_missing == lag.first_missing);
        // The record may just have been trimmed. Replication reports a record that is unreadable.
        let read = || {
            let stored = database.record(primary.shard, primary.generation, lag.first_missing);
            let (record, _) = Record::decode(&stored.ok()??.bytes).ok()?;
            Some(record.time_ms)
        };
        let written_ms = lag
            .written_ms
            .or(known.and_then(|old| old.written_ms))
            .or_else(read);
        Some((primary.shard, Lag { written_ms, ..lag }))
    };
    primaries.iter().filter_map(entry).collect()
}

fn by_namespace(node: &Node, lagging: &Lagging, now_ms: u64) -> Lags {
    let (directory, mut lags) = (node.directory.read(), Lags::new());
    for (shard, lag) in lagging {
        if let Some(row) = directory.shard(*shard) {
            let total = lags.entry(row.namespace).or_default();
            let age_ms = lag
                .written_ms
                .map_or(0, |at_ms| now_ms.saturating_sub(at_ms));
            total.age_ms = total.age_ms.max(age_ms);
            total.bytes += lag.bytes;
        }
    }
    lags
}
