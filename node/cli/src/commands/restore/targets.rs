//! Prepares the nodes of the new cluster for a restore, and assigns the shards to them.

use super::{RETRY_ADVICE, failed};
use crate::backup::{Manifest, ShardSource};
use crate::commands::client::public_address;
use crate::commands::exit::{CommandError, Exit};
use std::collections::HashMap;
use understudy_client::{Cluster, v1};

/// A node that receives shards.
pub struct Target {
    pub address: String,
    site: String,
    /// The node's response to the preparation, which identifies its process.
    pub process: v1::RestoreResponse,
}

impl Target {
    /// Makes every node discard the leftovers of an earlier restore. Returns the nodes that are not draining.
    pub async fn prepare(
        cluster: &Cluster,
        site: &str,
        restore: u64,
    ) -> Result<Vec<Target>, CommandError> {
        let nodes = cluster.nodes().await;
        let mut nodes = nodes.map_err(|error| failed("the restore", &error))?.nodes;
        nodes.retain(|node| node.state != "removed");
        // A node that is down could come back with the leftovers of an earlier restore.
        if let Some(down) = nodes.iter().find(|node| node.state == "down") {
            let what = format!(
                "node {0} is down; start it, or remove it with `understudy cluster remove {0}`, and {RETRY_ADVICE}",
                down.node
            );
            return Err(CommandError::new(Exit::Unavailable, what, "", ""));
        }
        let mut targets = Vec::new();
        for node in nodes {
            let address = public_address(&node, site).to_string();
            let process = cluster.prepare_restore(&address, restore).await;
            let what = format!("the restore at node {}", node.node);
            let process = process.map_err(|error| failed(&what, &error))?;
            if node.state != "draining" {
                targets.push(Target {
                    address,
                    site: node.site,
                    process,
                });
            }
        }
        if targets.is_empty() {
            let what =
                "the cluster has no node that is up; start nodes, and run the same command again";
            return Err(CommandError::new(Exit::Unavailable, what, "", ""));
        }
        Ok(targets)
    }
}

/// Returns, for each shard id, an index into `targets`: the node in an allowed site with the fewest bytes assigned so
/// far.
pub fn assign_shards(
    manifest: &Manifest,
    sources: &[ShardSource<'_>],
    targets: &[Target],
) -> HashMap<u64, usize> {
    let sites: HashMap<&str, &Vec<String>> = manifest
        .namespaces
        .iter()
        .map(|namespace| (namespace.name.as_str(), &namespace.sites))
        .collect();
    let mut placer = Placer::new(targets.len());
    let mut placement = HashMap::new();
    for source in sources {
        let allowed = sites.get(source.saved.namespace.as_str());
        let is_allowed = |at: &usize| {
            allowed.is_none_or(|sites| sites.is_empty() || sites.contains(&targets[*at].site))
        };
        placement.insert(
            source.saved.shard_id,
            placer.place(source.bytes, is_allowed),
        );
    }
    placement
}

/// Spreads shards over nodes by their sizes.
pub struct Placer {
    /// The bytes assigned to each node. Never empty.
    load: Vec<u64>,
}

impl Placer {
    pub fn new(nodes: usize) -> Placer {
        Placer {
            load: vec![0; nodes],
        }
    }

    /// Returns the index of the least loaded node that is allowed, or of any node if none is allowed.
    pub fn place(&mut self, bytes: u64, is_allowed: impl Fn(&usize) -> bool) -> usize {
        let best = (0..self.load.len()).min_by_key(|at| (!is_allowed(at), self.load[*at]));
        let best = best.expect("there is a node");
        self.load[best] += bytes;
        best
    }
}
