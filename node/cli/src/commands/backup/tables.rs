//! Saves the managers' tables, or only their changes since the previous backup.

use super::reading::{BackupJob, ReadError, cannot_write, is_too_old, too_old_error};
use crate::backup::{Manifest, merge_tables};
use crate::commands::exit::{CommandError, Exit};
use prost::Message;
use std::collections::{HashMap, HashSet};
use std::io;
use understudy_client::v1;
use understudy_protocol::tables::saved_updates::MergedTables;

impl BackupJob<'_> {
    pub async fn save_tables(&mut self, previous: Option<&Manifest>) -> Result<(), CommandError> {
        let mut encoded = Vec::new();
        match self.try_tables(previous, &mut encoded).await {
            Ok(None) => self.add_forced_epochs(&encoded),
            Ok(Some(why)) => Err(CommandError::new(
                Exit::Failed,
                "this backup could not be restored",
                why,
                "install this version on all managers, and run the same command again",
            )),
            Err(ReadError::Disk(error)) => Err(cannot_write(error)),
            Err(ReadError::Cluster(error)) if is_too_old(&error) => Err(too_old_error()),
            Err(ReadError::Cluster(error)) => {
                Err(CommandError::of("the backup of the tables", &error))
            }
            Err(ReadError::Truncated) => Err(CommandError::new(
                Exit::Unavailable,
                "the backup of the tables broke off",
                "the manager sent nothing",
                "look at `understudy cluster status`, and run the same command again",
            )),
        }
    }

    /// Copies the forced epochs of the aligned shards from the tables to the manifest, where `--until` checks them. A shard
    /// whose row is unchanged keeps the epoch of the previous backup.
    fn add_forced_epochs(&mut self, encoded: &[u8]) -> Result<(), CommandError> {
        let shards = &mut self.manifest.shards;
        if shards.iter().all(|it| it.common_ms.is_none()) {
            return Ok(());
        }
        let mut merged = MergedTables::default();
        merge_tables(&mut merged, encoded, self.manifest.tables_continue).map_err(|why| {
            let todo = "use the version that the managers run";
            CommandError::new(Exit::Failed, "the tables cannot be read", why, todo)
        })?;
        let rows = merged.finish().0.shards.into_iter();
        let forced: HashMap<u64, Option<u64>> = rows
            .map(|(shard, row)| (shard.0, row.forced.map(|it| it.0)))
            .collect();
        for shard in shards.iter_mut().filter(|it| it.common_ms.is_some()) {
            let earlier = || self.previous.get(&shard.shard_id)?.forced_epoch;
            shard.forced_epoch = forced.get(&shard.shard_id).copied().unwrap_or_else(earlier);
        }
        Ok(())
    }

    /// Saves the tables, and appends their first document to `encoded`. Returns `Some(reason)` if they are too large to be
    /// restored.
    async fn try_tables(
        &mut self,
        previous: Option<&Manifest>,
        encoded: &mut Vec<u8>,
    ) -> Result<Option<String>, ReadError> {
        let ids = |manifest: &Manifest| Vec::from_iter(manifest.namespaces.iter().map(|it| it.id));
        let request = v1::ReadTablesRequest {
            namespaces: ids(&self.manifest),
            takes_updates: true,
            since_revision: previous.map_or(0, |it| it.tables_revision),
            since_namespaces: previous.map(ids).unwrap_or_default(),
            checks_only: false,
        };
        let mut parts = self.client.cluster().read_tables_with(request).await?;
        let first = parts.next().await?.ok_or(ReadError::Truncated)?;
        if !first.too_large.is_empty() {
            return Ok(Some(first.too_large));
        }
        let mut file = self.dir.write("tables")?;
        file.add(&first.encode_to_vec())?;
        encoded.extend_from_slice(&first.part);
        let mut pages = 0;
        while let Some(part) = parts.next().await? {
            file.add(&part.encode_to_vec())?;
            pages += u32::from(part.begins_update);
            if pages == 0 {
                encoded.extend_from_slice(&part.part);
            }
        }
        self.dir.add_file(file.finish()?);
        self.manifest.tables_revision = first.revision;
        self.manifest.tables_continue = first.begins_update;
        self.manifest.table_updates = pages + u32::from(first.begins_update);
        self.manifest.wrong_clock_revision = first.wrong_clock_revision;
        self.leave_out_deleted(&first.namespaces.into_iter().collect())?;
        Ok(None)
    }

    /// Removes the namespaces that were deleted while the shards were read. `existing` has the ids of the remaining
    /// ones.
    pub fn leave_out_deleted(&mut self, existing: &HashSet<u64>) -> io::Result<()> {
        let manifest = &mut self.manifest;
        manifest.namespaces.retain(|it| existing.contains(&it.id));
        let names: HashSet<&String> = manifest.namespaces.iter().map(|it| &it.name).collect();
        manifest.unaligned.retain(|it| names.contains(it));
        let deleted = manifest
            .shards
            .extract_if(.., |it| !names.contains(&it.namespace));
        for shard in deleted {
            self.dir.drop_file(&shard.file())?;
        }
        Ok(())
    }
}
