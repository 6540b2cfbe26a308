//! One generation of a copy's contents, as the process knows it: where its log ends, and what of it is not on the disk yet.

use super::overlay::Overlay;
use super::uncommitted::Uncommitted;
use crate::dedup::DedupEntry;
use crate::object::Object;
use crate::record::{EncodedRecord, Record};
use crate::store::{Contents, Generation, Staged, Staging, StoreChange, StoreError, Stored};
use bytes::Bytes;
use understudy_proto::{LogPosition, RequestId, ShardId};

/// The live generation, or the one that is being rebuilt beside it.
#[derive(Debug)]
pub struct GenerationState {
    pub generation: Generation,
    /// The end of the log, durable or not.
    pub position: LogPosition,
    /// The running checksum there.
    pub checksum: u64,
    pub overlay: Overlay,
    /// in_sync: the commit point as far as it is known here; the objects, with what is on its way to the disk, hold the records
    /// up to it. `None`: lazy.
    pub applied: Option<LogPosition>,
    /// in_sync: the records after it.
    pub uncommitted: Uncommitted,
    /// A staged delta: what it does not speak of is as in this generation.
    pub over: Option<Generation>,
}

/// Bytes of records that are read at once.
const UNCOMMITTED_READ_BYTES: usize = 4 * 1024 * 1024;

impl GenerationState {
    pub fn open(contents: &Contents, last: Option<&EncodedRecord>) -> GenerationState {
        let (position, checksum) = last.map_or((contents.base, contents.base_checksum), |record| {
            (record.pair, record.checksum)
        });
        GenerationState {
            generation: contents.generation,
            position,
            checksum,
            overlay: Overlay::default(),
            applied: contents.applied,
            uncommitted: Uncommitted::default(),
            over: None,
        }
    }

    /// The generation of a rebuild under way.
    pub fn open_staging(
        staging: &Staging,
        live: Generation,
        last: Option<&EncodedRecord>,
    ) -> GenerationState {
        GenerationState {
            over: staging.delta_since.map(|_| live),
            ..GenerationState::open(&staging.contents, last)
        }
    }

    /// An object as this generation keeps it.
    pub fn put_object(&self, key: Bytes, object: Option<Object>) -> StoreChange {
        let generation = self.generation;
        match self.over {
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

    /// A dedup entry likewise.
    pub fn put_dedup(&self, id: RequestId, entry: Option<DedupEntry>) -> StoreChange {
        let generation = self.generation;
        match self.over {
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

    /// The state that the next write meets.
    pub fn newest(
        &self,
        shard: ShardId,
        stored: &dyn Stored,
        key: &[u8],
    ) -> Result<Option<Object>, StoreError> {
        match self.uncommitted.newest(key) {
            Some(state) => Ok(state.clone()),
            None => self.committed(shard, stored, key),
        }
    }

    /// in_sync: the state at the commit point. Lazy: the newest.
    pub fn committed(
        &self,
        shard: ShardId,
        stored: &dyn Stored,
        key: &[u8],
    ) -> Result<Option<Object>, StoreError> {
        if let Some(state) = self.overlay.newest(key) {
            return Ok(state.clone());
        }
        let Some(live) = self.over else {
            return stored.object(shard, self.generation, key);
        };
        match stored.staged(shard, self.generation, &Staged::object_key(key))? {
            Some(Staged::Object { object, .. }) => Ok(object),
            _ => stored.object(shard, live, key),
        }
    }

    /// Whether what stands under a key came from the source, at a moment of its own. A delta that does not speak of an object
    /// leaves it as it is in the live generation.
    pub fn is_rebuilt(
        &self,
        shard: ShardId,
        stored: &dyn Stored,
        key: &[u8],
    ) -> Result<bool, StoreError> {
        if self.over.is_none() || self.overlay.newest(key).is_some() {
            return Ok(true);
        }
        let staged = stored.staged(shard, self.generation, &Staged::object_key(key))?;
        Ok(staged.is_some())
    }

    /// The state that a read sees.
    pub fn durable(
        &self,
        shard: ShardId,
        stored: &dyn Stored,
        key: &[u8],
    ) -> Result<Option<Object>, StoreError> {
        match self.overlay.durable(key) {
            Some(state) => Ok(state.clone()),
            None => stored.object(shard, self.generation, key),
        }
    }

    /// The dedup entry of a request, and the batch that carries it (0: it is durable).
    pub fn dedup(
        &self,
        shard: ShardId,
        stored: &dyn Stored,
        id: RequestId,
    ) -> Result<Option<(u64, DedupEntry)>, StoreError> {
        match self.overlay.dedup(id) {
            Some((batch, entry)) => Ok(entry.clone().map(|entry| (batch, entry))),
            None => Ok(stored
                .dedup(shard, self.generation, id)?
                .map(|entry| (0, entry))),
        }
    }

    /// in_sync: whether records after the commit point are not in memory.
    pub fn lacks_uncommitted(&self) -> bool {
        let applied = self.applied.unwrap_or(self.position).version.0;
        applied + (self.uncommitted.len() as u64) < self.position.version.0
    }

    /// After a start: reads what was not committed when the process ended.
    pub fn load_uncommitted(
        &mut self,
        shard: ShardId,
        stored: &dyn Stored,
    ) -> Result<(), StoreError> {
        let applied = self.applied.unwrap_or(self.position).version.0;
        let wanted = self.position.version.0.saturating_sub(applied) as usize;
        if self.uncommitted.len() == wanted {
            return Ok(());
        }
        let corrupt = |what: &str| StoreError::Corrupt(format!("shard {shard}: {what}"));
        self.uncommitted.forget_states();
        while self.uncommitted.len() < wanted {
            let next = (applied + self.uncommitted.len() as u64 + 1).into();
            let records = stored.records(shard, self.generation, next, UNCOMMITTED_READ_BYTES)?;
            if records.is_empty() {
                return Err(corrupt("a record that is not committed is missing"));
            }
            for encoded in records {
                let decoded = Record::decode(&encoded.bytes);
                let (record, _) = decoded.map_err(|malformed| corrupt(malformed.0))?;
                self.uncommitted.push(record);
            }
        }
        Ok(())
    }

    /// Learns the states that the uncommitted records lead to: for a new primary, and for a copy that is about to run an operation.
    pub fn replay_uncommitted(
        &mut self,
        shard: ShardId,
        stored: &dyn Stored,
    ) -> Result<(), StoreError> {
        self.uncommitted.forget_states();
        let records: Vec<Record> = self.uncommitted.records().cloned().collect();
        for record in records {
            match self.replay(shard, stored, &record) {
                Ok(true) => {}
                replayed => {
                    self.uncommitted.forget_states();
                    return replayed.and(Err(not_as_found(shard, record.pair)));
                }
            }
        }
        self.uncommitted.knows_states();
        Ok(())
    }

    /// in_sync: a record behind the commit point. Where the states that these lead to are known, it is replayed, too.
    pub fn push_uncommitted(
        &mut self,
        shard: ShardId,
        stored: &dyn Stored,
        record: Record,
    ) -> Result<(), StoreError> {
        if self.uncommitted.has_states() && !self.replay(shard, stored, &record)? {
            // The commit finds out what is wrong with the object.
            self.uncommitted.forget_states();
        }
        self.uncommitted.push(record);
        Ok(())
    }

    /// False: an object is not as the record found it.
    fn replay(
        &mut self,
        shard: ShardId,
        stored: &dyn Stored,
        record: &Record,
    ) -> Result<bool, StoreError> {
        let Some(request) = record.request_id() else {
            return Ok(true);
        };
        for change in record.changes().iter().filter(|change| change.is_write()) {
            // As the commit does: what the record replaces whole need not be readable.
            let before = match record.found(change) {
                Some(before) => before,
                None => self.newest(shard, stored, &change.key)?,
            };
            let Ok(after) = change.apply(before, record.pair, request) else {
                return Ok(false);
            };
            self.uncommitted
                .put_state(change.key.clone(), record.pair, after);
        }
        Ok(true)
    }

    /// Moves the commit point: the objects take in the records up to it, in the log's order. What has to be written with it,
    /// the meta aside. `rebuilding` as in a rebuilt copy: only objects that are as the record found them.
    pub fn commit(
        &mut self,
        shard: ShardId,
        stored: &dyn Stored,
        batch: u64,
        upto: LogPosition,
        rebuilding: bool,
    ) -> Result<Vec<StoreChange>, StoreError> {
        assert!(
            self.applied.is_some_and(|applied| applied < upto) && upto <= self.position,
            "{shard}: the commit point goes from {:?} to {upto}, the log ends at {}",
            self.applied,
            self.position
        );
        let mut written = Vec::new();
        while let Some(record) = self.uncommitted.take_upto(upto) {
            let Some(id) = record.request_id() else {
                continue;
            };
            for change in record.changes().iter().filter(|change| change.is_write()) {
                let before = match record.found(change) {
                    Some(before) if !rebuilding => before,
                    _ => self.committed(shard, stored, &change.key)?,
                };
                let after = match change.apply(before.clone(), record.pair, id) {
                    Ok(after) => after,
                    Err(_) => {
                        let rebuilt = rebuilding && self.is_rebuilt(shard, stored, &change.key)?;
                        match rebuilt {
                            true => continue,
                            false => return Err(not_as_found(shard, record.pair)),
                        }
                    }
                };
                let key = change.key.clone();
                if self.overlay.put_object(batch, key.clone(), before, after) {
                    written.push(key);
                }
            }
        }
        self.applied = Some(upto);
        Ok(self.put_newest(written).collect())
    }

    /// Objects that the batch under way wrote, in the order of their keys, each in its last state.
    pub fn put_newest(&self, mut written: Vec<Bytes>) -> impl Iterator<Item = StoreChange> {
        written.sort_unstable();
        written.into_iter().map(move |key| {
            let newest = self.overlay.newest(&key);
            let object = newest.expect("it is on its way").clone();
            self.put_object(key, object)
        })
    }
}

pub fn not_as_found(shard: ShardId, pair: LogPosition) -> StoreError {
    StoreError::Corrupt(format!(
        "shard {shard}: an object is not as record {pair} found it"
    ))
}
