//! A node's metrics of load, lag and size. They are aggregated by namespace, so the number of series does not depend on
//! the number of shards.
//!
//! `requests` keeps the totals of client requests, `lag` samples the replication lag, `transactions` sums up the
//! transactions across shards, and `census` counts objects and conflicts. `history` keeps recent samples for the admin
//! page, and `export` encodes the rest for Prometheus. Background tasks do all reading, so a scrape never waits for the
//! disk or for a data thread.

mod census;
mod expiry_backlog;
mod export;
mod history;
mod lag;
mod requests;
mod thread_load;
mod transactions;

use super::node::Node;
use crate::request_stats::{Operation, RequestKind, RequestStats, Timer};
use crate::shard::Traffic;
use census::{Census, Subject};
use history::History;
use lag::{HeldLogs, Lags};
use parking_lot::{Mutex, MutexGuard};
use requests::RequestTotals;
use std::sync::Arc;
use thread_load::ThreadLoads;
use tokio::task::JoinSet;
use transactions::TransactionSample;
use understudy_proto::NamespaceId;
use understudy_proto::v1::OperationUsage;
use understudy_runtime::admin::Admin;

pub struct Metrics {
    pub requests: RequestStats,
    pub history: Mutex<History>,
    pub objects: Census,
    pub conflicts: Census,
    pub transactions: Mutex<TransactionSample>,
    pub thread_loads: Mutex<ThreadLoads>,
    totals: Mutex<RequestTotals>,
    lags: Mutex<Lags>,
    held_logs: Mutex<HeldLogs>,
}

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics {
            requests: RequestStats::default(),
            history: Mutex::default(),
            objects: Census::new(Subject::Objects),
            conflicts: Census::new(Subject::Conflicts),
            transactions: Mutex::default(),
            thread_loads: Mutex::default(),
            totals: Mutex::default(),
            lags: Mutex::default(),
            held_logs: Mutex::default(),
        }
    }
}

/// Registers the metrics and starts the background tasks, which end when the result is dropped.
pub(super) fn start(admin: &Admin, node: &Arc<Node>) -> JoinSet<()> {
    let exporter = export::Exporter(Arc::downgrade(node));
    admin.register(|registry| registry.register_collector(Box::new(exporter)));
    let mut tasks = JoinSet::new();
    tasks.spawn(lag::run(node.clone()));
    tasks.spawn(expiry_backlog::start(admin, node.clone()));
    tasks.spawn(history::run(node.clone()));
    tasks.spawn(thread_load::run(node.clone()));
    let node = node.clone();
    tasks.spawn(async move {
        let metrics = &node.metrics;
        tokio::join!(metrics.objects.run(&node), metrics.conflicts.run(&node));
    });
    tasks
}

impl Node {
    /// Starts timing a client's unary call.
    pub(super) fn time_request(&self, namespace: &str, operation: Operation) -> Timer<'_> {
        let namespace = self.directory.read().namespace_id(namespace);
        self.metrics.requests.timer(RequestKind {
            namespace,
            operation,
        })
    }

    /// Counts a request in the usage statistics, unless the namespace is unknown.
    pub(super) fn count_traffic(&self, namespace: &str, kind: Traffic) {
        let namespace = self.directory.read().namespace_id(namespace);
        if let Some(namespace) = namespace {
            self.counts.usage.count_traffic(namespace, kind);
        }
    }

    /// Returns the totals of the requests that clients sent to this node for a namespace.
    pub(super) fn operation_usage(&self, namespace: NamespaceId) -> Vec<OperationUsage> {
        let totals = self.request_totals();
        let own = totals.iter().filter(|(id, ..)| *id == Some(namespace));
        own.map(|(_, operation, total)| OperationUsage {
            operation: operation.label().to_string(),
            requests: total.latencies.count(),
            total_us: total.latencies.sum_us,
        })
        .collect()
    }

    /// Brings the totals of requests up to date, and returns them.
    fn request_totals(&self) -> MutexGuard<'_, RequestTotals> {
        let mut totals = self.metrics.totals.lock();
        for ((kind, failure), latencies) in self.metrics.requests.drain() {
            totals.add(kind, failure, &latencies);
        }
        let directory = self.directory.read();
        totals.retain(|namespace| directory.has_namespace(namespace));
        totals
    }
}
