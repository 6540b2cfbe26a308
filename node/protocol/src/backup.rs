//! A replica in a backup: a snapshot of its store, as a sequence of parts, and the code that restores it.
//!
//! The snapshot's log is trimmed to the records that the other parts need. Those are the records whose dedup entries
//! are stored nowhere else yet, and in an in_sync shard the uncommitted ones.
//!
//! An incremental backup has only the records since the previous backup. A restore passes them in after the snapshot,
//! and they are applied to the objects, optionally up to a point in time. Only the end of their log is kept
//! (`kept_log.rs`). The shard's mode may change within a chain: records are the same in both modes, and each head says
//! how far they are applied. `relocation.rs` restores a shard under other ids.
//!
//! A *generation* is one set of a replica's contents on disk. A log's *base* is the position after which its stored
//! records begin.

mod kept_log;
mod relocation;
mod split;

pub use relocation::{Relocation, TargetChanges};
pub use split::Split;

use crate::codec::Malformed;
use crate::dedup::DedupEntry;
use crate::features::FeatureLevel;
use crate::object::Object;
use crate::record::conflict::is_reserved;
use crate::record::{EncodedRecord, Record};
use crate::store::{
    Contents, Generation, Meta, NO_GENERATION, Orphan, SnapshotProgress, Staging, StoreChange,
    StoreError, Stored,
};
use bytes::Bytes;
use kept_log::KeptLog;
use std::collections::{BTreeMap, VecDeque};
use understudy_proto::{Epoch, LogPosition, RequestId, ShardId};

/// A log position, and the running checksum at that position.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct LogEnd {
    pub position: LogPosition,
    pub checksum: u64,
}

/// The first part of a saved replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SavedHead {
    pub promise: Epoch,
    /// The last record.
    pub end: LogEnd,
    /// The time of the last record, in milliseconds since 1970 on its primary's clock. Zero if the log no longer has
    /// that record.
    pub written_ms: u64,
    /// True for an incremental backup, which has only the records after the base. False for a snapshot.
    pub is_incremental: bool,
    /// The records start after this field's base. Its generation is meaningless.
    pub contents: Contents,
    /// The highest feature level that the parts may use.
    pub feature_level: FeatureLevel,
}

/// A part of a saved replica. Parts come in the order of the variants. Each kind except `Head` and `End` may occur any
/// number of times.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SavedPart {
    Head(SavedHead),
    /// Objects in key order, including conflicts.
    Objects(Vec<(Bytes, Object)>),
    /// Dedup entries in id order, before the records.
    Dedup(Vec<(RequestId, DedupEntry)>),
    Records(Vec<EncodedRecord>),
    /// Orphans: records that a failover left on this store only. They belong to no contents, and are sent separately.
    Orphans(Vec<Orphan>),
    End,
}

/// A part and its shard.
pub type SavedShardPart = (ShardId, SavedPart);

/// The generation of restored contents. Until the restore ends, they are staged beside empty live contents. A process
/// that starts meanwhile therefore finds an incomplete replica, not a damaged one.
const GENERATION: Generation = 1;

/// The bytes of objects that one step of applying records may write. A larger object is written alone.
const APPLY_BYTES: usize = 4 * 1024 * 1024;

/// Restores a replica into a store part by part: first a snapshot, then any incremental backups.
#[derive(Debug)]
pub struct Restoring {
    shard: ShardId,
    /// The newest head that was received.
    head: SavedHead,
    /// The position after which the restored log begins.
    base: LogEnd,
    /// The last accepted record.
    last: LogEnd,
    /// The position up to which the log is applied to the objects.
    applied: LogPosition,
    /// The records that are not applied yet, oldest first. In an in_sync shard some may be uncommitted.
    unapplied: VecDeque<Record>,
    log: KeptLog,
    /// The point in time to restore. Incremental backups are cut off at the first record that is newer.
    until_ms: Option<u64>,
    /// True once such a record was seen.
    is_truncated: bool,
    /// The time of the last accepted record, or 0 if unknown.
    last_ms: u64,
    /// The earliest time of the records that were skipped although they are not newer than `until_ms`.
    skipped_ms: Option<u64>,
    objects: u64,
}

impl Restoring {
    /// Starts a restore that replaces the store's data for the shard, except its orphans. The returned changes must be
    /// written atomically, before those of later parts. `log_bytes` is the amount of log to keep.
    pub fn begin(
        shard: ShardId,
        mut head: SavedHead,
        log_bytes: u64,
        until_ms: Option<u64>,
    ) -> Result<(Restoring, Vec<StoreChange>), Malformed> {
        if head.is_incremental {
            return Err(Malformed("incremental backup without its base copy"));
        }
        head.contents.generation = GENERATION;
        let staging = Staging {
            contents: head.contents.clone(),
            consistent_at: head.end.position,
            progress: SnapshotProgress::Objects { after: None },
            delta_since: None,
            bytes: 0,
        };
        let meta = Meta {
            promise: head.promise,
            staging: Some(staging),
            children: None,
            ..Meta::empty()
        };
        let changes = vec![
            StoreChange::DropReplica,
            StoreChange::PutMeta(Box::new(meta)),
        ];
        let base = LogEnd {
            position: head.contents.base,
            checksum: head.contents.base_checksum,
        };
        let restoring = Restoring {
            shard,
            base,
            last: base,
            applied: head.contents.applied.unwrap_or(head.end.position),
            unapplied: VecDeque::new(),
            log: KeptLog::new(log_bytes),
            until_ms,
            is_truncated: false,
            last_ms: head.written_ms,
            skipped_ms: None,
            objects: 0,
            head,
        };
        Ok((restoring, changes))
    }

    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Returns the number of objects restored so far. Like a scan, it omits the protocol's own objects.
    pub fn objects(&self) -> u64 {
        self.objects
    }

    /// Returns the time up to which the replica is complete, if records from before the restore point had to be
    /// skipped. That happens if they follow a newer record, because some primary's clock was ahead.
    pub fn complete_until_ms(&self) -> Option<u64> {
        let skipped_ms = self.skipped_ms?;
        Some(match self.last_ms {
            0 => skipped_ms,
            last_ms => last_ms.min(skipped_ms),
        })
    }

    /// Returns the store changes for the next part. Before passing another part, write the changes from
    /// `apply_records`.
    pub fn add_part(&mut self, part: SavedPart) -> Result<Vec<StoreChange>, Malformed> {
        let generation = GENERATION;
        match part {
            SavedPart::Head(head) => self.begin_increment(head),
            SavedPart::Objects(objects) => {
                let counted = objects.iter().filter(|(key, _)| !is_reserved(key));
                self.objects += counted.count() as u64;
                let put = |(key, object)| StoreChange::PutObject {
                    generation,
                    key,
                    object: Some(object),
                };
                Ok(objects.into_iter().map(put).collect())
            }
            SavedPart::Dedup(entries) => {
                let put = |(id, entry)| StoreChange::PutDedup {
                    generation,
                    id,
                    entry: Some(entry),
                };
                Ok(entries.into_iter().map(put).collect())
            }
            SavedPart::Records(records) => self.append(records),
            SavedPart::Orphans(orphans) => restore_orphans(orphans, self.until_ms),
            SavedPart::End => Ok(vec![StoreChange::PutMeta(Box::new(self.final_meta()?))]),
        }
    }

    /// Starts an incremental backup.
    fn begin_increment(&mut self, mut head: SavedHead) -> Result<Vec<StoreChange>, Malformed> {
        if !head.is_incremental {
            return Err(Malformed("a second copy"));
        }
        if self.is_truncated {
            return Ok(Vec::new());
        }
        let base = LogEnd {
            position: head.contents.base,
            checksum: head.contents.base_checksum,
        };
        let is_complete = self.last.position == self.head.end.position;
        if !is_complete || base != self.last {
            return Err(Malformed(
                "incremental backup does not continue the previous one",
            ));
        }
        head.promise = head.promise.max(self.head.promise);
        head.contents.generation = GENERATION;
        self.head = head;
        Ok(Vec::new())
    }

    /// Appends records, and writes their dedup entries. Earlier parts are applied by now, so old records are trimmed
    /// first.
    fn append(&mut self, records: Vec<EncodedRecord>) -> Result<Vec<StoreChange>, Malformed> {
        let generation = GENERATION;
        let mut changes = Vec::with_capacity(1 + 2 * records.len());
        if let Some(base) = self.log.trim(self.applied) {
            self.base = base;
            let upto = base.position.version;
            changes.push(StoreChange::TrimLog { generation, upto });
        }
        let mut bytes = 0;
        for record in records {
            let (decoded, record) = Record::decode(&record.bytes)?;
            // The snapshot's records are already reflected in its objects, so the time limit does not apply to them.
            let until_ms = self.until_ms.filter(|_| self.head.is_incremental);
            let is_later = until_ms.is_some_and(|until_ms| decoded.time_ms > until_ms);
            self.is_truncated |= is_later;
            if self.is_truncated {
                if !is_later {
                    let earliest = self.skipped_ms.get_or_insert(decoded.time_ms);
                    *earliest = decoded.time_ms.min(*earliest);
                }
                continue;
            }
            let follows = record.position.version == self.last.position.version.next()
                && decoded.previous_checksum == self.last.checksum;
            if decoded.shard != self.shard || !follows {
                return Err(Malformed("a record that does not follow on the one before"));
            }
            self.last = LogEnd {
                position: record.position,
                checksum: record.checksum,
            };
            self.last_ms = decoded.time_ms;
            bytes += record.bytes.len() as u64;
            changes.push(StoreChange::AppendRecord { generation, record });
            changes.extend(
                decoded
                    .dedup_after()
                    .map(|(id, entry)| StoreChange::PutDedup {
                        generation,
                        id,
                        entry,
                    }),
            );
            if decoded.position > self.applied {
                self.unapplied.push_back(decoded);
            }
        }
        if bytes > 0 {
            self.log.add(self.last, bytes);
        }
        Ok(changes)
    }

    /// Returns the position up to which records should be applied to the objects.
    fn apply_target(&self) -> LogPosition {
        let last = self.last.position;
        let applied = self.head.contents.applied;
        applied.map_or(last, |applied| applied.min(last))
    }

    /// Returns whether records are waiting to be applied.
    pub fn has_unapplied(&self) -> bool {
        let next = self.unapplied.front();
        next.is_some_and(|record| record.position <= self.apply_target())
    }

    /// Applies some of the waiting records to the objects. `stored` must reflect all earlier changes.
    pub fn apply_records(&mut self, stored: &dyn Stored) -> Result<Vec<StoreChange>, StoreError> {
        let shard = self.shard;
        self.apply_with(|_| true, |key| stored.object(shard, GENERATION, key))
    }

    /// Like `apply_records`, for the keys that `includes` selects. `lookup` reads a restored object.
    fn apply_with(
        &mut self,
        includes: impl Fn(&[u8]) -> bool,
        lookup: impl Fn(&Bytes) -> Result<Option<Object>, StoreError>,
    ) -> Result<Vec<StoreChange>, StoreError> {
        let target = self.apply_target();
        let mut written: BTreeMap<Bytes, Option<Object>> = BTreeMap::new();
        let mut bytes = 0;
        while bytes < APPLY_BYTES
            && self
                .unapplied
                .front()
                .is_some_and(|it| it.position <= target)
            && let Some(record) = self.unapplied.pop_front()
        {
            self.applied = record.position;
            let Some(request) = record.request_id() else {
                continue;
            };
            let (changes, old_objects) = (record.changes().iter(), record.old_objects());
            for change in changes.filter(|change| change.is_write() && includes(&change.key)) {
                let before = match written.remove(&change.key) {
                    Some(before) => before,
                    None => match old_objects.get(change) {
                        Some(old) => old,
                        None => lookup(&change.key)?,
                    },
                };
                let existed = u64::from(before.is_some());
                let after = change.apply(before, record.position, request);
                let after = after.map_err(|_| {
                    let (shard, position) = (self.shard, record.position);
                    let what =
                        format!("shard {shard}: an object is not as record {position} found it");
                    StoreError::Corrupt(what)
                })?;
                if !is_reserved(&change.key) {
                    let exists = u64::from(after.is_some());
                    self.objects = (self.objects + exists).saturating_sub(existed);
                }
                bytes += change.key.len() + after.as_ref().map_or(0, Object::size);
                written.insert(change.key.clone(), after);
            }
        }
        let put = |(key, object)| StoreChange::PutObject {
            generation: GENERATION,
            key,
            object,
        };
        Ok(written.into_iter().map(put).collect())
    }

    /// Returns the metadata that makes the restored contents live.
    fn final_meta(&self) -> Result<Meta, Malformed> {
        assert!(
            !self.has_unapplied(),
            "shard {}: objects lack records",
            self.shard
        );
        let last = self.last.position;
        if !self.is_truncated && last != self.head.end.position {
            return Err(Malformed("records are missing at the end"));
        }
        let mut live = self.head.contents.clone();
        (live.base, live.base_checksum) = (self.base.position, self.base.checksum);
        live.epoch_starts
            .retain(|start| start.version <= last.version);
        live.applied = live.applied.and(Some(self.applied));
        Ok(Meta {
            promise: self.head.promise,
            live,
            staging: None,
            children: None,
        })
    }
}

/// Returns the changes that add orphans to the orphan log, except those written after `until_ms`. The replica resubmits
/// them to itself when it becomes primary.
pub fn restore_orphans(
    orphans: Vec<Orphan>,
    until_ms: Option<u64>,
) -> Result<Vec<StoreChange>, Malformed> {
    let mut changes = Vec::with_capacity(orphans.len());
    for orphan in orphans {
        let (decoded, _) = Record::decode(&orphan.record.bytes)?;
        if until_ms.is_none_or(|until_ms| decoded.time_ms <= until_ms) {
            changes.push(StoreChange::MoveToOrphans {
                generation: NO_GENERATION,
                record: orphan.record,
                epoch_starts: orphan.epoch_starts,
            });
        }
    }
    Ok(changes)
}

/// Returns the changes that delete all of a store's data for a shard, including its promised epoch and the given
/// orphans.
pub fn delete_changes(orphans: Vec<LogPosition>) -> Vec<StoreChange> {
    let orphans = orphans.into_iter();
    let orphans = orphans.map(|position| StoreChange::DropOrphan { position });
    std::iter::once(StoreChange::DropReplica)
        .chain(orphans)
        .collect()
}
