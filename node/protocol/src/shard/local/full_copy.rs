//! A full copy at whoever takes it: what arrives is staged beside the live contents and switched in by one write. Until then the
//! copy is at its old version.
//!
//! Nothing is taken from the live contents meanwhile. So the copy can become primary with them under the same conditions as before the
//! transfer.

use super::copy::LocalCopy;
use super::generation::GenerationState;
use crate::shard::effect::{Context, Effect};
use crate::shard::message::CopyChunk;
use crate::store::{Contents, CopyProgress, Room, Staging, StoreChange, StoreError};
use understudy_proto::{Epoch, LogPosition};

impl LocalCopy {
    /// Begins a rebuild beside the live contents. The batch that makes room for it.
    pub fn begin_full_copy(&mut self, out: &mut Vec<Effect>) -> u64 {
        assert!(
            self.staged.is_none(),
            "{}: one rebuild at a time",
            self.shard
        );
        let contents = Contents {
            generation: self.meta.live.generation + 1,
            applied: self.live.applied.map(|_| LogPosition::ZERO),
            ..Contents::default()
        };
        self.staged = Some(GenerationState::open(&contents, None));
        let generation = contents.generation;
        self.meta.staging = Some(Staging {
            contents,
            consistent_at: LogPosition::ZERO,
            progress: CopyProgress::Objects { after: None },
            delta_since: None,
            bytes: 0,
        });
        let changes = vec![StoreChange::DropGeneration { generation }, self.put_meta()];
        self.persist(changes, out)
    }

    /// Stages a chunk, when it is the next one. The batch that carries it.
    pub fn take_chunk(
        &mut self,
        context: &Context<'_>,
        chunk: CopyChunk,
        out: &mut Vec<Effect>,
    ) -> Option<u64> {
        if matches!(context.stored.room(), Room::Short { .. }) {
            return None;
        }
        let (Some(staging), Some(state)) = (&mut self.meta.staging, &mut self.staged) else {
            return None;
        };
        if staging.progress != chunk.continues || staging.delta_since.is_some() {
            return None;
        }
        // It is late, and of a full copy that was given up: no record would bring what it lacks.
        if chunk.from < staging.contents.base {
            return None;
        }
        if chunk.continues == (CopyProgress::Objects { after: None }) {
            staging.contents.base = chunk.from;
            staging.contents.base_checksum = chunk.checksum;
            staging.contents.epoch_starts = chunk.epoch_starts;
            state.position = chunk.from;
            state.checksum = chunk.checksum;
            if state.applied.is_some() {
                state.applied = Some(chunk.from);
                staging.contents.applied = state.applied;
            }
        }
        staging.consistent_at = staging.consistent_at.max(chunk.at);
        staging.progress = chunk.then;
        let mut changes = Vec::with_capacity(chunk.objects.len() + chunk.dedup.len() + 1);
        let objects = chunk.objects.into_iter();
        let dedup = chunk.dedup.into_iter();
        changes.extend(objects.map(|(key, object)| state.put_object(key, Some(object))));
        changes.extend(dedup.map(|(id, entry)| state.put_dedup(id, Some(entry))));
        changes.push(self.put_meta());
        changes.extend(self.switch_when_consistent());
        Some(self.persist(changes, out))
    }

    /// Once the staged contents are at one point, one write makes them the live ones and drops the old.
    pub(super) fn switch_when_consistent(&mut self) -> Vec<StoreChange> {
        let (Some(staging), Some(state)) = (&self.meta.staging, &self.staged) else {
            return Vec::new();
        };
        let reached = state.applied.unwrap_or(state.position);
        if staging.delta_since.is_some() {
            // It goes in once all of it is on the disk.
            return Vec::new();
        }
        if staging.progress != CopyProgress::Records || reached < staging.consistent_at {
            return Vec::new();
        }
        // The old contents may be a candidate's, and have acknowledged writes that the chunks lack: these came late, or a new primary does not
        // know yet what was committed. Its log goes further, if only by its epoch start.
        if state.position < self.live.position {
            return Vec::new();
        }
        let old = self.meta.live.generation;
        self.meta.live = staging.contents.clone();
        self.meta.staging = None;
        self.live = self.staged.take().expect("it was just looked at");
        self.damage.mended();
        vec![
            self.put_meta(),
            StoreChange::DropGeneration { generation: old },
        ]
    }

    /// Gives up what is staged.
    pub fn drop_staging(&mut self, out: &mut Vec<Effect>) {
        self.staged = None;
        let Some(staging) = self.meta.staging.take() else {
            return;
        };
        let generation = staging.contents.generation;
        let changes = vec![self.put_meta(), StoreChange::DropGeneration { generation }];
        self.persist(changes, out);
    }

    /// Gives it up where it cannot be gone on with in that epoch: when the copy or it is damaged, or unless a chunk shows that it is of
    /// that epoch. Else it may hold what a failover cut off since, and so may the contents that it is to replace.
    pub fn drop_stale_staging(
        &mut self,
        context: &Context<'_>,
        epoch: Epoch,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let staging = self.meta.staging.as_ref();
        let stale = staging.is_some_and(|staging| staging.consistent_at.epoch != epoch);
        // Of a damaged copy it may be what was staged that is damaged.
        if self.is_damaged() || stale {
            self.drop_staging(out);
        }
        if let Some(staged) = &mut self.staged
            && self.live.applied.is_some()
        {
            match staged.load_uncommitted(self.shard, context.stored) {
                // It can be had again.
                Err(StoreError::Corrupt(_)) => self.drop_staging(out),
                loaded => loaded?,
            }
        }
        Ok(())
    }
}
