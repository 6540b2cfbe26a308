//! Reports how far a primary's slowest secondary is behind, for metrics.
//!
//! The query changes no state, and no protocol decision uses its result, so it cannot affect an invariant.

use super::Primary;
use crate::shard::local::LocalCopy;
use understudy_proto::Version;

/// The part of the primary's durable log that its slowest secondary has not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lag {
    /// The oldest missing record that the log still has.
    pub first_missing: Version,
    /// The estimated size of the missing records.
    pub bytes: u64,
}

impl Primary {
    /// Returns `None` if no secondary lags. Joining replicas are ignored: a new replica lacks the whole log, which would
    /// make every rebalancing look like a lag of days.
    pub fn lag(&self, local: &LocalCopy) -> Option<Lag> {
        // A secondary that has not reported in this epoch lacks at least the epoch's records.
        let before_epoch = Version(self.log.start().version.0.saturating_sub(1));
        let secondaries = local.assignment().secondaries.iter();
        let slowest = secondaries
            .filter(|copy| **copy != local.id())
            .map(|copy| self.tracker.furthest(*copy))
            .map(|furthest| furthest.map_or(before_epoch, |position| position.version))
            .min()?
            .max(local.base().version);
        let (trim_points, end) = (self.log.trim_points(), local.position().version);
        (slowest < local.durable().version).then(|| Lag {
            first_missing: slowest.next(),
            bytes: trim_points.interpolate_bytes_after(slowest, end),
        })
    }
}
