//! Changes a namespace between `lazy` and `in_sync`. "Changing the mode" in docs/internals/protocol.md has the full argument.
//!
//! The namespace changes first. A placed shard follows in a promotion that names its *caught-up* replicas, whose logs
//! equal the promoted one. Only these remain candidates, so no later failover can cut off a record of the old mode.
//!
//! A change does not set [`ShardRow::forced`]. Replicas keep their `lazy` records as orphans without it. With it, a
//! replica that was away since an earlier `in_sync` epoch would resubmit records that were never committed.

use super::naming::{Namespace, NamespaceSettings, ReplicationMode};
use super::refusal::{Refusal, not_allowed};
use super::row::ShardRow;
use super::state::Tables;
use crate::features::Feature;
use std::collections::BTreeSet;
use understudy_proto::ids::ReplicaId;

impl Tables {
    /// Returns the number of the namespace's shards that are not in its mode yet.
    pub fn shards_changing_mode(&self, namespace: &Namespace) -> u32 {
        let rows = namespace.shard_ids().filter_map(|shard| self.shard(shard));
        let changing = rows.filter(|row| row.mode() != namespace.settings.mode);
        changing.count() as u32
    }

    /// Whether the shard is not in the mode of its namespace yet.
    pub fn is_changing_mode(&self, row: &ShardRow) -> bool {
        let namespace = self.namespace(row.namespace);
        namespace.is_some_and(|namespace| namespace.settings.mode != row.mode())
    }

    /// Checks that the namespace may leave its current mode.
    pub(super) fn check_mode_change(&self, namespace: &Namespace) -> Result<(), Refusal> {
        if !self.may_use(Feature::ModeChanges) {
            // Refusals are cached in the tables, so this text must be the one that earlier versions store.
            return Err(not_allowed(
                "the mode of a namespace is fixed at its creation",
            ));
        }
        if namespace.is_distribution() && self.shards_changing_mode(namespace) == 0 {
            return Err(not_allowed(
                "an in_sync namespace with one shard cannot become lazy, because subscribers and etcd clients may depend on it",
            ));
        }
        Ok(())
    }

    /// Checks that new settings keep a namespace with transactions across shards in_sync in every shard. A lazy failover
    /// could cut off half of a transaction, and transactions may still be in progress whenever the setting is cleared.
    pub(super) fn check_transactions(
        &self,
        namespace: &Namespace,
        new: &NamespaceSettings,
    ) -> Result<(), Refusal> {
        let old = &namespace.settings;
        let why = match (old.transactions, new.transactions) {
            (true, false) => "transactions across shards cannot be turned off",
            (true, true) if new.mode == ReplicationMode::Lazy => {
                "a namespace with transactions across shards cannot become lazy"
            }
            (false, true) if old.mode == ReplicationMode::Lazy => {
                "transactions across shards need the mode in_sync: change the mode first, and wait until all shards have it"
            }
            (false, true) if self.shards_changing_mode(namespace) > 0 => {
                "transactions across shards need the mode in_sync, and some shards have not reached it yet: wait until they have"
            }
            _ => return Ok(()),
        };
        Err(not_allowed(why))
    }
}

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
