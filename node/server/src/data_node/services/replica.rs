//! The service that receives calls from the managers' leader, such as seals and hand-overs of the primary role.
//!
//! A call for another cluster or node is refused.

use crate::data_node::node::{Node, store_failure};
use std::sync::Arc;
use tonic::{Request, Response, Status};
use understudy_proto::ClusterId;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::replica_server::Replica;
use understudy_proto::v1::{ControlRequest, ControlResponse};
use understudy_protocol::control::describe::{
    DescribeRequest, DescribeResponse, DescribedReplica, LogEnd, list_beyond,
};
use understudy_protocol::control::message::{
    self, HandOverOutcome, HandOverRequest, HandOverResponse, SealOutcome, SealRequest,
    SealResponse,
};
use understudy_protocol::store::Stored;
use understudy_runtime::clock;
use understudy_runtime::listening::Reply;
use understudy_wire::manager_calls::{from_seen_tables, to_seen_tables, with_seen_tables};

/// The service that the managers' leader calls.
#[derive(Debug)]
pub struct ReplicaServer {
    node: Arc<Node>,
}

impl ReplicaServer {
    pub fn new(node: Arc<Node>) -> ReplicaServer {
        ReplicaServer { node }
    }
}

#[tonic::async_trait]
impl Replica for ReplicaServer {
    async fn seal(&self, request: Request<ControlRequest>) -> Reply<ControlResponse> {
        let request = request.into_inner();
        check_cluster(&self.node, &request.cluster_id)?;
        check_managers(&self.node, &request)?;
        let payload: SealRequest = decode(&request)?;
        check_process(&self.node, payload.to)?;
        let seal_calls = payload.seals.into_iter().map(|seal| async move {
            let (claim, grace) = (seal.claim(), seal.grace(payload.longest));
            let sealed = self.node.host.seal(claim, grace).await;
            (claim, SealOutcome::of(sealed))
        });
        let seals = futures::future::join_all(seal_calls).await;
        respond(message::encode(&SealResponse {
            from: self.node.me,
            seals,
        }))
    }

    async fn hand_over(&self, request: Request<ControlRequest>) -> Reply<ControlResponse> {
        let request = request.into_inner();
        check_cluster(&self.node, &request.cluster_id)?;
        check_managers(&self.node, &request)?;
        let payload: HandOverRequest = decode(&request)?;
        check_process(&self.node, payload.to)?;
        let deadline = clock::now() + payload.limit;
        let calls = payload.hand_overs.into_iter().map(|hand_over| async move {
            let sealed = self.node.host.hand_over(hand_over, deadline).await?;
            Some((hand_over, HandOverOutcome::of(sealed)))
        });
        let outcomes = futures::future::join_all(calls).await;
        let hand_overs = outcomes.into_iter().flatten().collect();
        respond(message::encode(&HandOverResponse {
            from: self.node.me,
            hand_overs,
        }))
    }

    async fn describe(&self, request: Request<ControlRequest>) -> Reply<ControlResponse> {
        let request = request.into_inner();
        check_cluster(&self.node, &request.cluster_id)?;
        let payload: DescribeRequest = decode(&request)?;
        check_process(&self.node, payload.to)?;
        respond(message::encode(&DescribeResponse {
            from: self.node.me,
            copy: describe(&self.node, payload).await?,
        }))
    }

    async fn managers(&self, request: Request<ControlRequest>) -> Reply<ControlResponse> {
        let request = request.into_inner();
        check_cluster(&self.node, &request.cluster_id)?;
        let caller_version = request.managers.unwrap_or_default();
        Ok(Response::new(ControlResponse {
            managers: self
                .node
                .managers
                .known()
                .newer_than(self.node.cluster, caller_version),
            tables: from_seen_tables(self.node.managers.seen()),
            ..ControlResponse::default()
        }))
    }
}

/// Describes the local replica's log. Returns `None` if there is no readable replica.
async fn describe(
    node: &Node,
    request: DescribeRequest,
) -> Result<Option<DescribedReplica>, Status> {
    let Ok(view) = node.host.view_contents(request.shard).await else {
        return Ok(None);
    };
    let (log, report) = (view.log, view.report);
    let log_end = LogEnd {
        last: report.durable,
        epoch_starts: log.epoch_starts,
    };
    let local_end = log_end.clone();
    let result = node
        .read_replica(request.shard, move |database| {
            let stored: &dyn Stored = database;
            list_beyond(
                stored,
                request.shard,
                log.generation,
                log.base,
                &local_end,
                &request,
            )
        })
        .await?;
    let beyond = result.map_err(|error| store_failure(&error))?;
    Ok(Some(DescribedReplica {
        log: log_end,
        promise: report.promise,
        complete: report.complete,
        orphans: report.orphans,
        beyond,
    }))
}

pub(super) fn check_cluster(node: &Node, bytes: &[u8]) -> Result<(), Status> {
    match ClusterId::from_slice(bytes) {
        Some(cluster) if cluster == node.cluster => Ok(()),
        Some(_) => Err(Failure::no(Reason::NotAllowed, "the call is from another cluster").into()),
        None => Err(Failure::field("cluster_id", "cluster_id has 16 bytes").into()),
    }
}

/// Refuses calls from managers that a recovery has replaced. A call that does not state its tables' version is
/// accepted.
fn check_managers(node: &Node, request: &ControlRequest) -> Result<(), Status> {
    let Some(caller_tables) = request.tables.map(to_seen_tables) else {
        return Ok(());
    };
    let newest = node.managers.seen().newest;
    if caller_tables.newest.recovery >= newest.recovery {
        return Ok(());
    }
    let why = "the managers of this cluster were recovered, and the call is from a manager that predates the recovery";
    Err(with_seen_tables(Failure::no(Reason::NotAllowed, why), newest).into())
}

fn check_process(node: &Node, to: understudy_proto::ProcessId) -> Result<(), Status> {
    if to == node.me {
        return Ok(());
    }
    Err(Failure::no(
        Reason::NotAllowed,
        format!("the call is for {to}, but this process is {}", node.me),
    )
    .into())
}

fn decode<T: serde::de::DeserializeOwned>(request: &ControlRequest) -> Result<T, Status> {
    message::decode(&request.payload).map_err(|why| Failure::field("payload", why).into())
}

fn respond(payload: Vec<u8>) -> Reply<ControlResponse> {
    Ok(Response::new(ControlResponse {
        payload: payload.into(),
        ..ControlResponse::default()
    }))
}
