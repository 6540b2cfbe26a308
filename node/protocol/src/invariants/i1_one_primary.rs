//! I1: each (shard, epoch) has at most one primary, and epochs only rise.
//!
//! The check uses both the shards' rows in the managers' tables and the roles that the processes report.
//!
//! # Why it holds
//!
//! A shard's epoch and primary are in one row, which changes by compare-and-set on its revision.
//!
//! 1. Only two operations name a primary. The first placement requires epoch 0. A promotion requires a begun failover,
//!    whose epoch is above the row's, and raises the row to that epoch. So each epoch gets one primary, atomically.
//! 2. The row names a *process*, not a store. A restarted node is a different process, so no second process of the same
//!    store acts in that epoch.
//! 3. Nothing lowers an epoch. A recovery of the managers and a restore start above every epoch that any member
//!    remembers, and shard ids are never reused. A recreated namespace starts above every epoch of any deleted shard,
//!    so a client with a log position from the old one finds a different branch.

use super::{Checked, Row, Violation};
use std::collections::BTreeMap;
use understudy_proto::{Epoch, ProcessId, ShardId};

#[derive(Debug, Default)]
pub(super) struct Primaries {
    known: BTreeMap<(ShardId, Epoch), ProcessId>,
}

impl Primaries {
    pub(super) fn row_changed(&mut self, shard: ShardId, old: Option<&Row>, new: &Row) -> Checked {
        let old_epoch = old.map(|row| row.epoch).unwrap_or_default();
        if new.epoch < old_epoch {
            let what = format!(
                "shard {shard}: the epoch falls from {old_epoch} to {}",
                new.epoch
            );
            return Err(Violation::new("I1", what));
        }
        match new.primary {
            Some(primary) => self.check_primary(primary, shard, new.epoch),
            None => Ok(()),
        }
    }

    pub(super) fn check_primary(
        &mut self,
        process: ProcessId,
        shard: ShardId,
        epoch: Epoch,
    ) -> Checked {
        let known = *self.known.entry((shard, epoch)).or_insert(process);
        if known == process {
            return Ok(());
        }
        let what = format!("shard {shard} epoch {epoch}: {known} and {process} are primaries");
        Err(Violation::new("I1", what))
    }
}
