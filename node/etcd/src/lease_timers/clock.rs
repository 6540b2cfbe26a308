//! The lease clock, which measures the time during which the shard's primaries were able to renew leases.
//!
//! The clock advances only when the primary runs a lease command or stores a lease, and the node sends a tick command
//! at a fixed interval. A long gap thus means that clients could not renew either: the process was paused, the primary
//! refused requests, or the machine's clock jumped. Such a gap does not count.

use understudy_protocol::time::{Duration, Instant};

/// The interval between the tick commands of a primary that has leases.
pub const LEASE_TICK: Duration = Duration::from_millis(200);
/// The longest gap that counts. A lease with the minimum TTL of 2 s, renewed after each third of it, survives this.
const GAP_MAX: Duration = Duration::from_millis(750);
/// The longest interval between stored readings. A failover extends the leases by up to this much.
const STORE_INTERVAL_MAX: Duration = Duration::from_millis(2_000);

#[derive(Debug)]
pub struct LeaseClock {
    /// The stored reading from which this primary continued.
    start: Duration,
    reading: Duration,
    advanced_at: Instant,
    /// The last reading that this primary has tried to store.
    stored: Option<Duration>,
}

impl LeaseClock {
    pub fn new(start: Duration, now: Instant) -> LeaseClock {
        LeaseClock {
            start,
            reading: start,
            advanced_at: now,
            stored: None,
        }
    }

    pub fn advance(&mut self, now: Instant) {
        let gap = now.since(self.advanced_at);
        if gap <= GAP_MAX {
            self.reading = self.reading + gap;
        }
        self.advanced_at = now;
    }

    pub fn start(&self) -> Duration {
        self.start
    }

    pub fn reading(&self) -> Duration {
        self.reading
    }

    /// Whether the stored reading is outdated. A young primary stores it more often, so that most of the time counts
    /// even if no primary lasts long.
    pub fn needs_storing(&self) -> bool {
        let age = self.reading.saturating_sub(self.start);
        let interval = age.scale(1, 8).min(STORE_INTERVAL_MAX);
        self.reading > self.stored.unwrap_or(self.start) + interval
    }

    /// Returns the reading, which the caller has to store.
    pub fn mark_stored(&mut self) -> Duration {
        *self.stored.insert(self.reading)
    }
}
