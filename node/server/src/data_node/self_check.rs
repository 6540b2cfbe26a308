//! The background checks that a node makes of all its replicas, whatever their role.

use super::node::Node;
use super::services::objects::verify;
use super::services::request_log::size_of_records;
use std::time::Duration;
use tokio::time::sleep;
use understudy_proto::{ShardId, v1};
use understudy_protocol::shard::ReadLevel;
use understudy_protocol::store::Stored;
use understudy_protocol::tables::Namespace;

const PAGE_BYTES: usize = 256 * 1024;
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// A shard that stays unavailable is left to the regular scrub, so that the other shards get their turn.
const ATTEMPTS: usize = 12;
/// The delay of the first check of the logs, as a fraction of the interval.
const FIRST_DELAY_DIVISOR: u32 = 24;

/// Reads all logs once in each interval. After a repair at startup, the disk may hold more damage, so everything is checked at once.
pub(super) async fn run(node: &Node, interval: Duration, bytes_per_second: u64) {
    let check = SelfCheck {
        node,
        bytes_per_second,
    };
    if node.start.repairs.is_empty() {
        sleep(interval / FIRST_DELAY_DIVISOR).await;
    } else {
        sleep(RETRY_DELAY).await;
        let namespaces: Vec<_> = node.directory.read().namespaces().cloned().collect();
        for namespace in namespaces {
            check.compare_objects(&namespace).await;
        }
        tracing::info!("scrub: the comparison of all copies after the repair at startup has ended");
    }
    loop {
        for (shard, _) in node.host.reports().await {
            check.read_log(shard).await;
        }
        sleep(interval).await;
    }
}

struct SelfCheck<'a> {
    node: &'a Node,
    bytes_per_second: u64,
}

impl SelfCheck<'_> {
    /// Has the primaries compare the namespace's shards of which this node has a replica.
    async fn compare_objects(&self, namespace: &Namespace) {
        let (node, identity) = (self.node, self.node.access.own_principal());
        let is_here = |shard| {
            node.directory
                .read()
                .shard(shard)
                .is_some_and(|row| row.has_replica(node.me.copy()))
        };
        for (index, shard) in (0..).zip(namespace.shard_ids()) {
            let mut request = v1::VerifyRequest {
                namespace: namespace.name.clone(),
                shard: index,
                ..v1::VerifyRequest::default()
            };
            let mut failures = 0;
            while failures < ATTEMPTS && is_here(shard) {
                let Ok(response) = verify::run(node, &identity, request.clone()).await else {
                    failures += 1;
                    sleep(RETRY_DELAY).await;
                    continue;
                };
                self.pace(response.bytes as usize).await;
                request.after = response.next;
                if request.after.is_none() {
                    break;
                }
            }
            if failures == ATTEMPTS {
                tracing::warn!(
                    namespace = namespace.name,
                    shard = index,
                    "scrub: the shard could not be compared after the repair at startup; run `understudy cluster verify`"
                );
            }
        }
    }

    /// Reading verifies the checksums, and reports corruption to the replica.
    async fn read_log(&self, shard: ShardId) -> Option<()> {
        let view = || async {
            self.node
                .host
                .view(shard, ReadLevel::Any)
                .await
                .ok()
                .filter(|it| !it.is_damaged)
        };
        let first = view().await?.log;
        let mut checked = first.base.version;
        while checked < first.durable.version {
            let log = view().await?.log;
            let from = checked.max(log.base.version).next();
            let read = self.node.read_replica(shard, move |database| {
                database.records(shard, log.generation, from, PAGE_BYTES)
            });
            let records = read.await.ok()?.ok()?;
            checked = records.last()?.position.version;
            self.pace(size_of_records(&records)).await;
        }
        Some(())
    }

    async fn pace(&self, bytes: usize) {
        sleep(Duration::from_secs_f64(
            bytes as f64 / self.bytes_per_second as f64,
        ))
        .await;
    }
}
