//! Discards the rest of an HTTP request's body if the response does not need it.
//!
//! hyper would close the socket or reset the stream. A client that is still sending then gets an error instead of the response,
//! and a proxy takes the server for failed.

use super::half_close::OpenRequests;
use axum::http::header::EXPECT;
use axum::http::{Request, Version};
use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use hyper::body::Incoming;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use understudy_proto::limits::{
    HTTP_DISCARDED_BYTES_MAX, HTTP_WAIT_MS_MAX, PUBLIC_CONNECTIONS_MAX,
};

const SILENCE_MAX: Duration = Duration::from_secs(5);
/// Refused requests do not count against their client's limits, and one HTTP/2 connection can have any number of them.
static DISCARDING: Semaphore = Semaphore::const_new(PUBLIC_CONNECTIONS_MAX);

/// The body of a request.
pub(super) struct Discarded {
    /// Taken only by `drop`.
    body: Option<Incoming>,
    /// Set while a body that has to be discarded is incomplete.
    incomplete: Option<Arc<()>>,
    /// Whether the client waits for `100 Continue`, which the first read sends.
    awaits_continue: bool,
}

impl Discarded {
    /// gRPC clients expect a reset, so their bodies are not discarded.
    pub fn wrap(
        request: Request<Incoming>,
        is_grpc: bool,
        requests: &OpenRequests,
    ) -> Request<Discarded> {
        let has_body = !is_grpc && !request.body().is_end_stream();
        let awaits_continue = has_body
            && request.version() == Version::HTTP_11
            && request.headers().contains_key(EXPECT);
        request.map(|body| Discarded {
            body: Some(body),
            incomplete: has_body.then(|| requests.await_body()),
            awaits_continue,
        })
    }
}

impl HttpBody for Discarded {
    type Data = Bytes;
    type Error = hyper::Error;

    #[inline]
    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        self.awaits_continue = false;
        let body = self.body.as_mut().expect("the body is not dropped");
        let frame = ready!(Pin::new(body).poll_frame(context));
        if self.incomplete.is_some() && (!matches!(frame, Some(Ok(_))) || self.is_end_stream()) {
            self.incomplete = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        (self.body.as_ref()).map_or_else(SizeHint::default, Incoming::size_hint)
    }
}

impl Drop for Discarded {
    fn drop(&mut self) {
        if self.incomplete.is_some()
            && !self.awaits_continue
            && let (Some(body), Ok(runtime)) = (self.body.take(), Handle::try_current())
        {
            let limit = Duration::from_millis(HTTP_WAIT_MS_MAX);
            runtime.spawn(async move { timeout(limit, discard(body)).await });
        }
    }
}

async fn discard(mut body: Incoming) -> Option<()> {
    let (_permit, mut left) = (DISCARDING.try_acquire().ok()?, HTTP_DISCARDED_BYTES_MAX);
    loop {
        let next = poll_fn(|context| Pin::new(&mut body).poll_frame(context));
        let frame = timeout(SILENCE_MAX, next).await.ok()??.ok()?;
        left = left.checked_sub(frame.data_ref().map_or(0, Bytes::len))?;
    }
}
