//! Makes one attempt of a write or a read at the primary of its shard: on a [link](crate::data_node::links) if one takes it, and
//! otherwise in a call of its own.

use super::write::Trace;
use crate::data_node::links::{Item, ItemRequest, LinkError, Route};
use crate::data_node::node::{
    Forward, ForwardError, ResponseSize, Round, not_applied, primary_deadline_ms,
};
use prost::Message;
use std::mem::replace;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1;
use understudy_proto::v1::stream_answer::Kind as ResponseKind;
use understudy_protocol::time::Instant;
use understudy_runtime::clock;
use understudy_runtime::traces::{Kind, TRACEPARENT, Value};

type OnLink = Result<ResponseKind, LinkError>;

impl Forward<'_> {
    fn send_on_link(
        &self,
        request: ItemRequest<'_>,
        now: Instant,
        is_unsampled: bool,
    ) -> Option<impl Future<Output = OnLink> + use<>> {
        let route = Route {
            to: self.to,
            caller: self.caller,
            is_unsampled,
        };
        let item = Item {
            request,
            now,
            deadline: self.deadline.0,
            shard: self.shards[0],
        };
        self.node.links.send(&route, &item)
    }

    /// Converts a result on a link other than the expected response. Succeeds if the request was not sent.
    fn on_link_failure(&self, result: OnLink) -> Result<(), Failure> {
        let error = match result {
            Err(LinkError::NotSent) => return Ok(()),
            Err(LinkError::Failed(error)) => error,
            Ok(_) => ForwardError::Broke("it sent the wrong kind of response".to_string()),
        };
        Err(self.node.with_address(self.to, error.failure()))
    }

    /// Leaves `request` as it was. `is_small`: the response has no objects.
    pub(super) async fn write(
        &self,
        request: &mut v1::ExecuteRequest,
        is_small: bool,
        trace: &Trace,
    ) -> Result<v1::ExecuteResponse, Failure> {
        let context = self.node.tracer.without_span(trace.parent);
        // The trace context is a header of the call.
        let is_traced = trace.span.is_some() || context.is_some_and(|context| context.sampled);
        if is_small && !is_traced && self.relay.is_none() {
            let now = clock::now();
            let deadline_ms = primary_deadline_ms(self.deadline.check(now)?);
            let own = (request.refuse_forwarding, request.wait, request.deadline_ms);
            (request.refuse_forwarding, request.wait, request.deadline_ms) =
                (true, false, deadline_ms);
            let sent = self.send_on_link(ItemRequest::Write(request), now, context.is_some());
            (request.refuse_forwarding, request.wait, request.deadline_ms) = own;
            if let Some(response) = sent {
                match response.await {
                    Ok(ResponseKind::Executed(response)) => return Ok(response),
                    other => self.on_link_failure(other)?,
                }
            }
        }
        Box::pin(self.write_in_call(request, is_small, trace)).await
    }

    async fn write_in_call(
        &self,
        request: &v1::ExecuteRequest,
        is_small: bool,
        trace: &Trace,
    ) -> Result<v1::ExecuteResponse, Failure> {
        let span = trace.span.as_ref();
        let span = span.map(|span| span.handle().begin("forward", Kind::Client));
        let context = match &span {
            Some(span) => {
                span.set_attribute("understudy.node", Value::Number(self.to.0));
                Some(span.context())
            }
            None => self.node.tracer.without_span(trace.parent),
        };
        let size = if is_small {
            ResponseSize::Small
        } else {
            ResponseSize::Unknown
        };
        let calling = self.call(request.encoded_len(), size, |mut client, hop| async move {
            let mut request = hop.request(v1::ExecuteRequest {
                refuse_forwarding: hop.refuse_forwarding,
                deadline_ms: hop.deadline_ms,
                ..request.clone()
            });
            if let Some(call) = &mut request.get_mut().call {
                call.first_attempt &= hop.round != Round::Repeated;
            }
            if let Some(context) = context {
                let context = context.to_string().parse();
                let context = context.expect("a traceparent has only digits, letters and hyphens");
                request.metadata_mut().insert(TRACEPARENT, context);
            }
            client.execute(request).await
        });
        calling.await
    }

    /// Leaves `request` as it was.
    pub(super) async fn read_keys(
        &self,
        request: &mut v1::ReadRequest,
    ) -> Result<v1::ReadResponse, Failure> {
        let mut size = ResponseSize::Unknown;
        if self.relay.is_none() {
            let now = clock::now();
            let own_ms = replace(
                &mut request.deadline_ms,
                primary_deadline_ms(self.deadline.check(now)?),
            );
            let own_refusal = replace(&mut request.refuse_forwarding, true);
            let sent = self.send_on_link(ItemRequest::Read(request), now, false);
            (request.refuse_forwarding, request.deadline_ms) = (own_refusal, own_ms);
            if let Some(response) = sent {
                match response.await {
                    Ok(ResponseKind::Read(response)) => return Ok(response),
                    Err(LinkError::Failed(ForwardError::Refused(refusal)))
                        if refusal.reason == Reason::TooLarge =>
                    {
                        size = ResponseSize::refused(&refusal).map_or(size, ResponseSize::Known);
                    }
                    other => self.on_link_failure(other).map_err(not_applied)?,
                }
            }
        }
        Box::pin(self.read_in_call(request, size)).await
    }

    pub(super) async fn read_in_call(
        &self,
        request: &v1::ReadRequest,
        size: ResponseSize,
    ) -> Result<v1::ReadResponse, Failure> {
        let calling = self.call(request.encoded_len(), size, |mut client, hop| async move {
            let request = v1::ReadRequest {
                refuse_forwarding: hop.refuse_forwarding,
                deadline_ms: hop.deadline_ms,
                ..request.clone()
            };
            client.read(hop.request(request)).await
        });
        calling.await.map_err(not_applied)
    }
}
