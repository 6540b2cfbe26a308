//! Runs calls that may be slow, such as scans and large JSON requests, on the process's other threads, so that they delay
//! no write. Only their bytes pass through the data thread that owns the connection.

use axum::body::{Body, HttpBody};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::poll_fn;
use http_body::{Frame, SizeHint};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::runtime::Handle;
use tokio::task::{JoinError, JoinHandle};

/// The methods that a data thread serves itself, because they are quick and frequent.
const QUICK: [&str; 3] = ["Execute", "ExecuteStream", "Read"];
const OBJECTS: &str = "/understudy.v1.Objects/";
const ETCD_PUT: &str = "/etcdserverpb.KV/Put";

/// Middleware for all routes of a port. Slow calls run on `runtime`.
pub(super) async fn run_elsewhere(
    State(runtime): State<Handle>,
    request: Request,
    next: Next,
) -> Response {
    if is_quick(request.uri().path()) {
        return next.run(request).await;
    }
    let mut running = AbortOnDrop(runtime.spawn(run_and_prefetch(next, request)));
    match (&mut running.0).await {
        Ok(response) => response,
        Err(error) => on_join_error(error).await,
    }
}

fn is_quick(path: &str) -> bool {
    let method = path.strip_prefix(OBJECTS);
    method.is_some_and(|method| QUICK.contains(&method)) || path == ETCD_PUT
}

/// A task that is aborted when its caller disconnects, like a call that runs on the connection's own thread.
struct AbortOnDrop(JoinHandle<Response>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn on_join_error(error: JoinError) -> Response {
    match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        // The process is exiting, and this thread will stop in a moment.
        Err(_) => std::future::pending().await,
    }
}

/// Runs the call and polls the body's first frame. A message is encoded on the first poll, which must not happen on the
/// data thread.
async fn run_and_prefetch(next: Next, request: Request) -> Response {
    let (parts, mut rest) = next.run(request).await.into_parts();
    let first = poll_fn(|context| Pin::new(&mut rest).poll_frame(context));
    let body = match first.now_or_never() {
        None => rest,
        Some(None) => Body::empty(),
        Some(first) => Body::new(PrefetchedBody { first, rest }),
    };
    Response::from_parts(parts, body)
}

type NextFrame = Option<Result<Frame<Bytes>, axum::Error>>;

/// A body whose first frame was polled already.
pub(super) struct PrefetchedBody {
    pub first: NextFrame,
    pub rest: Body,
}

impl HttpBody for PrefetchedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<NextFrame> {
        match self.first.take() {
            None => Pin::new(&mut self.rest).poll_frame(context),
            first => Poll::Ready(first),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_none() && self.rest.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let mut hint = self.rest.size_hint();
        let first = self.first.as_ref().and_then(|first| first.as_ref().ok());
        let first = first
            .and_then(Frame::data_ref)
            .map_or(0, |data| data.len() as u64);
        // Raise the upper bound first, because the lower bound must never exceed it.
        if let Some(upper) = hint.upper() {
            hint.set_upper(upper + first);
        }
        hint.set_lower(hint.lower() + first);
        hint
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::routing::get;
    use axum::{Router, middleware};
    use futures::StreamExt;
    use std::thread::{ThreadId, current};
    use tonic::codegen::Service;

    async fn answer(router: &mut Router, path: &str) -> Response {
        let request = Request::get(path).body(Body::empty());
        let Ok(response) = router.call(request.expect("a path")).await;
        response
    }

    #[test]
    fn only_quick_calls_run_on_the_connection_thread() {
        let others = tokio::runtime::Runtime::new().expect("threads");
        let here = tokio::runtime::Builder::new_current_thread().build();
        let thread_id = || async { format!("{:?}", current().id()) };
        let pieces = || async {
            let pieces = futures::stream::iter([Ok::<_, std::io::Error>("one, "), Ok("two")]);
            // The body has no frame on the first poll.
            let late = futures::stream::once(tokio::task::yield_now())
                .flat_map(|()| futures::stream::empty());
            Response::new(Body::from_stream(late.chain(pieces)))
        };
        let mut router = Router::new()
            .route("/understudy.v1.Objects/Execute", get(thread_id))
            .route("/understudy.v1.Objects/Scan", get(thread_id))
            .route("/pieces", get(pieces))
            .layer(middleware::from_fn_with_state(
                others.handle().clone(),
                run_elsewhere,
            ));
        here.expect("a thread").block_on(async {
            let mut text = async |path: &str| {
                let answer = answer(&mut router, path).await;
                let body = axum::body::to_bytes(answer.into_body(), 1_000).await;
                String::from_utf8(body.expect("a body").to_vec()).expect("a text")
            };
            let id = |id: ThreadId| format!("{id:?}");
            assert_eq!(
                text("/understudy.v1.Objects/Execute").await,
                id(current().id())
            );
            assert_ne!(
                text("/understudy.v1.Objects/Scan").await,
                id(current().id())
            );
            assert_eq!(text("/pieces").await, "one, two");
        });
    }
}
