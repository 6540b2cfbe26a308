//! Fetches the cluster's state with this process's client: the same data as `understudy cluster status`, `nodes`, `shards` and
//! `failovers` print.

use super::cache::Latest;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use understudy_client::{Client, Cluster, Error, v1};
use understudy_runtime::clock;

/// How long to wait for the leading manager, which is usually longer than an election. Afterwards any manager's state is used.
const LEADER_TIMEOUT: Duration = Duration::from_millis(1_200);
/// The timeout of that stale read. A manager that is up responds at once.
const STALE_READ_TIMEOUT: Duration = Duration::from_secs(1);
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The cluster's state, as one refresh fetched it.
pub(super) struct Facts {
    /// The Unix time of the fetch.
    pub at_ms: u64,
    pub status: v1::StatusResponse,
    /// The reason why no majority of the managers confirmed the state. If set, the state is that of a single manager.
    pub unconfirmed: Option<String>,
    pub nodes: Vec<v1::NodeInfo>,
    pub shards: Vec<v1::ShardInfo>,
    /// Whether the replication lag of the shards is known.
    pub behind_known: bool,
    /// `None` if the request failed, as it does with managers of an earlier version.
    pub failovers: Option<v1::ListFailoversResponse>,
    /// The name of each node, by id.
    names: BTreeMap<u64, String>,
}

pub(super) async fn gather(client: Client) -> Result<Facts, String> {
    let (cluster, status, unconfirmed) = status(client.cluster()).await?;
    let (nodes, shards, failovers) = tokio::join!(
        cluster.nodes(),
        cluster.shards(None),
        cluster.failovers(None, 0)
    );
    let text = |error: Error| error.to_string();
    let (nodes, shards) = (nodes.map_err(text)?.nodes, shards.map_err(text)?);
    let names = nodes.iter().map(|node| (node.node, node.name.clone()));
    Ok(Facts {
        at_ms: clock::unix_ms(),
        status,
        unconfirmed,
        names: names.collect(),
        nodes,
        shards: shards.shards,
        behind_known: shards.behind_known,
        failovers: failovers.ok(),
    })
}

/// Returns the handle for further requests, the status, and the value of [`Facts::unconfirmed`].
async fn status(cluster: Cluster) -> Result<(Cluster, v1::StatusResponse, Option<String>), String> {
    let why = match timeout(LEADER_TIMEOUT, cluster.status()).await {
        Ok(Ok(status)) => return Ok((cluster, status, None)),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "no leading manager has answered".to_string(),
    };
    let cluster = cluster.stale();
    match timeout(STALE_READ_TIMEOUT, cluster.status()).await {
        Ok(Ok(status)) => Ok((cluster, status, Some(why))),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(why),
    }
}

impl Latest<Facts> {
    /// Returns whether a majority of the managers confirmed the last refresh. Otherwise the health of members and shards
    /// is unknown.
    pub fn is_current(&self) -> bool {
        let is_confirmed = |facts: &Arc<Facts>| facts.unconfirmed.is_none();
        self.error.is_none() && self.value.as_ref().is_some_and(is_confirmed)
    }
}

impl Facts {
    /// Returns the name of a node, or its id if the node is unknown.
    pub fn name(&self, node: u64) -> String {
        match self.names.get(&node) {
            Some(name) => name.clone(),
            None => format!("node {node}"),
        }
    }

    pub fn names(&self, nodes: &[u64]) -> String {
        let names: Vec<String> = nodes.iter().map(|node| self.name(*node)).collect();
        names.join(", ")
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use understudy_client::v1::{NodeInfo, ShardInfo, StatusResponse};

    /// Returns a cluster whose namespace `shop` has `shards` shards on nodes n1 and n2. Shard 1 has no primary.
    pub fn facts(shards: u32) -> Facts {
        let node = |node: u64| NodeInfo {
            node,
            name: format!("n{node}"),
            ..NodeInfo::default()
        };
        let shard = |index| ShardInfo {
            namespace: "shop".to_string(),
            index,
            primary: 1,
            secondaries: vec![2],
            without_primary: index == 1,
            ..ShardInfo::default()
        };
        Facts {
            at_ms: 0,
            status: StatusResponse::default(),
            unconfirmed: None,
            nodes: vec![node(1), node(2)],
            shards: (0..shards).map(shard).collect(),
            behind_known: true,
            failovers: None,
            names: [(1, "n1".to_string()), (2, "n2".to_string())].into(),
        }
    }
}
