//! Decides whether the cluster is healthy: every shard has its replicas, and all managers follow the same leader.

use super::{ADMIN_TIMEOUT, Understudy};
use crate::system::Host;
use tokio::time::timeout;
use understudy_client::tls::Tls;
use understudy_client::v1::StatusRequest;
use understudy_client::v1::cluster_client::ClusterClient;

impl Understudy {
    /// Returns the leader and the epochs of all shards if the cluster is healthy, otherwise the problem.
    pub(super) async fn check_health(&self) -> Result<String, String> {
        let client = self.admin_client().map_err(|error| error.to_string())?;
        let status = client.cluster().status().await;
        let status = status.map_err(|error| error.to_string())?;
        let nodes = self.plan.nodes as u32;
        let healthy = status.nodes_up >= nodes
            && status.managers.len() == self.plan.managers
            && status.shards_total > 0
            && status.shards_without_primary == 0
            && status.shards_short_of_copies == 0
            && status.open_cuts == 0
            && status.orphans == Some(0);
        match healthy {
            true => self.check_managers_agree(status.leader).await,
            false => Err(format!(
                "{} of {} managers are there, {} of {nodes} nodes are up; of {} shards {} lack a primary and {} lack copies; {} open cuts, {} orphans",
                status.managers.len(),
                self.plan.managers,
                status.nodes_up,
                status.shards_total,
                status.shards_without_primary,
                status.shards_short_of_copies,
                status.open_cuts,
                status
                    .orphans
                    .map_or("unknown".to_string(), |orphans| orphans.to_string()),
            )),
        }
    }

    /// Checks that every manager responds and follows `leader`, then returns the health fingerprint.
    async fn check_managers_agree(&self, leader: u64) -> Result<String, String> {
        let client = self.admin_client().map_err(|error| error.to_string())?;
        let hosts = self.hosts.get().map_or(&[][..], Vec::as_slice);
        let identities = self.identities().map_err(|error| error.to_string())?;
        let admin = identities.map(|certs| &certs.admin);
        for (number, host) in (1..).zip(&hosts[..self.plan.managers]) {
            let response = timeout(ADMIN_TIMEOUT, leader_of(host, admin)).await;
            match response {
                Err(_) => return Err(format!("manager-{number} does not answer")),
                Ok(Err(why)) => return Err(format!("manager-{number}: {why}")),
                Ok(Ok(known)) if known != leader => {
                    return Err(format!("manager-{number} follows {known}, not {leader}"));
                }
                Ok(Ok(_)) => {}
            }
        }
        let shards = client.cluster().shards(Some(self.namespace())).await;
        let shards = shards.map_err(|error| error.to_string())?.shards;
        let mut epochs: Vec<String> = shards
            .iter()
            .map(|shard| format!("{}: {}", shard.index, shard.epoch))
            .collect();
        epochs.sort();
        Ok(format!("leader {leader}, epochs {}", epochs.join(", ")))
    }
}

/// Asks one manager directly for its leader. The client library would fail over to another manager.
async fn leader_of(host: &Host, tls: Option<&Tls>) -> Result<u64, String> {
    let url = format!("http://{}:{}", host.address, host.port);
    let mut stub = match tls {
        Some(tls) => {
            let endpoint = url.try_into().map_err(|_| "invalid address")?;
            ClusterClient::new(tls.channel(&endpoint))
        }
        None => {
            let stub = ClusterClient::connect(url).await;
            stub.map_err(|error| error.to_string())?
        }
    };
    let status = stub.status(StatusRequest { stale: true }).await;
    let status = status.map_err(|error| error.to_string())?;
    Ok(status.into_inner().leader)
}
