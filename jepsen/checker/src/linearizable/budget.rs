//! The resource limits of a check: memory shared by all its threads, and optionally steps and time for one search.

use crate::time_limit::has_passed;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

/// The bytes that a thread reserves from the shared pool at a time.
const PORTION: u64 = 1 << 20;
/// The number of steps between two reads of the clock. A step can take milliseconds if thousands of outcomes are
/// unknown.
const STEPS_PER_CLOCK_CHECK: u64 = 64;

pub struct Budget {
    shared: Arc<Shared>,
    /// The bytes reserved from the pool and not used yet.
    unused: u64,
    /// The total bytes reserved from the pool.
    reserved: u64,
    steps_left: u64,
    /// The deadline, which is checked periodically as steps are taken.
    deadline: Option<Instant>,
    /// Set when an earlier part has a violation, which makes this search unnecessary.
    stop: Option<Arc<AtomicBool>>,
}

struct Shared {
    bytes_left: AtomicU64,
}

impl Budget {
    pub fn new(bytes: u64) -> Budget {
        Budget {
            shared: Arc::new(Shared {
                bytes_left: AtomicU64::new(bytes),
            }),
            unused: 0,
            reserved: 0,
            steps_left: u64::MAX,
            deadline: None,
            stop: None,
        }
    }

    /// Returns a budget for a concurrent search, with the same memory pool and deadline, and at most `steps` steps.
    pub fn for_search(&self, steps: u64) -> Budget {
        Budget {
            shared: self.shared.clone(),
            unused: 0,
            reserved: 0,
            steps_left: steps,
            deadline: self.deadline,
            stop: None,
        }
    }

    /// Makes the search stop once `stop` is set.
    pub fn until(mut self, stop: Arc<AtomicBool>) -> Budget {
        self.stop = Some(stop);
        self
    }

    /// Sets the search's deadline.
    pub fn before(mut self, until: Instant) -> Budget {
        self.deadline = Some(until);
        self
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Consumes steps and bytes. Returns false if the budget is exhausted.
    pub fn take(&mut self, steps: u64, bytes: usize) -> bool {
        let bytes = bytes as u64;
        if self.steps_left < steps {
            return false;
        }
        self.steps_left -= steps;
        if steps > 0
            && self.steps_left.is_multiple_of(STEPS_PER_CLOCK_CHECK)
            && has_passed(self.deadline)
        {
            return false;
        }
        if self.unused < bytes && !self.fetch(bytes) {
            return false;
        }
        self.unused -= bytes;
        true
    }

    pub fn give_back(&mut self, bytes: usize) {
        self.unused += bytes as u64;
    }

    fn fetch(&mut self, bytes: u64) -> bool {
        if self
            .stop
            .as_ref()
            .is_some_and(|stop| stop.load(Ordering::Relaxed))
        {
            return false;
        }
        let portion = bytes.max(PORTION);
        let left = &self.shared.bytes_left;
        let fetched = left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
            left.checked_sub(portion)
        });
        if fetched.is_ok() {
            self.unused += portion;
            self.reserved += portion;
        }
        fetched.is_ok()
    }
}

/// Returns the search's memory to the pool.
impl Drop for Budget {
    fn drop(&mut self) {
        self.shared
            .bytes_left
            .fetch_add(self.reserved, Ordering::Relaxed);
    }
}
