//! Detects stalls of the process, so that a request's deadline counts from its arrival and not from when it was read.
//!
//! After a freeze, the process finds requests that waited in socket buffers, and whose senders may have timed out. Each
//! thread therefore records a periodic beat. A request that is read right after a gap in the beats counts from the
//! start of the gap.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use understudy_protocol::time::{Duration as CoreDuration, Instant};
use understudy_runtime::clock;

const BEAT_INTERVAL: Duration = Duration::from_millis(50);
/// The shortest gap that counts as a stall. Shorter gaps are normal on a busy machine.
const GAP_MIN: CoreDuration = CoreDuration::from_millis(250);
/// The time after a gap during which requests that waited in the gap may still be read.
const DRAIN_TIME: CoreDuration = CoreDuration::from_millis(250);

/// The beats of all threads that read requests.
#[derive(Debug)]
pub struct StallDetector(Vec<Beat>);

/// The beats of one thread.
#[derive(Debug)]
struct Beat {
    last: AtomicU64,
    /// The start and the end of the last gap, or zeros.
    gap_from: AtomicU64,
    gap_until: AtomicU64,
}

impl StallDetector {
    pub fn new(threads: usize, now: Instant) -> StallDetector {
        StallDetector((0..threads).map(|_| Beat::new(now)).collect())
    }

    /// Records the beats of `thread`. Must run on that thread.
    pub(super) async fn run(&self, thread: usize) {
        loop {
            self.0[thread].beat_at(clock::now());
            tokio::time::sleep(BEAT_INTERVAL).await;
        }
    }

    /// Returns the earliest time at which a request that is read now can have arrived, on any thread.
    pub fn arrived(&self, now: Instant) -> Instant {
        let beats = self.0.iter();
        beats.map(|beat| beat.arrived(now)).min().unwrap_or(now)
    }
}

impl Beat {
    fn new(now: Instant) -> Beat {
        Beat {
            last: AtomicU64::new(now.0),
            gap_from: AtomicU64::new(0),
            gap_until: AtomicU64::new(0),
        }
    }

    fn beat_at(&self, now: Instant) {
        let last = Instant(self.last.swap(now.0, Relaxed));
        if now.since(last) > GAP_MIN {
            self.gap_from.store(last.0, Relaxed);
            self.gap_until.store(now.0, Relaxed);
        }
    }

    fn arrived(&self, now: Instant) -> Instant {
        let last = Instant(self.last.load(Relaxed));
        if now.since(last) > GAP_MIN {
            return last;
        }
        let gap_until = Instant(self.gap_until.load(Relaxed));
        match gap_until > Instant::ZERO && now.since(gap_until) < DRAIN_TIME {
            true => Instant(self.gap_from.load(Relaxed)),
            false => now,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_read_after_a_freeze_count_from_its_start() {
        let at = |ms| Instant::ZERO + CoreDuration::from_millis(ms);
        let detector = StallDetector::new(2, at(1_000));
        let beat_at = |now| detector.0.iter().for_each(|beat| beat.beat_at(now));
        beat_at(at(1_020));
        assert_eq!(detector.arrived(at(1_030)), at(1_030));
        // After a freeze of eight seconds, requests are read before the next beat, right after it, and later.
        assert_eq!(detector.arrived(at(9_000)), at(1_020));
        beat_at(at(9_001));
        assert_eq!(detector.arrived(at(9_100)), at(1_020));
        beat_at(at(9_021));
        assert_eq!(detector.arrived(at(9_022)), at(1_020));
        beat_at(at(9_250));
        assert_eq!(detector.arrived(at(9_252)), at(9_252));
        // Only one of the threads stalls.
        detector.0[1].beat_at(at(9_500));
        assert_eq!(detector.arrived(at(9_510)), at(9_250));
    }
}
