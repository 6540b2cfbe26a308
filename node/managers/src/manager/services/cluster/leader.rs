//! What only the leading manager knows of the nodes and of the other managers.
//!
//! Nothing when none leads or answers in time: everything else is told all the same.

use crate::manager::degraded::Degraded;
use crate::raft::{Group, LeaderRequest, LeaderResponse};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use understudy_proto::v1::ManagerInfo;
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::control::{Lags, MembersKnow};

/// How long an answer waits for it at most.
const LIMIT: Duration = Duration::from_secs(1);

/// A question to the leader for an answer that is due at `end`.
pub(super) struct LeaderQuery<'a> {
    pub group: &'a Group,
    pub end: Instant,
    /// Whoever takes what this manager has is not kept waiting for another one.
    pub stale: bool,
}

impl LeaderQuery<'_> {
    /// A `part`th of the time that is left is for the question, the rest for what else is asked and for the answer's way back.
    async fn ask(&self, request: LeaderRequest, part: u32) -> Option<LeaderResponse> {
        let left = self.end.saturating_duration_since(Instant::now());
        let limit = (left / part).min(LIMIT);
        self.group.ask_leader(request, limit).await.ok()
    }

    fn is_worth_asking(&self) -> bool {
        let is_heard = || self.group.heard_leader().is_some();
        self.group.leader().here || (!self.stale && is_heard())
    }

    /// By the nodes' own reports.
    pub async fn orphans(&self) -> Option<BTreeMap<NodeId, u64>> {
        if !self.is_worth_asking() {
            return None;
        }
        match self.ask(LeaderRequest::Orphans, 2).await {
            Some(LeaderResponse::Orphans(orphans)) => Some(orphans),
            _ => None,
        }
    }

    /// Where the updates of that namespace's shards come from.
    pub async fn writers(&self, namespace: &str) -> BTreeMap<ShardId, BTreeMap<String, u32>> {
        if !self.is_worth_asking() {
            return BTreeMap::new();
        }
        let namespace = namespace.to_string();
        match self.ask(LeaderRequest::Writers { namespace }, 2).await {
            Some(LeaderResponse::Writers(writers)) => writers,
            _ => BTreeMap::new(),
        }
    }

    /// How far the copies are behind their primaries.
    pub async fn lags(&self) -> Option<Lags> {
        if !self.is_worth_asking() {
            return None;
        }
        match self.ask(LeaderRequest::Lags, 2).await {
            Some(LeaderResponse::Lags(lags)) => Some(lags),
            _ => None,
        }
    }

    /// The copies to which replication makes no progress.
    pub async fn degraded(&self) -> Degraded {
        if !self.is_worth_asking() {
            return Degraded::default();
        }
        match self.ask(LeaderRequest::Degradations, 2).await {
            Some(LeaderResponse::Degradations(found)) => Degraded::new(found),
            _ => Degraded::default(),
        }
    }

    /// Adds how far the managers are from the leader.
    pub async fn add_distances(&self, managers: &mut [ManagerInfo]) {
        if !self.is_worth_asking() {
            return;
        }
        if let Some(LeaderResponse::Distances(distances)) =
            self.ask(LeaderRequest::Distances, 2).await
        {
            for manager in managers {
                if let Some(distance) = distances.get(&manager.id) {
                    manager.round_trip_us = Some(distance.round_trip_us);
                    manager.round_trip_advice = distance.advice.clone();
                }
            }
        }
    }

    /// As the leader sees them, with whom every member speaks.
    pub async fn certificates_ending(&self) -> Vec<String> {
        if !self.is_worth_asking() {
            return Vec::new();
        }
        match self.ask(LeaderRequest::Certificates, 2).await {
            Some(LeaderResponse::Certificates(ending)) => ending,
            _ => Vec::new(),
        }
    }

    /// Managers that do not answer it.
    pub async fn silent_managers(&self) -> Vec<u64> {
        if !self.is_worth_asking() {
            return Vec::new();
        }
        match self.ask(LeaderRequest::Silent, 4).await {
            Some(LeaderResponse::Silent(managers)) => managers,
            _ => Vec::new(),
        }
    }

    /// What the members' versions know.
    pub async fn members_know(&self) -> Option<MembersKnow> {
        if !self.is_worth_asking() {
            return None;
        }
        match self.ask(LeaderRequest::MembersKnow, 4).await {
            Some(LeaderResponse::MembersKnow(known)) => Some(known),
            _ => None,
        }
    }
}
