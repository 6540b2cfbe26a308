//! Sends the shards of one namespace to the nodes that the managers have fixed for them, and records each at the managers.

use crate::backup::{RestorePoint, ShardSource};
use crate::commands::backup::rate::RateLimiter;
use crate::commands::client::public_address;
use crate::commands::exit::{CommandError, Exit};
use crate::commands::output::Progress;
use crate::commands::restore::orphans::send_orphans;
use crate::commands::restore::parts::{FileParts, join_increments};
use crate::commands::restore::{CONCURRENT_SHARDS, failed};
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use understudy_client::v1::advance_namespace_restore_request::Step;
use understudy_client::{Client, Cluster, Error, v1};

/// One attempt of a restore.
pub struct Transfer<'a> {
    cluster: Cluster,
    /// The caller's site, which selects the nodes' addresses.
    site: &'a str,
    point: &'a RestorePoint<'a>,
    begun: &'a v1::BeginNamespaceRestoreResponse,
    limiter: Arc<RateLimiter>,
    skipped_versions: u64,
}

impl<'a> Transfer<'a> {
    pub fn new(
        client: &'a Client,
        point: &'a RestorePoint<'a>,
        begun: &'a v1::BeginNamespaceRestoreResponse,
        bytes_per_second: u64,
        skipped_versions: u64,
    ) -> Transfer<'a> {
        Transfer {
            cluster: client.cluster(),
            site: &client.settings().site,
            point,
            begun,
            limiter: Arc::new(RateLimiter::new(bytes_per_second)),
            skipped_versions,
        }
    }

    /// Sends the shards that are not stored yet, and returns the results of all. `sources` is ordered by index.
    pub async fn send(
        &self,
        sources: &[ShardSource<'_>],
        nodes: &[v1::NodeInfo],
    ) -> Result<Vec<v1::StoredShard>, CommandError> {
        let addresses = self.remaining(sources, nodes)?;
        // Orphans go first, so that a shard that counts as stored has them.
        send_orphans(&self.cluster, self.begun.restore, self.point, &addresses).await?;
        let sends = sources.iter().filter_map(|source| {
            Some(self.send_shard(source, addresses.get(&source.saved.shard_id)?))
        });
        let mut sends = stream::iter(sends).buffer_unordered(CONCURRENT_SHARDS);
        let (mut stored, mut progress) = (self.begun.stored.clone(), Progress::new());
        while let Some(shard) = sends.try_next().await? {
            stored.push(shard);
            progress.update(|| format!("{} of {} shards", stored.len(), sources.len()));
        }
        Ok(stored)
    }

    /// Makes the namespace visible.
    pub async fn finish(&self) -> Result<(), Error> {
        self.advance(Step::Finish(true)).await
    }

    /// Returns the node's address for each shard that has to be sent, by the shard's id in the backup.
    fn remaining<'n>(
        &self,
        sources: &[ShardSource<'_>],
        nodes: &'n [v1::NodeInfo],
    ) -> Result<HashMap<u64, &'n str>, CommandError> {
        let stored: HashSet<u32> = self.begun.stored.iter().map(|it| it.index).collect();
        let mut addresses = HashMap::new();
        for (source, id) in sources.iter().zip(&self.begun.nodes) {
            let unknown =
                || CommandError::new(Exit::Unavailable, format!("node {id} is unknown"), "", "");
            let node = nodes
                .iter()
                .find(|node| node.node == *id)
                .ok_or_else(unknown)?;
            if !stored.contains(&source.saved.shard) {
                addresses.insert(source.saved.shard_id, public_address(node, self.site));
            }
        }
        Ok(addresses)
    }

    async fn send_shard(
        &self,
        source: &ShardSource<'_>,
        address: &str,
    ) -> Result<v1::StoredShard, CommandError> {
        let parts = FileParts::new(source.files.clone());
        let (findings, limiter) = (parts.findings(), self.limiter.clone());
        let skipped_versions = self.skipped_versions;
        let parts = stream::iter(join_increments(parts)).then(move |mut part| {
            if part.end {
                part.skipped_versions = skipped_versions;
            }
            let limiter = limiter.clone();
            async move {
                limiter.wait(part.encoded_len()).await;
                part
            }
        });
        let (restore, until_ms) = (
            self.begun.restore,
            self.point.until_ms().unwrap_or_default(),
        );
        let sent = self
            .cluster
            .restore_shard(address, restore, until_ms, parts)
            .await;
        findings.check()?;
        let what = format!("the restore of shard {}", source.saved.shard);
        let response = sent.map_err(|error| failed(&what, &error))?;
        source.check_reached(response.reaches_ms)?;
        let stored = v1::StoredShard {
            index: source.saved.shard,
            epoch: findings.epoch(),
            objects: response.objects,
            reaches_ms: response.reaches_ms,
        };
        let recorded = self.advance(Step::Stored(stored)).await;
        recorded.map_err(|error| failed(&what, &error))?;
        Ok(stored)
    }

    async fn advance(&self, step: Step) -> Result<(), Error> {
        let request = v1::AdvanceNamespaceRestoreRequest {
            namespace_id: self.begun.namespace.as_ref().map_or(0, |it| it.id),
            restore: self.begun.restore,
            step: Some(step),
        };
        self.cluster
            .advance_namespace_restore(request)
            .await
            .map(drop)
    }
}
