//! The writer's statistics, which any thread may read.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use understudy_protocol::histogram::Histogram;
use understudy_protocol::time::Instant;

/// Counters since the writer's start. They are read individually, so they may be mutually inconsistent.
#[derive(Debug, Default)]
pub struct Progress {
    /// The rounds (group commits) that had batches.
    pub rounds: AtomicU64,
    pub batches: AtomicU64,
    /// Records appended.
    pub records: AtomicU64,
    /// The approximate bytes of the batches.
    pub bytes: AtomicU64,
    /// Synced writes, probes included.
    pub syncs: AtomicU64,
    /// The total time of the synced writes.
    pub sync_us: AtomicU64,
    /// The longest synced write.
    pub sync_us_max: AtomicU64,
    /// The time for which rounds were throttled because flushes and compactions lagged.
    pub throttled_us: AtomicU64,
    /// Writes that failed, retries on a full disk included.
    pub failures: AtomicU64,
    /// Bytes that wait for a round.
    pub queued_bytes: AtomicU64,
    /// The time at which the last synced write ended or a full disk rejected one, in microseconds on the node's clock.
    /// 0 if there was none.
    last_synced_us: AtomicU64,
    /// Only one thread syncs at a time, so the lock is contended only by a scrape.
    sync_durations: Mutex<Histogram>,
}

impl Progress {
    /// Returns when the disk last accepted a synced write or reported that it is full. A node sends heartbeats and
    /// lease requests (beacons) only if that was recent.
    pub fn last_synced(&self) -> Option<Instant> {
        let at = self.last_synced_us.load(Relaxed);
        (at != 0).then_some(Instant(at))
    }

    /// Returns the durations of the synced writes.
    pub fn sync_durations(&self) -> Histogram {
        self.sync_durations.lock().clone()
    }

    pub(super) fn on_synced(&self, began: Instant, ended: Instant) {
        let took = ended.since(began).0;
        self.sync_durations.lock().record(ended.since(began));
        self.syncs.fetch_add(1, Relaxed);
        self.sync_us.fetch_add(took, Relaxed);
        self.sync_us_max.fetch_max(took, Relaxed);
        self.last_synced_us.store(ended.0, Relaxed);
    }

    pub(super) fn on_disk_full(&self, at: Instant) {
        self.last_synced_us.store(at.0, Relaxed);
    }

    pub(super) fn on_round(&self, batches: u64, records: u64, bytes: u64) {
        self.rounds.fetch_add(1, Relaxed);
        self.batches.fetch_add(batches, Relaxed);
        self.records.fetch_add(records, Relaxed);
        self.bytes.fetch_add(bytes, Relaxed);
    }
}
