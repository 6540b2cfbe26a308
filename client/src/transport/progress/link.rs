//! The observations of a channel's socket, shared with the attempts that wait on the channel. They survive reconnects.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::Duration;
use tokio::time::Instant;

/// A shorter queueing delay fits within the ordinary timeouts, and does not extend them.
const QUEUE_DELAY_MIN: Duration = Duration::from_millis(250);
/// A measurement stays valid for the slack that it gives plus this time. Within this time, a busy connection measures
/// again.
const MEASUREMENT_LIFETIME: Duration = Duration::from_secs(2);
/// A timeout is extended by at most this multiple of itself.
const SLACK_FACTOR_MAX: u32 = 3;

/// How long data currently waits in the queues of a saturated link. Clones share it.
///
/// On such a link silence does not prove a failure: a lost packet stops the stream until its retransmission has passed the queue, and a new
/// connection waits in the same queue. So timeouts are extended by twice the measured delay. All connections of a client share the
/// measurement, because the bottleneck is usually on the client's side.
#[derive(Clone, Debug, Default)]
pub struct Congestion(Arc<Mutex<Option<Slack>>>);

/// The time that is added to timeouts because of congestion.
#[derive(Clone, Copy, Debug)]
struct Slack {
    amount: Duration,
    expires: Instant,
}

impl Congestion {
    /// Records that a ping has waited for `delay` while other data kept arriving.
    pub(super) fn record(&self, delay: Duration, now: Instant) {
        if delay < QUEUE_DELAY_MIN {
            return;
        }
        let amount = 2 * delay;
        let mut slack = lock(&self.0);
        // A larger slack stays until it is about to expire.
        let renewal = now + MEASUREMENT_LIFETIME;
        if slack.is_none_or(|slack| amount >= slack.amount || renewal > slack.expires) {
            let expires = renewal + amount;
            *slack = Some(Slack { amount, expires });
        }
    }

    /// Returns `timeout`, extended while the link is congested.
    pub(super) fn extend(&self, timeout: Duration, now: Instant) -> Duration {
        let slack = lock(&self.0).filter(|slack| now < slack.expires);
        let slack = slack.map_or(Duration::ZERO, |slack| slack.amount);
        timeout.saturating_add(slack.min(timeout.saturating_mul(SLACK_FACTOR_MAX)))
    }
}

/// A ping that the server has acknowledged.
#[derive(Clone, Copy, Debug)]
pub(super) struct RoundTrip {
    pub sent: Instant,
    pub acknowledged: Instant,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LinkState {
    /// The last time that a request or a response made progress. Keep-alive pings do not count.
    pub active_at: Option<Instant>,
    pub last_round_trip: Option<RoundTrip>,
}

#[derive(Debug, Default)]
struct Shared {
    state: LinkState,
    ping_requested: bool,
    /// Wakes the task that reads the socket.
    reader: Option<Waker>,
}

/// Clones share the state.
#[derive(Clone, Debug)]
pub(super) struct Link {
    shared: Arc<Mutex<Shared>>,
    /// The number of [`Awaiting`] values.
    awaited: Arc<AtomicUsize>,
    pub congestion: Congestion,
}

/// Exists while an attempt waits for its response.
pub(crate) struct Awaiting<'a>(&'a AtomicUsize);

impl Drop for Awaiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl Link {
    pub fn new(congestion: Congestion) -> Link {
        Link {
            shared: Arc::default(),
            awaited: Arc::default(),
            congestion,
        }
    }

    /// Call this before the request is sent, because the socket's write sets the timer of the next ping.
    pub fn await_response(&self) -> Awaiting<'_> {
        self.awaited.fetch_add(1, Relaxed);
        Awaiting(&self.awaited)
    }

    pub fn is_awaited(&self) -> bool {
        self.awaited.load(Relaxed) > 0
    }

    pub fn state(&self) -> LinkState {
        lock(&self.shared).state
    }

    pub fn on_activity(&self, now: Instant) {
        lock(&self.shared).state.active_at = Some(now);
    }

    pub fn on_round_trip(&self, round_trip: RoundTrip) {
        lock(&self.shared).state.last_round_trip = Some(round_trip);
    }

    /// Makes the socket send a ping soon.
    pub fn request_ping(&self) {
        let reader = {
            let mut shared = lock(&self.shared);
            shared.ping_requested = true;
            shared.reader.take()
        };
        reader.into_iter().for_each(Waker::wake);
    }

    /// Whether a ping was requested since the last call. The next request wakes `reader`.
    pub fn take_ping_request(&self, reader: &Waker) -> bool {
        let mut shared = lock(&self.shared);
        let known = shared.reader.as_ref();
        if !known.is_some_and(|known| known.will_wake(reader)) {
            shared.reader = Some(reader.clone());
        }
        std::mem::take(&mut shared.ping_requested)
    }
}

/// Every update leaves the value consistent, so a panic elsewhere does not invalidate it.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_long_queue_extends_timeouts_and_within_a_bound() {
        let (congestion, now) = (Congestion::default(), Instant::now());
        let ms = Duration::from_millis;
        let extended = |after: u64| congestion.extend(ms(1_000), now + ms(after));
        congestion.record(ms(200), now);
        assert_eq!(extended(0), ms(1_000));
        congestion.record(ms(800), now);
        congestion.record(ms(300), now);
        assert_eq!(extended(0), ms(2_600));
        congestion.record(ms(300), now + ms(3_000));
        assert_eq!(extended(4_000), ms(1_600));
        assert_eq!(extended(6_000), ms(1_000));
        congestion.record(ms(60_000), now + ms(6_000));
        assert_eq!(extended(6_000), ms(4_000));
    }
}
