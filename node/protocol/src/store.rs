//! The protocol's interface to a replica's storage: the stored types, the atomic batches that change them, and the
//! reads.
//!
//! The driver of a replica guarantees three things. A [`Batch`] becomes durable atomically. The batches of a shard
//! become durable in the order in which they were emitted. `Persisted` is reported only when the batch survives a power
//! cut and every read of [`Stored`] sees it. Batches of several shards may share one write.
//!
//! An *orphan* is a record that a failover removed from the log. A *delta* is a catch-up that sends only the changed
//! objects. A delta or a full copy is *staged* next to the live data until it is complete.
//!
//! # Stored forms
//!
//! [`crate::record`] describes the encoding of records. Every other stored value begins with a format byte, which is 1
//! unless noted.
//!
//! | value | fields after the format byte |
//! |---|---|
//! | object | last writer; non-empty list of components sorted by name: name (bytes), log position, stored value |
//! | dedup entry | log position, fingerprint (u64), outcome. Format 2, for an entry with conflicts, adds a non-empty list with the log positions of this id's orphans that became conflicts |
//! | orphan | list of the log positions of the epoch starts on its branch; then the record, to the end |
//! | item of a staged delta | flag: 1 is followed by the object or dedup entry in its stored form, to the end; 0 means deleted. The key is u8 1 and the object's key, or u8 2, client (16) and sequence (u64) |
//! | meta of a shard | promise (u64); contents; optional staged copy; crc32c (4). Format 2 for an in_sync shard, 3 for any shard while a delta is staged |
//!
//! Parts of the meta, without a format byte:
//!
//! | part | fields |
//! |---|---|
//! | contents | generation (u32), base (log position), running checksum at the base (u64), list of the log positions of all epoch starts. Formats 2 and 3 add a flag and a log position: the commit point, up to which the log is applied to the objects |
//! | staged copy | contents; log position from which it is consistent; progress. Format 3 adds the log position after which the delta begins, and the staged bytes (u64) |
//! | progress | u8: 1 objects from the first, 2 objects after a key (bytes), 3 dedup entries from the first, 4 dedup entries after a request id, 5 records |

pub use crate::staged::Staged;

use crate::codec::{Malformed, Put, Reader};
use crate::dedup::DedupEntry;
use crate::features::{Feature, FeatureLevel};
use crate::object::Object;
use crate::record::{EncodedRecord, PlainPut};
use bytes::{BufMut, Bytes};
use std::borrow::Cow;
use std::fmt;
use understudy_proto::{ClientId, Epoch, LogPosition, RequestId, Sequence, ShardId, Version};

/// Numbers one set of a replica's objects, log and dedup entries. A rebuild fills the next generation, switches to it
/// with one write of [`Meta`], and drops the old one. The promise and the orphan log belong to no generation.
pub type Generation = u32;

/// A number that no real generation has.
pub const NO_GENERATION: Generation = Generation::MAX;

/// A replica's metadata. Written as a whole, and only when it changes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Meta {
    /// The highest epoch that the replica was sealed for or has seen. Older epochs are rejected. Never decreases.
    pub promise: Epoch,
    pub live: Contents,
    /// The rebuild in progress.
    pub staging: Option<Staging>,
}

/// Describes the log of one generation: its start and its epochs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Contents {
    pub generation: Generation,
    /// The log holds the records after this position; (0, 0) if the log is untrimmed.
    pub base: LogPosition,
    /// The running checksum at the base.
    pub base_checksum: u64,
    /// The log positions of all epoch-start records up to the log's end, including trimmed ones. Kept forever.
    pub epoch_starts: Vec<LogPosition>,
    /// The known commit point of an in_sync shard: exactly the records up to here are applied to the objects. `None` in
    /// a lazy shard, which applies the whole log.
    pub applied: Option<LogPosition>,
}

/// A rebuild in progress. Received data goes into `contents.generation`, next to the live generation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Staging {
    pub contents: Contents,
    /// The source's log position when it read the newest chunk. The staged data is consistent from this position on.
    pub consistent_at: LogPosition,
    pub progress: CopyProgress,
    /// For a coalesced delta, the log position of the live objects on top of which the delta is applied. `None` for a
    /// full copy.
    pub delta_since: Option<LogPosition>,
    /// For a delta, the bytes staged so far, including the records that came with it.
    pub bytes: u64,
}

/// The progress of a full copy or a delta.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CopyProgress {
    /// Objects after this key are still to come.
    Objects { after: Option<Bytes> },
    /// Dedup entries after this id are still to come.
    Dedup { after: Option<RequestId> },
    /// All chunks have arrived. The records after the base bring the replica up to date.
    Records,
}

impl Meta {
    /// Returns the metadata of an empty replica.
    pub fn empty() -> Meta {
        Meta {
            promise: Epoch::ZERO,
            live: Contents::default(),
            staging: None,
        }
    }

    /// Like `clone_from`, without allocating. An `in_sync` shard changes its metadata with every commit.
    pub fn set_to(&mut self, other: &Meta) {
        let mut epoch_starts = std::mem::take(&mut self.live.epoch_starts);
        epoch_starts.clone_from(&other.live.epoch_starts);
        *self = Meta {
            promise: other.promise,
            live: Contents {
                epoch_starts,
                ..other.live
            },
            staging: other.staging.clone(),
        };
    }

    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(64);
        self.encode_to(&mut out);
        out.into()
    }

    /// Appends the stored form.
    pub fn encode_to(&self, out: &mut Vec<u8>) {
        let start = out.len();
        let staged = self.staging.as_ref().map(|staging| &staging.contents);
        let has_commit_point = [Some(&self.live), staged]
            .into_iter()
            .flatten()
            .any(|contents| contents.applied.is_some());
        let delta_since = self
            .staging
            .as_ref()
            .and_then(|staging| staging.delta_since);
        let format = match (delta_since, has_commit_point) {
            (Some(_), _) => FORMAT_DELTA,
            (None, true) => FORMAT_IN_SYNC,
            (None, false) => FORMAT,
        };
        out.put_u8(format);
        out.put_u64(self.promise.0);
        encode_contents(&self.live, format, out);
        match &self.staging {
            None => out.put_u8(0),
            Some(staging) => {
                out.put_u8(1);
                encode_contents(&staging.contents, format, out);
                out.put_log_position(staging.consistent_at);
                staging.progress.encode(out);
                if let Some(since) = delta_since {
                    out.put_log_position(since);
                    out.put_u64(staging.bytes);
                }
            }
        }
        let crc = crc32c::crc32c(&out[start..]);
        out.put_u32(crc);
    }

    pub fn decode(bytes: &Bytes) -> Result<Meta, Malformed> {
        if bytes.len() < 5 {
            return Err(Malformed("truncated"));
        }
        let end = bytes.len() - 4;
        let crc = u32::from_be_bytes(bytes[end..].try_into().expect("four bytes"));
        if crc != crc32c::crc32c(&bytes[..end]) {
            return Err(Malformed("crc"));
        }
        let mut reader = Reader::new(bytes.slice(..end));
        let format = reader.u8()?;
        if !matches!(format, FORMAT | FORMAT_IN_SYNC | FORMAT_DELTA) {
            return Err(Malformed("shard meta of an unknown format"));
        }
        let promise = Epoch(reader.u64()?);
        let live = decode_contents(&mut reader, format)?;
        let staging = match reader.bool()? {
            false if format == FORMAT_DELTA => return Err(Malformed("a delta that is not staged")),
            false => None,
            true => Some(Staging {
                contents: decode_contents(&mut reader, format)?,
                consistent_at: reader.log_position()?,
                progress: CopyProgress::decode(&mut reader)?,
                delta_since: match format {
                    FORMAT_DELTA => Some(reader.log_position()?),
                    _ => None,
                },
                bytes: match format {
                    FORMAT_DELTA => reader.u64()?,
                    _ => 0,
                },
            }),
        };
        reader.finish()?;
        Ok(Meta {
            promise,
            live,
            staging,
        })
    }
}

const FORMAT: u8 = 1;
/// The meta format of an in_sync shard: each `Contents` ends with the applied log position.
const FORMAT_IN_SYNC: u8 = 2;
/// The meta format while a delta is staged, in either mode: like the in_sync format, followed by the delta's start and
/// size.
const FORMAT_DELTA: u8 = 3;

fn encode_contents(contents: &Contents, format: u8, out: &mut Vec<u8>) {
    out.put_u32(contents.generation);
    out.put_log_position(contents.base);
    out.put_u64(contents.base_checksum);
    out.put_varint(contents.epoch_starts.len() as u64);
    for start in &contents.epoch_starts {
        out.put_log_position(*start);
    }
    if format != FORMAT {
        out.put_u8(u8::from(contents.applied.is_some()));
        out.put_log_position(contents.applied.unwrap_or_default());
    }
}

fn decode_contents(reader: &mut Reader, format: u8) -> Result<Contents, Malformed> {
    Ok(Contents {
        generation: reader.u32()?,
        base: reader.log_position()?,
        base_checksum: reader.u64()?,
        epoch_starts: reader.list(Reader::log_position)?,
        applied: if format != FORMAT {
            let known = reader.bool()?;
            let applied = reader.log_position()?;
            known.then_some(applied)
        } else {
            None
        },
    })
}

impl CopyProgress {
    /// Returns the wire encoding.
    pub fn to_bytes(&self) -> Bytes {
        let mut out = Vec::new();
        self.encode(&mut out);
        out.into()
    }

    pub fn from_bytes(bytes: Bytes) -> Result<CopyProgress, Malformed> {
        let mut reader = Reader::new(bytes);
        let progress = CopyProgress::decode(&mut reader)?;
        reader.finish()?;
        Ok(progress)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            CopyProgress::Objects { after: None } => out.put_u8(1),
            CopyProgress::Objects { after: Some(key) } => {
                out.put_u8(2);
                out.put_bytes_field(key);
            }
            CopyProgress::Dedup { after: None } => out.put_u8(3),
            CopyProgress::Dedup { after: Some(id) } => {
                out.put_u8(4);
                out.put_request_id(*id);
            }
            CopyProgress::Records => out.put_u8(5),
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<CopyProgress, Malformed> {
        Ok(match reader.u8()? {
            1 => CopyProgress::Objects { after: None },
            2 => CopyProgress::Objects {
                after: Some(reader.bytes_field()?),
            },
            3 => CopyProgress::Dedup { after: None },
            4 => CopyProgress::Dedup {
                after: Some(reader.request_id()?),
            },
            5 => CopyProgress::Records,
            _ => return Err(Malformed("phase of a full copy")),
        })
    }
}

/// Changes to one shard that become durable atomically. `Persisted` refers to a batch by its number.
///
/// If a batch appends records and removes none, its dedup entries are exactly those that follow from the records. So a
/// store may skip writing them and derive them from the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Batch {
    pub shard: ShardId,
    /// Counts the replica's batches since the replica was opened.
    pub number: u64,
    pub changes: Vec<StoreChange>,
}

impl Batch {
    /// Returns the changes, with each [`StoreChange::ApplyPut`] replaced by the three changes that it stands for.
    pub fn expanded(&self) -> Cow<'_, [StoreChange]> {
        let is_put = |change: &StoreChange| matches!(change, StoreChange::ApplyPut { .. });
        if !self.changes.iter().any(is_put) {
            return Cow::Borrowed(&self.changes);
        }
        let mut changes = Vec::with_capacity(3 * self.changes.len());
        for change in &self.changes {
            let &StoreChange::ApplyPut {
                generation,
                ref put,
            } = change
            else {
                changes.push(change.clone());
                continue;
            };
            changes.extend([
                StoreChange::AppendRecord {
                    generation,
                    record: put.record().clone(),
                },
                StoreChange::PutObject {
                    generation,
                    key: put.shared_key(),
                    object: Some(put.object()),
                },
                StoreChange::PutDedup {
                    generation,
                    id: put.id(),
                    entry: Some(put.entry()),
                },
            ]);
        }
        Cow::Owned(changes)
    }
}

impl StoreChange {
    /// Returns the record that the change appends to a log, with the log's generation.
    pub fn appended(&self) -> Option<(Generation, &EncodedRecord)> {
        match self {
            StoreChange::AppendRecord { generation, record } => Some((*generation, record)),
            StoreChange::ApplyPut { generation, put } => Some((*generation, put.record())),
            _ => None,
        }
    }
}

/// One change in a batch. If a batch changes the same item twice, the order matters.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoreChange {
    /// Appends to the generation's log, under the record's version.
    AppendRecord {
        generation: Generation,
        record: EncodedRecord,
    },
    /// Appends a plain put to the log of the live generation, and writes the object and the dedup entry that follow
    /// from it.
    ApplyPut {
        generation: Generation,
        put: PlainPut,
    },
    PutObject {
        generation: Generation,
        key: Bytes,
        object: Option<Object>,
    },
    PutDedup {
        generation: Generation,
        id: RequestId,
        entry: Option<DedupEntry>,
    },
    /// Boxed because it is rare and much larger than the other variants.
    PutMeta(Box<Meta>),
    /// Moves the last record of the generation's log to the shard's orphan log, together with the epoch starts of its
    /// branch.
    MoveToOrphans {
        generation: Generation,
        record: EncodedRecord,
        epoch_starts: Vec<LogPosition>,
    },
    /// Deletes the last record of the generation's log. Used to undo an epoch start.
    RemoveRecord {
        generation: Generation,
        version: Version,
    },
    /// Removes the record from the orphan log.
    DropOrphan { position: LogPosition },
    /// Removes the log's records up to and including this version.
    TrimLog {
        generation: Generation,
        upto: Version,
    },
    /// Removes objects, dedup entries and log of a generation.
    DropGeneration { generation: Generation },
    /// Removes all data of the shard except its orphan log and its promise (which the following meta holds, if there is
    /// one).
    DropCopy,
    /// Removes the promise, the last remainder of a deleted replica.
    DropPromise,
    /// Stages a delta's change to an object or dedup entry, next to the live generation.
    PutStaged {
        generation: Generation,
        item: Staged,
    },
}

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

/// An entry of the orphan log: a record that a failover removed from the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Orphan {
    pub record: EncodedRecord,
    /// The epoch starts of the log branch that held the record.
    pub epoch_starts: Vec<LogPosition>,
}

impl Orphan {
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.record.bytes.len() + 32);
        out.put_u8(FORMAT);
        out.put_varint(self.epoch_starts.len() as u64);
        for start in &self.epoch_starts {
            out.put_log_position(*start);
        }
        out.put_slice(&self.record.bytes);
        out.into()
    }

    /// Decodes a stored orphan, and checks that it belongs to this shard and log position.
    pub fn decode(
        shard: ShardId,
        position: LogPosition,
        bytes: &Bytes,
    ) -> Result<Orphan, Malformed> {
        let orphan = Orphan::decode_received(shard, bytes)?;
        if orphan.record.position != position {
            return Err(Malformed("record under another one's key"));
        }
        Ok(orphan)
    }

    /// Decodes an orphan that another replica sent, and checks its shard.
    pub fn decode_received(shard: ShardId, bytes: &Bytes) -> Result<Orphan, Malformed> {
        let mut reader = Reader::new(bytes.clone());
        if reader.u8()? != FORMAT {
            return Err(Malformed("orphan of an unknown format"));
        }
        let epoch_starts = reader.list(Reader::log_position)?;
        let record = reader.take(reader.remaining())?;
        let (decoded, record) = crate::record::Record::decode(&record)?;
        if decoded.shard != shard {
            return Err(Malformed("record of another shard"));
        }
        Ok(Orphan {
            record,
            epoch_starts,
        })
    }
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
/// replica's own overlay. So no read is stale, and no driver has to prefetch. The same state gives the same results,
/// which keeps a step a function of its inputs. The cost is that a cache miss blocks all shards of the thread.
pub trait Stored {
    /// Returns a recent measurement of the free space, with pending writes counted as used.
    fn disk_space(&self) -> DiskSpace {
        DiskSpace::Enough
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meta_round_trips_and_corruption_is_rejected() {
        let contents = Contents {
            generation: 3,
            base: LogPosition::new(2, 9),
            base_checksum: 77,
            epoch_starts: vec![LogPosition::new(1, 1), LogPosition::new(2, 5)],
            applied: None,
        };
        let id = RequestId {
            client: ClientId(5),
            sequence: Sequence(6),
        };
        let (mut lazy, mut delta) = (true, false);
        for progress in [
            CopyProgress::Records,
            CopyProgress::Objects { after: None },
            CopyProgress::Objects { after: None },
            CopyProgress::Objects {
                after: Some(Bytes::from_static(b"k")),
            },
            CopyProgress::Dedup { after: Some(id) },
            CopyProgress::Records,
        ] {
            let staging = Staging {
                contents: contents.clone(),
                consistent_at: LogPosition::new(2, 12),
                progress,
                delta_since: delta.then_some(LogPosition::new(2, 8)),
                bytes: if delta { 700 } else { 0 },
            };
            delta = !delta;
            let in_sync = Contents {
                applied: Some(LogPosition::new(2, 7)),
                ..contents.clone()
            };
            let meta = Meta {
                promise: Epoch(4),
                live: if lazy { contents.clone() } else { in_sync },
                staging: Some(staging),
            };
            lazy = !lazy;
            let bytes = meta.encode();
            assert_eq!(Meta::decode(&bytes), Ok(meta));
            for at in 0..bytes.len() {
                let mut damaged = bytes.to_vec();
                damaged[at] ^= 0x10;
                assert!(Meta::decode(&damaged.into()).is_err());
            }
        }
    }
}
