//! The caller of a write or a read, and the headers that affect the call.

use axum::http::HeaderMap;
use tonic::Request;
use understudy_proto::failure::Failure;
use understudy_proto::limits::DEADLINE_MS_DEFAULT;
use understudy_runtime::access::{CALLER_HEADER, Principal, principal_of};
use understudy_runtime::traces::{TRACEPARENT, TraceContext};
use understudy_wire::deadline::{deadline_ms, grpc_timeout};

#[derive(Clone, Debug)]
pub struct CallContext {
    pub caller: Principal,
    /// The caller's trace context. It is kept even if this node exports no traces, because the next node may.
    pub(super) parent: Option<TraceContext>,
    /// Whether another node has forwarded the call, and so counts it in the metrics.
    pub(super) is_forwarded: bool,
    /// The gRPC timeout, after which the caller is gone and treats the request as lost.
    timeout_ms: Option<u64>,
}

impl CallContext {
    pub fn new(caller: Principal, headers: &HeaderMap) -> CallContext {
        let mut context = CallContext {
            caller,
            parent: None,
            is_forwarded: false,
            timeout_ms: None,
        };
        for name in headers.keys() {
            match name.as_str() {
                TRACEPARENT => {
                    context.parent = headers[name].to_str().ok().and_then(TraceContext::parse)
                }
                CALLER_HEADER => context.is_forwarded = true,
                "grpc-timeout" => {
                    let timeout = grpc_timeout(headers);
                    context.timeout_ms =
                        Some(timeout.map_or(DEADLINE_MS_DEFAULT, |it| it.as_millis() as u64));
                }
                _ => {}
            }
        }
        context
    }

    /// Returns the context of a request that has passed a router.
    pub fn of<T>(request: &Request<T>) -> Result<CallContext, Failure> {
        Ok(CallContext::new(
            principal_of(request)?,
            request.metadata().as_ref(),
        ))
    }

    /// Caps the field `deadline_ms` of a request at the gRPC timeout.
    pub(super) fn cap_deadline(&self, requested_ms: u32) -> u32 {
        let capped = |timeout_ms| (deadline_ms(requested_ms).min(timeout_ms) as u32).max(1);
        self.timeout_ms.map_or(requested_ms, capped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use understudy_runtime::access::Access;

    #[test]
    fn the_call_timeout_caps_the_request_deadline() {
        let deadline = |requested: u32, call: Option<u64>| {
            let mut request = Request::new(());
            request
                .extensions_mut()
                .insert(Access::default().client("alice"));
            if let Some(call) = call {
                request.set_timeout(Duration::from_millis(call));
            }
            CallContext::of(&request).unwrap().cap_deadline(requested)
        };
        assert_eq!(deadline(0, Some(700)), 700);
        assert_eq!(deadline(300, Some(700)), 300);
        assert_eq!(deadline(60_000, None), 60_000);
        assert_eq!(deadline(0, None), 0, "the default");
    }
}
