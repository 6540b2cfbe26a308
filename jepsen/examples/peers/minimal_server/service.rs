//! The gRPC side of a node. Clients and other nodes both use `ExecuteStream`: a run of records travels as the input of a `Call`.

use crate::node::{Node, Responder};
use anyhow::bail;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{BoxStream, poll_fn};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tonic::{Request, Response, Status, Streaming};
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::objects_server::Objects;
use understudy_proto::v1::{self, stream_item};

const CONNECT_INTERVAL: Duration = Duration::from_millis(20);

pub struct Service(pub Arc<Node>);

type Reply<T> = Result<Response<T>, Status>;
type Replies<T> = BoxStream<'static, Result<T, Status>>;

#[tonic::async_trait]
impl Objects for Service {
    type ExecuteStreamStream = Replies<v1::StreamResponse>;
    type WatchStream = Replies<v1::WatchResponse>;

    async fn execute_stream(
        &self,
        request: Request<Streaming<v1::StreamRequest>>,
    ) -> Reply<Self::ExecuteStreamStream> {
        let (responder, mut queued) = unbounded_channel();
        let node = self.0.clone();
        tokio::spawn(async move {
            // Dropping the responder ends the stream of responses, which fails the load.
            if let Err(status) = receive(&node, request.into_inner(), responder).await {
                understudy_jepsen::note!("a stream has failed: {status}");
            }
        });
        let responses = poll_fn(move |context| {
            let mut answers = Vec::new();
            let received = queued.poll_recv_many(context, &mut answers, usize::MAX);
            received.map(|count| (count > 0).then_some(Ok(v1::StreamResponse { answers })))
        });
        Ok(Response::new(responses.boxed()))
    }

    async fn execute(&self, _: Request<v1::ExecuteRequest>) -> Reply<v1::ExecuteResponse> {
        unsupported()
    }

    async fn read(&self, _: Request<v1::ReadRequest>) -> Reply<v1::ReadResponse> {
        unsupported()
    }

    async fn read_many(&self, _: Request<v1::ReadManyRequest>) -> Reply<v1::ReadManyResponse> {
        unsupported()
    }

    async fn count(&self, _: Request<v1::CountRequest>) -> Reply<v1::CountResponse> {
        unsupported()
    }

    async fn scan(&self, _: Request<v1::ScanRequest>) -> Reply<v1::ScanResponse> {
        unsupported()
    }

    async fn watch(&self, _: Request<v1::WatchRequest>) -> Reply<Self::WatchStream> {
        unsupported()
    }

    async fn verify(&self, _: Request<v1::VerifyRequest>) -> Reply<v1::VerifyResponse> {
        unsupported()
    }
}

fn unsupported<T>() -> Result<T, Status> {
    Err(Status::unimplemented(
        "the minimal server supports only puts on a stream",
    ))
}

async fn receive(
    node: &Node,
    mut requests: Streaming<v1::StreamRequest>,
    responder: Responder,
) -> Result<(), Status> {
    let mut checksum = 0;
    while let Some(message) = requests.message().await? {
        for item in &message.items {
            let Some(stream_item::Kind::Execute(request)) = &item.kind else {
                return unsupported();
            };
            match &request.call {
                Some(call) => node.append_run(&call.input, &mut checksum, item.tag, &responder)?,
                None => node.put(request, item.tag, &responder)?,
            }
        }
    }
    Ok(())
}

/// Sends runs of records to the node at `port`, and reads its acks. Waits for that node to start, and fails if its stream ends.
pub async fn replicate(port: u16, mut runs: UnboundedReceiver<Bytes>) -> anyhow::Result<()> {
    let mut peer = loop {
        match ObjectsClient::connect(format!("http://127.0.0.1:{port}")).await {
            Ok(peer) => break peer,
            Err(_) => tokio::time::sleep(CONNECT_INTERVAL).await,
        }
    };
    let requests = poll_fn(move |context| runs.poll_recv(context)).map(run_request);
    let mut acks = peer.execute_stream(requests).await?.into_inner();
    while acks.message().await?.is_some() {}
    bail!("the node at port {port} has closed the replication stream")
}

fn run_request(input: Bytes) -> v1::StreamRequest {
    let request = v1::ExecuteRequest {
        call: Some(v1::Call {
            input,
            ..Default::default()
        }),
        ..Default::default()
    };
    let kind = Some(stream_item::Kind::Execute(request));
    v1::StreamRequest {
        items: vec![v1::StreamItem { tag: 0, kind }],
        ..Default::default()
    }
}
