//! A copy for a backup: all of it as it is at one moment, read piece by piece while others write.
//!
//! RocksDB's snapshot keeps what is written over meanwhile, so it is held no longer than somebody takes the pieces. Dedup
//! entries that only the log tells, and records that are not committed, are given as records: whoever gets them does with them what a
//! store does that opens. Whoever has the copy up to a record gets only those after it, if the log still has them.

use super::keys::{self, Family, KeyRange};
use super::open::Database;
use super::reader::{Frozen, check_record, corrupt, read_entry, read_object, unknown};
use bytes::Bytes;
use understudy_proto::{ShardId, Version};
use understudy_protocol::codec::Malformed;
use understudy_protocol::record::{EncodedRecord, Record};
use understudy_protocol::saved::{LogEnd, OfShard, SavedHead, SavedPart};
use understudy_protocol::store::{Contents, Generation, Meta, StoreError, Stored};

/// Takes a piece. False: nobody wants more.
pub type Taker<'a> = &'a mut dyn FnMut(OfShard) -> bool;

impl Database {
    /// Gives a copy as it is now, in pieces of about so many bytes. All entries of the store are checked on the way. `since`: up to
    /// where it is known already; where this log has that record, too, only what comes after it is given.
    pub fn save_copy(
        &self,
        shard: ShardId,
        since: Option<LogEnd>,
        bytes_max: usize,
        take: Taker<'_>,
    ) -> Result<(), StoreError> {
        self.frozen(shard, &Family::ALL)
            .save(since, bytes_max, take)
    }

    /// Gives the orphans of all shards.
    pub fn save_orphans(&self, bytes_max: usize, take: Taker<'_>) -> Result<(), StoreError> {
        for shard in self.shards()? {
            let mut after = None;
            loop {
                let page = self.orphans(shard, after, bytes_max)?;
                after = page.items.last().map(|orphan| orphan.record.pair);
                if after.is_some() && !take((shard, SavedPart::Orphans(page.items))) {
                    return Ok(());
                }
                if page.done {
                    break;
                }
            }
        }
        take((ShardId::ZERO, SavedPart::End));
        Ok(())
    }
}

impl Frozen<'_> {
    fn save(
        &self,
        since: Option<LogEnd>,
        bytes_max: usize,
        take: Taker<'_>,
    ) -> Result<(), StoreError> {
        let head = self.head(since)?;
        let whole = !head.continues;
        let generation = head.contents.generation;
        let all = keys::of_generation(self.shard(), generation);
        let after = head.contents.base.version;
        let records = KeyRange {
            from: keys::record(self.shard(), generation, after.next()).to_vec(),
            to: all.to.clone(),
        };
        let shard = self.shard();
        let mut give = |part| take((shard, part));
        let mut goes_on = give(SavedPart::Head(head));
        if whole {
            goes_on = goes_on
                && self.pages(Family::Objects, &all, bytes_max, read_object, |objects| {
                    give(SavedPart::Objects(objects))
                })?
                && self.pages(Family::Dedup, &all, bytes_max, read_entry, |entries| {
                    give(SavedPart::Dedup(entries))
                })?;
        }
        let _ = goes_on
            && self.pages(
                Family::Log,
                &records,
                bytes_max,
                |key, value| read_record(shard, key, value),
                |records| give(SavedPart::Records(records)),
            )?
            && give(SavedPart::End);
        Ok(())
    }

    fn head(&self, since: Option<LogEnd>) -> Result<SavedHead, StoreError> {
        let meta = self.meta()?;
        let position = self.end(&meta)?;
        let (end, written_ms) = self.place(&meta, position.version)?;
        let known = match since {
            Some(since) if since.position.version <= position.version => {
                let (here, _) = self.place(&meta, since.position.version)?;
                Some(since).filter(|since| *since == here)
            }
            _ => None,
        };
        let base = match known {
            Some(since) => since,
            None => {
                // The log is needed after the earlier of the two.
                let told = self.mark(meta.live.generation)?;
                let applied = meta.live.applied.map(|applied| applied.version);
                let after = [told, applied].into_iter().flatten().min();
                self.place(&meta, after.unwrap_or(position.version))?.0
            }
        };
        Ok(SavedHead {
            promise: meta.promise,
            end,
            written_ms,
            continues: known.is_some(),
            contents: Contents {
                base: base.position,
                base_checksum: base.checksum,
                ..meta.live
            },
            feature_level: self.database().feature_level(),
        })
    }

    /// After which record only the log tells dedup entries; `None`: after none.
    fn mark(&self, generation: Generation) -> Result<Option<Version>, StoreError> {
        let at = keys::mark(self.shard(), generation);
        let Some(mark) = self.get(Family::Meta, &at)? else {
            return Ok(None);
        };
        let mark = <[u8; 8]>::try_from(&mark[..]).map(u64::from_be_bytes);
        let mark =
            mark.map_err(|_| corrupt(Family::Meta, &at, Malformed("a mark is no number")))?;
        Ok(Some(Version(mark)))
    }

    /// The place of a version in the log, and when its record was written. Where that is trimmed away, the log's beginning and 0.
    fn place(&self, meta: &Meta, version: Version) -> Result<(LogEnd, u64), StoreError> {
        if version <= meta.live.base.version {
            let beginning = LogEnd {
                position: meta.live.base,
                checksum: meta.live.base_checksum,
            };
            return Ok((beginning, 0));
        }
        let at = keys::record(self.shard(), meta.live.generation, version);
        let damaged = |why| corrupt(Family::Log, &at, why);
        let bytes = self.get(Family::Log, &at)?;
        let bytes = bytes.ok_or_else(|| damaged(Malformed("the record is missing")))?;
        let encoded = check_record(self.shard(), &at, version, bytes)?;
        let (record, _) = Record::decode(&encoded.bytes).map_err(damaged)?;
        let place = LogEnd {
            position: encoded.pair,
            checksum: encoded.checksum,
        };
        Ok((place, record.time_ms))
    }
}

pub(super) fn read_record(
    shard: ShardId,
    key: &[u8],
    value: &[u8],
) -> Result<(usize, EncodedRecord), StoreError> {
    let version = keys::parse_record(key).map_err(|e| unknown(Family::Log, key, e))?;
    let record = check_record(shard, key, version, Bytes::copy_from_slice(value))?;
    Ok((value.len(), record))
}
