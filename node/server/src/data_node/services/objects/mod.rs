//! The `Objects` service of a data node. A handler finds the shard, and passes the request to the shard's thread or
//! forwards it to the primary.
//!
//! A write does not run in its handler's future: once it reaches the shard's mailbox, it completes even if the call is
//! cancelled.

mod activity;
mod arrival;
mod count;
mod range;
mod read;
mod read_many;
mod scan;
mod stream;
pub(crate) mod verify;
mod waiting;
mod watch;
mod write;

use crate::data_node::node::Node;
use crate::request_stats::{Operation, Timer};
use prost::Message;
pub use scan::PARTS_MAX as SCAN_PARTS_MAX;
use std::sync::Arc;
pub use stream::route as stream_route;
use tokio::sync::oneshot;
use tonic::{Request, Response, Status, Streaming};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1;
use understudy_proto::v1::objects_server::Objects;
use understudy_protocol::time::Instant;
use understudy_runtime::access::{Principal, is_forwarded, principal_of};
use understudy_runtime::clock;
use understudy_runtime::share::Call;
use understudy_runtime::traces::{TRACEPARENT, TraceContext};
use understudy_wire::deadline::{call_timeout, deadline_ms};
use watch::WatchOut;
use write::Trace;

/// The service on a node's public port.
#[derive(Clone, Debug)]
pub struct ObjectsServer {
    node: Arc<Node>,
}

impl ObjectsServer {
    pub fn new(node: Arc<Node>) -> ObjectsServer {
        ObjectsServer { node }
    }

    /// Starts timing a call, unless another node forwarded the call and counts it already.
    fn timer<T>(
        &self,
        request: &Request<T>,
        namespace: &str,
        operation: Operation,
    ) -> Option<Timer<'_>> {
        (!is_forwarded(request)).then(|| self.node.time_request(namespace, operation))
    }
}

/// Entry points for the services of other protocols on the same port.
impl ObjectsServer {
    /// Runs a write in the caller's task. If the future is dropped, the write may still take effect.
    pub async fn execute_for(
        &self,
        caller: &Principal,
        request: v1::ExecuteRequest,
    ) -> Result<v1::ExecuteResponse, Failure> {
        caller.check(&request)?;
        let arrived = self.node.stall.arrived(clock::now());
        let trace = Trace::begin(&self.node, &request, None);
        write::run(&self.node, caller, request, arrived, trace, || false).await
    }

    /// Runs a write in its own task. If the future is dropped, the current attempt continues, even if it was forwarded,
    /// but the node starts no further attempt.
    async fn spawn_write(
        &self,
        caller: Principal,
        request: v1::ExecuteRequest,
        arrived: Instant,
        trace: Trace,
        call: Option<Arc<Call>>,
    ) -> Result<v1::ExecuteResponse, Failure> {
        let node = self.node.clone();
        // The channel closes when this future is dropped.
        let channel = waiting::is_requested(&request).then(oneshot::channel::<()>);
        let (sender, _receiver) = channel.unzip();
        let run = tokio::spawn(async move {
            let is_caller_gone = move || sender.as_ref().is_some_and(oneshot::Sender::is_closed);
            let answer = write::run(&node, &caller, request, arrived, trace, is_caller_gone).await;
            // The write counts against the client's limits until it ends, even if the caller is gone.
            drop(call);
            answer
        });
        run.await.map_err(|_| write::stopping())?
    }

    pub async fn read_for(
        &self,
        caller: &Principal,
        request: v1::ReadRequest,
    ) -> Result<v1::ReadResponse, Failure> {
        caller.check(&request)?;
        read::run(&self.node, caller, request).await
    }

    pub async fn scan_for(
        &self,
        caller: &Principal,
        request: v1::ScanRequest,
    ) -> Result<v1::ScanResponse, Failure> {
        caller.check(&request)?;
        scan::run(&self.node, caller, request).await
    }
}

/// Records the result of a call in the request metrics, and passes it on.
fn finish<T>(timer: Option<Timer<'_>>, result: Result<T, Failure>) -> Result<T, Status> {
    if let Some(timer) = timer {
        timer.finish(result.as_ref().err().map(|failure| failure.reason));
    }
    Ok(result?)
}

/// Returns the handle that counts this request against its client's limits.
fn call_handle<T>(request: &Request<T>) -> Option<Arc<Call>> {
    request.extensions().get().cloned()
}

/// Returns the caller's trace context. The context is kept even if this node exports no traces, because the next node
/// may.
fn trace_context<T>(request: &Request<T>) -> Option<TraceContext> {
    let header = request.metadata().get(TRACEPARENT)?;
    header.to_str().ok().and_then(TraceContext::parse)
}

/// Wraps the response to a read-only call. Fails if the client already has too many response bytes waiting.
fn respond<T: Message>(call: Option<Arc<Call>>, answer: T) -> Result<Response<T>, Failure> {
    if let Some(call) = call {
        call.add_response(answer.encoded_len())?;
    }
    Ok(Response::new(answer))
}

/// Caps the request's deadline at the gRPC timeout, after which the caller is gone and treats the request as lost.
fn with_capped_deadline(request: Request<v1::ExecuteRequest>) -> v1::ExecuteRequest {
    let has_timeout = request.metadata().contains_key("grpc-timeout");
    let timeout_ms = has_timeout.then(|| call_timeout(&request).as_millis() as u64);
    let mut request = request.into_inner();
    if let Some(timeout_ms) = timeout_ms {
        let deadline = deadline_ms(request.deadline_ms).min(timeout_ms);
        request.deadline_ms = (deadline as u32).max(1);
    }
    request
}

#[tonic::async_trait]
impl Objects for ObjectsServer {
    async fn execute(
        &self,
        request: Request<v1::ExecuteRequest>,
    ) -> Result<Response<v1::ExecuteResponse>, Status> {
        let operation = Operation::of_write(request.get_ref());
        let timer = self.timer(&request, &request.get_ref().namespace, operation);
        let serve = async {
            let arrived = self.node.stall.arrived(clock::now());
            let caller = principal_of(&request)?;
            caller.check(request.get_ref())?;
            let call = call_handle(&request);
            let parent = trace_context(&request);
            let request = with_capped_deadline(request);
            let trace = Trace::begin(&self.node, &request, parent);
            // The server drops this future at the call's deadline.
            let answer = self.spawn_write(caller, request, arrived, trace, call);
            Ok(Response::new(answer.await?))
        };
        finish(timer, serve.await)
    }

    type ExecuteStreamStream = futures::stream::Empty<Result<v1::StreamResponse, Status>>;

    /// The router sends this call to [`stream_route`] instead.
    async fn execute_stream(
        &self,
        _: Request<Streaming<v1::StreamRequest>>,
    ) -> Result<Response<Self::ExecuteStreamStream>, Status> {
        Err(Failure::no(Reason::Internal, "this port has no route for streams").into())
    }

    async fn read(
        &self,
        request: Request<v1::ReadRequest>,
    ) -> Result<Response<v1::ReadResponse>, Status> {
        let timer = self.timer(&request, &request.get_ref().namespace, Operation::Get);
        let serve = async {
            let (caller, call) = (principal_of(&request)?, call_handle(&request));
            caller.check(request.get_ref())?;
            let answer = read::run(&self.node, &caller, request.into_inner()).await?;
            respond(call, answer)
        };
        finish(timer, serve.await)
    }

    async fn read_many(
        &self,
        request: Request<v1::ReadManyRequest>,
    ) -> Result<Response<v1::ReadManyResponse>, Status> {
        let timer = self.timer(&request, &request.get_ref().namespace, Operation::GetMany);
        let serve = async {
            let (caller, call) = (principal_of(&request)?, call_handle(&request));
            let request = request.into_inner();
            caller.check(&request)?;
            respond(call, read_many::run(&self.node, &caller, request).await?)
        };
        finish(timer, serve.await)
    }

    async fn count(
        &self,
        request: Request<v1::CountRequest>,
    ) -> Result<Response<v1::CountResponse>, Status> {
        let timer = self.timer(&request, &request.get_ref().namespace, Operation::Count);
        let serve = async {
            let (caller, call) = (principal_of(&request)?, call_handle(&request));
            let request = request.into_inner();
            caller.check(&request)?;
            respond(call, count::run(&self.node, &caller, request).await?)
        };
        finish(timer, serve.await)
    }

    async fn scan(
        &self,
        request: Request<v1::ScanRequest>,
    ) -> Result<Response<v1::ScanResponse>, Status> {
        let timer = self.timer(&request, &request.get_ref().namespace, Operation::Scan);
        let serve = async {
            let (caller, call) = (principal_of(&request)?, call_handle(&request));
            let request = request.into_inner();
            caller.check(&request)?;
            self.node.wait_for_namespace(&request.namespace).await;
            respond(call, scan::run(&self.node, &caller, request).await?)
        };
        finish(timer, serve.await)
    }

    async fn verify(
        &self,
        request: Request<v1::VerifyRequest>,
    ) -> Result<Response<v1::VerifyResponse>, Status> {
        let caller = principal_of(&request)?;
        let request = request.into_inner();
        caller.check(&request)?;
        self.node.wait_for_namespace(&request.namespace).await;
        Ok(Response::new(
            verify::run(&self.node, &caller, request).await?,
        ))
    }

    type WatchStream = WatchOut;

    async fn watch(
        &self,
        request: Request<v1::WatchRequest>,
    ) -> Result<Response<WatchOut>, Status> {
        let timer = self.timer(&request, &request.get_ref().namespace, Operation::Watch);
        let serve = async {
            let caller = principal_of(&request)?;
            let request = request.into_inner();
            caller.check_while_open(request.clone())?;
            self.node.wait_for_namespace(&request.namespace).await;
            Ok(Response::new(
                watch::start(self.node.clone(), request).await?,
            ))
        };
        finish(timer, serve.await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn the_call_timeout_caps_the_request_deadline() {
        let deadline = |requested: u32, call: Option<u64>| {
            let mut request = Request::new(v1::ExecuteRequest {
                deadline_ms: requested,
                ..v1::ExecuteRequest::default()
            });
            if let Some(call) = call {
                request.set_timeout(Duration::from_millis(call));
            }
            with_capped_deadline(request).deadline_ms
        };
        assert_eq!(deadline(0, Some(700)), 700);
        assert_eq!(deadline(300, Some(700)), 300);
        assert_eq!(deadline(60_000, None), 60_000);
        assert_eq!(deadline(0, None), 0, "the default");
    }
}
