//! The `Objects` service of a data node: finds the shard, hands over to its thread or forwards to its primary.
//!
//! No handler does work in its own future: a write that reached the mailbox is finished whatever becomes of the call.

mod activity;
mod arrival;
mod read;
mod scan;
mod stream;
mod verify;
mod watch;
mod write;

use crate::data_node::node::Node;
use prost::Message;
pub use scan::PARTS_MAX as SCAN_PARTS_MAX;
use std::sync::Arc;
use stream::StreamOut;
use tonic::{Request, Response, Status, Streaming};
use understudy_ports::access::{Who, who};
use understudy_ports::clock;
use understudy_ports::share::Call;
use understudy_ports::traces::{TRACEPARENT, TraceContext};
use understudy_ports::wire::deadline::{call_limit, deadline_ms};
use understudy_proto::failure::Failure;
use understudy_proto::v1;
use understudy_proto::v1::objects_server::Objects;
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
}

/// For services of other protocols on the same port.
impl ObjectsServer {
    /// It goes on when its caller does not wait any more.
    pub async fn execute_for(
        &self,
        who: &Who,
        asked: v1::ExecuteRequest,
    ) -> Result<v1::ExecuteResponse, Failure> {
        who.check(&asked)?;
        let arrived = self.node.stall.arrived(clock::now());
        let trace = Trace::begin(&self.node, &asked, None);
        let (node, who) = (self.node.clone(), who.clone());
        let run = tokio::spawn(async move {
            let run = write::run(&node, &who, asked, arrived, trace);
            run.await
        });
        run.await.map_err(|_| write::stopping())?
    }

    pub async fn read_for(
        &self,
        who: &Who,
        asked: v1::ReadRequest,
    ) -> Result<v1::ReadResponse, Failure> {
        who.check(&asked)?;
        read::run(&self.node, who, asked).await
    }

    pub async fn scan_for(
        &self,
        who: &Who,
        asked: v1::ScanRequest,
    ) -> Result<v1::ScanResponse, Failure> {
        who.check(&asked)?;
        scan::run(&self.node, who, asked).await
    }
}

/// Where a request counts among those of its client.
fn counted<T>(request: &Request<T>) -> Option<Arc<Call>> {
    request.extensions().get().cloned()
}

/// In which trace the caller wants it. Another node may make traces even if this one does not.
fn trace_context<T>(request: &Request<T>) -> Option<TraceContext> {
    let caller = request.metadata().get(TRACEPARENT)?;
    caller.to_str().ok().and_then(TraceContext::parse)
}

/// An answer that changed nothing, unless its client lets too many wait.
fn sent<T: Message>(call: Option<Arc<Call>>, answer: T) -> Result<Response<T>, Status> {
    if let Some(call) = call {
        call.answer(answer.encoded_len())?;
    }
    Ok(Response::new(answer))
}

/// The request with no more time than the call itself has: its caller is gone by then, and takes it for lost.
fn within_call(request: Request<v1::ExecuteRequest>) -> v1::ExecuteRequest {
    let limited = request.metadata().contains_key("grpc-timeout");
    let call = limited.then(|| call_limit(&request).as_millis() as u64);
    let mut asked = request.into_inner();
    if let Some(call) = call {
        let deadline = deadline_ms(asked.deadline_ms).min(call);
        asked.deadline_ms = (deadline as u32).max(1);
    }
    asked
}

#[tonic::async_trait]
impl Objects for ObjectsServer {
    async fn execute(
        &self,
        request: Request<v1::ExecuteRequest>,
    ) -> Result<Response<v1::ExecuteResponse>, Status> {
        let arrived = self.node.stall.arrived(clock::now());
        let who = who(&request)?;
        who.check(request.get_ref())?;
        let call = counted(&request);
        let caller = trace_context(&request);
        let asked = within_call(request);
        let trace = Trace::begin(&self.node, &asked, caller);
        // The server's own deadline drops this future; the write goes on, and so does a forwarded one.
        let node = self.node.clone();
        let run = tokio::spawn(async move {
            let answer = write::run(&node, &who, asked, arrived, trace).await;
            // It counts as long as it runs, also when nobody waits for it any more.
            drop(call);
            answer
        });
        let answer = run.await.map_err(|_| Status::from(write::stopping()))?;
        Ok(Response::new(answer?))
    }

    type ExecuteStreamStream = StreamOut;

    async fn execute_stream(
        &self,
        request: Request<Streaming<v1::StreamRequest>>,
    ) -> Result<Response<StreamOut>, Status> {
        let (who, call) = (who(&request)?, counted(&request));
        who.asks_for_each();
        let (node, incoming) = (self.node.clone(), request.into_inner());
        Ok(Response::new(stream::start(node, who, incoming, call)))
    }

    async fn read(
        &self,
        request: Request<v1::ReadRequest>,
    ) -> Result<Response<v1::ReadResponse>, Status> {
        let (who, call) = (who(&request)?, counted(&request));
        who.check(request.get_ref())?;
        let answer = read::run(&self.node, &who, request.into_inner()).await?;
        sent(call, answer)
    }

    async fn scan(
        &self,
        request: Request<v1::ScanRequest>,
    ) -> Result<Response<v1::ScanResponse>, Status> {
        let (who, call) = (who(&request)?, counted(&request));
        let asked = request.into_inner();
        who.check(&asked)?;
        self.node.look_for_namespace(&asked.namespace).await;
        sent(call, scan::run(&self.node, &who, asked).await?)
    }

    async fn verify(
        &self,
        request: Request<v1::VerifyRequest>,
    ) -> Result<Response<v1::VerifyResponse>, Status> {
        let who = who(&request)?;
        let asked = request.into_inner();
        who.check(&asked)?;
        self.node.look_for_namespace(&asked.namespace).await;
        Ok(Response::new(verify::run(&self.node, &who, asked).await?))
    }

    type WatchStream = WatchOut;

    async fn watch(
        &self,
        request: Request<v1::WatchRequest>,
    ) -> Result<Response<WatchOut>, Status> {
        let who = who(&request)?;
        let asked = request.into_inner();
        who.check_while_open(asked.clone())?;
        self.node.look_for_namespace(&asked.namespace).await;
        Ok(Response::new(watch::start(self.node.clone(), asked)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_request_has_no_more_time_than_its_call() {
        let deadline = |asked: u32, call: Option<u64>| {
            let mut request = Request::new(v1::ExecuteRequest {
                deadline_ms: asked,
                ..v1::ExecuteRequest::default()
            });
            if let Some(call) = call {
                request.set_timeout(Duration::from_millis(call));
            }
            within_call(request).deadline_ms
        };
        assert_eq!(deadline(0, Some(700)), 700);
        assert_eq!(deadline(300, Some(700)), 300);
        assert_eq!(deadline(60_000, None), 60_000);
        assert_eq!(deadline(0, None), 0, "the default");
    }
}
