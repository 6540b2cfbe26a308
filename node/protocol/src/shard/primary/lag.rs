//! Reports how far a primary's slowest secondary is behind, for metrics.
//!
//! No protocol decision reads the state or the results of this file, so it cannot affect an invariant.

use super::log::Log;
use super::tracker::Tracker;
use crate::shard::local::LocalReplica;
use std::collections::VecDeque;
use understudy_proto::Version;

/// The precision of [`WriteTimes`], and its number of entries. Together they cover the lag of a healthy secondary.
const PRECISION_MS: u64 = 10;
const TIMES_KEPT: usize = 32;

/// The part of the primary's durable log that its slowest secondary has not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lag {
    /// The oldest missing record that the log still has.
    pub first_missing: Version,
    /// The wall-clock time of that record, if it is among the newest. Otherwise the caller has to read the record.
    pub written_ms: Option<u64>,
    /// The estimated size of the missing records.
    pub bytes: u64,
}

impl Lag {
    /// Returns `None` if no secondary lags. Joining replicas are ignored: a new replica lacks the whole log, which would
    /// make every rebalancing look like a lag of days.
    pub fn of(local: &LocalReplica, log: &Log, tracker: &Tracker) -> Option<Lag> {
        // A secondary that has not reported in this epoch lacks at least the epoch's records.
        let before_epoch = Version(log.start().version.0.saturating_sub(1));
        let secondaries = local.assignment().secondaries.iter();
        let slowest = secondaries
            .filter(|replica| **replica != local.id())
            .map(|replica| tracker.furthest(*replica))
            .map(|furthest| furthest.map_or(before_epoch, |position| position.version))
            .min()?
            .max(local.base().version);
        let (trim_points, end) = (log.trim_points(), local.position().version);
        (slowest < local.durable().version).then(|| Lag {
            first_missing: slowest.next(),
            written_ms: log.write_times().of(slowest.next()),
            bytes: trim_points.interpolate_bytes_after(slowest, end),
        })
    }
}

/// The wall-clock times of the newest records. A busy shard always lags by a few records, and to read one of them the
/// store would first have to index all its recent writes.
#[derive(Debug, Default)]
pub struct WriteTimes(VecDeque<(Version, u64)>);

impl WriteTimes {
    pub fn on_logged(&mut self, version: Version, wall_ms: u64) {
        if self
            .0
            .back()
            .is_some_and(|(_, at_ms)| at_ms.abs_diff(wall_ms) < PRECISION_MS)
        {
            return;
        }
        if self.0.len() == TIMES_KEPT {
            self.0.pop_front();
        }
        self.0.push_back((version, wall_ms));
    }

    fn of(&self, version: Version) -> Option<u64> {
        let entry = self.0.iter().rfind(|(first, _)| *first <= version);
        entry.map(|(_, at_ms)| *at_ms)
    }
}
