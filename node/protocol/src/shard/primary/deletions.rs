//! What this log deleted since a failover. An object that is absent has no last writer: whether it is as an orphan found it, only
//! its last deletion tells.
//!
//! A client may also delete an object that is absent only because its write was cut off. That changes nothing here, and yet the write must
//! not come back over it. So such a deletion *in vain* is noted, too, with the log position where it ran.
//!
//! While a cut is open a primary notes what it deletes. Of the log before, it reads as much as an orphan needs.

use crate::outcome::Outcome;
use crate::record::change::{Change, ObjectChange};
use crate::record::{Body, Record, RequestBody};
use crate::request::Op;
use crate::shard::effect::Context;
use crate::shard::local::LocalCopy;
use crate::store::StoreError;
use std::collections::BTreeMap;
use understudy_proto::{LogPosition, Version};

/// Objects whose last deletion is remembered, about 2 MB. With more it is as if the log began there: then it cannot be told.
const DELETED_MAX: usize = 65_536;
/// Bytes of log that are read in one step.
const READ_BYTES: usize = 1024 * 1024;

#[derive(Debug, Default)]
pub struct Deletions {
    noted: Option<Noted>,
}

/// The last deletion of each object after a record.
#[derive(Debug)]
struct Noted {
    after: LogPosition,
    /// By the hash of the key. Deletions in vain have another hash.
    last: BTreeMap<u64, LogPosition>,
    /// Nothing is known of what was deleted before this.
    least: LogPosition,
    /// The log is being read after a record; the next version.
    reading: Option<(LogPosition, Version)>,
}

/// Whether all deletions after a record are known.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reached {
    Yes,
    /// More of the log has to be read.
    NotYet,
    Never,
}

impl Deletions {
    /// Notes what is deleted from here on.
    pub fn after(end: LogPosition) -> Deletions {
        Deletions {
            noted: Some(Noted::after(end)),
        }
    }

    /// A record is logged.
    pub fn note(&mut self, record: &Record) {
        if let Some(noted) = &mut self.noted {
            noted.note(record);
        }
    }

    /// Reads on until everything is known that was deleted after a record of this log.
    pub fn reach(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        to: LogPosition,
    ) -> Result<Reached, StoreError> {
        let begin = || Noted::after(local.position());
        let noted = self.noted.get_or_insert_with(begin);
        if noted.after > to && to >= noted.least.max(local.base()) {
            noted.read(local, context, to)?;
        }
        Ok(noted.reached(local, to))
    }

    /// When the object was last deleted, after a record that was reached.
    pub fn last_after(&self, pair: LogPosition, key: &[u8]) -> Option<LogPosition> {
        let last = self.noted.as_ref()?.last.get(&hash(key)).copied();
        last.filter(|last| *last > pair)
    }

    /// Whether a request that ran after that log position, on whichever branch, was to delete the object and found none.
    pub fn is_deleted_in_vain_after(&self, ran: LogPosition, key: &[u8]) -> bool {
        let noted = self.noted.as_ref();
        let last = noted.and_then(|noted| noted.last.get(&hash_in_vain(key)));
        last.is_some_and(|last| *last > ran)
    }

    /// Whether everything is known that was deleted after a record.
    pub fn reaches(&self, pair: LogPosition) -> bool {
        self.noted.as_ref().is_some_and(|noted| noted.after <= pair)
    }
}

impl Noted {
    fn after(end: LogPosition) -> Noted {
        Noted {
            after: end,
            last: BTreeMap::new(),
            least: LogPosition::ZERO,
            reading: None,
        }
    }

    fn reached(&self, local: &LocalCopy, to: LogPosition) -> Reached {
        match self.after <= to {
            true => Reached::Yes,
            false if to < self.least.max(local.base()) => Reached::Never,
            false => Reached::NotYet,
        }
    }

    /// The newest record of the log.
    fn note(&mut self, record: &Record) {
        self.take(record);
        if self.last.len() > DELETED_MAX {
            *self = Noted {
                least: record.pair,
                ..Noted::after(record.pair)
            };
        }
    }

    fn take(&mut self, record: &Record) {
        for change in record.changes().iter().filter(|change| deletes(change)) {
            let last = self.last.entry(hash(&change.key)).or_default();
            *last = record.pair.max(*last);
        }
        if let Body::Request(body) = &record.body {
            for key in deleted_in_vain(body) {
                let last = self.last.entry(hash_in_vain(key)).or_default();
                *last = body.ran_at(record.pair).max(*last);
            }
        }
    }

    /// One step through the log between a record and what is known.
    fn read(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        to: LogPosition,
    ) -> Result<(), StoreError> {
        // Where the log was trimmed further than it was read, nobody knows any more what lay between.
        let is_there = |next: &Version| *next > local.base().version;
        let under_way = self.reading;
        let under_way = under_way.filter(|(from, next)| *from <= to && is_there(next));
        let (from, next) = under_way.unwrap_or((to, to.version.next()));
        let (shard, generation) = (local.shard(), local.generation());
        let (stored, known) = (context.stored, self.after);
        let records = stored.records(shard, generation, next, READ_BYTES)?;
        self.reading = Some((from, next));
        for encoded in records {
            let corrupt = |malformed| {
                StoreError::Corrupt(format!(
                    "shard {shard}: record {}: {malformed}",
                    encoded.pair
                ))
            };
            let (record, _) = Record::decode(&encoded.bytes).map_err(corrupt)?;
            if record.pair > known {
                break;
            }
            self.take(&record);
            self.reading = Some((from, record.pair.version.next()));
            if self.last.len() > DELETED_MAX {
                self.last.retain(|_, last| *last > known);
                (self.least, self.reading) = (known, None);
                break;
            }
            if record.pair == known {
                (self.after, self.reading) = (from, None);
            }
        }
        Ok(())
    }
}

/// Whether the object may be gone with it. What is absent was last written by such a change.
fn deletes(change: &ObjectChange) -> bool {
    let mut components = change.components.iter();
    components.any(|component| matches!(component.change, Change::Set { new: None, .. }))
}

/// The objects that the request was to delete, and that were absent.
fn deleted_in_vain(body: &RequestBody) -> impl Iterator<Item = &[u8]> {
    let applied = matches!(body.outcome, Outcome::Applied(_));
    body.ops.iter().filter_map(move |op| {
        let Op::Delete { key } = op else { return None };
        let at = body.changes.binary_search_by(|it| it.key.cmp(key)).ok()?;
        (applied && !body.changes[at].is_write()).then_some(&key[..])
    })
}

fn hash(key: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(key)
}

fn hash_in_vain(key: &[u8]) -> u64 {
    !hash(key)
}
