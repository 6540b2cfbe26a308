//! Sends a backup's orphans (writes that a failover left unreplicated) to the nodes of their shards, which decide on them.

use super::failed;
use super::parts::FileParts;
use crate::backup::{BackupDir, RestorePoint};
use crate::commands::exit::CommandError;
use futures::stream;
use std::collections::HashMap;
use understudy_client::{Cluster, v1};

/// Sends the orphans of the shards in `addresses`, which has a node's address for each shard id.
pub async fn send_orphans(
    cluster: &Cluster,
    restore: u64,
    point: &RestorePoint<'_>,
    addresses: &HashMap<u64, &str>,
) -> Result<(), CommandError> {
    send_backup(cluster, restore, point.base(), 0, addresses).await?;
    for dir in point.later_backups() {
        let until_ms = point.until_ms().unwrap_or_default();
        send_backup(cluster, restore, dir, until_ms, addresses).await?;
    }
    Ok(())
}

/// Orphans written after `until_ms` are skipped, unless it is 0.
async fn send_backup(
    cluster: &Cluster,
    restore: u64,
    dir: &BackupDir,
    until_ms: u64,
    addresses: &HashMap<u64, &str>,
) -> Result<(), CommandError> {
    for file in dir.orphan_files() {
        let parts = FileParts::new(vec![file]);
        let findings = parts.findings();
        for part in parts {
            let shard = part.shard;
            let Some(address) = addresses.get(&shard) else {
                continue;
            };
            let end = v1::ShardPart {
                shard,
                end: true,
                ..v1::ShardPart::default()
            };
            let sent = cluster.restore_shard(address, restore, until_ms, stream::iter([part, end]));
            let what = format!("the restore of the unreplicated writes of shard {shard}");
            sent.await.map_err(|error| failed(&what, &error))?;
        }
        findings.check()?;
    }
    Ok(())
}
