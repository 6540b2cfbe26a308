//! Estimates when a stream's messages would have arrived without network delay. Their deadlines count from that time.
//!
//! A partitioned network buffers sent data and delivers it after healing, long after the sender has timed out. Each
//! message carries its send time as an offset from the start of the stream, on the sender's clock. A message that took
//! longer than the others was delayed. Only durations are compared, so the clocks need the same rate but not the same
//! time.

use understudy_protocol::time::{Duration, Instant};

/// The normal variation of transit times, which does not count as delay.
const JITTER: Duration = Duration::from_millis(100);
/// Two clocks drift apart by at most the elapsed time divided by this number.
const DRIFT_DIVISOR: u64 = 1_000;

#[derive(Debug)]
pub(super) struct Arrivals {
    /// The local time at which an undelayed message with send offset 0 would have arrived.
    baseline: Instant,
    /// The time of the last adjustment of `baseline`.
    adjusted_at: Instant,
}

impl Arrivals {
    pub fn new(opened: Instant) -> Arrivals {
        Arrivals {
            baseline: opened,
            adjusted_at: opened,
        }
    }

    /// Returns the effective arrival time of a message. `sent` is its offset from the start of the stream, on the
    /// sender's clock.
    pub fn on_message(&mut self, now: Instant, sent: Duration) -> Instant {
        // The sender's offset is untrusted, and is capped at the age of the local clock.
        let sent = sent.min(now.since(Instant::ZERO));
        let expected = self.baseline + sent;
        let drift = Duration(now.since(self.adjusted_at).0 / DRIFT_DIVISOR);
        let delay = now.since(expected);
        if delay > drift + JITTER {
            return expected + drift;
        }
        self.baseline = match now < expected {
            // The earlier messages were delayed themselves, so the baseline moves back.
            true => now - sent,
            false => self.baseline + delay.min(drift),
        };
        self.adjusted_at = now;
        now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn at(at: u64) -> Instant {
        Instant::ZERO + ms(at)
    }

    #[test]
    fn a_delayed_message_gets_its_undelayed_arrival_time() {
        let mut arrivals = Arrivals::new(at(50_000));
        assert_eq!(arrivals.on_message(at(50_003), ms(1)), at(50_003));
        assert_eq!(arrivals.on_message(at(51_040), ms(1_000)), at(51_040));
        // The message is sent two seconds after the start, and delayed by twenty.
        let held = arrivals.on_message(at(72_000), ms(2_000));
        assert!(at(52_000) <= held && held < at(52_100), "{held:?}");
        assert_eq!(arrivals.on_message(at(72_005), ms(22_000)), at(72_005));
    }

    #[test]
    fn clock_drift_does_not_count_as_delay() {
        let mut arrivals = Arrivals::new(at(0));
        for minute in 1..10_000 {
            // The sender's clock loses 0.05 %, which adds up to five minutes over this week.
            let (now, sent) = (at(minute * 60_000), ms(minute * 59_970));
            assert_eq!(arrivals.on_message(now, sent), now);
        }
    }

    #[test]
    fn the_baseline_is_corrected_if_the_first_message_was_delayed() {
        let mut arrivals = Arrivals::new(at(9_000));
        assert_eq!(arrivals.on_message(at(9_000), ms(1)), at(9_000));
        assert_eq!(arrivals.on_message(at(9_010), ms(5_000)), at(9_010));
        let held = arrivals.on_message(at(12_000), ms(6_000));
        assert!(held < at(10_100), "{held:?}");
    }
}
