//! The `Raft` service: what other managers call here.
//!
//! Every call is checked to be of this cluster and for this manager before openraft sees it. Work goes on in a task of
//! its own: a caller that gives up does not undo what is half done.

use super::admission::Folders;
use super::codec;
use super::group::{Group, not_leader};
use super::leader_call::LeaderCall;
use super::network::SnapshotHeader;
use super::snapshot;
use super::types::Snapshot;
use bytes::{Bytes, BytesMut};
use openraft::raft::AppendEntriesResponse;
use serde::Serialize;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::raft_request::Kind;
use understudy_proto::v1::raft_server::Raft as RaftService;
use understudy_proto::v1::{
    ForwardRequest, ForwardResponse, GreetRequest, GreetResponse, RaftRequest, RaftResponse,
    SnapshotChunk,
};

/// Largest snapshot that is taken; beyond it the sender is refused.
const SNAPSHOT_BYTES_MAX: u64 = 4 * 1024 * 1024 * 1024;

/// Calls that arrived, for metrics and for the tests that watch that none is forgotten.
#[derive(Debug, Default)]
pub struct CallCounts {
    pub append: AtomicU64,
    pub vote: AtomicU64,
    pub pre_vote: AtomicU64,
    pub transfer_leader: AtomicU64,
    pub snapshot: AtomicU64,
    pub forward: AtomicU64,
}

/// The service on the internal port.
#[derive(Clone, Debug)]
pub struct RaftServer {
    group: Group,
}

impl RaftServer {
    pub fn new(group: Group) -> RaftServer {
        RaftServer { group }
    }
}

#[tonic::async_trait]
impl RaftService for RaftServer {
    async fn call(&self, request: Request<RaftRequest>) -> Result<Response<RaftResponse>, Status> {
        let request = request.into_inner();
        let folders = Folders {
            from: &request.from_folder,
            target: &request.target_folder,
        };
        let identity = self.group.identity();
        identity.admit(&request.cluster_id, request.target, folders)?;
        let group = self.group.clone();
        let payload = apart(async move { dispatch(&group, request).await }).await??;
        Ok(Response::new(RaftResponse { payload }))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<RaftResponse>, Status> {
        let mut chunks = request.into_inner();
        let first = chunks
            .message()
            .await?
            .ok_or_else(|| bad("header", "the header is missing"))?;
        let header: SnapshotHeader =
            codec::decode(&first.header).map_err(|error| bad("header", &error.to_string()))?;
        let folders = Folders {
            from: &first.from_folder,
            target: &first.target_folder,
        };
        self.group
            .identity()
            .admit(&first.cluster_id, header.target, folders)?;
        self.group.calls().snapshot.fetch_add(1, Ordering::Relaxed);
        let snapshot = collect(&mut chunks, header.bytes).await?;
        let meta = snapshot::decode_header(&snapshot)
            .map_err(|error| bad("data", &error.to_string()))?
            .meta;
        let raft = self.group.raft().clone();
        let install = async move {
            raft.install_full_snapshot(header.vote, Snapshot { meta, snapshot })
                .await
        };
        let answer = apart(install).await?.map_err(|error| stopped(&error))?;
        Ok(Response::new(RaftResponse {
            payload: encode(&answer)?,
        }))
    }

    async fn forward(
        &self,
        request: Request<ForwardRequest>,
    ) -> Result<Response<ForwardResponse>, Status> {
        let request = request.into_inner();
        // Called as the leader of a group that it is not in, it leads nothing there: the caller looks for the leader again.
        let checked = self.group.identity().check(&request.cluster_id);
        checked.map_err(|failure| match failure.reason {
            Reason::NotAllowed => not_leader(&failure.message),
            _ => failure,
        })?;
        self.group.calls().forward.fetch_add(1, Ordering::Relaxed);
        let group = self.group.clone();
        let payload = apart(async move { LeaderCall::answer(&group, request).await }).await??;
        Ok(Response::new(ForwardResponse { payload }))
    }

    async fn greet(
        &self,
        request: Request<GreetRequest>,
    ) -> Result<Response<GreetResponse>, Status> {
        let asked = request.into_inner();
        let heeding = self
            .group
            .heed_manager(asked.manager, &asked.cluster_id, asked.tables);
        heeding.await;
        Ok(Response::new(self.group.on_greet(&asked)))
    }
}

pub(super) async fn dispatch(group: &Group, request: RaftRequest) -> Result<Bytes, Status> {
    let (raft, calls, payload) = (group.raft(), group.calls(), &request.payload);
    // Whoever leads offers that to the others when it ends, and they may have ended just before. openraft would tell it as an error.
    group.check_running()?;
    let admission = group.identity().admission();
    let is_for_one_that_sits_out = match request.kind() {
        Kind::Append => true,
        Kind::Vote | Kind::PreVote => request.target_folder == admission.folder(),
        Kind::TransferLeader | Kind::Unspecified => false,
    };
    if !is_for_one_that_sits_out && admission.sits_out() {
        return Err(admission.not_taken_in().into());
    }
    match request.kind() {
        Kind::Append => {
            calls.append.fetch_add(1, Ordering::Relaxed);
            let arrived = Instant::now();
            let entries = decode(payload)?;
            group.check_remembers(&entries)?;
            let answer = raft.append_entries(entries).await;
            let answer = answer.map_err(|e| stopped(&e))?;
            // One that was overtaken, and cannot hear it, must not pass for the leader: nobody would miss the real one.
            if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
                admission.leader_called(arrived);
            }
            encode(&answer)
        }
        Kind::Vote => {
            calls.vote.fetch_add(1, Ordering::Relaxed);
            encode(&raft.vote(decode(payload)?).await.map_err(|e| stopped(&e))?)
        }
        Kind::PreVote => {
            calls.pre_vote.fetch_add(1, Ordering::Relaxed);
            encode(
                &raft
                    .pre_vote(decode(payload)?)
                    .await
                    .map_err(|e| stopped(&e))?,
            )
        }
        Kind::TransferLeader => {
            calls.transfer_leader.fetch_add(1, Ordering::Relaxed);
            encode(
                &raft
                    .handle_transfer_leader(decode(payload)?)
                    .await
                    .map_err(|e| stopped(&e))?,
            )
        }
        Kind::Unspecified => Err(bad("kind", "kind is not known to this version")),
    }
}

async fn collect(chunks: &mut Streaming<SnapshotChunk>, bytes: u64) -> Result<Bytes, Status> {
    if bytes > SNAPSHOT_BYTES_MAX {
        return Err(bad("header", "the snapshot is too large"));
    }
    // Memory grows with what arrives, not with what is announced.
    let mut snapshot = BytesMut::new();
    while let Some(chunk) = chunks.message().await? {
        snapshot.extend_from_slice(&chunk.data);
        if snapshot.len() as u64 > bytes {
            break;
        }
    }
    if snapshot.len() as u64 != bytes {
        return Err(bad(
            "data",
            "the snapshot has another length than announced",
        ));
    }
    Ok(snapshot.freeze())
}

/// Runs in a task of its own, to its end.
async fn apart<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T, Status> {
    tokio::spawn(work)
        .await
        .map_err(|error| Failure::unknown(Reason::Internal, error.to_string()).into())
}

fn decode<T: serde::de::DeserializeOwned>(payload: &[u8]) -> Result<T, Status> {
    codec::decode(payload).map_err(|error| bad("payload", &error.to_string()))
}

fn encode<T: Serialize>(answer: &T) -> Result<Bytes, Status> {
    codec::encode_bytes(answer)
        .map_err(|error| Failure::unknown(Reason::Internal, error.to_string()).into())
}

fn bad(field: &str, why: &str) -> Status {
    Failure::field(field, why).into()
}

/// openraft answers an error here only when it has stopped.
fn stopped(error: &impl std::fmt::Display) -> Status {
    Failure::unknown(
        Reason::Stopping,
        format!("this manager's group has stopped: {error}"),
    )
    .into()
}
