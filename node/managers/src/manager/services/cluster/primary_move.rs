//! A person has a primary moved to another copy.

use super::super::tables::TablesAccess;
use super::namespaces::Namespaces;
use crate::raft::LeaderRequest;
use tokio::time::{Instant, timeout_at};
use understudy_ports::wire::tables::primary;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::{TransferShardRequest, TransferShardResponse};
use understudy_proto::{CopyId, Epoch, ShardId};
use understudy_protocol::tables::{NodeState, Tables};

pub(super) struct PrimaryMove<'a>(pub &'a TablesAccess);

impl PrimaryMove<'_> {
    /// Ends when the primary has moved, and at that time at the latest.
    pub async fn run(
        &self,
        asked: TransferShardRequest,
        end: Instant,
    ) -> Result<TransferShardResponse, Failure> {
        let limit = end.saturating_duration_since(Instant::now());
        let row = Namespaces(self.0).find(&asked.namespace, limit).await?;
        let shard = row.shard(asked.shard);
        let shard = shard.ok_or_else(|| {
            Failure::no(
                Reason::NotFound,
                format!("there is no shard {}", asked.shard),
            )
        })?;
        let view = self.0.group.stale()?;
        let (epoch, target) = view.look(|tables| target(tables, shard, asked.target_node))?;
        let Some(target) = target else {
            let primary = asked.target_node;
            return Ok(TransferShardResponse {
                epoch: epoch.0,
                primary,
            });
        };
        let wish = LeaderRequest::Transfer { shard, target };
        let left = end.saturating_duration_since(Instant::now());
        self.0.group.ask_leader(wish, left).await?;
        self.moved(shard, epoch, end).await
    }

    /// Waits until the shard has a later epoch than that.
    async fn moved(
        &self,
        shard: ShardId,
        from: Epoch,
        end: Instant,
    ) -> Result<TransferShardResponse, Failure> {
        let view = self.0.group.stale()?;
        let mut revisions = view.revisions();
        loop {
            revisions.borrow_and_update();
            let now = view.look(|tables| {
                tables
                    .shard(shard)
                    .map(|entry| (entry.epoch, primary(entry)))
            });
            match now {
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
            if timeout_at(end, revisions.changed()).await.is_err() {
                let why = "the shard has not moved yet; it may still";
                return Err(Failure::unknown(Reason::DeadlinePassed, why));
            }
        }
    }
}

/// The shard's epoch, and the copy to promote; `None` when it is the primary already.
fn target(tables: &Tables, shard: ShardId, node: u64) -> Result<(Epoch, Option<CopyId>), Failure> {
    let entry = tables
        .shard(shard)
        .ok_or_else(|| Failure::no(Reason::NotFound, "the shard is not placed"))?;
    if node != 0 && primary(entry) == node {
        return Ok((entry.epoch, None));
    }
    let up = |copy: &&CopyId| {
        tables
            .node(copy.node)
            .is_some_and(|row| row.state == NodeState::Up)
    };
    // The row may still name a store that its node had before.
    let secondaries = entry.secondaries.iter();
    let mut secondaries = secondaries.filter(|copy| tables.process_of(**copy).is_some());
    let found = match node {
        0 => secondaries.find(up),
        node => secondaries.find(|copy| copy.node.0 == node),
    };
    let why = "that node has no complete copy of the shard, or no complete copy is up";
    let found = found.ok_or_else(|| Failure::no(Reason::NotAllowed, why))?;
    Ok((entry.epoch, Some(*found)))
}
