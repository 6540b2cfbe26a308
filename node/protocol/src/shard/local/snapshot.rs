//! Receives a *snapshot*: a transfer of all objects and dedup entries. The chunks are staged beside the live contents,
//! and one batch switches to them. Until then the replica stays at its old version.
//!
//! The live contents stay intact during the transfer. So the replica can become primary with them under the same
//! conditions as before.
//!
//! # After a change of primary
//!
//! The staged chunks reflect no record after `consistent_at`. If the new primary's log has that position, then it has
//! every write in the chunks, so it could have sent them itself. If its log also has the end of the live log, the replica
//! has nothing to undo. The snapshot then continues as after any interruption, at which the primary checks the staged log.
//!
//! Every chunk describes its sender's log, so the follower asks the new primary for an empty one (a *probe*). Until the
//! probe confirms both positions, the follower stages nothing, and does not report that it follows this primary.

use super::generation::GenerationState;
use super::replica::LocalReplica;
use crate::shard::branch;
use crate::shard::effect::{Context, Effect};
use crate::shard::message::CopyChunk;
use crate::store::{Contents, DiskSpace, SnapshotProgress, Staging, StoreChange, StoreError};
use understudy_proto::{Epoch, LogPosition};

impl LocalReplica {
    /// Starts staging a snapshot. Returns the number of the batch that clears the staged generation.
    pub fn begin_snapshot(&mut self, out: &mut Vec<Effect>) -> u64 {
        assert!(
            self.staged.is_none(),
            "{}: one rebuild at a time",
            self.shard
        );
        let contents = Contents {
            generation: self.meta.live.generation + 1,
            applied: self.in_sync_set().map(|_| LogPosition::ZERO),
            ..Contents::default()
        };
        self.staged = Some(GenerationState::open(&contents, None));
        let generation = contents.generation;
        self.meta.staging = Some(Staging {
            contents,
            consistent_at: LogPosition::ZERO,
            progress: SnapshotProgress::Objects { after: None },
            delta_since: None,
            bytes: 0,
        });
        let changes = vec![StoreChange::DropGeneration { generation }, self.put_meta()];
        self.persist(changes, out)
    }

    /// Stages a chunk if it is the next one. Returns the number of the batch that writes it.
    pub fn stage_snapshot_chunk(
        &mut self,
        context: &Context<'_>,
        chunk: CopyChunk,
        out: &mut Vec<Effect>,
    ) -> Option<u64> {
        if matches!(context.stored.disk_space(), DiskSpace::Short { .. }) {
            return None;
        }
        let (Some(staging), Some(state)) = (&mut self.meta.staging, &mut self.staged) else {
            return None;
        };
        if staging.progress != chunk.starts_at || staging.delta_since.is_some() {
            return None;
        }
        // The chunk is a late one from an abandoned snapshot. No later record would supply the writes that it lacks.
        if chunk.from < staging.contents.base {
            return None;
        }
        if chunk.starts_at == (SnapshotProgress::Objects { after: None }) {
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
        staging.progress = chunk.ends_at;
        let mut changes = Vec::with_capacity(chunk.objects.len() + chunk.dedup.len() + 1);
        let objects = chunk.objects.into_iter();
        let dedup = chunk.dedup.into_iter();
        changes.extend(objects.map(|(key, object)| state.put_object(key, Some(object))));
        changes.extend(dedup.map(|(id, entry)| state.put_dedup(id, Some(entry))));
        changes.push(self.put_meta());
        changes.extend(self.switch_when_consistent());
        Some(self.persist(changes, out))
    }

    /// Makes the staged contents live once they are consistent. Returns the changes that do so and drop the old
    /// generation, or no changes if the contents are not ready.
    pub(super) fn switch_when_consistent(&mut self) -> Vec<StoreChange> {
        let (Some(staging), Some(state)) = (&self.meta.staging, &self.staged) else {
            return Vec::new();
        };
        let reached = state.applied.unwrap_or(state.position);
        if staging.delta_since.is_some() {
            // A delta is merged by `switch_delta`, after all its batches are durable.
            return Vec::new();
        }
        if staging.progress != SnapshotProgress::Records || reached < staging.consistent_at {
            return Vec::new();
        }
        // This replica may be a failover candidate whose old contents have acknowledged writes that the chunks lack:
        // the chunks arrived late, or a new primary does not know the commit point yet. Waiting works, because the
        // primary's log is longer, at least by its epoch start.
        if state.position < self.live.position {
            return Vec::new();
        }
        let old_generation = self.meta.live.generation;
        self.meta.live = staging.contents.clone();
        self.meta.staging = None;
        self.live = self.staged.take().expect("checked above");
        self.damage.on_repaired();
        vec![
            self.put_meta(),
            StoreChange::DropGeneration {
                generation: old_generation,
            },
        ]
    }

    /// Discards the staged snapshot or delta.
    pub fn drop_staging(&mut self, out: &mut Vec<Effect>) {
        self.staged = None;
        let Some(staging) = self.meta.staging.take() else {
            return;
        };
        let generation = staging.contents.generation;
        let changes = vec![self.put_meta(), StoreChange::DropGeneration { generation }];
        self.persist(changes, out);
    }

    /// Whether a transfer is staged, and no chunk shows that it belongs to `epoch`. It may contain records that a failover
    /// has since orphaned, and so may the contents that it would replace.
    pub fn has_earlier_staging(&self, epoch: Epoch) -> bool {
        let staging = self.meta.staging.as_ref();
        staging.is_some_and(|staging| staging.consistent_at.epoch != epoch)
    }

    /// Whether the staged snapshot can continue from the probe's sender. `None` if the probe was read too early to tell.
    pub fn is_confirmed_by(&self, probe: &CopyChunk) -> Option<bool> {
        let ends = [
            self.meta.staging.as_ref()?.consistent_at,
            self.live.position,
        ];
        let is_in_log = |end: &LogPosition| branch::contains(&probe.epoch_starts, probe.from, *end);
        let has_passed = ends.iter().all(|end| *end <= probe.from);
        has_passed.then(|| ends.iter().all(is_in_log))
    }

    /// Whether the staged transfer is worth a probe. A replica with orphans or duties starts again, because records
    /// from the new primary may then be enough.
    fn may_outlast_primary(&self) -> bool {
        let is_resumable = |it: &Staging| {
            it.delta_since.is_none()
                && it.consistent_at > LogPosition::ZERO
                && it.contents.applied.is_some() == self.in_sync_set().is_some()
        };
        self.meta.staging.as_ref().is_some_and(is_resumable)
            && self.is_joining()
            && self.orphans == 0
    }

    /// Discards a staged transfer that is damaged, or that cannot be resumed in `epoch`.
    pub fn drop_stale_staging(
        &mut self,
        context: &Context<'_>,
        epoch: Epoch,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let stale = self.has_earlier_staging(epoch) && !self.may_outlast_primary();
        // The damage of a damaged replica may be in the staged data.
        if self.is_damaged() || stale {
            self.drop_staging(out);
        }
        if let Some(staged) = &mut self.staged {
            match staged.load_uncommitted(self.shard, context.stored) {
                // The staged data can be transferred again.
                Err(StoreError::Corrupt(_)) => self.drop_staging(out),
                loaded => loaded?,
            }
        }
        Ok(())
    }
}
