//! The atomic batches of changes that a replica asks its driver to make durable.

use super::{Generation, Meta, Staged};
use crate::dedup::DedupEntry;
use crate::object::Object;
use crate::record::{EncodedRecord, PlainPut};
use bytes::Bytes;
use std::borrow::Cow;
use understudy_proto::{LogPosition, RequestId, ShardId, Version};

/// Changes to one shard, and to its children, that become durable atomically. `Persisted` refers to a batch by its number.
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
    DropReplica,
    /// Removes the promise, the last remainder of a deleted replica.
    DropPromise,
    /// Stages a delta's change to an object or dedup entry, next to the live generation.
    PutStaged {
        generation: Generation,
        item: Staged,
    },
    /// Changes a child of the batch's shard, which has no replica in this store yet. The changes only write objects and
    /// dedup entries, and drop generations.
    InChild {
        child: ShardId,
        changes: Vec<StoreChange>,
    },
}
