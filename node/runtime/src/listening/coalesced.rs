//! Combines the small writes that HTTP/2 makes during one poll of its connection.
//!
//! h2 writes and flushes after each data frame of 256 bytes or more. A response would then need a second system call
//! and packet for its trailers, and wake its client twice. The responses on a shared connection would each be sent
//! separately.
//!
//! No byte is delayed beyond the poll, because the connection's task calls [`Coalesced::poll_send`] after each one.

use parking_lot::Mutex;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The maximum number of held bytes. A full data frame with its header is larger, so bulk data is not copied.
const HELD_BYTES_MAX: usize = 16 * 1024;

/// A stream whose writes may be held.
pub(super) trait Holdable: AsyncWrite + Unpin {
    /// Whether the writer does not rely on a flush having sent its bytes. Once true, the result stays true.
    fn may_hold_writes(&self) -> bool;
}

/// A handle to a stream. hyper owns one, and the task that polls hyper owns another, so the lock is never contended.
pub(super) struct Coalesced<S>(Arc<Mutex<Shared<S>>>);

struct Shared<S> {
    stream: S,
    held: Vec<u8>,
    /// Whether `poll_send` has bytes to write or to flush.
    is_dirty: bool,
}

impl<S: Holdable> Coalesced<S> {
    pub fn pair(stream: S) -> (Coalesced<S>, Coalesced<S>) {
        let shared = Arc::new(Mutex::new(Shared {
            stream,
            held: Vec::new(),
            is_dirty: false,
        }));
        (Coalesced(shared.clone()), Coalesced(shared))
    }

    /// Writes the held bytes, and flushes the stream.
    pub fn poll_send(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let shared = &mut *self.0.lock();
        if shared.is_dirty {
            ready!(shared.poll_write_held(context))?;
            ready!(Pin::new(&mut shared.stream).poll_flush(context))?;
            shared.is_dirty = false;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: Holdable> Shared<S> {
    fn poll_write_held(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.held.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.held))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written if written == self.held.len() => self.held.clear(),
                written => drop(self.held.drain(..written)),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Coalesced<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(context, buffer)
    }
}

impl<S: Holdable> AsyncWrite for Coalesced<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let shared = &mut *self.0.lock();
        if shared.stream.may_hold_writes() {
            shared.is_dirty = true;
            let bytes: usize = data.iter().map(|part| part.len()).sum();
            if shared.held.len() + bytes > HELD_BYTES_MAX {
                ready!(shared.poll_write_held(context))?;
            }
            if bytes <= HELD_BYTES_MAX {
                for part in data {
                    shared.held.extend_from_slice(part);
                }
                return Poll::Ready(Ok(bytes));
            }
        }
        Pin::new(&mut shared.stream).poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let shared = &mut *self.0.lock();
        match shared.is_dirty {
            true => Poll::Ready(Ok(())),
            false => Pin::new(&mut shared.stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.0.lock().stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::future::poll_fn;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    impl Holdable for DuplexStream {
        fn may_hold_writes(&self) -> bool {
            true
        }
    }

    #[tokio::test]
    async fn flushed_writes_leave_together_at_the_end_of_the_poll() {
        let (near, mut far) = duplex(100);
        let (mut writer, sender) = Coalesced::pair(near);
        for part in ["data, ", "trailers"] {
            writer.write_all(part.as_bytes()).await.unwrap();
            writer.flush().await.unwrap();
        }
        let mut received = Vec::new();
        assert!(far.read_buf(&mut received).now_or_never().is_none());
        poll_fn(|context| sender.poll_send(context)).await.unwrap();
        far.read_buf(&mut received).await.unwrap();
        assert_eq!(received, b"data, trailers");
    }

    #[tokio::test]
    async fn a_slow_reader_gets_all_bytes_in_order_and_bounds_the_buffer() {
        let (near, mut far) = duplex(777);
        let (mut writer, sender) = Coalesced::pair(near);
        let sizes = [5, 9_000, 9_000, HELD_BYTES_MAX, 1, 3 * HELD_BYTES_MAX, 7];
        let parts = sizes.map(|size| Vec::from_iter((0..size).map(|at| (at % 251) as u8)));
        let writing = async {
            for part in &parts {
                writer.write_all(part).await.unwrap();
                assert!(sender.0.lock().held.len() <= HELD_BYTES_MAX);
            }
            writer.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        tokio::join!(writing, far.read_to_end(&mut received))
            .1
            .unwrap();
        assert_eq!(received, parts.concat());
    }
}
