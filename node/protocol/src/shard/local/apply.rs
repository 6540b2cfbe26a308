//! What a copy that follows appends to its log: the records of a message, in order and on its own branch. And the commit point.

use super::copy::LocalCopy;
use super::generation::{GenerationState, not_as_found};
use super::received::ReceivedRecord;
use crate::object::Object;
use crate::record::sent::SentRecord;
use crate::shard::effect::{Context, Difference, Effect};
use crate::store::{CopyProgress, Generation, StoreChange, StoreError, Stored};
use bytes::Bytes;
use understudy_proto::{LogPosition, ShardId};

/// What came of the records of a message.
#[derive(Clone, Copy, Debug)]
pub struct AppendResult {
    /// Something of it was new.
    pub any: bool,
    /// A record was not the next one, or could not be taken.
    pub gap: bool,
    /// What was sent came to another record here.
    pub differs: bool,
}

/// Where the next records or chunks of a primary have to continue: at the end of what is staged, else of the live contents.
#[derive(Debug)]
pub struct ResumePoint {
    pub position: LogPosition,
    /// The running checksum there.
    pub checksum: u64,
    pub base: LogPosition,
    pub epoch_starts: Vec<LogPosition>,
    /// How far what is staged came.
    pub copying: Option<CopyProgress>,
}

impl LocalCopy {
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

    /// The end of the log that records are appended to. The old contents beside a staged one may go further.
    pub fn received(&self) -> LogPosition {
        self.staged.as_ref().unwrap_or(&self.live).position
    }

    /// Whether chunks are staged that have to be complete before records can follow.
    pub fn awaits_chunks(&self) -> bool {
        let staging = self.meta.staging.as_ref();
        staging.is_some_and(|staging| staging.progress != CopyProgress::Records)
    }

    /// Appends the records that continue the log here, and takes in the commit point as far as the log reaches, in one batch.
    pub fn append_records(
        &mut self,
        context: &Context<'_>,
        records: Vec<SentRecord>,
        commit: LogPosition,
        out: &mut Vec<Effect>,
    ) -> Result<AppendResult, StoreError> {
        let batch = self.batches.next();
        let staged = self.is_staging();
        let before = match &self.meta.staging {
            Some(staging) if staged => &staging.contents,
            _ => &self.meta.live,
        };
        let state = self.staged.as_mut().unwrap_or(&mut self.live);
        let mut record_batch = RecordBatch::new(self.shard, state.generation, batch, records.len());
        let (mut gap, mut differs) = (false, None);
        for sent in records {
            let pair = sent.pair();
            if pair.version <= state.position.version {
                continue;
            }
            let received = match sent {
                SentRecord::Record(encoded) => Some(ReceivedRecord::decode(encoded)?),
                // The subscription says that nothing but records can be taken.
                _ if staged => {
                    gap = true;
                    break;
                }
                SentRecord::WithObjects(encoded, objects) => {
                    ReceivedRecord::decode(encoded)?.with_objects(objects)
                }
                SentRecord::Operation(operation) => {
                    let next = pair.version == state.position.version.next()
                        && pair.epoch >= state.position.epoch;
                    if !next {
                        gap = true;
                        break;
                    }
                    let starts = record_batch
                        .epoch_starts
                        .last()
                        .or(before.epoch_starts.last());
                    let start = starts.copied().unwrap_or(LogPosition::ZERO);
                    ReceivedRecord::run(&operation, self.shard, state, context.stored, start)?
                }
            };
            let Some(received) = received else {
                differs = Some(pair);
                break;
            };
            let record = &received.record;
            let next =
                record.previous == state.position && record.previous_checksum == state.checksum;
            if !next {
                gap = true;
                break;
            }
            record_batch.apply(state, context.stored, received, staged)?;
        }
        let mended = std::mem::take(&mut record_batch.mended).into_iter();
        let mended = mended.map(|(pair, key)| (pair, Difference::Mended(key)));
        let not_taken = differs.map(|pair| (pair, Difference::NotTaken));
        out.extend(
            mended
                .chain(not_taken)
                .map(|(pair, what)| Effect::Differs { pair, what }),
        );
        if differs.is_some() {
            // No operation comes any more in this epoch.
            self.live.uncommitted.forget_states();
        }
        Ok(AppendResult {
            any: self.write_batch(context, record_batch, commit, out)?,
            gap: gap || differs.is_some(),
            differs: differs.is_some(),
        })
    }

    /// False: there was nothing to write.
    fn write_batch(
        &mut self,
        context: &Context<'_>,
        record_batch: RecordBatch,
        commit: LogPosition,
        out: &mut Vec<Effect>,
    ) -> Result<bool, StoreError> {
        let committed = self.learn_commit(context, commit)?;
        if record_batch.records.is_empty() && committed.is_none() {
            return Ok(false);
        }
        let staged = self.is_staging();
        let starts = match &mut self.meta.staging {
            Some(staging) if staged => &mut staging.contents.epoch_starts,
            _ => &mut self.meta.live.epoch_starts,
        };
        starts.extend(&record_batch.epoch_starts);
        let begins_epoch = !record_batch.epoch_starts.is_empty();
        let mut changes = record_batch.into_changes(self.staged.as_ref().unwrap_or(&self.live));
        if begins_epoch {
            changes.push(self.put_meta());
        }
        let with_meta = committed.is_some() || self.has_delta_staged();
        changes.extend(committed.into_iter().flatten());
        self.note_staged(&changes);
        if with_meta {
            changes.push(self.put_meta());
        }
        changes.extend(self.switch_when_consistent());
        self.persist(changes, out);
        Ok(true)
    }

    /// in_sync: takes in the commit point, as far as the log reaches. `None`: nothing new. The meta is the caller's to write.
    fn learn_commit(
        &mut self,
        context: &Context<'_>,
        commit: LogPosition,
    ) -> Result<Option<Vec<StoreChange>>, StoreError> {
        let batch = self.batches.next();
        let rebuilding = self.is_staging();
        let state = self.staged.as_mut().unwrap_or(&mut self.live);
        let upto = commit.min(state.position);
        if state.applied.is_none_or(|applied| upto <= applied) {
            return Ok(None);
        }
        let changes = state.commit(self.shard, context.stored, batch, upto, rebuilding)?;
        match &mut self.meta.staging {
            Some(staging) if rebuilding => staging.contents.applied = Some(upto),
            _ => self.meta.live.applied = Some(upto),
        }
        Ok(Some(changes))
    }

    /// in_sync: takes in the commit point alone. False: nothing new.
    pub fn take_commit(
        &mut self,
        context: &Context<'_>,
        commit: LogPosition,
        out: &mut Vec<Effect>,
    ) -> Result<bool, StoreError> {
        let Some(mut changes) = self.learn_commit(context, commit)? else {
            return Ok(false);
        };
        self.note_staged(&changes);
        changes.push(self.put_meta());
        changes.extend(self.switch_when_consistent());
        self.persist(changes, out);
        Ok(true)
    }
}

/// Records of one message, gathered into the changes of one batch.
struct RecordBatch {
    shard: ShardId,
    generation: Generation,
    batch: u64,
    records: Vec<StoreChange>,
    /// The objects that the records wrote, each once.
    written: Vec<Bytes>,
    dedup: Vec<StoreChange>,
    epoch_starts: Vec<LogPosition>,
    /// Objects that were other ones here than at the primary.
    mended: Vec<(LogPosition, Bytes)>,
}

impl RecordBatch {
    /// `records`: no more than so many come.
    fn new(shard: ShardId, generation: Generation, batch: u64, records: usize) -> RecordBatch {
        RecordBatch {
            shard,
            generation,
            batch,
            records: Vec::with_capacity(records),
            written: Vec::new(),
            dedup: Vec::new(),
            epoch_starts: Vec::new(),
            mended: Vec::new(),
        }
    }

    /// Applies one record. A generation that is being rebuilt was read piece by piece while the primary went on: there a change
    /// counts only for an object that is as the record found it; the others are newer already or will be gone.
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
            mut found,
        } = received;
        let id = record.request_id();
        // in_sync: the objects take it in when it is committed.
        let in_sync = state.applied.is_some();
        let writes = record.changes().iter().filter(|change| change.is_write());
        for change in writes.filter(|_| !in_sync) {
            let theirs = objects.remove(&change.key);
            // Where the two are compared, and where the object may be a newer one, it counts what stands here.
            let is_here = !rebuilding && theirs.is_none();
            let told = || record.found(change).filter(|_| is_here);
            let before = match found.remove(&change.key).or_else(told) {
                Some(before) => before,
                None => state.newest(self.shard, stored, &change.key)?,
            };
            let here = change.apply(
                before.clone(),
                record.pair,
                id.expect("only requests change objects"),
            );
            let after = match object_after(here.ok(), theirs) {
                Some((after, mended)) => {
                    let mended = mended.then(|| (record.pair, change.key.clone()));
                    self.mended.extend(mended);
                    after
                }
                None => {
                    let rebuilt =
                        rebuilding && state.is_rebuilt(self.shard, stored, &change.key)?;
                    match rebuilt {
                        true => continue,
                        false => return Err(not_as_found(self.shard, record.pair)),
                    }
                }
            };
            let key = change.key.clone();
            if state
                .overlay
                .put_object(self.batch, key.clone(), before, after)
            {
                self.written.push(key);
            }
        }
        for (id, entry) in record.dedup_after() {
            state.overlay.put_dedup(self.batch, id, entry.clone());
            self.dedup.push(state.put_dedup(id, entry));
        }
        if record.is_epoch_start() {
            self.epoch_starts.push(record.pair);
        }
        state.position = encoded.pair;
        state.checksum = encoded.checksum;
        if in_sync {
            state.push_uncommitted(self.shard, stored, record)?;
        }
        self.records.push(StoreChange::AppendRecord {
            generation: self.generation,
            record: encoded,
        });
        Ok(())
    }

    fn into_changes(self, state: &GenerationState) -> Vec<StoreChange> {
        let mut changes = self.records;
        changes.extend(state.put_newest(self.written));
        changes.extend(self.dedup);
        changes
    }
}

/// What a record leaves of an object at a copy: what it comes to here, or, where that is another, what it left at the primary.
/// `None`: it can be done nothing with.
fn object_after(
    here: Option<Option<Object>>,
    theirs: Option<Option<Object>>,
) -> Option<(Option<Object>, bool)> {
    match theirs {
        Some(theirs) if here.as_ref() != Some(&theirs) => Some((theirs, true)),
        _ => here.map(|here| (here, false)),
    }
}
