//! Limits the trimming of the log by the holds of backups.
//!
//! A hold names a time, not a position. So it has the same small size for any number of shards, and a new primary finds its
//! place from the times of its records. Followers trim only to the primary's base, so a failover keeps the held records.
//!
//! Any replica may become the primary from which the next backup reads. So a replica that catches up receives the held records
//! too: it gets no delta, and the records of its snapshot start at the hold.
//!
//! A hold also keeps a record from before its time. So any primary can see from its first record that a hold was lost, whatever
//! the cause. That is only reported, because a wrong clock must not end a hold.
//!
//! # Why the invariants hold
//!
//! A hold only lowers the target of a trim, as an open cut does, and every invariant permits a longer log (I7). No follower
//! waits for a trim, and all holds are ignored while a disk is nearly full, so no write waits for a hold (I13). A backup checks
//! the position and checksum from which a log continues, so a hold that fails costs only a full copy of the shard.
//!
//! A delta is only an alternative to the records, and a snapshot is consistent from any earlier start of its records
//! (`snapshot.rs`). Both transfers take longer with a hold, so a shard that cannot commit ignores the holds for them (I13).

use super::trim_points::TrimPoints;
use crate::policy::LogHold;
use crate::record::Record;
use crate::shard::step::Step;
use crate::store::StoreError;
use understudy_proto::LogPosition;

/// A hold's time is a few seconds before its backup, so a short log may begin after it and still have all that is needed.
const START_TOLERANCE_MS: u64 = 30_000;

#[derive(Debug, Default)]
pub struct LogHolds {
    /// The holds that have exceeded their limits. Their oldest records may be gone, so the later ones are of no use to them.
    lost: Vec<LogHold>,
    /// A lower bound on the size of the held log, as of the last trim.
    bytes: u64,
    /// A base of the log, and the time of the record after it. The time is 0 if the log is complete, or the record unreadable.
    start: (LogPosition, u64),
    /// Whether the log begins after the time of a hold.
    is_too_short: bool,
}

impl LogHolds {
    pub fn report(&self) -> HeldLog {
        HeldLog {
            bytes: self.bytes,
            has_lost_hold: self.is_too_short || !self.lost.is_empty(),
        }
    }

    /// Checks whether the log still reaches back to every hold.
    pub fn check_start(&mut self, step: &Step<'_>) -> Result<(), StoreError> {
        let holds = step.clients.log_holds(step.shard());
        if !holds.is_empty() && self.start.0 != step.local.base() {
            self.start = (step.local.base(), first_record_ms(step)?.unwrap_or(0));
        }
        let start_ms = self.start.1.saturating_sub(START_TOLERANCE_MS);
        self.is_too_short = holds.iter().any(|hold| hold.since_ms < start_ms);
        Ok(())
    }

    /// Returns the position up to which the holds allow a trim, or `None` if no hold applies.
    pub fn limit(
        &mut self,
        holds: &[LogHold],
        points: &TrimPoints,
        base: LogPosition,
    ) -> Option<LogPosition> {
        self.lost.retain(|hold| holds.contains(hold));
        for hold in holds {
            if !self.lost.contains(hold) && place(hold, points, base).is_none() {
                self.lost.push(*hold);
            }
        }
        let oldest = self.oldest(holds, points, base);
        self.bytes = oldest.map_or(0, |position| points.bytes_after(position));
        oldest
    }

    /// Returns the position after which the held records begin, or `None` if no hold applies.
    pub fn oldest(
        &self,
        holds: &[LogHold],
        points: &TrimPoints,
        base: LogPosition,
    ) -> Option<LogPosition> {
        let kept = holds.iter().filter(|hold| !self.lost.contains(hold));
        kept.filter_map(|hold| place(hold, points, base)).min()
    }
}

/// Returns the position after which a hold's records begin, or `None` if they exceed its limit.
fn place(hold: &LogHold, points: &TrimPoints, base: LogPosition) -> Option<LogPosition> {
    let needed = points.last_written_before(hold.since_ms).unwrap_or(base);
    let is_over = |max| points.bytes_after(needed) > max;
    (!hold.bytes_max.is_some_and(is_over)).then(|| points.last_before(needed).unwrap_or(base))
}

fn first_record_ms(step: &Step<'_>) -> Result<Option<u64>, StoreError> {
    let (shard, generation, first) = (
        step.shard(),
        step.local.generation(),
        step.local.base().version.next(),
    );
    let encoded = match step.stored.record(shard, generation, first) {
        // Code that needs the record will detect the damage.
        Err(StoreError::Corrupt(_)) => None,
        read => read?,
    };
    let record = encoded.and_then(|it| Record::decode(&it.bytes).ok());
    Ok(record.map(|(record, _)| record.time_ms))
}

/// What the holds of backups keep of a primary's log.
#[derive(Clone, Copy, Debug, Default)]
pub struct HeldLog {
    /// An estimate.
    pub bytes: u64,
    /// Whether a hold has exceeded its limit, or the log lacks some of its records.
    pub has_lost_hold: bool,
}
