//! Finds the obstacles to taking the next process down, for the probe `/safez` and for `cluster wait`.
//!
//! This file judges the managers. The leader's controller judges nodes and shards. Every check begins with a
//! linearizable read, so that a manager with stale tables, or a deposed leader, confirms nothing.

use super::group::Group;
use super::leader_call::{LeaderRequest, LeaderResponse};
use super::member::Member;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use std::time::Duration;
use tokio::time::Instant;
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::control::SafetyQuery;

impl Group {
    /// Returns the leader's response to the query.
    pub async fn safety_obstacles(
        &self,
        query: SafetyQuery,
        timeout: Duration,
    ) -> Result<Vec<String>, Failure> {
        let began = Instant::now();
        self.read(timeout).await?;
        let left = timeout.saturating_sub(began.elapsed());
        match self.ask_leader(LeaderRequest::Safety(query), left).await? {
            LeaderResponse::Safety(obstacles) => Ok(obstacles),
            _ => Err(Failure::no(Reason::Internal, "unexpected response type")),
        }
    }

    /// Checks that this manager has the committed log and counts towards a majority.
    pub async fn check_own_safety(&self, timeout: Duration) -> Result<(), String> {
        let read = self.read(timeout).await;
        read.map_err(|failure| {
            format!("no leader confirms this manager's log: {}", failure.message)
        })?;
        match self.is_full_voter(self.id()) && !self.admission().is_rolled_back() {
            true => Ok(()),
            false => Err("this manager does not vote yet".to_string()),
        }
    }
}

impl Member {
    /// Describes the managers that do not vote, lack applied entries, or have not responded within `waited`. Only the
    /// leader knows them.
    pub(super) fn manager_obstacles(&self, waited: Duration) -> Vec<String> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let lacking = self.managers_without(metrics.last_applied.map_or(0, |id| id.index));
        let has_responded = |id: u64| {
            let at = metrics
                .heartbeat
                .as_ref()
                .and_then(|all| all.get(&id)?.as_ref());
            id == self.id() || at.is_some_and(|at| at.elapsed() < waited)
        };
        let obstacle = |id: u64| {
            let why = if !has_responded(id) || lacking.contains(&id) {
                "is silent or behind the leader"
            } else if !self.is_full_voter(id) {
                "does not vote yet"
            } else {
                return None;
            };
            Some(format!("{} {why}", self.describe_manager(id)))
        };
        self.managers()
            .iter()
            .filter_map(|manager| obstacle(manager.id))
            .collect()
    }

    /// Returns whether the manager is a voter, in both halves of a joint configuration.
    fn is_full_voter(&self, id: u64) -> bool {
        let stored = self.membership();
        let configurations = stored.membership().get_joint_config();
        !configurations.is_empty() && configurations.iter().all(|voters| voters.contains(&id))
    }
}
