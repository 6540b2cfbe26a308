//! Limits the trimming of the log by the holds of backups.
//!
//! A hold names a time, not a position. So it has the same small size for any number of shards, and a new primary finds its
//! place from the times of its records. Followers trim only to the primary's base, so a failover keeps the held records.
//!
//! # Why the invariants hold
//!
//! A hold only lowers the target of a trim, as an open cut does, and every invariant permits a longer log (I7). No follower
//! waits for a trim, and all holds are ignored while a disk is nearly full, so no write waits for a hold (I13). A backup checks
//! the position and checksum from which a log continues, so a hold that fails costs only a full copy of the shard.

use super::Primary;
use super::trim_points::TrimPoints;
use crate::policy::LogHold;
use understudy_proto::LogPosition;

#[derive(Debug, Default)]
pub struct LogHolds {
    /// The holds that have exceeded their limits. Their oldest records may be gone, so the later ones are of no use to them.
    lost: Vec<LogHold>,
    /// A lower bound on the size of the held log, as of the last trim.
    bytes: u64,
}

impl LogHolds {
    /// Returns the position up to which the holds allow a trim, or `None` if no hold applies.
    pub fn limit(
        &mut self,
        holds: &[LogHold],
        points: &TrimPoints,
        base: LogPosition,
    ) -> Option<LogPosition> {
        self.lost.retain(|hold| holds.contains(hold));
        let mut oldest: Option<LogPosition> = None;
        for hold in holds {
            if self.lost.contains(hold) {
                continue;
            }
            let position = points.last_written_before(hold.since_ms).unwrap_or(base);
            let is_over = |max| points.bytes_after(position) > max;
            match hold.bytes_max.is_some_and(is_over) {
                true => self.lost.push(*hold),
                false => oldest = Some(oldest.map_or(position, |it| it.min(position))),
            }
        }
        self.bytes = oldest.map_or(0, |position| points.bytes_after(position));
        oldest
    }
}

/// What the holds of backups keep of a primary's log.
#[derive(Clone, Copy, Debug, Default)]
pub struct HeldLog {
    /// An estimate.
    pub bytes: u64,
    /// Whether a hold has exceeded its limit, so that its records may be trimmed.
    pub has_lost_hold: bool,
}

impl Primary {
    pub fn held_log(&self) -> HeldLog {
        let holds = &self.trimming.holds;
        HeldLog {
            bytes: holds.bytes,
            has_lost_hold: !holds.lost.is_empty(),
        }
    }
}
