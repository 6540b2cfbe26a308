//! `ExecuteStream`: many requests and reads at once, without a task for each.
//!
//! One task reads items and hands them to the threads of their shards. Their answers gather in a sink, and whenever the connection can
//! take a message it gets what has gathered. An item for another node is passed on by a task of its own.

use super::activity::Activity;
use super::arrival::Arrivals;
use super::write::{CheckedWrite, Trace};
use super::{read, write};
use crate::data_node::node::Node;
use crate::shard::responder::{StreamReplyKind, StreamSlot};
use crate::shard::{ReadMode, ReadResponder, Responder, StreamReply, StreamSink};
use prost::Message;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::sync::Semaphore;
use tonic::{Status, Streaming};
use understudy_ports::access::{Rights, Who};
use understudy_ports::clock;
use understudy_ports::share::Call;
use understudy_ports::traces::Span;
use understudy_ports::wire;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{PUBLIC_MESSAGE_BYTES_MAX, STREAM_BATCH_MAX, STREAM_IN_FLIGHT_MAX};
use understudy_proto::v1::stream_answer::Kind as AnswerKind;
use understudy_proto::v1::stream_item::Kind as ItemKind;
use understudy_proto::{ClientId, ShardId, v1};
use understudy_protocol::shard::ReadLevel;
use understudy_protocol::time::{Duration as Length, Instant};

pub type StreamOut =
    Pin<Box<dyn futures::Stream<Item = Result<v1::StreamResponse, Status>> + Send>>;

/// Of one message; a larger answer goes alone.
const ANSWERS_BYTES: usize = 1024 * 1024;
/// Of one answer, which has a tag and a length of its own in the message. A message that the client does not take would end the
/// stream, and with it all that others wait for.
const ANSWER_BYTES_MAX: usize = PUBLIC_MESSAGE_BYTES_MAX - 16;

/// One open stream.
struct Session {
    node: Arc<Node>,
    who: Who,
    sink: Arc<StreamSink>,
    /// One permit for each item that is not answered.
    room: Arc<Semaphore>,
    arrivals: Arrivals,
    activity: Activity,
}

/// `call`: counts its requests, if anybody does.
pub(super) fn start(
    node: Arc<Node>,
    who: Who,
    incoming: Streaming<v1::StreamRequest>,
    call: Option<Arc<Call>>,
) -> StreamOut {
    if let Some(call) = &call {
        call.begin_stream();
    }
    let sink = Arc::new(StreamSink::of(call));
    let room = Arc::new(Semaphore::new(STREAM_IN_FLIGHT_MAX));
    let outgoing = Outgoing {
        node: node.clone(),
        sink: sink.clone(),
        room: room.clone(),
        taken: Vec::new().into_iter(),
        held: None,
    };
    let session = Session {
        node,
        who,
        sink: sink.clone(),
        room: room.clone(),
        arrivals: Arrivals::new(clock::now()),
        activity: Activity::default(),
    };
    tokio::spawn(async move {
        session.receive(incoming).await;
        // The client sends nothing more. All places are free again when it has every answer.
        if room.acquire_many(STREAM_IN_FLIGHT_MAX as u32).await.is_ok() {
            sink.finish();
        }
    });
    Box::pin(outgoing)
}

/// What the connection pulls, until the client goes away or has had its last answer.
struct Outgoing {
    node: Arc<Node>,
    sink: Arc<StreamSink>,
    room: Arc<Semaphore>,
    /// From the sink, and in no message yet.
    taken: std::vec::IntoIter<StreamReply>,
    /// The answer that did not fit into the last message.
    held: Option<v1::StreamAnswer>,
}

impl futures::Stream for Outgoing {
    type Item = Result<v1::StreamResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.held.is_none() && self.taken.as_slice().is_empty() {
            let Some(replies) = ready!(self.sink.poll_take(cx)) else {
                return Poll::Ready(None);
            };
            self.taken = replies.into_iter();
        }
        let this = &mut *self;
        let replies = this.taken.by_ref();
        let answers = replies.map(|reply| answer(&this.node, reply));
        let answers = one_message(&mut this.held, answers);
        self.room.add_permits(answers.len());
        if let Some(call) = &self.sink.call {
            call.answered(answers.len());
        }
        Poll::Ready(Some(Ok(v1::StreamResponse { answers })))
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        // Nobody gives places back any more: whoever waits for one ends.
        self.room.close();
    }
}

/// As many answers as fit. `held`: the one that did not.
fn one_message(
    held: &mut Option<v1::StreamAnswer>,
    answers: impl Iterator<Item = v1::StreamAnswer>,
) -> Vec<v1::StreamAnswer> {
    let mut message = Vec::with_capacity(1 + answers.size_hint().0);
    let mut bytes = 0;
    for mut answer in held.take().into_iter().chain(answers) {
        let mut size = answer.encoded_len();
        if size > ANSWER_BYTES_MAX {
            answer.kind = answer.kind.map(|kind| too_large(&kind, size));
            size = answer.encoded_len();
        }
        bytes += size;
        if bytes > ANSWERS_BYTES && !message.is_empty() {
            *held = Some(answer);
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
        // TOO_LARGE stands for what did not run.
        AnswerKind::Executed(_) | AnswerKind::Failure(_) => {
            let why = format!("the write ran, but {sizes}; read its objects instead");
            Failure::unknown(Reason::NotAllowed, why)
        }
    })
}

fn answer(node: &Node, reply: StreamReply) -> v1::StreamAnswer {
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

fn hand_on(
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
            // What waits for room here waits on its own deadline.
            let arrived = self.arrived(batch.sent_us);
            if let Err(failure) = self.check(batch.items.len()) {
                for item in batch.items {
                    if !self.take_room().await {
                        return;
                    }
                    let kind = StreamReplyKind::Failed(failure.clone());
                    self.reply(item.tag, ShardId::ZERO, kind);
                }
                continue;
            }
            let rights = self.who.rights();
            for item in batch.items {
                if !self.take_room().await {
                    return;
                }
                self.item(item, &rights, arrived);
            }
        }
    }

    /// Whether so many requests may come in one message, and its client may have them.
    fn check(&self, items: usize) -> Result<(), Failure> {
        let within = self
            .sink
            .call
            .as_ref()
            .map_or(Ok(()), |call| call.take(items));
        if items > STREAM_BATCH_MAX {
            let limit = STREAM_BATCH_MAX;
            return Err(Failure::too_large("items", limit + 1, limit));
        }
        within
    }

    /// From when the deadlines of a message count that is read now.
    fn arrived(&mut self, sent_us: u64) -> Instant {
        let now = clock::now();
        let awake = self.node.stall.arrived(now);
        match sent_us {
            0 => awake,
            sent_us => awake.min(self.arrivals.of(now, Length(sent_us))),
        }
    }

    /// Waits until fewer than the limit are on the way; the answer gives the place back. False: the client is gone.
    async fn take_room(&self) -> bool {
        match self.room.acquire().await {
            Ok(permit) => {
                permit.forget();
                true
            }
            Err(_) => false,
        }
    }

    /// `rights`: of the caller when the message came.
    fn item(&mut self, item: v1::StreamItem, rights: &Result<Rights, Failure>, arrived: Instant) {
        let tag = item.tag;
        let checked = match &item.kind {
            Some(ItemKind::Execute(asked)) => self.who.check_by(rights, asked),
            Some(ItemKind::Read(asked)) => self.who.check_by(rights, asked),
            None => Ok(()),
        };
        if let Err(refused) = checked {
            return self.reply(tag, ShardId::ZERO, StreamReplyKind::Failed(refused));
        }
        match item.kind {
            Some(ItemKind::Execute(asked)) => self.execute(tag, asked, arrived),
            Some(ItemKind::Read(asked)) => self.read(tag, asked),
            None => {
                let failure = Failure::field("items.kind", "an item has a kind");
                self.reply(tag, ShardId::ZERO, StreamReplyKind::Failed(failure));
            }
        }
    }

    fn execute(&mut self, tag: u64, asked: v1::ExecuteRequest, arrived: Instant) {
        // The metadata of a stream are no single request's: only this node decides whether it is traced.
        let trace = Trace::begin(&self.node, &asked, None);
        // An empty id or namespace is answered by the check, like everything malformed.
        let elsewhere = !asked.refuse_forwarding && self.is_elsewhere(&asked);
        // Whoever names a known namespace does not wait for a new one.
        if elsewhere || self.node.lacks_namespace(&asked.namespace) {
            return self.forward(tag, asked, arrived, trace);
        }
        let write = match write::check(&self.node, asked, arrived) {
            Ok(write) => write,
            Err(failure) => {
                return self.reply(tag, ShardId::ZERO, StreamReplyKind::Failed(failure));
            }
        };
        let client = write.write.request.id.client;
        match self.node.sessions.known(client, &self.who) {
            Some(Ok(())) => {
                self.note_activity(client);
                hand_on(&self.node, &self.sink, tag, write, trace.span);
            }
            Some(Err(failure)) => self.reply(tag, write.shard, StreamReplyKind::Failed(failure)),
            // The managers have to be asked: whoever is known does not wait for that.
            None => {
                let (node, sink) = (self.node.clone(), self.sink.clone());
                let who = self.who.clone();
                tokio::spawn(async move {
                    match write::admit(&node, &who, client, write.write.deadline).await {
                        Ok(()) => {
                            node.sessions.active(client);
                            hand_on(&node, &sink, tag, write, trace.span);
                        }
                        Err(failure) => {
                            let kind = StreamReplyKind::Failed(failure);
                            sink.push(StreamReply::of(tag, write.shard, kind));
                        }
                    }
                });
            }
        }
    }

    fn note_activity(&mut self, client: ClientId) {
        if self
            .activity
            .is_to_be_told(client, std::time::Instant::now())
        {
            self.node.sessions.active(client);
        }
    }

    /// Whether the shard's primary is certainly another node.
    fn is_elsewhere(&self, asked: &v1::ExecuteRequest) -> bool {
        let Ok(namespace) = self.node.namespace(&asked.namespace) else {
            return false;
        };
        let key = asked.ops.iter().find_map(wire::key_of);
        let shard = key.and_then(|key| {
            namespace.shard(understudy_proto::shard_of_key::shard_index(
                key,
                namespace.shards,
            ))
        });
        shard.is_some_and(|shard| self.node.other_primary(shard).is_some())
    }

    fn forward(&self, tag: u64, asked: v1::ExecuteRequest, arrived: Instant, trace: Trace) {
        let (node, sink) = (self.node.clone(), self.sink.clone());
        let who = self.who.clone();
        tokio::spawn(async move {
            let kind = match write::run(&node, &who, asked, arrived, trace).await {
                Ok(response) => {
                    StreamReplyKind::Forwarded(Box::new(AnswerKind::Executed(response)))
                }
                Err(failure) => StreamReplyKind::Failed(failure),
            };
            sink.push(StreamReply::of(tag, ShardId::ZERO, kind));
        });
    }

    fn read(&self, tag: u64, asked: v1::ReadRequest) {
        if self.node.lacks_namespace(&asked.namespace) {
            return self.read_elsewhere(tag, asked);
        }
        let read = match read::check(&self.node, &asked) {
            Ok(read) => read,
            Err(failure) => {
                return self.reply(tag, ShardId::ZERO, StreamReplyKind::Failed(failure));
            }
        };
        let primary_only = matches!(read.mode, ReadMode::Now(ReadLevel::Primary));
        if primary_only && !asked.refuse_forwarding && self.node.other_primary(read.shard).is_some()
        {
            return self.read_elsewhere(tag, asked);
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

    fn read_elsewhere(&self, tag: u64, asked: v1::ReadRequest) {
        let (node, sink) = (self.node.clone(), self.sink.clone());
        let who = self.who.clone();
        tokio::spawn(async move {
            let answer = read::run(&node, &who, asked).await.and_then(|response| {
                let unsent = sink.hold(response.encoded_len())?;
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
                ..StreamReply::of(tag, ShardId::ZERO, kind)
            });
        });
    }

    fn reply(&self, tag: u64, shard: ShardId, kind: StreamReplyKind) {
        self.sink.push(StreamReply::of(tag, shard, kind));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The tags and kinds of each message.
    fn messages(answers: Vec<AnswerKind>) -> Vec<Vec<(u64, AnswerKind)>> {
        let answer = |(tag, kind)| v1::StreamAnswer {
            tag,
            kind: Some(kind),
        };
        let mut answers = (0..).zip(answers).map(answer);
        let mut held = None;
        let message = || {
            let answers = one_message(&mut held, &mut answers);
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
    fn an_answer_that_no_message_holds_is_told_and_the_others_go_on() {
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
        let told = |kind: &AnswerKind| match kind {
            AnswerKind::Failure(failure) => {
                (failure.reason.clone(), failure.metadata["applied"].clone())
            }
            _ => Default::default(),
        };
        let told: Vec<(String, String)> = message.iter().map(|(_, kind)| told(kind)).collect();
        let none = (String::new(), String::new());
        let expected = [
            none.clone(),
            ("TOO_LARGE".into(), "no".into()),
            ("NOT_ALLOWED".into(), "unknown".into()),
            none,
        ];
        assert_eq!(told, expected);
    }
}
