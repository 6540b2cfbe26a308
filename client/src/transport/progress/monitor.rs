//! Tracks the request body and the response body of a call, and ends the call when it stalls.

use super::link::{Awaiting, Link, lock};
use super::stall::{AttemptLimit, CallState, Stall, Verdict};
use hyper::body::{Body as HttpBody, Frame};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Bytes};

/// Tracks the calls of a channel. The default suits a connection without pings, on which only the bytes of a call's own
/// response count as progress.
#[derive(Clone, Debug, Default)]
pub struct Monitor {
    link: Option<Link>,
    /// Set in the clone that makes a tracked call.
    bodies: Option<Arc<Bodies>>,
}

impl Monitor {
    pub(super) fn new(link: Link) -> Monitor {
        Monitor {
            link: Some(link),
            bodies: None,
        }
    }

    /// Tracks the next call of this clone.
    pub fn track(&mut self) -> Transfer {
        Transfer {
            link: self.link.clone(),
            bodies: self.bodies.insert(Arc::default()).clone(),
        }
    }

    /// Returns the progress of the call that this clone tracks.
    pub(crate) fn transfer(&self) -> Transfer {
        Transfer {
            link: self.link.clone(),
            bodies: self.bodies.clone().unwrap_or_default(),
        }
    }

    /// Makes a call with `send`.
    pub fn call<F, E>(
        &self,
        request: Request<Body>,
        send: impl FnOnce(Request<Body>) -> F,
    ) -> BoxFuture<Response<Body>, E>
    where
        F: Future<Output = Result<Response<Body>, E>> + Send + 'static,
    {
        let Some(bodies) = self.bodies.clone() else {
            return Box::pin(send(request));
        };
        let response = send(request.map(|body| {
            let bodies = bodies.clone();
            Body::new(RequestBody { body, bodies })
        }));
        Box::pin(async move {
            let response = response.await?;
            bodies.on_received();
            Ok(response.map(|body| Body::new(ResponseBody { body, bodies })))
        })
    }
}

/// The progress of one call.
#[derive(Clone, Debug)]
pub struct Transfer {
    link: Option<Link>,
    bodies: Arc<Bodies>,
}

impl Transfer {
    /// Runs the call. Returns `None` if it stalled or reached the deadline.
    pub async fn run<F: Future>(&self, limit: AttemptLimit, call: F) -> Option<F::Output> {
        let state = || CallState {
            written: self.bodies.request_ended.load(SeqCst) && self.has_written(self.chunks()),
            received_at: self.received_at(),
            newest_answered: None,
        };
        let _awaiting = self.await_response();
        self.run_with(limit, pin!(call), state).await
    }

    /// Keeps the connection's pings frequent while the result exists.
    pub(crate) fn await_response(&self) -> Option<Awaiting<'_>> {
        self.link.as_ref().map(Link::await_response)
    }

    /// Like `run`, for a request that shares its call with others, so that the caller has to supply its state.
    pub(crate) async fn run_with<F: Future + Unpin>(
        &self,
        limit: AttemptLimit,
        mut response: F,
        mut state: impl FnMut() -> CallState,
    ) -> Option<F::Output> {
        let (mut stall, mut check_at) = (Stall::new(limit), limit.first_check());
        let link = self.link.as_ref();
        loop {
            if let Ok(output) = timeout_at(check_at, &mut response).await {
                return Some(output);
            }
            let now = Instant::now();
            let extend = |link: &Link| link.congestion.extend(limit.timeout, now);
            let extended = link.map_or(limit.timeout, extend);
            let link_state = link.map(Link::state).unwrap_or_default();
            let Verdict::Wait { until, ping } = stall.check(now, extended, link_state, state())
            else {
                return None;
            };
            if let Some(link) = link.filter(|_| ping) {
                link.request_ping();
            }
            check_at = until;
        }
    }

    /// Returns the reason why [`Transfer::run`] has just returned `None`.
    pub fn why_timed_out(&self, limit: AttemptLimit) -> String {
        let link_active_at = self
            .link
            .as_ref()
            .and_then(|link_active_at| link_active_at.state().active_at);
        let is_transferring = |active_at: Instant| {
            active_at > limit.began + limit.timeout && active_at + limit.timeout > limit.deadline
        };
        let was_transferring = link_active_at
            .max(self.received_at())
            .is_some_and(is_transferring);
        match was_transferring && Instant::now() >= limit.deadline {
            true => "the deadline passed while data was still being transferred: allow more time (--deadline-ms)",
            false => "the attempt's time passed",
        }
        .to_string()
    }

    /// Returns the last time that a part of the response arrived, even of an incomplete message.
    pub(crate) fn received_at(&self) -> Option<Instant> {
        *lock(&self.bodies.received_at)
    }

    /// Returns the number of request chunks that the connection has taken, including one that is being encoded.
    pub(crate) fn chunks(&self) -> u64 {
        self.bodies.chunks_taken.load(SeqCst)
    }

    /// Whether the first `chunks` chunks were written to the socket.
    pub(crate) fn has_written(&self, chunks: u64) -> bool {
        // The chunk that was being encoded may have turned out empty.
        self.bodies.chunks_written.load(SeqCst) >= chunks.min(self.chunks())
    }
}

/// The progress of a call's request body and response body.
#[derive(Debug, Default)]
struct Bodies {
    chunks_taken: AtomicU64,
    chunks_written: AtomicU64,
    request_ended: AtomicBool,
    received_at: Mutex<Option<Instant>>,
}

impl Bodies {
    fn on_received(&self) {
        *lock(&self.received_at) = Some(Instant::now());
    }
}

struct RequestBody {
    body: Body,
    bodies: Arc<Bodies>,
}

/// A chunk of a request, which counts as written when it is dropped. h2 accepts a chunk long before it writes it.
struct Chunk {
    bytes: Bytes,
    bodies: Arc<Bodies>,
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        // Counted in advance: a request that has left its stream's queue is always within the counted chunks.
        self.bodies.chunks_taken.fetch_add(1, SeqCst);
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if !matches!(&polled, Poll::Ready(Some(Ok(frame))) if frame.is_data()) {
            self.bodies.chunks_taken.fetch_sub(1, SeqCst);
        }
        let chunk = |bytes| {
            let bodies = self.bodies.clone();
            Bytes::from_owner(Chunk { bytes, bodies })
        };
        polled.map_ok(|frame| frame.map_data(chunk))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        self.bodies.request_ended.store(true, SeqCst);
    }
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.bodies.chunks_written.fetch_add(1, SeqCst);
    }
}

/// A response body that records each arrival. It arrives in frames of at most 16 KiB.
struct ResponseBody {
    body: Body,
    bodies: Arc<Bodies>,
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        self.bodies.on_received();
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
