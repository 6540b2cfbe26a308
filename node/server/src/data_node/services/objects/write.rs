//! One write of a client: checked, handed to its shard's thread here, or forwarded to the shard's primary.

use crate::data_node::node::{Node, forwarded_again};
use crate::shard::{ClientWrite, Responder};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use understudy_ports::access::Who;
use understudy_ports::clock;
use understudy_ports::traces::{Kind, Span, TRACEPARENT, TraceContext, Value};
use understudy_ports::wire;
use understudy_ports::wire::deadline::deadline_ms;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{COPIES_MAX, NAME_BYTES_MAX};
use understudy_proto::{ClientId, NodeId, Sequence, ShardId, v1};
use understudy_protocol::record::conflict::resolution;
use understudy_protocol::request::{Op, Request as ShardRequest};
use understudy_protocol::shard::effect::{DurabilityLevel, WriteAnswer};
use understudy_protocol::time::{Duration as Length, Instant};

/// For the way back of an answer that a primary gives at the deadline.
const ANSWER_MARGIN: Duration = Duration::from_millis(100);

/// A write that was checked and is ready for its shard.
pub(super) struct CheckedWrite {
    pub shard: ShardId,
    pub write: ClientWrite,
    /// Of each operation, when one of them reads.
    pub keys: Vec<Bytes>,
}

/// Where a write stands in a trace.
pub(super) struct Trace {
    /// If it is traced here.
    pub span: Option<Arc<Span>>,
    /// Of whoever sent the write, if he told it.
    caller: Option<TraceContext>,
}

impl Trace {
    /// Of a write that came in.
    pub fn begin(node: &Node, asked: &v1::ExecuteRequest, caller: Option<TraceContext>) -> Trace {
        let span = node.tracer.begin("write", Kind::Server, caller);
        if let Some(span) = &span {
            // It is not checked yet.
            let namespace = asked.namespace.chars().take(NAME_BYTES_MAX).collect();
            span.tell("understudy.namespace", Value::Text(namespace));
            if let Ok(id) = wire::to_request_id(asked.request_id.clone()) {
                span.tell("understudy.request_id", Value::Text(id.to_string()));
            }
        }
        let span = span.map(Arc::new);
        Trace { span, caller }
    }
}

/// `arrived`: from when its deadline counts.
pub(super) fn check(
    node: &Node,
    asked: v1::ExecuteRequest,
    arrived: Instant,
) -> Result<CheckedWrite, Failure> {
    let consent = wire::to_consent(&asked)?;
    let id = wire::to_request_id(asked.request_id.clone())?;
    let namespace = node.namespace(&asked.namespace)?;
    if asked.copies >= COPIES_MAX {
        return Err(Failure::field(
            "copies",
            format!("at most {} secondaries", COPIES_MAX - 1),
        ));
    }
    let site = &asked.site;
    if site.len() > NAME_BYTES_MAX || site.chars().any(char::is_control) {
        let why = format!("at most {NAME_BYTES_MAX} bytes, without control characters");
        return Err(Failure::field("site", why));
    }
    if consent.is_some() {
        node.check_consent(&namespace)?;
    }
    let counts = namespace.settings.primary_near_writers && !site.is_empty();
    let site = counts.then(|| site.as_str().into());
    let deadline = arrived + Length::from_millis(deadline_ms(asked.deadline_ms));
    let answered = Sequence(asked.answered_upto);
    if let Some((call, index)) = wire::to_call(&asked, namespace.shards)? {
        node.check_calls()?;
        let shard = namespace
            .shard(index)
            .expect("the index is below the count");
        let request = ShardRequest::call(id, namespace.id, call, answered);
        let write = ClientWrite {
            request,
            copies: asked.copies,
            deadline,
            consent: None,
            site,
        };
        // The answer is an object without a key.
        let keys = Vec::new();
        return Ok(CheckedWrite { shard, write, keys });
    }
    let shown = asked.resolves.map(wire::to_shown).transpose()?;
    let to_content = match shown {
        Some(_) => wire::to_resolution,
        None => wire::to_content,
    };
    let content = to_content(
        asked.ops,
        asked.preconditions,
        asked.shard,
        namespace.shards,
    )?;
    let shard = namespace
        .shard(content.shard_index)
        .expect("the index is below the count");
    // Else it is counted where it runs.
    if node.other_primary(shard).is_none() {
        let usage = &node.counts.usage;
        usage.update(namespace.id, &asked.site, &content.ops);
    }
    let reads = content.ops.iter().any(|op| matches!(op, Op::Get { .. }));
    let keys = if reads {
        content.ops.iter().map(|op| op.key().clone()).collect()
    } else {
        Vec::new()
    };
    let (ops, preconditions) = (content.ops, content.preconditions);
    let request = match shown {
        None => ShardRequest::new(id, namespace.id, ops, preconditions, answered),
        Some(shown) => resolution(id, namespace.id, shown, ops, preconditions, answered),
    };
    Ok(CheckedWrite {
        shard,
        write: ClientWrite {
            request,
            copies: asked.copies,
            deadline,
            consent,
            site,
        },
        keys,
    })
}

/// Has the managers register a client that nobody knows, as long as its request may wait.
pub(super) async fn admit(
    node: &Node,
    who: &Who,
    client: ClientId,
    deadline: Instant,
) -> Result<(), Failure> {
    let left = left(deadline)?;
    let admitted = tokio::time::timeout(left, node.sessions.admit(client, who)).await;
    admitted.unwrap_or_else(|_| Err(too_late()))
}

async fn run_here(
    node: &Node,
    who: &Who,
    write: CheckedWrite,
    span: Option<Arc<Span>>,
) -> Result<v1::ExecuteResponse, Failure> {
    let CheckedWrite { shard, write, keys } = write;
    let client = write.request.id.client;
    match node.sessions.known(client, who) {
        // The copy judges the deadline: it first looks whether the request ran before.
        Some(known) => known?,
        None => admit(node, who, client, write.deadline).await?,
    }
    node.sessions.active(client);
    let noted = node.leases.note(&write.request, clock::now());
    let (reply, answer) = oneshot::channel();
    let responder = Responder::Call(reply).traced(span);
    node.host.write(shard, write, responder);
    let answer = answer.await.map_err(|_| stopping())??;
    let directory = node.directory.read();
    let address = directory.public_address(node.me.node, directory.site());
    let mut answer = v1::ExecuteResponse {
        primary_address: address.unwrap_or_default(),
        ..response(node, shard, answer, &keys)
    };
    if let Some(noted) = noted {
        node.leases.complete(&noted, clock::now(), &mut answer);
    }
    Ok(answer)
}

/// The answer of a copy as clients get it.
pub(super) fn response(
    node: &Node,
    shard: ShardId,
    answer: WriteAnswer,
    keys: &[Bytes],
) -> v1::ExecuteResponse {
    let level = match answer.level {
        DurabilityLevel::Primary => v1::Level::Primary,
        DurabilityLevel::Copies => v1::Level::Copies,
        DurabilityLevel::InSync => v1::Level::InSync,
    };
    v1::ExecuteResponse {
        outcome: Some(wire::outcome(answer.outcome, keys)),
        pair: Some(wire::log_position(answer.pair)),
        shard: shard.0,
        duplicate: answer.duplicate,
        conflict: answer.conflict,
        copies_durable: answer.copies_durable,
        level: level as i32,
        primary_node: node.me.node.0,
        primary_address: String::new(),
    }
}

/// Here, or at the primary.
pub(super) async fn run(
    node: &Node,
    who: &Who,
    asked: v1::ExecuteRequest,
    arrived: Instant,
    trace: Trace,
) -> Result<v1::ExecuteResponse, Failure> {
    let span = trace.span.clone();
    let answer = run_somewhere(node, who, asked, arrived, trace).await;
    if let (Some(span), Err(failure)) = (&span, &answer) {
        span.fail(failure.reason.as_str());
    }
    answer
}

async fn run_somewhere(
    node: &Node,
    who: &Who,
    asked: v1::ExecuteRequest,
    arrived: Instant,
    trace: Trace,
) -> Result<v1::ExecuteResponse, Failure> {
    node.look_for_namespace(&asked.namespace).await;
    let forwards = !asked.refuse_forwarding;
    let again = forwards.then(|| asked.clone());
    let write = check(node, asked, arrived)?;
    let (shard, deadline) = (write.shard, write.write.deadline);
    let refused = match run_here(node, who, write, trace.span.clone()).await {
        Ok(answer) => return Ok(answer),
        Err(refused) => refused,
    };
    match (node.elsewhere(shard, &refused), again) {
        (Some(primary), Some(asked)) => forward(node, who, primary, asked, deadline, trace).await,
        _ => Err(node.with_primary(shard, refused)),
    }
}

async fn forward(
    node: &Node,
    who: &Who,
    to: NodeId,
    asked: v1::ExecuteRequest,
    deadline: Instant,
    trace: Trace,
) -> Result<v1::ExecuteResponse, Failure> {
    let limit = left(deadline)?;
    // A little less, so that the primary's own word arrives in time.
    let theirs = limit - (limit / 20).min(ANSWER_MARGIN);
    let client = node.objects_client_for(to, prost::Message::encoded_len(&asked))?;
    let asked = v1::ExecuteRequest {
        refuse_forwarding: true,
        // 0 would stand for the default.
        deadline_ms: (theirs.as_millis() as u32).max(1),
        ..asked
    };
    let span = trace
        .span
        .map(|span| span.place().begin("forward", Kind::Client));
    let context = match &span {
        Some(span) => {
            span.tell("understudy.node", Value::Number(to.0));
            Some(span.context())
        }
        None => node.tracer.without_span(trace.caller),
    };
    // Its id keeps it from running twice.
    let mut asked = asked;
    let execute = || {
        let (mut client, mut request) = (client.clone(), who.asks(asked.clone()));
        if let Some(call) = &mut asked.call {
            // If it is called again, this one may arrive after that.
            call.first_attempt = false;
        }
        if let Some(context) = &context {
            let context = context.to_string().parse();
            let context = context.expect("it has digits, letters and hyphens");
            request.metadata_mut().insert(TRACEPARENT, context);
        }
        async move { client.execute(request).await }
    };
    let answer = forwarded_again(limit, execute).await;
    answer.map_err(|failure| node.with_address(to, failure))
}

/// What a request may still take; none: it does not begin any more.
fn left(deadline: Instant) -> Result<Duration, Failure> {
    match deadline.since(clock::now()) {
        Length::ZERO => Err(too_late()),
        left => Ok(Duration::from_micros(left.0)),
    }
}

fn too_late() -> Failure {
    Failure::no(
        Reason::DeadlinePassed,
        "the request's deadline passed before this attempt could begin, so the attempt did not run",
    )
}

/// It may have reached the mailbox.
pub(super) fn stopping() -> Failure {
    Failure::unknown(
        Reason::Stopping,
        "this node is stopping; ask another under the same id",
    )
}
