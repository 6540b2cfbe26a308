//! Reads and raises the clocks of a namespace's shards, with one call for each node that has primaries of them.

use super::create::Inventory;
use crate::backup::Clocks;
use crate::commands::client::public_address;
use futures::future::join_all;
use std::collections::HashMap;
use understudy_client::{Client, v1};

/// The last known primaries of all shards.
pub(super) struct Primaries<'a> {
    client: &'a Client,
    /// The id of the primary's node, by shard id.
    nodes: HashMap<u64, u64>,
    /// The public addresses, by node id.
    addresses: HashMap<u64, String>,
}

impl<'a> Primaries<'a> {
    pub fn new(client: &'a Client, inventory: &Inventory) -> Primaries<'a> {
        Primaries::of(client, &inventory.nodes, &inventory.shards)
    }

    fn of(client: &'a Client, nodes: &[v1::NodeInfo], shards: &[v1::ShardInfo]) -> Primaries<'a> {
        let site = &client.settings().site;
        let address = |node: &v1::NodeInfo| (node.node, public_address(node, site).to_string());
        Primaries {
            client,
            nodes: shards.iter().map(|it| (it.shard, it.primary)).collect(),
            addresses: nodes.iter().map(address).collect(),
        }
    }

    /// Whether the shard's namespace was found to be deleted.
    pub fn is_deleted(&self, shard: &v1::ShardInfo) -> bool {
        !self.nodes.contains_key(&shard.shard)
    }

    /// Returns the clocks of one namespace's shards, after raising them to `at_least_ms` unless that is 0. Shards whose
    /// primaries do not respond are left out.
    pub async fn clocks(&mut self, shards: &[&v1::ShardInfo], at_least_ms: u64) -> Clocks {
        let clocks = self.call(shards, at_least_ms).await;
        if shards.iter().all(|it| clocks.contains_key(&it.shard)) {
            return clocks;
        }
        let cluster = self.client.cluster();
        match (cluster.nodes().await, cluster.shards(None).await) {
            (Ok(nodes), Ok(all)) => *self = Primaries::of(self.client, &nodes.nodes, &all.shards),
            _ => return clocks,
        }
        self.call(shards, at_least_ms).await
    }

    async fn call(&self, shards: &[&v1::ShardInfo], at_least_ms: u64) -> Clocks {
        let mut requests: HashMap<&str, v1::RaiseClocksRequest> = HashMap::new();
        for shard in shards {
            let node = self.nodes.get(&shard.shard);
            if let Some(address) = node.and_then(|node| self.addresses.get(node)) {
                let new = || v1::RaiseClocksRequest {
                    namespace: shard.namespace.clone(),
                    shards: Vec::new(),
                    at_least_ms,
                };
                let request = requests.entry(address.as_str()).or_insert_with(new);
                request.shards.push(shard.index);
            }
        }
        let cluster = self.client.cluster();
        let calls = requests.into_iter();
        let calls = calls.map(|(address, request)| cluster.raise_clocks(address, request));
        let responses = join_all(calls).await.into_iter().flatten();
        let clocks = responses.flat_map(|response| response.clocks);
        clocks.map(|clock| (clock.shard, clock)).collect()
    }
}
