//! A node's simulated disk: an in-memory store whose syncs take time, hang or fail.
//!
//! Batches become durable one by one in write order, so the checks see every intermediate state. A crash keeps a random
//! prefix of the unsynced batches.

use crate::rng::{Purpose, SeededRng};
use std::collections::VecDeque;
use understudy_proto::ReplicaId;
use understudy_proto::failure::Reason;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::store::{Batch, DiskSpace};
use understudy_protocol::tables::recovery::TablesVersion;
use understudy_protocol::testing::MemoryStore;

use crate::sim::env::Env;

const PARTIAL_PERMILLE: u32 = 400;

#[derive(Debug)]
pub struct Disk {
    pub store: MemoryStore,
    rng: SeededRng,
    unsynced: VecDeque<Batch>,
    syncing: bool,
    hung: u32,
    sync_min_us: u64,
    sync_max_us: u64,
    /// The longest sync time while the disk is slow, or zero if it is not slow.
    pub slow_us: u64,
    /// The last time at which a sync ended or there was nothing to sync.
    pub progressed_us: u64,
    /// The number of durable batches that have not been reported to the process yet.
    pub unreported: usize,
    /// The newest version of the tables that a process on this data directory has followed.
    pub tables_version: TablesVersion,
}

impl Disk {
    pub fn new(seed: u64, node: usize) -> Disk {
        let mut rng = SeededRng::new(seed, Purpose::Disks, node as u64);
        // One disk in six is slow.
        let slow = if rng.permille(160) { 20 } else { 1 };
        let sync_min_us = rng.between(50, 1_000);
        Disk {
            store: MemoryStore::new(),
            sync_max_us: sync_min_us + rng.between(100, 8_000) * slow,
            sync_min_us,
            slow_us: 0,
            rng,
            unsynced: VecDeque::new(),
            syncing: false,
            hung: 0,
            progressed_us: 0,
            unreported: 0,
            tables_version: TablesVersion::default(),
        }
    }

    pub fn write(&mut self, batch: Batch) -> Result<(), Reason> {
        self.store.write(batch.clone())?;
        self.unsynced.push_back(batch);
        Ok(())
    }

    /// Stores the feature level that the managers allow. A reordered older response cannot lower it.
    pub fn keep_feature_level(&mut self, level: FeatureLevel) {
        self.store.feature_level = self.store.feature_level.max(level);
    }

    /// Starts a sync of all unsynced batches, or sometimes only of the oldest ones if it `may_be_partial`. Returns its duration
    /// and the number of batches.
    pub fn begin_sync(&mut self, may_be_partial: bool) -> Option<(u64, usize)> {
        if self.syncing || self.hung > 0 || self.unsynced.is_empty() {
            return None;
        }
        self.syncing = true;
        let longest_us = self.sync_max_us.max(self.slow_us);
        let duration_us = self.rng.between(self.sync_min_us, longest_us);
        let mut batches = self.unsynced.len();
        if may_be_partial && self.rng.permille(PARTIAL_PERMILLE) {
            batches -= self.rng.index(batches.min(3));
        }
        Some((duration_us, batches))
    }

    /// Completes a sync and returns the batches that became durable. If the disk hangs, the sync has no effect.
    pub fn end_sync(&mut self, replica: ReplicaId, batches: usize, env: &mut Env) -> Vec<Batch> {
        if self.hung > 0 {
            self.syncing = false;
            return Vec::new();
        }
        self.syncing = false;
        self.progressed_us = env.now_us();
        let batches = (0..batches).filter_map(|_| self.persist_oldest(replica, env));
        let durable: Vec<Batch> = batches.collect();
        self.unreported += durable.len();
        durable
    }

    fn persist_oldest(&mut self, replica: ReplicaId, env: &mut Env) -> Option<Batch> {
        let batch = self.unsynced.pop_front()?;
        self.store.sync_upto(1);
        let checked = env.invariants.on_durable(replica, &batch, &self.store);
        env.check(checked);
        Some(batch)
    }

    /// Simulates a crash: a random prefix of the unsynced batches survives.
    pub fn crash(&mut self, replica: Option<ReplicaId>, env: &mut Env) {
        let kept = self.rng.index(self.unsynced.len() + 1);
        if let Some(replica) = replica {
            for _ in 0..kept {
                self.persist_oldest(replica, env);
            }
        }
        let lost = self.unsynced.len();
        if kept + lost > 0 {
            env.note(format_args!(
                "disk keeps {kept} unsynced batches and loses {lost}"
            ));
        }
        self.unsynced.clear();
        self.store.crash(0);
        self.syncing = false;
        self.unreported = 0;
    }

    pub fn hang(&mut self) {
        self.hung += 1;
    }

    pub fn unhang(&mut self) {
        self.hung = self.hung.saturating_sub(1);
    }

    /// Ends all faults of the disk.
    pub fn repair(&mut self) {
        self.hung = 0;
        self.slow_us = 0;
        self.store.disk_space = DiskSpace::Enough;
    }

    pub fn fail(&mut self) {
        self.store.fail_next_write(Reason::StorageFailed);
    }

    /// Returns whether a sync has completed within `interval_us`. An idle disk counts as making progress.
    pub fn makes_progress(&mut self, now_us: u64, interval_us: u64) -> bool {
        if self.unsynced.is_empty() && self.hung == 0 {
            self.progressed_us = now_us;
        }
        now_us.saturating_sub(self.progressed_us) <= interval_us
    }
}
