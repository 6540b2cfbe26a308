//! Indexes the writes since a failover, for reconciling *orphans* (records that the failover left on the old primary).
//! The index has only the facts that the objects do not show, such as deletions (`later_writes/marks.rs`).
//!
//! While a failover's orphans may still return (an *open cut*), the primary indexes its records as it logs them. It reads
//! the earlier log only as far as an orphan requires.

mod marks;

pub use marks::{Mark, Marks, Unknown, prefix_marker};

use crate::record::Record;
use crate::shard::step::Step;
use crate::store::StoreError;
use understudy_proto::{LogPosition, Version};

/// The bytes of log read in one step.
const READ_BYTES: usize = 1024 * 1024;

#[derive(Debug, Default)]
pub struct LaterWrites {
    marks: Marks,
    /// The records after this position are indexed. `None` while no index is kept.
    after: Option<LogPosition>,
    /// The log read in progress: the position after which it started, and the next version to read.
    reading: Option<(LogPosition, Version)>,
}

impl LaterWrites {
    /// Starts indexing the records after `end`.
    pub fn after(end: LogPosition) -> LaterWrites {
        LaterWrites {
            after: Some(end),
            ..LaterWrites::default()
        }
    }

    pub fn on_logged(&mut self, record: &Record) {
        if self.is_kept() {
            self.marks.add(record);
        }
    }

    /// Whether `on_logged` must be called for new records.
    pub fn is_kept(&self) -> bool {
        self.after.is_some()
    }

    /// Returns the index, if it has all records after `position`.
    pub fn since(&self, position: LogPosition) -> Result<&Marks, Unknown> {
        let is_covered = self.after.is_some_and(|after| after <= position);
        is_covered.then_some(&self.marks).ok_or(Unknown)
    }

    /// Reads one more step of the log after `to`. Returns true when the index has those records, or never will.
    pub fn extend_to(&mut self, step: &Step<'_>, to: LogPosition) -> Result<bool, StoreError> {
        let covered_after = *self.after.get_or_insert(step.local.position());
        if covered_after <= to || to < step.local.base() {
            return Ok(true);
        }
        // If trimming has passed the read cursor, the records in between are lost and the read cannot resume.
        let resumed = self
            .reading
            .filter(|(from, next)| *from <= to && *next > step.local.base().version);
        let (from, next) = resumed.unwrap_or((to, to.version.next()));
        let (shard, generation) = (step.shard(), step.local.generation());
        for encoded in step.stored.records(shard, generation, next, READ_BYTES)? {
            let position = encoded.position;
            let corrupt = |malformed| {
                StoreError::Corrupt(format!("shard {shard}: record {position}: {malformed}"))
            };
            self.marks
                .add(&Record::decode(&encoded.bytes).map_err(corrupt)?.0);
            self.reading = Some((from, position.version.next()));
            if position >= covered_after {
                (self.after, self.reading) = (Some(from), None);
                return Ok(true);
            }
        }
        Ok(false)
    }
}
