//! Tracks the deletions in this log since a failover, for reconciling *orphans* (records that the failover left on the
//! old primary). An absent object has no last writer, so only its last deletion shows whether it changed since an
//! orphan saw it absent.
//!
//! A client may also delete an object that is absent only because the write that created it was orphaned. That *no-op
//! deletion* changes nothing here, but the orphan must not be reapplied after it. So no-op deletions are tracked too,
//! with the position at which they ran.
//!
//! While a failover's orphans may still return (an *open cut*), the primary tracks its deletions as it logs them. It
//! reads the earlier log only as far as an orphan requires.
//!
//! An expiry is not tracked, so a mass expiry cannot overflow the index. `deletions/removals.rs` tracks the finer details
//! that a merge needs.

mod removals;

pub use removals::Removals;

use crate::outcome::Outcome;
use crate::record::change::{Change, ObjectChange};
use crate::record::{Body, Record, RequestBody};
use crate::request::Op;
use crate::shard::effect::Context;
use crate::shard::local::LocalCopy;
use crate::store::StoreError;
use crate::ttl;
use std::collections::BTreeMap;
use understudy_proto::{LogPosition, Version};

/// The maximum number of tracked deletions, about 2 MB. On overflow the history is dropped, and orphans that need it
/// become conflicts.
const DELETED_MAX: usize = 65_536;
/// The bytes of log read in one step.
const READ_BYTES: usize = 1024 * 1024;

#[derive(Debug, Default)]
pub struct Deletions {
    index: Option<DeletionIndex>,
    /// The removals in the records that `index` has seen.
    removals: Removals,
}

/// The last deletion of each object after the position `after`.
#[derive(Debug)]
struct DeletionIndex {
    after: LogPosition,
    /// The position of the last deletion, by key hash. No-op deletions use a different hash.
    last: BTreeMap<u64, LogPosition>,
    /// The lowest position to which the index may be extended. Earlier history was dropped.
    lower_limit: LogPosition,
    /// The log read in progress: the position after which it started, and the next version to read.
    reading: Option<(LogPosition, Version)>,
}

/// Whether the index covers all deletions after a position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Coverage {
    Complete,
    /// More of the log must be read.
    NotYet,
    /// The log was trimmed, or the index overflowed.
    Never,
}

impl Deletions {
    /// Starts tracking the deletions after `end`.
    pub fn after(end: LogPosition) -> Deletions {
        Deletions {
            index: Some(DeletionIndex::after(end)),
            removals: Removals::default(),
        }
    }

    /// Tracks the deletions of a newly logged record.
    pub fn on_logged(&mut self, record: &Record) {
        if let Some(index) = &mut self.index {
            index.on_logged(record);
            self.removals.add(record);
        }
    }

    /// Whether `on_logged` must be called for new records.
    pub fn is_kept(&self) -> bool {
        self.index.is_some()
    }

    /// Reads one more step of the log, if needed to cover all deletions after `to`.
    pub fn extend_to(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        to: LogPosition,
    ) -> Result<Coverage, StoreError> {
        let begin = || DeletionIndex::after(local.position());
        let index = self.index.get_or_insert_with(begin);
        if index.after > to && to >= index.lower_limit.max(local.base()) {
            index.read(local, context, to, &mut self.removals)?;
        }
        Ok(index.coverage(local, to))
    }

    /// Returns the object's last deletion after `position`, which the index must cover.
    pub fn last_after(&self, position: LogPosition, key: &[u8]) -> Option<LogPosition> {
        let last = self.index.as_ref()?.last.get(&hash(key)).copied();
        last.filter(|last| *last > position)
    }

    /// Whether a request that ran after the position `ran`, on any branch, tried to delete the object while it was
    /// absent.
    pub fn has_noop_delete_after(&self, ran: LogPosition, key: &[u8]) -> bool {
        let index = self.index.as_ref();
        let last = index.and_then(|index| index.last.get(&noop_hash(key)));
        last.is_some_and(|last| *last > ran)
    }

    /// Whether the index covers all deletions after `position`.
    pub fn covers(&self, position: LogPosition) -> bool {
        self.index
            .as_ref()
            .is_some_and(|index| index.after <= position)
    }

    /// Whether `removals` has all removals after `position`.
    pub fn covers_removals(&self, position: LogPosition) -> bool {
        self.covers(position) && self.removals.is_complete_after(position)
    }

    pub fn removals(&self) -> &Removals {
        &self.removals
    }
}

impl DeletionIndex {
    fn after(end: LogPosition) -> DeletionIndex {
        DeletionIndex {
            after: end,
            last: BTreeMap::new(),
            lower_limit: LogPosition::ZERO,
            reading: None,
        }
    }

    fn coverage(&self, local: &LocalCopy, to: LogPosition) -> Coverage {
        match self.after <= to {
            true => Coverage::Complete,
            false if to < self.lower_limit.max(local.base()) => Coverage::Never,
            false => Coverage::NotYet,
        }
    }

    /// Adds the newest record of the log, and resets the index if it overflows.
    fn on_logged(&mut self, record: &Record) {
        self.add(record);
        if self.last.len() > DELETED_MAX {
            *self = DeletionIndex {
                lower_limit: record.position,
                ..DeletionIndex::after(record.position)
            };
        }
    }

    fn add(&mut self, record: &Record) {
        if record.is_expiry_of_objects() {
            return;
        }
        for change in record.changes().iter().filter(|change| deletes(change)) {
            let last = self.last.entry(hash(&change.key)).or_default();
            *last = record.position.max(*last);
        }
        if let Body::Request(body) = &record.body {
            for key in noop_deletes(body) {
                let last = self.last.entry(noop_hash(key)).or_default();
                *last = body.ran_at(record.position).max(*last);
            }
        }
    }

    /// Reads one step of the log between `to` and the start of the covered range.
    fn read(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        to: LogPosition,
        removals: &mut Removals,
    ) -> Result<(), StoreError> {
        // If trimming has passed the read cursor, the records in between are lost and the read cannot resume.
        let is_retained = |next: &Version| *next > local.base().version;
        let resumed = self.reading;
        let resumed = resumed.filter(|(from, next)| *from <= to && is_retained(next));
        let (from, next) = resumed.unwrap_or((to, to.version.next()));
        let (shard, generation) = (local.shard(), local.generation());
        let (stored, covered_after) = (context.stored, self.after);
        let records = stored.records(shard, generation, next, READ_BYTES)?;
        self.reading = Some((from, next));
        for encoded in records {
            let corrupt = |malformed| {
                StoreError::Corrupt(format!(
                    "shard {shard}: record {}: {malformed}",
                    encoded.position
                ))
            };
            let (record, _) = Record::decode(&encoded.bytes).map_err(corrupt)?;
            if record.position > covered_after {
                break;
            }
            self.add(&record);
            removals.add(&record);
            self.reading = Some((from, record.position.version.next()));
            if self.last.len() > DELETED_MAX {
                self.last.retain(|_, last| *last > covered_after);
                (self.lower_limit, self.reading) = (covered_after, None);
                break;
            }
            if record.position == covered_after {
                (self.after, self.reading) = (from, None);
            }
        }
        Ok(())
    }
}

/// Whether the change may delete the object. The last write of every deleted object is such a change.
fn deletes(change: &ObjectChange) -> bool {
    // A put removes the hidden expiry time, but does not delete the object.
    let mut components = change.visible_components().iter();
    !ttl::is_index_key(&change.key)
        && components.any(|component| matches!(component.change, Change::Set { new: None, .. }))
}

/// Returns the keys that the request tried to delete while they were absent.
fn noop_deletes(body: &RequestBody) -> impl Iterator<Item = &[u8]> {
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

fn noop_hash(key: &[u8]) -> u64 {
    !hash(key)
}
