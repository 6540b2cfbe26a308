//! For every time, the records up to that time are a consistent cut of the namespace.
//!
//! This file checks that times do not fall along a log. `Log::check_precedes` checks that a decision is not earlier than its
//! intents, a finish record than its decision, and the deletion of a decision than its finish records.
//!
//! A new primary that cannot read its last record may begin at an earlier time. That is the only exception, and a backup
//! detects it, because a record up to the cut's time then follows the cut.

use super::super::{Branches, Checked};
use super::violation;
use crate::record::Record;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{Epoch, LogPosition, ShardId};

#[derive(Debug, Default)]
pub struct Times {
    /// The records that were formed on a store from which the previous record could not be read.
    after_unreadable: BTreeSet<(ShardId, LogPosition)>,
    /// The time that each primary has promised to a backup.
    floors: BTreeMap<(ShardId, Epoch), u64>,
}

impl Times {
    pub fn on_previous_unreadable(&mut self, shard: ShardId, position: LogPosition) {
        self.after_unreadable.insert((shard, position));
    }

    pub fn on_raised(&mut self, shard: ShardId, epoch: Epoch, at_least_ms: u64) {
        let floor = self.floors.entry((shard, epoch)).or_default();
        *floor = at_least_ms.max(*floor);
    }

    /// Checks a record when its primary forms it.
    pub fn on_formed(&self, record: &Record, branches: &Branches) -> Checked {
        let (shard, position, time_ms) = (record.shard, record.position, record.time_ms);
        let floor = self.floors.get(&(shard, position.epoch));
        if let Some(floor) = floor.filter(|floor| time_ms < **floor) {
            let what =
                format!("{position} has the time {time_ms}, but a backup raised it to {floor}");
            return Err(violation(shard, what));
        }
        let previous = branches.get(shard, record.previous);
        let previous_ms = previous.map_or(0, |it| it.record.time_ms);
        let may_fall =
            record.is_epoch_start() && self.after_unreadable.contains(&(shard, position));
        if time_ms < previous_ms && !may_fall {
            let what = format!("the time falls from {previous_ms} to {time_ms} at {position}");
            return Err(violation(shard, what));
        }
        Ok(())
    }
}
