//! A coalesced delta at whoever takes it: chunks are staged beside, the records since then bring them to one point, and one write
//! puts all of it over the live generation.
//!
//! A staged delta holds only what it speaks of; everything else is as in the live generation, which stays as it is until the
//! switch. The log then begins with the records that came after the delta: what lies before them cannot be undone here, as after a full
//! copy.
//!
//! Where something of it cannot be read, the copy goes on with a full copy, and is not opened again. So the switch reads everything before it
//! changes what is known of the live contents: else their log would begin after records that their objects lack.

use super::copy::LocalCopy;
use super::generation::GenerationState;
use crate::shard::effect::{Context, Effect};
use crate::shard::message::DeltaChunk;
use crate::store::{Contents, CopyProgress, Room, Staged, Staging, StoreChange, StoreError};
use bytes::Bytes;
use understudy_proto::LogPosition;
use understudy_proto::limits::{COPY_CHUNK_BYTES_MAX, DELTA_STAGED_BYTES_MAX};

/// How far a delta that is staged came.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StagedDelta {
    /// More of it comes, or none is staged.
    Open,
    TooLarge,
    /// It can be put in.
    Complete,
}

impl LocalCopy {
    /// From where on this copy takes a delta, as its subscription tells. `refuses`: it wants none in this epoch.
    pub fn takes_delta_since(&self, refuses: bool) -> Option<LogPosition> {
        if let Some(staging) = &self.meta.staging {
            return staging.delta_since;
        }
        // Who has orphans gives them first, and follows by the records meanwhile.
        let willing = self.orphans == 0 && !refuses && !self.is_damaged();
        willing.then(|| self.objects_upto())
    }

    pub fn has_delta_staged(&self) -> bool {
        self.staged
            .as_ref()
            .is_some_and(|state| state.over.is_some())
    }

    /// Counts what a batch adds to a staged delta. The meta is the caller's to write.
    pub(super) fn note_staged(&mut self, changes: &[StoreChange]) {
        if let Some(staging) = &mut self.meta.staging
            && staging.delta_since.is_some()
        {
            staging.bytes += staged_bytes(changes);
        }
    }

    /// Stages a chunk, when it is the next one of a delta that this copy takes. The batch that carries it.
    pub fn take_delta(
        &mut self,
        context: &Context<'_>,
        chunk: DeltaChunk,
        refuses: bool,
        out: &mut Vec<Effect>,
    ) -> Option<u64> {
        if matches!(context.stored.room(), Room::Short { .. }) {
            return None;
        }
        let mut changes = Vec::with_capacity(chunk.objects.len() + chunk.dedup.len() + 2);
        match &self.meta.staging {
            None => {
                let first = chunk.continues == CopyProgress::Objects { after: None };
                let mine = self.takes_delta_since(refuses) == Some(chunk.since);
                if !first || !mine || chunk.upto <= self.live.position {
                    return None;
                }
                changes.push(self.begin_delta(&chunk));
            }
            Some(staging) => {
                // A late chunk of a delta that was given up may end before the records begin.
                let mine =
                    staging.delta_since == Some(chunk.since) && chunk.upto >= staging.contents.base;
                if !mine || staging.progress != chunk.continues {
                    return None;
                }
            }
        }
        let (Some(staging), Some(state)) = (&mut self.meta.staging, &self.staged) else {
            return None;
        };
        staging.consistent_at = staging.consistent_at.max(chunk.at);
        staging.progress = chunk.then;
        let objects = chunk.objects.into_iter();
        let dedup = chunk.dedup.into_iter();
        changes.extend(objects.map(|(key, object)| state.put_object(key, object)));
        changes.extend(dedup.map(|(id, entry)| state.put_dedup(id, entry)));
        self.note_staged(&changes);
        changes.push(self.put_meta());
        Some(self.persist(changes, out))
    }

    /// The first chunk: a place beside the live generation. What was left there goes.
    fn begin_delta(&mut self, chunk: &DeltaChunk) -> StoreChange {
        let contents = Contents {
            generation: self.meta.live.generation + 1,
            base: chunk.upto,
            base_checksum: chunk.checksum,
            epoch_starts: chunk.epoch_starts.clone(),
            applied: self.live.applied.map(|_| chunk.upto),
        };
        let generation = contents.generation;
        let staging = Staging {
            contents,
            consistent_at: LogPosition::ZERO,
            progress: chunk.continues.clone(),
            delta_since: Some(chunk.since),
            bytes: 0,
        };
        self.staged = Some(GenerationState::open_staging(
            &staging,
            self.meta.live.generation,
            None,
        ));
        self.meta.staging = Some(staging);
        StoreChange::DropGeneration { generation }
    }

    pub fn staged_delta(&self) -> StagedDelta {
        let (Some(staging), Some(state)) = (&self.meta.staging, &self.staged) else {
            return StagedDelta::Open;
        };
        if staging.delta_since.is_none() {
            return StagedDelta::Open;
        }
        if staging.bytes > DELTA_STAGED_BYTES_MAX as u64 {
            return StagedDelta::TooLarge;
        }
        let reached = state.applied.unwrap_or(state.position);
        let consistent = reached >= staging.consistent_at;
        match staging.progress == CopyProgress::Records && consistent {
            true => StagedDelta::Complete,
            false => StagedDelta::Open,
        }
    }

    /// One write puts what is staged over the live generation. Its log begins anew with the staged records, which a candidate may
    /// lack; in_sync at the commit point.
    pub fn switch_delta(
        &mut self,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let staging = self.meta.staging.take().expect("a delta is staged");
        let mut state = self.staged.take().expect("a delta is staged");
        let (shard, staged) = (self.shard, state.generation);
        let (generation, old_end) = (self.live.generation, self.live.position.version);
        let base = state.applied.unwrap_or(staging.contents.base);
        let base_checksum = if base == state.position {
            state.checksum
        } else if base == staging.contents.base {
            staging.contents.base_checksum
        } else {
            let record = context.stored.record(shard, staged, base.version)?;
            let missing = || StoreError::Corrupt(format!("shard {shard}: {base} is not staged"));
            record.ok_or_else(missing)?.checksum
        };
        state.generation = generation;
        state.over = None;
        let batch = self.batches.next();
        let mut changes = Vec::new();
        // in_sync: the entries here go further than the objects, from where on the delta speaks of both.
        for record in self.live.uncommitted.records().rev() {
            for (id, entry) in record.dedup_before() {
                state.overlay.put_dedup(batch, id, entry.clone());
                changes.push(state.put_dedup(id, entry));
            }
        }
        let mut after: Option<Bytes> = None;
        loop {
            let page = context.stored.staged_after(
                shard,
                staged,
                after.as_deref(),
                COPY_CHUNK_BYTES_MAX,
            )?;
            after = page.items.last().map(Staged::key);
            for item in page.items {
                // Until the write is durable nobody reads here, and what is evaluated meets it already.
                changes.push(match item {
                    Staged::Object { key, object } => {
                        let (was, is) = (object.clone(), object.clone());
                        state.overlay.put_object(batch, key.clone(), was, is);
                        state.put_object(key, object)
                    }
                    Staged::Dedup { id, entry } => {
                        state.overlay.put_dedup(batch, id, entry.clone());
                        state.put_dedup(id, entry)
                    }
                });
            }
            if page.done {
                break;
            }
        }
        changes.push(StoreChange::TrimLog {
            generation,
            upto: old_end,
        });
        let mut log = Vec::new();
        let mut from = base.version.next();
        while from <= state.position.version {
            let records = context
                .stored
                .records(shard, staged, from, COPY_CHUNK_BYTES_MAX)?;
            let Some(last) = records.last() else {
                let what = format!("shard {shard}: version {from} is not staged");
                return Err(StoreError::Corrupt(what));
            };
            from = last.pair.version.next();
            let append = |record| StoreChange::AppendRecord { generation, record };
            log.extend(records.into_iter().map(append));
        }
        self.meta.live = Contents {
            generation,
            base,
            base_checksum,
            epoch_starts: staging.contents.epoch_starts,
            applied: state.applied,
        };
        changes.push(self.put_meta());
        changes.extend(log);
        changes.push(StoreChange::DropGeneration { generation: staged });
        self.live = state;
        self.batches.next_switches();
        self.age.forget();
        let emitted = self.persist(changes, out);
        assert_eq!(emitted, batch, "{}: one batch puts a delta in", self.shard);
        Ok(())
    }
}

/// Of the changes of a batch, what a delta that is staged grows by.
fn staged_bytes(changes: &[StoreChange]) -> u64 {
    let bytes = |change: &StoreChange| match change {
        StoreChange::PutStaged { item, .. } => item.key().len() + item.value().len(),
        StoreChange::AppendRecord { record, .. } => record.bytes.len(),
        _ => 0,
    };
    changes.iter().map(bytes).sum::<usize>() as u64
}
