//! The interface through which a replica reads its durable state.

use super::{Generation, Meta, Orphan, Staged};
use crate::dedup::DedupEntry;
use crate::features::{Feature, FeatureLevel};
use crate::object::Object;
use crate::record::EncodedRecord;
use bytes::Bytes;
use std::fmt;
use understudy_proto::{ClientId, LogPosition, RequestId, Sequence, ShardId, Version};

/// The state of a replica that is loaded at process start.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Saved {
    pub meta: Meta,
    /// The last record of the live generation's log, and of the staged one.
    pub last: Option<EncodedRecord>,
    pub staged_last: Option<EncodedRecord>,
    /// The number of records in the orphan log.
    pub orphans: u64,
}

/// A failed read. The replica cannot continue in its current state: corrupt data is rebuilt, never guessed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoreError {
    /// The disk returned an error.
    Io(String),
    /// The data that was read differs from the data that was written.
    Corrupt(String),
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StoreError::Io(what) => write!(f, "the disk failed: {what}"),
            StoreError::Corrupt(what) => write!(f, "damaged data: {what}"),
        }
    }
}

impl std::error::Error for StoreError {}

/// One page of a range read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Page<T> {
    pub items: Vec<T>,
    /// True if the range has no further items.
    pub done: bool,
}

/// One page of a search for old dedup entries.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OldEntries {
    /// In id order.
    pub items: Vec<(RequestId, DedupEntry)>,
    /// The number of entries that the search has looked at.
    pub scanned: usize,
    /// The id after which the search continues, or `None` at the end.
    pub next: Option<RequestId>,
}

impl OldEntries {
    /// A search may read this multiple of the bytes that it may return.
    pub const SCAN_FACTOR: usize = 16;
}

/// The byte budget of one page. The first item always fits.
#[derive(Debug)]
pub struct PageBudget {
    left: usize,
    empty: bool,
}

impl PageBudget {
    pub fn new(bytes_max: usize) -> PageBudget {
        PageBudget {
            left: bytes_max,
            empty: true,
        }
    }

    /// Adds an item of this size (key and value) if it fits into the page. Returns whether it did.
    pub fn try_add(&mut self, bytes: usize) -> bool {
        if !self.empty && bytes > self.left {
            return false;
        }
        self.left = self.left.saturating_sub(bytes);
        self.empty = false;
        true
    }
}

/// The state of the disk's free space.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum DiskSpace {
    #[default]
    Enough,
    /// Free space is close to the reserve: logs are trimmed as early as possible.
    Tight,
    /// Free space is below the reserve. Writes that add data are rejected; writes that free space may use `left` bytes.
    Short { left: u64 },
}

/// Read access to durable state, which may be ahead of the batches reported as persisted, but never behind them.
///
/// A replica receives this with every step and reads synchronously. Writes that are not durable yet are in the
/// replica's own overlay. So no read is stale. The same state gives the same results, which keeps a step a function of its
/// inputs. A cache miss blocks all shards of the thread, so a driver with a slow disk loads the cache before the step.
pub trait Stored {
    /// Returns a recent measurement of the free space, with pending writes counted as used.
    fn disk_space(&self) -> DiskSpace {
        DiskSpace::Enough
    }
    /// Estimates the disk space of a replica's objects and dedup entries. The estimate may be too low.
    fn replica_bytes(&self, _shard: ShardId, _generation: Generation) -> u64 {
        0
    }
    /// Returns the cluster's feature level that is durable in this store. Data that an older version cannot read is
    /// written or sent only if [`Stored::may_use`] allows it.
    fn feature_level(&self) -> FeatureLevel {
        FeatureLevel::RELEASED
    }
    /// Whether every member of the cluster supports the feature.
    fn may_use(&self, feature: Feature) -> bool {
        self.feature_level().has(feature)
    }
    fn object(
        &self,
        shard: ShardId,
        generation: Generation,
        key: &[u8],
    ) -> Result<Option<Object>, StoreError>;
    fn dedup(
        &self,
        shard: ShardId,
        generation: Generation,
        id: RequestId,
    ) -> Result<Option<DedupEntry>, StoreError>;
    /// Returns an upper bound for the sequence numbers of the client's dedup entries.
    fn newest_request(
        &self,
        shard: ShardId,
        generation: Generation,
        client: ClientId,
    ) -> Result<Sequence, StoreError>;
    fn record(
        &self,
        shard: ShardId,
        generation: Generation,
        version: Version,
    ) -> Result<Option<EncodedRecord>, StoreError>;
    /// Returns records in order, starting at `from`, up to `bytes_max`. Like all range reads, returns at least one item
    /// if one exists.
    fn records(
        &self,
        shard: ShardId,
        generation: Generation,
        from: Version,
        bytes_max: usize,
    ) -> Result<Vec<EncodedRecord>, StoreError>;
    /// Returns a page of the objects after a key, in key order.
    fn objects_after(
        &self,
        shard: ShardId,
        generation: Generation,
        after: Option<&[u8]>,
        bytes_max: usize,
    ) -> Result<Page<(Bytes, Object)>, StoreError>;
    /// Returns a page of the dedup entries after an id, in id order.
    fn dedup_after(
        &self,
        shard: ShardId,
        generation: Generation,
        after: Option<RequestId>,
        bytes_max: usize,
    ) -> Result<Page<(RequestId, DedupEntry)>, StoreError>;
    /// Searches the dedup entries after an id for those with a version up to `upto`.
    fn old_dedup(
        &self,
        shard: ShardId,
        generation: Generation,
        after: RequestId,
        upto: Version,
        bytes_max: usize,
    ) -> Result<OldEntries, StoreError> {
        let Page { mut items, done } =
            self.dedup_after(shard, generation, Some(after), bytes_max)?;
        let next = items.last().filter(|_| !done).map(|(id, _)| *id);
        let scanned = items.len();
        items.retain(|(_, entry)| entry.position.version <= upto);
        Ok(OldEntries {
            items,
            scanned,
            next,
        })
    }
    /// Returns a page of one client's dedup entries after a sequence number, in order.
    fn dedup_of_client(
        &self,
        shard: ShardId,
        generation: Generation,
        after: RequestId,
        bytes_max: usize,
    ) -> Result<Page<(RequestId, DedupEntry)>, StoreError>;
    /// Returns a page of the orphans after a log position, in order.
    fn orphans(
        &self,
        shard: ShardId,
        after: Option<LogPosition>,
        bytes_max: usize,
    ) -> Result<Page<Orphan>, StoreError>;
    /// Returns the staged delta's item under this key ([`Staged::key`]), if there is one.
    fn staged(
        &self,
        shard: ShardId,
        generation: Generation,
        key: &[u8],
    ) -> Result<Option<Staged>, StoreError>;
    /// Returns a page of the staged delta's items after a key, in key order.
    fn staged_after(
        &self,
        shard: ShardId,
        generation: Generation,
        after: Option<&[u8]>,
        bytes_max: usize,
    ) -> Result<Page<Staged>, StoreError>;
}
