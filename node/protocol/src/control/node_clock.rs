//! A node's cluster time, which it gets from the leader and hands on to the next one.

use super::message::{AcceptedHeartbeat, TimeReport};
use super::time_bounds::{TimeBounds, drift};
use crate::time::{ClusterTime, Instant};

/// A node's bounds on the managers' clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeClock {
    /// The bounds, and the term of the leader that sent them.
    bounds: Option<(TimeBounds, u64)>,
    /// The stamp of the last response.
    stamp: Instant,
    /// The term of that response.
    stamp_term: u64,
    /// The local time at which that response arrived.
    stamped_at: Instant,
}

impl NodeClock {
    /// Takes the response to a heartbeat that was sent at `sent`.
    pub(super) fn on_response(
        &mut self,
        response: &AcceptedHeartbeat,
        sent: Instant,
        now: Instant,
    ) {
        (self.stamp, self.stamp_term, self.stamped_at) = (response.stamp, response.term, now);
        if response.clock_ms == 0 {
            return;
        }
        let time = ClusterTime {
            earliest_ms: response.clock_ms,
            // A leader of an earlier release sends no spread, and rounds down.
            latest_ms: response
                .clock_ms
                .saturating_add(response.clock_spread_ms.max(1)),
        };
        let new = TimeBounds::new(time, sent, now);
        let bounds = self
            .bounds
            .map_or(new, |(old, _)| new.narrowed_by(old, now));
        self.bounds = Some((bounds, response.term));
    }

    /// Returns the time on the managers' clock, or `None` until a leader has sent it.
    pub fn time(&self, now: Instant) -> Option<ClusterTime> {
        self.bounds.map(|(bounds, _)| bounds.at(now))
    }

    pub(super) fn report(&self, now: Instant) -> Option<TimeReport> {
        let (bounds, source_term) = self.bounds?;
        let elapsed = now.since(self.stamped_at);
        Some(TimeReport {
            time: bounds.at(now),
            source_term,
            stamp: self.stamp + elapsed - drift(elapsed),
            stamp_term: self.stamp_term,
        })
    }
}
