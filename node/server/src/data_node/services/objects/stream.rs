//! `ExecuteStream`: many concurrent writes and reads (items) on one stream, without a task per item.
//!
//! One task reads the items and passes them to their shards' threads. The responses collect in a sink, and are sent as
//! a batch whenever the connection can take a message. That is enough for the items of libraries and links, which refuse
//! forwarding. Any other item has a task, and runs like a unary call.
//!
//! The call has its own route instead of the generated service, so that `wire::stream` can decode and encode it.

mod outgoing;

use super::anchors::anchor_of;
use super::arrival::Arrivals;
use super::other_layout::{adapt_read, adapt_write};
use super::write::{CheckedWrite, Trace, Write};
use super::{CallContext, ObjectsServer, prefix_deletion, read, write};
use crate::data_node::links::LINK_HEADER;
use crate::data_node::node::Node;
use crate::framing::MessageReader;
use crate::request_stats::{Operation, RequestKind, RequestStart};
use crate::shard::admission::LARGE_WRITE_BYTES;
use crate::shard::responder::{StreamReplyKind, StreamSlot, Ticket, needs_own_call};
use crate::shard::{ReadResponder, Responder, StreamReply, StreamSink};
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use outgoing::Outgoing;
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
use understudy_proto::v1::objects_server::ObjectsServer as ObjectsService;
use understudy_proto::v1::stream_answer::Kind as ResponseKind;
use understudy_proto::v1::stream_item::Kind as ItemKind;
use understudy_proto::{ShardId, v1};
use understudy_protocol::tables::Namespace;
use understudy_protocol::time::{Duration as CoreDuration, Instant};
use understudy_runtime::access::{Principal, Rights};
use understudy_runtime::clock;
use understudy_runtime::traces::{Span, TraceContext};
use understudy_wire::stream::DIRECT_BYTES_MAX;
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
    /// The trace context of all items of a link.
    parent: Option<TraceContext>,
    /// The time at which the current message was read, or at which its current item got a permit after waiting.
    now: Instant,
    /// Whether the current message may have a large write.
    has_large_message: bool,
}

fn start(
    node: Arc<Node>,
    context: CallContext,
    incoming: MessageReader,
    is_link: bool,
) -> Outgoing {
    let CallContext { caller, parent, .. } = context;
    // A client's trace context belongs to no single request, so this node alone decides whether to trace each.
    let parent = parent.filter(|_| is_link);
    if let Some(call) = caller.call() {
        call.begin_stream();
    }
    let sink = Arc::new(StreamSink::new(caller.clone(), is_link));
    let permits = Arc::new(Semaphore::new(STREAM_IN_FLIGHT_MAX));
    let outgoing = Outgoing::new(node.clone(), sink.clone(), permits.clone());
    let now = clock::now();
    let session = Session {
        node,
        caller,
        sink: sink.clone(),
        permits: permits.clone(),
        arrivals: Arrivals::new(now),
        parent,
        now,
        has_large_message: false,
    };
    tokio::spawn(async move {
        let status = session.receive(incoming).await.err();
        // No further request is read. All permits are free again once every response was sent.
        if permits
            .acquire_many(STREAM_IN_FLIGHT_MAX as u32)
            .await
            .is_ok()
        {
            sink.finish(status.unwrap_or_else(|| Status::ok("")));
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
    /// An error means that requests were dropped.
    async fn receive(mut self, mut incoming: MessageReader) -> Result<(), Status> {
        let mut batch = RequestBatch::default();
        while let Some(message) = poll_fn(|cx| incoming.poll_message(cx, || ())).await? {
            let decoded = batch.decode(&message);
            decoded.map_err(|error| Status::internal(error.to_string()))?;
            self.now = clock::now();
            // The time that an item waits for a permit counts against its deadline.
            let arrived = self.arrival_time(batch.sent_us());
            if let Err(failure) = self.check_batch(batch.items().len()) {
                for item in batch.items() {
                    if !self.acquire_permit().await {
                        return Ok(());
                    }
                    let (ticket, _) = self.identify(item);
                    self.refuse(ticket, item, failure.clone());
                }
            } else {
                self.has_large_message = message.len() >= LARGE_WRITE_BYTES;
                // A link has the requests of many clients, which must not wait for each other.
                if self.has_large_message && !self.sink.is_link {
                    self.wait_for_room(batch.items()).await;
                }
                let rights = self.caller.rights();
                for item in batch.items() {
                    if !self.acquire_permit().await {
                        return Ok(());
                    }
                    self.on_item(item, &rights, arrived);
                }
            }
            batch.clear();
        }
        Ok(())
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
            .call()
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
            return self.refuse(ticket, item, failure);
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
        // An error of the adaptation is repeated in the task.
        let is_direct = |it: &Arc<Namespace>| {
            adapt_write(it, request).is_ok() && self.is_direct(it, request, arrived)
        };
        let Some(namespace) = namespace.filter(is_direct) else {
            return self.execute_in_task(ticket, take(request), arrived, trace);
        };
        let mut write = match write::check(&self.node, Ok(namespace), request, arrived) {
            Ok(write) => write,
            Err(failure) if write::lacks_transactions(request, &failure) => {
                return self.execute_in_task(ticket, take(request), arrived, trace);
            }
            Err(failure) => {
                return self.reply(ticket, ShardId::ZERO, StreamReplyKind::Failed(failure));
            }
        };
        if self.has_large_message {
            write.mark_bulk(&self.caller);
        }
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

    /// Whether the write, which is not validated yet, has to wait only for its shard's thread. Any other write must not block
    /// the following items.
    fn is_direct(
        &self,
        namespace: &Namespace,
        request: &v1::ExecuteRequest,
        arrived: Instant,
    ) -> bool {
        request.refuse_forwarding
            && (self.sink.is_link || write::has_small_response(request))
            && write::missing_feature(&self.node, request).is_none()
            && prefix_deletion::divide(&self.node, namespace, request, arrived).is_none()
            && anchor_of(request).is_none()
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
            let write = Write {
                node: &node,
                caller: &caller,
                arrived,
                trace: &trace,
                is_small: write::has_small_response(&request),
            };
            let result = write.run(&mut request, || permits.is_closed()).await;
            let result = result.map_err(|failure| write::conclude(&request, failure));
            push_result(&sink, ticket, result.map(ResponseKind::Executed));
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
        if !request.refuse_forwarding || read::spans_shards(&namespace, request) {
            return self.read_in_task(ticket, take(request));
        }
        let read = match read::check(&self.node, &namespace, request, self.now) {
            Ok(read) => read,
            Err(failure) => {
                return self.reply(ticket, ShardId::ZERO, StreamReplyKind::Failed(failure));
            }
        };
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
            let result = read::run(&node, &caller, &mut request).await;
            push_result(&sink, ticket, result.map(ResponseKind::Read));
        });
    }

    fn refuse(&self, ticket: Ticket, item: &v1::StreamItem, failure: Failure) {
        let failure = match &item.kind {
            Some(ItemKind::Execute(request)) => write::conclude(request, failure),
            _ => failure,
        };
        self.reply(ticket, ShardId::ZERO, StreamReplyKind::Failed(failure));
    }

    fn reply(&self, ticket: Ticket, shard: ShardId, kind: StreamReplyKind) {
        self.sink.push(StreamReply::new(ticket, shard, kind));
    }
}

/// Queues the result of an item that ran in a task, and counts it until it is sent.
fn push_result(sink: &StreamSink, ticket: Ticket, result: Result<ResponseKind, Failure>) {
    let bytes = result.as_ref().map_or(0, ResponseKind::encoded_len);
    let unsent = sink.call().and_then(|call| call.hold_stream_item(bytes));
    let kind = match result {
        Ok(ResponseKind::Read(_)) if sink.is_link && bytes > DIRECT_BYTES_MAX => {
            StreamReplyKind::Failed(needs_own_call(bytes))
        }
        Ok(response) => StreamReplyKind::Forwarded(Box::new(response)),
        Err(failure) => StreamReplyKind::Failed(failure),
    };
    sink.push(StreamReply {
        unsent,
        ..StreamReply::new(ticket, ShardId::ZERO, kind)
    });
}
