//! Time types. This crate has no clock, so callers pass the time in.
//!
//! [`Instant`] is based on a clock that runs during suspend (`CLOCK_BOOTTIME`), and is meaningless on another machine.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::{Add, Sub};

/// A length of time in microseconds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Duration(pub u64);

impl Duration {
    pub const ZERO: Duration = Duration(0);

    pub const fn from_millis(ms: u64) -> Duration {
        Duration(ms * 1_000)
    }

    pub const fn as_millis(self) -> u64 {
        self.0 / 1_000
    }

    /// `self` times `numerator / denominator`, rounded down.
    pub const fn scale(self, numerator: u64, denominator: u64) -> Duration {
        Duration(self.0 * numerator / denominator)
    }

    pub const fn saturating_sub(self, other: Duration) -> Duration {
        Duration(self.0.saturating_sub(other.0))
    }
}

impl Add for Duration {
    type Output = Duration;
    fn add(self, other: Duration) -> Duration {
        Duration(self.0 + other.0)
    }
}

impl fmt::Debug for Duration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:03}ms", self.0 / 1_000, self.0 % 1_000)
    }
}

/// A point on the process's own clock, in microseconds since an arbitrary local origin.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct Instant(pub u64);

impl Instant {
    pub const ZERO: Instant = Instant(0);

    /// Returns the time since `earlier`, or zero if `earlier` is later.
    pub const fn since(self, earlier: Instant) -> Duration {
        Duration(self.0.saturating_sub(earlier.0))
    }

    /// Returns the next multiple of `period`. Periodic tasks that are aligned this way share their wake-ups and
    /// messages.
    pub const fn next_beat(self, period: Duration) -> Instant {
        let period = if period.0 == 0 { 1 } else { period.0 };
        Instant((self.0 / period + 1) * period)
    }

    /// Like `next_beat`, but considers only the multiples whose index modulo `every` is `phase`.
    pub const fn next_beat_of(self, period: Duration, every: u64, phase: u64) -> Instant {
        let next = self.next_beat(period);
        let number = next.0 / if period.0 == 0 { 1 } else { period.0 };
        let missing = (phase + every - number % every) % every;
        Instant(next.0 + missing * period.0)
    }
}

/// Bounds on the cluster time, in milliseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct ClusterTime {
    pub earliest_ms: u64,
    pub latest_ms: u64,
}

impl ClusterTime {
    pub const fn exactly(ms: u64) -> ClusterTime {
        ClusterTime {
            earliest_ms: ms,
            latest_ms: ms,
        }
    }

    pub const fn middle_ms(self) -> u64 {
        self.earliest_ms.midpoint(self.latest_ms)
    }

    /// Returns a wall clock's reading if it is close to these bounds, and otherwise their middle. A right wall clock is more
    /// precise than the cluster time, which is passed on in messages.
    pub const fn correct(self, wall_ms: u64) -> u64 {
        const TOLERANCE_MS: u64 = 500;
        let is_behind = wall_ms.saturating_add(TOLERANCE_MS) < self.earliest_ms;
        match is_behind || wall_ms.saturating_sub(TOLERANCE_MS) > self.latest_ms {
            true => self.middle_ms(),
            false => wall_ms,
        }
    }

    /// Whether the time `at_ms` has certainly come.
    pub const fn has_reached(self, at_ms: u64) -> bool {
        at_ms <= self.earliest_ms
    }

    /// Returns the time left until `at_ms`, which is 0 only if that time has certainly come.
    pub fn remaining_ms(self, at_ms: u64) -> u64 {
        let least = u64::from(!self.has_reached(at_ms));
        at_ms.saturating_sub(self.latest_ms).max(least)
    }
}

impl Add<Duration> for Instant {
    type Output = Instant;
    fn add(self, length: Duration) -> Instant {
        Instant(self.0 + length.0)
    }
}

impl Sub<Duration> for Instant {
    type Output = Instant;
    /// Saturates at zero.
    fn sub(self, length: Duration) -> Instant {
        Instant(self.0.saturating_sub(length.0))
    }
}

impl fmt::Debug for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "@{}.{:03}ms", self.0 / 1_000, self.0 % 1_000)
    }
}
