//! The status page of a node's admin port, and the metrics of its store and shards.

use super::node::Node;
use super::start_check::StartCheck;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use serde_json::json;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use understudy_protocol::store::{DiskSpace, Stored};
use understudy_runtime::admin::{Admin, LimitUsage};
use understudy_runtime::clock;
use understudy_runtime::memory::Budget;
use understudy_store::storage::State;
use understudy_store::storage::keys::Family;

pub(super) fn register(admin: &Admin, node: &Arc<Node>, budget: Budget) {
    let weak = Arc::downgrade(node);
    admin.add_limits(move || weak.upgrade().map(|node| limits(&node, &budget)));
    let metrics = StoreMetrics(Arc::downgrade(node));
    admin.register(|registry| registry.register_collector(Box::new(metrics)));
    let weak = Arc::downgrade(node);
    admin.set_status(move || match weak.upgrade() {
        Some(node) => status(&node),
        None => json!({ "state": "stopped" }),
    });
}

fn status(node: &Node) -> serde_json::Value {
    let cluster_time = node.control().cluster_time(clock::now());
    let in_doubt = node.metrics.transactions.lock().in_doubt();
    let directory = node.directory.read();
    let copies = directory
        .shards()
        .filter(|(_, entry)| entry.has_replica(node.me.copy()))
        .count();
    let primaries = directory
        .shards()
        .filter(|(_, entry)| entry.primary == Some(node.me))
        .count();
    json!({
        "role": "node",
        "node": node.me.node.0,
        "store": node.me.store.to_string(),
        "incarnation": node.me.incarnation.0,
        "cluster": node.cluster.to_string(),
        "tables_revision": directory.revision.0,
        "copies": copies,
        "primaries": primaries,
        "store_declared_lost": node.store_lost.load(Relaxed),
        "store_state": format!("{:?}", node.writer.state()),
        "start_check": start_check(&node.start),
        "feature_level": node.database.feature_level().0,
        "has_cluster_time": cluster_time.is_some(),
        "transactions_in_doubt": in_doubt.count,
        "oldest_in_doubt_ms": in_doubt.oldest_ms,
    })
}

fn start_check(start: &StartCheck) -> serde_json::Value {
    let repaired = start.repaired();
    let shards = start.repairs.iter().map(|(shard, repairs)| {
        json!({
            "shard": shard.0,
            "objects": repairs.objects,
            "dedup_entries": repairs.dedup_entries,
        })
    });
    let set_aside = start
        .set_aside
        .iter()
        .map(|path| path.display().to_string());
    json!({
        "copies": start.copies,
        "records": start.records,
        "objects_repaired": repaired.objects,
        "dedup_entries_repaired": repaired.dedup_entries,
        "repaired_shards": shards.collect::<Vec<_>>(),
        "store_replaced": start.replaced,
        "damaged_stores": set_aside.collect::<Vec<_>>(),
    })
}

/// Reads the node's existing counters at each scrape, so that nothing is counted twice.
#[derive(Debug)]
struct StoreMetrics(Weak<Node>);

impl Collector for StoreMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let Some(node) = self.0.upgrade() else {
            return Ok(());
        };
        let progress = node.writer.progress();
        let sent = node.peers.sent();
        let counters = [
            (
                "store_rounds",
                "Group commits that contained at least one write batch",
                &progress.rounds,
            ),
            (
                "store_rounds_on_data_threads",
                "Always 0, because no data thread waits for a group commit",
                &AtomicU64::new(0),
            ),
            (
                "store_batches",
                "Write batches that the store has committed",
                &progress.batches,
            ),
            (
                "store_records",
                "Records that were appended to the logs of shards",
                &progress.records,
            ),
            (
                "store_bytes",
                "Approximate size of the write batches that the store has committed",
                &progress.bytes,
            ),
            (
                "store_syncs",
                "Synced disk writes, including those of disk health checks",
                &progress.syncs,
            ),
            (
                "store_sync_us",
                "Microseconds spent in synced writes",
                &progress.sync_us,
            ),
            (
                "store_held_back_us",
                "Microseconds for which writes were held back because flushes and compactions lagged behind",
                &progress.throttled_us,
            ),
            (
                "store_failures",
                "Writes to the store that failed",
                &progress.failures,
            ),
            (
                "orphans_applied",
                "Orphaned writes that this node's primaries later reapplied",
                &node.counts.orphans.applied,
            ),
            (
                "orphans_outcome_only",
                "Failed requests whose results were orphaned by a failover. This node's primaries stored the results again, so that retries get the same response",
                &node.counts.orphans.outcome_only,
            ),
            (
                "orphans_conflicts",
                "Orphaned writes that this node's primaries stored as conflicts for the operator to resolve",
                &node.counts.orphans.conflicts,
            ),
            (
                "orphans_discarded",
                "Orphaned writes that this node's primaries discarded because of the namespace's policy",
                &node.counts.orphans.discarded,
            ),
            (
                "reads_primary",
                "Key reads that this node served at the read level primary",
                &node.counts.reads.primary,
            ),
            (
                "reads_session",
                "Reads and partial scans that this node served at the read level session",
                &node.counts.reads.session,
            ),
            (
                "reads_bounded",
                "Reads and partial scans that this node served at the read level bounded, which limits staleness",
                &node.counts.reads.bounded,
            ),
            (
                "reads_any",
                "Key reads that this node served at the read level any, which has no freshness requirement",
                &node.counts.reads.any,
            ),
            (
                "reads_behind",
                "Reads at the level session or bounded that failed because this node's replica did not catch up in time",
                &node.counts.reads.behind,
            ),
            (
                "cold_reads",
                "Requests and messages whose data was loaded from a slow disk in the background",
                &node.counts.cold_reads,
            ),
            (
                "reads_forked",
                "Session reads that were refused because writes that the session had seen were missing after a failover",
                &node.counts.reads.forked,
            ),
            (
                "forward_mismatches",
                "Replicated requests that gave a different result on this node than on the primary. The primary then sends complete log records instead",
                &node.counts.mismatches.mismatches,
            ),
            (
                "forward_mended",
                "Objects on this node that differed from the primary's, and were repaired when a replicated write brought the complete object",
                &node.counts.mismatches.repaired,
            ),
            (
                "scrub_objects",
                "Objects that this node's primaries have compared with their other replicas",
                &node.counts.scrubs.objects,
            ),
            (
                "scrub_bytes",
                "Bytes of objects that this node's primaries have compared with their other replicas",
                &node.counts.scrubs.bytes,
            ),
            (
                "scrub_differing",
                "Objects that differed between a replica and its primary",
                &node.counts.scrubs.differing,
            ),
            (
                "expired_objects",
                "Objects that this node's primaries deleted because their time to live was over",
                &node.counts.expired,
            ),
            (
                "scrub_passes",
                "Completed comparisons of a whole shard with its other replicas",
                &node.counts.scrubs.passes,
            ),
            (
                "sent_record_bytes",
                "Bytes of log records that were sent to replicas on other nodes",
                &sent.records,
            ),
            (
                "sent_delta_bytes",
                "Bytes sent to lagging replicas as deltas, which contain only the objects that changed",
                &sent.deltas,
            ),
            (
                "sent_full_copy_bytes",
                "Bytes sent as snapshots of whole shards, to rebuild replicas on other nodes",
                &sent.full_copies,
            ),
        ];
        for (name, help, counter) in counters {
            let metric = ConstCounter::new(counter.load(Relaxed));
            metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)?;
        }
        let repaired = node.start.repaired();
        let gauges = [
            (
                "store_queued_bytes",
                "Bytes that wait for the next group commit",
                progress.queued_bytes.load(Relaxed),
            ),
            (
                "store_free_bytes",
                "Free space on the disk of the store",
                node.database.disk_usage().map_or(0, |usage| usage.free),
            ),
            (
                "clock_skew_seconds",
                "Difference between this machine's wall clock and the cluster's clock, in either direction",
                clock_skew_ms(&node) / 1_000,
            ),
            (
                "store_full",
                "1 while the free disk space is below the reserve, so that writes that add data are refused",
                u64::from(is_below_reserve(&node)),
            ),
            (
                "store_memory_bytes",
                "Memory of the store's caches and buffers",
                node.database.memory(),
            ),
            (
                "store_outcomes",
                "Estimated number of idempotency keys and request ids whose outcomes the replicas of this node remember",
                node.database.estimated_keys(Family::Dedup),
            ),
            (
                "start_check_records",
                "Recent log records that the node compared with its stored objects at startup",
                node.start.records,
            ),
            (
                "start_check_objects_repaired",
                "Objects that differed from the log at startup and were repaired",
                repaired.objects,
            ),
            (
                "start_check_dedup_entries_repaired",
                "Stored request results (deduplication entries) that differed from the log at startup and were repaired",
                repaired.dedup_entries,
            ),
            (
                "damaged_stores",
                "Corrupt stores that the node has replaced and still keeps in its data directory",
                node.start.set_aside.len() as u64,
            ),
        ];
        for (name, help, value) in gauges {
            let metric = ConstGauge::new(value as i64);
            metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)?;
        }
        Ok(())
    }
}

fn limits(node: &Node, budget: &Budget) -> Vec<LimitUsage> {
    let database = &node.database;
    // RocksDB protects half of its cache for filters and indexes.
    let filters = (
        "key_filter_bytes",
        database.dedup_filter_bytes(),
        budget.cache_bytes / 2,
    );
    let files = (
        "store_files",
        database.data_files(),
        budget.open_files.into(),
    );
    let disk = database
        .disk_usage()
        .map(|it| ("disk_bytes", it.total.saturating_sub(it.free), it.total));
    let all = [filters, files].into_iter().chain(disk);
    all.map(|(name, used, max)| (name, used as usize, max as usize))
        .collect()
}

/// The writer also waits after "no space left" from a disk that reports free space. Such a disk is not full, but failing.
fn is_below_reserve(node: &Node) -> bool {
    node.writer.state() == State::Full
        && matches!(node.database.disk_space(), DiskSpace::Short { .. })
}

fn clock_skew_ms(node: &Node) -> u64 {
    let time = node.control().cluster_time(clock::now());
    time.map_or(0, |time| time.middle_ms().abs_diff(clock::unix_ms()))
}
