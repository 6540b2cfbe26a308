//! Receives a *delta*: the latest state of each object that changed since the replica's position, sent instead of the
//! records. The delta arrives in chunks, which the primary reads at different times. The records that follow make the
//! chunks consistent.
//!
//! A *generation* is one numbered set of a replica's objects, log and dedup entries. The *live* generation is the one
//! in use. The delta and its records are *staged*: written to the next generation, beside the live one. The *switch*
//! then merges them into the live generation in one batch.
//!
//! `self.live` and `self.staged` are the in-memory state of the two generations. `self.meta.live` and
//! `self.meta.staging` (a `Staging`) are their durable metadata. A `Staged` is one staged object or dedup entry.
//!
//! `delta_since` is the position of the live objects to which the delta applies. A `base` is the position after which a
//! generation's log begins. `delta_base` is not a position, but the number of the live generation under a staged delta.
//!
//! A staged delta holds only the changed keys. All other keys are read from the live generation, which is not modified
//! until the switch. Afterwards the log begins with the records that followed the delta. As after a snapshot, earlier
//! records cannot be undone on this replica.
//!
//! If part of the delta is unreadable, the replica falls back to a snapshot without being reopened. So the switch does
//! all its reads before it changes the state of the live contents. Otherwise a failed read could leave the new log with
//! the old objects, and the changes in between would be missing from both.

use super::generation::GenerationState;
use super::replica::LocalReplica;
use crate::shard::effect::{Context, Effect};
use crate::shard::message::DeltaChunk;
use crate::store::{
    Contents, DiskSpace, SnapshotProgress, Staged, Staging, StoreChange, StoreError,
};
use bytes::Bytes;
use understudy_proto::LogPosition;
use understudy_proto::limits::{COPY_CHUNK_BYTES_MAX, DELTA_STAGED_BYTES_MAX};

/// Whether a staged delta is ready for the switch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StagedDelta {
    /// The delta is incomplete, or no delta is staged.
    Incomplete,
    TooLarge,
    /// The delta can be merged into the live generation.
    Complete,
}

impl LocalReplica {
    /// Returns the position from which this replica accepts a delta, for its subscription. `refuses_delta` means that
    /// it wants no delta in this epoch.
    pub fn delta_since(&self, refuses_delta: bool) -> Option<LogPosition> {
        if let Some(staging) = &self.meta.staging {
            return staging.delta_since;
        }
        // A replica with orphans must resubmit them first, and catches up by records meanwhile.
        let accepts = self.orphans == 0 && !refuses_delta && !self.is_damaged();
        // A delta is staged in the mode of the live contents.
        (accepts && !self.must_become_lazy()).then(|| self.objects_upto())
    }

    pub fn has_delta_staged(&self) -> bool {
        self.staged
            .as_ref()
            .is_some_and(|state| state.delta_base.is_some())
    }

    /// Adds a batch's changes to the size of the staged delta. The caller must write the metadata.
    pub(super) fn count_staged(&mut self, changes: &[StoreChange]) {
        if let Some(staging) = &mut self.meta.staging
            && staging.delta_since.is_some()
        {
            staging.bytes += staged_bytes(changes);
        }
    }

    /// Stages a chunk if it is the next one of a delta that this replica accepts. Returns the number of the batch that
    /// writes it.
    pub fn stage_delta_chunk(
        &mut self,
        context: &Context<'_>,
        chunk: DeltaChunk,
        refuses_delta: bool,
        out: &mut Vec<Effect>,
    ) -> Option<u64> {
        if matches!(context.stored.disk_space(), DiskSpace::Short { .. }) {
            return None;
        }
        let mut changes = Vec::with_capacity(chunk.objects.len() + chunk.dedup.len() + 2);
        match &self.meta.staging {
            None => {
                let is_first = chunk.starts_at == SnapshotProgress::Objects { after: None };
                let is_expected = self.delta_since(refuses_delta) == Some(chunk.since);
                if !is_first || !is_expected || chunk.upto <= self.live.position {
                    return None;
                }
                changes.push(self.begin_delta(&chunk));
            }
            Some(staging) => {
                // A late chunk of an abandoned delta may end before the staged log begins.
                let is_expected =
                    staging.delta_since == Some(chunk.since) && chunk.upto >= staging.contents.base;
                if !is_expected || staging.progress != chunk.starts_at {
                    return None;
                }
            }
        }
        let (Some(staging), Some(state)) = (&mut self.meta.staging, &self.staged) else {
            return None;
        };
        staging.consistent_at = staging.consistent_at.max(chunk.at);
        staging.progress = chunk.ends_at;
        let objects = chunk.objects.into_iter();
        let dedup = chunk.dedup.into_iter();
        changes.extend(objects.map(|(key, object)| state.put_object(key, object)));
        changes.extend(dedup.map(|(id, entry)| state.put_dedup(id, entry)));
        self.count_staged(&changes);
        changes.push(self.put_meta());
        Some(self.persist(changes, out))
    }

    /// Creates the staged generation for the first chunk. Returns the change that clears any leftovers of that
    /// generation.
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
            progress: chunk.starts_at.clone(),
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
            return StagedDelta::Incomplete;
        };
        if staging.delta_since.is_none() {
            return StagedDelta::Incomplete;
        }
        if staging.bytes > DELTA_STAGED_BYTES_MAX as u64 {
            return StagedDelta::TooLarge;
        }
        let reached = state.applied.unwrap_or(state.position);
        let consistent = reached >= staging.consistent_at;
        match staging.progress == SnapshotProgress::Records && consistent {
            true => StagedDelta::Complete,
            false => StagedDelta::Incomplete,
        }
    }

    /// Merges the staged delta into the live generation in one batch. The staged records replace the old log. They are
    /// kept because, after a failover, another replica may need them from this one. In an `in_sync` shard, only those
    /// after the commit point are kept.
    pub fn switch_delta(
        &mut self,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let staging = self.meta.staging.take().expect("a delta is staged");
        let mut state = self.staged.take().expect("a delta is staged");
        // `staged` is the number of the staged generation, and `generation` that of the live one.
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
        state.delta_base = None;
        let batch = self.batches.next();
        let mut changes = Vec::new();
        // In an `in_sync` shard, the dedup entries are ahead of the objects. Roll them back to the commit point,
        // because the delta holds the changes since that point, for objects and dedup entries alike. The `overlay`
        // holds writes in memory until their batch is durable.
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
                // No reads are served until the batch is durable, so the old value is not needed, and the new one also
                // serves as `before_state`. The overlay makes the new state visible to later records.
                changes.push(match item {
                    Staged::Object { key, object } => {
                        let (before_state, after_state) = (object.clone(), object.clone());
                        state
                            .overlay
                            .put_object(batch, key.clone(), before_state, after_state);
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
                let message = format!("shard {shard}: version {from} is not staged");
                return Err(StoreError::Corrupt(message));
            };
            from = last.position.version.next();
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
        self.batches.mark_next_as_switch();
        self.age.reset();
        let emitted = self.persist(changes, out);
        assert_eq!(
            emitted, batch,
            "{}: a delta merges in one batch",
            self.shard
        );
        Ok(())
    }
}

/// Returns the number of bytes that these changes add to a staged delta.
fn staged_bytes(changes: &[StoreChange]) -> u64 {
    let bytes = |change: &StoreChange| match change {
        StoreChange::PutStaged { item, .. } => item.key().len() + item.value().len(),
        StoreChange::AppendRecord { record, .. } => record.bytes.len(),
        _ => 0,
    };
    changes.iter().map(bytes).sum::<usize>() as u64
}
