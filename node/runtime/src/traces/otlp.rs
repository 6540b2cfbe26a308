//! Exports spans over OTLP/gRPC to a receiver such as the OpenTelemetry Collector or Jaeger.

use super::span::{FinishedSpan, Kind, Value};
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Status};
use std::time::Duration;
use tonic::Request;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;
use understudy_proto::no_answer::why_no_answer;

pub use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest as ExportRequest, ExportTraceServiceResponse as ExportResponse,
};
pub use opentelemetry_proto::tonic::trace::v1::Span as WireSpan;

/// The gRPC method that takes spans.
pub const EXPORT: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// A client of the receiver that the setting `tracing.otlp` names.
#[derive(Debug)]
pub(super) struct Receiver {
    address: String,
    channel: Channel,
    /// The attributes of this process, which every request carries.
    resource: Resource,
}

impl Receiver {
    /// Connects lazily, on the first export. `address` has the form `http://host:port`.
    pub fn new(address: &str, process: &[(&'static str, &str)]) -> Result<Receiver, String> {
        let endpoint = Endpoint::from_shared(address.to_string());
        let endpoint = endpoint.map_err(|error| format!("'{address}': {error}"))?;
        let attributes = process.iter();
        let attributes =
            attributes.map(|(name, text)| attribute(name, Value::Text((*text).into())));
        Ok(Receiver {
            address: address.to_string(),
            channel: endpoint.connect_timeout(CONNECT_TIMEOUT).connect_lazy(),
            resource: Resource {
                attributes: attributes.collect(),
                ..Resource::default()
            },
        })
    }

    /// Exports the spans and returns how many the receiver rejected. An error means that the request as a whole failed.
    pub async fn send(&self, spans: Vec<FinishedSpan>) -> Result<u64, String> {
        let call = tokio::time::timeout(EXPORT_TIMEOUT, self.export(self.message(spans)));
        let response = call
            .await
            .map_err(|_| format!("{} does not answer", self.address))?
            .map_err(|status| why_no_answer(&self.address, &status))?;
        let rejected = response.partial_success.unwrap_or_default().rejected_spans;
        Ok(u64::try_from(rejected).unwrap_or_default())
    }

    fn message(&self, spans: Vec<FinishedSpan>) -> ExportRequest {
        let spans = ScopeSpans {
            scope: Some(InstrumentationScope {
                name: "understudy".to_string(),
                version: env!("CARGO_PKG_VERSION").to_string(),
                ..InstrumentationScope::default()
            }),
            spans: spans.into_iter().map(WireSpan::from).collect(),
            ..ScopeSpans::default()
        };
        ExportRequest {
            resource_spans: vec![ResourceSpans {
                resource: Some(self.resource.clone()),
                scope_spans: vec![spans],
                ..ResourceSpans::default()
            }],
        }
    }

    async fn export(&self, message: ExportRequest) -> Result<ExportResponse, tonic::Status> {
        let mut grpc = Grpc::new(self.channel.clone());
        let ready = grpc.ready().await;
        ready.map_err(|error| tonic::Status::from_error(error.into()))?;
        let path = PathAndQuery::from_static(EXPORT);
        let codec = ProstCodec::<ExportRequest, ExportResponse>::default();
        let response = grpc.unary(Request::new(message), path, codec).await?;
        Ok(response.into_inner())
    }
}

fn attribute(name: &str, value: Value) -> KeyValue {
    let value = match value {
        Value::Text(text) => any_value::Value::StringValue(text),
        Value::Number(number) => {
            any_value::Value::IntValue(i64::try_from(number).unwrap_or(i64::MAX))
        }
    };
    KeyValue {
        key: name.to_string(),
        value: Some(AnyValue { value: Some(value) }),
        ..KeyValue::default()
    }
}

impl From<FinishedSpan> for WireSpan {
    fn from(span: FinishedSpan) -> WireSpan {
        let attributes = span.attributes.into_iter();
        WireSpan {
            trace_id: span.context.trace.to_be_bytes().to_vec(),
            span_id: span.context.span.to_be_bytes().to_vec(),
            parent_span_id: match span.parent {
                0 => Vec::new(),
                parent => parent.to_be_bytes().to_vec(),
            },
            name: span.name.to_string(),
            kind: match span.kind {
                Kind::Internal => SpanKind::Internal.into(),
                Kind::Server => SpanKind::Server.into(),
                Kind::Client => SpanKind::Client.into(),
            },
            start_time_unix_nano: span.began_us * 1_000,
            end_time_unix_nano: span.ended_us * 1_000,
            attributes: attributes
                .map(|(name, value)| attribute(name, value))
                .collect(),
            status: span.failure.map(|message| Status {
                message,
                code: StatusCode::Error.into(),
            }),
            ..WireSpan::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::traces::TraceContext;
    use prost::Message;

    /// The test's request, as encoded by OpenTelemetry's Python library.
    const REQUEST: &str = "0a7f0a150a130a0c736572766963652e6e616d6512030a017312660a0f0a0a756e64657273747564791201311253\
        0a100102030405060708090a0b0c0d0e0f10120815161718191a1b1c22081f202122232425262a04636f7079300339e8030000000000\
        0041d0070000000000004a070a016e120218077a0812046c6174651802";
    const RESPONSE: &str = "0a06080312026e6f";

    fn bytes(hex: &str) -> Vec<u8> {
        understudy_wire::json::from_hex(hex).unwrap()
    }

    #[tokio::test]
    async fn spans_are_encoded_as_by_opentelemetrys_python_library() {
        let copy = FinishedSpan {
            context: TraceContext {
                trace: u128::from_be_bytes(std::array::from_fn(|at| 1 + at as u8)),
                span: u64::from_be_bytes(std::array::from_fn(|at| 21 + at as u8)),
                sampled: true,
            },
            parent: u64::from_be_bytes(std::array::from_fn(|at| 31 + at as u8)),
            name: "copy",
            kind: Kind::Client,
            began_us: 1,
            ended_us: 2,
            attributes: vec![("n", Value::Number(7))],
            failure: Some("late".to_string()),
        };
        // The channel is lazy, so the test opens no connection.
        let receiver = Receiver::new("http://127.0.0.1:1", &[("service.name", "s")]).unwrap();
        let mut message = receiver.message(vec![copy]);
        let scope = &mut message.resource_spans[0].scope_spans[0].scope;
        scope.as_mut().unwrap().version = "1".to_string();
        assert_eq!(message.encode_to_vec(), bytes(REQUEST));
        let response = ExportResponse::decode(&bytes(RESPONSE)[..]).unwrap();
        assert_eq!(response.partial_success.unwrap().rejected_spans, 3);
    }
}
