//! Changes a namespace between `lazy` and `in_sync`. "Changing the mode" in docs/internals/protocol.md has the full argument.
//!
//! The namespace changes first. A placed shard follows in a promotion that names its *caught-up* replicas, whose logs
//! equal the promoted one. Only these remain candidates, so no later failover can cut off a record of the old mode.
//!
//! A change does not set [`ShardRow::forced`]. Replicas keep their `lazy` records as orphans without it. With it, a
//! replica that was away since an earlier `in_sync` epoch would resubmit records that were never committed.

use super::naming::ReplicationMode;
use super::row::ShardRow;
use std::collections::BTreeSet;
use understudy_proto::ids::ReplicaId;

impl ShardRow {
    /// Returns the mode of the row's epoch.
    pub fn mode(&self) -> ReplicationMode {
        match self.is_in_sync() {
            true => ReplicationMode::InSync,
            false => ReplicationMode::Lazy,
        }
    }

    /// Takes the namespace's mode at the end of a promotion, if enough replicas have caught up. `min_in_sync` is the
    /// namespace's value, which is `None` for `lazy`.
    pub(super) fn change_mode(
        &mut self,
        min_in_sync: Option<u32>,
        caught_up: &BTreeSet<ReplicaId>,
    ) {
        let has_primary = self
            .primary
            .is_some_and(|it| caught_up.contains(&it.copy()));
        if !has_primary || self.is_in_sync() == min_in_sync.is_some() {
            return;
        }
        let (current, stale): (BTreeSet<ReplicaId>, BTreeSet<ReplicaId>) = self
            .complete_replicas()
            .partition(|copy| caught_up.contains(copy));
        match min_in_sync {
            // A smaller set would refuse writes that the lazy shard accepts.
            Some(min) if current.len() < min as usize => return,
            Some(_) => self.in_sync = current,
            None => {
                self.in_sync.clear();
                self.eligible.clear();
                self.secondaries.retain(|copy| current.contains(copy));
                self.joining.extend(stale);
            }
        }
        self.min_in_sync = min_in_sync;
    }
}
