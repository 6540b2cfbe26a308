//! Holds the timers of etcd leases, which are unrelated to a primary's lease, and connects them to the data threads.
//!
//! A data thread passes the timers to each lease command, and reports each lease object that it stores. Every request
//! ends up there, whichever way it took through the node. All decisions are made in `understudy-etcd`.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use understudy_etcd::{ETCD_LEASE, EtcdFunctions, LeaseCounts, LeaseTable, LeaseTimers, lease_of};
use understudy_proto::failure::Failure;
use understudy_proto::{Epoch, ShardId};
use understudy_protocol::computed::{Computed, Functions, State};
use understudy_protocol::object::Object;
use understudy_protocol::store::{Batch, StoreChange};
use understudy_protocol::time::Instant;

#[derive(Debug, Default)]
pub struct EtcdLeases(Mutex<Tables>);

#[derive(Debug, Default)]
struct Tables {
    /// The timers are kept by shard, because the etcd namespace can be deleted and created again, and because a native
    /// client can send a lease command to any namespace.
    by_shard: BTreeMap<ShardId, Option<LeaseTable>>,
    counts: LeaseCounts,
}

impl EtcdLeases {
    /// Updates the timers from a batch for the store. Other objects cost one comparison of their key's prefix.
    pub(super) fn on_persist(&self, batch: &Batch, now: Instant) {
        for change in &batch.changes {
            match change {
                StoreChange::PutObject { key, object, .. } => {
                    if let Some(id) = lease_of(key) {
                        self.on_stored(batch.shard, id, object.as_ref(), now);
                    }
                }
                StoreChange::ApplyPut { put, .. } => {
                    if let Some(id) = lease_of(put.key()) {
                        self.on_stored(batch.shard, id, Some(&put.object()), now);
                    }
                }
                _ => {}
            }
        }
    }

    fn on_stored(&self, shard: ShardId, id: i64, object: Option<&Object>, now: Instant) {
        self.with_table(shard, |table| table.on_stored(id, object, now));
    }

    /// Discards the timers of all other shards.
    pub fn retain(&self, shard: Option<ShardId>) {
        let mut tables = self.0.lock();
        tables.by_shard.retain(|each, _| Some(*each) == shard);
    }

    /// Whether the shard is known to have no leases in this epoch.
    pub fn is_idle(&self, shard: ShardId, epoch: Epoch) -> bool {
        self.with_table(shard, |table| table.epoch() == epoch && table.is_idle())
            .unwrap_or(false)
    }

    pub fn due_expiries(&self, shard: ShardId, limit: usize) -> Vec<i64> {
        self.with_table(shard, |table| table.due_expiries(limit))
            .unwrap_or_default()
    }

    /// Returns the number of leases, or 0 if the primary is on another node.
    pub fn count(&self) -> usize {
        let tables = self.0.lock();
        let existing = tables.by_shard.values().flatten();
        existing.map(LeaseTable::count).sum()
    }

    pub fn counts(&self) -> LeaseCounts {
        self.0.lock().counts
    }

    fn with_table<T>(
        &self,
        shard: ShardId,
        action: impl FnOnce(&mut LeaseTable) -> T,
    ) -> Option<T> {
        self.0.lock().by_shard.get_mut(&shard)?.as_mut().map(action)
    }
}

/// The functions for one step of a replica.
pub(super) struct StepFunctions<'a> {
    pub leases: &'a EtcdLeases,
    pub shard: ShardId,
    pub now: Instant,
}

impl Functions for StepFunctions<'_> {
    fn call(
        &self,
        function: &str,
        input: &Bytes,
        state: &mut dyn State,
    ) -> Result<Computed, Failure> {
        if function != ETCD_LEASE {
            return EtcdFunctions.call(function, input, state);
        }
        let tables = &mut *self.leases.0.lock();
        let mut timers = LeaseTimers {
            table: tables.by_shard.entry(self.shard).or_default(),
            counts: &mut tables.counts,
            now: self.now,
        };
        EtcdFunctions.call_with_timers(input, state, &mut timers)
    }
}
