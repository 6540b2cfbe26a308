//! The status page of a node's admin port, and the metrics of its store and shards.

use super::node::Node;
use super::start_check::StartCheck;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use serde_json::json;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use understudy_protocol::store::Stored;
use understudy_runtime::admin::Admin;
use understudy_runtime::clock;
use understudy_store::storage::State;

pub(super) fn register(admin: &Admin, node: &Arc<Node>) {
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
    let directory = node.directory.read();
    let copies = directory
        .shards()
        .filter(|(_, entry)| entry.has_copy(node.me.copy()))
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
                "Commit rounds with batches",
                &progress.rounds,
            ),
            (
                "store_rounds_on_data_threads",
                "Commit rounds that a data thread wrote itself, because the disk was quick",
                &progress.inline_rounds,
            ),
            (
                "store_batches",
                "Batches that were written",
                &progress.batches,
            ),
            (
                "store_records",
                "Records that were appended",
                &progress.records,
            ),
            (
                "store_bytes",
                "Bytes of the batches that were written, approximately",
                &progress.bytes,
            ),
            (
                "store_syncs",
                "Synced writes, probes included",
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
            ("store_failures", "Writes that failed", &progress.failures),
            (
                "orphans_applied",
                "Requests that a failover cut off, recorded again with their changes by primaries of this node",
                &node.counts.orphans.applied,
            ),
            (
                "orphans_outcome_only",
                "Failed requests that a failover cut off, whose outcomes were recorded again by primaries of this node",
                &node.counts.orphans.outcome_only,
            ),
            (
                "orphans_conflicts",
                "Requests that a failover cut off, kept by primaries of this node as conflicts for the operator",
                &node.counts.orphans.conflicts,
            ),
            (
                "orphans_discarded",
                "Requests that a failover cut off, discarded by primaries of this node as the namespace's policy says",
                &node.counts.orphans.discarded,
            ),
            (
                "reads_primary",
                "Reads of keys answered by primaries of this node under their lease",
                &node.counts.reads.primary,
            ),
            (
                "reads_session",
                "Reads, and parts of scans, answered by copies of this node for sessions",
                &node.counts.reads.session,
            ),
            (
                "reads_bounded",
                "Reads, and parts of scans, answered by copies of this node within a bound of age",
                &node.counts.reads.bounded,
            ),
            (
                "reads_any",
                "Reads of keys answered by copies of this node without a freshness requirement",
                &node.counts.reads.any,
            ),
            (
                "reads_behind",
                "Session and bounded reads for which a copy of this node was too old until their deadline",
                &node.counts.reads.behind,
            ),
            (
                "reads_forked",
                "Session reads that were refused because a failover cut off what their session had seen",
                &node.counts.reads.forked,
            ),
            (
                "forward_mismatches",
                "Operations that produced a different record at a copy of this node, which then received full records",
                &node.counts.mismatches.mismatches,
            ),
            (
                "forward_mended",
                "Objects that differed at a copy of this node and were replaced by the primary's with an update",
                &node.counts.mismatches.repaired,
            ),
            (
                "scrub_objects",
                "Objects of primaries that were compared with the other copies",
                &node.counts.scrubs.objects,
            ),
            (
                "scrub_bytes",
                "Bytes of objects of primaries that were compared with the other copies",
                &node.counts.scrubs.bytes,
            ),
            (
                "scrub_differing",
                "Objects that differed between a copy and its primary",
                &node.counts.scrubs.differing,
            ),
            (
                "scrub_passes",
                "Shards that were compared from the first key to the last",
                &node.counts.scrubs.passes,
            ),
            (
                "sent_record_bytes",
                "Bytes of records that were sent to copies",
                &sent.records,
            ),
            (
                "sent_delta_bytes",
                "Bytes of deltas that were sent to copies",
                &sent.deltas,
            ),
            (
                "sent_full_copy_bytes",
                "Bytes of full copies that were sent",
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
                "Bytes that wait for a commit round",
                progress.queued_bytes.load(Relaxed),
            ),
            (
                "store_free_bytes",
                "Free space on the disk of the store",
                node.database.disk_usage().map_or(0, |usage| usage.free),
            ),
            (
                "store_full",
                "1 while less than the reserve is left on the disk, so that writes that grow are refused",
                u64::from(node.writer.state() == State::Full),
            ),
            (
                "store_memory_bytes",
                "Memory of the store's caches and buffers",
                node.database.memory(),
            ),
            (
                "start_check_records",
                "Records at the ends of logs that were compared with the objects at start",
                node.start.records,
            ),
            (
                "start_check_objects_repaired",
                "Objects that differed from the log at start and were repaired",
                repaired.objects,
            ),
            (
                "start_check_dedup_entries_repaired",
                "Dedup entries that differed from the log at start and were repaired",
                repaired.dedup_entries,
            ),
            (
                "damaged_stores",
                "Damaged stores that were set aside and are kept in the data directory",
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
