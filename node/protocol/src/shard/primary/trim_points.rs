//! Tracks *trim points*: positions to which the log could be trimmed, each with its age and the size of the log after
//! it.
//!
//! A primary counts the records that it writes itself. It also measures the log that it inherited. Otherwise a shard whose
//! primary changes more often than its log grows old or large would never be trimmed.

mod inherited;

use crate::shard::step::Step;
use crate::store::StoreError;
use inherited::InheritedLog;
use std::collections::VecDeque;
use understudy_proto::{LogPosition, Version};

/// The maximum time between trim points while records are written. A point is also added every `step_bytes`. Trimming
/// moves from one point to the next.
const POINT_MS: u64 = 10 * 60 * 1_000;
/// The bytes of the inherited log that one step counts. Under load a step counts more, up to the upper bound.
const COUNT_BYTES: (u64, u64) = (512 * 1024, 4 * 1024 * 1024);

#[derive(Debug)]
pub struct TrimPoints {
    inherited: InheritedLog,
    points: VecDeque<OwnPoint>,
    /// The number of bytes logged in this epoch.
    bytes: u64,
    /// The value of `bytes` at the last measuring step.
    measured_at_bytes: u64,
    /// The number of logged bytes after which a new point is added.
    step_bytes: u64,
}

/// A trim point of this epoch.
#[derive(Debug)]
struct OwnPoint {
    position: LogPosition,
    /// The bytes logged in this epoch up to the point.
    bytes_upto: u64,
    written_ms: u64,
}

/// A trim point, with the current size of the log after it.
#[derive(Clone, Copy)]
struct TrimPoint {
    position: LogPosition,
    bytes_after: u64,
    written_ms: u64,
}

impl TrimPoints {
    /// Creates the points for an epoch that begins with the record `start`. The inherited log is after `base`, up to
    /// `end`.
    pub fn new(
        base: LogPosition,
        end: LogPosition,
        start: LogPosition,
        wall_ms: u64,
        step_bytes: u64,
    ) -> Self {
        TrimPoints {
            inherited: InheritedLog::new(base, end),
            points: VecDeque::from([OwnPoint {
                position: start,
                bytes_upto: 0,
                written_ms: wall_ms,
            }]),
            bytes: 0,
            step_bytes,
            measured_at_bytes: 0,
        }
    }

    pub fn set_step(&mut self, step_bytes: u64) {
        self.step_bytes = step_bytes;
    }

    /// Measures a further part of the inherited log.
    pub fn measure_inherited(&mut self, step: &Step<'_>) -> Result<(), StoreError> {
        let logged = self.bytes - std::mem::replace(&mut self.measured_at_bytes, self.bytes);
        let budget = logged.clamp(COUNT_BYTES.0, COUNT_BYTES.1);
        self.inherited.measure(step, budget, self.step_bytes)
    }

    pub fn on_logged(&mut self, position: LogPosition, bytes: usize, wall_ms: u64) {
        self.bytes += bytes as u64;
        let is_far = |last: &OwnPoint| {
            self.bytes - last.bytes_upto >= self.step_bytes
                || wall_ms.saturating_sub(last.written_ms) >= POINT_MS
        };
        if self.points.back().is_none_or(is_far) {
            self.points.push_back(OwnPoint {
                position,
                bytes_upto: self.bytes,
                written_ms: wall_ms,
            });
        }
    }

    /// Returns all trim points, oldest first.
    fn all_points(&self) -> impl Iterator<Item = TrimPoint> {
        let inherited = self.inherited.points(self.bytes);
        let written = self.points.iter().map(|it| TrimPoint {
            position: it.position,
            bytes_after: self.bytes - it.bytes_upto,
            written_ms: it.written_ms,
        });
        inherited.chain(written)
    }

    /// Returns the last point that exceeds a limit. `exceeds` gets the bytes after a point, and the point's age in milliseconds.
    pub fn last_expired(
        &self,
        wall_ms: u64,
        exceeds: impl Fn(u64, u64) -> bool,
    ) -> Option<LogPosition> {
        let is_expired = |point: &TrimPoint| {
            exceeds(point.bytes_after, wall_ms.saturating_sub(point.written_ms))
        };
        let last = self.all_points().take_while(is_expired).last();
        last.map(|point| point.position)
    }

    /// Returns the last point up to which all records were written before this time.
    pub fn last_written_before(&self, time_ms: u64) -> Option<LogPosition> {
        let earlier = self.all_points().take_while(|it| it.written_ms < time_ms);
        earlier.last().map(|point| point.position)
    }

    /// Returns the last point before `end`.
    pub fn last_before(&self, end: LogPosition) -> Option<LogPosition> {
        let points = self.all_points().map(|point| point.position);
        points.take_while(|position| *position < end).last()
    }

    /// Returns a lower bound on the size of the log after `position`.
    pub fn bytes_after(&self, position: LogPosition) -> u64 {
        if position < self.inherited.end {
            return self.inherited.bytes_after(position) + self.bytes;
        }
        let mut points = self.all_points();
        points
            .find(|point| point.position >= position)
            .map_or(0, |point| point.bytes_after)
    }

    /// Estimates the size of the log after `version`, where `end` is its last record. Unlike `bytes_after`, this does not
    /// round to a trim point, but assumes that the records between two points have equal sizes.
    pub fn interpolate_bytes_after(&self, version: Version, end: Version) -> u64 {
        let inherited_end = self.inherited.end;
        if version <= inherited_end.version {
            return self.inherited.estimate_bytes_after(version) + self.bytes;
        }
        let point = |index: usize| {
            self.points
                .get(index)
                .map(|it| (it.position.version, it.bytes_upto))
        };
        let next = self
            .points
            .partition_point(|it| it.position.version <= version);
        let previous = next.checked_sub(1).and_then(point);
        let (from, from_bytes) = previous.unwrap_or((inherited_end.version, 0));
        let (to, to_bytes) = point(next).unwrap_or((end, self.bytes));
        let mean = (to_bytes - from_bytes) / to.0.saturating_sub(from.0).max(1);
        self.bytes - to_bytes + mean * to.0.saturating_sub(version.0)
    }

    /// Drops the points up to `base`, to which the log was trimmed.
    pub fn on_trimmed(&mut self, base: LogPosition) {
        self.inherited.on_trimmed(base);
        while self.points.front().is_some_and(|it| it.position <= base) {
            self.points.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_interpolated_between_trim_points() {
        let (zero, at) = (LogPosition::ZERO, |version| LogPosition::new(1, version));
        let mut points = TrimPoints::new(zero, zero, at(1), 0, 1_000);
        (2..=11).for_each(|version| points.on_logged(at(version), 100, 0));
        (12..=15).for_each(|version| points.on_logged(at(version), 10, 0));
        let after = |version| points.interpolate_bytes_after(Version(version), Version(15));
        assert_eq!(
            [0, 1, 8, 11, 14, 15].map(after),
            [1_040, 1_040, 340, 40, 10, 0]
        );
    }
}
