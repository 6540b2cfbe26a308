//! Managers of other versions: rejection below the cluster's feature level, and stopping at an unknown level.

use super::group::{Cluster, commit};
use super::{TIMEOUT, node_at};
use tokio::net::TcpListener;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};
use understudy_proto::failure::Reason;
use understudy_proto::v1::raft_server::{Raft, RaftServer};
use understudy_proto::v1::{
    ForwardRequest, ForwardResponse, GreetRequest, GreetResponse, RaftRequest, RaftResponse,
    SnapshotChunk,
};
use understudy_proto::{ClientId, RequestId, Revision, Sequence};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::{Command, Envelope};

/// A mock of manager 2 of release 558b942 that waits to be added. Its greeting has no feature level.
struct OlderManager;

#[tonic::async_trait]
impl Raft for OlderManager {
    async fn call(&self, _: Request<RaftRequest>) -> Result<Response<RaftResponse>, Status> {
        Err(Status::unavailable("it is only greeted"))
    }

    async fn install_snapshot(
        &self,
        _: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<RaftResponse>, Status> {
        Err(Status::unavailable("it is only greeted"))
    }

    async fn forward(
        &self,
        _: Request<ForwardRequest>,
    ) -> Result<Response<ForwardResponse>, Status> {
        Err(Status::unavailable("it is only greeted"))
    }

    async fn greet(&self, _: Request<GreetRequest>) -> Result<Response<GreetResponse>, Status> {
        Ok(Response::new(GreetResponse {
            manager: 2,
            folder: "directory of 2".to_string(),
            ..GreetResponse::default()
        }))
    }
}

/// No node has registered: the membership has no revision yet.
fn raise(to: FeatureLevel) -> Envelope {
    Envelope {
        id: RequestId {
            client: ClientId::from_parts(1_795_365_000_000, 8),
            sequence: Sequence(to.0.into()),
        },
        command: Command::RaiseFeatureLevel {
            to,
            membership: Revision::ZERO,
        },
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manager_that_is_below_the_feature_level_is_not_added() {
    let cluster = Cluster::start(1).await;
    commit(cluster.group(1), raise(FeatureLevel::KNOWN)).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = node_at(&listener.local_addr().unwrap().to_string());
    let serving = Server::builder()
        .add_service(RaftServer::new(OlderManager))
        .serve_with_incoming(TcpIncoming::from(listener));
    let serving = tokio::spawn(serving);
    let refused = cluster.group(1).add_manager(2, node, TIMEOUT).await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.reason, Reason::NotAllowed, "{refused}");
    assert!(
        refused.message.contains("knows feature level 1"),
        "{refused}"
    );
    assert_eq!(cluster.group(1).managers().len(), 1);
    serving.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manager_stops_at_a_level_that_it_does_not_know() {
    let cluster = Cluster::start(1).await;
    cluster.put(1, 1).await;
    let later = FeatureLevel(FeatureLevel::KNOWN.0 + 1);
    // The result does not matter, because the group stops while it responds.
    let _ = cluster.group(1).propose(raise(later), TIMEOUT).await;
    let why = tokio::time::timeout(TIMEOUT, cluster.group(1).failed()).await;
    let why = why.expect("it stops");
    assert!(
        why.contains("start the version of the other managers"),
        "{why}"
    );
}
