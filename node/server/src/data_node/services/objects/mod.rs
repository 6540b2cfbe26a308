//! The `Objects` service of a data node. A handler finds the shard, and passes the request to the shard's thread or
//! forwards it to the primary.
//!
//! A write completes its current attempt even if its call is cancelled.

mod anchors;
mod arrival;
mod context;
mod count;
mod detach;
mod forward;
mod gathering;
mod other_layout;
mod prefix_deletion;
mod range;
mod read;
mod read_many;
mod scan;
mod shard_list;
mod stream;
pub(crate) mod verify;
mod watch;
mod write;

use crate::data_node::node::Node;
use crate::request_stats::{Operation, Timer};
use crate::shard::Traffic;
pub use context::CallContext;
use detach::DetachOnDrop;
use std::sync::Arc;
pub use stream::route as stream_route;
use tonic::{Request, Response, Status, Streaming};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::objects_server::Objects;
use understudy_proto::{NodeId, v1};
use understudy_runtime::access::{Principal, is_forwarded, principal_of};
use understudy_runtime::clock;
use understudy_runtime::listening::Reply;
use watch::WatchOut;
use write::{Trace, Write};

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
    /// Counts a read or an update that has arrived over HTTP.
    pub fn count_http(&self, namespace: &str) {
        self.node.count_traffic(namespace, Traffic::Http);
    }

    /// Makes one attempt of a write in the caller's task. If the future is dropped, the write may still take effect.
    /// `is_small`: the response has no objects.
    pub async fn attempt_for(
        &self,
        caller: &Principal,
        mut request: v1::ExecuteRequest,
        is_small: bool,
    ) -> Result<v1::ExecuteResponse, Failure> {
        caller.check(&request)?;
        let trace = Trace::begin(&self.node, &request, None);
        let write = Write {
            node: &self.node,
            caller,
            arrived: self.node.stall.arrived(clock::now()),
            trace: &trace,
            is_small,
        };
        let result = write.attempt(&mut request).await;
        if let (Err(failure), Some(span)) = (&result, &trace.span) {
            span.fail(failure.reason.as_str());
        }
        result
    }

    /// Serves a client's write. If the future is dropped, the current attempt continues, even if it was forwarded, but
    /// the node starts no further attempt.
    pub async fn serve_write(
        &self,
        context: CallContext,
        mut request: v1::ExecuteRequest,
    ) -> Result<v1::ExecuteResponse, Failure> {
        let operation = Operation::of_write(&request);
        let timer =
            (!context.is_forwarded).then(|| self.node.time_request(&request.namespace, operation));
        let arrived = self.node.stall.arrived(clock::now());
        request.deadline_ms = context.cap_deadline(request.deadline_ms);
        let node = self.node.clone();
        let running = DetachOnDrop::new(move |detached| {
            Box::pin(async move {
                // The write counts against the client's limits until it ends, even if the caller is gone.
                let result = match context.caller.check(&request) {
                    Ok(()) => {
                        let write = Write {
                            node: &node,
                            caller: &context.caller,
                            arrived,
                            trace: &Trace::begin(&node, &request, context.parent),
                            is_small: write::has_small_response(&request),
                        };
                        write.run(&mut request, || detached.get()).await
                    }
                    Err(failure) => Err(failure),
                };
                result.map_err(|failure| write::conclude(&request, failure))
            })
        });
        record(timer, running.await)
    }

    /// Like `serve_write`, and adds the primary's address, which a gRPC client may use for its next call.
    pub async fn serve_execute(
        &self,
        context: CallContext,
        request: v1::ExecuteRequest,
    ) -> Result<v1::ExecuteResponse, Failure> {
        let mut response = self.serve_write(context, request).await?;
        let directory = self.node.directory.read();
        let address = directory.public_address(NodeId(response.primary_node), directory.site());
        response.primary_address = address.unwrap_or_default();
        Ok(response)
    }

    /// Serves a client's read.
    pub async fn serve_read(
        &self,
        context: &CallContext,
        request: &mut v1::ReadRequest,
    ) -> Result<v1::ReadResponse, Failure> {
        let timer = (!context.is_forwarded)
            .then(|| self.node.time_request(&request.namespace, Operation::Get));
        let serve = async {
            context.caller.check(&*request)?;
            request.deadline_ms = context.cap_deadline(request.deadline_ms);
            read::run(&self.node, &context.caller, request).await
        };
        record(timer, serve.await)
    }

    pub async fn read_for(
        &self,
        caller: &Principal,
        mut request: v1::ReadRequest,
    ) -> Result<v1::ReadResponse, Failure> {
        caller.check(&request)?;
        read::run(&self.node, caller, &mut request).await
    }

    pub async fn scan_for(
        &self,
        caller: &Principal,
        request: v1::ScanRequest,
    ) -> Result<v1::ScanResponse, Failure> {
        caller.check(&request)?;
        scan::run(&self.node, caller, &Default::default(), request).await
    }
}

/// Records the result of a call in the request metrics, and passes it on.
fn record<T>(timer: Option<Timer<'_>>, result: Result<T, Failure>) -> Result<T, Failure> {
    if let Some(timer) = timer {
        timer.finish(result.as_ref().err().map(|failure| failure.reason));
    }
    result
}

/// Like `record`, for the generated service.
fn finish<T>(timer: Option<Timer<'_>>, result: Result<T, Failure>) -> Reply<T> {
    Ok(Response::new(record(timer, result)?))
}

#[tonic::async_trait]
impl Objects for ObjectsServer {
    async fn execute(&self, request: Request<v1::ExecuteRequest>) -> Reply<v1::ExecuteResponse> {
        let context = CallContext::of(&request)?;
        Ok(Response::new(
            self.serve_execute(context, request.into_inner()).await?,
        ))
    }

    type ExecuteStreamStream = futures::stream::Empty<Result<v1::StreamResponse, Status>>;

    /// The router sends this call to [`stream_route`] instead.
    async fn execute_stream(
        &self,
        _: Request<Streaming<v1::StreamRequest>>,
    ) -> Reply<Self::ExecuteStreamStream> {
        Err(Failure::no(Reason::Internal, "this port has no route for streams").into())
    }

    async fn read(&self, request: Request<v1::ReadRequest>) -> Reply<v1::ReadResponse> {
        let context = CallContext::of(&request)?;
        Ok(Response::new(
            self.serve_read(&context, &mut request.into_inner()).await?,
        ))
    }

    async fn read_many(
        &self,
        request: Request<v1::ReadManyRequest>,
    ) -> Reply<v1::ReadManyResponse> {
        let timer = self.timer(&request, &request.get_ref().namespace, Operation::GetMany);
        let serve = async {
            let (context, mut request) = (CallContext::of(&request)?, request.into_inner());
            context.caller.check(&request)?;
            request.deadline_ms = context.cap_deadline(request.deadline_ms);
            read_many::run(&self.node, &context.caller, request).await
        };
        finish(timer, serve.await)
    }

    async fn count(&self, request: Request<v1::CountRequest>) -> Reply<v1::CountResponse> {
        let timer = self.timer(&request, &request.get_ref().namespace, Operation::Count);
        let serve = async {
            let (context, mut request) = (CallContext::of(&request)?, request.into_inner());
            context.caller.check(&request)?;
            request.deadline_ms = context.cap_deadline(request.deadline_ms);
            count::run(&self.node, &context.caller, request).await
        };
        finish(timer, serve.await)
    }

    async fn scan(&self, request: Request<v1::ScanRequest>) -> Reply<v1::ScanResponse> {
        let timer = self.timer(&request, &request.get_ref().namespace, Operation::Scan);
        let serve = async {
            let context = CallContext::of(&request)?;
            let (headers, _, mut request) = request.into_parts();
            context.caller.check(&request)?;
            request.deadline_ms = context.cap_deadline(request.deadline_ms);
            self.node.wait_for_namespace(&request.namespace).await;
            scan::run(&self.node, &context.caller, &headers, request).await
        };
        finish(timer, serve.await)
    }

    async fn verify(&self, request: Request<v1::VerifyRequest>) -> Reply<v1::VerifyResponse> {
        let caller = principal_of(&request)?;
        let request = request.into_inner();
        caller.check(&request)?;
        self.node.wait_for_namespace(&request.namespace).await;
        Ok(Response::new(
            verify::run(&self.node, &caller, request).await?,
        ))
    }

    type WatchStream = WatchOut;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Reply<WatchOut> {
        let timer = match shard_list::is_in(request.metadata()) {
            true => None,
            false => self.timer(&request, &request.get_ref().namespace, Operation::Watch),
        };
        let serve = async {
            let caller = principal_of(&request)?;
            let (headers, _, request) = request.into_parts();
            caller.check_while_open(request.clone())?;
            self.node.wait_for_namespace(&request.namespace).await;
            watch::start(self.node.clone(), caller.memory(), &headers, request).await
        };
        finish(timer, serve.await)
    }
}
