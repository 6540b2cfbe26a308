//! The timers of one primary, ordered by their next expiry and their next checkpoint. No operation visits all leases.

use super::clock::LeaseClock;
use super::stored::StoredLease;
use crate::namespace::all_leases;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use understudy_proto::Epoch;
use understudy_protocol::object::Object;
use understudy_protocol::time::{Duration, Instant};

/// The time that clients get to reach a new primary. etcd gives its shortest lease as much after an election.
const FAILOVER_GRACE: Duration = Duration::from_millis(3_000);
/// The time for which a lease is idle before it gets a checkpoint. More frequent renewals never write.
const CHECKPOINT_DELAY: Duration = Duration::from_millis(5_000);
/// With many leases, the delay after a renewal is this much per lease, up to half of the TTL. Clients that renew after
/// a third of the TTL, as usual, then cause at most 100 writes per second together.
const CHECKPOINT_DELAY_PER_LEASE: Duration = Duration::from_millis(10);

/// The timers of a shard's leases during one epoch.
#[derive(Debug)]
pub struct LeaseTable {
    epoch: Epoch,
    pub(super) clock: LeaseClock,
    /// The key at which the load continues. `None` once all leases are loaded.
    pub(super) load_from: Option<Bytes>,
    timers: BTreeMap<i64, Timer>,
    /// The `expires_at` and the id of each timer.
    expiries: BTreeSet<(Duration, i64)>,
    /// The `checkpoint_at` and the id of each timer that has such a time.
    pending_checkpoints: BTreeSet<(Duration, i64)>,
}

#[derive(Clone, Copy, Debug)]
struct Timer {
    lease: StoredLease,
    deadline: Duration,
    /// The time at which the deadline is to be stored. `None` if it is stored, or the lease is ending.
    checkpoint_at: Option<Duration>,
    is_renewed: bool,
}

impl LeaseTable {
    pub(super) fn new(epoch: Epoch, stored_clock: Duration, now: Instant) -> LeaseTable {
        LeaseTable {
            epoch,
            clock: LeaseClock::new(stored_clock, now),
            load_from: Some(all_leases().bounds().0),
            timers: BTreeMap::new(),
            expiries: BTreeSet::new(),
            pending_checkpoints: BTreeSet::new(),
        }
    }

    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub fn count(&self) -> usize {
        self.timers.len()
    }

    /// Whether the shard is known to have no leases, so that it needs no ticks.
    pub fn is_idle(&self) -> bool {
        self.load_from.is_none() && self.timers.is_empty()
    }

    /// Follows a change that the log made to a lease's object. A command may have seen a newer version already. The
    /// timer is then outdated until that version is reported too, or until the next command for this lease.
    pub fn on_stored(&mut self, id: i64, object: Option<&Object>, now: Instant) {
        self.clock.advance(now);
        self.observe(id, object.map(StoredLease::from_object));
    }

    /// Returns the first leases whose time is over. An expiry command checks each of them again.
    pub fn due_expiries(&self, limit: usize) -> Vec<i64> {
        self.first_due(&self.expiries, limit)
    }

    pub(super) fn due_checkpoints(&self, limit: usize) -> Vec<i64> {
        self.first_due(&self.pending_checkpoints, limit)
    }

    /// Replaces or removes the timer, unless it belongs to this version of the lease.
    pub(super) fn observe(&mut self, id: i64, lease: Option<StoredLease>) {
        if self.timers.get(&id).map(|timer| timer.lease) == lease {
            return;
        }
        let is_renewed = self.remove(id).is_some_and(|timer| timer.is_renewed);
        let Some(lease) = lease else {
            return;
        };
        let full = self.clock.reading() + lease.ttl();
        // A checkpoint is beyond the full TTL only if a native client changed it or the clock.
        let checkpoint = lease.checkpoint.filter(|deadline| *deadline <= full);
        let checkpoint_at = if checkpoint.is_some() || lease.is_ending() {
            None
        } else if self.is_inherited(&lease) {
            Some(self.shuffled_past(id))
        } else {
            Some(self.next_checkpoint(&lease, is_renewed))
        };
        let timer = Timer {
            lease,
            deadline: checkpoint.unwrap_or(full),
            checkpoint_at,
            is_renewed,
        };
        self.insert(id, timer);
    }

    pub(super) fn renew(&mut self, id: i64) {
        if let Some(mut timer) = self.remove(id) {
            timer.deadline = self.clock.reading() + timer.lease.ttl();
            timer.checkpoint_at = Some(self.next_checkpoint(&timer.lease, true));
            timer.is_renewed = true;
            self.insert(id, timer);
        }
    }

    /// Returns the deadline to store, if a checkpoint is due. Schedules a retry, because the record may be refused.
    pub(super) fn begin_checkpoint(&mut self, id: i64) -> Option<Duration> {
        if self.timers.get(&id)?.checkpoint_at? > self.clock.reading() {
            return None;
        }
        let mut timer = self.remove(id)?;
        timer.checkpoint_at = Some(self.clock.reading() + CHECKPOINT_DELAY);
        self.insert(id, timer);
        Some(timer.deadline)
    }

    /// Whether the remaining time of a lease depends on the stored clock.
    pub(super) fn has_checkpoints(&self) -> bool {
        self.pending_checkpoints.len() < self.timers.len()
    }

    /// Whether an earlier primary wrote this version of the lease.
    pub(super) fn is_inherited(&self, lease: &StoredLease) -> bool {
        lease.written_at.epoch != self.epoch
    }

    pub(super) fn is_due(&self, id: i64) -> bool {
        let timer = self.timers.get(&id);
        timer.is_some_and(|timer| self.expires_at(timer) <= self.clock.reading())
    }

    /// Returns the remaining seconds, rounded down. As in etcd, they are always less than the TTL.
    pub(super) fn remaining_s(&self, id: i64) -> i64 {
        self.timers.get(&id).map_or(0, |timer| {
            let remaining = timer.deadline.saturating_sub(self.clock.reading());
            ((remaining.as_millis() / 1_000) as i64).min(timer.lease.ttl_s - 1)
        })
    }

    /// Returns the deadline, extended by the grace if the lease may be older than this primary. The grace counts from
    /// the deadline at the latest, so that repeated failovers cannot add up.
    fn expires_at(&self, timer: &Timer) -> Duration {
        let (lease, deadline) = (&timer.lease, timer.deadline);
        let may_be_older = self.is_inherited(lease) || lease.checkpoint.is_some();
        match may_be_older && !lease.is_ending() {
            true => deadline.max(deadline.min(self.clock.start()) + FAILOVER_GRACE),
            false => deadline,
        }
    }

    fn next_checkpoint(&self, lease: &StoredLease, is_renewed: bool) -> Duration {
        let shared = CHECKPOINT_DELAY_PER_LEASE.scale(self.timers.len() as u64, 1);
        let delay = match is_renewed {
            true => shared.min(lease.ttl().scale(1, 2)).max(CHECKPOINT_DELAY),
            false => CHECKPOINT_DELAY,
        };
        self.clock.reading() + delay
    }

    /// Returns a time that has passed, and that orders the leases differently in each epoch. Otherwise a series of
    /// short-lived primaries would all checkpoint the same leases, and never reach the others.
    fn shuffled_past(&self, id: i64) -> Duration {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((id, self.epoch.0));
        Duration(hash % (self.clock.start().0 + 1))
    }

    fn first_due(&self, queue: &BTreeSet<(Duration, i64)>, limit: usize) -> Vec<i64> {
        let due = queue.range(..=(self.clock.reading(), i64::MAX));
        due.take(limit).map(|(_, id)| *id).collect()
    }

    fn insert(&mut self, id: i64, timer: Timer) {
        self.expiries.insert((self.expires_at(&timer), id));
        if let Some(at) = timer.checkpoint_at {
            self.pending_checkpoints.insert((at, id));
        }
        self.timers.insert(id, timer);
    }

    fn remove(&mut self, id: i64) -> Option<Timer> {
        let timer = self.timers.remove(&id)?;
        self.expiries.remove(&(self.expires_at(&timer), id));
        if let Some(at) = timer.checkpoint_at {
            self.pending_checkpoints.remove(&(at, id));
        }
        Some(timer)
    }
}
