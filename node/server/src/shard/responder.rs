//! Returns the result of a write or a read to its caller, which is a unary call or one item of a stream.
//!
//! A stream's responses collect in its sink until the connection takes them all. There is no channel or task per
//! response.

use super::rounds::take_unless_deferred;
use crate::request_stats::RequestStart;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::sync::oneshot;
use tonic::Status;
use understudy_proto::ShardId;
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::shard::ShardReadResponse;
use understudy_protocol::shard::effect::WriteResponse;
use understudy_runtime::access::Principal;
use understudy_runtime::client_limits::{Call, SMALL_RESPONSE, Unsent};
use understudy_runtime::traces::{Kind, Span, SpanHandle, Value};
use understudy_wire::stream::DIRECT_BYTES_MAX;

/// The recipient of a write's result.
#[derive(Debug)]
pub enum Responder {
    /// A unary RPC.
    Unary(oneshot::Sender<Result<WriteResponse, Failure>>),
    Stream(StreamSlot),
    /// Wraps another responder for a traced write.
    Traced(Box<Traced>),
}

#[derive(Debug)]
pub struct Traced {
    responder: Responder,
    /// The span of the write on this node.
    span: Arc<Span>,
    /// The span for the time in the mailbox, which ends when the shard's thread takes the write.
    queued: Option<Span>,
}

/// The recipient of a read's result.
#[derive(Debug)]
pub enum ReadResponder {
    Unary(oneshot::Sender<Result<ShardReadResponse, Failure>>),
    /// Gets only the size of the objects, whose memory is free again before the next read.
    Size(oneshot::Sender<Result<usize, Failure>>),
    Stream(StreamSlot),
}

/// Accompanies an item of a stream from its arrival to its response.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    /// The number by which the client matches the response to its request.
    pub tag: u64,
    pub start: RequestStart,
}

/// One item of a stream.
#[derive(Debug)]
pub struct StreamSlot {
    pub sink: Arc<StreamSink>,
    pub ticket: Ticket,
    pub shard: ShardId,
    /// The number of secondaries that a write requested.
    pub copies: u32,
    /// The keys of the operations or of the read, if the response has to name them.
    pub keys: Vec<Bytes>,
}

/// A response that is queued for a stream.
#[derive(Debug)]
pub struct StreamReply {
    pub ticket: Ticket,
    pub shard: ShardId,
    pub copies: u32,
    pub keys: Vec<Bytes>,
    pub kind: StreamReplyKind,
    /// Counts the response against its client's limit of unread bytes.
    pub unsent: Option<Unsent>,
}

impl StreamReply {
    /// Creates a reply that needs no keys or other details of its request.
    pub fn new(ticket: Ticket, shard: ShardId, kind: StreamReplyKind) -> StreamReply {
        StreamReply {
            ticket,
            shard,
            copies: 0,
            keys: Vec::new(),
            kind,
            unsent: None,
        }
    }
}

#[derive(Debug)]
pub enum StreamReplyKind {
    Executed(WriteResponse),
    Read(ShardReadResponse),
    Failed(Failure),
    /// The response of another node, to which the item was forwarded.
    Forwarded(Box<understudy_proto::v1::stream_answer::Kind>),
}

/// Collects the responses of one stream.
#[derive(Debug, Default)]
pub struct StreamSink {
    state: Mutex<SinkState>,
    /// Counts the stream against its client's limits until its last request has run.
    caller: Option<Principal>,
    /// Whether another node reads the stream, on which the requests of many clients must not delay each other.
    pub is_link: bool,
}

#[derive(Debug, Default)]
struct SinkState {
    replies: VecDeque<StreamReply>,
    /// The waker of the sending task, while it waits for a reply.
    waker: Option<Waker>,
    /// The status with which the stream ends after the last reply.
    end: Option<Status>,
}

impl StreamSink {
    pub fn new(caller: Principal, is_link: bool) -> StreamSink {
        StreamSink {
            caller: Some(caller),
            is_link,
            ..StreamSink::default()
        }
    }

    #[inline]
    pub fn call(&self) -> Option<&Call> {
        self.caller.as_ref()?.call()
    }

    /// Counts the response to a read against the client's limits. On a link, a call of its own can wait for room instead.
    #[inline]
    fn reserve(&self, bytes: usize) -> Result<Option<Unsent>, Failure> {
        let unsent = (self.call()).map_or(Ok(None), |call| call.add_stream_item(bytes));
        match self.is_link && (unsent.is_err() || bytes > DIRECT_BYTES_MAX) {
            true => Err(needs_own_call(bytes)),
            false => unsent,
        }
    }

    pub fn push(&self, reply: StreamReply) {
        let may_defer = self.is_link && matches!(reply.kind, StreamReplyKind::Executed(_));
        self.update(may_defer, |state| state.replies.push_back(reply));
    }

    /// Marks the end of the responses.
    pub fn finish(&self, status: Status) {
        self.update(false, |state| state.end = Some(status));
    }

    /// Returns the final status, once `poll_take` has returned false.
    pub fn status(&self) -> Option<Status> {
        self.state.lock().end.clone()
    }

    /// Moves all collected replies into `into`, which must be empty. Returns false after the last reply.
    pub fn poll_take(&self, cx: &Context<'_>, into: &mut VecDeque<StreamReply>) -> Poll<bool> {
        let mut state = self.state.lock();
        if !state.replies.is_empty() {
            // Swapping keeps both allocations for reuse.
            std::mem::swap(&mut state.replies, into);
            return Poll::Ready(true);
        }
        if state.end.is_some() {
            return Poll::Ready(false);
        }
        match &mut state.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        Poll::Pending
    }

    #[inline]
    fn update(&self, may_defer: bool, change: impl FnOnce(&mut SinkState)) {
        let mut state = self.state.lock();
        change(&mut state);
        let waker = match may_defer {
            true => take_unless_deferred(&mut state.waker),
            false => state.waker.take(),
        };
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl StreamSlot {
    pub fn reply(self, kind: StreamReplyKind) {
        self.reply_counted(kind, None);
    }

    fn reply_counted(self, kind: StreamReplyKind, unsent: Option<Unsent>) {
        let reply = StreamReply {
            ticket: self.ticket,
            shard: self.shard,
            copies: self.copies,
            keys: self.keys,
            kind,
            unsent,
        };
        self.sink.push(reply);
    }
}

impl Responder {
    /// Attaches a span. Sending the result ends the span, unless another reference to it exists.
    pub fn traced(self, span: Option<Arc<Span>>) -> Responder {
        let Some(span) = span else { return self };
        Responder::Traced(Box::new(Traced {
            responder: self,
            queued: Some(span.handle().begin("queue", Kind::Internal)),
            span,
        }))
    }

    /// Ends the queue span when the shard's thread takes the write. Returns the parent for further spans, or `None` if
    /// the write is not traced.
    pub fn on_dequeued(&mut self) -> Option<SpanHandle> {
        let Responder::Traced(traced) = self else {
            return None;
        };
        traced.queued = None;
        Some(traced.span.handle().clone())
    }

    /// Sends the result. A caller that is gone is not an error, because the write has completed anyway.
    pub fn send(self, response: Result<WriteResponse, Failure>) {
        match self {
            Responder::Unary(call) => drop(call.send(response)),
            Responder::Traced(traced) => {
                let Traced {
                    responder, span, ..
                } = *traced;
                match &response {
                    Ok(response) => span
                        .set_attribute("understudy.pair", Value::Text(response.pair.to_string())),
                    // This does not fail the span, because the caller forwards the write to the primary.
                    Err(failure) if failure.reason == Reason::NotPrimary => {}
                    Err(failure) => span.fail(failure.reason.as_str()),
                }
                responder.send(response);
            }
            Responder::Stream(slot) => slot.reply(match response {
                Ok(response) => StreamReplyKind::Executed(response),
                Err(failure) => StreamReplyKind::Failed(failure),
            }),
        }
    }
}

impl ReadResponder {
    pub fn send(self, response: Result<ShardReadResponse, Failure>) {
        match self {
            ReadResponder::Unary(call) => drop(call.send(response)),
            ReadResponder::Size(call) => drop(call.send(response.map(|it| size_of(&it)))),
            ReadResponder::Stream(slot) => {
                let reserved = response.and_then(|response| {
                    let unsent = slot.sink.reserve(size_of(&response))?;
                    Ok((response, unsent))
                });
                match reserved {
                    Ok((response, unsent)) => {
                        slot.reply_counted(StreamReplyKind::Read(response), unsent)
                    }
                    Err(failure) => slot.reply(StreamReplyKind::Failed(failure)),
                }
            }
        }
    }
}

/// Refuses a response that another node has not made room for.
pub fn needs_own_call(bytes: usize) -> Failure {
    let why = "the response is too large for a shared stream; read in a call of its own";
    Failure::no(Reason::TooLarge, why).with(SMALL_RESPONSE, bytes.to_string())
}

fn size_of(response: &ShardReadResponse) -> usize {
    let objects = response.objects.iter().flatten();
    let components = objects.flat_map(|object| &object.components);
    components
        .map(|component| component.name.len() + component.value.size())
        .sum()
}
