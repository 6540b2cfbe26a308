//! Deletes a prefix of any size, with one request for each page of a scan.
//!
//! Each batch is atomic, the whole deletion is not. In each shard, a last request deletes the prefix as a whole, with the keys that were
//! created behind the scan's position. If these are too many for one request, the shard is scanned again. After
//! [`SCANS_MAX`] scans they stay, so that the deletion ends even if other clients write faster.
//!
//! After a growth, the keys of one page can be in several shards. The deletion then begins again with the new shards.

use super::prefix_shards::PrefixShards;
use super::scan::Scan;
use crate::error::Error;
use crate::namespace::Namespace;
use crate::object::{OpResult, Outcome};
use bytes::Bytes;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::OPS_PER_REQUEST_MAX;

const SCANS_MAX: u32 = 3;

/// The deletion of a prefix in batches.
#[derive(Debug)]
#[must_use = "nothing is deleted until a batch is requested"]
pub struct DeleteBatches {
    namespace: Namespace,
    prefix: Bytes,
    copies: u32,
    /// The shards that remain to be scanned.
    shards: PrefixShards,
    /// The current shard, and its scan.
    scan: Option<(u32, Scan)>,
    /// The number of finished scans of the current shard.
    scans: u32,
    unfinished_shards: Vec<u32>,
    /// Keys that were scanned but not yet deleted. The last batch is deleted next.
    batches: Vec<Vec<Bytes>>,
}

impl Namespace {
    /// Removes every object whose key begins with the prefix, however many there are. Readers can see a part of the deletion.
    pub fn delete_prefix_in_batches(&self, prefix: impl Into<Bytes>) -> DeleteBatches {
        let prefix = prefix.into();
        DeleteBatches {
            namespace: self.clone(),
            shards: self.prefix_shards(prefix.clone()),
            prefix,
            copies: 0,
            scan: None,
            scans: 0,
            unfinished_shards: Vec::new(),
            batches: Vec::new(),
        }
    }
}

impl DeleteBatches {
    /// Each batch waits until this many secondaries have it on disk.
    pub fn copies(mut self, copies: u32) -> DeleteBatches {
        self.copies = copies;
        self
    }

    /// Returns the shards in which other clients have added keys faster than the deletion removed them. Keys with the prefix remain
    /// there, and an orphaned write may still create one. Stop the writers, and repeat the deletion.
    pub fn unfinished_shards(&self) -> &[u32] {
        &self.unfinished_shards
    }

    /// Deletes all remaining batches, and returns the number of their objects.
    pub async fn all(mut self) -> Result<u64, Error> {
        let mut deleted = 0;
        while let Some(more) = self.next_batch().await? {
            deleted += more;
        }
        Ok(deleted)
    }

    /// Deletes one batch, and returns the number of its objects; `None` after the last batch. After an error the next call
    /// continues with the same batch.
    pub async fn next_batch(&mut self) -> Result<Option<u64>, Error> {
        loop {
            match self.delete_batch().await {
                Err(error) if self.shards.has_grown(&error).await => {
                    self.scan = None;
                    self.batches.clear();
                }
                result => return result,
            }
        }
    }

    async fn delete_batch(&mut self) -> Result<Option<u64>, Error> {
        loop {
            let Some(keys) = self.batches.last_mut() else {
                match self.scan_page().await? {
                    Some(0) => continue,
                    deleted => return Ok(deleted),
                }
            };
            let write = self.namespace.transaction().copies(self.copies);
            let write = keys
                .iter()
                .fold(write, |write, key| write.delete(key.clone()));
            let written = write.await?;
            if written.discarded() {
                continue;
            }
            if let Outcome::Applied(results) = written.outcome {
                self.batches.pop();
                let existed = results.iter().filter(|it| **it == OpResult::Existed(true));
                return Ok(Some(existed.count() as u64));
            }
            // The batch was too large for one record, so it is split. The objects must have grown since the scan,
            // because a page has at most 1 MiB including its values.
            if keys.len() == 1 {
                let why = format!(
                    "the object '{}' is too large to delete",
                    keys[0].escape_ascii()
                );
                return Err(Error::Invalid(Failure::no(Reason::TooLarge, why)));
            }
            let half = keys.split_off(keys.len() / 2);
            self.batches.push(half);
        }
    }

    fn scan(&self, shard: u32) -> Scan {
        let scan = self.namespace.scan().prefix(self.prefix.clone());
        scan.shard(shard)
            .keys_only()
            .page_size(OPS_PER_REQUEST_MAX as u32)
    }

    /// Deletes the emptied prefix as a whole, so that no orphan brings a key back. Returns the number of
    /// objects that were created meanwhile, or `None` if they are too many for one request.
    async fn record_prefix(&self, shard: u32) -> Result<Option<u64>, Error> {
        loop {
            let write = self.namespace.delete_prefix_in(shard, self.prefix.clone());
            match write.copies(self.copies).await {
                Ok(written) if written.discarded() => {}
                Ok(written) if written.applied() => {
                    return Ok(Some(written.deleted().unwrap_or(0)));
                }
                Ok(_) => break,
                Err(error) if self.shards.has_grown(&error).await => return Ok(Some(0)),
                Err(Error::Invalid(failure)) if failure.reason == Reason::TooLarge => break,
                // The node has other shards than the route, which could not be refreshed.
                Err(Error::Refused(failure)) if failure.metadata.contains_key("shards") => {
                    return Err(Error::Refused(failure));
                }
                // The first releases cannot delete a prefix, and a reader may run a deletion that finds nothing.
                Err(Error::Invalid(_) | Error::Refused(_)) => return Ok(Some(0)),
                Err(error) => return Err(error),
            }
        }
        // Without a remaining key, the prefix itself is too long, and another scan would not help.
        let rest = self.scan(shard).page_size(1).next_page().await?;
        Ok(rest.is_none_or(|page| page.objects.is_empty()).then_some(0))
    }

    /// Reads the next page of keys. Returns the number of objects deleted at the end of a shard, or `None` after the last shard.
    async fn scan_page(&mut self) -> Result<Option<u64>, Error> {
        if self.scan.is_none() {
            let next = self.shards.next().await?;
            self.scan = next.map(|shard| (shard, self.scan(shard)));
            self.scans = 0;
        }
        let Some((shard, scan)) = &mut self.scan else {
            return Ok(None);
        };
        match scan.next_page().await? {
            None => {
                let shard = *shard;
                let deleted = self.record_prefix(shard).await?;
                self.scans += 1;
                let is_done = deleted.is_some() || self.scans == SCANS_MAX;
                if is_done && deleted.is_none() {
                    self.unfinished_shards.push(shard);
                }
                self.scan = (!is_done).then(|| (shard, self.scan(shard)));
                return Ok(deleted.or(Some(0)));
            }
            Some(page) if page.objects.is_empty() => {}
            Some(page) => {
                let keys = page.objects.into_iter().map(|object| object.key);
                self.batches.push(keys.collect());
            }
        }
        Ok(Some(0))
    }
}
