//! Decides when a stream to a peer has broken often enough for a warning. A single break is normal: the peer may have
//! restarted.

use std::time::{Duration, Instant};

/// A warning needs this many breaks with less than [`QUIET_PERIOD`] between them. There is at most one warning per such
/// period.
const BREAKS_MIN: u32 = 3;
const QUIET_PERIOD: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct Breaks {
    in_a_row: u32,
    last: Option<Instant>,
    warned: Option<Instant>,
}

impl Breaks {
    /// Counts a break. Returns the number of breaks in a row if a warning is due.
    pub fn count(&mut self, now: Instant) -> Option<u32> {
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now - at < QUIET_PERIOD);
        let before = if is_recent(self.last) {
            self.in_a_row
        } else {
            0
        };
        (self.in_a_row, self.last) = (before.saturating_add(1), Some(now));
        if self.in_a_row < BREAKS_MIN || is_recent(self.warned) {
            return None;
        }
        self.warned = Some(now);
        Some(self.in_a_row)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_breaks_are_reported_once_a_minute_and_rare_ones_never() {
        let warnings = |every_s: u32| -> Vec<u32> {
            let (mut breaks, start) = (Breaks::default(), Instant::now());
            let times = (0..12).map(|n| start + Duration::from_secs(1) * every_s * n);
            times.filter_map(|now| breaks.count(now)).collect()
        };
        assert_eq!(warnings(10), [3, 9]);
        assert!(warnings(100).is_empty());
    }
}
