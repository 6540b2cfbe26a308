//! `ExecuteStream`: many concurrent writes and reads (items) on one stream, without a task per item.
//!
//! One task reads the items and passes them to their shards' threads. The responses collect in a sink, and are sent as
//! a batch whenever the connection can take a message. An item for another node is forwarded by its own task. A write
//! that the node retries (`waiting.rs`) also has a task.

use super::activity::Activity;
use super::arrival::Arrivals;
use super::write::{CheckedWrite, Trace};
use super::{read, waiting, write};
use crate::data_node::node::Node;
use crate::shard::responder::{StreamReplyKind, StreamSlot};
use crate::shard::{ReadResponder, Responder, StreamReply, StreamSink};
use prost::Message;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::sync::Semaphore;
use tonic::{Status, Streaming};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{PUBLIC_MESSAGE_BYTES_MAX, STREAM_BATCH_MAX, STREAM_IN_FLIGHT_MAX};
use understudy_proto::v1::stream_answer::Kind as AnswerKind;
use understudy_proto::v1::stream_item::Kind as ItemKind;
use understudy_proto::{ClientId, ShardId, v1};
use understudy_protocol::time::{Duration as CoreDuration, Instant};
use understudy_runtime::access::{Principal, Rights};
use understudy_runtime::clock;
use understudy_runtime::share::Call;
use understudy_runtime::traces::Span;
use understudy_wire as wire;

pub type StreamOut =
    Pin<Box<dyn futures::Stream<Item = Result<v1::StreamResponse, Status>> + Send>>;

/// The target size of one response message. A larger response is sent alone.
const ANSWERS_BYTES: usize = 1024 * 1024;
/// The maximum size of one response, leaving space for its protobuf tag and length. An oversized message would make the
/// client end the stream, and fail all other items in flight.
const ANSWER_BYTES_MAX: usize = PUBLIC_MESSAGE_BYTES_MAX - 16;

/// The receiving side of one open stream.
struct Session {
    node: Arc<Node>,
    caller: Principal,
    sink: Arc<StreamSink>,
    /// Limits the items in flight. Each item holds a permit until its response is sent.
    permits: Arc<Semaphore>,
    arrivals: Arrivals,
    activity: Activity,
}

/// Starts a stream. `call`, if present, is the accounting handle that counts the items against the client's limits.
pub(super) fn start(
    node: Arc<Node>,
    caller: Principal,
    incoming: Streaming<v1::StreamRequest>,
    call: Option<Arc<Call>>,
) -> StreamOut {
    if let Some(call) = &call {
        call.begin_stream();
    }
    let sink = Arc::new(StreamSink::new(call));
    let permits = Arc::new(Semaphore::new(STREAM_IN_FLIGHT_MAX));
    let outgoing = Outgoing {
        node: node.clone(),
        sink: sink.clone(),
        permits: permits.clone(),
        pending: Vec::new().into_iter(),
        carried_over: None,
    };
    let session = Session {
        node,
        caller,
        sink: sink.clone(),
        permits: permits.clone(),
        arrivals: Arrivals::new(clock::now()),
        activity: Activity::default(),
    };
    tokio::spawn(async move {
        session.receive(incoming).await;
        // The client has finished sending. All permits are free again once every response was sent.
        if permits
            .acquire_many(STREAM_IN_FLIGHT_MAX as u32)
            .await
            .is_ok()
        {
            sink.finish();
        }
    });
    Box::pin(outgoing)
}

/// The response stream, which the connection polls until the client disconnects or has the last response.
struct Outgoing {
    node: Arc<Node>,
    sink: Arc<StreamSink>,
    permits: Arc<Semaphore>,
    /// Replies that were taken from the sink and are not in a message yet.
    pending: std::vec::IntoIter<StreamReply>,
    /// The response that did not fit into the previous message.
    carried_over: Option<v1::StreamAnswer>,
}

impl futures::Stream for Outgoing {
    type Item = Result<v1::StreamResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.carried_over.is_none() && self.pending.as_slice().is_empty() {
            let Some(replies) = ready!(self.sink.poll_take(cx)) else {
                return Poll::Ready(None);
            };
            self.pending = replies.into_iter();
        }
        let this = &mut *self;
        let replies = this.pending.by_ref();
        let answers = replies.map(|reply| to_stream_answer(&this.node, reply));
        let answers = fill_message(&mut this.carried_over, answers);
        self.permits.add_permits(answers.len());
        if let Some(call) = &self.sink.call {
            call.on_answered(answers.len());
        }
        Poll::Ready(Some(Ok(v1::StreamResponse { answers })))
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        // No permit will be returned from now on. Closing the semaphore ends the tasks that wait for one.
        self.permits.close();
    }
}

/// Collects as many responses as fit into one message. The first one that does not fit is left in `carried_over`.
fn fill_message(
    carried_over: &mut Option<v1::StreamAnswer>,
    answers: impl Iterator<Item = v1::StreamAnswer>,
) -> Vec<v1::StreamAnswer> {
    let mut message = Vec::with_capacity(1 + answers.size_hint().0);
    let mut bytes = 0;
    for mut answer in carried_over.take().into_iter().chain(answers) {
        let mut size = answer.encoded_len();
        if size > ANSWER_BYTES_MAX {
            answer.kind = answer.kind.map(|kind| too_large(&kind, size));
            size = answer.encoded_len();
        }
        bytes += size;
        if bytes > ANSWERS_BYTES && !message.is_empty() {
            *carried_over = Some(answer);
            break;
        }
        message.push(answer);
    }
    message
}

fn too_large(answer: &AnswerKind, size: usize) -> AnswerKind {
    let sizes = format!("its answer has {size} bytes, the limit is {ANSWER_BYTES_MAX}");
    failed(match answer {
        AnswerKind::Read(_) => {
            let why = format!("{sizes}; read fewer keys at once, or scan");
            let failure = Failure::no(Reason::TooLarge, why).with("field", "keys");
            failure.with("limit", ANSWER_BYTES_MAX.to_string())
        }
        // `TOO_LARGE` would tell the client that the write did not run.
        AnswerKind::Executed(_) | AnswerKind::Failure(_) => {
            let why = format!("the write ran, but {sizes}; read its objects instead");
            Failure::unknown(Reason::NotAllowed, why)
        }
    })
}

fn to_stream_answer(node: &Node, reply: StreamReply) -> v1::StreamAnswer {
    let kind = match reply.kind {
        StreamReplyKind::Executed(answer) => {
            AnswerKind::Executed(write::response(node, reply.shard, answer, &reply.keys))
        }
        StreamReplyKind::Read(answer) => {
            AnswerKind::Read(read::response(node, reply.shard, &reply.keys, answer))
        }
        StreamReplyKind::Failed(failure) => failed(node.with_primary(reply.shard, failure)),
        StreamReplyKind::Forwarded(kind) => *kind,
    };
    v1::StreamAnswer {
        tag: reply.tag,
        kind: Some(kind),
    }
}

fn failed(failure: Failure) -> AnswerKind {
    AnswerKind::Failure(wire::stream_failure(failure))
}

/// Passes a write to its shard's thread, which sends the response to `sink`.
fn submit_write(
    node: &Node,
    sink: &Arc<StreamSink>,
    tag: u64,
    write: CheckedWrite,
    span: Option<Arc<Span>>,
) {
    let slot = StreamSlot {
        sink: sink.clone(),
        tag,
        shard: write.shard,
        copies: write.write.copies,
        keys: write.keys,
    };
    let responder = Responder::Stream(slot).traced(span);
    node.host.write(write.shard, write.write, responder);
}

impl Session {
    async fn receive(mut self, mut incoming: Streaming<v1::StreamRequest>) {
        while let Ok(Some(batch)) = incoming.message().await {
            // The time that an item waits for a permit counts against its deadline.
            let arrived = self.arrival_time(batch.sent_us);
            if let Err(failure) = self.check_batch(batch.items.len()) {
                for item in batch.items {
                    if !self.acquire_permit().await {
                        return;
                    }
                    let kind = StreamReplyKind::Failed(failure.clone());
                    self.reply(item.tag, ShardId::ZERO, kind);
                }
                continue;
            }
            let rights = self.caller.rights();
            for item in batch.items {
                if !self.acquire_permit().await {
                    return;
                }
                self.on_item(item, &rights, arrived);
            }
        }
    }

    /// Counts the items of one message, and checks them against the batch limit and the client's limits.
    fn check_batch(&self, items: usize) -> Result<(), Failure> {
        let admitted = self
            .sink
            .call
            .as_ref()
            .map_or(Ok(()), |call| call.add_requests(items));
        if items > STREAM_BATCH_MAX {
            let limit = STREAM_BATCH_MAX;
            return Err(Failure::too_large("items", limit + 1, limit));
        }
        admitted
    }

    /// Returns the time from which the deadlines of a message just received count. That time is earlier than now if the
    /// process was stalled, or if the client's send time `sent_us` (0 if absent) shows that the message was delayed.
    fn arrival_time(&mut self, sent_us: u64) -> Instant {
        let now = clock::now();
        let earliest = self.node.stall.arrived(now);
        match sent_us {
            0 => earliest,
            sent_us => earliest.min(self.arrivals.on_message(now, CoreDuration(sent_us))),
        }
    }

    /// Waits for a permit, which is returned when the item's response is sent. Returns false if the client is gone.
    async fn acquire_permit(&self) -> bool {
        match self.permits.acquire().await {
            Ok(permit) => {
                permit.forget();
                true
            }
            Err(_) => false,
        }
    }

    /// Authorizes and starts one item. `rights` are the caller's rights at the time when the message arrived.
    fn on_item(
        &mut self,
        item: v1::StreamItem,
        rights: &Result<Rights, Failure>,
        arrived: Instant,
    ) {
        let tag = item.tag;
        let checked = match &item.kind {
            Some(ItemKind::Execute(request)) => self.caller.check_with(rights, request),
            Some(ItemKind::Read(request)) => self.caller.check_with(rights, request),
            None => Ok(()),
        };
        if let Err(failure) = checked {
            return self.reply(tag, ShardId::ZERO, StreamReplyKind::Failed(failure));
        }
        match item.kind {
            Some(ItemKind::Execute(request)) => self.execute(tag, request, arrived),
            Some(ItemKind::Read(request)) => self.read(tag, request),
            None => {
                let failure = Failure::field("items.kind", "each item needs a kind");
                self.reply(tag, ShardId::ZERO, StreamReplyKind::Failed(failure));
            }
        }
    }

    fn execute(&mut self, tag: u64, request: v1::ExecuteRequest, arrived: Instant) {
        // The stream's metadata belongs to no single request, so this node alone decides whether to trace the request.
        let trace = Trace::begin(&self.node, &request, None);
        // `write::check` validates the request later, and rejects an empty id or namespace.
        let needs_task = waiting::is_requested(&request)
            || (!request.refuse_forwarding && self.has_remote_primary(&request))
            || self.node.lacks_namespace(&request.namespace)
            || write::missing_feature(&self.node, &request).is_some();
        // A write that waits for another node or for newer tables must not block other items.
        if needs_task {
            return self.execute_in_task(tag, request, arrived, trace);
        }
        let write = match write::check(&self.node, request, arrived) {
            Ok(write) => write,
            Err(failure) => {
                return self.reply(tag, ShardId::ZERO, StreamReplyKind::Failed(failure));
            }
        };
        let client = write.write.request.id.client;
        match self.node.sessions.check_cached(client, &self.caller) {
            Some(Ok(())) => {
                self.note_activity(client);
                submit_write(&self.node, &self.sink, tag, write, trace.span);
            }
            Some(Err(failure)) => self.reply(tag, write.shard, StreamReplyKind::Failed(failure)),
            // The client must be registered with the managers. A separate task keeps known clients from waiting for
            // that.
            None => {
                let (node, sink) = (self.node.clone(), self.sink.clone());
                let caller = self.caller.clone();
                tokio::spawn(async move {
                    match write::admit(&node, &caller, client, write.write.deadline).await {
                        Ok(()) => {
                            node.sessions.mark_active(client);
                            submit_write(&node, &sink, tag, write, trace.span);
                        }
                        Err(failure) => {
                            let kind = StreamReplyKind::Failed(failure);
                            sink.push(StreamReply::new(tag, write.shard, kind));
                        }
                    }
                });
            }
        }
    }

    fn note_activity(&mut self, client: ClientId) {
        if !client.is_keyed() && self.activity.on_write(client, std::time::Instant::now()) {
            self.node.sessions.mark_active(client);
        }
    }

    /// Whether the shard's primary is certainly another node.
    fn has_remote_primary(&self, request: &v1::ExecuteRequest) -> bool {
        let Ok(namespace) = self.node.namespace(&request.namespace) else {
            return false;
        };
        let key = request.ops.iter().find_map(wire::key_of);
        let shard = key.and_then(|key| {
            namespace.shard(understudy_proto::shard_of_key::shard_index(
                key,
                namespace.shards,
            ))
        });
        shard.is_some_and(|shard| self.node.other_primary(shard).is_some())
    }

    fn execute_in_task(
        &self,
        tag: u64,
        request: v1::ExecuteRequest,
        arrived: Instant,
        trace: Trace,
    ) {
        let (node, sink) = (self.node.clone(), self.sink.clone());
        let (caller, permits) = (self.caller.clone(), self.permits.clone());
        tokio::spawn(async move {
            let is_caller_gone = move || permits.is_closed();
            let answer = write::run(&node, &caller, request, arrived, trace, is_caller_gone).await;
            let kind = match answer {
                Ok(response) => {
                    StreamReplyKind::Forwarded(Box::new(AnswerKind::Executed(response)))
                }
                Err(failure) => StreamReplyKind::Failed(failure),
            };
            sink.push(StreamReply::new(tag, ShardId::ZERO, kind));
        });
    }

    fn read(&self, tag: u64, request: v1::ReadRequest) {
        if self.node.lacks_namespace(&request.namespace) {
            return self.read_in_task(tag, request);
        }
        let read = match read::check(&self.node, &request) {
            Ok(read) => read,
            Err(failure) => {
                return self.reply(tag, ShardId::ZERO, StreamReplyKind::Failed(failure));
            }
        };
        let primary_only = read.mode.needs_primary();
        if primary_only
            && !request.refuse_forwarding
            && self.node.other_primary(read.shard).is_some()
        {
            return self.read_in_task(tag, request);
        }
        let slot = StreamSlot {
            sink: self.sink.clone(),
            tag,
            shard: read.shard,
            copies: 0,
            keys: read.keys.clone(),
        };
        self.node.host.read(
            read.shard,
            read.keys,
            read.mode,
            ReadResponder::Stream(slot),
        );
    }

    fn read_in_task(&self, tag: u64, request: v1::ReadRequest) {
        let (node, sink) = (self.node.clone(), self.sink.clone());
        let caller = self.caller.clone();
        tokio::spawn(async move {
            let answer = read::run(&node, &caller, request)
                .await
                .and_then(|response| {
                    let unsent = sink.reserve(response.encoded_len())?;
                    Ok((response, unsent))
                });
            let (kind, unsent) = match answer {
                Ok((response, unsent)) => {
                    let kind = Box::new(AnswerKind::Read(response));
                    (StreamReplyKind::Forwarded(kind), unsent)
                }
                Err(failure) => (StreamReplyKind::Failed(failure), None),
            };
            sink.push(StreamReply {
                unsent,
                ..StreamReply::new(tag, ShardId::ZERO, kind)
            });
        });
    }

    fn reply(&self, tag: u64, shard: ShardId, kind: StreamReplyKind) {
        self.sink.push(StreamReply::new(tag, shard, kind));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Packs the responses into messages, and returns the tags and kinds in each message.
    fn messages(answers: Vec<AnswerKind>) -> Vec<Vec<(u64, AnswerKind)>> {
        let answer = |(tag, kind)| v1::StreamAnswer {
            tag,
            kind: Some(kind),
        };
        let mut answers = (0..).zip(answers).map(answer);
        let mut held = None;
        let message = || {
            let answers = fill_message(&mut held, &mut answers);
            let message = v1::StreamResponse { answers };
            assert!(message.encoded_len() <= PUBLIC_MESSAGE_BYTES_MAX);
            let answers = message.answers.into_iter();
            let kinds = answers.map(|answer| (answer.tag, answer.kind.expect("a kind")));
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

    fn read(bytes: usize) -> AnswerKind {
        AnswerKind::Read(v1::ReadResponse {
            objects: vec![found(bytes)],
            ..Default::default()
        })
    }

    #[test]
    fn large_answers_are_spread_over_messages_and_none_is_lost() {
        let sizes = [10, 600_000, 600_000, 3_000_000, 10, 10];
        let messages = messages(sizes.map(read).into());
        let tags = messages
            .iter()
            .map(|message| message.iter().map(|(tag, _)| *tag).collect());
        let expected: [&[u64]; 4] = [&[0, 1], &[2], &[3], &[4, 5]];
        assert_eq!(tags.collect::<Vec<Vec<u64>>>(), expected);
    }

    #[test]
    fn an_oversized_response_becomes_a_failure_and_the_others_are_sent() {
        let large = PUBLIC_MESSAGE_BYTES_MAX;
        let result = v1::OpResult {
            kind: Some(v1::op_result::Kind::Object(found(large))),
        };
        let executed = AnswerKind::Executed(v1::ExecuteResponse {
            outcome: Some(v1::Outcome {
                results: vec![result],
                ..Default::default()
            }),
            ..Default::default()
        });
        let messages = messages(vec![read(1), read(large), executed, read(2)]);
        let [message] = &messages[..] else {
            panic!("{} messages", messages.len());
        };
        let failure_of = |kind: &AnswerKind| match kind {
            AnswerKind::Failure(failure) => {
                (failure.reason.clone(), failure.metadata["applied"].clone())
            }
            _ => Default::default(),
        };
        let failures: Vec<(String, String)> =
            message.iter().map(|(_, kind)| failure_of(kind)).collect();
        let none = (String::new(), String::new());
        let expected = [
            none.clone(),
            ("TOO_LARGE".into(), "no".into()),
            ("NOT_ALLOWED".into(), "unknown".into()),
            none,
        ];
        assert_eq!(failures, expected);
    }
}
