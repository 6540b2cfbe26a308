//! Serves HTTP/2 and HTTP/1 on accepted connections, with hyper.
//!
//! tonic's server would do the same, but it polls a shutdown signal whenever a connection has work, and wraps each body
//! in further boxes. A stream of small messages would pay for both with every message.

use super::coalesced::Coalesced;
use super::connection::Connection;
use super::counted::{ResponseBody, is_grpc};
use super::half_close::OpenRequests;
use super::identified::IdentityLayer;
use super::unread_body::Discarded;
use crate::config::Network;
use crate::on_wake::OnWake;
use crate::tls::Caller;
use axum::BoxError;
use axum::http::{Request, Response, Version};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::sync::watch;
use tokio::time::Sleep;
use tonic::Status;
use tonic::transport::server::Connected;
use understudy_proto::limits::HTTP_IDLE_MS_MAX;
use understudy_wire::deadline::grpc_timeout;

/// The flow control windows: the data that a client may send ahead on one stream, and on an entire connection.
///
/// h2 charges 256 bytes for each buffered frame. It closes the connection, with all its calls, when this overhead
/// reaches half of the connection window. With these windows, an unread stream of small messages is blocked before that
/// happens. The smallest request has 60 bytes.
const STREAM_WINDOW: u32 = 2 * 1024 * 1024;
const CONNECTION_WINDOW: u32 = 64 * 1024 * 1024;
const SMALL_FRAME: u32 = 60;
/// The number of such streams that may be stalled at the same time.
const UNREAD_STREAMS: u32 = 4;
const _: () = assert!(
    UNREAD_STREAMS * (STREAM_WINDOW / SMALL_FRAME) * (256 - SMALL_FRAME) <= CONNECTION_WINDOW / 2
);

/// The maximum number of calls on one connection that were cancelled before this process accepted them. Beyond it, the
/// connection is closed with all its calls. A proxy carries the calls of many clients, and they may all cancel when
/// this process stalls briefly.
const CANCELLED_CALLS_MAX: usize = 2_000;

/// The HTTP settings of a port.
#[derive(Clone, Debug)]
pub struct Server(Builder<TokioExecutor>);

/// Returns a gRPC server with the settings that all ports use: dead peers are detected, and a stalled or cancelled call
/// does not affect others.
pub fn server() -> Server {
    server_with(&Network::default())
}

/// Like `server`, with configured timeouts.
pub fn server_with(network: &Network) -> Server {
    let mut builder = Builder::new(TokioExecutor::new());
    // hyper's timeout for the headers begins when the connection becomes idle.
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(Duration::from_millis(HTTP_IDLE_MS_MAX));
    builder
        .http2()
        .timer(PingTimer)
        .keep_alive_interval(Duration::from_secs(5))
        .keep_alive_timeout(network.transfer_timeout())
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_pending_accept_reset_streams(CANCELLED_CALLS_MAX)
        // One connection may carry the calls of many clients, which their shares limit.
        .max_concurrent_streams(None)
        .max_local_error_reset_streams(None);
    Server(builder)
}

impl Server {
    /// Lowers the window of each stream, if `bytes` is less than the default.
    pub fn limit_stream_window(self, bytes: u64) -> Server {
        self.initial_stream_window_size(bytes.min(STREAM_WINDOW.into()) as u32)
    }

    pub fn initial_stream_window_size(mut self, bytes: u32) -> Server {
        self.0.http2().initial_stream_window_size(bytes);
        self
    }

    pub fn initial_connection_window_size(mut self, bytes: u32) -> Server {
        self.0.http2().initial_connection_window_size(bytes);
        self
    }

    pub(super) fn accept_http1(self, accept: bool) -> Server {
        match accept {
            true => self,
            false => Server(self.0.http2_only()),
        }
    }

    /// Serves a connection until it ends. When `closing` changes or its sender is dropped, the connection accepts no
    /// new calls, and ends after the open ones.
    pub(super) async fn serve(
        &self,
        connection: Connection,
        services: &IdentityLayer,
        closing: &mut watch::Receiver<()>,
    ) {
        let caller = connection.connect_info();
        let (evict, requests) = (
            Arc::new(Notify::new()),
            connection.half_close.requests.clone(),
        );
        let mut evicted = OnWake::new(Box::pin(evict.notified()));
        let service = service_fn(|request| respond(services, &caller, request, &requests, &evict));
        let (connection, sender) = Coalesced::pair(connection);
        let mut serving = pin!(self.0.serve_connection(TokioIo::new(connection), service));
        let mut closing = Some(OnWake::new(Box::pin(closing.changed())));
        let served = poll_fn(|context| -> Poll<Result<(), BoxError>> {
            if Pin::new(&mut evicted).poll(context).is_ready() {
                return Poll::Ready(Err("the client does not read".into()));
            }
            let closed = closing.take_if(|closing| Pin::new(closing).poll(context).is_ready());
            if closed.is_some() {
                serving.as_mut().graceful_shutdown();
            }
            let served = serving.as_mut().poll(context);
            match sender.poll_send(context) {
                Poll::Ready(Err(error)) => Poll::Ready(Err(error.into())),
                // A blocked write wakes this task later. An orderly shutdown has waited for the held bytes.
                _ => served,
            }
        });
        if let Err(error) = served.await {
            tracing::debug!(%error, "connection failed");
        }
    }
}

/// Starts a call, and cancels it if its response has not begun within its `grpc-timeout`. `evict` closes the connection.
fn respond(
    services: &IdentityLayer,
    connection: &Caller,
    request: Request<Incoming>,
    requests: &OpenRequests,
    evict: &Arc<Notify>,
) -> impl Future<Output = Result<Response<ResponseBody>, Infallible>> + use<> {
    let is_grpc = is_grpc(request.headers());
    // A plain HTTP client would take the gRPC status for a success.
    let timeout = is_grpc.then(|| grpc_timeout(request.headers())).flatten();
    let owed = match request.version() {
        Version::HTTP_2 => None,
        _ => requests.owe_response(request.uri().path()),
    };
    let mut handles = (Some(evict.clone()), owed);
    let request = Discarded::wrap(request, is_grpc, requests);
    let mut responding = services.call(connection, request, is_grpc);
    let mut timer = timeout.map(|timeout| Box::pin(tokio::time::sleep(timeout)));
    poll_fn(move |context| {
        if let Poll::Ready(mut response) = Pin::new(&mut responding).poll(context) {
            let (evict, owed) = std::mem::take(&mut handles);
            response.body_mut().attach(evict, owed);
            return Poll::Ready(Ok(response));
        }
        let Some(timer) = &mut timer else {
            return Poll::Pending;
        };
        timer.as_mut().poll(context).map(|()| Ok(timed_out()))
    })
}

/// etcd's clients recognize this message.
#[cold]
fn timed_out() -> Response<ResponseBody> {
    Status::deadline_exceeded("context deadline exceeded").into_http()
}

/// The timer for HTTP/2 pings, which hyper polls whenever the connection has work.
struct PingTimer;

impl hyper::rt::Sleep for OnWake<Sleep> {}

impl hyper::rt::Timer for PingTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn hyper::rt::Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn hyper::rt::Sleep>> {
        let sleep = tokio::time::sleep_until(deadline.into());
        Box::pin(OnWake::new(Box::pin(sleep)))
    }
}
