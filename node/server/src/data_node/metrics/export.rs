//! Encodes the node's metrics of load, lag and size at each scrape. The values of the label `namespace` come from the
//! managers' tables and never from a request, so an unknown or deleted namespace has no series.

use super::requests::class_of;
use crate::data_node::node::Node;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Weak;
use understudy_proto::NamespaceId;
use understudy_protocol::histogram::{BOUNDS_US, Histogram};

type Names = BTreeMap<NamespaceId, String>;

#[derive(Debug)]
pub(super) struct Exporter(pub Weak<Node>);

impl Collector for Exporter {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(node) = self.0.upgrade() else {
            return Ok(());
        };
        let names: Names = node
            .directory
            .read()
            .namespaces()
            .map(|it| (it.id, it.name.clone()))
            .collect();
        encode_requests(&mut encoder, &node, &names)?;
        encode_namespaces(&mut encoder, &node, &names)?;
        let syncs = node.writer.progress().sync_durations();
        let help = "Time to write and sync the write-ahead journal, for one group commit or one disk health check";
        let name = "journal_sync_duration_seconds";
        encode_histogram(
            encoder.encode_descriptor(name, help, None, MetricType::Histogram)?,
            &syncs,
        )
    }
}

fn encode_requests(encoder: &mut DescriptorEncoder<'_>, node: &Node, names: &Names) -> fmt::Result {
    let totals = node.request_totals();
    let series = totals.iter().filter_map(|(namespace, operation, total)| {
        let name = match namespace {
            Some(id) => names.get(&id)?.as_str(),
            None => "",
        };
        Some((
            [("namespace", name), ("operation", operation.label())],
            total,
        ))
    });
    let series: Vec<_> = series.collect();

    let help = "Requests that clients sent to this node, including failed ones";
    let mut family = encoder.encode_descriptor("requests", help, None, MetricType::Counter)?;
    for (labels, total) in &series {
        ConstCounter::new(total.latencies.count()).encode(family.encode_family(labels)?)?;
    }

    let help = "Requests that failed. The class is server, client or redirect";
    let mut family =
        encoder.encode_descriptor("request_errors", help, None, MetricType::Counter)?;
    for &([namespace, operation], total) in &series {
        for (reason, count) in &total.errors {
            let labels = [
                namespace,
                operation,
                ("class", class_of(*reason)),
                ("reason", reason.as_str()),
            ];
            ConstCounter::new(*count).encode(family.encode_family(&labels)?)?;
        }
    }

    let help = "Time from reading a request to its response, including any forwarding";
    let mut family = encoder.encode_descriptor(
        "request_duration_seconds",
        help,
        None,
        MetricType::Histogram,
    )?;
    for (labels, total) in &series {
        encode_histogram(family.encode_family(labels)?, &total.latencies)?;
    }
    Ok(())
}

/// Every node exports every namespace, so that no series appears or disappears when a primary moves.
fn encode_namespaces(
    encoder: &mut DescriptorEncoder<'_>,
    node: &Node,
    names: &Names,
) -> fmt::Result {
    let objects = node.metrics.objects.latest();
    let conflicts = node.metrics.conflicts.latest();
    let lags = node.metrics.lags.lock().clone();
    let held_logs = node.metrics.held_logs.lock().clone();
    let transactions = node.metrics.transactions.lock().clone();
    let mut gauge = |name: &str, help: &str, value: &dyn Fn(&NamespaceId) -> Option<f64>| {
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        names.iter().try_for_each(|(id, name)| {
            let labels = [("namespace", name)];
            family
                .encode_family(&labels)?
                .encode_gauge(&value(id).unwrap_or(0.0))
        })
    };
    gauge(
        "namespace_objects",
        "Estimated number of objects in the primaries of this node",
        &|id| Some(objects.get(id)?.size.objects as f64),
    )?;
    gauge(
        "namespace_bytes",
        "Estimated uncompressed size of the objects in the primaries of this node",
        &|id| Some(objects.get(id)?.size.bytes as f64),
    )?;
    gauge(
        "open_conflicts",
        "Conflicts in the primaries of this node that wait for the operator's decision",
        &|id| Some(conflicts.get(id)?.size.objects as f64),
    )?;
    gauge(
        "transactions_in_doubt",
        "Parts of transactions across shards that hold locks in the primaries of this node, and wait for their decision",
        &|id| Some(transactions.get(id)?.in_doubt.count as f64),
    )?;
    gauge(
        "transaction_doubt_seconds",
        "Age of the oldest transaction in doubt in the primaries of this node",
        &|id| Some(transactions.get(id)?.in_doubt.oldest_ms as f64 / 1e3),
    )?;
    gauge(
        "transaction_lock_requests",
        "Requests that hold or wait for the locks of transactions across shards in the primaries of this node",
        &|id| Some(transactions.get(id)?.lock_requests as f64),
    )?;
    gauge(
        "held_log_bytes",
        "Estimated size of the records in the primaries of this node that the holds of backups keep",
        &|id| Some(held_logs.get(id)?.bytes as f64),
    )?;
    gauge(
        "shards_with_lost_hold",
        "Primaries of this node that lack records which a backup holds, or have given up the hold at its limit in bytes",
        &|id| Some(held_logs.get(id)?.shards_with_lost_hold as f64),
    )?;
    gauge(
        "replication_lag_seconds",
        "Age of the oldest record in the primaries of this node that a secondary has not acknowledged",
        &|id| Some(lags.get(id)?.age_ms as f64 / 1e3),
    )?;
    gauge(
        "replication_lag_bytes",
        "Estimated size of the records in the primaries of this node that a secondary has not acknowledged",
        &|id| Some(lags.get(id)?.bytes as f64),
    )
}

fn encode_histogram(mut encoder: MetricEncoder<'_>, histogram: &Histogram) -> fmt::Result {
    let seconds = |us: u64| us as f64 / 1e6;
    let bounds = BOUNDS_US.into_iter().map(seconds).chain([f64::INFINITY]);
    let buckets: Vec<_> = bounds.zip(histogram.buckets).collect();
    encoder.encode_histogram::<NoLabelSet>(
        seconds(histogram.sum_us),
        histogram.count(),
        &buckets,
        None,
    )
}
