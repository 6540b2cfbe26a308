//! Counts the objects whose time to live is over, and that this node's primaries have not deleted yet.

use crate::data_node::node::Node;
use prometheus_client::metrics::gauge::Gauge;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_protocol::ttl::{INDEX_PREFIX, index_key};
use understudy_runtime::admin::Admin;
use understudy_runtime::clock;
use understudy_store::storage::{ObjectRange, SizePass};

/// The pause after a count, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 99;
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(60);

pub(super) fn start(admin: &Admin, node: Arc<Node>) -> impl Future<Output = ()> + use<> {
    let backlog: Gauge = Gauge::default();
    let help = "Objects of this node's primaries whose time to live is over, and that are not deleted yet. Estimated above 10,000 in a shard";
    admin.register(|registry| registry.register("expiry_backlog_objects", help, backlog.clone()));
    async move {
        loop {
            let began = Instant::now();
            // A failed count keeps the last value, so that the backlog does not seem to be gone.
            if let Some(objects) = count(&node).await {
                backlog.set(objects as i64);
            }
            sleep((began.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        }
    }
}

async fn count(node: &Node) -> Option<u64> {
    let now_ms = node.control().cluster_time(clock::now())?.earliest_ms;
    let due = ObjectRange {
        prefix: INDEX_PREFIX.into(),
        end: Some(index_key(now_ms, b"")),
        ..ObjectRange::default()
    };
    let shards: Vec<_> = node
        .directory
        .read()
        .shards()
        .filter(|(_, row)| row.primary == Some(node.me))
        .map(|(shard, _)| shard)
        .collect();
    let counted = node.read_store(move |database| {
        let passes = shards
            .into_iter()
            .flat_map(|shard| database.measure(shard, &due, SizePass::default()));
        Ok(passes.map(|pass| pass.total.objects).sum())
    });
    counted.await.ok()?.ok()
}
