//! The node's recent load, for the charts of the admin page. The history is kept in memory only.

use super::requests::{SERVER, class_of};
use crate::data_node::node::Node;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use understudy_proto::limits::{LOAD_SAMPLE_MS, LOAD_SAMPLES_KEPT};
use understudy_proto::v1::LoadSample;

/// The samples, newest first.
pub type History = VecDeque<LoadSample>;

pub(super) async fn run(node: Arc<Node>) {
    // The interval makes up for missed ticks, so a sample's index gives its age even after a stall.
    let mut ticks = tokio::time::interval(Duration::from_millis(LOAD_SAMPLE_MS));
    ticks.tick().await;
    loop {
        ticks.tick().await;
        let sample = take_sample(&node);
        let mut history = node.metrics.history.lock();
        history.truncate(LOAD_SAMPLES_KEPT - 1);
        history.push_front(sample);
    }
}

fn take_sample(node: &Node) -> LoadSample {
    let recent = node.request_totals().take_recent();
    let errors = recent.errors.iter();
    let errors = errors.filter(|(reason, _)| class_of(**reason) == SERVER);
    let lags = node.metrics.lags.lock();
    LoadSample {
        latency_buckets: recent.latencies.buckets.to_vec(),
        server_errors: errors.map(|(_, count)| count).sum(),
        lag_ms: lags.values().map(|lag| lag.age_ms).max().unwrap_or(0),
    }
}
