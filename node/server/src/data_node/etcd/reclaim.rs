//! etcd's compaction and defragmentation. A compaction stores a revision, and the primary then trims the log by itself
//! (`compaction.rs` in `understudy-etcd`). A defragmentation rewrites this node's store without the trimmed records.

use super::caller::EtcdCaller;
use super::status::failed;
use super::{EtcdServer, NAMESPACE};
use crate::data_node::node::stopping;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::Status;
use understudy_etcd::revision;
use understudy_proto::failure::Reason;
use understudy_protocol::features::Feature;
use understudy_protocol::store::Stored;
use understudy_protocol::tables::access::Right;
use understudy_runtime::access::Resource;

/// Shorter than the default timeout of `etcdctl`, so that a compaction succeeds while a copy is down.
const TRIM_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

impl EtcdServer {
    /// Completes a physical compaction. Sweeps log the values of deleted ranges, so they end first, and the caller's next
    /// compaction covers their records.
    pub(super) async fn finish_compaction(&self, revision: i64) -> Result<(), Status> {
        self.finish_sweeps().await?;
        self.wait_for_trim(revision).await;
        Ok(())
    }

    /// Waits until this node's store has no record before the compacted revision, if that can happen soon.
    async fn wait_for_trim(&self, compacted: i64) {
        let delay = Duration::from_millis(self.settings.keep_compacted_ms);
        if delay >= TRIM_TIMEOUT || !self.node.database.may_use(Feature::EtcdAtScale) {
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

    /// Returns `None` if this node has no readable copy.
    async fn first_stored_revision(&self) -> Option<i64> {
        let shard = self.node.namespace(NAMESPACE).ok()?.first_shard;
        let base = self
            .node
            .read_copy(shard, move |database| database.log_base(shard));
        let base = base.await.ok()?.ok()??;
        Some(revision::of(base) + 1)
    }

    /// Compacts the whole store. The work continues if the caller stops waiting.
    pub(super) async fn defragment_store(&self, caller: &EtcdCaller) -> Result<(), Status> {
        let all_keys = Resource::Keys {
            namespace: NAMESPACE,
            prefix: b"",
        };
        let allowed = caller.identity.require(Right::Read, all_keys);
        allowed.map_err(|failure| failed(&failure))?;
        self.wait_for_trim(self.check_root(caller).await?.compacted)
            .await;
        let compactions = &self.node.database.compactions;
        let run = compactions.request();
        loop {
            if let Some(result) = compactions.result(run) {
                return result.map_err(|failure| match failure.reason {
                    Reason::StorageFull => Status::resource_exhausted(failure.message),
                    _ => Status::internal(failure.message),
                });
            }
            // The journal changes files only at a write.
            self.node.writer.probe();
            if timeout(POLL_INTERVAL, self.node.stop.wait()).await.is_ok() {
                return Err(failed(&stopping()));
            }
        }
    }

    /// Returns the disk space of this node's store, and the estimated part of it that is in use.
    pub(super) async fn db_sizes(&self) -> (u64, u64) {
        let database = self.node.database.clone();
        let sizes = tokio::task::spawn_blocking(move || {
            let total = database.bytes_on_disk();
            (total, database.bytes_in_use().min(total))
        });
        sizes.await.unwrap_or_default()
    }
}
