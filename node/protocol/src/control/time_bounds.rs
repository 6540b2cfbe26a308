//! Bounds on the cluster time, which a process continues on its monotonic clock. `clock.rs` argues why they are safe.

use crate::time::{ClusterTime, Duration, Instant};

/// The rate at which each bound moves outwards without a new reading. It exceeds the 1 % by which the clocks of two
/// machines may differ, plus `SLEW_PERMILLE`.
const DRIFT_PERMILLE: u64 = 15;
/// The limit of that movement, so that a long time without a leader prolongs no lock by more than twice this.
const DRIFT_MAX_US: u64 = 1_000_000;
/// The rate at which a leader corrects the cluster time.
const SLEW_PERMILLE: u64 = 4;

/// A cluster time in microseconds, and the local time at which it was valid.
#[derive(Clone, Copy, Debug)]
struct Bound {
    us: u64,
    at: Instant,
}

impl Bound {
    /// Returns the bound at `now`, and its possible error.
    fn continued(self, now: Instant) -> (u64, u64) {
        let elapsed = now.since(self.at);
        (self.us.saturating_add(elapsed.0), drift(elapsed).0)
    }
}

/// Returns by how much another machine's measurement of `elapsed` may differ.
pub(super) fn drift(elapsed: Duration) -> Duration {
    Duration((elapsed.0 * DRIFT_PERMILLE / 1_000).min(DRIFT_MAX_US))
}

#[derive(Clone, Copy, Debug)]
pub(super) struct TimeBounds {
    earliest: Bound,
    latest: Bound,
}

impl TimeBounds {
    /// Takes a time that another process read at some moment between `from` and `to`.
    pub(super) fn new(time: ClusterTime, from: Instant, to: Instant) -> TimeBounds {
        let bound = |ms: u64, at| Bound {
            us: ms.saturating_mul(1_000),
            at,
        };
        TimeBounds {
            earliest: bound(time.earliest_ms, to),
            latest: bound(time.latest_ms, from),
        }
    }

    fn in_micros(self, now: Instant) -> (u64, u64) {
        let ((earliest, slow), (latest, fast)) =
            (self.earliest.continued(now), self.latest.continued(now));
        (earliest - slow, latest.saturating_add(fast))
    }

    pub(super) fn at(self, now: Instant) -> ClusterTime {
        let (earliest, latest) = self.in_micros(now);
        ClusterTime {
            earliest_ms: earliest / 1_000,
            latest_ms: latest.div_ceil(1_000),
        }
    }

    /// Returns the intersection, or `self` if the two contradict each other.
    pub(super) fn narrowed_by(self, other: TimeBounds, now: Instant) -> TimeBounds {
        let (own, theirs) = (self.in_micros(now), other.in_micros(now));
        if theirs.0 > own.1 || theirs.1 < own.0 {
            return self;
        }
        TimeBounds {
            earliest: if theirs.0 > own.0 {
                other.earliest
            } else {
                self.earliest
            },
            latest: if theirs.1 < own.1 {
                other.latest
            } else {
                self.latest
            },
        }
    }

    /// Returns a leader's bounds at `now`. From `since` on, they move towards the clock that showed `target_ms` then.
    /// They meet before they move together.
    pub(super) fn steered(self, since: Instant, target_ms: u64, now: Instant) -> TimeBounds {
        let (earliest, latest) = self.in_micros(since);
        let target = match target_ms.saturating_mul(1_000) {
            target if earliest < latest => target.clamp(earliest, latest),
            target => target,
        };
        let elapsed = now.since(since).0;
        let step = elapsed * SLEW_PERMILLE / 1_000;
        let moved = |us: u64| Bound {
            us: target
                .clamp(us.saturating_sub(step), us.saturating_add(step))
                .saturating_add(elapsed),
            at: now,
        };
        TimeBounds {
            earliest: moved(earliest),
            latest: moved(latest),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Instant {
        Instant(ms * 1_000)
    }

    fn shown(bounds: TimeBounds, now_ms: u64) -> (u64, u64) {
        let time = bounds.at(ms(now_ms));
        (time.earliest_ms, time.latest_ms)
    }

    #[test]
    fn a_slow_response_and_an_old_reading_widen_the_bounds() {
        let bounds = TimeBounds::new(ClusterTime::exactly(70_000), ms(1_000), ms(6_000));
        assert_eq!(shown(bounds, 7_000), (70_985, 76_090));
        assert_eq!(shown(bounds, 1_006_000), (1_069_000, 1_076_000));
        let time = bounds.at(ms(7_000));
        assert_eq!(
            [80_000, 70_986, 70_985].map(|at| time.remaining_ms(at)),
            [3_910, 1, 0]
        );
    }

    #[test]
    fn steered_bounds_meet_before_they_move() {
        let time = ClusterTime {
            earliest_ms: 70_000,
            latest_ms: 70_010,
        };
        let bounds = TimeBounds::new(time, ms(0), ms(0));
        assert_eq!(
            shown(bounds.steered(ms(0), 999_000, ms(1_000)), 1_000),
            (71_004, 71_010)
        );
        let met = bounds.steered(ms(0), 999_000, ms(9_000));
        assert_eq!(shown(met, 9_000), (79_010, 79_010));
        assert_eq!(
            shown(met.steered(ms(9_000), 0, ms(10_000)), 10_000),
            (80_006, 80_006)
        );
    }
}
