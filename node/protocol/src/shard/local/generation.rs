//! The in-memory state of one *generation* of a replica's contents (objects, dedup entries and log): the end of its
//! log, and its changes that are not durable or not committed yet. The *overlay* holds the writes that are still in
//! flight to the disk.

use super::in_flight::Slot;
use super::overlay::{Overlay, PutEffects, States};
use super::uncommitted::{Pending, Uncommitted};
use crate::dedup::DedupEntry;
use crate::object::Object;
use crate::record::{EncodedRecord, PlainPut, Record};
use crate::store::{Contents, Generation, Staged, Staging, StoreChange, StoreError, Stored};
use bytes::Bytes;
use std::borrow::Cow;
use understudy_proto::{LogPosition, RequestId, ShardId};

/// The live generation, or the staged one that a snapshot or a delta is filling.
#[derive(Debug)]
pub struct GenerationState {
    pub generation: Generation,
    /// The end of the log, including records that are not durable yet.
    pub position: LogPosition,
    /// The running checksum at `position`.
    pub checksum: u64,
    pub overlay: Overlay,
    /// The commit point as this replica knows it, or `None` for a `lazy` shard. The objects, including the overlay,
    /// reflect the log up to this position.
    pub applied: Option<LogPosition>,
    /// The records after the commit point of an `in_sync` shard.
    pub uncommitted: Uncommitted,
    /// For a staged delta, the live generation. Keys that are not in the delta are read from there.
    pub delta_base: Option<Generation>,
}

/// The size of one read when uncommitted records are loaded.
const UNCOMMITTED_READ_BYTES: usize = 4 * 1024 * 1024;

impl GenerationState {
    pub fn open(contents: &Contents, last: Option<&EncodedRecord>) -> GenerationState {
        let (position, checksum) = last.map_or((contents.base, contents.base_checksum), |record| {
            (record.position, record.checksum)
        });
        GenerationState {
            generation: contents.generation,
            position,
            checksum,
            overlay: Overlay::default(),
            applied: contents.applied,
            uncommitted: Uncommitted::default(),
            delta_base: None,
        }
    }

    /// Opens the staged generation of a transfer in progress.
    pub fn open_staging(
        staging: &Staging,
        live: Generation,
        last: Option<&EncodedRecord>,
    ) -> GenerationState {
        GenerationState {
            delta_base: staging.delta_since.map(|_| live),
            ..GenerationState::open(&staging.contents, last)
        }
    }

    /// Returns the change that writes an object into this generation.
    pub fn put_object(&self, key: Bytes, object: Option<Object>) -> StoreChange {
        let generation = self.generation;
        match self.delta_base {
            None => StoreChange::PutObject {
                generation,
                key,
                object,
            },
            Some(_) => StoreChange::PutStaged {
                generation,
                item: Staged::Object { key, object },
            },
        }
    }

    /// Returns the change that writes a dedup entry into this generation.
    pub fn put_dedup(&self, id: RequestId, entry: Option<DedupEntry>) -> StoreChange {
        let generation = self.generation;
        match self.delta_base {
            None => StoreChange::PutDedup {
                generation,
                id,
                entry,
            },
            Some(_) => StoreChange::PutStaged {
                generation,
                item: Staged::Dedup { id, entry },
            },
        }
    }

    /// Returns the object as the next write sees it, including uncommitted changes.
    pub fn newest(
        &self,
        shard: ShardId,
        stored: &dyn Stored,
        key: &[u8],
    ) -> Result<Option<Object>, StoreError> {
        match self.uncommitted.newest(key) {
            Some(state) => Ok(state),
            None => self.committed(shard, stored, key),
        }
    }

    /// Returns the object at the commit point of an `in_sync` shard, or the newest object of a `lazy` shard.
    pub fn committed(
        &self,
        shard: ShardId,
        stored: &dyn Stored,
        key: &[u8],
    ) -> Result<Option<Object>, StoreError> {
        if let Some(state) = self.overlay.newest(key) {
            return Ok(state);
        }
        let Some(live) = self.delta_base else {
            return stored.object(shard, self.generation, key);
        };
        match stored.staged(shard, self.generation, &Staged::object_key(key))? {
            Some(Staged::Object { object, .. }) => Ok(object),
            _ => stored.object(shard, live, key),
        }
    }

    /// Returns the size of the objects that a record would change. An unreadable object counts as empty, and the code
    /// that applies the record reports the error.
    pub fn changed_bytes(&self, shard: ShardId, stored: &dyn Stored, record: &Record) -> usize {
        let writes = record.changes().iter().filter(|change| change.is_write());
        let objects = writes.filter_map(|change| self.newest(shard, stored, &change.key).ok()?);
        objects.map(|object| object.size()).sum()
    }

    /// Whether the object under `key` came from the transfer, and so may be newer than the log's position. An object
    /// that a delta does not include stays as it is in the live generation.
    pub fn is_rebuilt(
        &self,
        shard: ShardId,
        stored: &dyn Stored,
        key: &[u8],
    ) -> Result<bool, StoreError> {
        if self.delta_base.is_none() || self.overlay.newest(key).is_some() {
            return Ok(true);
        }
        let staged = stored.staged(shard, self.generation, &Staged::object_key(key))?;
        Ok(staged.is_some())
    }

    /// Returns the durable state of the object, which is the state that reads see.
    pub fn durable(
        &self,
        shard: ShardId,
        stored: &dyn Stored,
        key: &[u8],
    ) -> Result<Option<Object>, StoreError> {
        match self.overlay.durable(key) {
            Some(state) => Ok(state),
            None => stored.object(shard, self.generation, key),
        }
    }

    /// Returns a request's dedup entry, with the number of the batch that writes it (0 if it is durable).
    pub fn dedup(
        &self,
        shard: ShardId,
        stored: &dyn Stored,
        id: RequestId,
    ) -> Result<Option<(u64, DedupEntry)>, StoreError> {
        match self.overlay.dedup(id) {
            Some((batch, entry)) => Ok(entry.map(|entry| (batch, entry))),
            None => Ok(stored
                .dedup(shard, self.generation, id)?
                .map(|entry| (0, entry))),
        }
    }

    /// Whether some records after the commit point are not loaded into memory.
    pub fn lacks_uncommitted(&self) -> bool {
        let applied = self.applied.unwrap_or(self.position).version.0;
        applied + (self.uncommitted.len() as u64) < self.position.version.0
    }

    /// Loads the records after the commit point from the store, as is needed after a restart.
    pub fn load_uncommitted(
        &mut self,
        shard: ShardId,
        stored: &dyn Stored,
    ) -> Result<(), StoreError> {
        let applied = self.applied.unwrap_or(self.position).version.0;
        let count = self.position.version.0.saturating_sub(applied) as usize;
        if self.uncommitted.len() == count {
            return Ok(());
        }
        let corrupt = |what: &str| StoreError::Corrupt(format!("shard {shard}: {what}"));
        self.uncommitted.clear_states();
        while self.uncommitted.len() < count {
            let next = (applied + self.uncommitted.len() as u64 + 1).into();
            let records = stored.records(shard, self.generation, next, UNCOMMITTED_READ_BYTES)?;
            if records.is_empty() {
                return Err(corrupt("an uncommitted record is missing"));
            }
            for encoded in records {
                let decoded = Record::decode(&encoded.bytes);
                let (record, _) = decoded.map_err(|malformed| corrupt(malformed.0))?;
                self.uncommitted.push(record);
            }
        }
        Ok(())
    }

    /// Computes the object states that result from the uncommitted records. A new primary needs them, and so does a
    /// follower that reruns an operation.
    pub fn replay_uncommitted(
        &mut self,
        shard: ShardId,
        stored: &dyn Stored,
    ) -> Result<(), StoreError> {
        self.uncommitted.clear_states();
        let records: Vec<Record> = self.uncommitted.records().map(Cow::into_owned).collect();
        for record in records {
            match self.replay(shard, stored, &record) {
                Ok(true) => {}
                replayed => {
                    self.uncommitted.clear_states();
                    return replayed.and(Err(object_mismatch(shard, record.position)));
                }
            }
        }
        self.uncommitted.mark_replayed();
        Ok(())
    }

    /// Appends a plain put to the log of the live generation, and adds the changes that `batch` must write for it.
    pub fn append_put(&mut self, batch: u64, put: PlainPut, changes: &mut Vec<StoreChange>) {
        let generation = self.generation;
        (self.position, self.checksum) = (put.position(), put.record().checksum);
        if self.applied.is_none() {
            self.overlay.put_plain(batch, put.clone(), PutEffects::Both);
            return changes.push(StoreChange::ApplyPut { generation, put });
        }
        // In an `in_sync` shard, the object changes only when the record is committed.
        let record = put.record().clone();
        changes.push(StoreChange::AppendRecord { generation, record });
        changes.push(self.put_dedup(put.id(), Some(put.entry())));
        self.overlay
            .put_plain(batch, put.clone(), PutEffects::Entry);
        self.uncommitted.push_put(put);
    }

    /// Adds a record after the commit point. If the resulting object states are being tracked, also replays the record.
    pub fn push_uncommitted(
        &mut self,
        shard: ShardId,
        stored: &dyn Stored,
        record: Record,
    ) -> Result<(), StoreError> {
        if self.uncommitted.has_states() && !self.replay(shard, stored, &record)? {
            // The commit will detect and report the mismatched object.
            self.uncommitted.clear_states();
        }
        self.uncommitted.push(record);
        Ok(())
    }

    /// Applies a record to the uncommitted states. Returns false if an object is not in the state that the record
    /// expects.
    fn replay(
        &mut self,
        shard: ShardId,
        stored: &dyn Stored,
        record: &Record,
    ) -> Result<bool, StoreError> {
        let Some(request) = record.request_id() else {
            return Ok(true);
        };
        let old_objects = record.old_objects();
        for change in record.changes().iter().filter(|change| change.is_write()) {
            // As in `commit`, an object that the record replaces entirely need not be readable.
            let before = match old_objects.get(change) {
                Some(before) => before,
                None => self.newest(shard, stored, &change.key)?,
            };
            let Ok(after) = change.apply(before.clone(), record.position, request) else {
                return Ok(false);
            };
            let before = change.share_appended(before, &after);
            self.uncommitted.put_states(
                change.key.clone(),
                record.position,
                States { before, after },
            );
        }
        Ok(true)
    }

    /// Advances the commit point to `upto`, and applies the newly committed records to the objects in log order.
    /// Adds the changes to write, except for the metadata. If `rebuilding` is set, a transferred object that is not
    /// in the state which a record expects is skipped.
    pub fn commit(
        &mut self,
        shard: ShardId,
        stored: &dyn Stored,
        batch: u64,
        upto: LogPosition,
        rebuilding: bool,
        changes: &mut Vec<StoreChange>,
    ) -> Result<(), StoreError> {
        assert!(
            self.applied.is_some_and(|applied| applied < upto) && upto <= self.position,
            "{shard}: the commit point goes from {:?} to {upto}, the log ends at {}",
            self.applied,
            self.position
        );
        assert!(
            !(rebuilding && self.uncommitted.has_states()),
            "a staged generation runs no requests"
        );
        // Most records write one object, and the caller adds the metadata.
        let records = self
            .uncommitted
            .len()
            .saturating_sub(self.position.version.0.saturating_sub(upto.version.0) as usize);
        changes.reserve(records + 1);
        let mut written = Vec::new();
        while let Some(pending) = self.uncommitted.pop_committed(upto, |key, states| {
            written.push(
                self.overlay
                    .put_object(batch, key, states.before, states.after),
            );
        }) {
            let record = match pending {
                Pending::Put(put) if !rebuilding => {
                    changes.push(self.put_object(put.shared_key(), Some(put.object())));
                    self.overlay.put_plain(batch, put, PutEffects::Object);
                    continue;
                }
                Pending::Put(put) => put.decode(),
                Pending::Other(_) if self.uncommitted.has_states() => continue,
                Pending::Other(record) => record,
            };
            let Some(id) = record.request_id() else {
                continue;
            };
            let old_objects = record.old_objects();
            for change in record.changes().iter().filter(|change| change.is_write()) {
                let before = match old_objects.get(change) {
                    Some(before) if !rebuilding => before,
                    _ => self.committed(shard, stored, &change.key)?,
                };
                let after = match change.apply(before.clone(), record.position, id) {
                    Ok(after) => after,
                    Err(_) => {
                        let rebuilt = rebuilding && self.is_rebuilt(shard, stored, &change.key)?;
                        match rebuilt {
                            true => continue,
                            false => return Err(object_mismatch(shard, record.position)),
                        }
                    }
                };
                written.push(
                    self.overlay
                        .put_object(batch, change.key.clone(), before, after),
                );
            }
        }
        self.applied = Some(upto);
        if !written.is_empty() {
            changes.extend(self.put_newest(written));
        }
        Ok(())
    }

    /// Returns the changes that write the final state of each object in `written`.
    pub fn put_newest(&self, mut written: Vec<Slot>) -> impl Iterator<Item = StoreChange> {
        written.sort_unstable();
        written.dedup();
        written.into_iter().map(move |slot| {
            let (key, object) = self.overlay.newest_at(slot);
            self.put_object(key, object)
        })
    }
}

/// Returns the corruption error for an object that is not in the state which a record expects.
pub fn object_mismatch(shard: ShardId, position: LogPosition) -> StoreError {
    StoreError::Corrupt(format!(
        "shard {shard}: an object is not as record {position} found it"
    ))
}
