//! The live log at its two ends: a primary's new records, and what is kept no longer.

use super::copy::LocalCopy;
use crate::evaluate::Written;
use crate::features::Feature;
use crate::record::{Body, EncodedRecord, Format, Record};
use crate::shard::effect::{Context, Effect};
use crate::store::{Generation, StoreChange, StoreError};
use understudy_proto::{Epoch, LogPosition};

/// Where the log of the live generation is, for those who read it from the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogView {
    pub generation: Generation,
    /// The log holds the records after this one.
    pub base: LogPosition,
    /// Up to here it is durable and visible.
    pub durable: LogPosition,
    pub epoch_starts: Vec<LogPosition>,
}

impl LocalCopy {
    /// For those who read it from the store.
    pub fn log_view(&self) -> LogView {
        LogView {
            generation: self.live.generation,
            base: self.base(),
            durable: self.visible(),
            epoch_starts: self.meta.live.epoch_starts.clone(),
        }
    }

    /// The running checksum after the last record, and after the one before the first. in_sync: also from the commit point on, where a
    /// full copy begins. These records may be unreadable, and none is committed before the copy is complete.
    pub fn checksum_at_ends(&self, pair: LogPosition) -> Option<u64> {
        match pair {
            _ if pair == self.live.position => Some(self.live.checksum),
            _ if pair == self.base() => Some(self.meta.live.base_checksum),
            _ => Some(self.uncommitted_after(pair)?.previous_checksum),
        }
    }

    /// The running checksum after a record, as the next one on the disk tells it, if that can be read.
    pub fn checksum_by_next(&self, context: &Context<'_>, pair: LogPosition) -> Option<u64> {
        let (generation, version) = (self.live.generation, pair.version.next());
        let encoded = context.stored.record(self.shard, generation, version);
        let (next, _) = Record::decode(&encoded.ok()??.bytes).ok()?;
        (next.previous == pair).then_some(next.previous_checksum)
    }

    /// in_sync: the record after that one as it was logged, if it is not committed: then it is in memory.
    pub fn next_from_memory(&self, after: LogPosition) -> Option<EncodedRecord> {
        let next = self.uncommitted_after(after)?.encode();
        (self.checksum_at_ends(next.pair) == Some(next.checksum)).then_some(next)
    }

    fn uncommitted_after(&self, pair: LogPosition) -> Option<&Record> {
        let mut records = self.live.uncommitted.records();
        records.find(|record| record.previous == pair)
    }

    /// A record of the log that is durable. `None`: it is not, or was trimmed.
    pub fn record(
        &self,
        context: &Context<'_>,
        pair: LogPosition,
    ) -> Result<Option<EncodedRecord>, StoreError> {
        let stored = context.stored;
        let record = stored.record(self.shard, self.live.generation, pair.version)?;
        Ok(record.filter(|record| record.pair == pair))
    }

    /// What the next record will be, in that epoch.
    pub fn next_pair(&self, epoch: Epoch) -> LogPosition {
        LogPosition {
            epoch,
            version: self.live.position.version.next(),
        }
    }

    /// The next record of the log.
    pub fn form(&self, context: &Context<'_>, epoch: Epoch, body: Body) -> Record {
        let last_start = self.meta.live.epoch_starts.last();
        let format = match context.stored.may_use(Feature::ShortRecords) {
            true => Format::Short,
            false => Format::Whole,
        };
        Record {
            format,
            shard: self.shard,
            pair: self.next_pair(epoch),
            previous: self.live.position,
            previous_epoch_start: last_start.copied().unwrap_or(LogPosition::ZERO),
            previous_checksum: self.live.checksum,
            time_ms: context.wall_ms,
            body,
        }
    }

    /// Makes the record that begins an epoch durable. The batch's number.
    pub fn append_epoch_start(
        &mut self,
        context: &Context<'_>,
        record: Record,
        encoded: EncodedRecord,
        out: &mut Vec<Effect>,
    ) -> Result<u64, StoreError> {
        self.live.position = encoded.pair;
        self.live.checksum = encoded.checksum;
        self.meta.live.epoch_starts.push(encoded.pair);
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

    /// Makes a record, its dedup entry and what it wrote durable in one batch. The batch's number.
    pub fn append(
        &mut self,
        record: Record,
        encoded: EncodedRecord,
        written: Written,
        out: &mut Vec<Effect>,
    ) -> u64 {
        let (batch, generation) = (self.batches.next(), self.live.generation);
        let mut changes = Vec::with_capacity(2 + written.after.len());
        let (position, checksum) = (encoded.pair, encoded.checksum);
        changes.push(StoreChange::AppendRecord {
            generation,
            record: encoded,
        });
        let in_sync = self.is_in_sync();
        for ((key, object), before) in written.after.into_iter().zip(written.before) {
            if in_sync {
                // It enters the objects when it is committed.
                self.live.uncommitted.put_state(key, record.pair, object);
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

    /// Removes the log up to and with this record, when this copy has it and something after it. True: it did.
    pub fn trim_to(
        &mut self,
        context: &Context<'_>,
        upto: LogPosition,
        out: &mut Vec<Effect>,
    ) -> Result<bool, StoreError> {
        if upto <= self.base() || upto >= self.visible() || self.is_staging() {
            return Ok(false);
        }
        let open_cut = self.row.as_ref().and_then(|row| row.oldest_open_cut);
        if open_cut.is_some_and(|cut| upto > cut) {
            return Ok(false);
        }
        let generation = self.live.generation;
        let record = match self.record(context, upto) {
            // The next place will do. Nobody needs this record, and the copy may be the only one.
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
