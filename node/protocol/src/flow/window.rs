//! The send window of one connection: how many bytes may be in flight, sized by the measured rate.
//!
//! The sender asks the peer to confirm some of its batches with a *receipt*. Each receipt gives a round-trip time and a
//! rate. The window aims at
//!
//! ```text
//! rate * (round trip of the empty link + QUEUE_DELAY)
//! ```
//!
//! which keeps the link busy and delays a new message by about [`QUEUE_DELAY`].
//!
//! The rate leaves out the longest pause between two receipts. A slow link spaces all receipts evenly, so its rate stays the same. A
//! long link with a small window, or a receiver that was busy for a moment, causes one pause, which says nothing about the link.

use crate::time::{Duration, Instant};
use std::collections::VecDeque;

/// How long data may queue in the network.
const QUEUE_DELAY: Duration = Duration::from_millis(50);
/// The window before any measurement: about [`QUEUE_DELAY`] at 10 Mbit/s.
const INITIAL_BYTES: usize = 64 * 1024;
const BYTES_MIN: usize = 16 * 1024;
/// The receiver's HTTP/2 window. Anything more would wait in the sender's HTTP/2 library, in front of live records.
pub(super) const BYTES_MAX: usize = 4 * 1024 * 1024;
/// Smaller pieces would cost more in headers and receipts than they save in delay.
const PIECE_BYTES_MIN: usize = 2 * 1024;
/// A receipt is requested at least this often while anything is sent, to follow the round trip of an idle link.
const RECEIPT_EVERY: Duration = Duration::from_millis(100);
/// The round trip of the empty link is the least of this many samples, so that it follows a route that becomes longer.
const BASE_SAMPLES: u32 = 8;
/// After this time without use, the measured rate may be out of date.
const IDLE_TIMEOUT: Duration = Duration::from_millis(2_000);

#[derive(Debug)]
pub(super) struct SendWindow {
    size: usize,
    /// Bytes since the start of the connection. `delivered <= requested <= sent`.
    sent: u64,
    /// The value of `sent` at the last receipt request.
    requested: u64,
    delivered: u64,
    /// The batches whose receipts are outstanding, oldest first.
    outstanding: VecDeque<Request>,
    last_request: Option<Instant>,
    /// The receipts that arrived while the last receipted batch was in flight, with `delivered` after each.
    receipts: VecDeque<(Instant, u64)>,
    /// The round trip of the empty link.
    base_rtt: Option<Duration>,
    /// The number of empty-link samples since `base_rtt` was last replaced, and their minimum.
    next_base: Option<(u32, Duration)>,
    /// When at least half of the window was last in use.
    used_at: Option<Instant>,
}

/// A batch that asked for a receipt.
#[derive(Clone, Copy, Debug)]
struct Request {
    at: Instant,
    /// `sent` with this batch, which is also the number of its receipt.
    sent: u64,
    /// `delivered` when the batch was sent.
    delivered: u64,
    link_was_empty: bool,
}

impl SendWindow {
    pub fn new() -> SendWindow {
        SendWindow {
            size: INITIAL_BYTES,
            sent: 0,
            requested: 0,
            delivered: 0,
            outstanding: VecDeque::new(),
            last_request: None,
            receipts: VecDeque::new(),
            base_rtt: None,
            next_base: None,
            used_at: None,
        }
    }

    pub fn size(&self) -> usize {
        self.size
    }

    /// Returns whether another batch may be sent. A batch that a writer waits for (`awaited`) may exceed the window by
    /// half, so that it does not wait for the receipts of a catch-up.
    pub fn has_capacity(&self, awaited: bool) -> bool {
        let reserve = if awaited { self.size / 2 } else { 0 };
        // Without an outstanding receipt nothing would ever open the window.
        self.outstanding.is_empty() || self.in_flight() < self.size + reserve
    }

    /// Returns whether this many more bytes fit into the window.
    #[inline]
    pub fn fits(&self, bytes: usize) -> bool {
        self.in_flight() + bytes <= self.size
    }

    /// Returns the batch size: the bytes that the link carries in a quarter of [`QUEUE_DELAY`].
    pub fn piece_bytes(&self) -> usize {
        (self.share_of(QUEUE_DELAY) / 4).max(PIECE_BYTES_MIN)
    }

    pub fn last_receipt(&self) -> Option<Instant> {
        self.receipts.back().map(|(at, _)| *at)
    }

    /// After a long pause the link may be slower. Only the part of the window that covers the round trip is kept.
    pub fn restart_if_unused(&mut self, now: Instant) {
        if self
            .used_at
            .take_if(|at| now.since(*at) > IDLE_TIMEOUT)
            .is_some()
        {
            let rtt_bytes = self.share_of(self.base_rtt.unwrap_or(Duration::ZERO));
            self.size = self.size.min(rtt_bytes.max(INITIAL_BYTES));
        }
    }

    /// Records a sent batch. Returns the number of the receipt that the batch must request, if any.
    pub fn on_sent(&mut self, bytes: usize, now: Instant) -> Option<u64> {
        let link_was_empty = self.in_flight() <= BYTES_MIN;
        self.sent += bytes as u64;
        if self.in_flight() >= self.size / 2 {
            self.used_at = Some(now);
        }
        let is_due = |last: Instant| now.since(last) >= RECEIPT_EVERY;
        let unrequested = (self.sent - self.requested) as usize;
        if unrequested < self.piece_bytes() / 2 && !self.last_request.is_none_or(is_due) {
            return None;
        }
        (self.requested, self.last_request) = (self.sent, Some(now));
        self.outstanding.push_back(Request {
            at: now,
            sent: self.sent,
            delivered: self.delivered,
            link_was_empty,
        });
        Some(self.sent)
    }

    /// The peer has received the batch that asked for this receipt, and all before it. Unknown numbers are ignored.
    pub fn on_receipt(&mut self, number: u64, now: Instant) {
        let Some(index) = self.outstanding.iter().position(|it| it.sent == number) else {
            return;
        };
        let request = self.outstanding[index];
        self.outstanding.drain(..=index);
        let confirmed = (request.sent - self.delivered) as usize;
        self.delivered = request.sent;
        self.receipts.retain(|(_, upto)| *upto > request.delivered);
        self.receipts.push_back((now, self.delivered));
        let base = self.measure_base(now.since(request.at), request.link_was_empty);
        self.resize(request, confirmed, base, now);
    }

    fn measure_base(&mut self, round_trip: Duration, link_was_empty: bool) -> Duration {
        let mut base = self
            .base_rtt
            .map_or(round_trip, |base| base.min(round_trip));
        if link_was_empty {
            let (samples, min_rtt) = self.next_base.take().unwrap_or((0, round_trip));
            let (samples, min_rtt) = (samples + 1, min_rtt.min(round_trip));
            match samples < BASE_SAMPLES {
                true => self.next_base = Some((samples, min_rtt)),
                false => base = min_rtt,
            }
        }
        *self.base_rtt.insert(base)
    }

    fn resize(&mut self, request: Request, confirmed: usize, base: Duration, now: Instant) {
        let target = self.carried_in(base + QUEUE_DELAY, request, now);
        let is_queued = now.since(request.at) > base + QUEUE_DELAY;
        // A few small batches that are late do not show a rate.
        let shows_rate =
            self.receipts.len() >= 3 && request.sent - request.delivered > BYTES_MIN as u64;
        if is_queued && shows_rate {
            self.size = self.size.min(target);
        } else if !is_queued && self.used_at.is_some_and(|at| at >= request.at) {
            // A short link doubles its window in a round trip. A long one cannot afford many round trips.
            let gain = (1 + 5 * base.0 / QUEUE_DELAY.0).min(7) as usize;
            self.size = target.clamp(self.size, self.size + gain * confirmed);
        }
        self.size = self.size.clamp(BYTES_MIN, BYTES_MAX);
    }

    /// The bytes that the link carries in that time, by the receipts that arrived while the batch was in flight.
    fn carried_in(&self, time: Duration, request: Request, now: Instant) -> usize {
        let mut previous = (request.at, request.delivered);
        let (mut pause, mut after_pause) = (Duration::ZERO, 0);
        for (at, upto) in self.receipts.iter().copied() {
            if at.since(previous.0) >= pause {
                (pause, after_pause) = (at.since(previous.0), upto - previous.1);
            }
            previous = (at, upto);
        }
        let (bytes, took) = (request.sent - request.delivered, now.since(request.at));
        let carried = |bytes: u64, took: Duration| bytes.saturating_mul(time.0) / took.0.max(1);
        let without_pause = carried(bytes - after_pause, took.saturating_sub(pause));
        let most = carried(bytes, took).max(without_pause);
        most.min(BYTES_MAX as u64) as usize
    }

    /// The part of the window that the link carries in that time.
    fn share_of(&self, time: Duration) -> usize {
        let total = self.base_rtt.unwrap_or(Duration::ZERO) + QUEUE_DELAY;
        (self.size as u64 * time.0 / total.0) as usize
    }

    #[inline]
    fn in_flight(&self) -> usize {
        (self.sent - self.delivered) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A sender that always has data, in simulated time.
    struct Transfer {
        window: SendWindow,
        now: Instant,
        busy_until: Instant,
        receipts: VecDeque<(Instant, u64)>,
    }

    impl Transfer {
        fn new() -> Transfer {
            Transfer {
                window: SendWindow::new(),
                now: Instant::ZERO,
                busy_until: Instant::ZERO,
                receipts: VecDeque::new(),
            }
        }

        /// Runs for five seconds, and returns the bytes delivered in a second. The receiver reads once every `reads_ms`.
        fn run(&mut self, bytes_per_second: u64, round_trip_ms: u64, reads_ms: u64) -> u64 {
            let (end, before) = (self.now + Duration(5_000_000), self.window.delivered);
            while self.now < end {
                while self.window.has_capacity(false) {
                    let bytes = self.window.piece_bytes();
                    let takes = Duration(1_000_000).scale(bytes as u64, bytes_per_second);
                    self.busy_until = self.busy_until.max(self.now) + takes;
                    let back = self.busy_until + Duration::from_millis(round_trip_ms);
                    let back = back.next_beat(Duration::from_millis(reads_ms));
                    let receipt = self.window.on_sent(bytes, self.now);
                    self.receipts.extend(receipt.map(|number| (back, number)));
                }
                let (at, number) = self.receipts.pop_front().unwrap();
                self.now = self.now.max(at);
                self.window.on_receipt(number, self.now);
            }
            (self.window.delivered - before) / 5
        }

        fn queue_ms(&self) -> u64 {
            self.busy_until.since(self.now).as_millis()
        }
    }

    #[test]
    fn the_window_follows_a_rate_that_changes() {
        for round_trip_ms in [0, 30, 200] {
            let mut transfer = Transfer::new();
            for rate in [12_500_000, 1_000_000, 5_000_000, 250_000] {
                // The data in flight at the old rate has to drain first.
                transfer.run(rate, round_trip_ms, 1);
                transfer.run(rate, round_trip_ms, 1);
                let (delivered, queue) =
                    (transfer.run(rate, round_trip_ms, 1), transfer.queue_ms());
                assert!(
                    delivered >= rate * 9 / 10 && queue <= 150,
                    "{delivered} of {rate} B/s at {round_trip_ms} ms, with a queue of {queue} ms"
                );
            }
        }
    }

    #[test]
    fn a_busy_receiver_is_not_mistaken_for_a_slow_link() {
        let mut transfer = Transfer::new();
        transfer.run(1_000_000_000, 0, 1);
        transfer.run(1_000_000_000, 0, 150);
        assert!(
            transfer.window.size() > BYTES_MAX / 2,
            "{:?}",
            transfer.window
        );
    }

    #[test]
    fn an_unused_window_of_a_short_link_starts_small_again() {
        let mut transfer = Transfer::new();
        transfer.run(10_000_000_000, 0, 1);
        assert_eq!(transfer.window.size(), BYTES_MAX);
        transfer
            .window
            .restart_if_unused(transfer.now + IDLE_TIMEOUT + IDLE_TIMEOUT);
        assert!(transfer.window.size() <= 2 * INITIAL_BYTES);
    }

    #[test]
    fn a_receipt_that_was_not_requested_changes_nothing() {
        let mut window = SendWindow::new();
        let number = window.on_sent(INITIAL_BYTES, Instant::ZERO).unwrap();
        window.on_receipt(number + 1, Instant(1));
        assert!(!window.has_capacity(false));
        window.on_receipt(number, Instant(1));
        window.on_receipt(number, Instant(2));
        assert_eq!(window.in_flight(), 0);
    }
}
