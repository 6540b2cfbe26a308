//! One replica's in-memory dedup entries. They come from the *tail* of its log: the records after the *mark*, the
//! version up to which entries are flushed to the `dedup` column family.

use crate::storage::by_request::ByRequest;
use bytes::Bytes;
use understudy_proto::{RequestId, Sequence, Version};
use understudy_protocol::dedup::DedupEntry;
use understudy_protocol::lost_outcomes::{LOST_OUTCOMES, LostOutcomes};
use understudy_protocol::object::{Component, Object, Value};
use understudy_protocol::outcome::{OpResult, Outcome};
use understudy_protocol::record::{EncodedRecord, Record};
use understudy_protocol::store::{Batch, Generation, StoreChange, StoreError};

/// The memory that an entry needs in addition to its outcome.
pub(super) const ENTRY_OVERHEAD: usize = 240;

/// The limits beyond which entries are flushed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// The maximum records in one replica's tail. Under load most entries are deleted within this many records, and are
    /// never written.
    pub records: u64,
    /// The maximum memory for the entries of all replicas.
    pub entry_bytes: usize,
    /// The maximum bytes in all tails, which a start has to replay.
    pub log_bytes: usize,
}

/// The dedup entries from the end of one replica's log.
#[derive(Debug)]
pub(super) struct Tail {
    pub generation: Generation,
    /// The entries of the records up to this version are flushed.
    pub mark: Version,
    pub end: Version,
    /// The bytes of the records between `mark` and `end`.
    pub log_bytes: usize,
    /// The end of the log, and `log_bytes`, when the tail reached half of its limit. The next flush goes up to this
    /// version.
    midpoint: Option<(Version, usize)>,
    pub entries: ByRequest<RecentEntry>,
    pub entry_bytes: usize,
    /// Set if part of the log could not be replayed.
    pub damage: Option<StoreError>,
}

#[derive(Clone, Debug)]
pub(super) struct RecentEntry {
    /// `None` if the entry was deleted.
    pub entry: Option<DedupEntry>,
    /// The end of the log when the entry was added.
    pub added_at: Version,
    /// True if the family may hold an older entry for the id.
    shadows: bool,
}

impl Tail {
    pub fn new(generation: Generation, mark: Version) -> Tail {
        Tail {
            generation,
            mark,
            end: mark,
            log_bytes: 0,
            midpoint: None,
            entries: ByRequest::default(),
            entry_bytes: 0,
            damage: None,
        }
    }

    /// Returns the version up to which entries should be flushed, if the tail is too long.
    pub fn flush_target(&self, limits: &Limits) -> Option<Version> {
        let is_long = self.end.0 - self.mark.0 >= limits.records;
        is_long.then(|| self.midpoint.map_or(self.end, |(half, _)| half))
    }

    /// Advances the mark after the entries up to `upto` were flushed.
    pub fn on_flushed(&mut self, upto: Version) {
        if upto == self.mark {
            return;
        }
        self.drop_upto(upto);
        self.log_bytes = match self.midpoint.take() {
            Some((half, bytes)) if half == upto => self.log_bytes - bytes,
            _ => 0,
        };
        self.mark = upto;
    }

    /// Drops the entries that were added up to this version.
    pub fn drop_upto(&mut self, upto: Version) {
        let mut freed_bytes = 0;
        self.entries.retain(|recent| {
            let stays = recent.added_at > upto;
            freed_bytes += if stays { 0 } else { recent.bytes() };
            stays
        });
        self.entry_bytes -= freed_bytes;
    }

    /// Sets or deletes a request's entry. `shadows` is true if the family may hold an entry for the id.
    #[inline]
    pub fn set(&mut self, at: Version, id: RequestId, entry: Option<DedupEntry>, shadows: bool) {
        let slot = self.entries.slot(id);
        if let Some(old) = slot.get() {
            self.entry_bytes -= old.bytes();
            if entry.is_none() && !old.shadows {
                return slot.remove();
            }
        }
        let recent = RecentEntry {
            entry,
            added_at: at,
            shadows: slot.get().map_or(shadows, |old| old.shadows),
        };
        self.entry_bytes += recent.bytes();
        slot.set(recent);
    }

    /// Extends the tail by one batch's records. Their entries are all added at the last record, so a mark between two
    /// of them would skip unflushed entries.
    fn advance<'a>(&mut self, records: impl Iterator<Item = &'a EncodedRecord>, limits: &Limits) {
        for record in records {
            self.end = record.position.version;
            self.log_bytes += record.bytes.len();
        }
        if self.midpoint.is_none() && self.end.0 - self.mark.0 >= limits.records / 2 {
            self.midpoint = Some((self.end, self.log_bytes));
        }
    }

    /// Adds the entries of a durable batch.
    pub fn add_batch(&mut self, batch: &Batch, limits: &Limits) {
        let (mark, old_bytes) = (self.mark, self.log_bytes);
        let appended = batch.changes.iter().filter_map(|it| Some(it.appended()?.1));
        // Records up to the mark have no entries: they were appended before the tail existed.
        let appended = appended.filter(|record| record.position.version > mark);
        self.advance(appended.clone(), limits);
        if self.log_bytes == old_bytes {
            return;
        }
        let mut records = appended.peekable();
        for change in &batch.changes {
            let (id, entry, is_new) = match change {
                StoreChange::ApplyPut { put, .. } => (put.id(), Some(put.entry()), true),
                StoreChange::PutDedup { id, entry, .. } => {
                    // Entries usually come in the order of their records. If not, they count as shadowing.
                    let is_new = entry.as_ref().is_some_and(|entry| {
                        let version = entry.position.version;
                        while records
                            .next_if(|it| it.position.version < version)
                            .is_some()
                        {}
                        let record = records.peek().filter(|it| it.position.version == version);
                        record.is_some_and(|record| record.is_new_request())
                    });
                    (*id, entry.clone().map(detached), is_new)
                }
                _ => continue,
            };
            // A request runs only if it has no entry, so a new request shadows nothing. Sequence number 0 is not a
            // request.
            self.set(self.end, id, entry, !is_new || id.sequence == Sequence(0));
        }
    }

    /// Replays records that follow the tail's end. Returns false if there are none.
    pub fn replay(&mut self, records: &[EncodedRecord], limits: &Limits) -> bool {
        for encoded in records {
            let damaged =
                |what: &str| StoreError::Corrupt(format!("record {}: {what}", encoded.position));
            let follows_gap = encoded.position.version != self.end.next();
            if follows_gap {
                self.damage = Some(damaged("records before it are missing, or cannot be read"));
            }
            self.advance(std::iter::once(encoded), limits);
            let decoded = Record::decode(&encoded.bytes);
            if follows_gap || decoded.is_err() {
                let before_ms = decoded
                    .as_ref()
                    .map_or(u64::MAX, |(record, _)| record.time_ms);
                let lost = LostOutcomes {
                    before: encoded.position,
                    before_ms,
                };
                self.set(self.end, LOST_OUTCOMES, Some(lost.entry()), true);
            }
            match decoded {
                Ok((record, _)) => {
                    for (id, entry) in record.dedup_after() {
                        // The entry may have been flushed already.
                        self.set(self.end, id, entry.map(detached), true);
                    }
                }
                Err(error) => self.damage = Some(damaged(error.0)),
            }
        }
        !records.is_empty()
    }
}

impl RecentEntry {
    fn bytes(&self) -> usize {
        let outcome = self.entry.as_ref().map_or(0, |entry| entry.outcome.size());
        ENTRY_OVERHEAD + outcome
    }
}

/// Copies an entry whose outcome shares its bytes with a record or a whole message, so that it does not keep them
/// alive.
pub(super) fn detached(entry: DedupEntry) -> DedupEntry {
    let shares_bytes = |result: &OpResult| matches!(result, OpResult::Object(Some(_)));
    match &entry.outcome {
        Outcome::Applied(results) if results.iter().any(shares_bytes) => {
            let outcome = Outcome::Applied(results.iter().map(detached_result).collect());
            DedupEntry { outcome, ..entry }
        }
        _ => entry,
    }
}

fn detached_result(result: &OpResult) -> OpResult {
    let OpResult::Object(Some(object)) = result else {
        return result.clone();
    };
    let components = object.components.iter().map(|component| Component {
        name: Bytes::copy_from_slice(&component.name),
        value: match &component.value {
            Value::Data(data) => Value::Data(Bytes::copy_from_slice(data)),
            Value::Counter(counter) => Value::Counter(*counter),
        },
        pair: component.pair,
    });
    let (last, components) = (object.last, components.collect());
    OpResult::Object(Some(Object { last, components }.into()))
}
