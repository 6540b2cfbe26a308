//! Validates a client's write, and passes it to the shard's local thread or forwards it to the shard's primary.
//!
//! A write is one of three kinds: a list of operations, a list of operations that also resolves a conflict, or a
//! *function call*. A function call names a built-in function, from which the primary computes the operations. The etcd
//! API uses function calls. Only a plain list of operations may be a transaction across shards, which goes to the shard of
//! its smallest key.
//!
//! The futures of rare steps are boxed, and the request is passed by reference, because a write's future is copied when it
//! starts.

use super::anchors::{self, anchor_of};
use super::gathering::Gathering;
use super::other_layout::adapt_write;
use super::prefix_deletion;
use crate::data_node::node::{Deadline, Earlier, Node, Patience, Retries, deadline_passed};
use crate::data_node::services::request_log::is_logged;
use crate::request_ids::{self, IdClaim};
use crate::shard::admission::{LARGE_WRITE_BYTES, admit_forwarded};
use crate::shard::{ClientWrite, Responder, Traffic};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::sync::Arc;
use tokio::sync::oneshot;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::OPS_PER_REQUEST_MAX;
use understudy_proto::limits::{COPIES_MAX, NAME_BYTES_MAX};
use understudy_proto::{NamespaceId, NodeId, RequestId, Sequence, ShardId, v1};
use understudy_protocol::features::Feature;
use understudy_protocol::record::conflict::resolution;
use understudy_protocol::request::{Op, Precondition, Request as ShardRequest};
use understudy_protocol::shard::effect::WriteResponse;
use understudy_protocol::store::Stored;
use understudy_protocol::tables::Namespace;
use understudy_protocol::time::Instant;
use understudy_runtime::access::Principal;
use understudy_runtime::clock;
use understudy_runtime::traces::{Kind, Span, TraceContext, Value};
use understudy_wire as wire;

/// A validated write, ready for its shard.
pub(super) struct CheckedWrite {
    pub namespace: NamespaceId,
    pub shard: ShardId,
    pub write: ClientWrite,
    pub claim: IdClaim,
    /// The shard's primary, if that is another node.
    pub primary: Option<NodeId>,
    /// The key of each operation, for the objects in the response. Empty if no operation reads.
    pub keys: Vec<Bytes>,
}

impl CheckedWrite {
    #[inline]
    pub fn mark_bulk(&mut self, caller: &Principal) {
        let is_large = !self.keys.is_empty() || self.write.request.size() >= LARGE_WRITE_BYTES;
        self.write.is_bulk = is_large && caller.call().is_some_and(|call| call.is_heavy());
    }
}

/// The tracing state of a write.
pub(super) struct Trace {
    /// The write's span, if this node traces the write.
    pub span: Option<Arc<Span>>,
    /// The sender's trace context, if the sender supplied one.
    pub parent: Option<TraceContext>,
}

impl Trace {
    /// Starts tracing an incoming write.
    pub fn begin(node: &Node, request: &v1::ExecuteRequest, parent: Option<TraceContext>) -> Trace {
        let span = node.tracer.begin("write", Kind::Server, parent);
        if let Some(span) = &span {
            // The namespace is not validated yet, so its length is capped.
            let namespace = request.namespace.chars().take(NAME_BYTES_MAX).collect();
            span.set_attribute("understudy.namespace", Value::Text(namespace));
            if let Ok(id) = request_ids::of_write(request) {
                span.set_attribute("understudy.request_id", Value::Text(id.to_string()));
            }
        }
        let span = span.map(Arc::new);
        Trace { span, parent }
    }
}

/// Returns a feature that the write needs and this node may not use yet, with its name for messages. An older primary
/// would ignore the fields that it does not know, so such a write must not be forwarded.
pub(super) fn missing_feature(
    node: &Node,
    request: &v1::ExecuteRequest,
) -> Option<(Feature, &'static str)> {
    use v1::precondition::Kind::{AtLeast, AtMost};
    let is_missing = |feature| !node.database.may_use(feature);
    let is_bound = |each: &v1::Precondition| matches!(each.kind, Some(AtLeast(_) | AtMost(_)));
    let is_expire = |op: &v1::Op| matches!(op.kind, Some(v1::op::Kind::Expire(_)));
    if request.ops.iter().any(is_expire) && is_missing(Feature::Expiry) {
        Some((Feature::Expiry, "times to live"))
    } else if request_ids::is_keyed(request) && is_missing(Feature::IdempotencyKeys) {
        Some((Feature::IdempotencyKeys, "idempotency keys"))
    } else if request.preconditions.iter().any(is_bound) && is_missing(Feature::CounterBounds) {
        Some((
            Feature::CounterBounds,
            "the conditions at_least and at_most",
        ))
    } else if request.ops.len() + request.preconditions.len() > OPS_PER_REQUEST_MAX
        && request.resolves.is_none()
        && is_missing(Feature::SeparateConditions)
    {
        Some((
            Feature::SeparateConditions,
            "more than 1,000 operations and conditions",
        ))
    } else if request.call.is_some() && is_missing(Feature::Calls) {
        Some((Feature::Calls, "prefix deletions and calls of the etcd API"))
    } else {
        None
    }
}

/// Validates a write and moves its operations into a request for its shard. `namespace` is the result of looking up the
/// write's namespace. The write's deadline counts from `arrived`.
pub(super) fn check(
    node: &Node,
    namespace: Result<Arc<Namespace>, Failure>,
    request: &mut v1::ExecuteRequest,
    arrived: Instant,
) -> Result<CheckedWrite, Failure> {
    // In a distribution, a write may require the subscribers' consent before it takes effect.
    let consent = wire::to_consent(request)?;
    let id = request_ids::of_write(request)?;
    let namespace = namespace?;
    check_options(request)?;
    if consent.is_some() {
        node.check_consent(&namespace)?;
    }
    (node.check_write)(&namespace, request)?;
    // Any process may retry a keyed write. So no caller can release its outcome, or know that an attempt is the first.
    let is_keyed = id.client.is_keyed();
    let floor = Sequence(if is_keyed { 0 } else { request.answered_upto });
    let (routed, consent) = match wire::to_call(request, namespace.shards)? {
        Some((mut call, index)) => {
            call.first_attempt &= !is_keyed;
            let call = ShardRequest::call(id, namespace.fingerprint_id(), call, floor);
            (route_call(node, &namespace, index, call), None)
        }
        None => (route_ops(node, &namespace, request, id, floor)?, consent),
    };
    let site = node.site_of(&request.site);
    let track_site = namespace.settings.primary_near_writers && !site.is_empty();
    Ok(CheckedWrite {
        namespace: namespace.id,
        shard: routed.shard,
        write: ClientWrite {
            request: routed.request,
            copies: request.copies,
            deadline: Deadline::after(arrived, request.deadline_ms).0,
            consent,
            site: track_site.then(|| site.into()),
            is_bulk: false,
        },
        claim: IdClaim {
            client: id.client,
            reads_only: routed.reads_only.then_some(namespace),
        },
        primary: routed.primary,
        keys: routed.keys,
    })
}

#[inline]
fn check_options(request: &v1::ExecuteRequest) -> Result<(), Failure> {
    if request.copies >= COPIES_MAX {
        let why = format!("at most {} secondaries", COPIES_MAX - 1);
        return Err(Failure::field("copies", why));
    }
    let site = &request.site;
    if site.len() > NAME_BYTES_MAX || site.chars().any(char::is_control) {
        let why = format!("at most {NAME_BYTES_MAX} bytes, without control characters");
        return Err(Failure::field("site", why));
    }
    Ok(())
}

/// The parts of a [`CheckedWrite`] that depend on the kind of write.
struct Routed {
    shard: ShardId,
    primary: Option<NodeId>,
    request: ShardRequest,
    keys: Vec<Bytes>,
    reads_only: bool,
}

#[inline]
fn route_call(node: &Node, namespace: &Namespace, index: u32, request: ShardRequest) -> Routed {
    let shard = namespace
        .shard(index)
        .expect("the index is below the count");
    let primary = node.other_primary(shard);
    if primary.is_none() {
        let usage = &node.counts.usage;
        usage.count_traffic(namespace.id, Traffic::FunctionCall);
    }
    Routed {
        shard,
        primary,
        request,
        // A function returns its output as an object without a key, so the response needs no keys.
        keys: Vec::new(),
        reads_only: false,
    }
}

/// Validates the operations and conditions, and moves them out of `request`.
#[inline]
fn route_ops(
    node: &Node,
    namespace: &Namespace,
    request: &mut v1::ExecuteRequest,
    id: RequestId,
    floor: Sequence,
) -> Result<Routed, Failure> {
    let conflict = request
        .resolves
        .clone()
        .map(wire::to_conflict_ref)
        .transpose()?;
    let (ops, conditions) = (&mut request.ops, &mut request.preconditions);
    let (shards, may_span) = (namespace.shards, namespace.has_transactions());
    let content = match conflict {
        Some(_) => wire::to_resolution(ops, conditions, request.shard, shards),
        None => wire::to_content(ops, conditions, request.shard, shards, may_span),
    };
    let content = content.map_err(|failure| qualify_after_restore(namespace, failure))?;
    let shard = namespace
        .shard(content.shard_index)
        .expect("the index is below the count");
    // Only the node that runs the write counts it in the usage statistics.
    let primary = node.other_primary(shard);
    if primary.is_none() {
        let usage = &node.counts.usage;
        usage.count_update(namespace.id, node.site_of(&request.site), &content.ops);
        let keys = content.ops.iter().map(Op::key);
        let keys = keys.chain(content.preconditions.iter().map(Precondition::key));
        if may_span && namespace.layout().spans_shards(keys) {
            usage.count_traffic(namespace.id, Traffic::UpdateAcrossShards);
        }
    }
    let is_read = |op: &Op| matches!(op, Op::Get { .. });
    let has_reads = content.ops.iter().any(is_read);
    let reads_only = has_reads && conflict.is_none() && content.ops.iter().all(is_read);
    let keys = if has_reads {
        content.ops.iter().map(|op| op.key().clone()).collect()
    } else {
        Vec::new()
    };
    let (ops, preconditions) = (content.ops, content.preconditions);
    let origin = namespace.fingerprint_id();
    let request = match conflict {
        None => ShardRequest::new(id, origin, ops, preconditions, floor),
        Some(conflict) => resolution(id, origin, conflict, ops, preconditions, floor),
    };
    Ok(Routed {
        shard,
        primary,
        request,
        keys,
        reads_only,
    })
}

/// Whether `check` has refused the write only because this node's tables do not show the setting `transactions`. The request
/// is then intact.
pub(super) fn lacks_transactions(request: &v1::ExecuteRequest, failure: &Failure) -> bool {
    failure.reason == Reason::CrossShard && request.resolves.is_none()
}

/// A restore or a growth may have changed the number of shards. A request that does not fit the shards now may then have run before.
fn qualify_after_restore(namespace: &Namespace, failure: Failure) -> Failure {
    let is_wrong_shard = failure
        .metadata
        .get("field")
        .is_some_and(|it| it == "shard");
    match namespace.origin.is_some() && (is_wrong_shard || failure.reason == Reason::CrossShard) {
        true => Failure {
            message: format!(
                "{}. If this is a retry, the request may have run before the namespace grew or was restored, so look up its outcome first",
                failure.message
            ),
            ..failure.for_this_attempt(true)
        },
        false => failure,
    }
}

/// Registers an unknown client with the managers, waiting at most until the request's deadline.
pub(super) async fn admit(
    node: &Node,
    caller: &Principal,
    claim: &IdClaim,
    deadline: Instant,
) -> Result<(), Failure> {
    let left = Deadline(deadline).check(clock::now())?;
    let admitted = tokio::time::timeout(left, node.sessions.admit(claim, caller)).await;
    admitted.unwrap_or_else(|_| Err(deadline_passed()))
}

/// Converts a replica's result to the client's response.
pub(super) fn response(
    node: &Node,
    shard: ShardId,
    answer: WriteResponse,
    keys: &[Bytes],
) -> v1::ExecuteResponse {
    let mut response = wire::execute_response(answer, keys, shard, node.me.node);
    for result in response.outcome.iter_mut().flat_map(|it| &mut it.results) {
        if let Some(v1::op_result::Kind::Object(found)) = &mut result.kind
            && let Some(object) = &mut found.object
        {
            node.fill_ttl(object);
        }
    }
    response
}

/// Whether the caller wants this node to retry every failure. A keyed request id alone does not imply that.
fn asks_to_wait(request: &v1::ExecuteRequest) -> bool {
    !request.refuse_forwarding && (request.wait || !request.idempotency_key.is_empty())
}

/// The last step for every error of a gRPC write. A proxy or another process may have sent an idempotency key before, and a
/// caller that read "no" could write again with a new key.
pub(super) fn conclude(request: &v1::ExecuteRequest, failure: Failure) -> Failure {
    match asks_to_wait(request) && request_ids::is_keyed(request) {
        true => failure.for_request(true),
        false => failure,
    }
}

/// Whether the write's response certainly has no objects.
pub(super) fn has_small_response(request: &v1::ExecuteRequest) -> bool {
    request.call.is_none() && !request.ops.iter().any(is_get)
}

fn is_get(op: &v1::Op) -> bool {
    matches!(op.kind, Some(v1::op::Kind::Get(_)))
}

/// The facts that all attempts of a write share.
#[derive(Clone, Copy)]
pub(super) struct Write<'a> {
    pub node: &'a Node,
    pub caller: &'a Principal,
    pub arrived: Instant,
    pub trace: &'a Trace,
    /// Whether the response certainly has no objects.
    pub is_small: bool,
}

impl<'a> Write<'a> {
    /// Runs the write on the local replica, or forwards it to the primary. No attempt begins after `is_caller_gone` is true.
    pub async fn run(
        self,
        request: &mut v1::ExecuteRequest,
        is_caller_gone: impl Fn() -> bool,
    ) -> Result<v1::ExecuteResponse, Failure> {
        let first = match self.attempt(request).await {
            Ok(response) if self.is_small => return Ok(response),
            first => first,
        };
        let result = Box::pin(self.finish(request, first, is_caller_gone)).await;
        if let (Err(failure), Some(span)) = (&result, &self.trace.span) {
            span.fail(failure.reason.as_str());
        }
        result
    }

    /// Continues a write whose first attempt has failed, or may have a large response.
    async fn finish(
        self,
        request: &v1::ExecuteRequest,
        first: Result<v1::ExecuteResponse, Failure>,
        is_caller_gone: impl Fn() -> bool,
    ) -> Result<v1::ExecuteResponse, Failure> {
        let retries = Retries {
            node: self.node,
            caller: self.caller,
            is_write: true,
            namespace: &request.namespace,
            shard_count: 0,
            patience: match (request.refuse_forwarding, asks_to_wait(request)) {
                (true, _) => Patience::None,
                (false, false) => Patience::ForOutcome,
                (false, true) => Patience::ForPrimary,
            },
            deadline: Deadline::after(self.arrived, request.deadline_ms),
        };
        let attempt = |_: Earlier| {
            let (mut request, is_gone) = (request.clone(), is_caller_gone());
            async move {
                if is_gone {
                    return Err(Failure::no(Reason::NotAllowed, "the caller is gone"));
                }
                // The caller may have lost a permission during the wait.
                self.caller.check(&request)?;
                if let Some(call) = &mut request.call {
                    call.first_attempt = false;
                }
                self.attempt(&mut request).await
            }
        };
        retries.serve(first, attempt).await
    }

    /// Makes one attempt. Leaves `request` as it was, if another attempt may follow.
    pub async fn attempt(
        self,
        request: &mut v1::ExecuteRequest,
    ) -> Result<v1::ExecuteResponse, Failure> {
        let Write {
            node,
            caller,
            arrived,
            trace,
            ..
        } = self;
        let mut namespace = node.resolve_namespace(&request.namespace).await;
        if let Some((feature, name)) = missing_feature(node, request) {
            Box::pin(node.require_feature(feature, name)).await?;
            namespace = node.namespace(&request.namespace);
        }
        if let Ok(namespace) = &namespace {
            if let Some(division) = prefix_deletion::divide(node, namespace, request, arrived) {
                return self.attempt_all(division, namespace, request).await;
            }
            adapt_write(namespace, request)?;
        }
        let deadline = Deadline::after(arrived, request.deadline_ms);
        let may_forward = !request.refuse_forwarding;
        let has_anchor = anchor_of(request).is_some();
        let _loan = match &namespace {
            Ok(namespace) if !self.is_small && request.ops.iter().any(is_get) => {
                let gets = request.ops.iter().filter(|op| is_get(op));
                let keys = Vec::from_iter(gets.filter_map(wire::key_of).cloned());
                let gathering = Gathering {
                    node,
                    caller,
                    namespace,
                    deadline,
                };
                Some(gathering.borrow(&keys).await?)
            }
            _ => None,
        };
        let (namespace_id, shard, mut step) = loop {
            let refusal = {
                let checked = match may_forward || has_anchor || !self.is_small {
                    true => check(node, namespace, &mut request.clone(), arrived),
                    false => check(node, namespace, request, arrived),
                };
                match checked {
                    Ok(mut write) => {
                        write.mark_bulk(caller);
                        let (id, shard) = (write.namespace, write.shard);
                        break (id, shard, start(node, caller, write, may_forward, trace)?);
                    }
                    Err(failure) if lacks_transactions(request, &failure) => failure,
                    Err(failure) => return Err(failure),
                }
            };
            namespace = Ok(Box::pin(node.require_transactions(&request.namespace, refusal)).await?);
        };
        let to = loop {
            step = match step {
                Step::Register(write) => {
                    match Box::pin(admit(node, caller, &write.claim, deadline.0)).await {
                        Ok(()) => submit(node, *write, trace),
                        Err(failure) => Step::Failed(failure),
                    }
                }
                Step::Submitted(answer, keys) => match answer.await {
                    // A node that forwards the write leaves this step to the primary.
                    Ok(result)
                        if has_anchor
                            && result.as_ref().err().is_none_or(Failure::ends_retries) =>
                    {
                        let result = result.map(|answer| response(node, shard, answer, &keys));
                        return anchors::settle(self, request, result).await;
                    }
                    Ok(Ok(answer)) => return Ok(response(node, shard, answer, &keys)),
                    Ok(Err(failure)) => Step::Failed(failure),
                    Err(_) => Step::Failed(stopping()),
                },
                Step::Failed(failure) => match node.forward_target(shard, &failure) {
                    Some(primary) if may_forward => break primary,
                    _ => return Err(node.local_refusal(shard, failure, may_forward)),
                },
                Step::Forward(primary) => break primary,
            };
        };
        if request.site.is_empty() {
            request.site.clone_from(&node.site);
        }
        let usage = &node.counts.usage;
        usage.count_traffic(namespace_id, Traffic::Forwarded);
        let shards = [shard];
        let mut forward = node.forward(caller, to, &shards, deadline);
        // A function call depends on the node that has built it.
        forward.relay.take_if(|_| request.call.is_some());
        forward.write(request, self.is_small, trace).await
    }

    /// Makes one attempt at each part of a divided prefix deletion.
    fn attempt_all<'b>(
        self,
        division: prefix_deletion::Division,
        namespace: &'b Namespace,
        request: &'b v1::ExecuteRequest,
    ) -> BoxFuture<'b, Result<v1::ExecuteResponse, Failure>>
    where
        'a: 'b,
    {
        let run = move |mut call| async move { self.attempt(&mut call).await };
        let deadline = Deadline::after(self.arrived, request.deadline_ms);
        let has_request = move |index| async move {
            let id = request_ids::of_write(request)?;
            is_logged(self.node, namespace, index, id, deadline.left()).await
        };
        Box::pin(prefix_deletion::run_all(
            division,
            request,
            run,
            has_request,
        ))
    }
}

/// The next step of an attempt.
enum Step {
    /// The client is unknown, and has to be registered with the managers.
    Register(Box<CheckedWrite>),
    /// The write is queued for the local replica. The keys are those of [`CheckedWrite`].
    Submitted(
        oneshot::Receiver<Result<WriteResponse, Failure>>,
        Vec<Bytes>,
    ),
    Failed(Failure),
    Forward(NodeId),
}

/// Returns the first step of an attempt.
fn start(
    node: &Node,
    caller: &Principal,
    write: CheckedWrite,
    may_forward: bool,
    trace: &Trace,
) -> Result<Step, Failure> {
    // The deadline is not checked here. The replica checks it, after looking for an earlier outcome of this request.
    let known = node.sessions.check_cached(&write.claim, caller);
    Ok(match (known, write.primary) {
        (Some(Err(failure)), _) => Step::Failed(failure),
        (Some(Ok(())), Some(primary)) if may_forward => {
            admit_forwarded(&write.write)?;
            Step::Forward(primary)
        }
        (Some(Ok(())), _) => submit(node, write, trace),
        // This is not left to the primary, which in an earlier release reports every failed registration as not applied.
        (None, _) => Step::Register(Box::new(write)),
    })
}

fn submit(node: &Node, write: CheckedWrite, trace: &Trace) -> Step {
    node.sessions.mark_active(write.claim.client, clock::now);
    let (reply, response) = oneshot::channel();
    let responder = Responder::Unary(reply).traced(trace.span.clone());
    node.host.write(write.shard, write.write, responder);
    Step::Submitted(response, write.keys)
}

/// The failure for a shutdown. The outcome is unknown, because the write may have reached the shard's mailbox.
pub(super) fn stopping() -> Failure {
    Failure::unknown(
        Reason::Stopping,
        "this node is stopping; retry at another node with the same request id",
    )
}
