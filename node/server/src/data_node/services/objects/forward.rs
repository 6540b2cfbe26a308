//! Forwards a write or a read to the primary of its shard: on a [link](crate::data_node::links) if one takes it, and
//! otherwise in a call of its own.

use super::write::{RESPONSE_MARGIN, Trace, time_left};
use crate::data_node::etcd;
use crate::data_node::links::{Item, LinkError, Response, Route};
use crate::data_node::node::{
    ForwardError, Node, forwarded_with_retry, primary_replaced, relayed_deadline_ms,
};
use prost::Message;
use std::time::Duration;
use tokio::time::sleep;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::v1::stream_answer::Kind as ResponseKind;
use understudy_proto::{NodeId, ShardId, v1};
use understudy_protocol::shard::forwarding::after_retry;
use understudy_protocol::time::{Duration as CoreDuration, Instant};
use understudy_runtime::access::Principal;
use understudy_runtime::clock;
use understudy_runtime::traces::{Kind, TRACEPARENT, Value};
use understudy_wire::deadline::deadline_ms;

/// The interval at which a call checks the tables for a new primary.
const PRIMARY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// One attempt to run a write at another node.
pub(super) struct ForwardedWrite<'a> {
    pub node: &'a Node,
    pub caller: &'a Principal,
    pub to: NodeId,
    pub deadline: Instant,
    /// The attempt is abandoned when this shard has another primary. A frozen or unreachable node would otherwise use up
    /// the whole deadline.
    pub while_primary_of: Option<ShardId>,
    pub trace: &'a Trace,
}

impl ForwardedWrite<'_> {
    /// Leaves `request` as it was.
    pub async fn run(
        &self,
        request: &mut v1::ExecuteRequest,
    ) -> Result<v1::ExecuteResponse, Failure> {
        let broke = match self.send_on_link(request)? {
            None => None,
            Some(response) => match response.await {
                Ok(ResponseKind::Executed(response)) => return Ok(response),
                Ok(_) => Some(ForwardError::Broke(
                    "it sent the wrong kind of response".to_string(),
                )),
                Err(LinkError::NotSent) => None,
                Err(LinkError::Failed(error @ ForwardError::Broke(_))) => Some(error),
                Err(LinkError::Failed(error)) => {
                    return Err(self.node.with_address(self.to, error.failure()));
                }
            },
        };
        Box::pin(self.call_while_primary(request, broke)).await
    }

    /// A function call depends on the node that has built it, and takes no relay.
    fn relay(&self, request: &v1::ExecuteRequest) -> Option<NodeId> {
        self.node
            .relay_to(self.to)
            .filter(|_| request.call.is_none())
    }

    fn send_on_link(&self, request: &mut v1::ExecuteRequest) -> Result<Option<Response>, Failure> {
        let context = self.node.tracer.without_span(self.trace.parent);
        if self.trace.span.is_some() || context.is_some_and(|context| context.sampled) {
            // The trace context is a header of the call.
            return Ok(None);
        }
        if may_return_much_data(request) || self.relay(request).is_some() {
            return Ok(None);
        }
        let route = Route {
            to: self.to,
            caller: self.caller,
            is_unsampled: context.is_some(),
        };
        let now = clock::now();
        let left = time_left(self.deadline, now)?;
        let own = (request.refuse_forwarding, request.wait, request.deadline_ms);
        (request.refuse_forwarding, request.wait, request.deadline_ms) =
            (true, false, primary_deadline_ms(left));
        let item = Item::write(request, now, self.deadline, self.while_primary_of);
        let response = self.node.links.send(&route, &item);
        (request.refuse_forwarding, request.wait, request.deadline_ms) = own;
        Ok(response)
    }

    async fn call_while_primary(
        &self,
        request: &v1::ExecuteRequest,
        broke: Option<ForwardError>,
    ) -> Result<v1::ExecuteResponse, Failure> {
        let has_other_primary = |shard| {
            let current = self.node.directory.read().primary(shard);
            current.is_some_and(|current| current != self.to)
        };
        let replaced = async {
            let Some(shard) = self.while_primary_of else {
                return std::future::pending().await;
            };
            while !has_other_primary(shard) {
                sleep(PRIMARY_POLL_INTERVAL).await;
            }
        };
        let calling = async {
            match broke {
                None => self.call(request, false).await,
                Some(broke) if clock::now() >= self.deadline => Err(broke.failure()),
                Some(_) => self.call(request, true).await.map_err(after_retry),
            }
        };
        tokio::select! {
            biased;
            result = calling => result.map_err(|failure| self.node.with_address(self.to, failure)),
            () = replaced => Err(primary_replaced()),
        }
    }

    /// Makes a call of its own, which is retried once if its connection breaks. That is safe, because the request id
    /// prevents a second execution.
    async fn call(
        &self,
        request: &v1::ExecuteRequest,
        is_retry: bool,
    ) -> Result<v1::ExecuteResponse, Failure> {
        let timeout = time_left(self.deadline, clock::now())?;
        let relay = self.relay(request);
        let client = self
            .node
            .objects_client_for(relay.unwrap_or(self.to), request.encoded_len())?;
        let span = self.trace.span.as_ref();
        let span = span.map(|span| span.handle().begin("forward", Kind::Client));
        let context = match &span {
            Some(span) => {
                span.set_attribute("understudy.node", Value::Number(self.to.0));
                Some(span.context())
            }
            None => self.node.tracer.without_span(self.trace.parent),
        };
        let mut is_first = !is_retry;
        let execute = || {
            let mut request = v1::ExecuteRequest {
                refuse_forwarding: relay.is_none(),
                deadline_ms: relay.map_or(primary_deadline_ms(timeout), |_| {
                    relayed_deadline_ms(timeout)
                }),
                ..request.clone()
            };
            if let Some(call) = &mut request.call {
                // Only one attempt of a function call may be marked as the first. That attempt may still arrive after
                // its retries.
                call.first_attempt &= std::mem::take(&mut is_first);
            }
            let (mut client, mut attempt) = (client.clone(), self.caller.forwarded(request));
            if let Some(context) = &context {
                let context = context.to_string().parse();
                let context = context.expect("a traceparent has only digits, letters and hyphens");
                attempt.metadata_mut().insert(TRACEPARENT, context);
            }
            async move { client.execute(attempt).await }
        };
        forwarded_with_retry(timeout, execute).await
    }
}

/// A write cannot be run again for its response, so this has to be known in advance.
fn may_return_much_data(request: &v1::ExecuteRequest) -> bool {
    let is_get = |op: &v1::Op| matches!(op.kind, Some(v1::op::Kind::Get(_)));
    match &request.call {
        Some(call) => !etcd::has_small_response(call),
        None => request.ops.iter().any(is_get),
    }
}

/// The primary gets a slightly shorter deadline, so that its response arrives in time.
fn primary_deadline_ms(left: Duration) -> u32 {
    let timeout = left - (left / 20).min(RESPONSE_MARGIN);
    // A deadline of 0 would mean the default.
    (timeout.as_millis() as u32).max(1)
}

/// Runs a read at the node `to`. Its deadline counts from `arrived`.
pub(super) async fn read(
    node: &Node,
    caller: &Principal,
    to: NodeId,
    request: &mut v1::ReadRequest,
    arrived: Instant,
) -> Result<v1::ReadResponse, Failure> {
    request.refuse_forwarding = true;
    let deadline = arrived + CoreDuration::from_millis(deadline_ms(request.deadline_ms));
    let relay = node.relay_to(to);
    if relay.is_some() {
        request.refuse_forwarding = false;
        request.deadline_ms = relayed_deadline_ms(time_left(deadline, clock::now())?);
    }
    let route = Route {
        to,
        caller,
        is_unsampled: false,
    };
    let mut failure = None;
    if relay.is_none()
        && let Some(response) = node
            .links
            .send(&route, &Item::read(request, clock::now(), deadline))
    {
        match response.await {
            Ok(ResponseKind::Read(response)) => return Ok(response),
            Err(LinkError::Failed(ForwardError::Refused(refusal)))
                if refusal.reason == Reason::TooLarge => {}
            Ok(_) | Err(LinkError::NotSent | LinkError::Failed(ForwardError::Broke(_))) => {}
            Err(LinkError::Failed(error)) => failure = Some(error.failure()),
        }
    }
    let result = match failure {
        Some(failure) => Err(failure),
        None => {
            Box::pin(call_read(
                node,
                caller,
                relay.unwrap_or(to),
                request,
                deadline,
            ))
            .await
        }
    };
    result.map_err(|failure| Failure {
        applied: Applied::No,
        ..node.with_address(to, failure)
    })
}

async fn call_read(
    node: &Node,
    caller: &Principal,
    to: NodeId,
    request: &v1::ReadRequest,
    deadline: Instant,
) -> Result<v1::ReadResponse, Failure> {
    let client = node.objects_client_for(to, request.encoded_len())?;
    let read = || {
        let (mut client, call) = (client.clone(), caller.forwarded(request.clone()));
        async move { client.read(call).await }
    };
    forwarded_with_retry(time_left(deadline, clock::now())?, read).await
}
