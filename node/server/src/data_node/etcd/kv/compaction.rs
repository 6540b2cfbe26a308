//! etcd's compaction. A compaction stores a revision, and the primary then trims the log by itself
//! (`compaction.rs` in `understudy-etcd`).

use super::KvService;
use crate::data_node::etcd::NAMESPACE;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::Status;
use understudy_etcd::revision;
use understudy_protocol::features::Feature;
use understudy_protocol::store::Stored;

/// Shorter than the default timeout of `etcdctl`, so that a compaction succeeds while a replica is down.
const TRIM_TIMEOUT: Duration = Duration::from_secs(4);
pub const POLL_INTERVAL: Duration = Duration::from_millis(25);

impl KvService {
    /// Completes a physical compaction. Sweeps log the values of deleted ranges, so they end first, and the caller's next
    /// compaction covers their records.
    pub(super) async fn finish_compaction(&self, revision: i64) -> Result<(), Status> {
        self.finish_sweeps().await?;
        self.wait_for_trim(revision).await;
        Ok(())
    }

    /// Waits until this node's store has no record before the compacted revision, if that can happen soon.
    pub async fn wait_for_trim(&self, compacted: i64) {
        let delay = Duration::from_millis(self.shard.settings.keep_compacted_ms);
        if delay >= TRIM_TIMEOUT || !self.shard.node.database.may_use(Feature::EtcdAtScale) {
            return;
        }
        let trimmed = async {
            while self
                .first_stored_revision()
                .await
                .is_some_and(|first| first < compacted)
            {
                sleep(POLL_INTERVAL).await;
            }
        };
        if timeout(TRIM_TIMEOUT, trimmed).await.is_err() {
            tracing::warn!(
                compacted,
                "etcd: the log still has compacted revisions; a copy that is down or behind may need them"
            );
        }
    }

    /// Returns `None` if this node has no readable replica.
    async fn first_stored_revision(&self) -> Option<i64> {
        let node = &self.shard.node;
        let shard = node.namespace(NAMESPACE).ok()?.first_shard;
        let base = node.read_replica(shard, move |database| database.log_base(shard));
        let base = base.await.ok()?.ok()??;
        Some(revision::of(base) + 1)
    }
}
