//! `ExecuteStream`: many concurrent writes and reads (items) on one stream, without a task per item.
//!
//! One task reads the items and passes them to their shards' threads. The responses collect in a sink, and are sent as
//! a batch whenever the connection can take a message. An item for another node is forwarded by its own task. A write
//! that the node retries (`waiting.rs`) also has a task.
//!
//! The call has its own route instead of the generated service, so that `wire::stream` can decode and encode it.

mod outgoing;

use super::arrival::Arrivals;
use super::other_layout::{adapt_read, adapt_write, smallest_key};
use super::write::{CheckedWrite, Trace};
use super::{CallContext, ObjectsServer, prefix_deletion, read, waiting, write};
use crate::data_node::links::LINK_HEADER;
use crate::data_node::node::Node;
use crate::framing::MessageReader;
use crate::request_stats::{Operation, RequestKind, RequestStart};
use crate::shard::admission::LARGE_WRITE_BYTES;
use crate::shard::responder::{StreamReplyKind, StreamSlot, Ticket};
use crate::shard::{ReadResponder, Responder, StreamReply, StreamSink};
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use outgoing::Outgoing;
use prost::Message;
use std::future::poll_fn;
use std::mem::take;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::task::coop::consume_budget;
use tonic::Status;
use tonic::codegen::Service;
use tonic::metadata::GRPC_CONTENT_TYPE;
use understudy_proto::failure::Failure;
use understudy_proto::limits::{PUBLIC_MESSAGE_BYTES_MAX, STREAM_BATCH_MAX, STREAM_IN_FLIGHT_MAX};
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::v1::objects_server::ObjectsServer as ObjectsService;
use understudy_proto::v1::stream_answer::Kind as ResponseKind;
use understudy_proto::v1::stream_item::Kind as ItemKind;
use understudy_proto::{ShardId, v1};
use understudy_protocol::tables::Namespace;
use understudy_protocol::time::{Duration as CoreDuration, Instant};
use understudy_runtime::access::{Principal, Rights};
use understudy_runtime::clock;
use understudy_runtime::traces::{Span, TraceContext};
use understudy_wire::stream::RequestBatch;

/// Returns the route of the call. It takes precedence over the route for all methods of the service.
pub fn route(node: Arc<Node>) -> Router {
    let path = "/understudy.v1.Objects/ExecuteStream";
    Router::new().route(path, any(open)).with_state(node)
}

async fn open(State(node): State<Arc<Node>>, request: Request) -> Response {
    let encoding = request.headers().get("grpc-encoding");
    if encoding.is_some_and(|encoding| encoding != "identity") {
        // The generated service refuses compression, with the same error as for every other method.
        let mut service = ObjectsService::new(ObjectsServer::new(node));
        return service.call(request).await.into_response();
    }
    let request = tonic::Request::from_http(request);
    let context = match CallContext::of(&request) {
        Ok(context) => context,
        Err(failure) => return Status::from(failure).into_http(),
    };
    // The rights are checked for each item.
    context.caller.mark_checked();
    // A server without the node role may name a caller only while grants are off, which a standing call could outlast.
    let may_stand = !context.caller.is_authenticated() || context.caller.comes_from_node();
    let is_link = may_stand && request.metadata().contains_key(LINK_HEADER);
    let incoming = MessageReader::new(request.into_inner(), PUBLIC_MESSAGE_BYTES_MAX);
    let outgoing = start(node, context, incoming, is_link);
    let mut response = Response::new(Body::new(outgoing));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    if is_link {
        response.headers_mut().insert(LINK_HEADER, 1.into());
    }
    response
}

/// The receiving side of one open stream.
struct Session {
    node: Arc<Node>,
    caller: Principal,
    sink: Arc<StreamSink>,
    /// Limits the items in flight. Each item holds a permit until its response is sent.
    permits: Arc<Semaphore>,
    arrivals: Arrivals,
    /// Whether the stream is another node's [link](crate::data_node::links).
    is_link: bool,
    /// The trace context of all items of a link.
    parent: Option<TraceContext>,
    /// The time at which the current message was read, or at which its current item got a permit after waiting.
    now: Instant,
}

fn start(
    node: Arc<Node>,
    context: CallContext,
    incoming: MessageReader,
    is_link: bool,
) -> Outgoing {
    let CallContext {
        caller,
        call,
        parent,
        ..
    } = context;
    // A client's trace context belongs to no single request, so this node alone decides whether to trace each.
    let parent = parent.filter(|_| is_link);
    if let Some(call) = &call {
        call.begin_stream();
    }
    let sink = Arc::new(StreamSink::new(call));
    let permits = Arc::new(Semaphore::new(STREAM_IN_FLIGHT_MAX));
    let outgoing = Outgoing::new(node.clone(), sink.clone(), permits.clone(), is_link);
    let now = clock::now();
    let session = Session {
        node,
        caller,
        sink: sink.clone(),
        permits: permits.clone(),
        arrivals: Arrivals::new(now),
        is_link,
        parent,
        now,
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
    outgoing
}

/// Passes a write to its shard's thread, which sends the response to `sink`.
fn submit_write(
    node: &Node,
    sink: &Arc<StreamSink>,
    ticket: Ticket,
    write: CheckedWrite,
    span: Option<Arc<Span>>,
) {
    let slot = StreamSlot {
        sink: sink.clone(),
        ticket,
        shard: write.shard,
        copies: write.write.copies,
        keys: write.keys,
    };
    let responder = Responder::Stream(slot).traced(span);
    node.host.write(write.shard, write.write, responder);
}

impl Session {
    async fn receive(mut self, mut incoming: MessageReader) {
        let mut batch = RequestBatch::default();
        while let Ok(Some(message)) = poll_fn(|cx| incoming.poll_message(cx, || ())).await
            && batch.decode(&message).is_ok()
        {
            self.now = clock::now();
            // The time that an item waits for a permit counts against its deadline.
            let arrived = self.arrival_time(batch.sent_us());
            if let Err(failure) = self.check_batch(batch.items().len()) {
                for item in batch.items() {
                    if !self.acquire_permit().await {
                        return;
                    }
                    let (ticket, _) = self.identify(item);
                    let kind = StreamReplyKind::Failed(failure.clone());
                    self.reply(ticket, ShardId::ZERO, kind);
                }
            } else {
                // A link has the requests of many clients, which must not wait for each other.
                if message.len() >= LARGE_WRITE_BYTES && !self.is_link {
                    self.wait_for_room(batch.items()).await;
                }
                let rights = self.caller.rights();
                for item in batch.items() {
                    if !self.acquire_permit().await {
                        return;
                    }
                    self.on_item(item, &rights, arrived);
                }
            }
            batch.clear();
        }
    }

    /// Delays a message with writes while the node's queues are full. A refusal would make the client send it again.
    async fn wait_for_room(&mut self, items: &[v1::StreamItem]) {
        let is_write = |item: &v1::StreamItem| matches!(item.kind, Some(ItemKind::Execute(_)));
        if items.iter().any(is_write) {
            self.node
                .host
                .admission
                .wait_for_room(&self.node.writer)
                .await;
            self.now = clock::now();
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
        let now = self.now;
        let earliest = self.node.stall.arrived(now);
        match sent_us {
            0 => earliest,
            sent_us => earliest.min(self.arrivals.on_message(now, CoreDuration(sent_us))),
        }
    }

    /// Waits for a permit, which is returned when the item's response is sent. Returns false if the client is gone.
    async fn acquire_permit(&mut self) -> bool {
        // A long run of items must let the thread's other tasks run.
        consume_budget().await;
        if let Ok(permit) = self.permits.try_acquire() {
            permit.forget();
            return true;
        }
        let acquired = self.permits.acquire().await.map(|permit| permit.forget());
        self.now = clock::now();
        acquired.is_ok()
    }

    /// Looks up the item's namespace, and creates the item's ticket.
    fn identify(&self, item: &v1::StreamItem) -> (Ticket, Option<Arc<Namespace>>) {
        let (name, operation) = match &item.kind {
            Some(ItemKind::Execute(write)) => {
                (write.namespace.as_str(), Operation::of_write(write))
            }
            Some(ItemKind::Read(read)) => (read.namespace.as_str(), Operation::Get),
            None => ("", Operation::Txn),
        };
        let namespace = self.node.directory.read().namespace(name);
        let kind = RequestKind {
            namespace: namespace.as_ref().map(|it| it.id),
            operation,
        };
        let (tag, start) = (item.tag, RequestStart { kind, at: self.now });
        (Ticket { tag, start }, namespace)
    }

    /// Authorizes and starts one item. `rights` are the caller's rights at the time when the message arrived.
    fn on_item(
        &mut self,
        item: &mut v1::StreamItem,
        rights: &Result<Rights, Failure>,
        arrived: Instant,
    ) {
        let (ticket, namespace) = self.identify(item);
        let checked = match &item.kind {
            Some(ItemKind::Execute(request)) => self.caller.check_with(rights, request),
            Some(ItemKind::Read(request)) => self.caller.check_with(rights, request),
            None => Ok(()),
        };
        if let Err(failure) = checked {
            return self.reply(ticket, ShardId::ZERO, StreamReplyKind::Failed(failure));
        }
        match &mut item.kind {
            Some(ItemKind::Execute(request)) => self.execute(ticket, namespace, request, arrived),
            Some(ItemKind::Read(request)) => self.read(ticket, namespace, request),
            None => {
                let failure = Failure::field("items.kind", "each item needs a kind");
                self.reply(ticket, ShardId::ZERO, StreamReplyKind::Failed(failure));
            }
        }
    }

    fn execute(
        &mut self,
        ticket: Ticket,
        namespace: Option<Arc<Namespace>>,
        request: &mut v1::ExecuteRequest,
        arrived: Instant,
    ) {
        let trace = Trace::begin(&self.node, request, self.parent);
        if let Some(namespace) = &namespace
            && let Err(failure) = adapt_write(namespace, request)
        {
            return self.reply(ticket, ShardId::ZERO, StreamReplyKind::Failed(failure));
        }
        // A write that waits for another node or for newer tables must not block other items.
        let is_divided =
            |it: &Namespace| prefix_deletion::divide(&self.node, it, request).is_some();
        let Some(namespace) = namespace.filter(|it| !self.may_wait(it, request) && !is_divided(it))
        else {
            return self.execute_in_task(ticket, take(request), arrived, trace);
        };
        let write = match write::check(&self.node, Ok(namespace), request, arrived) {
            Ok(write) => write,
            Err(failure) if write::lacks_transactions(request, &failure) => {
                return self.execute_in_task(ticket, take(request), arrived, trace);
            }
            Err(failure) => {
                return self.reply(ticket, ShardId::ZERO, StreamReplyKind::Failed(failure));
            }
        };
        let client = write.claim.client;
        match self.node.sessions.check_cached(&write.claim, &self.caller) {
            Some(Ok(())) => {
                self.node.sessions.mark_active(client, || self.now);
                submit_write(&self.node, &self.sink, ticket, write, trace.span);
            }
            Some(Err(failure)) => self.reply(ticket, write.shard, StreamReplyKind::Failed(failure)),
            // The client must be registered with the managers. A separate task keeps known clients from waiting for
            // that.
            None => {
                let (node, sink) = (self.node.clone(), self.sink.clone());
                let caller = self.caller.clone();
                tokio::spawn(async move {
                    match write::admit(&node, &caller, &write.claim, write.write.deadline).await {
                        Ok(()) => {
                            node.sessions.mark_active(client, clock::now);
                            submit_write(&node, &sink, ticket, write, trace.span);
                        }
                        Err(failure) => {
                            let kind = StreamReplyKind::Failed(failure);
                            sink.push(StreamReply::new(ticket, write.shard, kind));
                        }
                    }
                });
            }
        }
    }

    /// Whether the write, which is not validated yet, may have to wait for anything but its shard's thread.
    fn may_wait(&self, namespace: &Namespace, request: &v1::ExecuteRequest) -> bool {
        waiting::is_requested(request)
            || (!request.refuse_forwarding && self.has_remote_primary(namespace, request))
            || write::missing_feature(&self.node, request).is_some()
    }

    /// Whether the shard's primary is certainly another node.
    fn has_remote_primary(&self, namespace: &Namespace, request: &v1::ExecuteRequest) -> bool {
        let index = smallest_key(request).map(|key| shard_index(key, namespace.shards));
        let shard = index.or(request.shard).and_then(|it| namespace.shard(it));
        shard.is_some_and(|shard| self.node.other_primary(shard).is_some())
    }

    fn execute_in_task(
        &self,
        ticket: Ticket,
        mut request: v1::ExecuteRequest,
        arrived: Instant,
        trace: Trace,
    ) {
        let (node, sink) = (self.node.clone(), self.sink.clone());
        let (caller, permits) = (self.caller.clone(), self.permits.clone());
        tokio::spawn(async move {
            let is_caller_gone = move || permits.is_closed();
            let answer = write::run(
                &node,
                &caller,
                &mut request,
                arrived,
                &trace,
                is_caller_gone,
            )
            .await;
            let kind = match answer {
                Ok(response) => {
                    StreamReplyKind::Forwarded(Box::new(ResponseKind::Executed(response)))
                }
                Err(failure) => StreamReplyKind::Failed(failure),
            };
            sink.push(StreamReply::new(ticket, ShardId::ZERO, kind));
        });
    }

    fn read(
        &self,
        ticket: Ticket,
        namespace: Option<Arc<Namespace>>,
        request: &mut v1::ReadRequest,
    ) {
        let Some(namespace) = namespace else {
            return self.read_in_task(ticket, take(request));
        };
        adapt_read(&self.node, &namespace, request);
        let read = match read::check(&self.node, &namespace, request, self.now) {
            Ok(read) => read,
            Err(failure) => {
                return self.reply(ticket, ShardId::ZERO, StreamReplyKind::Failed(failure));
            }
        };
        if read.is_remote && !request.refuse_forwarding {
            return self.read_in_task(ticket, take(request));
        }
        let slot = StreamSlot {
            sink: self.sink.clone(),
            ticket,
            shard: read.shard,
            copies: 0,
            keys: request.keys.clone(),
        };
        self.node.host.read(
            read.shard,
            request.keys.clone(),
            read.mode,
            ReadResponder::Stream(slot),
        );
    }

    fn read_in_task(&self, ticket: Ticket, mut request: v1::ReadRequest) {
        let (node, sink) = (self.node.clone(), self.sink.clone());
        let caller = self.caller.clone();
        tokio::spawn(async move {
            let answer = read::run(&node, &caller, &mut request)
                .await
                .and_then(|response| {
                    let unsent = sink.reserve(response.encoded_len())?;
                    Ok((response, unsent))
                });
            let (kind, unsent) = match answer {
                Ok((response, unsent)) => {
                    let kind = Box::new(ResponseKind::Read(response));
                    (StreamReplyKind::Forwarded(kind), unsent)
                }
                Err(failure) => (StreamReplyKind::Failed(failure), None),
            };
            sink.push(StreamReply {
                unsent,
                ..StreamReply::new(ticket, ShardId::ZERO, kind)
            });
        });
    }

    fn reply(&self, ticket: Ticket, shard: ShardId, kind: StreamReplyKind) {
        self.sink.push(StreamReply::new(ticket, shard, kind));
    }
}
