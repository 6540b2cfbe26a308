//! Reads and raises the clocks of a namespace's shards, with one call for each node that has primaries of them.

use crate::backup::{Clocks, is_still_raised};
use crate::commands::client::public_address;
use futures::future::join_all;
use std::collections::HashMap;
use understudy_client::{Client, v1};
use understudy_runtime::clock::unix_ms;

/// The last known primaries of all shards.
pub struct Primaries<'a> {
    client: &'a Client,
    /// The id of the primary's node, by shard id.
    nodes: HashMap<u64, u64>,
    /// The public addresses, by node id.
    addresses: HashMap<u64, String>,
    /// The largest distance by which a record time was ahead of this machine's clock, or behind it.
    pub clock_error_ms: i64,
}

impl<'a> Primaries<'a> {
    pub fn of(
        client: &'a Client,
        nodes: &[v1::NodeInfo],
        shards: &[v1::ShardInfo],
    ) -> Primaries<'a> {
        let site = &client.settings().site;
        let address = |node: &v1::NodeInfo| (node.node, public_address(node, site).to_string());
        Primaries {
            client,
            nodes: shards.iter().map(|it| (it.shard, it.primary)).collect(),
            addresses: nodes.iter().map(address).collect(),
            clock_error_ms: 0,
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
            (Ok(nodes), Ok(all)) => {
                *self = Primaries {
                    clock_error_ms: self.clock_error_ms,
                    ..Primaries::of(self.client, &nodes.nodes, &all.shards)
                };
            }
            _ => return clocks,
        }
        self.call(shards, at_least_ms).await
    }

    /// Like `clocks`, but fails with the index of a shard whose primary does not respond.
    pub async fn all_clocks(
        &mut self,
        shards: &[&v1::ShardInfo],
        at_least_ms: u64,
    ) -> Result<Clocks, u32> {
        let clocks = self.clocks(shards, at_least_ms).await;
        let missing = shards.iter().find(|it| !clocks.contains_key(&it.shard));
        missing.map_or(Ok(clocks), |it| Err(it.index))
    }

    /// Runs steps 2 and 3 of `backup/alignment.rs`. Fails with the index of a shard that has no steady primary.
    pub async fn raise_above(
        &mut self,
        shards: &[&v1::ShardInfo],
        common_ms: u64,
    ) -> Result<Clocks, u32> {
        let raised = self.all_clocks(shards, common_ms.saturating_add(1)).await?;
        let ends = self.all_clocks(shards, 0).await?;
        let mut shards = shards.iter();
        let replaced = shards.find(|it| !is_still_raised(&raised[&it.shard], &ends[&it.shard]));
        replaced.map_or(Ok(ends), |it| Err(it.index))
    }

    async fn call(&mut self, shards: &[&v1::ShardInfo], at_least_ms: u64) -> Clocks {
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
        let before_ms = unix_ms();
        let responses = join_all(calls).await.into_iter().flatten();
        let after_ms = unix_ms();
        let clocks = responses.flat_map(|response| response.clocks);
        let clocks: Clocks = clocks.map(|clock| (clock.shard, clock)).collect();
        for time_ms in clocks.values().map(|clock| clock.time_ms) {
            let error_ms = time_ms
                .wrapping_sub(time_ms.max(before_ms).min(after_ms))
                .cast_signed();
            if error_ms.unsigned_abs() > self.clock_error_ms.unsigned_abs() {
                self.clock_error_ms = error_ms;
            }
        }
        clocks
    }
}
