//! The entries that one copy's log tells after its mark, and up to where they are flushed next.

use super::Limits;
use crate::storage::by_request::ByRequest;
use understudy_proto::{RequestId, Sequence, Version};
use understudy_protocol::dedup::DedupEntry;
use understudy_protocol::outcome::{OpResult, Outcome};
use understudy_protocol::record::{EncodedRecord, Record};
use understudy_protocol::store::{Batch, Generation, StoreChange, StoreError};

/// What an entry takes in memory beside its outcome.
pub(super) const ENTRY_HEAD_BYTES: usize = 240;

/// What the end of one copy's log tells.
#[derive(Debug)]
pub(super) struct Tail {
    pub generation: Generation,
    /// What the log tells up to here is flushed.
    pub mark: Version,
    pub end: Version,
    /// Of the records in between.
    pub log_bytes: usize,
    /// Where the log ended when it was half as far from the mark as it may be, and what its records took. What was told up
    /// to there is flushed next.
    half: Option<(Version, usize)>,
    pub entries: ByRequest<RecentEntry>,
    pub entry_bytes: usize,
    /// Not all of the log could be read again.
    pub damage: Option<StoreError>,
}

#[derive(Clone, Debug)]
pub(super) struct RecentEntry {
    /// `None`: there is none any more.
    pub entry: Option<DedupEntry>,
    /// The log ended here when it was told.
    pub at: Version,
    /// The family may have another one.
    shadows: bool,
}

impl Tail {
    pub fn new(generation: Generation, mark: Version) -> Tail {
        Tail {
            generation,
            mark,
            end: mark,
            log_bytes: 0,
            half: None,
            entries: ByRequest::default(),
            entry_bytes: 0,
            damage: None,
        }
    }

    /// Up to where entries are to be flushed, when the mark lies too far behind.
    pub fn due(&self, limits: &Limits) -> Option<Version> {
        let is_long = self.end.0 - self.mark.0 >= limits.records;
        is_long.then(|| self.half.map_or(self.end, |(half, _)| half))
    }

    /// What was told up to here is flushed.
    pub fn is_flushed(&mut self, upto: Version) {
        if upto == self.mark {
            return;
        }
        self.forget_upto(upto);
        self.log_bytes = match self.half.take() {
            Some((half, bytes)) if half == upto => self.log_bytes - bytes,
            _ => 0,
        };
        self.mark = upto;
    }

    /// Lets go of the entries that were told up to here.
    pub fn forget_upto(&mut self, upto: Version) {
        let mut flushed = 0;
        self.entries.retain(|told| {
            let stays = told.at > upto;
            flushed += if stays { 0 } else { told.bytes() };
            stays
        });
        self.entry_bytes -= flushed;
    }

    /// `shadows`: the family may have an entry of the request.
    pub fn tell(&mut self, at: Version, id: RequestId, entry: Option<DedupEntry>, shadows: bool) {
        let told = RecentEntry {
            entry: entry.map(alone),
            at,
            shadows,
        };
        let known = self.entries.get(id).map(|known| known.shadows);
        let gone = match known {
            Some(false) if told.entry.is_none() => self.entries.remove(id),
            _ => {
                let shadows = known.unwrap_or(told.shadows);
                self.entry_bytes += told.bytes();
                self.entries.insert(id, RecentEntry { shadows, ..told })
            }
        };
        self.entry_bytes -= gone.map_or(0, |gone| gone.bytes());
    }

    /// The entries of these records are all told at the last one. A mark between two of them would pass entries that are not flushed.
    fn ends_with(&mut self, records: &[&EncodedRecord], limits: &Limits) {
        for record in records {
            self.end = record.pair.version;
            self.log_bytes += record.bytes.len();
        }
        if self.half.is_none() && self.end.0 - self.mark.0 >= limits.records / 2 {
            self.half = Some((self.end, self.log_bytes));
        }
    }

    /// Takes in what the records of a durable batch tell.
    pub fn note(&mut self, batch: &Batch, limits: &Limits) {
        let appended = batch.changes.iter().filter_map(|change| match change {
            StoreChange::AppendRecord { record, .. } => Some(record),
            _ => None,
        });
        // Records before the mark tell nothing: there was no tail yet.
        let appended = appended.filter(|record| record.pair.version > self.mark);
        let appended: Vec<&EncodedRecord> = appended.collect();
        let Some(first) = appended.first() else {
            return;
        };
        self.ends_with(&appended, limits);
        for change in &batch.changes {
            let StoreChange::PutDedup { id, entry, .. } = change else {
                continue;
            };
            let record = entry.as_ref().and_then(|entry| {
                let at = entry.pair.version.0.checked_sub(first.pair.version.0)?;
                appended.get(usize::try_from(at).ok()?)
            });
            // A request runs only when nothing is known of it. Number 0 is no request.
            let is_first =
                id.sequence > Sequence(0) && record.is_some_and(|record| record.is_new_request());
            self.tell(self.end, *id, entry.clone(), !is_first);
        }
    }

    /// Takes in some records after its end. False: there are none.
    pub fn read(&mut self, records: &[EncodedRecord], limits: &Limits) -> bool {
        for encoded in records {
            let damaged =
                |what: &str| StoreError::Corrupt(format!("record {}: {what}", encoded.pair));
            if encoded.pair.version != self.end.next() {
                self.damage = Some(damaged("records before it are missing, or cannot be read"));
            }
            self.ends_with(&[encoded], limits);
            match Record::decode(&encoded.bytes) {
                Ok((record, _)) => {
                    for (id, entry) in record.dedup_after() {
                        // Some of it may have been flushed.
                        self.tell(self.end, id, entry, true);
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
        ENTRY_HEAD_BYTES + outcome
    }
}

/// The entry without the record, or the whole message, whose bytes its outcome shares.
fn alone(entry: DedupEntry) -> DedupEntry {
    let shares = match &entry.outcome {
        Outcome::Applied(results) => results
            .iter()
            .any(|result| matches!(result, OpResult::Object(Some(_)))),
        _ => false,
    };
    if !shares {
        return entry;
    }
    DedupEntry::decode(entry.encode()).expect("what was just encoded is read")
}
