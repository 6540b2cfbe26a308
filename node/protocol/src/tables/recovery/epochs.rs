//! Chooses a shard's next epoch in a recovery in which some stores did not respond.
//!
//! Those stores may have continued under the lost managers, or under managers that were recovered separately. When both
//! sides meet, the later recovery wins, and must have the higher epochs. Otherwise the other side's replicas could not
//! follow, and a failover to the epoch that they promised would give that epoch a second primary.
//!
//! So the recovery's time in seconds replaces the low 32 bits of the epoch. Adding it would not work: two earlier
//! recoveries would add more than one later recovery. A restore adds one to the high bits. No shard changes its primary
//! every second, so epochs from an earlier recovery have not reached the new value. If a shard has passed it anyway,
//! the high bits are incremented.

use super::{Inventories, UNKNOWN_MARGIN};
use crate::tables::apply::EPOCH_MARGIN;
use understudy_proto::ids::Epoch;

impl Inventories<'_> {
    /// Returns an epoch above `highest`, and above any epoch that the missing stores may have.
    pub(super) fn epoch_after(&self, highest: Epoch) -> Epoch {
        if self.none_missing {
            return highest.next();
        }
        let second = (UNKNOWN_MARGIN + self.recovery / 1_000) % EPOCH_MARGIN;
        let epoch = highest.0 - highest.0 % EPOCH_MARGIN + second;
        match epoch > highest.0 {
            true => Epoch(epoch),
            false => Epoch(epoch + EPOCH_MARGIN),
        }
    }
}
