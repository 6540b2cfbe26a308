//! The server side of the `Raft` service: calls from other managers.
//!
//! Before openraft sees a call, the call is checked to be from this cluster and for this manager. The work runs in its own task, so that a
//! caller's timeout cannot cancel it halfway.

use super::admission::DirIds;
use super::codec;
use super::discovery::JOIN_TIMEOUT;
use super::group::Group;
use super::identity::group_of;
use super::join::{AssignedId, JoinRequest, assigned_id};
use super::leader_call::{LeaderRequest, ManagerChange, Timed};
use super::member::not_leader;
use super::messages::{AppendResponse, Candidacy};
use super::network::SnapshotHeader;
use super::snapshot;
use super::types::Snapshot;
use bytes::{Bytes, BytesMut};
use openraft::async_runtime::WatchReceiver;
use serde::Serialize;
use std::sync::atomic::Ordering;
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::raft_request::Kind;
use understudy_proto::v1::raft_server::Raft as RaftService;
use understudy_proto::v1::{
    ForwardRequest, ForwardResponse, GreetRequest, GreetResponse, RaftRequest, RaftResponse,
    SnapshotChunk, forward_request,
};
use understudy_protocol::tables::Envelope;
use understudy_runtime::listening::Reply;

/// The maximum size of a received snapshot.
const SNAPSHOT_BYTES_MAX: u64 = 4 * 1024 * 1024 * 1024;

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
    async fn call(&self, request: Request<RaftRequest>) -> Reply<RaftResponse> {
        let request = request.into_inner();
        let dirs = DirIds {
            from: &request.from_folder,
            target: &request.target_folder,
        };
        let identity = &self.group.identity;
        identity.admit(&request.cluster_id, request.target, dirs)?;
        let group = self.group.clone();
        let payload = detached(async move { dispatch(&group, request).await }).await??;
        Ok(Response::new(RaftResponse { payload }))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Reply<RaftResponse> {
        let mut chunks = request.into_inner();
        let first = chunks
            .message()
            .await?
            .ok_or_else(|| invalid("header", "the header is missing"))?;
        let header: SnapshotHeader =
            codec::decode(&first.header).map_err(|error| invalid("header", &error.to_string()))?;
        let dirs = DirIds {
            from: &first.from_folder,
            target: &first.target_folder,
        };
        self.group
            .identity
            .admit(&first.cluster_id, header.target, dirs)?;
        self.group.calls().snapshot.fetch_add(1, Ordering::Relaxed);
        let snapshot = collect(&mut chunks, header.bytes).await?;
        let meta = snapshot::decode_header(&snapshot)
            .map_err(|error| invalid("data", &error.to_string()))?
            .meta;
        let raft = self.group.raft.clone();
        let install = async move {
            raft.install_full_snapshot(header.vote, Snapshot { meta, snapshot })
                .await
        };
        let response = detached(install).await?.map_err(|error| stopped(&error))?;
        Ok(Response::new(RaftResponse {
            payload: encode(&response)?,
        }))
    }

    async fn forward(&self, request: Request<ForwardRequest>) -> Reply<ForwardResponse> {
        let request = request.into_inner();
        if request.kind() == forward_request::Kind::Join {
            let payload = encode(&on_join(&self.group, request).await?)?;
            return Ok(Response::new(ForwardResponse { payload }));
        }
        // A manager that is not in the caller's group is not its leader, so the caller should look for the leader again.
        let checked = self.group.identity.check(&request.cluster_id);
        checked.map_err(|failure| match failure.reason {
            Reason::NotAllowed => not_leader(&failure.message),
            _ => failure,
        })?;
        self.group.calls().forward.fetch_add(1, Ordering::Relaxed);
        let group = self.group.clone();
        let payload = detached(async move { on_forward(&group, request).await }).await??;
        Ok(Response::new(ForwardResponse { payload }))
    }

    async fn greet(&self, request: Request<GreetRequest>) -> Reply<GreetResponse> {
        let request = request.into_inner();
        let outdated = &self.group.outdated;
        let check =
            outdated.on_manager_tables(request.manager, &request.cluster_id, request.tables);
        check.await;
        Ok(Response::new(self.group.prober.on_greet(&request)))
    }
}

pub(super) async fn dispatch(group: &Group, request: RaftRequest) -> Result<Bytes, Status> {
    let (raft, calls, payload) = (&group.raft, group.calls(), &request.payload);
    let _running = group.calls_running.read().await;
    // A stopping leader offers leadership to managers that may have just stopped too. openraft would log such a call as an error.
    group.check_running()?;
    let admission = group.admission();
    let allowed_if_rolled_back = match request.kind() {
        Kind::Append => true,
        Kind::Vote | Kind::PreVote => request.target_folder == admission.dir_id(),
        Kind::TransferLeader | Kind::Unspecified => false,
    };
    if !allowed_if_rolled_back && admission.is_rolled_back() {
        return Err(admission.not_readmitted().into());
    }
    let vote_request = || {
        let own = raft.metrics().borrow_watched().vote;
        decode(payload).map(|candidacy: Candidacy| candidacy.into_request(own))
    };
    match request.kind() {
        Kind::Append => {
            calls.append.fetch_add(1, Ordering::Relaxed);
            let arrived = Instant::now();
            let entries = decode(payload)?;
            group.outdated.check_leader_log(&entries)?;
            let response = raft.append_entries(entries).await;
            let response = AppendResponse::from(response.map_err(|e| stopped(&e))?);
            // A deposed leader that does not receive the responses must not count as the leader, or the lack of a real one would go
            // unnoticed.
            if !matches!(response, AppendResponse::HigherVote(_)) {
                admission.on_leader_call(arrived);
            }
            encode(&response)
        }
        Kind::Vote => {
            calls.vote.fetch_add(1, Ordering::Relaxed);
            encode(&raft.vote(vote_request()?).await.map_err(|e| stopped(&e))?)
        }
        Kind::PreVote => {
            calls.pre_vote.fetch_add(1, Ordering::Relaxed);
            encode(
                &raft
                    .pre_vote(vote_request()?)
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
        Kind::Unspecified => Err(invalid("kind", "kind is not known to this version")),
    }
}

/// Handles a request that another manager forwarded to this one as the leader.
async fn on_forward(group: &Group, request: ForwardRequest) -> Result<Bytes, Status> {
    let payload = &request.payload;
    match request.kind() {
        forward_request::Kind::Command => {
            let call: Timed<Envelope> = decode(payload)?;
            let timeout = call.timeout();
            encode(&group.leadership.propose(call.request, timeout).await?)
        }
        forward_request::Kind::ReadIndex => {
            let call: Timed<()> = decode(payload)?;
            encode(&group.read_index_here(call.timeout()).await?)
        }
        forward_request::Kind::Membership => {
            let call: Timed<ManagerChange> = decode(payload)?;
            let timeout = call.timeout();
            encode(&group.changes.run(call.request, timeout).await?)
        }
        forward_request::Kind::Duty => {
            let call: Timed<LeaderRequest> = decode(payload)?;
            encode(&group.respond_as_leader(call.request).await?)
        }
        forward_request::Kind::Join | forward_request::Kind::Unspecified => {
            Err(invalid("kind", "kind is not known to this version"))
        }
    }
}

/// Handles a request of a joining manager. Any member accepts the request, and passes the change to the leader.
async fn on_join(group: &Group, request: ForwardRequest) -> Result<AssignedId, Status> {
    // The joiner knows only the hash of its list. That is the group's id, unless the group was recovered or the list has changed.
    let lists = [
        &group.config.discovered_through,
        &group.config.initial_managers,
    ];
    let same_list = lists
        .map(group_of)
        .iter()
        .any(|id| request.cluster_id[..] == id.to_bytes());
    if !same_list && group.identity.check(&request.cluster_id).is_err() {
        let why = "that manager has other initial_managers: give all managers the same list";
        return Err(Failure::no(Reason::NotAllowed, why).into());
    }
    let JoinRequest { joiner, id } = decode(&request.payload)?;
    if let Some(id) = id {
        group
            .change_managers(ManagerChange::Join { id, joiner }, JOIN_TIMEOUT)
            .await?;
        return Ok(AssignedId::Reserved(id));
    }
    let reserve = ManagerChange::ReserveId {
        joiner: joiner.clone(),
    };
    group.change_managers(reserve, JOIN_TIMEOUT / 2).await?;
    group.read(JOIN_TIMEOUT / 2).await?;
    let taken = || {
        Failure::no(
            Reason::Overloaded,
            "another manager has taken the reserved id",
        )
    };
    Ok(assigned_id(group, &joiner).ok_or_else(taken)?)
}

async fn collect(chunks: &mut Streaming<SnapshotChunk>, bytes: u64) -> Result<Bytes, Status> {
    if bytes > SNAPSHOT_BYTES_MAX {
        return Err(invalid("header", "the snapshot is too large"));
    }
    // Memory grows with the received bytes, not with the announced size.
    let mut snapshot = BytesMut::new();
    while let Some(chunk) = chunks.message().await? {
        snapshot.extend_from_slice(&chunk.data);
        if snapshot.len() as u64 > bytes {
            break;
        }
    }
    if snapshot.len() as u64 != bytes {
        return Err(invalid(
            "data",
            "the snapshot's length differs from the announced length",
        ));
    }
    Ok(snapshot.freeze())
}

/// Runs the work to completion in its own task.
async fn detached<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T, Status> {
    tokio::spawn(work)
        .await
        .map_err(|error| Failure::unknown(Reason::Internal, error.to_string()).into())
}

fn decode<T: serde::de::DeserializeOwned>(payload: &[u8]) -> Result<T, Status> {
    codec::decode(payload).map_err(|error| invalid("payload", &error.to_string()))
}

fn encode<T: Serialize>(response: &T) -> Result<Bytes, Status> {
    codec::encode_bytes(response)
        .map_err(|error| Failure::unknown(Reason::Internal, error.to_string()).into())
}

fn invalid(field: &str, why: &str) -> Status {
    Failure::field(field, why).into()
}

/// openraft returns an error for these calls only when it has stopped.
fn stopped(error: &impl std::fmt::Display) -> Status {
    Failure::unknown(
        Reason::Stopping,
        format!("this manager's Raft instance has stopped: {error}"),
    )
    .into()
}
