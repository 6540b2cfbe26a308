//! Operations on the live log: appending a primary's new records, looking up records and checksums, and trimming the
//! oldest records.

use super::overlay::States;
use super::replica::LocalReplica;
use crate::evaluate::Written;
use crate::features::Feature;
use crate::record::{Body, EncodedRecord, Format, LogEntry, PlainPut, Record};
use crate::shard::effect::{Context, Effect};
use crate::store::{Generation, StoreChange, StoreError};
use crate::transaction::is_transaction_key;
use std::borrow::Cow;
use understudy_proto::{Epoch, LogPosition};

/// The bounds of the live log, for code that reads it directly from the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogView {
    pub generation: Generation,
    /// The position up to which the log has been trimmed.
    pub base: LogPosition,
    /// The last record that is both durable and visible to readers.
    pub durable: LogPosition,
    pub epoch_starts: Vec<LogPosition>,
}

impl LocalReplica {
    /// Returns the bounds of the live log.
    pub fn log_view(&self) -> LogView {
        LogView {
            generation: self.live.generation,
            base: self.base(),
            durable: self.visible(),
            epoch_starts: self.meta.live.epoch_starts.clone(),
        }
    }

    /// Returns the running checksum at `position` if it is known without a store read: at the base, at the end, and in
    /// an `in_sync` shard from the commit point on. A snapshot begins at the commit point. These records may be
    /// unreadable on disk, and none commits before the receiving replica is complete.
    pub fn checksum_in_memory(&self, position: LogPosition) -> Option<u64> {
        match position {
            _ if position == self.live.position => Some(self.live.checksum),
            _ if position == self.base() => Some(self.meta.live.base_checksum),
            _ => Some(self.uncommitted_after(position)?.previous_checksum),
        }
    }

    /// Returns the running checksum at `position` as stored in the next record on disk, if that record is readable.
    pub fn checksum_from_next(&self, context: &Context<'_>, position: LogPosition) -> Option<u64> {
        let (generation, version) = (self.live.generation, position.version.next());
        let encoded = context.stored.record(self.shard, generation, version);
        let (next, _) = Record::decode(&encoded.ok()??.bytes).ok()?;
        (next.previous == position).then_some(next.previous_checksum)
    }

    /// Re-encodes the record that follows `after`, if that record is uncommitted and therefore in memory.
    pub fn next_from_memory(&self, after: LogPosition) -> Option<EncodedRecord> {
        let next = self.uncommitted_after(after)?.encode();
        (self.checksum_in_memory(next.position) == Some(next.checksum)).then_some(next)
    }

    fn uncommitted_after(&self, position: LogPosition) -> Option<Cow<'_, Record>> {
        let next = self.live.uncommitted.get(position.version.next());
        next.filter(|record| record.previous == position)
    }

    /// Reads a durable record from the store. Returns `None` if the record is not durable or was trimmed.
    pub fn record(
        &self,
        context: &Context<'_>,
        position: LogPosition,
    ) -> Result<Option<EncodedRecord>, StoreError> {
        let stored = context.stored;
        let record = stored.record(self.shard, self.live.generation, position.version)?;
        Ok(record.filter(|record| record.position == position))
    }

    /// Returns the position of the next record, if it is written in `epoch`.
    pub fn next_position(&self, epoch: Epoch) -> LogPosition {
        LogPosition {
            epoch,
            version: self.live.position.version.next(),
        }
    }

    /// Builds the next record of the log, without appending it.
    pub fn build_record<B>(&self, context: &Context<'_>, epoch: Epoch, body: B) -> LogEntry<B> {
        let last_start = self.meta.live.epoch_starts.last();
        let format = match context.stored.may_use(Feature::ShortRecords) {
            true => Format::Short,
            false => Format::Whole,
        };
        LogEntry {
            format,
            shard: self.shard,
            position: self.next_position(epoch),
            previous: self.live.position,
            previous_epoch_start: last_start.copied().unwrap_or(LogPosition::ZERO),
            previous_checksum: self.live.checksum,
            time_ms: self.record_time(context),
            body,
        }
    }

    /// Like `build_record`, and chooses the shorter format for a request that writes an intent or a decision.
    pub fn build_own_record(&self, context: &Context<'_>, epoch: Epoch, body: Body) -> Record {
        let mut record = self.build_record(context, epoch, body);
        if let Body::Request(body) = &record.body
            && body
                .ops
                .last()
                .is_some_and(|op| is_transaction_key(op.key()))
            && context.stored.may_use(Feature::SlotRecords)
        {
            record.format = Format::Slots;
        }
        record
    }

    /// Appends the first record of an epoch, and returns the number of the batch that writes it.
    pub fn append_epoch_start(
        &mut self,
        context: &Context<'_>,
        record: Record,
        encoded: EncodedRecord,
        out: &mut Vec<Effect>,
    ) -> Result<u64, StoreError> {
        self.live.position = encoded.position;
        self.live.checksum = encoded.checksum;
        self.meta.live.epoch_starts.push(encoded.position);
        let append = StoreChange::AppendRecord {
            generation: self.live.generation,
            record: encoded,
        };
        let changes = vec![append, self.put_meta()];
        let batch = self.persist(changes, out);
        if self.is_in_sync() {
            self.live.uncommitted.push(record);
            self.live.replay_uncommitted(self.shard, context.stored)?;
        }
        Ok(batch)
    }

    /// Appends a record. Emits one batch with the record, its dedup entry and the changed objects, and returns the
    /// batch's number.
    pub fn append(
        &mut self,
        record: Record,
        encoded: EncodedRecord,
        written: Written,
        out: &mut Vec<Effect>,
    ) -> u64 {
        let (batch, generation) = (self.batches.next(), self.live.generation);
        let mut changes = Vec::with_capacity(2 + written.after.len());
        let (position, checksum) = (encoded.position, encoded.checksum);
        changes.push(StoreChange::AppendRecord {
            generation,
            record: encoded,
        });
        let in_sync = self.is_in_sync();
        for ((key, object), before) in written.after.into_iter().zip(written.before) {
            if in_sync {
                // The change reaches the stored objects only when the record is committed.
                self.live.uncommitted.put_states(
                    key,
                    record.position,
                    States {
                        before,
                        after: object,
                    },
                );
                continue;
            }
            let overlay = &mut self.live.overlay;
            overlay.put_object(batch, key.clone(), before, object.clone());
            changes.push(StoreChange::PutObject {
                generation,
                key,
                object,
            });
        }
        for (id, entry) in record.dedup_after() {
            self.live.overlay.put_dedup(batch, id, entry.clone());
            changes.push(StoreChange::PutDedup {
                generation,
                id,
                entry,
            });
        }
        (self.live.position, self.live.checksum) = (position, checksum);
        let emitted = self.persist(changes, out);
        assert_eq!(emitted, batch, "{}: one batch per write", self.shard);
        if in_sync {
            self.live.uncommitted.push(record);
        }
        batch
    }

    /// Like `append`, for a plain put.
    pub fn append_put(&mut self, put: PlainPut, out: &mut Vec<Effect>) -> u64 {
        let mut changes = Vec::with_capacity(1 + usize::from(self.is_in_sync()));
        self.live.append_put(self.batches.next(), put, &mut changes);
        self.persist(changes, out)
    }

    /// Trims the log up to and including `upto`, if the replica has that record and a later visible one. Returns
    /// whether it trimmed.
    pub fn trim_to(
        &mut self,
        context: &Context<'_>,
        upto: LogPosition,
        out: &mut Vec<Effect>,
    ) -> Result<bool, StoreError> {
        if upto <= self.base() || upto >= self.visible() || self.is_staging() {
            return Ok(false);
        }
        let open_cut = self
            .assignment
            .as_ref()
            .and_then(|assignment| assignment.oldest_open_cut);
        if open_cut.is_some_and(|cut| upto > cut) {
            return Ok(false);
        }
        let generation = self.live.generation;
        let record = match self.record(context, upto) {
            // Skip this trim point and use a later one. Failing would not help: the record is not needed, and this may
            // be the only replica.
            Err(StoreError::Corrupt(_)) => None,
            read => read?,
        };
        let Some(record) = record else {
            return Ok(false);
        };
        self.meta.live.base = upto;
        self.meta.live.base_checksum = record.checksum;
        let trim = StoreChange::TrimLog {
            generation,
            upto: upto.version,
        };
        let changes = vec![trim, self.put_meta()];
        self.persist(changes, out);
        Ok(true)
    }
}
