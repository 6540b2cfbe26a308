//! Limits the memory of a streamed response: only one large *piece* (data frame of the body) is buffered at a time, and
//! its memory is freed with the next message, however small that is.
//!
//! HTTP/2 pulls data from a stream long before it can send it. Also, tonic encodes each message into the previous
//! message's buffer, however large, unless that buffer is still referenced and was [filled
//! completely](understudy_proto::codec::Exact).

use crate::access::Principal;
use crate::memory::pool::{LARGE_BYTES, Unread, Use};
use axum::body::Body;
use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::sync::Notify;
use tokio::sync::oneshot;

/// A stream also waits for the connection after this many bytes in smaller pieces.
const UNPACED_BYTES_MAX: usize = 64 * 1024;
/// A piece that counts towards the pool is sent in slices of this size, which tells a slow client from a stalled one.
const SLICE_BYTES: usize = 128 * 1024;

/// A response body that holds back the next frame until the previous large piece was written.
#[derive(Default)]
pub struct PacedBody {
    body: Body,
    /// True once the body has been pending. A response that is complete at once is never delayed.
    is_streaming: bool,
    /// Completes when the last large piece was written or discarded.
    written: Option<oneshot::Receiver<Infallible>>,
    /// A reference to that piece, held until the next one exists, so that the next one gets its own buffer.
    last: Bytes,
    /// The size of the small pieces since the last wait.
    unpaced_bytes: usize,
    /// The client for whom large pieces count.
    caller: Option<Principal>,
    /// Closes the connection.
    pub(super) evict: Option<Arc<Notify>>,
    /// The slices of the current piece that the connection has not taken yet.
    rest: Option<Box<(Bytes, Arc<Unread>)>>,
}

/// A large piece whose drop notifies the `written` receiver.
struct Piece {
    bytes: Bytes,
    _written: oneshot::Sender<Infallible>,
    _counted: Option<Arc<Unread>>,
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl PacedBody {
    pub fn new(body: Body, caller: Option<Principal>) -> PacedBody {
        PacedBody {
            body,
            caller,
            ..PacedBody::default()
        }
    }

    #[inline]
    pub fn is_within_piece(&self) -> bool {
        self.rest.is_some()
    }

    #[inline]
    fn track(&mut self, bytes: Bytes) -> Bytes {
        self.last = Bytes::new();
        self.unpaced_bytes += bytes.len();
        if bytes.len() < LARGE_BYTES {
            return match self.unpaced_bytes < UNPACED_BYTES_MAX {
                true => bytes,
                false => self.next_slice(bytes, None),
            };
        }
        let call = self.caller.as_ref().and_then(Principal::call);
        let unread = call.zip(self.evict.clone()).map(|(call, evict)| {
            let purpose = match self.is_streaming {
                true => Use::Stream,
                false => Use::Response,
            };
            let unread = (call.connection_memory())
                .until_read(purpose, bytes.len(), move || evict.notify_one());
            call.on_encoded();
            Arc::new(unread)
        });
        if unread.is_none() && !self.is_streaming {
            return bytes;
        }
        self.last = bytes.clone();
        self.next_slice(bytes, unread)
    }

    fn next_slice(&mut self, mut bytes: Bytes, _counted: Option<Arc<Unread>>) -> Bytes {
        if let Some(unread) = _counted.as_ref().filter(|_| bytes.len() > SLICE_BYTES) {
            self.rest = Some(Box::new((bytes.split_off(SLICE_BYTES), unread.clone())));
        }
        let (_written, written) = oneshot::channel();
        self.unpaced_bytes = 0;
        self.written = Some(written);
        Bytes::from_owner(Piece {
            bytes,
            _written,
            _counted,
        })
    }
}

impl HttpBody for PacedBody {
    type Data = Bytes;
    type Error = axum::Error;

    #[inline]
    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let pieces = self.get_mut();
        if let Some(written) = &mut pieces.written {
            // No value is ever sent. The receiver completes when the sender is dropped.
            let _ = ready!(Pin::new(written).poll(context));
            pieces.written = None;
            if let Some(call) = pieces.caller.as_ref().and_then(Principal::call) {
                call.memory().on_progress();
                call.connection_memory().on_progress();
            }
            if let Some((rest, held)) = pieces.rest.take().map(|rest| *rest) {
                return Poll::Ready(Some(Ok(Frame::data(pieces.next_slice(rest, Some(held))))));
            }
        }
        let frame = Pin::new(&mut pieces.body).poll_frame(context);
        pieces.is_streaming |= frame.is_pending();
        frame.map_ok(|frame| frame.map_data(|bytes| pieces.track(bytes)))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        match self.rest {
            Some(_) => SizeHint::default(),
            None => self.body.size_hint(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::ReceiverStream;
    use tonic::codec::EncodeBody;
    use understudy_proto::codec::Exact;

    async fn is_pending(pieces: &mut PacedBody) -> bool {
        poll_fn(|context| Poll::Ready(Pin::new(&mut *pieces).poll_frame(context).is_pending()))
            .await
    }

    async fn next(pieces: &mut PacedBody) -> Bytes {
        let frame = poll_fn(|context| Pin::new(&mut *pieces).poll_frame(context)).await;
        frame.unwrap().unwrap().into_data().unwrap()
    }

    #[tokio::test]
    async fn a_stream_buffers_one_large_message_at_a_time_and_frees_it() {
        let (mut streams, mut senders) = (Vec::new(), Vec::new());
        for _ in 0..100 {
            let (sender, receiver) = mpsc::channel(2);
            let receiver = ReceiverStream::new(receiver);
            let encoded = EncodeBody::new_client(Exact::default(), receiver, None, None);
            let mut pieces = PacedBody::new(Body::new(encoded), None);
            assert!(is_pending(&mut pieces).await, "nothing was sent");
            for length in [1_000_000, 10] {
                sender.send(Ok(Bytes::from(vec![7; length]))).await.unwrap();
            }
            let large = next(&mut pieces).await;
            let memory = large.as_ptr_range();
            assert!(large.len() > 1_000_000 && is_pending(&mut pieces).await);
            drop(large);
            let small = next(&mut pieces).await;
            assert!(!memory.contains(&small.as_ptr()) && pieces.last.is_empty());
            streams.push(pieces);
            senders.push(sender);
        }
    }

    #[tokio::test]
    async fn a_complete_response_is_not_delayed() {
        let messages = [Ok(Bytes::from(vec![7; 100_000])), Ok(Bytes::new())];
        let messages = tokio_stream::iter(messages);
        let encoded = EncodeBody::new_client(Exact::default(), messages, None, None);
        let mut pieces = PacedBody::new(Body::new(encoded), None);
        let first = next(&mut pieces).await;
        assert!(!is_pending(&mut pieces).await && first.len() > 100_000);
    }
}
