//! The protocol's interface to a replica's storage: the stored types, the atomic batches that change them, and the
//! reads.
//!
//! The driver of a replica guarantees three things. A [`Batch`] becomes durable atomically. The batches of a shard
//! become durable in the order in which they were emitted. `Persisted` is reported only when the batch survives a power
//! cut and every read of [`Stored`] sees it. Batches of several shards may share one write.
//!
//! An *orphan* is a record that a failover removed from the log. A *delta* is a catch-up that sends only the changed
//! objects. A delta or a snapshot is *staged* next to the live data until it is complete.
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
//! | meta of a shard | promise (u64); contents; optional staged copy; crc32c (4). Format 2 for an in_sync shard, 3 for any shard while a delta is staged. If bit 0x80 of the format is set, the children precede the crc32c: the first id (u64), the stride and the count (u32 each) |
//!
//! Parts of the meta, without a format byte:
//!
//! | part | fields |
//! |---|---|
//! | contents | generation (u32), base (log position), running checksum at the base (u64), list of the log positions of all epoch starts. Formats 2 and 3 add a flag and a log position: the commit point, up to which the log is applied to the objects |
//! | staged copy | contents; log position from which it is consistent; progress. Format 3 adds the log position after which the delta begins, and the staged bytes (u64) |
//! | progress | u8: 1 objects from the first, 2 objects after a key (bytes), 3 dedup entries from the first, 4 dedup entries after a request id, 5 records |

mod batch;
mod meta;
mod orphan;
mod read;

pub use crate::staged::Staged;
pub use batch::{Batch, StoreChange};
pub use meta::{
    Contents, Generation, INHERITED, MARKER, Meta, NO_GENERATION, SnapshotProgress, Staging,
};
pub use orphan::Orphan;
pub use read::{DiskSpace, OldEntries, Page, PageBudget, Saved, StoreError, Stored};
