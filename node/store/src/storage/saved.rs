//! Reads a consistent snapshot of a replica for a backup, in parts, while writes continue.
//!
//! A RocksDB snapshot pins overwritten data, so it is held only while the consumer accepts parts. The stored objects do
//! not reflect uncommitted records, and recent dedup entries are only in the log. So the backup includes the end of the
//! log, and the receiver replays those records. A consumer that already has the replica up to some record gets only the
//! later records, if the log still has them.

use super::decode::{corrupt, read_entry, read_object};
use super::feature_level::StoredLevel;
use super::keys::{self, Family, KeyRange};
use super::view::ReadView;
use understudy_proto::Version;
use understudy_protocol::backup::{LogEnd, SavedHead, SavedPart, SavedShardPart};
use understudy_protocol::codec::Malformed;
use understudy_protocol::record::Record;
use understudy_protocol::store::{Contents, Generation, Meta, StoreError};

/// Consumes one part of a backup. Returns false to stop.
pub type PartSink<'a> = &'a mut dyn FnMut(SavedShardPart) -> bool;

impl ReadView<'_> {
    pub(super) fn save(
        &self,
        level: &StoredLevel,
        since: Option<LogEnd>,
        bytes_max: usize,
        sink: PartSink<'_>,
    ) -> Result<(), StoreError> {
        let head = self.head(level, since)?;
        let is_full = !head.is_incremental;
        let generation = head.contents.generation;
        let all = keys::of_generation(self.shard(), generation);
        let records = head.contents.base.version.next().0..u64::MAX;
        let shard = self.shard();
        let mut emit = |part| sink((shard, part));
        let mut more = emit(SavedPart::Head(head));
        if is_full {
            more =
                more && self.pages(Family::Objects, &all, bytes_max, read_object, |objects| {
                    emit(SavedPart::Objects(objects))
                })? && self.pages(Family::Dedup, &all, bytes_max, read_entry, |entries| {
                    emit(SavedPart::Dedup(entries))
                })?;
        }
        let emit_records = |records| emit(SavedPart::Records(records));
        if more && self.record_pages(generation, records, bytes_max, emit_records)? {
            emit(SavedPart::End);
        }
        Ok(())
    }

    /// Sends only the objects in these ranges, under a head whose base is the log position that they reflect.
    pub(super) fn save_objects(
        &self,
        level: &StoredLevel,
        ranges: impl Iterator<Item = KeyRange>,
        bytes_max: usize,
        sink: PartSink<'_>,
    ) -> Result<(), StoreError> {
        let meta = self.meta()?;
        let applied = meta.live.applied.map_or_else(|| self.end(&meta), Ok)?;
        let (base, _) = self.log_end_at(&meta, applied.version)?;
        let mut emit = |part| sink((self.shard(), part));
        let mut more = emit(SavedPart::Head(SavedHead {
            is_incremental: false,
            ..self.head(level, Some(base))?
        }));
        for range in ranges {
            let emit = |objects| emit(SavedPart::Objects(objects));
            more = more && self.pages(Family::Objects, &range, bytes_max, read_object, emit)?;
        }
        if more {
            emit(SavedPart::End);
        }
        Ok(())
    }

    fn head(&self, level: &StoredLevel, since: Option<LogEnd>) -> Result<SavedHead, StoreError> {
        let meta = self.meta()?;
        let position = self.end(&meta)?;
        let (end, written_ms) = self.log_end_at(&meta, position.version)?;
        let resume_at = match since {
            Some(since) if since.position.version <= position.version => {
                let (local, _) = self.log_end_at(&meta, since.position.version)?;
                Some(since).filter(|since| *since == local)
            }
            _ => None,
        };
        let base = match resume_at {
            Some(since) => since,
            None => {
                // The backup needs the log after the dedup mark or the commit point, whichever is earlier.
                let mark = self.dedup_mark(meta.live.generation)?;
                let applied = meta.live.applied.map(|applied| applied.version);
                let after = [mark, applied].into_iter().flatten().min();
                self.log_end_at(&meta, after.unwrap_or(position.version))?.0
            }
        };
        Ok(SavedHead {
            promise: meta.promise,
            end,
            written_ms,
            is_incremental: resume_at.is_some(),
            contents: Contents {
                base: base.position,
                base_checksum: base.checksum,
                ..meta.live
            },
            feature_level: level.durable(),
        })
    }

    /// Returns the version after which dedup entries are only in the log, or `None` if all are flushed.
    fn dedup_mark(&self, generation: Generation) -> Result<Option<Version>, StoreError> {
        let at = keys::dedup_mark(self.shard(), generation);
        let Some(mark) = self.get(Family::Meta, &at)? else {
            return Ok(None);
        };
        let mark = <[u8; 8]>::try_from(&mark[..]).map(u64::from_be_bytes);
        let mark = mark
            .map_err(|_| corrupt(Family::Meta, &at, Malformed("a dedup mark is not a number")))?;
        Ok(Some(Version(mark)))
    }

    /// Returns the log position and checksum at a version, and the record's timestamp. For a trimmed version, returns
    /// the log's base and 0.
    fn log_end_at(&self, meta: &Meta, version: Version) -> Result<(LogEnd, u64), StoreError> {
        if version <= meta.live.base.version {
            let beginning = LogEnd {
                position: meta.live.base,
                checksum: meta.live.base_checksum,
            };
            return Ok((beginning, 0));
        }
        let damaged = |why| self.corrupt_record(meta.live.generation, version, why);
        let encoded = self.record(meta.live.generation, version)?;
        let encoded = encoded.ok_or_else(|| damaged(Malformed("the record is missing")))?;
        let (record, _) = Record::decode(&encoded.bytes).map_err(damaged)?;
        let end = LogEnd {
            position: encoded.position,
            checksum: encoded.checksum,
        };
        Ok((end, record.time_ms))
    }
}
