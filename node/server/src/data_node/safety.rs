//! A node's side of the probe `/safez`. The managers' leader decides, because the node's own tables may be stale, and
//! do not show the replicas that an empty store has yet to get.
//!
//! Without a leader, a node that has passed keeps passing while it serves, so that it stays in its load balancer. A
//! restarted node does not pass then, so a rolling update stops at the first node.

use super::node::Node;
use crate::shard::{ReadMode, ReadResponder};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use understudy_proto::ShardId;
use understudy_proto::failure::Reason;
use understudy_protocol::control::{CHECK_GAP_MAX, SafetyQuery, SafetyScope};
use understudy_protocol::shard::{Freshness, ReadLevel};
use understudy_protocol::time::Duration as CoreDuration;
use understudy_protocol::time::Instant;
use understudy_runtime::admin::{Admin, SAFETY_TIMEOUT, Verdict};
use understudy_runtime::clock;
use understudy_wire::manager_calls::{NodeRequest, NodeResponse};

/// The part of `SAFETY_TIMEOUT` that is left for probing the replicas if the managers do not respond.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
const STALENESS_MAX: CoreDuration = CoreDuration::from_millis(3_000);
const PROBED_SHARDS_MAX: usize = 16;

pub(super) fn register(admin: &Admin, node: &Arc<Node>) {
    let history = Arc::new(Mutex::new(History {
        started_at: clock::now(),
        passed_at: None,
        has_obstacles: true,
        were_complete: BTreeSet::new(),
    }));
    // The admin port outlives the node, whose store has to close.
    let node = Arc::downgrade(node);
    admin.set_safety_check(move || {
        let (node, history) = (node.upgrade(), history.clone());
        async move { check(&*node.ok_or("this node is stopping")?, &history).await }
    });
}

/// The results of earlier checks.
struct History {
    started_at: Instant,
    passed_at: Option<Instant>,
    /// False if the leader's last response had no obstacle.
    has_obstacles: bool,
    /// The shards of which this node has a replica that was complete at some check.
    were_complete: BTreeSet<ShardId>,
}

async fn check(node: &Node, history: &Mutex<History>) -> Verdict {
    let request = NodeRequest::Safety(history.lock().query(node, clock::now()));
    match node
        .managers
        .call(&request, SAFETY_TIMEOUT - 2 * PROBE_TIMEOUT)
        .await
    {
        Ok(NodeResponse::Safety(obstacles)) => {
            let mut history = history.lock();
            history.has_obstacles = !obstacles.is_empty();
            if history.has_obstacles {
                return Err(obstacles.join("; "));
            }
            history.passed_at = Some(clock::now());
            Ok(())
        }
        Ok(_) => Err("unexpected response type".to_string()),
        Err(failure) => {
            let shards = history.lock().shards_to_probe();
            let probes = shards
                .into_iter()
                .map(|shard| timeout(PROBE_TIMEOUT, is_fresh(node, shard)));
            match futures::future::join_all(probes).await.contains(&Ok(true)) {
                true => Ok(()),
                false => Err(format!(
                    "the managers do not confirm this node's copies: {}",
                    failure.message
                )),
            }
        }
    }
}

/// Returns whether the replica has recently been up to date with a primary that has a lease.
async fn is_fresh(node: &Node, shard: ShardId) -> bool {
    let deadline = clock::now() + CoreDuration(PROBE_TIMEOUT.as_micros() as u64);
    let mode = ReadMode::Fresh(Freshness::Bounded(STALENESS_MAX), deadline);
    let (reply, response) = tokio::sync::oneshot::channel();
    node.host
        .read(shard, Vec::new(), mode, ReadResponder::Unary(reply));
    match response.await {
        // In a namespace with transactions across shards, only the primary serves such a read.
        Ok(Err(failure)) if failure.reason == Reason::NotPrimary => {
            let view = node.host.view(shard, ReadLevel::Any).await;
            view.is_ok_and(|view| view.age.is_some_and(|age| age <= STALENESS_MAX))
        }
        response => matches!(response, Ok(Ok(_))),
    }
}

impl History {
    fn query(&mut self, node: &Node, now: Instant) -> SafetyQuery {
        let waited = now.since(self.passed_at.unwrap_or(self.started_at));
        let scope = match self.passed_at {
            None => SafetyScope::Returning(node.me),
            Some(_) if waited > CHECK_GAP_MAX => SafetyScope::Resuming(node.me),
            Some(_) => SafetyScope::Established(node.me),
        };
        let (own, earlier) = (node.me.copy(), std::mem::take(&mut self.were_complete));
        let mut joins_only_new = true;
        for (shard, row) in node.directory.read().shards() {
            let is_demoted = row.joining.contains(&own)
                && !row.leaving.contains(&own)
                && earlier.contains(&shard);
            joins_only_new &= !is_demoted;
            if is_demoted || row.complete_replicas().any(|replica| replica == own) {
                self.were_complete.insert(shard);
            }
        }
        SafetyQuery {
            scope,
            waited,
            joins_only_new,
        }
    }

    fn shards_to_probe(&self) -> Vec<ShardId> {
        let count = if self.has_obstacles {
            0
        } else {
            PROBED_SHARDS_MAX
        };
        self.were_complete.iter().copied().take(count).collect()
    }
}
