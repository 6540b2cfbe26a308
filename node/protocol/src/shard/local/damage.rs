//! Tracks the damage of one replica, and the backoff before a failed replica is reopened.

use crate::store::StoreError;
use crate::time::{Duration, Instant};

#[derive(Debug, Default)]
pub struct Damage {
    /// The error with which the replica failed. Cleared when the replica is reopened.
    error: Option<StoreError>,
    /// Whether the replica still has the contents on which it failed, even if it was reopened.
    suspect: bool,
    /// Whether the last records of the log cannot be undone one by one.
    cannot_undo: bool,
    /// The time of the first failure on the current contents.
    since: Instant,
    /// The number of failures and failed reopens since the process started. Each one doubles the backoff.
    failures: u32,
    /// The time of the last failure.
    last_failure: Instant,
}

/// The maximum number of times that the backoff doubles, which caps it at a few minutes.
const DOUBLINGS_MAX: u32 = 12;

impl Damage {
    /// Records that the replica failed, or could not be reopened.
    pub fn on_failure(&mut self, error: StoreError, now: Instant) {
        if !std::mem::replace(&mut self.suspect, true) {
            self.since = now;
        }
        self.failures += 1;
        self.last_failure = now;
        self.error = Some(error);
    }

    /// Returns the state after a successful reopen with the same contents.
    pub fn reopened(self) -> Damage {
        Damage {
            error: None,
            suspect: self.suspect,
            ..self
        }
    }

    /// Records that the damaged contents were replaced or deleted.
    pub fn on_repaired(&mut self) {
        (self.suspect, self.cannot_undo) = (false, false);
    }

    pub fn mark_cannot_undo(&mut self) {
        self.cannot_undo = true;
    }

    pub fn cannot_undo(&self) -> bool {
        self.cannot_undo
    }

    pub fn error(&self) -> Option<&StoreError> {
        self.error.as_ref()
    }

    pub fn is_suspect(&self) -> bool {
        self.suspect
    }

    pub fn is_older_than(&self, age: Duration, now: Instant) -> bool {
        now.since(self.since) >= age
    }

    /// Whether the backoff since the last failure has elapsed.
    pub fn is_backoff_over(&self, interval: Duration, now: Instant) -> bool {
        let backoff = interval.scale(1 << self.failures.min(DOUBLINGS_MAX), 2);
        now.since(self.last_failure) >= backoff
    }
}
