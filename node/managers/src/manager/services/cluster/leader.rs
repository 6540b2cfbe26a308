//! Queries for facts about nodes and managers that only the leader knows.
//!
//! A query returns an empty result if no leader responds in time, so that the rest of the caller's response is still
//! delivered.

use crate::manager::degraded::Degraded;
use crate::raft::{Group, LeaderRequest, LeaderResponse};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use understudy_proto::v1::{ManagerInfo, NamespaceInfo};
use understudy_proto::{NamespaceId, NodeId, ShardId};
use understudy_protocol::control::{Lags, MemberLevels, NodeProblems};

/// The maximum timeout of one query.
const QUERY_TIMEOUT_MAX: Duration = Duration::from_secs(1);

/// Queries to the leader on behalf of one call with a deadline.
pub(super) struct LeaderQuery<'a> {
    pub group: &'a Group,
    pub deadline: Instant,
    /// The caller accepts this manager's local state, and must not be kept waiting for another manager.
    pub stale: bool,
}

impl LeaderQuery<'_> {
    /// Sends a query that may use `1 / divisor` of the remaining time. The rest is left for other queries and for
    /// delivering the response.
    async fn query(&self, request: LeaderRequest, divisor: u32) -> Option<LeaderResponse> {
        if !self.group.leader().here && (self.stale || self.group.live_leader().is_none()) {
            return None;
        }
        let left = self.deadline.saturating_duration_since(Instant::now());
        let timeout = (left / divisor).min(QUERY_TIMEOUT_MAX);
        self.group.ask_leader(request, timeout).await.ok()
    }

    /// Returns the number of orphans (unreplicated writes of a former primary) that each node reports.
    pub async fn orphans(&self) -> Option<BTreeMap<NodeId, u64>> {
        match self.query(LeaderRequest::Orphans, 2).await {
            Some(LeaderResponse::Orphans(orphans)) => Some(orphans),
            _ => None,
        }
    }

    /// Returns, for each shard of the namespace, the share of its writes that comes from each site.
    pub async fn writers(&self, namespace: &str) -> BTreeMap<ShardId, BTreeMap<String, u32>> {
        let namespace = namespace.to_string();
        match self.query(LeaderRequest::Writers { namespace }, 2).await {
            Some(LeaderResponse::Writers(writers)) => writers,
            _ => BTreeMap::new(),
        }
    }

    /// Returns how far the replicas lag behind their primaries.
    pub async fn lags(&self) -> Option<Lags> {
        match self.query(LeaderRequest::Lags, 2).await {
            Some(LeaderResponse::Lags(lags)) => Some(lags),
            _ => None,
        }
    }

    /// Adds the progress to the namespaces that are growing.
    pub async fn add_growth_progress(&self, namespaces: &mut [NamespaceInfo]) {
        if namespaces.iter().any(|it| it.growth.is_some())
            && let Some(LeaderResponse::Growths(mut all)) =
                self.query(LeaderRequest::Growths, 2).await
        {
            for namespace in namespaces {
                let progress = all.remove(&NamespaceId(namespace.id));
                if let (Some(growth), Some(progress)) = (&mut namespace.growth, progress) {
                    growth.copied_bytes = progress.copied_bytes;
                    growth.ready_shards = progress.ready_shards;
                    growth.waits_for = progress.waits_for.unwrap_or_default();
                }
            }
        }
    }

    /// Returns the replicas to which replication makes no progress.
    pub async fn degraded(&self) -> Degraded {
        match self.query(LeaderRequest::Degradations, 2).await {
            Some(LeaderResponse::Degradations(list)) => Degraded::new(list),
            _ => Degraded::default(),
        }
    }

    /// Adds the round-trip times to the leader. That of a silent manager would be out of date.
    async fn add_distances(&self, managers: &mut [ManagerInfo]) {
        if let Some(LeaderResponse::Distances(distances)) =
            self.query(LeaderRequest::Distances, 2).await
        {
            for manager in managers.iter_mut().filter(|it| it.responds != Some(false)) {
                if let Some(distance) = distances.get(&manager.id) {
                    manager.round_trip_us = Some(distance.round_trip_us);
                    manager.round_trip_advice = distance.advice.clone();
                }
            }
        }
    }

    /// Returns warnings about certificates that expire soon. The leader sees them all, because every member connects to
    /// it.
    pub async fn expiring_certificates(&self) -> Vec<String> {
        match self.query(LeaderRequest::Certificates, 2).await {
            Some(LeaderResponse::Certificates(warnings)) => warnings,
            _ => Vec::new(),
        }
    }

    /// Adds whether each manager responds to the leader, and how fast.
    pub async fn add_liveness(&self, managers: &mut [ManagerInfo]) {
        if let Some(LeaderResponse::Silent(silent)) = self.query(LeaderRequest::Silent, 4).await {
            for manager in managers.iter_mut() {
                manager.responds = Some(!silent.contains(&manager.id));
            }
        }
        self.add_distances(managers).await;
    }

    /// Returns the problems that the nodes report in their heartbeats.
    pub async fn node_problems(&self) -> NodeProblems {
        match self.query(LeaderRequest::NodeProblems, 4).await {
            Some(LeaderResponse::NodeProblems(problems)) => problems,
            _ => NodeProblems::default(),
        }
    }

    /// Returns the feature levels that the members support.
    pub async fn member_levels(&self) -> Option<MemberLevels> {
        match self.query(LeaderRequest::MembersKnow, 4).await {
            Some(LeaderResponse::MembersKnow(levels)) => Some(levels),
            _ => None,
        }
    }
}
