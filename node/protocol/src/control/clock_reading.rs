//! A node's reading of the managers' clock, which the node continues on its own monotonic clock.

use crate::time::{ClusterTime, Instant};

/// The leader's clock showed `ms` at some moment between `sent` and `received`.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClockReading {
    ms: u64,
    sent: Instant,
    received: Instant,
}

impl ClockReading {
    /// Takes the reading from the response to a heartbeat. Returns `None` if the leader sent none.
    pub(super) fn new(ms: u64, sent: Instant, received: Instant) -> Option<ClockReading> {
        (ms > 0).then_some(ClockReading { ms, sent, received })
    }

    pub(super) fn at(self, now: Instant) -> ClusterTime {
        // The reading and the elapsed time are each rounded down by less than a millisecond.
        const ROUNDING_MS: u64 = 2;
        ClusterTime {
            earliest_ms: self.ms + now.since(self.received).as_millis(),
            latest_ms: self.ms + now.since(self.sent).as_millis() + ROUNDING_MS,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_response_widens_the_bounds() {
        let ms = |ms: u64| Instant(ms * 1_000);
        assert!(ClockReading::new(0, ms(0), ms(1)).is_none());
        let reading = ClockReading::new(70_000, ms(1_000), ms(6_000)).unwrap();
        let time = reading.at(ms(6_100));
        assert_eq!((time.earliest_ms, time.latest_ms), (70_100, 75_102));
        assert_eq!(time.remaining_ms(80_000), 4_898);
        assert_eq!(time.remaining_ms(70_101), 1);
        assert_eq!(time.remaining_ms(70_100), 0);
    }
}
