//! Splits a request body into gRPC messages, for the streams that are served without tonic's decoder. The errors are
//! those of tonic.
//!
//! A message's buffer lives as long as any key, value or record that was sliced from it. So a message is copied out of
//! the connection's read buffer, and only small messages share an allocation. A stream keeps no large buffer.

use axum::body::{Body, HttpBody};
use bytes::{Buf, Bytes, BytesMut};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tonic::{Code, Status};

/// The size of a message's header: the compression flag and a four-byte length.
pub const HEADER_LEN: usize = 5;
/// The initial size of the buffer that small messages share.
const SMALL_BUFFER_BYTES: usize = 1024;
/// The size from which a message is large.
const LARGE_BYTES: usize = 2 * 1024;

pub struct MessageReader {
    body: Body,
    /// The maximum size of a message.
    limit: usize,
    slices_frames: bool,
    /// The unread rest of the last frame.
    frame: Bytes,
    header: [u8; HEADER_LEN],
    /// The number of bytes of the current message's header that have arrived.
    header_len: usize,
    /// The bytes of the current message that have arrived, if the message is small.
    small: BytesMut,
    /// The bytes of the current message that have arrived, if the message is large.
    large: Vec<u8>,
}

impl MessageReader {
    pub fn new(body: Body, limit: usize) -> MessageReader {
        MessageReader {
            body,
            limit,
            slices_frames: false,
            frame: Bytes::new(),
            header: [0; HEADER_LEN],
            header_len: 0,
            small: BytesMut::with_capacity(SMALL_BUFFER_BYTES),
            large: Vec::new(),
        }
    }

    /// Returns a large message that arrives in one frame as a slice of that frame. This saves a copy, but the message
    /// keeps the connection's read buffer alive, which has one or two times HTTP/2's frame size of 16 KiB.
    pub fn slicing_frames(mut self) -> MessageReader {
        self.slices_frames = true;
        self
    }

    /// Returns the next message, or `None` if the body has ended or the client has cancelled the call. `on_frame` is
    /// called for each frame that arrives.
    #[inline]
    pub fn poll_message(
        &mut self,
        cx: &mut Context<'_>,
        mut on_frame: impl FnMut(),
    ) -> Poll<Result<Option<Bytes>, Status>> {
        loop {
            if !self.frame.is_empty() {
                let message = self.read_frame()?;
                if self.frame.is_empty() {
                    // The connection can reuse its read buffer only when no reference to it is left.
                    self.frame = Bytes::new();
                }
                if message.is_some() {
                    return Poll::Ready(Ok(message));
                }
            }
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => self.frame = frame.into_data().unwrap_or_default(),
                Some(Err(error)) => return Poll::Ready(on_body_error(error)),
                None if self.header_len == 0 => return Poll::Ready(Ok(None)),
                None => {
                    return Poll::Ready(Err(Status::internal("Unexpected EOF decoding stream.")));
                }
            }
            on_frame();
        }
    }

    /// Reads up to the end of the current message. Returns `None` if the frame ends before that.
    #[inline]
    fn read_frame(&mut self) -> Result<Option<Bytes>, Status> {
        if !self.read_header() {
            return Ok(None);
        }
        let [flag, len @ ..] = self.header;
        let len = u32::from_be_bytes(len) as usize;
        if flag != 0 || len > self.limit {
            return Err(self.refusal(flag, len));
        }
        let message = match len < LARGE_BYTES {
            true => self.read_small(len),
            false => self.read_large(len),
        };
        if message.is_some() {
            self.header_len = 0;
        }
        Ok(message)
    }

    /// Returns whether the header is complete.
    #[inline]
    fn read_header(&mut self) -> bool {
        if self.header_len == 0
            && let Some(header) = self.frame.first_chunk()
        {
            (self.header, self.header_len) = (*header, HEADER_LEN);
            self.frame.advance(HEADER_LEN);
        }
        while self.header_len < HEADER_LEN && !self.frame.is_empty() {
            self.header[self.header_len] = self.frame.get_u8();
            self.header_len += 1;
        }
        self.header_len == HEADER_LEN
    }

    #[inline]
    fn read_small(&mut self, len: usize) -> Option<Bytes> {
        let count = self.frame.len().min(len - self.small.len());
        self.small.extend_from_slice(&self.frame[..count]);
        self.frame.advance(count);
        (self.small.len() == len).then(|| self.small.split().freeze())
    }

    fn read_large(&mut self, len: usize) -> Option<Bytes> {
        if self.slices_frames && self.large.capacity() == 0 && self.frame.len() >= len {
            return Some(self.frame.split_to(len));
        }
        let missing = len - self.large.len();
        let count = self.frame.len().min(missing);
        self.large.reserve_exact(missing);
        self.large.extend_from_slice(&self.frame[..count]);
        self.frame.advance(count);
        (count == missing).then(|| std::mem::take(&mut self.large).into())
    }

    #[cold]
    fn refusal(&self, flag: u8, len: usize) -> Status {
        match flag {
            0 => Status::out_of_range(format!(
                "Error, decoded message length too large: found {len} bytes, the limit is: {} bytes",
                self.limit
            )),
            1 => Status::internal(
                "protocol error: received message with compressed-flag but no grpc-encoding was specified",
            ),
            _ => Status::internal(format!(
                "protocol error: received message with invalid compression flag: {flag} (valid flags are 0 and 1), while sending request"
            )),
        }
    }
}

#[cold]
fn on_body_error(error: axum::Error) -> Result<Option<Bytes>, Status> {
    match Status::from_error(error.into_inner()) {
        status if status.code() == Code::Cancelled => Ok(None),
        status => Err(status),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use std::task::Waker;
    use tonic::Streaming;
    use tonic::codec::{DecodeBuf, Decoder};

    const LIMIT: usize = 6_000;

    /// The messages of a body, and the code and text of the error that ends it.
    type Outcome = (Vec<Bytes>, Option<(Code, String)>);

    struct Undecoded;

    impl Decoder for Undecoded {
        type Item = Bytes;
        type Error = Status;

        fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
            Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
        }
    }

    fn framed(len: usize) -> Vec<u8> {
        let header = [0].into_iter().chain((len as u32).to_be_bytes());
        header.chain((0..len).map(|at| (at % 251) as u8)).collect()
    }

    fn body(frames: Vec<Result<Bytes, Status>>) -> Body {
        Body::from_stream(futures::stream::iter(frames))
    }

    fn next(reader: &mut MessageReader) -> Result<Option<Bytes>, Status> {
        match reader.poll_message(&mut Context::from_waker(Waker::noop()), || ()) {
            Poll::Ready(message) => message,
            Poll::Pending => panic!("all frames have arrived"),
        }
    }

    fn collect(mut next: impl FnMut() -> Result<Option<Bytes>, Status>) -> Outcome {
        let mut messages = Vec::new();
        loop {
            match next() {
                Ok(Some(message)) => messages.push(message),
                Ok(None) => return (messages, None),
                Err(status) => return (messages, Some((status.code(), status.message().into()))),
            }
        }
    }

    /// Returns a body in frames of random sizes. It may be truncated, have an invalid header, or end with an error.
    fn random_frames(rng: &mut StdRng) -> Vec<Result<Bytes, Status>> {
        let lengths = [0, 1, 300, 1_500, LARGE_BYTES - 1, LARGE_BYTES, LIMIT];
        let message = |_| framed(lengths[rng.random_range(0..lengths.len())]);
        let mut bytes: Vec<u8> = (0..5).flat_map(message).collect();
        match rng.random_range(0..5) {
            0 => bytes.extend(&framed(3_000)[..[1, 4, 6, 3_004][rng.random_range(0..4)]]),
            1 => bytes.extend([rng.random_range(1..3), 0, 0, 0, 0]),
            2 => bytes.extend(framed(LIMIT + 1)),
            _ => {}
        }
        let (mut bytes, mut frames) = (Bytes::from(bytes), Vec::new());
        let frame_max = [7, 500, 20_000][rng.random_range(0..3)];
        while !bytes.is_empty() {
            let len = rng.random_range(0..=frame_max).min(bytes.len());
            frames.push(Ok(bytes.split_to(len)));
        }
        match rng.random_range(0..5) {
            0 => frames.push(Err(Status::cancelled("the client cancelled"))),
            1 => frames.push(Err(Status::resource_exhausted("the share is used up"))),
            _ => {}
        }
        frames
    }

    #[test]
    fn messages_and_errors_equal_those_of_tonic_for_any_frame_boundaries() {
        use futures::FutureExt;
        for seed in 0..300 {
            let frames = random_frames(&mut StdRng::seed_from_u64(seed));
            let mut tonic =
                Streaming::new_request(Undecoded, body(frames.clone()), None, Some(LIMIT));
            let expected = collect(|| tonic.message().now_or_never().unwrap());
            let reader = || MessageReader::new(body(frames.clone()), LIMIT);
            for mut reader in [reader(), reader().slicing_frames()] {
                assert!(collect(|| next(&mut reader)) == expected, "seed {seed}");
            }
        }
    }

    #[test]
    fn only_a_large_message_is_a_slice_of_its_frame_and_only_on_request() {
        for (len, slices_frames) in [LARGE_BYTES - 1, LARGE_BYTES]
            .into_iter()
            .flat_map(|len| [(len, false), (len, true)])
        {
            let frame = Bytes::from(framed(len));
            let mut reader = MessageReader::new(body(vec![Ok(frame.clone())]), LIMIT);
            reader.slices_frames = slices_frames;
            let message = next(&mut reader).unwrap().unwrap();
            let is_slice = frame.as_ptr_range().contains(&message.as_ptr());
            assert_eq!(is_slice, slices_frames && len == LARGE_BYTES);
        }
    }

    #[test]
    fn a_large_message_has_its_own_buffer_which_the_stream_does_not_keep() {
        let bytes = [framed(1_000_000), framed(10)].concat();
        let frames = bytes
            .chunks(16_384)
            .map(|it| Ok(Bytes::copy_from_slice(it)));
        let mut reader = MessageReader::new(body(frames.collect()), usize::MAX);
        let [large, small] = [(); 2].map(|()| next(&mut reader).unwrap().unwrap());
        assert_eq!(small.len(), 10);
        assert_eq!(
            large.try_into_mut().ok().map(|it| it.capacity()),
            Some(1_000_000)
        );
    }
}
