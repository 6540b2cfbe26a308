//! The byte stream between h2 and the network (above TLS). It handles all pings of the connection, in both directions.
//!
//! hyper's keep-alive must be off on such a connection, because it would never see an acknowledgement. It is also unsuitable: it closes a
//! connection whose ping waits behind a large upload. Here any received byte shows that the server is alive.

use super::frames::{Inbound, Outbound, Ping};
use super::link::{Link, RoundTrip};
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

/// A ping follows this many bytes: one frame of the default size. That is a ping a second at 130 kbit/s.
const PING_EVERY_BYTES: usize = 16 * 1024;
/// The minimum interval between other pings. Attempts that request a ping within this time share it.
const PING_PAUSE: Duration = Duration::from_millis(25);
/// The maximum number of unacknowledged pings to remember, which is more than the flow control windows allow. The
/// oldest is dropped.
const PINGS_MAX: usize = 8_192;
/// The maximum size of the queued pings and acknowledgements. Further ones are dropped.
const CONTROL_BYTES_MAX: usize = 64 * 1024;
/// At most this much of a pause between two reads counts as queueing, so that a stalled server does not look like a
/// congested link.
const BUSY_PAUSE_MAX: Duration = Duration::from_millis(200);
/// The interval of pings while no response is expected, if a connection reduces its pings. It stays well below the idle
/// timeouts of proxies.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Keeps sums of instants and settings from overflowing.
const SETTING_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);

/// A connection is pinged after `interval` of silence, and closed if nothing at all has arrived for `interval` plus `timeout`.
#[derive(Clone, Copy, Debug)]
pub struct KeepAlive {
    pub interval: Duration,
    pub timeout: Duration,
}

#[derive(Debug)]
struct SentPing {
    number: u64,
    sent: Instant,
    /// The value of [`Socket::busy_time`] when the ping was sent.
    busy_time: Duration,
    /// Whether the ping follows data, so that its acknowledgement shows the progress of an upload.
    follows_data: bool,
}

#[derive(Debug)]
pub(super) struct Socket<S> {
    stream: S,
    link: Link,
    keep_alive: Option<KeepAlive>,
    reduces_idle_pings: bool,
    timer: Pin<Box<Sleep>>,
    inbound: Inbound,
    outbound: Outbound,
    /// Pings and acknowledgements that go out at the next frame boundary.
    control: Vec<u8>,
    control_unflushed: bool,
    /// Oldest first.
    unacknowledged: VecDeque<SentPing>,
    pings_sent: u64,
    pinged_at: Instant,
    ping_requested: bool,
    written_since_ping: usize,
    read_since_ping: usize,
    received_at: Instant,
    /// The time of the first write since `received_at`.
    written_at: Option<Instant>,
    /// The total time in which bytes kept arriving.
    busy_time: Duration,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Socket<S> {
    pub fn new(
        stream: S,
        link: Link,
        keep_alive: Option<KeepAlive>,
        reduces_idle_pings: bool,
    ) -> Socket<S> {
        let now = Instant::now();
        link.on_activity(now);
        Socket {
            stream,
            link,
            keep_alive: keep_alive.map(|keep_alive| KeepAlive {
                interval: keep_alive.interval.clamp(PING_PAUSE, SETTING_MAX),
                timeout: keep_alive.timeout.min(SETTING_MAX),
            }),
            reduces_idle_pings,
            timer: Box::pin(sleep_until(now)),
            inbound: Inbound::default(),
            outbound: Outbound::default(),
            control: Vec::new(),
            control_unflushed: false,
            unacknowledged: VecDeque::new(),
            pings_sent: 0,
            pinged_at: now,
            ping_requested: false,
            written_since_ping: 0,
            read_since_ping: 0,
            received_at: now,
            written_at: None,
            busy_time: Duration::ZERO,
        }
    }

    fn on_read(&mut self, bytes: &mut [u8]) {
        let now = Instant::now();
        self.busy_time += (now - self.received_at).min(BUSY_PAUSE_MAX);
        (self.received_at, self.written_at) = (now, None);
        self.read_since_ping += bytes.len();
        let mut acknowledged = None;
        let control = &mut self.control;
        let has_response = self.inbound.on_read(bytes, |ping| match ping.is_ack {
            true => acknowledged = Some(ping.payload),
            false => enqueue(control, ping.payload, true),
        });
        let upload_advanced = acknowledged.is_some_and(|number| self.on_ack(number, now));
        if has_response || upload_advanced {
            self.link.on_activity(now);
        }
        // The oldest ping is a lower bound of the queue's delay even before its acknowledgement arrives.
        if let Some(oldest) = self.unacknowledged.front() {
            self.link
                .congestion
                .record(self.busy_time - oldest.busy_time, now);
        }
    }

    /// Returns whether an upload has advanced.
    fn on_ack(&mut self, number: u64, now: Instant) -> bool {
        let count = self.unacknowledged.partition_point(|p| p.number <= number);
        let mut follows_data = false;
        for ping in self.unacknowledged.drain(..count) {
            follows_data |= ping.follows_data;
            self.link
                .congestion
                .record(self.busy_time - ping.busy_time, now);
            self.link.on_round_trip(RoundTrip {
                sent: ping.sent,
                acknowledged: now,
            });
        }
        follows_data
    }

    fn ping(&mut self, now: Instant) {
        let follows_data = self.written_since_ping >= PING_EVERY_BYTES;
        if follows_data {
            self.written_since_ping = 0;
        }
        if self.unacknowledged.len() == PINGS_MAX {
            self.unacknowledged.pop_front();
        }
        self.pings_sent += 1;
        self.unacknowledged.push_back(SentPing {
            number: self.pings_sent,
            sent: now,
            busy_time: self.busy_time,
            follows_data,
        });
        (self.pinged_at, self.ping_requested, self.read_since_ping) = (now, false, 0);
        enqueue(&mut self.control, self.pings_sent, false);
    }

    fn next_ping(&self) -> Option<Instant> {
        if self.ping_requested {
            return Some(self.pinged_at + PING_PAUSE);
        }
        let interval = self.keep_alive?.interval;
        if self.read_since_ping >= PING_EVERY_BYTES {
            // The ping measures the queue of a download.
            return Some(self.pinged_at + interval);
        }
        let quiet_since = self.pinged_at.max(self.received_at);
        Some(match self.reduces_idle_pings && !self.link.is_awaited() {
            true => quiet_since + interval.max(IDLE_INTERVAL),
            // A request after a long silence gets a whole interval for its response.
            false => quiet_since.max(self.written_at.unwrap_or(quiet_since)) + interval,
        })
    }

    fn on_written(&mut self, bytes: usize) {
        self.written_since_ping += bytes;
        self.written_at.get_or_insert_with(Instant::now);
        if let Some(at) = self.next_ping().filter(|at| *at < self.timer.deadline()) {
            self.timer.as_mut().reset(at);
        }
    }

    /// Returns the time at which the connection counts as broken unless something arrives. A ping always gets its full
    /// timeout, even if this process was suspended and sent it late.
    fn expiry(&self, now: Instant) -> Option<Instant> {
        let (keep_alive, oldest) = (self.keep_alive?, self.unacknowledged.front()?);
        let since = oldest.sent.max(self.received_at + keep_alive.interval);
        Some(since + self.link.congestion.extend(keep_alive.timeout, now))
    }

    /// Runs while there is nothing to read: sends the pings that are due, and fails if the server has been silent for too long.
    fn poll_idle(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.ping_requested |= self.link.take_ping_request(cx.waker());
        loop {
            let now = Instant::now();
            if self.next_ping().is_some_and(|at| at <= now) {
                self.ping(now);
            }
            // After a failed write, the next read returns what the server has sent last, or a better error.
            let _ = self.poll_control(cx);
            let expiry = self.expiry(now);
            if expiry.is_some_and(|at| at <= now) {
                let why = "keep-alive timed out";
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, why)));
            }
            let Some(wake_at) = self.next_ping().into_iter().chain(expiry).min() else {
                return Poll::Pending;
            };
            // Every read moves `wake_at` later. One early wake-up costs less than following each move.
            if wake_at < self.timer.deadline() || self.timer.is_elapsed() {
                self.timer.as_mut().reset(wake_at);
            }
            ready!(self.timer.as_mut().poll(cx));
        }
    }

    /// Writes and flushes the waiting control frames. Inside a frame they wait for h2's next write or flush.
    fn poll_control(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.has_control() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.control))?;
            self.on_control_written(written)?;
        }
        if self.control_unflushed {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.control_unflushed = false;
        }
        Poll::Ready(Ok(()))
    }

    fn has_control(&self) -> bool {
        !self.control.is_empty() && self.outbound.at_boundary()
    }

    /// Returns how many of the written bytes came after the control frames.
    fn on_control_written(&mut self, written: usize) -> io::Result<usize> {
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        let control = written.min(self.control.len());
        self.control.drain(..control);
        self.control_unflushed = true;
        Ok(written - control)
    }

    /// Writes the waiting control frames and the first of `slices` with one system call.
    fn poll_write_after_control(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        while self.has_control() {
            // h2 writes a frame's header and its payload.
            let slice = |at: usize| slices.get(at).copied().unwrap_or(IoSlice::new(&[]));
            let all = [IoSlice::new(&self.control), slice(0), slice(1)];
            let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, &all))?;
            match self.on_control_written(written)? {
                0 => {}
                written => return Poll::Ready(Ok(written)),
            }
        }
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }
}

fn enqueue(control: &mut Vec<u8>, payload: u64, is_ack: bool) {
    if control.len() < CONTROL_BYTES_MAX {
        control.extend(Ping { payload, is_ack }.encode());
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Socket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        if Pin::new(&mut self.stream)
            .poll_read(cx, buffer)?
            .is_pending()
        {
            return self.poll_idle(cx);
        }
        self.on_read(&mut buffer.filled_mut()[start..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Socket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.written_since_ping >= PING_EVERY_BYTES && self.outbound.at_boundary() {
            self.ping(Instant::now());
        }
        let written = ready!(self.poll_write_after_control(cx, slices))?;
        self.on_written(written);
        let mut left = written;
        for slice in slices {
            let count = left.min(slice.len());
            self.outbound.on_written(&slice[..count]);
            left -= count;
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_control(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::super::link::Congestion;
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns a socket whose last ping was 60 s ago.
    fn socket(reduces_idle_pings: bool) -> Socket<tokio::io::DuplexStream> {
        let (interval, timeout) = (SECOND, SECOND);
        let (link, keep_alive) = (
            Link::new(Congestion::default()),
            KeepAlive { interval, timeout },
        );
        let mut socket = Socket::new(
            tokio::io::duplex(1).0,
            link,
            Some(keep_alive),
            reduces_idle_pings,
        );
        socket.pinged_at -= 60 * SECOND;
        socket
    }

    fn receive_data(socket: &mut Socket<tokio::io::DuplexStream>, bytes: u16) {
        let [high, low] = bytes.to_be_bytes();
        let head = [0, high, low, 0, 0, 0, 0, 0, 1];
        socket.on_read(&mut [&head[..], &vec![0; bytes.into()]].concat());
    }

    #[tokio::test]
    async fn a_stream_is_pinged_after_silence_or_during_a_download() {
        let mut socket = socket(false);
        receive_data(&mut socket, 100);
        assert_eq!(socket.next_ping(), Some(socket.received_at + SECOND));
        receive_data(&mut socket, 16 * 1024);
        assert_eq!(socket.next_ping(), Some(socket.pinged_at + SECOND));
    }

    #[tokio::test]
    async fn a_connection_for_requests_is_rarely_pinged_unless_a_response_is_late() {
        let mut socket = socket(true);
        socket.received_at -= 5 * SECOND;
        assert_eq!(socket.next_ping(), Some(socket.received_at + IDLE_INTERVAL));
        let link = socket.link.clone();
        let awaiting = link.await_response();
        socket.on_written(100);
        let sent = socket.written_at.unwrap();
        socket.on_written(100);
        assert_eq!(socket.next_ping(), Some(sent + SECOND));
        receive_data(&mut socket, 100);
        assert_eq!(socket.next_ping(), Some(socket.received_at + SECOND));
        drop(awaiting);
        assert_eq!(socket.next_ping(), Some(socket.received_at + IDLE_INTERVAL));
    }
}
