//! Limits the bytes that an import has in flight to what the link delivers well within the deadline.
//!
//! The deadline of a request also runs while it queues behind the import's other requests. Without this limit, a large import over a slow
//! link would fail although every single request is quick.

use parking_lot::Mutex;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// The first and the smallest window: two seconds at 1 Mbit/s. A larger request is sent alone.
const WINDOW_BYTES_MIN: u64 = 256 * 1024;
/// The window holds what is delivered in this fraction of the deadline. The rest is left for retries.
const DEADLINE_SHARE: u32 = 4;

#[derive(Debug)]
pub struct SendWindow {
    deadline: Duration,
    state: Mutex<State>,
    /// Held by the request that is next, so that small requests do not starve a large one.
    next: tokio::sync::Mutex<()>,
    freed: Notify,
}

#[derive(Debug)]
struct State {
    window: u64,
    in_flight: u64,
    delivered: u64,
}

impl SendWindow {
    pub fn new(deadline: Duration) -> SendWindow {
        SendWindow {
            deadline,
            state: Mutex::new(State::new()),
            next: tokio::sync::Mutex::default(),
            freed: Notify::new(),
        }
    }

    /// Starts `request` when its bytes fit into the window.
    pub async fn send<F: Future>(&self, bytes: u64, request: F) -> F::Output {
        let delivered_before = self.admit(bytes).await;
        let began = Instant::now();
        let output = request.await;
        let share = (self.deadline / DEADLINE_SHARE).div_duration_f64(began.elapsed());
        self.state.lock().complete(bytes, delivered_before, share);
        self.freed.notify_one();
        output
    }

    async fn admit(&self, bytes: u64) -> u64 {
        let _next = self.next.lock().await;
        loop {
            let admitted = self.state.lock().admit(bytes);
            match admitted {
                Some(delivered) => return delivered,
                None => self.freed.notified().await,
            }
        }
    }
}

impl State {
    fn new() -> State {
        State {
            window: WINDOW_BYTES_MIN,
            in_flight: 0,
            delivered: 0,
        }
    }

    /// Returns the bytes delivered so far, or `None` if the request has to wait.
    fn admit(&mut self, bytes: u64) -> Option<u64> {
        if self.in_flight > 0 && self.in_flight + bytes > self.window {
            return None;
        }
        self.in_flight += bytes;
        Some(self.delivered)
    }

    /// Records a completed request and resizes the window. `share` is the time that a full window may take, divided by
    /// the time that this request took. The window at most doubles per round trip.
    fn complete(&mut self, bytes: u64, delivered_before: u64, share: f64) {
        self.in_flight -= bytes;
        self.delivered += bytes;
        let deliverable = ((self.delivered - delivered_before) as f64 * share) as u64;
        self.window = deliverable.clamp(WINDOW_BYTES_MIN, self.window + bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    /// Sends 2,000 requests over a link with a round trip of 20 ms and a deadline of 10 s. Returns the seconds that the slowest request
    /// and all requests took.
    fn import(bytes: u64, bytes_per_second: f64) -> (f64, f64) {
        let (mut state, mut flying) = (State::new(), VecDeque::new());
        let (mut left, mut now, mut link_free, mut slowest) = (2_000, 0.0_f64, 0.0_f64, 0.0_f64);
        loop {
            while left > 0
                && let Some(delivered) = state.admit(bytes)
            {
                link_free = link_free.max(now) + bytes as f64 / bytes_per_second;
                flying.push_back((now, link_free + 0.02, delivered));
                left -= 1;
            }
            let Some((began, ended, delivered)) = flying.pop_front() else {
                return (slowest, now);
            };
            (now, slowest) = (ended, slowest.max(ended - began));
            state.complete(bytes, delivered, 2.5 / (ended - began));
        }
    }

    #[test]
    fn the_link_is_kept_busy_and_no_request_queues_until_its_deadline() {
        for bytes in [10_000, 100_000, 1_000_000] {
            for rate in [125e3, 625e3, 100e6] {
                let (slowest, total) = import(bytes, rate);
                let alone = bytes as f64 / rate;
                assert!(slowest < alone.max(5.0) + 0.1, "{bytes} {rate}: {slowest}");
                assert!(
                    total < 2_000.0 * alone * 1.05 + 0.2,
                    "{bytes} {rate}: {total}"
                );
            }
        }
    }
}
