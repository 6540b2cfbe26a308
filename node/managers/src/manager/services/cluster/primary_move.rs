//! Transfers a shard's primary role to another replica, at the operator's request.

use super::super::tables::TablesAccess;
use super::namespaces::Namespaces;
use crate::raft::LeaderRequest;
use tokio::time::{Instant, timeout_at};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::{TransferShardRequest, TransferShardResponse};
use understudy_proto::{CopyId, Epoch, ShardId};
use understudy_protocol::tables::{NodeState, Tables};
use understudy_wire::tables::primary_id;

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
        let (epoch, target) = view.with(|tables| target(tables, shard, req.target_node))?;
        let Some(target) = target else {
            let primary = req.target_node;
            return Ok(TransferShardResponse {
                epoch: epoch.0,
                primary,
            });
        };
        let request = LeaderRequest::Transfer { shard, target };
        let left = deadline.saturating_duration_since(Instant::now());
        self.0.group.ask_leader(request, left).await?;
        self.wait_for_new_epoch(shard, epoch, deadline).await
    }

    /// Waits until the shard's epoch is later than `from`.
    async fn wait_for_new_epoch(
        &self,
        shard: ShardId,
        from: Epoch,
        deadline: Instant,
    ) -> Result<TransferShardResponse, Failure> {
        let view = self.0.group.stale()?;
        let mut revisions = view.revisions();
        loop {
            revisions.borrow_and_update();
            let current = view.with(|tables| {
                tables
                    .shard(shard)
                    .map(|entry| (entry.epoch, primary_id(entry)))
            });
            match current {
                Some((epoch, primary)) if epoch > from => {
                    return Ok(TransferShardResponse {
                        epoch: epoch.0,
                        primary,
                    });
                }
                Some(_) => {}
                None => {
                    return Err(Failure::unknown(
                        Reason::NotFound,
                        "the shard was deleted meanwhile",
                    ));
                }
            }
            if timeout_at(deadline, revisions.changed()).await.is_err() {
                let why = "the shard has not moved yet; the move may still complete";
                return Err(Failure::unknown(Reason::DeadlinePassed, why));
            }
        }
    }
}

/// Returns the shard's epoch and the replica to promote, which is `None` if `node` is already the primary. Node 0 means
/// any secondary that is up.
fn target(tables: &Tables, shard: ShardId, node: u64) -> Result<(Epoch, Option<CopyId>), Failure> {
    let entry = tables
        .shard(shard)
        .ok_or_else(|| Failure::no(Reason::NotFound, "the shard is not placed"))?;
    if node != 0 && primary_id(entry) == node {
        return Ok((entry.epoch, None));
    }
    let up = |copy: &&CopyId| {
        tables
            .node(copy.node)
            .is_some_and(|row| row.state == NodeState::Up)
    };
    // The shard's row may still name an earlier store of a node.
    let secondaries = entry.secondaries.iter();
    let mut secondaries = secondaries.filter(|copy| tables.process_of(**copy).is_some());
    let chosen = match node {
        0 => secondaries.find(up),
        node => secondaries.find(|copy| copy.node.0 == node),
    };
    let why = "that node has no complete copy of the shard, or no complete copy is up";
    let chosen = chosen.ok_or_else(|| Failure::no(Reason::NotAllowed, why))?;
    Ok((entry.epoch, Some(*chosen)))
}
