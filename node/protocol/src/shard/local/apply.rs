//! Appends replicated records to a follower's log, and advances the follower's commit point.
//!
//! A record is accepted only if it directly continues the log. While a snapshot or a delta is being received, records
//! go to the *staged* generation, which later replaces the *live* one.
//!
//! A batch has the changes of dedup entries in log order, because a record may expire an id that a later one uses again.

use super::generation::{GenerationState, object_mismatch};
use super::in_flight::Slot;
use super::received::ReceivedRecord;
use super::replica::LocalReplica;
use crate::object::Object;
use crate::record::PlainPut;
use crate::record::replication_format::SentRecord;
use crate::shard::effect::{Context, Difference, Effect};
use crate::store::{Generation, SnapshotProgress, StoreChange, StoreError, Stored};
use bytes::Bytes;
use understudy_proto::{LogPosition, ShardId};

/// The most objects for which a batch allocates in advance.
const OBJECTS_EXPECTED_MAX: usize = 256;

/// The result of appending the records of one message.
#[derive(Debug)]
pub struct AppendResult {
    /// Whether the message brought a new record or a new commit point.
    pub progressed: bool,
    /// Whether a record did not continue the log, or was rejected. The follower must then resubscribe.
    pub gap: bool,
    /// Whether the follower could not reproduce a record from the form in which it was sent.
    pub differs: bool,
    /// The records that were left for a later step, because the earlier ones change too many bytes of objects.
    pub rest: Vec<SentRecord>,
}

/// The point from which the primary must continue sending: the end of the staged generation if there is one, and
/// otherwise the end of the live one.
#[derive(Debug)]
pub struct ResumePoint {
    pub position: LogPosition,
    /// The running checksum at `position`.
    pub checksum: u64,
    pub base: LogPosition,
    pub epoch_starts: Vec<LogPosition>,
    /// The progress of the snapshot or delta that is being staged, if any.
    pub copying: Option<SnapshotProgress>,
}

impl LocalReplica {
    pub fn resume_point(&self) -> ResumePoint {
        let (state, contents, copying) = match (&self.staged, &self.meta.staging) {
            (Some(state), Some(staging)) => {
                (state, &staging.contents, Some(staging.progress.clone()))
            }
            _ => (&self.live, &self.meta.live, None),
        };
        ResumePoint {
            position: state.position,
            checksum: state.checksum,
            base: contents.base,
            epoch_starts: contents.epoch_starts.clone(),
            copying,
        }
    }

    /// Returns the end of the log that receives records. While a generation is staged, the live log may be longer than
    /// this.
    pub fn received(&self) -> LogPosition {
        self.staged.as_ref().unwrap_or(&self.live).position
    }

    /// Whether a staged transfer needs more chunks before records can follow.
    pub fn awaits_chunks(&self) -> bool {
        let staging = self.meta.staging.as_ref();
        staging.is_some_and(|staging| staging.progress != SnapshotProgress::Records)
    }

    /// Appends the records that continue the log, and advances the commit point up to the end of the log. Emits at most
    /// one batch, and stops when its objects have reached the step size.
    pub fn append_records(
        &mut self,
        context: &Context<'_>,
        records: Vec<SentRecord>,
        commit: LogPosition,
        out: &mut Vec<Effect>,
    ) -> Result<AppendResult, StoreError> {
        let batch = self.batches.next();
        let staged = self.is_staging();
        let contents = match &self.meta.staging {
            Some(staging) if staged => &staging.contents,
            _ => &self.meta.live,
        };
        let state = self.staged.as_mut().unwrap_or(&mut self.live);
        let mut record_batch = RecordBatch::new(self.shard, state, batch, records.len());
        let (mut gap, mut differs) = (false, None);
        let (mut records, mut rest) = (records.into_iter(), Vec::new());
        while let Some(sent) = records.next() {
            let position = sent.position();
            if position.version <= state.position.version {
                continue;
            }
            let received = match sent {
                SentRecord::Record(encoded) if staged => Some(ReceivedRecord::decode(encoded)?),
                SentRecord::Record(encoded) => {
                    match PlainPut::following((state.position, state.checksum), encoded) {
                        Ok(put) => {
                            state.append_put(batch, put, &mut record_batch.changes);
                            continue;
                        }
                        Err(encoded) => Some(ReceivedRecord::decode(encoded)?),
                    }
                }
                // The subscription told the primary that a staged generation accepts only records in their logged form.
                _ if staged => {
                    gap = true;
                    break;
                }
                SentRecord::WithObjects(encoded, objects) => {
                    ReceivedRecord::decode(encoded)?.with_objects(objects)
                }
                SentRecord::Operation(operation) => {
                    let is_next = position.version == state.position.version.next()
                        && position.epoch >= state.position.epoch;
                    if !is_next {
                        gap = true;
                        break;
                    }
                    let starts = record_batch
                        .epoch_starts
                        .last()
                        .or(contents.epoch_starts.last());
                    let start = starts.copied().unwrap_or(LogPosition::ZERO);
                    ReceivedRecord::run(&operation, self.shard, state, context.stored, start)?
                }
            };
            let Some(received) = received else {
                differs = Some(position);
                break;
            };
            let record = &received.record;
            let is_next =
                record.previous == state.position && record.previous_checksum == state.checksum;
            if !is_next {
                gap = true;
                break;
            }
            if state.applied.is_some() && position <= commit {
                // This batch also commits the record. For a later record, the primary has limited the objects' size.
                record_batch.object_bytes +=
                    state.changed_bytes(self.shard, context.stored, record);
            }
            record_batch.apply(state, context.stored, received, staged)?;
            if record_batch.object_bytes >= self.settings.steps.object_bytes {
                rest = records.collect();
                break;
            }
        }
        for (pair, key) in record_batch.repaired.drain(..) {
            let difference = Difference::Repaired(key);
            out.push(Effect::Differs { pair, difference });
        }
        if let Some(pair) = differs {
            let difference = Difference::Rejected;
            out.push(Effect::Differs { pair, difference });
            // The primary sends no more operations in this epoch, so the states for running them are no longer needed.
            self.live.uncommitted.clear_states();
        }
        Ok(AppendResult {
            progressed: self.write_batch(context, record_batch, commit, out)?,
            gap: gap || differs.is_some(),
            differs: differs.is_some(),
            rest,
        })
    }

    /// Emits one batch with the records and the new commit point. Returns false if there was nothing to write.
    fn write_batch(
        &mut self,
        context: &Context<'_>,
        record_batch: RecordBatch,
        commit: LogPosition,
        out: &mut Vec<Effect>,
    ) -> Result<bool, StoreError> {
        let (mut changes, epoch_starts) =
            record_batch.finish(self.staged.as_ref().unwrap_or(&self.live));
        let committed = self.apply_commit(context, commit, &mut changes)?;
        if changes.is_empty() && !committed {
            return Ok(false);
        }
        let staged = self.is_staging();
        let starts = match &mut self.meta.staging {
            Some(staging) if staged => &mut staging.contents.epoch_starts,
            _ => &mut self.meta.live.epoch_starts,
        };
        starts.extend(&epoch_starts);
        let with_meta = committed || !epoch_starts.is_empty() || self.has_delta_staged();
        self.count_staged(&changes);
        if with_meta {
            changes.push(self.put_meta());
        }
        changes.extend(self.switch_when_consistent());
        self.persist(changes, out);
        Ok(true)
    }

    /// Advances the commit point of an `in_sync` shard, at most to the end of the log. Adds the changes to write, and
    /// returns whether the commit point moved. The caller must also write the metadata.
    pub(super) fn apply_commit(
        &mut self,
        context: &Context<'_>,
        commit: LogPosition,
        changes: &mut Vec<StoreChange>,
    ) -> Result<bool, StoreError> {
        let batch = self.batches.next();
        let rebuilding = self.is_staging();
        let state = self.staged.as_mut().unwrap_or(&mut self.live);
        let upto = commit.min(state.position);
        if state.applied.is_none_or(|applied| upto <= applied) {
            return Ok(false);
        }
        state.commit(self.shard, context.stored, batch, upto, rebuilding, changes)?;
        match &mut self.meta.staging {
            Some(staging) if rebuilding => staging.contents.applied = Some(upto),
            _ => self.meta.live.applied = Some(upto),
        }
        Ok(true)
    }

    /// Advances and persists the commit point of an `in_sync` shard, without new records. Returns whether it moved.
    pub fn advance_commit(
        &mut self,
        context: &Context<'_>,
        commit: LogPosition,
        out: &mut Vec<Effect>,
    ) -> Result<bool, StoreError> {
        let mut changes = Vec::new();
        if !self.apply_commit(context, commit, &mut changes)? {
            return Ok(false);
        }
        self.count_staged(&changes);
        changes.push(self.put_meta());
        changes.extend(self.switch_when_consistent());
        self.persist(changes, out);
        Ok(true)
    }
}

/// Collects the records of one message into the changes of one batch.
struct RecordBatch {
    shard: ShardId,
    generation: Generation,
    batch: u64,
    /// The number of records in the message.
    records: usize,
    changes: Vec<StoreChange>,
    /// The objects that records other than plain puts wrote. Their final states end the batch.
    written: Vec<Slot>,
    /// The highest slot in `written`.
    newest_slot: Option<Slot>,
    /// The size of the objects that those records found.
    object_bytes: usize,
    epoch_starts: Vec<LogPosition>,
    /// Objects that differed from the primary's and were replaced: the record's position and the key.
    repaired: Vec<(LogPosition, Bytes)>,
}

impl RecordBatch {
    /// Creates a batch with capacity for `records` records.
    fn new(shard: ShardId, state: &GenerationState, batch: u64, records: usize) -> RecordBatch {
        // In an `in_sync` shard, the same batch commits about as many records as it appends, and writes the metadata.
        let capacity = match state.applied {
            Some(_) => 3 * records + 3,
            None => records,
        };
        RecordBatch {
            shard,
            generation: state.generation,
            batch,
            records,
            changes: Vec::with_capacity(capacity),
            written: Vec::new(),
            newest_slot: None,
            object_bytes: 0,
            epoch_starts: Vec::new(),
            repaired: Vec::new(),
        }
    }

    /// Applies one decoded record.
    ///
    /// A generation that is being rebuilt was read in chunks while the primary kept writing. There, a change applies
    /// only to an object that is in the state which the record expects. Any other object is already newer, or will be
    /// deleted.
    fn apply(
        &mut self,
        state: &mut GenerationState,
        stored: &dyn Stored,
        received: ReceivedRecord,
        rebuilding: bool,
    ) -> Result<(), StoreError> {
        let ReceivedRecord {
            encoded,
            record,
            mut objects,
            objects_before: mut found,
        } = received;
        let id = record.request_id();
        // In an `in_sync` shard, the objects change only when the record is committed.
        let in_sync = state.applied.is_some();
        let writes = record.changes().iter().filter(|change| change.is_write());
        if !in_sync && self.changes.is_empty() {
            // The other records of the message probably resemble this one.
            let objects = (self.records * record.changes().len()).min(OBJECTS_EXPECTED_MAX);
            self.written.reserve(objects);
            self.changes.reserve(2 * self.records + objects);
        }
        let old_objects = record.old_objects();
        for change in writes.filter(|_| !in_sync) {
            let primary_object = objects.remove(&change.key);
            // The old value in the record can replace a store read, except if the object is compared with the
            // primary's, or may be newer because of a rebuild.
            let trusts_record = !rebuilding && primary_object.is_none();
            let from_record = || old_objects.get(change).filter(|_| trusts_record);
            let before = match found.remove(&change.key).or_else(from_record) {
                Some(before) => before,
                None => state.newest(self.shard, stored, &change.key)?,
            };
            let bytes = before.as_ref().map_or(0, Object::size);
            let own_result = change.apply(
                before.clone(),
                record.position,
                id.expect("only requests change objects"),
            );
            let after = match object_after(own_result.ok(), primary_object) {
                Some((after, repaired)) => {
                    let repaired = repaired.then(|| (record.position, change.key.clone()));
                    self.repaired.extend(repaired);
                    after
                }
                None => {
                    let rebuilt =
                        rebuilding && state.is_rebuilt(self.shard, stored, &change.key)?;
                    match rebuilt {
                        true => continue,
                        false => return Err(object_mismatch(self.shard, record.position)),
                    }
                }
            };
            let key = change.key.clone();
            let slot = state.overlay.put_object(self.batch, key, before, after);
            // A batch keeps only the first and the last state of an object.
            if Some(slot) > self.newest_slot {
                self.newest_slot = Some(slot);
                self.object_bytes += bytes;
            }
            self.written.push(slot);
        }
        (state.position, state.checksum) = (encoded.position, encoded.checksum);
        self.changes.push(StoreChange::AppendRecord {
            generation: self.generation,
            record: encoded,
        });
        let entries = record.dedup_after();
        self.changes.reserve(entries.size_hint().0);
        for (id, entry) in entries {
            state.overlay.put_dedup(self.batch, id, entry.clone());
            self.changes.push(state.put_dedup(id, entry));
        }
        if record.is_epoch_start() {
            self.epoch_starts.push(record.position);
        }
        if in_sync {
            state.push_uncommitted(self.shard, stored, record)?;
        }
        Ok(())
    }

    /// Returns the changes, and the positions of the epoch starts among the records.
    fn finish(self, state: &GenerationState) -> (Vec<StoreChange>, Vec<LogPosition>) {
        let mut changes = self.changes;
        if !self.written.is_empty() {
            changes.extend(state.put_newest(self.written));
        }
        (changes, self.epoch_starts)
    }
}

/// Returns the object's state after a record, and whether that is a repair. The primary's state (`theirs`) wins if it
/// was sent and differs from the local result (`ours`). Returns `None` if the change did not apply and the primary sent
/// no state.
fn object_after(
    ours: Option<Option<Object>>,
    theirs: Option<Option<Object>>,
) -> Option<(Option<Object>, bool)> {
    match theirs {
        Some(theirs) if ours.as_ref() != Some(&theirs) => Some((theirs, true)),
        _ => ours.map(|ours| (ours, false)),
    }
}
