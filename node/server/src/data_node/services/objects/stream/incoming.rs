//! Splits a request body into gRPC messages.

use axum::body::{Body, HttpBody};
use bytes::{Buf, Bytes, BytesMut};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use understudy_proto::limits::PUBLIC_MESSAGE_BYTES_MAX;

/// The size of a message's header: the compression flag and a four-byte length.
pub(super) const HEADER_LEN: usize = 5;
/// The size of the buffer that small messages share.
const BUFFER_BYTES: usize = 1024;

pub(super) struct Incoming {
    body: Body,
    /// The bytes that have arrived and are not part of a returned message yet. They are copied out of HTTP/2's frames,
    /// because a key or a value would otherwise keep the connection's much larger read buffer alive.
    buffer: BytesMut,
}

impl Incoming {
    pub fn new(body: Body) -> Incoming {
        let buffer = BytesMut::with_capacity(BUFFER_BYTES);
        Incoming { body, buffer }
    }

    /// Returns the next message. Returns `None` if the body has ended or failed, or if the message is compressed or too
    /// large.
    pub fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        loop {
            if let Some(&[compressed, ref len @ ..]) = self.buffer.first_chunk::<HEADER_LEN>() {
                let len = u32::from_be_bytes(*len) as usize;
                if compressed != 0 || len > PUBLIC_MESSAGE_BYTES_MAX {
                    return Poll::Ready(None);
                }
                match (HEADER_LEN + len).saturating_sub(self.buffer.len()) {
                    0 => return Poll::Ready(Some(self.take_message(len))),
                    missing => self.buffer.reserve(missing),
                }
            }
            let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
            match frame.and_then(|frame| frame.ok()?.into_data().ok()) {
                Some(data) => self.buffer.extend_from_slice(&data),
                None => return Poll::Ready(None),
            }
        }
    }

    fn take_message(&mut self, len: usize) -> Bytes {
        let mut message = self.buffer.split_to(HEADER_LEN + len).freeze();
        message.advance(HEADER_LEN);
        message
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::convert::Infallible;
    use std::task::Waker;

    fn framed(compressed: u8, len: usize) -> Vec<u8> {
        let header = (len as u32).to_be_bytes();
        [&[compressed][..], &header, &vec![len as u8; len]].concat()
    }

    /// Returns the lengths of the messages in a body that arrives in frames of `frame_len` bytes.
    fn lengths(body: &[u8], frame_len: usize) -> Vec<usize> {
        let frames = body.chunks(frame_len).map(Bytes::copy_from_slice);
        let frames: Vec<_> = frames.map(Ok::<_, Infallible>).collect();
        let mut incoming = Incoming::new(Body::from_stream(futures::stream::iter(frames)));
        let mut lengths = Vec::new();
        let cx = &mut Context::from_waker(Waker::noop());
        while let Poll::Ready(Some(message)) = incoming.poll_message(cx) {
            assert!(message.iter().all(|byte| *byte == message.len() as u8));
            lengths.push(message.len());
        }
        lengths
    }

    #[test]
    fn messages_are_found_for_any_frame_size() {
        let expected = [0, 300, 1, 1_500, 0, 7];
        let body = expected.map(|len| framed(0, len)).concat();
        for frame_len in 1..=body.len() {
            assert_eq!(lengths(&body, frame_len), expected, "{frame_len}");
        }
    }

    #[test]
    fn a_compressed_oversized_or_truncated_message_ends_the_stream() {
        let limit = PUBLIC_MESSAGE_BYTES_MAX;
        let mut truncated = framed(0, 100);
        truncated.truncate(20);
        for invalid in [framed(1, 3), framed(2, 3), framed(0, limit + 1), truncated] {
            let body = [framed(0, limit), invalid, framed(0, 1)].concat();
            assert_eq!(lengths(&body, 16_384), [limit]);
        }
    }
}
