//! The sizes in `namespace list`. Each node reports the shards whose primary it has.

use crate::each_node::query_nodes;
use std::collections::BTreeMap;
use understudy_client::v1::{NamespaceInfo, NamespaceSize};
use understudy_client::{Client, Cluster};

/// The sums of the nodes' reports, by namespace id.
pub struct Sizes(BTreeMap<u64, NamespaceSize>);

impl Sizes {
    /// Never fails, because the list of namespaces is needed most when nodes are down.
    pub async fn fetch(client: &Client, cluster: &Cluster) -> Sizes {
        let nodes = cluster.nodes().await.unwrap_or_default().nodes;
        let responses = query_nodes(client, &nodes, |cluster, address| async move {
            cluster.sizes(&address).await
        });
        let mut sums = BTreeMap::<u64, NamespaceSize>::new();
        for part in responses
            .await
            .into_iter()
            .flat_map(|(_, it)| it.namespaces)
        {
            let sum = sums.entry(part.namespace_id).or_default();
            sum.shards += part.shards;
            sum.objects += part.objects;
            sum.bytes += part.bytes;
            sum.estimated |= part.estimated;
        }
        Sizes(sums)
    }

    /// Returns `None` unless all shards were reported. A partial sum would look like lost data.
    pub fn of(&self, namespace: &NamespaceInfo) -> Option<&NamespaceSize> {
        let shards = namespace.policy.as_ref()?.shards;
        self.0.get(&namespace.id).filter(|sum| sum.shards == shards)
    }

    /// Returns the cells of the columns OBJECTS and SIZE.
    pub fn cells(&self, namespace: &NamespaceInfo) -> [String; 2] {
        let Some(size) = self.of(namespace) else {
            return ["-", "-"].map(String::from);
        };
        let mark = if size.estimated { "~" } else { "" };
        [size.objects.to_string(), bytes_text(size.bytes)].map(|text| format!("{mark}{text}"))
    }
}

/// Formats a size without a space, so that it stays one field for `awk`.
fn bytes_text(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let power = bytes.max(1).ilog(1024);
    let (value, decimals) = (
        bytes as f64 / 1024u64.pow(power) as f64,
        usize::from(power > 0),
    );
    format!("{value:.decimals$}{}", UNITS[power as usize])
}
