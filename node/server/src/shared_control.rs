//! Shares the node's state towards the managers between threads. Requests check leases without its mutex.
//!
//! # Why I2 holds
//!
//! Each thread caches what it has read under the mutex, with the state's lease version. Every change of a lease, of the
//! retirement or of the cluster time raises that version, and the new version is published before the mutex is released.
//! A check uses its cache only if the published version is still the same. So a check that begins after a revocation has
//! released the mutex sees the revocation, and no promise or heartbeat can report the revocation earlier. A check that
//! overlaps the revocation counts as having taken the mutex first. The cache holds expiry times, so time is compared in
//! every check.

use crate::stripes::Stripes;
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use understudy_proto::{Epoch, ShardId};
use understudy_protocol::control::{NodeClock, NodeControl};
use understudy_protocol::shard::effect::Lease;
use understudy_protocol::time::{ClusterTime, Duration, Instant};
use understudy_runtime::clock::unix_ms;

#[derive(Debug)]
pub struct SharedControl {
    control: Mutex<NodeControl>,
    /// The lease version of `control` when its mutex was last released.
    version: AtomicU64,
    caches: Stripes<Cache>,
}

/// One thread's copy of the state that requests need.
#[derive(Debug, Default)]
struct Cache {
    version: Option<u64>,
    is_retired: bool,
    clock: NodeClock,
    /// The expiry times of the leases that the thread has checked.
    leases: FxHashMap<(ShardId, Epoch), Option<Instant>>,
}

impl Cache {
    #[cold]
    fn refresh(&mut self, control: &NodeControl) {
        let version = Some(control.lease_version());
        if self.version != version {
            (self.version, self.is_retired, self.clock) =
                (version, control.is_retired(), control.clock());
            self.leases.clear();
        }
    }
}

impl SharedControl {
    pub fn new(control: NodeControl) -> SharedControl {
        SharedControl {
            version: AtomicU64::new(control.lease_version()),
            control: Mutex::new(control),
            caches: Stripes::default(),
        }
    }

    /// The thread must not check a lease through [`Lease`] while it holds the guard.
    pub fn lock(&self) -> ControlGuard<'_> {
        ControlGuard {
            control: self.control.lock(),
            version: &self.version,
        }
    }

    /// Returns the wall clock's time, corrected by the cluster time. Returns `None` while the cluster time is unknown.
    pub fn corrected_ms(&self, now: Instant) -> Option<u64> {
        Some(self.cluster_time(now)?.correct(unix_ms()))
    }

    /// Like `corrected_ms`, but falls back to the wall clock.
    pub fn wall_ms(&self, now: Instant) -> u64 {
        self.corrected_ms(now).unwrap_or_else(unix_ms)
    }

    #[inline]
    fn current_cache(&self) -> MutexGuard<'_, Cache> {
        let mut cache = self.caches.own();
        if cache.version != Some(self.version.load(SeqCst)) {
            cache.refresh(&self.control.lock());
        }
        cache
    }
}

impl Lease for SharedControl {
    fn holds(&self, shard: ShardId, epoch: Epoch, now: Instant) -> bool {
        let mut cache = self.current_cache();
        let until = cache.leases.get(&(shard, epoch)).copied();
        let until = until.unwrap_or_else(|| {
            let control = self.control.lock();
            cache.refresh(&control);
            let until = control.leases().until(shard, epoch);
            cache.leases.insert((shard, epoch), until);
            until
        });
        !cache.is_retired && until.is_some_and(|until| now < until)
    }

    fn beacon_lease(&self, now: Instant) -> Option<Duration> {
        self.control.lock().beacon_lease(now)
    }

    fn cluster_time(&self, now: Instant) -> Option<ClusterTime> {
        self.current_cache().clock.time(now)
    }

    fn is_retired(&self) -> bool {
        self.current_cache().is_retired
    }
}

/// Exclusive access to the state. Dropping the guard publishes the lease version.
#[derive(Debug)]
pub struct ControlGuard<'a> {
    control: MutexGuard<'a, NodeControl>,
    version: &'a AtomicU64,
}

impl Deref for ControlGuard<'_> {
    type Target = NodeControl;

    fn deref(&self) -> &NodeControl {
        &self.control
    }
}

impl DerefMut for ControlGuard<'_> {
    fn deref_mut(&mut self) -> &mut NodeControl {
        &mut self.control
    }
}

impl Drop for ControlGuard<'_> {
    fn drop(&mut self) {
        // A store of the same value would still take the cache line from every other thread.
        let version = self.control.lease_version();
        if self.version.load(SeqCst) != version {
            self.version.store(version, SeqCst);
        }
    }
}

#[cfg(test)]
mod tests;
