//! Moves every counter of the tables past the values that the lost managers may have issued.
//!
//! Those values are unknown, so all counters continue from the time of the recovery, as after a restore. Each counter
//! grows more slowly than its unit of time. So the new values are also above those of an earlier recovery of which no
//! record survives. A counter that is already ahead of the time advances by a margin instead.

use crate::tables::apply::EPOCH_MARGIN;
use understudy_proto::ids::{Epoch, Incarnation, NodeId, Revision};

/// The margin for revisions that the lost managers may have issued beyond the newest known one: a thousand per second
/// for eleven days.
pub(in crate::tables) const REVISION_MARGIN: u64 = 1_000_000_000;
/// Converts a time to a revision. The rate is far above that of real managers.
pub(in crate::tables) const REVISIONS_PER_MS: u64 = 100;
/// The margin for incarnations, epochs and ids that may have been issued beyond the known ones.
pub(in crate::tables) const UNKNOWN_MARGIN: u64 = 1_000_000;

/// Derives new counter values from the recovery's number, which is a time in milliseconds.
#[derive(Clone, Copy)]
pub(in crate::tables) struct Jump(pub(super) u64);

impl Jump {
    fn seconds(self) -> u64 {
        self.0 / 1_000
    }

    /// The time in seconds replaces the low 32 bits, because a restore counts in the high bits.
    pub fn epoch(self, highest: Epoch) -> Epoch {
        let second = (UNKNOWN_MARGIN + self.seconds()) % EPOCH_MARGIN;
        let epoch = highest.0 - highest.0 % EPOCH_MARGIN + second;
        match epoch > highest.0 {
            true => Epoch(epoch),
            false => Epoch(epoch + EPOCH_MARGIN),
        }
    }

    pub fn incarnation(self, last: Incarnation) -> Incarnation {
        Incarnation(continue_from(self.seconds(), last.0))
    }

    pub fn node(self, last: NodeId) -> NodeId {
        NodeId(continue_from(self.seconds(), last.0))
    }

    /// Continues the ids of shards or namespaces.
    pub fn id(self, last: u64) -> u64 {
        continue_from(self.0, last)
    }

    pub fn revision(self, newest: Revision) -> Revision {
        let by_time = self.0 * REVISIONS_PER_MS;
        match by_time > newest.0 + UNKNOWN_MARGIN {
            true => Revision(by_time),
            false => Revision(newest.0 + REVISION_MARGIN),
        }
    }
}

/// Returns a value above `last` that differs between recoveries.
fn continue_from(time: u64, last: u64) -> u64 {
    match UNKNOWN_MARGIN + time {
        by_time if by_time > last => by_time,
        by_time => last + by_time,
    }
}
