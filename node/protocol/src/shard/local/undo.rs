//! Undoes the last record of the log: restores the objects, dedup entries and epoch starts to their state before the
//! record. A follower does this for the records that its new primary lacks.
//!
//! An undone record that may have been acknowledged moves to the orphan log (I7). An uncommitted record of an `in_sync`
//! shard was never acknowledged, so it is reported and dropped, and no object changes. After a forced promotion it may
//! have been acknowledged, so it is kept as in a `lazy` shard.
//!
//! # Why nothing is lost
//!
//! **A replica's log position decreases only through an undo, or when its contents are replaced (I12).** Records are
//! undone one at a time from the end. Each undo is one batch that also restores the objects, dedup entries and epoch
//! starts. A crash leaves a shorter log and a longer orphan log, and the undo resumes. Snapshots and deltas become
//! live in one batch, and acknowledgements cover only durable records.

use super::replica::LocalReplica;
use crate::object::Object;
use crate::record::Record;
use crate::shard::effect::{Context, Effect};
use crate::store::{StoreChange, StoreError};
use crate::transaction::writing_intent;
use understudy_proto::limits::COPY_CHUNK_BYTES_MAX;
use understudy_proto::{Epoch, LogPosition, Version};

impl LocalReplica {
    /// Returns whether all records from version `first` on are readable, and marks the tail as not undoable otherwise.
    /// The check must precede the undo, because the next process could not open a replica whose last record is corrupt.
    pub fn check_undo_from(
        &mut self,
        context: &Context<'_>,
        first: Version,
    ) -> Result<bool, StoreError> {
        let (shard, generation) = (self.shard, self.live.generation);
        let mut next = first;
        while next <= self.live.position.version {
            let records = context
                .stored
                .records(shard, generation, next, COPY_CHUNK_BYTES_MAX);
            let records = match records {
                Err(StoreError::Corrupt(_)) => Vec::new(),
                records => records?,
            };
            let is_next = records
                .first()
                .is_some_and(|it| it.position.version == next);
            let mut decoded = records.iter().map(|it| Record::decode(&it.bytes));
            if !is_next || decoded.any(|record| record.is_err()) {
                self.damage.mark_cannot_undo();
                return Ok(false);
            }
            next = Version(next.0 + records.len() as u64);
        }
        Ok(true)
    }

    /// Undoes the last record, whose version is `version`, in one atomic batch. If that fails, the replica is reopened,
    /// and [`LocalReplica::salvage`] saves the remaining records. Returns the size of the record and of the objects that
    /// it changed.
    pub fn undo(
        &mut self,
        context: &Context<'_>,
        version: Version,
        out: &mut Vec<Effect>,
    ) -> Result<usize, StoreError> {
        let undone = self.undo_one(context, version, out);
        if matches!(undone, Err(StoreError::Corrupt(_))) {
            self.damage.mark_cannot_undo();
        }
        undone
    }

    fn undo_one(
        &mut self,
        context: &Context<'_>,
        version: Version,
        out: &mut Vec<Effect>,
    ) -> Result<usize, StoreError> {
        let generation = self.live.generation;
        let corrupt = |what: &str| {
            StoreError::Corrupt(format!("shard {}: record {version}{what}", self.shard))
        };
        let encoded = context
            .stored
            .record(self.shard, generation, version)?
            .ok_or_else(|| corrupt(" is missing"))?;
        let (record, _) = Record::decode(&encoded.bytes)
            .map_err(|malformed| corrupt(&format!(": {malformed}")))?;
        let batch = self.batches.next();
        let (mut changes, mut bytes) = (Vec::new(), encoded.bytes.len());
        // Uncommitted records of an `in_sync` shard were never applied to the objects.
        let applied = self.live.applied;
        let committed = applied.is_none_or(|applied| version <= applied.version);
        let is_kept = self.must_keep(&record);
        if !committed {
            self.live.uncommitted.pop_undone(record.position);
        }
        let writes = record.changes().iter().filter(|change| change.is_write());
        for change in writes.filter(|_| committed) {
            let after = self.newest(context, &change.key)?;
            bytes += after.as_ref().map_or(0, Object::size);
            let before = change.undo(after.clone(), record.position).map_err(|_| {
                StoreError::Corrupt(format!(
                    "shard {}: an object is not as record {} left it",
                    self.shard, record.position
                ))
            })?;
            let overlay = &mut self.live.overlay;
            overlay.put_object(batch, change.key.clone(), after, before.clone());
            changes.push(StoreChange::PutObject {
                generation,
                key: change.key.clone(),
                object: before,
            });
        }
        for (id, entry) in record.dedup_before() {
            self.live.overlay.put_dedup(batch, id, entry.clone());
            changes.push(StoreChange::PutDedup {
                generation,
                id,
                entry,
            });
        }
        self.live.position = record.previous;
        self.live.checksum = record.previous_checksum;
        if applied.is_some() && committed {
            self.live.applied = Some(record.previous);
            self.meta.live.applied = self.live.applied;
            changes.push(self.put_meta());
        }
        let remove = StoreChange::RemoveRecord {
            generation,
            version,
        };
        if record.is_epoch_start() {
            let popped = self.meta.live.epoch_starts.pop();
            assert_eq!(
                popped,
                Some(record.position),
                "{}: the last epoch start is the one undone",
                self.shard
            );
            changes.extend([remove, self.put_meta()]);
        } else if !is_kept {
            changes.push(remove);
            if let Some(request) = record.request_id()
                && !(committed || record.is_internal())
            {
                let position = record.position;
                out.push(Effect::Dropped {
                    pair: position,
                    request,
                });
            }
        } else {
            let is_duplicate = self.is_orphan(context, record.position)?;
            let epoch_starts = self.meta.live.epoch_starts.clone();
            changes.push(StoreChange::MoveToOrphans {
                generation,
                record: encoded,
                epoch_starts,
            });
            self.orphans += u64::from(!is_duplicate);
        }
        self.orphans_batch = self.persist(changes, out);
        Ok(bytes)
    }

    /// Whether this replica may be the only one with acknowledged writes after the divergence point.
    ///
    /// The assignment cannot settle this: a store that was declared lost by mistake returns without a role, and no open
    /// cut lists it. Uncommitted records of an `in_sync` shard were not acknowledged, unless a promotion was forced. No
    /// failover loses committed records, but if the new primary's disk was rolled back, no other replica may have them.
    pub fn may_have_acked_after(&self, diverged_at: LogPosition) -> bool {
        let is_committed = self
            .live
            .applied
            .is_none_or(|applied| applied > diverged_at);
        is_committed || self.assignment().forced.is_some()
    }

    /// Returns the position after which the log counts as cut off: an open cut lists this replica, and no later primary has
    /// confirmed its log yet.
    pub fn cut_off_after(&self) -> Option<LogPosition> {
        let confirmed = self.followed().max(self.position().epoch);
        let cuts = self.try_assignment()?.own_cuts.iter();
        cuts.filter(|(_, new_epoch)| confirmed < *new_epoch)
            .map(|(cut, _)| *cut)
            .min()
    }

    /// Returns the positions after which and up to which records are cut off, may have been acknowledged, and are not yet in
    /// the orphan log.
    pub fn cut_off_tail(&self) -> Option<(LogPosition, LogPosition)> {
        let after = self.cut_off_after()?.max(self.base());
        let upto = match self.may_be_acked(self.durable()) {
            true => self.durable(),
            false => self.visible(),
        };
        (after < upto).then_some((after, upto))
    }

    /// Whether an undo must move the record to the orphan log.
    pub(super) fn must_keep(&self, record: &Record) -> bool {
        // An intent may be the only copy of a part of an acknowledged transaction.
        let is_needed = !record.is_internal() || writing_intent(record).is_some();
        is_needed && self.may_be_acked(record.position)
    }

    /// Whether the record may have been acknowledged to a client.
    pub(super) fn may_be_acked(&self, position: LogPosition) -> bool {
        let committed = self.live.applied.is_none_or(|applied| position <= applied);
        committed || self.predates_forced_promotion(position.epoch)
    }

    /// Whether the epoch is before a forced promotion. An `in_sync` record of such an epoch may have been committed
    /// without this replica's knowledge, because the promotion skipped replicas that had it. Records that a later
    /// failover orphans were never acknowledged.
    pub fn predates_forced_promotion(&self, epoch: Epoch) -> bool {
        let forced = self.assignment().forced;
        forced.is_some_and(|forced| epoch < forced)
    }
}
