//! One link: the buffer of its unsent requests, and the requests that wait for a response.
//!
//! A request has no task and no timer. The connection takes the whole buffer whenever it can send, so concurrent requests
//! share a message, and a single one is not delayed. One timer per link ends the requests that are overdue.

use super::{LINK_HEADER, LinkError};
use crate::data_node::node::{ForwardError, primary_replaced};
use crate::directory::Directory;
use crate::framing::{HEADER_LEN, MessageReader};
use crate::shard::rounds::take_unless_deferred;
use axum::http::header::{CONTENT_TYPE, TE};
use axum::http::{HeaderMap, HeaderValue, Method, Request, Uri, Version};
use bytes::Bytes;
use http_body::{Body, Frame};
use parking_lot::{Mutex, RwLock};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, message, uint64};
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;
use tonic::Status;
use tonic::codegen::Service;
use tonic::metadata::GRPC_CONTENT_TYPE;
use understudy_proto::failure::Reason;
use understudy_proto::limits::{
    INTERNAL_MESSAGE_BYTES_MAX, STREAM_BATCH_MAX, STREAM_IN_FLIGHT_MAX,
};
use understudy_proto::no_answer::cause;
use understudy_proto::v1::stream_answer::Kind as ResponseKind;
use understudy_proto::{NodeId, ShardId, v1};
use understudy_protocol::time::{Duration, Instant};
use understudy_runtime::clock;
use understudy_runtime::identity::Channel;
use understudy_runtime::on_wake::OnWake;
use understudy_wire as wire;

const PATH: &str = "/understudy.v1.Objects/ExecuteStream";
/// A larger request would delay the others on a slow network.
const REQUEST_BYTES_MAX: usize = 16 * 1024;
/// A message ends after the request with which it reaches this size.
const MESSAGE_BYTES: usize = 32 * 1024;
/// A link takes no requests while this much is unsent.
const UNSENT_BYTES_MAX: usize = 256 * 1024;
/// The values of a larger message are copied. A response that a slow client leaves queued would keep the whole message.
const SHARED_BYTES_MAX: usize = 8 * 1024;
const CLOCKS_DIFFER: &str = "the clocks of the two nodes have drifted apart since the stream began";
/// The longest time between two checks for a new primary or address, while the link is in use.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A link ends after this time without requests.
const IDLE_TIMEOUT: Duration = Duration::from_millis(30_000);

/// A request for a link.
pub struct Item<'a> {
    pub request: ItemRequest<'a>,
    pub now: Instant,
    pub deadline: Instant,
    /// The request is abandoned when this shard has another primary.
    pub shard: ShardId,
}

pub enum ItemRequest<'a> {
    Write(&'a v1::ExecuteRequest),
    Read(&'a v1::ReadRequest),
}

type LinkResult = Result<ResponseKind, LinkError>;

/// The pending response to a request on a link.
pub struct Response(oneshot::Receiver<LinkResult>);

impl Future for Response {
    type Output = LinkResult;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<LinkResult> {
        let response = Pin::new(&mut self.0).poll(context);
        response.map(|response| response.unwrap_or_else(|_| Err(broke("the stream has ended"))))
    }
}

fn broke(why: &str) -> LinkError {
    LinkError::Failed(ForwardError::Broke(why.to_string()))
}

pub(super) struct Link {
    to: NodeId,
    state: Mutex<State>,
    /// Signals that `next_check` has moved forward.
    check_sooner: Notify,
}

struct State {
    stage: Stage,
    /// The requests in flight. A request's tag is its index.
    slots: Vec<Option<Slot>>,
    free_tags: Vec<usize>,
    unsent: Unsent,
    /// The number of times that the connection has taken the buffer.
    sends: u64,
    /// The waker of the connection, while it waits for a request.
    sender: Option<Waker>,
    next_check: Instant,
    used_at: Instant,
}

#[derive(Clone, Copy, PartialEq)]
enum Stage {
    Opening,
    Open,
    Closed,
}

/// A request in flight. An abandoned request keeps its slot until its response arrives, because the primary still counts it.
struct Slot {
    /// `None` once the request was abandoned.
    reply: Option<oneshot::Sender<LinkResult>>,
    queued_at: Instant,
    deadline: Instant,
    shard: ShardId,
    /// The value of `sends` when the request was queued.
    queued_before: u64,
}

/// Encoded `StreamRequest` messages with their gRPC headers. The last one may still grow.
struct Unsent {
    bytes: Vec<u8>,
    /// The offset of the last message.
    start: usize,
    /// The number of requests in the last message, or 0 if that message is complete.
    requests: usize,
    /// The start of the link, from which send times count.
    began: Instant,
}

impl Unsent {
    /// Appends a `StreamItem` whose field `kind` is the request, which has `len` bytes.
    fn push(&mut self, tag: u64, kind: u32, request: &impl Message, len: usize, now: Instant) {
        let bytes = &mut self.bytes;
        bytes.reserve(len + 64);
        if self.requests == 0 {
            self.start = bytes.len();
            bytes.extend_from_slice(&[0; HEADER_LEN]);
            uint64::encode(2, &now.since(self.began).0.max(1), bytes);
        }
        let item_len = uint64::encoded_len(1, &tag) + 1 + prost::length_delimiter_len(len) + len;
        encode_key(1, WireType::LengthDelimited, bytes);
        encode_varint(item_len as u64, bytes);
        uint64::encode(1, &tag, bytes);
        message::encode(kind, request, bytes);
        let message_len = bytes.len() - self.start - HEADER_LEN;
        bytes[self.start + 1..][..4].copy_from_slice(&(message_len as u32).to_be_bytes());
        self.requests += 1;
        if self.requests == STREAM_BATCH_MAX || message_len >= MESSAGE_BYTES {
            self.requests = 0;
        }
    }

    fn take(&mut self) -> Vec<u8> {
        self.requests = 0;
        std::mem::take(&mut self.bytes)
    }
}

impl Link {
    pub fn new(to: NodeId) -> Link {
        let now = clock::now();
        let state = State {
            stage: Stage::Opening,
            slots: Vec::new(),
            free_tags: Vec::new(),
            unsent: Unsent {
                bytes: Vec::new(),
                start: 0,
                requests: 0,
                began: now,
            },
            sends: 0,
            sender: None,
            next_check: now,
            used_at: now,
        };
        Link {
            to,
            state: Mutex::new(state),
            check_sooner: Notify::new(),
        }
    }

    pub fn to(&self) -> NodeId {
        self.to
    }

    pub fn address(&self, directory: &Directory) -> Option<String> {
        directory.public_address(self.to, directory.site())
    }

    /// Queues a request. Returns `None` if the link is not open or is full, or the request is large.
    pub fn send(&self, item: &Item<'_>) -> Option<Response> {
        let len = match item.request {
            ItemRequest::Write(request) => request.encoded_len(),
            ItemRequest::Read(request) => request.encoded_len(),
        };
        let mut state = self.state.lock();
        let in_flight = state.slots.len() - state.free_tags.len();
        if state.stage != Stage::Open
            || len > REQUEST_BYTES_MAX
            || in_flight >= STREAM_IN_FLIGHT_MAX
            || state.unsent.bytes.len() >= UNSENT_BYTES_MAX
        {
            return None;
        }
        let tag = state.free_tags.pop().unwrap_or_else(|| {
            state.slots.push(None);
            in_flight
        });
        match item.request {
            ItemRequest::Write(request) => state.unsent.push(tag as u64, 2, request, len, item.now),
            ItemRequest::Read(request) => state.unsent.push(tag as u64, 3, request, len, item.now),
        }
        let (reply, response) = oneshot::channel();
        state.slots[tag] = Some(Slot {
            reply: Some(reply),
            queued_at: item.now,
            deadline: item.deadline,
            shard: item.shard,
            queued_before: state.sends,
        });
        state.used_at = item.now;
        // A request that was stamped just before the last check needs no earlier one.
        let check_by = item.deadline.min(item.now + CHECK_INTERVAL.scale(2, 1));
        if check_by < state.next_check {
            state.next_check = check_by;
            self.check_sooner.notify_one();
        }
        let sender = match item.request {
            ItemRequest::Write(_) => take_unless_deferred(&mut state.sender),
            ItemRequest::Read(_) => state.sender.take(),
        };
        drop(state);
        sender.into_iter().for_each(Waker::wake);
        Some(Response(response))
    }

    /// Starts the call, and waits until the other node has accepted it. Returns the reader of the responses.
    pub async fn open(
        self: &Arc<Link>,
        mut channel: Channel,
        mut headers: HeaderMap,
    ) -> Result<MessageReader, String> {
        headers.insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
        headers.insert(TE, HeaderValue::from_static("trailers"));
        let mut request = Request::new(tonic::body::Body::new(Requests(self.clone())));
        *request.method_mut() = Method::POST;
        *request.version_mut() = Version::HTTP_2;
        *request.uri_mut() = Uri::from_static(PATH);
        *request.headers_mut() = headers;
        // This channel is always ready.
        let response = channel.call(request).await;
        let response = response.map_err(|error| cause(&Status::from_error(error.into())))?;
        if let Some(refusal) = Status::from_header_map(response.headers()) {
            return Err(refusal.message().to_string());
        }
        if !response.headers().contains_key(LINK_HEADER) {
            return Err("the node has an earlier release".to_string());
        }
        self.state.lock().stage = Stage::Open;
        let body = axum::body::Body::new(response.into_body());
        Ok(MessageReader::new(body, INTERNAL_MESSAGE_BYTES_MAX))
    }

    /// Delivers responses and ends overdue requests. Returns the reason when the link has to end.
    pub async fn serve(
        &self,
        mut responses: MessageReader,
        directory: &RwLock<Directory>,
        address: &str,
    ) -> String {
        let receiving = async {
            let mut response = v1::StreamResponse::default();
            loop {
                match poll_fn(|context| responses.poll_message(context, || ())).await {
                    Ok(Some(message)) => {
                        let decoded = match message.len() > SHARED_BYTES_MAX {
                            true => response.merge(&message[..]),
                            false => response.merge(message),
                        };
                        if let Err(error) = decoded {
                            return error.to_string();
                        }
                        if !self.deliver(&mut response.answers) {
                            return CLOCKS_DIFFER.to_string();
                        }
                    }
                    Ok(None) => return "the primary ended the stream".to_string(),
                    Err(status) => return cause(&status),
                }
            }
        };
        let checking = async {
            loop {
                let wait = self.state.lock().next_check.since(clock::now());
                let wait = std::time::Duration::from_micros(wait.0);
                let _ = timeout(wait, self.check_sooner.notified()).await;
                let directory = directory.read();
                if self.address(&directory).as_deref() != Some(address) {
                    return "the primary's address has changed".to_string();
                }
                let has_other_primary = |shard| directory.is_replaced(shard, self.to);
                if !self.check(clock::now(), has_other_primary) {
                    return "the stream was idle".to_string();
                }
            }
        };
        tokio::select! {
            biased;
            why = receiving => why,
            why = OnWake::new(Box::pin(checking)) => why,
        }
    }

    /// Returns false if the primary ended a request long before its deadline. This node's clock has then stalled or runs
    /// slowly, so that all further messages would appear delayed. Only a new link resets that.
    fn deliver(&self, responses: &mut Vec<v1::StreamAnswer>) -> bool {
        let state = &mut *self.state.lock();
        let mut is_usable = true;
        for response in responses.drain(..) {
            let tag = response.tag as usize;
            let Some(slot) = state.slots.get_mut(tag).and_then(Option::take) else {
                continue;
            };
            state.free_tags.push(tag);
            let Some(reply) = slot.reply else { continue };
            let is_early = || {
                let half = slot.deadline.since(slot.queued_at).scale(1, 2);
                clock::now().since(slot.queued_at) < half
            };
            // The caller may be gone.
            let _ = reply.send(match response.kind {
                Some(ResponseKind::Failure(failure)) => Err(match wire::to_failure(failure) {
                    Ok(failure) if failure.reason == Reason::DeadlinePassed && is_early() => {
                        is_usable = false;
                        broke(CLOCKS_DIFFER)
                    }
                    Ok(failure) => LinkError::Failed(ForwardError::Refused(failure)),
                    Err(why) => broke(&why),
                }),
                Some(kind) => Ok(kind),
                None => Err(broke("the response is empty")),
            });
        }
        is_usable
    }

    /// Abandons the requests that are overdue or whose primary was replaced, and schedules the next check. Returns false
    /// if the link is idle. It then takes no more requests.
    fn check(&self, now: Instant, has_other_primary: impl Fn(ShardId) -> bool) -> bool {
        let state = &mut *self.state.lock();
        let mut earliest = None::<Instant>;
        for slot in state
            .slots
            .iter_mut()
            .flatten()
            .filter(|slot| slot.reply.is_some())
        {
            let error = if slot.deadline <= now {
                ForwardError::TimedOut
            } else if has_other_primary(slot.shard) {
                ForwardError::Refused(primary_replaced())
            } else {
                earliest = Some(earliest.map_or(slot.deadline, |it| it.min(slot.deadline)));
                continue;
            };
            if let Some(reply) = slot.reply.take() {
                let _ = reply.send(Err(LinkError::Failed(error)));
            }
        }
        state.next_check = match earliest {
            Some(deadline) => deadline.min(now + CHECK_INTERVAL),
            None if now.since(state.used_at) < CHECK_INTERVAL => now + CHECK_INTERVAL,
            None => state.used_at + IDLE_TIMEOUT,
        };
        if state.next_check <= now {
            state.stage = Stage::Closed;
        }
        state.stage == Stage::Open
    }

    /// Ends the link, and fails its requests.
    pub fn close(&self, why: &str) {
        let state = &mut *self.state.lock();
        state.stage = Stage::Closed;
        state.unsent.take();
        state.free_tags.clear();
        for slot in state.slots.drain(..).flatten() {
            let error = match slot.queued_before == state.sends {
                true => LinkError::NotSent,
                false => broke(why),
            };
            if let Some(reply) = slot.reply {
                let _ = reply.send(Err(error));
            }
        }
        state.sender.take().into_iter().for_each(Waker::wake);
    }
}

/// The body of a link's call.
struct Requests(Arc<Link>);

impl Body for Requests {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let mut state = self.0.state.lock();
        if state.stage == Stage::Closed {
            return Poll::Ready(None);
        }
        if state.unsent.bytes.is_empty() {
            state.sender = Some(context.waker().clone());
            return Poll::Pending;
        }
        state.sends += 1;
        Poll::Ready(Some(Ok(Frame::data(state.unsent.take().into()))))
    }
}

#[cfg(test)]
mod tests;
