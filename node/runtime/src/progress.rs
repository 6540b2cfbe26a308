//! Timeouts that measure lack of progress. A transfer over a slow link may take any time, as long as bytes keep moving.

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};

/// Counts the bytes of one transfer. Clones share the count.
#[derive(Clone, Default, Debug)]
pub struct Progress(Arc<AtomicU64>);

/// A transfer did not move for its timeout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stalled;

/// A body whose bytes are counted as they are read, or a channel whose responses are.
#[derive(Clone, Debug)]
pub struct Metered<T> {
    inner: T,
    progress: Progress,
}

impl Progress {
    pub fn add(&self, bytes: usize) {
        self.0.fetch_add(bytes as u64, Relaxed);
    }

    pub fn bytes(&self) -> u64 {
        self.0.load(Relaxed)
    }

    pub fn watch<T>(&self, inner: T) -> Metered<T> {
        let progress = self.clone();
        Metered { inner, progress }
    }

    /// Runs the transfer until it ends, or until a whole `timeout` passes in which it moves fewer than `bytes_min`.
    pub async fn unless_stalled<T>(
        &self,
        timeout: Duration,
        bytes_min: u64,
        transfer: impl Future<Output = T>,
    ) -> Result<T, Stalled> {
        let mut transfer = pin!(transfer);
        loop {
            let start_bytes = self.bytes();
            match tokio::time::timeout(timeout, &mut transfer).await {
                Ok(result) => return Ok(result),
                Err(_) if self.bytes() - start_bytes < bytes_min => return Err(Stalled),
                Err(_) => {}
            }
        }
    }
}

impl<B: HttpBody<Data = Bytes> + Unpin> HttpBody for Metered<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(context));
        if let Some(Ok(frame)) = &frame {
            self.progress.add(frame.data_ref().map_or(0, Bytes::len));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

impl<S, Q, B> Service<Request<Q>> for Metered<S>
where
    S: Service<Request<Q>, Response = Response<B>>,
    S::Future: Send + 'static,
{
    type Response = Response<Metered<B>>;
    type Error = S::Error;
    type Future = BoxFuture<Self::Response, S::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Q>) -> Self::Future {
        let (response, progress) = (self.inner.call(request), self.progress.clone());
        Box::pin(async move { Ok(response.await?.map(|body| progress.watch(body))) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::{Body, to_bytes};
    use futures::StreamExt;
    use futures::stream::{iter, pending};
    use std::convert::Infallible;

    const TIMEOUT: Duration = Duration::from_millis(20);

    async fn read(body: Body, bytes_min: u64) -> Result<usize, Stalled> {
        let progress = Progress::default();
        let reading = to_bytes(Body::new(progress.watch(body)), usize::MAX);
        let read = progress.unless_stalled(TIMEOUT, bytes_min, reading).await;
        read.map(|bytes| bytes.unwrap().len())
    }

    /// Ten times as long as the timeout. Each pause ends before the timeout that began with it, however busy the machine is.
    fn slow_body() -> Body {
        Body::from_stream(iter(0..40).then(|_| async {
            tokio::time::sleep(TIMEOUT / 4).await;
            Ok::<_, Infallible>(Bytes::from_static(b"x"))
        }))
    }

    #[tokio::test]
    async fn a_slow_transfer_outlasts_its_timeout() {
        assert_eq!(read(slow_body(), 1).await, Ok(40));
    }

    #[tokio::test]
    async fn a_transfer_that_stops_or_trickles_times_out() {
        let stops = iter([Ok::<_, Infallible>(Bytes::from_static(b"x"))]).chain(pending());
        assert_eq!(read(Body::from_stream(stops), 1).await, Err(Stalled));
        assert_eq!(read(slow_body(), 1_000).await, Err(Stalled));
    }
}
