//! Forwards requests from a follower to the leader: commands, read indexes, membership changes and queries of the controller.
//!
//! A request is forwarded only once. A receiver that does not lead rejects it, and the sender looks for the leader again.

use super::codec;
use super::member::{Member, POLL_INTERVAL};
use super::network::{Lane, Links};
use super::round_trips::Distance;
use super::state_machine::TablesView;
use super::types::{Joiner, LogId, ManagerNode};
use openraft::async_runtime::WatchReceiver;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;
use tokio::time::Instant;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::limits::DEADLINE_MS_MAX;
use understudy_proto::no_answer::why_no_answer;
use understudy_proto::v1::ForwardRequest;
use understudy_proto::v1::forward_request::Kind;
use understudy_proto::{NamespaceId, NodeId, ReplicaId, Revision, ShardId};
use understudy_protocol::control::message::ExitReport;
use understudy_protocol::control::{
    Degradation, FailoverProgress, GrowthProgress, Lags, MemberLevels, NodeProblems, SafetyQuery,
};
use understudy_runtime::identity::MemberId;

/// A membership change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ManagerChange {
    Add { id: u64, node: ManagerNode },
    Remove { id: u64 },
    ReserveId { joiner: Joiner },
    Join { id: u64, joiner: Joiner },
}

impl fmt::Display for ManagerChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ManagerChange::ReserveId { joiner } => {
                write!(f, "reserving an id for {:?}", joiner.name)
            }
            ManagerChange::Add { id, .. } | ManagerChange::Join { id, .. } => {
                write!(f, "adding manager {id}")
            }
            ManagerChange::Remove { id } => write!(f, "removing manager {id}"),
        }
    }
}

/// A request that only the leader can handle. The names of variants and fields are the wire format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaderRequest {
    /// Lists the managers that do not respond to the leader. Earlier versions lack this request.
    Silent,
    /// The operator wants that replica to become primary.
    Transfer { shard: ShardId, target: ReplicaId },
    /// Returns the number of orphan records that each node reported.
    Orphans,
    /// An agent saw a process end.
    Exit(ExitReport),
    /// Returns what the shard's failover is waiting for.
    Failover { shard: ShardId },
    /// Returns the sites from which the namespace's shards receive writes. An empty name means all namespaces.
    Writers { namespace: String },
    /// Returns the round trips from the leader to the other managers. Earlier versions lack this request and all that follow.
    Distances,
    /// Returns the replication lag of the replicas.
    Lags,
    /// Returns the feature levels that the members support.
    MembersKnow,
    /// Lists the certificates that expire soon.
    Certificates,
    /// Lists the nodes that may still use tables older than that revision.
    Behind { revision: Revision },
    /// Lists the obstacles to taking a process down.
    Safety(SafetyQuery),
    /// Lists the managers that lack that log entry, or do not respond to the leader.
    Lacking { index: u64 },
    /// Lists the degraded replicas.
    Degradations,
    /// Sums up the problems that the nodes report.
    NodeProblems,
    /// Returns the progress of the namespaces that are growing.
    Growths,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaderResponse {
    /// The ids of managers.
    Silent(Vec<u64>),
    /// The request was accepted, and has no result.
    Taken,
    Orphans(BTreeMap<NodeId, u64>),
    /// `None` if no failover is in progress.
    Failover(Option<FailoverProgress>),
    /// The share of writes by shard and site, in thousandths.
    Writers(BTreeMap<ShardId, BTreeMap<String, u32>>),
    /// The distances by manager id.
    Distances(BTreeMap<u64, Distance>),
    Lags(Lags),
    MembersKnow(MemberLevels),
    /// One sentence for each certificate.
    Certificates(Vec<String>),
    /// One sentence for each obstacle.
    Safety(Vec<String>),
    Behind(Vec<NodeId>),
    Degradations(Vec<Degradation>),
    NodeProblems(NodeProblems),
    Growths(BTreeMap<NamespaceId, GrowthProgress>),
}

/// A forwarded request with its remaining time.
#[derive(Serialize, Deserialize)]
pub(super) struct Timed<T> {
    limit_ms: u64,
    #[serde(rename = "question")]
    pub(super) request: T,
}

impl<T> Timed<T> {
    pub(super) fn timeout(&self) -> Duration {
        Duration::from_millis(self.limit_ms.min(DEADLINE_MS_MAX))
    }
}

/// The location of the leader.
pub(super) enum Leader {
    Here,
    At(ManagerNode),
}

/// Performs a linearizable read: the tables include every change that any manager acknowledged before this call.
pub(super) async fn read(member: &Member, timeout: Duration) -> Result<TablesView, Failure> {
    let end = Instant::now() + timeout;
    let index = read_index(member, timeout).await?;
    let left = end.saturating_duration_since(Instant::now());
    member.wait_applied(index, left).await?;
    Ok(member.view.clone())
}

pub(super) async fn read_index(member: &Member, timeout: Duration) -> Result<LogId, Failure> {
    let index = at_leader(member, timeout, |leader, left| async move {
        match leader {
            Leader::Here => member.read_index_here(left).await,
            Leader::At(node) => forward(member, &node, Kind::ReadIndex, &(), left).await,
        }
    });
    // A read changes nothing.
    index.await.map_err(|failure| Failure {
        applied: Applied::No,
        ..failure
    })
}

/// Runs `call` with the current leader. Retries while the failure concerns leadership or reachability, until the timeout.
pub(super) async fn at_leader<T, Call>(
    member: &Member,
    timeout: Duration,
    call: impl Fn(Leader, Duration) -> Call,
) -> Result<T, Failure>
where
    Call: Future<Output = Result<T, Failure>>,
{
    let end = Instant::now() + timeout;
    let mut applied = Applied::No;
    loop {
        let leader = find_leader(member, end)
            .await
            .map_err(|failure| Failure { applied, ..failure })?;
        let left = end.saturating_duration_since(Instant::now());
        let failure = match call(leader, left).await {
            Ok(response) => return Ok(response),
            Err(failure) => failure,
        };
        if failure.applied == Applied::Unknown {
            applied = Applied::Unknown;
        }
        let is_retryable = matches!(
            failure.reason,
            Reason::NotLeader | Reason::NoManager | Reason::PeerUnreachable | Reason::Stopping
        );
        let is_late = Instant::now() + POLL_INTERVAL >= end;
        if is_late && failure.reason == Reason::NotLeader {
            return Err(Failure::new(
                Reason::NoManager,
                applied,
                "the managers did not elect a leader in time",
            ));
        }
        if is_late || !is_retryable || member.has_stopped() {
            return Err(Failure { applied, ..failure });
        }
        member.wait_for_change(POLL_INTERVAL).await;
    }
}

async fn find_leader(member: &Member, end: Instant) -> Result<Leader, Failure> {
    loop {
        if let Some(leader) = known_leader(member) {
            return Ok(leader);
        }
        if member.has_stopped() {
            return Err(Failure::no(Reason::Stopping, "this manager is stopping"));
        }
        if Instant::now() >= end {
            return Err(Failure::no(
                Reason::NoManager,
                "the managers have no leader at the moment",
            ));
        }
        member.wait_for_change(end - Instant::now()).await;
    }
}

fn known_leader(member: &Member) -> Option<Leader> {
    let metrics = member.raft.metrics();
    let metrics = metrics.borrow_watched();
    let id = metrics.current_leader?;
    if id == member.id() {
        return Some(Leader::Here);
    }
    metrics
        .membership_config
        .membership()
        .get_node(&id)
        .cloned()
        .map(Leader::At)
}

/// Sends the request to the leader, in one `Forward` call.
pub(super) async fn forward<Q: Serialize, A: DeserializeOwned>(
    member: &Member,
    leader: &ManagerNode,
    kind: Kind,
    body: &Q,
    timeout: Duration,
) -> Result<A, Failure> {
    let timed = Timed {
        limit_ms: timeout.as_millis() as u64,
        request: body,
    };
    let request = ForwardRequest {
        cluster_id: member.identity.to_wire().into(),
        kind: kind.into(),
        payload: codec::encode_bytes(&timed).map_err(internal)?,
    };
    let expected = member.leader().leader.map(MemberId::Manager);
    let mut client = member
        .links
        .channel(&leader.internal_address, Lane::Calls, expected)
        .map(Links::client)
        .map_err(|why| Failure::no(Reason::PeerUnreachable, why))?;
    match tokio::time::timeout(timeout, client.forward(request)).await {
        Ok(Ok(response)) => codec::decode(&response.into_inner().payload).map_err(internal),
        Ok(Err(status)) => Err(Failure::from_status(&status).unwrap_or_else(|| {
            let why = why_no_answer(&leader.internal_address, &status);
            Failure::unknown(
                Reason::PeerUnreachable,
                format!("the leading manager: {why}"),
            )
        })),
        Err(_) => Err(Failure::unknown(
            Reason::DeadlinePassed,
            format!(
                "the leading manager at {}: no answer in time",
                leader.internal_address
            ),
        )),
    }
}

fn internal(error: std::io::Error) -> Failure {
    Failure::unknown(Reason::Internal, error.to_string())
}
