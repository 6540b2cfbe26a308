//! Transfers a shard's primary role to another replica, at the operator's request.

use super::super::tables::TablesAccess;
use super::namespaces::Namespaces;
use crate::raft::LeaderRequest;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::{TransferShardRequest, TransferShardResponse};
use understudy_proto::{Epoch, ReplicaId, ShardId};
use understudy_protocol::tables::{NodeState, Tables};
use understudy_wire::tables::primary_id;

/// The leader ignores a request during a failover or another transfer, so the request is repeated. Each attempt holds the
/// shard's writes for a moment.
const REQUEST_INTERVAL: Duration = Duration::from_secs(2);

pub(in crate::manager::services) struct PrimaryMove<'a>(pub &'a TablesAccess);

impl PrimaryMove<'_> {
    /// Requests the transfer and waits for it until the deadline.
    pub async fn run(
        &self,
        req: TransferShardRequest,
        deadline: Instant,
    ) -> Result<TransferShardResponse, Failure> {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let namespace = Namespaces(self.0).find(&req.namespace, timeout).await?;
        let shard = namespace.shard(req.shard);
        let shard = shard.ok_or_else(|| {
            Failure::no(Reason::NotFound, format!("there is no shard {}", req.shard))
        })?;
        let view = self.0.group.stale()?;
        let mut revisions = view.revisions();
        let (_, first) = view.with(|tables| target(tables, shard, req.target_node))?;
        let primary = first.map_or(req.target_node, |replica| replica.node.0);
        let (mut next_request, mut was_requested) = (Instant::now(), false);
        loop {
            revisions.borrow_and_update();
            let (epoch, target) = view.with(|tables| target(tables, shard, primary))?;
            let is_failing_over =
                view.with(|tables| tables.shard(shard).is_some_and(|row| row.begun.is_some()));
            let now = Instant::now();
            match target {
                None if was_requested || !is_failing_over => {
                    return Ok(TransferShardResponse {
                        epoch: epoch.0,
                        primary,
                    });
                }
                _ if now >= deadline => {
                    let why = "the shard has not moved yet; the move may still complete";
                    return Err(Failure::unknown(Reason::DeadlinePassed, why));
                }
                Some(target) if now >= next_request && !is_failing_over => {
                    self.0
                        .group
                        .ask_leader(LeaderRequest::Transfer { shard, target }, deadline - now)
                        .await?;
                    (next_request, was_requested) = (now + REQUEST_INTERVAL, true);
                }
                _ => {}
            }
            let _ = timeout_at(deadline.min(now + REQUEST_INTERVAL), revisions.changed()).await;
        }
    }
}

/// Returns the shard's epoch and the replica to promote, which is `None` if `node` is already the primary. Node 0 means
/// any secondary that is up.
fn target(
    tables: &Tables,
    shard: ShardId,
    node: u64,
) -> Result<(Epoch, Option<ReplicaId>), Failure> {
    let entry = tables
        .shard(shard)
        .ok_or_else(|| Failure::no(Reason::NotFound, "the shard is not placed"))?;
    if node != 0 && primary_id(entry) == node {
        return Ok((entry.epoch, None));
    }
    let up = |replica: &&ReplicaId| {
        tables
            .node(replica.node)
            .is_some_and(|row| row.state == NodeState::Up)
    };
    // The shard's row may still name an earlier store of a node.
    let secondaries = entry.secondaries.iter();
    let mut secondaries = secondaries.filter(|replica| tables.process_of(**replica).is_some());
    let chosen = match node {
        0 => secondaries.find(up),
        node => secondaries.find(|replica| replica.node.0 == node),
    };
    let why = "that node has no complete copy of the shard, or no complete copy is up";
    let chosen = chosen.ok_or_else(|| Failure::no(Reason::NotAllowed, why))?;
    Ok((entry.epoch, Some(*chosen)))
}
