//! The last record leaves the log again: the objects, dedup entries and epoch starts become what they were before it.
//!
//! Nothing acknowledged is dropped here: what was acknowledged and cut off is in the orphan log afterwards (I7). What an
//! in_sync shard never committed was never acknowledged: it is logged and dropped, and no object changes. After a forced
//! promotion it may have been, and is kept like in a lazy shard.
//!
//! # Why nothing is lost
//!
//! **A copy's log goes back only by an undo, or when other contents take its place (I12).** Records are taken back one by one from the end,
//! each in one batch with the objects, entries and epoch starts as they were before it. A crash leaves a shorter log and a longer orphan
//! log, and the undo goes on. Full copies and deltas are switched in by one batch, and acknowledgements count only as far as the disk is.

use super::copy::LocalCopy;
use crate::record::Record;
use crate::shard::effect::{Context, Effect};
use crate::store::{StoreChange, StoreError};
use understudy_proto::limits::COPY_CHUNK_BYTES_MAX;
use understudy_proto::{LogPosition, Version};

impl LocalCopy {
    /// Whether the last records, from that version on, can be read. An undo takes them from the end, and a copy whose last record is
    /// damaged cannot be opened by the next process: so it is asked before.
    pub fn can_undo_from(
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
            let is_next = records.first().is_some_and(|it| it.pair.version == next);
            let mut decoded = records.iter().map(|it| Record::decode(&it.bytes));
            if !is_next || decoded.any(|record| record.is_err()) {
                self.damage.keeps_tail();
                return Ok(false);
            }
            next = Version(next.0 + records.len() as u64);
        }
        Ok(true)
    }

    /// Undoes the last record, which has that version, in one atomic batch. Where that cannot be done the copy is opened again, and
    /// [`LocalCopy::salvage`] saves what is left.
    pub fn undo(
        &mut self,
        context: &Context<'_>,
        version: Version,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let undone = self.undo_one(context, version, out);
        if matches!(undone, Err(StoreError::Corrupt(_))) {
            self.damage.keeps_tail();
        }
        undone
    }

    fn undo_one(
        &mut self,
        context: &Context<'_>,
        version: Version,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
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
        let mut changes = Vec::new();
        // in_sync: the objects never held what is not committed.
        let applied = self.live.applied;
        let committed = applied.is_none_or(|applied| version <= applied.version);
        let is_kept = self.has_to_be_kept(&record);
        if !committed {
            self.live.uncommitted.take_back(record.pair);
        }
        let writes = record.changes().iter().filter(|change| change.is_write());
        for change in writes.filter(|_| committed) {
            let after = self.newest(context, &change.key)?;
            let before = change.undo(after.clone(), record.pair).map_err(|_| {
                StoreError::Corrupt(format!(
                    "shard {}: an object is not as record {} left it",
                    self.shard, record.pair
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
                Some(record.pair),
                "{}: the last epoch start is the one undone",
                self.shard
            );
            changes.extend([remove, self.put_meta()]);
        } else if !is_kept {
            changes.push(remove);
            if let Some(request) = record.request_id()
                && !(committed || record.is_own())
            {
                let pair = record.pair;
                out.push(Effect::Dropped { pair, request });
            }
        } else {
            let known = self.is_orphan(context, record.pair)?;
            let epoch_starts = self.meta.live.epoch_starts.clone();
            changes.push(StoreChange::MoveToOrphans {
                generation,
                record: encoded,
                epoch_starts,
            });
            self.orphans += u64::from(!known);
        }
        self.orphans_batch = self.persist(changes, out);
        Ok(())
    }

    /// Whether somebody may have been told of writes after the cut, which this copy alone has. The row does not tell: a store that was given
    /// up by mistake has no role in it when it is taken back, and no open cut lists it. What an in_sync shard did not commit nobody was told
    /// of, unless a promotion was forced. No failover cuts off what was committed; but if the new primary's disk went back to an earlier
    /// state, nobody else may know of it.
    pub fn may_be_alone(&self, cut: LogPosition) -> bool {
        let is_committed = self.live.applied.is_none_or(|applied| applied > cut);
        is_committed || self.row().forced.is_some()
    }

    /// Whether an undo puts the record into the orphan log.
    pub(super) fn has_to_be_kept(&self, record: &Record) -> bool {
        !record.is_own() && self.may_be_told_of(record.pair)
    }

    /// Whether somebody may have been told of the record.
    pub(super) fn may_be_told_of(&self, pair: LogPosition) -> bool {
        let committed = self.live.applied.is_none_or(|applied| pair <= applied);
        committed || self.may_be_acknowledged(pair)
    }

    /// in_sync: whether the record may have been committed without this copy's learning it: a forced promotion passed over
    /// copies that had it. Whatever any later failover cuts off was never acknowledged.
    fn may_be_acknowledged(&self, pair: LogPosition) -> bool {
        let forced = self.row().forced;
        forced.is_some_and(|forced| pair.epoch < forced)
    }
}
