//! How the cluster is: the tables, with what only the leader and the other managers know.

use super::super::tables::{TablesAccess, unknown_namespace};
use super::answers::{manager_info, node_info, shard_infos, status, with_lags};
use super::feature_level;
use super::leader::LeaderQuery;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use understudy_proto::failure::Failure;
use understudy_proto::v1::{
    ListNodesResponse, ListShardsRequest, ListShardsResponse, ManagerInfo, NodeInfo, StatusResponse,
};
use understudy_protocol::tables::{Namespace, NodeRow, Tables};

pub(super) struct Overview<'a>(pub &'a TablesAccess);

impl Overview<'_> {
    pub async fn status(&self, stale: bool, limit: Duration) -> Result<StatusResponse, Failure> {
        let end = Instant::now() + limit;
        let view = self.0.view(stale, limit).await?;
        let leader = self.leader(end, stale);
        let orphans = leader.orphans().await;
        let silent = leader.silent_managers().await;
        let degraded = leader.degraded().await;
        let mut status = view.look(|tables| status(tables, &silent, &degraded));
        status.orphans = orphans.map(|orphans| orphans.values().sum());
        let known = leader.members_know().await;
        status.feature_level =
            Some(view.look(|tables| feature_level::shown(tables, known.as_ref())));
        status.managers = self.managers();
        leader.add_distances(&mut status.managers).await;
        status.certificates_ending = leader.certificates_ending().await;
        match stale {
            true => self.without_lost_leader(&mut status),
            false => status.leader = self.0.group.leader().leader.unwrap_or(0),
        }
        Ok(status)
    }

    pub async fn nodes(&self, stale: bool, limit: Duration) -> Result<ListNodesResponse, Failure> {
        let end = Instant::now() + limit;
        let view = self.0.view(stale, limit).await?;
        let orphans = self.leader(end, stale).orphans().await.unwrap_or_default();
        let info = |tables: &Tables, node: &NodeRow| NodeInfo {
            orphans: orphans.get(&node.id).copied(),
            ..node_info(tables, node)
        };
        Ok(view.look(|tables| ListNodesResponse {
            nodes: tables.nodes().map(|node| info(tables, node)).collect(),
            revision: tables.revision().0,
        }))
    }

    pub async fn shards(
        &self,
        asked: ListShardsRequest,
        limit: Duration,
    ) -> Result<ListShardsResponse, Failure> {
        let stale = asked.stale;
        let end = Instant::now() + limit;
        let view = self.0.view(stale, limit).await?;
        let name = asked.namespace;
        let follows = |row: &Namespace| {
            row.settings.primary_near_writers && (name.is_empty() || row.name == name)
        };
        let writers = match view.look(|tables| tables.namespaces().any(follows)) {
            true => self.leader(end, stale).writers(&name).await,
            false => BTreeMap::new(),
        };
        let lags = self.leader(end, stale).lags().await;
        let degraded = self.leader(end, stale).degraded().await;
        let shards = view.look(|tables| {
            let known = name.is_empty() || tables.namespace_by_name(&name).is_some();
            let wanted = |row: &&Namespace| name.is_empty() || row.name == name;
            known.then(|| ListShardsResponse {
                shards: tables
                    .namespaces()
                    .filter(wanted)
                    .flat_map(|row| shard_infos(tables, row, &writers, &degraded))
                    .map(|info| with_lags(info, lags.as_ref()))
                    .collect(),
                revision: tables.revision().0,
                behind_known: lags.is_some(),
            })
        });
        shards.ok_or_else(|| unknown_namespace(&name))
    }

    /// Of what this manager knows alone: the leader that it knows may be the one that is gone.
    fn without_lost_leader(&self, status: &mut StatusResponse) {
        let group = &self.0.group;
        let heard = group.heard_leader();
        status.leader = heard.unwrap_or(0);
        for manager in &mut status.managers {
            manager.leader &= heard == Some(manager.id);
        }
        if heard.is_none() {
            let voters = status.managers.iter().filter(|manager| manager.voter);
            let (id, most) = (group.id(), voters.count() / 2 + 1);
            let why = format!(
                "manager {id}, which tells this, hears no leader: start managers until {most} of them run"
            );
            status.missing.insert(0, why);
        }
    }

    pub fn leader(&self, end: Instant, stale: bool) -> LeaderQuery<'_> {
        let group = &self.0.group;
        LeaderQuery { group, end, stale }
    }

    pub fn managers(&self) -> Vec<ManagerInfo> {
        let managers = self.0.group.managers().into_iter();
        managers.map(manager_info).collect()
    }
}
