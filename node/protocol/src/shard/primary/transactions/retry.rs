//! Schedules the repetition of an unanswered message.

use crate::time::{Duration, Instant};

/// The delay doubles up to this many heartbeat intervals, so a new primary soon gets the message.
const INTERVALS_MAX: u64 = 4;

/// Each of these in a message adds an interval, so that repetitions do not fill a slow link.
const BYTES_PER_INTERVAL: usize = 128 * 1024;

/// The default is due at once.
#[derive(Clone, Copy, Default, Debug)]
pub struct Retry {
    due: Instant,
    intervals: u64,
}

impl Retry {
    /// Starts the schedule for a message of about `bytes` that is sent now.
    pub fn after_sending(now: Instant, interval: Duration, bytes: usize) -> Retry {
        let mut retry = Retry::default();
        retry.take_due(now, interval, bytes);
        retry
    }

    /// Whether the message has been repeated.
    pub fn is_overdue(&self) -> bool {
        self.intervals > 1
    }

    /// Whether the message must be repeated now. If so, schedules the next repetition.
    pub fn take_due(&mut self, now: Instant, interval: Duration, bytes: usize) -> bool {
        if now < self.due {
            return false;
        }
        self.intervals = (2 * self.intervals).clamp(1, INTERVALS_MAX);
        self.due = now + interval.scale(self.intervals + (bytes / BYTES_PER_INTERVAL) as u64, 1);
        true
    }
}
