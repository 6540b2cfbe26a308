//! Validates a client's write, and passes it to the shard's local thread or forwards it to the shard's primary.
//!
//! A write is one of three kinds: a list of operations, a list of operations that also resolves a conflict, or a
//! *function call*. A function call names a built-in function, from which the primary computes the operations. The etcd
//! API uses function calls.
//!
//! The futures of rare steps are boxed, because a write's future is copied several times when its task starts and ends.

use super::waiting;
use crate::data_node::etcd;
use crate::data_node::node::{Node, forwarded_with_retry};
use crate::request_ids::{self, IdClaim};
use crate::shard::{ClientWrite, Responder};
use bytes::Bytes;
use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::OPS_PER_REQUEST_MAX;
use understudy_proto::limits::{COPIES_MAX, NAME_BYTES_MAX};
use understudy_proto::{NodeId, Sequence, ShardId, v1};
use understudy_protocol::features::{CALLS, SEPARATE_CONDITIONS};
use understudy_protocol::features::{COUNTER_BOUNDS, Feature};
use understudy_protocol::record::conflict::resolution;
use understudy_protocol::request::{Op, Request as ShardRequest};
use understudy_protocol::shard::effect::WriteAnswer;
use understudy_protocol::store::Stored;
use understudy_protocol::tables::Namespace;
use understudy_protocol::time::{Duration as CoreDuration, Instant};
use understudy_runtime::access::Principal;
use understudy_runtime::clock;
use understudy_runtime::traces::{Kind, Span, TRACEPARENT, TraceContext, Value};
use understudy_wire as wire;
use understudy_wire::deadline::deadline_ms;

/// The time reserved for the return trip of a response that the primary sends at its deadline.
pub(super) const ANSWER_MARGIN: Duration = Duration::from_millis(100);

/// A validated write, ready for its shard.
pub(super) struct CheckedWrite {
    pub shard: ShardId,
    pub write: ClientWrite,
    pub claim: IdClaim,
    /// The key of each operation, for the objects in the response. Empty if no operation reads.
    pub keys: Vec<Bytes>,
}

/// The tracing state of a write.
pub(super) struct Trace {
    /// The write's span, if this node traces the write.
    pub span: Option<Arc<Span>>,
    /// The sender's trace context, if the sender supplied one.
    parent: Option<TraceContext>,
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
    } else if request.preconditions.iter().any(is_bound) && is_missing(COUNTER_BOUNDS) {
        Some((COUNTER_BOUNDS, "the conditions at_least and at_most"))
    } else if request.ops.len() + request.preconditions.len() > OPS_PER_REQUEST_MAX
        && request.resolves.is_none()
        && is_missing(SEPARATE_CONDITIONS)
    {
        Some((
            SEPARATE_CONDITIONS,
            "more than 1,000 operations and conditions",
        ))
    } else if request.call.is_some() && is_missing(CALLS) {
        Some((CALLS, "prefix deletions and calls of the etcd API"))
    } else {
        None
    }
}

pub(super) fn deadline_of(request: &v1::ExecuteRequest, arrived: Instant) -> Instant {
    arrived + CoreDuration::from_millis(deadline_ms(request.deadline_ms))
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
    if request.copies >= COPIES_MAX {
        return Err(Failure::field(
            "copies",
            format!("at most {} secondaries", COPIES_MAX - 1),
        ));
    }
    let site = &request.site;
    if site.len() > NAME_BYTES_MAX || site.chars().any(char::is_control) {
        let why = format!("at most {NAME_BYTES_MAX} bytes, without control characters");
        return Err(Failure::field("site", why));
    }
    if consent.is_some() {
        node.check_consent(&namespace)?;
    }
    if namespace.is_distribution()
        && namespace.name == etcd::NAMESPACE
        && request.resolves.is_none()
    {
        etcd::native_clients::check_whole_objects(&request.ops)?;
    }
    let track_site = namespace.settings.primary_near_writers && !site.is_empty();
    let site = track_site.then(|| site.as_str().into());
    let deadline = deadline_of(request, arrived);
    // Any process may retry a keyed write. So no caller can release its outcome, or know that an attempt is the first.
    let is_keyed = id.client.is_keyed();
    let floor = Sequence(if is_keyed { 0 } else { request.answered_upto });
    if let Some((mut function_call, index)) = wire::to_call(request, namespace.shards)? {
        function_call.first_attempt &= !is_keyed;
        let shard = namespace
            .shard(index)
            .expect("the index is below the count");
        let shard_request =
            ShardRequest::call(id, namespace.fingerprint_id(), function_call, floor);
        let write = ClientWrite {
            request: shard_request,
            copies: request.copies,
            deadline,
            consent: None,
            site,
        };
        // A function returns its output as an object without a key, so the response needs no keys.
        let keys = Vec::new();
        let claim = IdClaim {
            client: id.client,
            reads_only: None,
        };
        return Ok(CheckedWrite {
            shard,
            write,
            claim,
            keys,
        });
    }
    let conflict = request
        .resolves
        .take()
        .map(wire::to_conflict_ref)
        .transpose()?;
    let parse_ops = match conflict {
        Some(_) => wire::to_resolution,
        None => wire::to_content,
    };
    let content = parse_ops(
        &mut request.ops,
        &mut request.preconditions,
        request.shard,
        namespace.shards,
    )
    .map_err(|failure| qualify_after_restore(&namespace, failure))?;
    etcd::check_native_write(&namespace.name, &content.ops)?;
    let shard = namespace
        .shard(content.shard_index)
        .expect("the index is below the count");
    // Only the node that runs the write counts it in the usage statistics.
    if node.other_primary(shard).is_none() {
        let usage = &node.counts.usage;
        usage.count_update(namespace.id, &request.site, &content.ops);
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
    let shard_request = match conflict {
        None => ShardRequest::new(id, origin, ops, preconditions, floor),
        Some(conflict) => resolution(id, origin, conflict, ops, preconditions, floor),
    };
    Ok(CheckedWrite {
        shard,
        write: ClientWrite {
            request: shard_request,
            copies: request.copies,
            deadline,
            consent,
            site,
        },
        claim: IdClaim {
            client: id.client,
            reads_only: reads_only.then_some(namespace),
        },
        keys,
    })
}

/// A restore may have changed the number of shards. A request that does not fit the shards now may then have run before.
fn qualify_after_restore(namespace: &Namespace, failure: Failure) -> Failure {
    let is_wrong_shard = failure
        .metadata
        .get("field")
        .is_some_and(|it| it == "shard");
    match namespace.origin.is_some() && (is_wrong_shard || failure.reason == Reason::CrossShard) {
        true => failure.for_this_attempt(true),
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
    let left = time_left(deadline)?;
    let admitted = tokio::time::timeout(left, node.sessions.admit(claim, caller)).await;
    admitted.unwrap_or_else(|_| Err(deadline_passed()))
}

async fn run_locally(
    node: &Node,
    caller: &Principal,
    write: CheckedWrite,
    span: Option<Arc<Span>>,
) -> Result<v1::ExecuteResponse, Failure> {
    let CheckedWrite {
        shard,
        write,
        claim,
        keys,
    } = write;
    match node.sessions.check_cached(&claim, caller) {
        // The deadline is not checked here. The replica checks it, after looking for an earlier outcome of this
        // request.
        Some(verdict) => verdict?,
        None => Box::pin(admit(node, caller, &claim, write.deadline)).await?,
    }
    node.sessions.mark_active(claim.client);
    let (reply, answer) = oneshot::channel();
    let responder = Responder::Unary(reply).traced(span);
    node.host.write(shard, write, responder);
    let answer = answer.await.map_err(|_| stopping())??;
    let directory = node.directory.read();
    let address = directory.public_address(node.me.node, directory.site());
    Ok(v1::ExecuteResponse {
        primary_address: address.unwrap_or_default(),
        ..response(node, shard, answer, &keys)
    })
}

/// Converts a replica's result to the client's response.
pub(super) fn response(
    node: &Node,
    shard: ShardId,
    answer: WriteAnswer,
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

/// Runs the write on the local replica, or forwards it to the primary. If the write asks the node to wait, it is retried
/// until `is_caller_gone` returns true.
pub(super) async fn run(
    node: &Node,
    caller: &Principal,
    request: v1::ExecuteRequest,
    arrived: Instant,
    trace: Trace,
    is_caller_gone: impl Fn() -> bool,
) -> Result<v1::ExecuteResponse, Failure> {
    let answer = if waiting::is_requested(&request) {
        let retries = waiting::run(node, caller, request, arrived, &trace, is_caller_gone);
        Box::pin(retries).await
    } else {
        let for_forwarding = (!request.refuse_forwarding).then(|| Cow::Owned(request.clone()));
        attempt(node, caller, request, for_forwarding, arrived, &trace).await
    };
    if let (Some(span), Err(failure)) = (&trace.span, &answer) {
        span.fail(failure.reason.as_str());
    }
    answer
}

/// Makes one attempt. `for_forwarding` is the same request again, or `None` if the write must not be forwarded.
pub(super) async fn attempt(
    node: &Node,
    caller: &Principal,
    mut request: v1::ExecuteRequest,
    for_forwarding: Option<Cow<'_, v1::ExecuteRequest>>,
    arrived: Instant,
    trace: &Trace,
) -> Result<v1::ExecuteResponse, Failure> {
    node.wait_for_namespace(&request.namespace).await;
    if let Some((feature, name)) = missing_feature(node, &request) {
        Box::pin(node.require_feature(feature, name)).await?;
    }
    let namespace = node.namespace(&request.namespace);
    let write = check(node, namespace, &mut request, arrived)?;
    drop(request);
    let (shard, deadline) = (write.shard, write.write.deadline);
    let local_failure = match run_locally(node, caller, write, trace.span.clone()).await {
        Ok(answer) => return Ok(answer),
        Err(local_failure) => local_failure,
    };
    match (node.forward_target(shard, &local_failure), for_forwarding) {
        (Some(primary), Some(request)) => {
            let is_waiting = waiting::is_requested(&request);
            let request = request.into_owned();
            let forwarding = move || forward(node, caller, primary, request, deadline, trace);
            if is_waiting {
                Box::pin(waiting::while_primary(node, shard, primary, forwarding())).await
            } else {
                Box::pin(forwarding()).await
            }
        }
        _ => Err(node.with_primary(shard, local_failure)),
    }
}

async fn forward(
    node: &Node,
    caller: &Principal,
    to: NodeId,
    request: v1::ExecuteRequest,
    deadline: Instant,
    trace: &Trace,
) -> Result<v1::ExecuteResponse, Failure> {
    let timeout = time_left(deadline)?;
    // The primary gets a slightly shorter deadline, so that its response arrives in time.
    let primary_timeout = timeout - (timeout / 20).min(ANSWER_MARGIN);
    let client = node.objects_client_for(to, prost::Message::encoded_len(&request))?;
    let request = v1::ExecuteRequest {
        refuse_forwarding: true,
        // A deadline of 0 would mean the default.
        deadline_ms: (primary_timeout.as_millis() as u32).max(1),
        ..request
    };
    let span = trace
        .span
        .as_ref()
        .map(|span| span.handle().begin("forward", Kind::Client));
    let context = match &span {
        Some(span) => {
            span.set_attribute("understudy.node", Value::Number(to.0));
            Some(span.context())
        }
        None => node.tracer.without_span(trace.parent),
    };
    // Retries are safe, because the request id prevents a second execution.
    let mut request = request;
    let execute = || {
        let (mut client, mut attempt) = (client.clone(), caller.forwarded(request.clone()));
        if let Some(call) = &mut request.call {
            // Only one attempt of a function call may be marked as the first. This attempt may still arrive after its
            // retries.
            call.first_attempt = false;
        }
        if let Some(context) = &context {
            let context = context.to_string().parse();
            let context = context.expect("a traceparent has only digits, letters and hyphens");
            attempt.metadata_mut().insert(TRACEPARENT, context);
        }
        async move { client.execute(attempt).await }
    };
    let answer = forwarded_with_retry(timeout, execute).await;
    answer.map_err(|failure| node.with_address(to, failure))
}

/// Returns the time until the deadline. Fails if the deadline has passed, so that the attempt does not start.
pub(super) fn time_left(deadline: Instant) -> Result<Duration, Failure> {
    match deadline.since(clock::now()) {
        CoreDuration::ZERO => Err(deadline_passed()),
        left => Ok(Duration::from_micros(left.0)),
    }
}

fn deadline_passed() -> Failure {
    Failure::no(
        Reason::DeadlinePassed,
        "the request's deadline passed before this attempt could begin, so the attempt did not run",
    )
}

/// The failure for a shutdown. The outcome is unknown, because the write may have reached the shard's mailbox.
pub(super) fn stopping() -> Failure {
    Failure::unknown(
        Reason::Stopping,
        "this node is stopping; retry at another node with the same request id",
    )
}
