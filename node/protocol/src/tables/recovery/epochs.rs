//! From which epoch a shard goes on when not every store answered.
//!
//! Who does not answer may have gone on with the lost managers, or with managers that somebody recovered there. When both sides meet, the
//! later recovery wins, and its epochs have to be the higher ones. Otherwise the others' copies could not follow, and a failover to the
//! epoch that they promised would give that epoch a second primary.
//!
//! So the second of the recovery is not added to an epoch: two earlier recoveries would add more than one later. It takes the place of the
//! lower part, of which a restore adds a whole round. No shard changes its primary every second, so the epochs that came of an earlier
//! recovery have not reached it. Where the shard has passed it all the same, the next round is taken.

use super::{Inventories, UNKNOWN};
use crate::tables::apply::EPOCHS;
use understudy_proto::ids::Epoch;

impl Inventories<'_> {
    /// Above the `highest` that was found, and above what those that are missing may have.
    pub(super) fn epoch_after(&self, highest: Epoch) -> Epoch {
        if self.all {
            return highest.next();
        }
        let second = (UNKNOWN + self.recovery / 1_000) % EPOCHS;
        let epoch = highest.0 - highest.0 % EPOCHS + second;
        match epoch > highest.0 {
            true => Epoch(epoch),
            false => Epoch(epoch + EPOCHS),
        }
    }
}
