//! The response body of a stream: encodes the replies that have collected in the stream's sink as gRPC messages.

use crate::data_node::node::Node;
use crate::data_node::services::objects::{read, write};
use crate::framing::HEADER_LEN;
use crate::shard::responder::{StreamReplyKind, needs_own_call};
use crate::shard::{StreamReply, StreamSink};
use axum::http::HeaderMap;
use bytes::{Bytes, BytesMut};
use http_body::{Body, Frame};
use prost::Message;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::PUBLIC_MESSAGE_BYTES_MAX;
use understudy_proto::v1;
use understudy_proto::v1::stream_answer::Kind as ResponseKind;
use understudy_runtime::memory::pool::LARGE_BYTES;
use understudy_wire as wire;
use understudy_wire::stream::{DIRECT_BYTES_MAX, Origin, encode_executed, encode_read};

/// The target size of one response message. A larger response is sent alone.
const RESPONSES_BYTES: usize = 1024 * 1024;
/// The maximum size of one response, leaving space for its protobuf tag and length. An oversized message would make the
/// client end the stream, and fail all other items in flight.
const RESPONSE_BYTES_MAX: usize = PUBLIC_MESSAGE_BYTES_MAX - 16;
const _: () = assert!(RESPONSES_BYTES + DIRECT_BYTES_MAX <= PUBLIC_MESSAGE_BYTES_MAX);
/// The maximum capacity of the encoding buffer that is kept between two messages.
const BUFFER_BYTES_KEPT: usize = 4 * 1024;
/// The size of the buffer that small messages share, so that they need no allocation.
const SHARED_BYTES: usize = 1024;
/// The maximum capacity of a queue of replies that is kept while the queue is empty.
const REPLIES_KEPT: usize = 16;
/// A link is congested if its queue has not been empty for this long. It then carries only small responses to reads, so that
/// one client's reads do not delay all others.
const CONGESTED_AFTER: Duration = Duration::from_millis(50);
const CONGESTED_BYTES_MAX: usize = 512;
/// The target size of a link's message, after each of which the link can notice a congestion.
const LINK_MESSAGE_BYTES: usize = 64 * 1024;

/// The response body, which the connection polls until the client disconnects or has the last response.
pub(super) struct Outgoing {
    node: Arc<Node>,
    sink: Arc<StreamSink>,
    permits: Arc<Semaphore>,
    /// Replies that were taken from the sink and are not in a message yet.
    pending: VecDeque<StreamReply>,
    builder: MessageBuilder,
    /// The time of a link's first large message since its queue was last empty.
    busy_since: Option<Instant>,
    has_ended: bool,
}

impl Outgoing {
    pub fn new(node: Arc<Node>, sink: Arc<StreamSink>, permits: Arc<Semaphore>) -> Outgoing {
        Outgoing {
            node,
            sink,
            permits,
            pending: VecDeque::new(),
            builder: MessageBuilder::new(),
            busy_since: None,
            has_ended: false,
        }
    }

    /// Records the replies that were just taken from the sink in the request metrics.
    fn record_pending(&self) {
        let mut recorder = self.node.metrics.requests.recorder();
        for reply in &self.pending {
            let failure = match &reply.kind {
                StreamReplyKind::Failed(failure) => {
                    Some(self.node.with_primary(reply.shard, failure.clone()).reason)
                }
                _ => None,
            };
            recorder.record(reply.ticket.start, failure);
        }
    }

    /// Encodes as many pending replies as fit into one message, and returns their permits.
    #[inline(never)]
    fn next_message(&mut self) -> Bytes {
        let is_congested = (self.busy_since).is_some_and(|it| it.elapsed() > CONGESTED_AFTER);
        let (message_bytes, read_bytes_max) = match (self.sink.is_link, is_congested) {
            (false, _) => (RESPONSES_BYTES, usize::MAX),
            (true, false) => (LINK_MESSAGE_BYTES, DIRECT_BYTES_MAX),
            (true, true) => (LINK_MESSAGE_BYTES, CONGESTED_BYTES_MAX),
        };
        self.builder.begin();
        while !self.builder.is_full(message_bytes)
            && let Some(reply) = self.pending.front()
        {
            let is_read = matches!(reply.kind, StreamReplyKind::Read(_));
            if !(is_congested && is_read) && self.builder.add_directly(&self.node, reply) {
                self.pending.pop_front();
            } else if let Some(reply) = self.pending.pop_front() {
                let mut response = to_stream_answer(&self.node, reply);
                if is_read && response.encoded_len() > read_bytes_max {
                    response.kind = Some(failed(needs_own_call(response.encoded_len())));
                }
                self.builder.add(response);
            }
        }
        if self.pending.is_empty() && self.pending.capacity() > REPLIES_KEPT {
            self.pending = VecDeque::new();
        }
        let (message, count) = self.builder.finish();
        self.permits.add_permits(count);
        if let Some(call) = self.sink.call() {
            call.on_answered(count);
        }
        if self.sink.is_link && message.len() >= LARGE_BYTES {
            self.busy_since.get_or_insert_with(Instant::now);
        }
        message
    }

    /// Returns the trailers with the final status, or `None` if they were returned before.
    #[cold]
    fn end(&mut self) -> Option<Frame<Bytes>> {
        let mut trailers = HeaderMap::new();
        self.sink.status()?.add_header(&mut trailers).ok()?;
        let had_ended = std::mem::replace(&mut self.has_ended, true);
        (!had_ended).then(|| Frame::trailers(trailers))
    }
}

impl Body for Outgoing {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = self.get_mut();
        let is_idle = this.pending.is_empty() && this.builder.carried_over.is_none();
        if is_idle {
            let Poll::Ready(has_replies) = this.sink.poll_take(cx, &mut this.pending) else {
                this.busy_since = None;
                return Poll::Pending;
            };
            if !has_replies {
                return Poll::Ready(this.end().map(Ok));
            }
            // The node that reads a link counts its requests.
            if !this.sink.is_link {
                this.record_pending();
            }
        }
        Poll::Ready(Some(Ok(Frame::data(this.next_message()))))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        // No permit will be returned from now on. Closing the semaphore ends the tasks that wait for one.
        self.permits.close();
    }
}

/// Builds one `StreamResponse` after another, each with its gRPC header.
struct MessageBuilder {
    buffer: Vec<u8>,
    /// Small messages are copied here. The memory is reused once the connection has written them.
    shared: BytesMut,
    /// The number of responses in `buffer`.
    count: usize,
    /// The response that did not fit, with which the next message begins.
    carried_over: Option<v1::StreamAnswer>,
}

impl MessageBuilder {
    fn new() -> MessageBuilder {
        MessageBuilder {
            buffer: Vec::new(),
            shared: BytesMut::with_capacity(SHARED_BYTES),
            count: 0,
            carried_over: None,
        }
    }

    fn begin(&mut self) {
        self.buffer.extend_from_slice(&[0; HEADER_LEN]);
        if self.carried_over.is_some()
            && let Some(response) = self.carried_over.take()
        {
            self.add(response);
        }
    }

    fn is_full(&self, bytes: usize) -> bool {
        self.carried_over.is_some() || self.buffer.len() >= bytes
    }

    /// Adds a common, small reply without converting it to the generated types. Returns false for any other reply.
    fn add_directly(&mut self, node: &Node, reply: &StreamReply) -> bool {
        let origin = Origin {
            tag: reply.ticket.tag,
            shard: reply.shard,
            node: node.me.node,
        };
        let is_added = match &reply.kind {
            StreamReplyKind::Executed(response) => {
                encode_executed(&mut self.buffer, origin, response)
            }
            StreamReplyKind::Read(response) => {
                let ttl_ms = |at_ms| node.ttl_ms(at_ms);
                encode_read(&mut self.buffer, origin, &reply.keys, response, ttl_ms)
            }
            StreamReplyKind::Failed(_) | StreamReplyKind::Forwarded(_) => false,
        };
        self.count += usize::from(is_added);
        is_added
    }

    /// Adds any response, or carries it over if it does not fit.
    fn add(&mut self, mut response: v1::StreamAnswer) {
        let mut size = response.encoded_len();
        // A write has run, and one object cannot be read in parts. The size of a record bounds their responses.
        let is_divisible =
            matches!(&response.kind, Some(ResponseKind::Read(read)) if read.objects.len() > 1);
        if size > RESPONSE_BYTES_MAX && is_divisible {
            response.kind = Some(too_large(size));
            size = response.encoded_len();
        }
        if self.count > 0 && self.buffer.len() + size > RESPONSES_BYTES {
            self.carried_over = Some(response);
            return;
        }
        // Concatenated messages equal one message with all their responses.
        let responses = vec![response];
        self.buffer
            .reserve(1 + prost::length_delimiter_len(size) + size);
        let encoded = v1::StreamResponse { answers: responses }.encode(&mut self.buffer);
        encoded.expect("a vector grows as needed");
        self.count += 1;
    }

    /// Returns the message and the number of its responses.
    fn finish(&mut self) -> (Bytes, usize) {
        let len = (self.buffer.len() - HEADER_LEN) as u32;
        self.buffer[1..HEADER_LEN].copy_from_slice(&len.to_be_bytes());
        let message = if self.buffer.capacity() > BUFFER_BYTES_KEPT {
            std::mem::take(&mut self.buffer).into()
        } else if self.buffer.len() > SHARED_BYTES / 2 {
            Bytes::copy_from_slice(&self.buffer)
        } else {
            self.shared.extend_from_slice(&self.buffer);
            self.shared.split().freeze()
        };
        self.buffer.clear();
        (message, std::mem::take(&mut self.count))
    }
}

fn too_large(size: usize) -> ResponseKind {
    let why = format!(
        "its answer has {size} bytes, the limit is {RESPONSE_BYTES_MAX}; read fewer keys at once, or scan"
    );
    let failure = Failure::no(Reason::TooLarge, why).with("field", "keys");
    failed(failure.with("limit", RESPONSE_BYTES_MAX.to_string()))
}

fn to_stream_answer(node: &Node, reply: StreamReply) -> v1::StreamAnswer {
    let kind = match reply.kind {
        StreamReplyKind::Executed(response) => {
            ResponseKind::Executed(write::response(node, reply.shard, response, &reply.keys))
        }
        StreamReplyKind::Read(response) => {
            ResponseKind::Read(read::response(node, reply.shard, &reply.keys, response))
        }
        StreamReplyKind::Failed(failure) => failed(node.with_primary(reply.shard, failure)),
        StreamReplyKind::Forwarded(kind) => *kind,
    };
    v1::StreamAnswer {
        tag: reply.ticket.tag,
        kind: Some(kind),
    }
}

fn failed(failure: Failure) -> ResponseKind {
    ResponseKind::Failure(wire::stream_failure(failure))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Packs the responses into messages, and returns the tags and kinds in each message.
    fn messages(responses: Vec<ResponseKind>) -> Vec<Vec<(u64, ResponseKind)>> {
        let answer = |(tag, kind)| v1::StreamAnswer {
            tag,
            kind: Some(kind),
        };
        let mut responses = (0..).zip(responses).map(answer);
        let mut builder = MessageBuilder::new();
        let message = || {
            builder.begin();
            while !builder.is_full(RESPONSES_BYTES)
                && let Some(answer) = responses.next()
            {
                builder.add(answer);
            }
            let (framed, count) = builder.finish();
            let (header, message) = framed.split_at(HEADER_LEN);
            assert_eq!(header, &(message.len() as u64).to_be_bytes()[3..]);
            assert!(message.len() <= understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX);
            assert!(builder.buffer.capacity() <= BUFFER_BYTES_KEPT);
            let responses = v1::StreamResponse::decode(message).unwrap().answers;
            assert_eq!(responses.len(), count);
            let kinds = (responses.into_iter()).map(|it| (it.tag, it.kind.expect("a kind")));
            Some(kinds.collect::<Vec<_>>()).filter(|kinds| !kinds.is_empty())
        };
        std::iter::from_fn(message).collect()
    }

    fn found(bytes: usize) -> v1::ObjectOrAbsent {
        let key = vec![7; bytes].into();
        v1::ObjectOrAbsent {
            object: Some(v1::Object {
                key,
                ..Default::default()
            }),
        }
    }

    fn read(bytes: usize) -> ResponseKind {
        ResponseKind::Read(v1::ReadResponse {
            objects: vec![found(bytes)],
            ..Default::default()
        })
    }

    #[test]
    fn large_responses_are_spread_over_messages_and_none_is_lost() {
        let sizes = [10, 600_000, 600_000, 3_000_000, 10, 10];
        let messages = messages(sizes.map(read).into());
        let tags = messages
            .iter()
            .map(|message| message.iter().map(|(tag, _)| *tag).collect());
        let expected: [&[u64]; 4] = [&[0, 1], &[2], &[3], &[4, 5]];
        assert_eq!(tags.collect::<Vec<Vec<u64>>>(), expected);
    }

    #[test]
    fn only_an_oversized_read_of_several_keys_becomes_a_failure() {
        let large = PUBLIC_MESSAGE_BYTES_MAX;
        let result = v1::OpResult {
            kind: Some(v1::op_result::Kind::Object(found(large))),
        };
        let executed = ResponseKind::Executed(v1::ExecuteResponse {
            outcome: Some(v1::Outcome {
                results: vec![result],
                ..Default::default()
            }),
            ..Default::default()
        });
        let several = ResponseKind::Read(v1::ReadResponse {
            objects: vec![found(large), found(1)],
            ..Default::default()
        });
        let sent = messages(vec![read(1), several, read(large), executed, read(2)]).concat();
        let is_refused = |kind: &ResponseKind| matches!(kind, ResponseKind::Failure(it) if it.reason == "TOO_LARGE");
        assert_eq!(
            sent.iter()
                .map(|(_, kind)| is_refused(kind))
                .collect::<Vec<_>>(),
            [false, true, false, false, false]
        );
    }
}
