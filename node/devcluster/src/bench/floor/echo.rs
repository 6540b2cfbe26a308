//! The echo server, which runs in its own process, responds to every write at once, and stores nothing.
//!
//! It implements the store's gRPC service with the store's messages, so its cost is that of tonic, HTTP/2 and protobuf encoding.

use crate::bench::args::EchoArgs;
use crate::parent_exit;
use crate::terminal::report;
use futures::{Stream, StreamExt};
use std::pin::Pin;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, Streaming};
use understudy_proto::v1::objects_server::{Objects, ObjectsServer};
use understudy_proto::v1::{
    CountRequest, CountResponse, ExecuteRequest, ExecuteResponse, Level, OpResult, Outcome, Pair,
    ReadManyRequest, ReadManyResponse, ReadRequest, ReadResponse, ScanRequest, ScanResponse,
    StreamAnswer, StreamItem, StreamRequest, StreamResponse, VerifyRequest, VerifyResponse,
    WatchRequest, WatchResponse, op_result, outcome, stream_answer,
};

/// Prints the listen address as the first line of output, and serves until the process is stopped or its parent exits.
pub async fn serve(args: &EchoArgs) -> anyhow::Result<()> {
    let listener = TcpListener::bind(&args.listen).await?;
    report!("{}", listener.local_addr()?)?;
    let incoming = TcpListenerStream::new(listener).map(|accepted| {
        let stream = accepted?;
        stream.set_nodelay(true)?;
        Ok::<_, std::io::Error>(stream)
    });
    let mut parent = args.exit_with_parent.then(parent_exit::watch);
    let server = tonic::transport::Server::builder().add_service(ObjectsServer::new(Echo));
    tokio::select! {
        served = server.serve_with_incoming(incoming) => Ok(served?),
        () = parent_exit::exited(&mut parent) => Ok(()),
    }
}

#[derive(Debug)]
struct Echo;

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Objects for Echo {
    type ExecuteStreamStream = ResponseStream<StreamResponse>;
    type WatchStream = ResponseStream<WatchResponse>;

    async fn execute(
        &self,
        _request: Request<ExecuteRequest>,
    ) -> Result<Response<ExecuteResponse>, Status> {
        Ok(Response::new(put_response()))
    }

    async fn execute_stream(
        &self,
        request: Request<Streaming<StreamRequest>>,
    ) -> Result<Response<Self::ExecuteStreamStream>, Status> {
        let responses = request.into_inner().map(|message| {
            let responses = message?.items.into_iter().map(answer).collect();
            Ok(StreamResponse { answers: responses })
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn read(&self, _: Request<ReadRequest>) -> Result<Response<ReadResponse>, Status> {
        Err(Status::unimplemented(
            "the echo server supports only writes",
        ))
    }

    async fn read_many(
        &self,
        _: Request<ReadManyRequest>,
    ) -> Result<Response<ReadManyResponse>, Status> {
        Err(Status::unimplemented(
            "the echo server supports only writes",
        ))
    }

    async fn count(&self, _: Request<CountRequest>) -> Result<Response<CountResponse>, Status> {
        Err(Status::unimplemented(
            "the echo server supports only writes",
        ))
    }

    async fn scan(&self, _: Request<ScanRequest>) -> Result<Response<ScanResponse>, Status> {
        Err(Status::unimplemented(
            "the echo server supports only writes",
        ))
    }

    async fn verify(&self, _: Request<VerifyRequest>) -> Result<Response<VerifyResponse>, Status> {
        Err(Status::unimplemented(
            "the echo server supports only writes",
        ))
    }

    async fn watch(&self, _: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        Err(Status::unimplemented(
            "the echo server supports only writes",
        ))
    }
}

fn answer(item: StreamItem) -> StreamAnswer {
    StreamAnswer {
        tag: item.tag,
        kind: Some(stream_answer::Kind::Executed(put_response())),
    }
}

/// Returns a response of the same size as the store's response to a put.
fn put_response() -> ExecuteResponse {
    ExecuteResponse {
        outcome: Some(Outcome {
            status: outcome::Status::Applied.into(),
            results: vec![OpResult {
                kind: Some(op_result::Kind::Existed(true)),
            }],
            ..Default::default()
        }),
        pair: Some(Pair {
            epoch: 1,
            version: 10_000,
        }),
        shard: 7,
        copies_durable: 1,
        level: Level::Primary.into(),
        primary_node: 1,
        ..Default::default()
    }
}
