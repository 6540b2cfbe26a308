//! The sizes in `namespace list`, and the status's advice to grow. Each node reports the shards whose primary it has.

use super::namespace_growth::progress_text;
use crate::each_node::query_nodes;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::timeout;
use understudy_client::proto::shell::namespace_command;
use understudy_client::v1::namespace_policy::Mode;
use understudy_client::v1::{GetSizesRequest, NamespaceInfo, NamespaceSize};
use understudy_client::{Client, Cluster};
use understudy_proto::limits::SHARDS_PER_NAMESPACE_MAX;
use understudy_protocol::tables::ETCD_NAMESPACE;

const NOTES_TIMEOUT: Duration = Duration::from_millis(500);
const NOTES_MAX: usize = 8;
/// The load of a shard's thread, in percent, from which growing is advised.
const BUSY_FROM: u32 = 80;
/// The size of a shard from which growing is advised.
const LARGE_FROM: u64 = 32 << 30;
const GROWTH_FACTOR: u32 = 4;

/// The sums of the nodes' reports, by namespace id.
pub struct Sizes(BTreeMap<u64, NamespaceSize>);

impl Sizes {
    /// Never fails, because the list of namespaces is needed most when nodes are down.
    pub async fn fetch(client: &Client, cluster: &Cluster) -> Sizes {
        Sizes::query(client, cluster, false).await
    }

    async fn query(client: &Client, cluster: &Cluster, cached: bool) -> Sizes {
        let nodes = cluster.nodes().await.unwrap_or_default().nodes;
        let responses = query_nodes(client, &nodes, |cluster, address| async move {
            let request = GetSizesRequest {
                cached,
                ..GetSizesRequest::default()
            };
            cluster.sizes_with(&address, request).await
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
            sum.largest_shard_bytes = sum.largest_shard_bytes.max(part.largest_shard_bytes);
            sum.thread_load = sum.thread_load.max(part.thread_load);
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

/// Returns a sentence for each namespace that is growing or should grow. Never delays the status for long.
pub async fn growth_notes(client: &Client, cluster: &Cluster) -> Vec<String> {
    let (listed, sizes) = tokio::join!(
        timeout(NOTES_TIMEOUT, cluster.namespaces()),
        timeout(NOTES_TIMEOUT, Sizes::query(client, cluster, true))
    );
    let (listed, sizes) = (listed.ok().and_then(Result::ok), sizes.ok());
    let note = |info: &NamespaceInfo| {
        let size = sizes.as_ref().and_then(|sizes| sizes.0.get(&info.id));
        let text = match &info.growth {
            Some(growth) => format!("is {}", progress_text(info, growth, None)),
            None => advice(info, size?)?,
        };
        Some(format!("namespace '{}' {text}", info.name))
    };
    let namespaces = listed.iter().flat_map(|it| &it.namespaces);
    namespaces.filter_map(note).take(NOTES_MAX).collect()
}

fn advice(info: &NamespaceInfo, size: &NamespaceSize) -> Option<String> {
    let policy = info.policy.as_ref()?;
    let is_distribution =
        policy.mode() == Mode::InSync && policy.shards == 1 && !policy.transactions();
    let factor = (SHARDS_PER_NAMESPACE_MAX / policy.shards.max(1)).min(GROWTH_FACTOR);
    let why = match size {
        _ if is_distribution || info.name == ETCD_NAMESPACE || factor < 2 => return None,
        it if it.thread_load >= BUSY_FROM => format!(
            "has a shard that keeps its thread {} % busy, while another thread is idle",
            it.thread_load
        ),
        it if it.largest_shard_bytes >= LARGE_FROM => format!(
            "has a shard of {}, whose replicas take long to replace",
            bytes_text(it.largest_shard_bytes)
        ),
        _ => return None,
    };
    let flags = format!("--shards {} --dry-run", policy.shards * factor);
    let command = namespace_command("alter", &info.name, &flags);
    Some(format!("{why}; check a growth with `{command}`"))
}

/// Formats a size without a space, so that it stays one field for `awk`.
pub fn bytes_text(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let power = bytes.max(1).ilog(1024);
    let (value, decimals) = (
        bytes as f64 / 1024u64.pow(power) as f64,
        usize::from(power > 0),
    );
    format!("{value:.decimals$}{}", UNITS[power as usize])
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_client::v1::NamespacePolicy;

    #[test]
    fn growing_is_advised_for_a_busy_or_large_shard_of_a_namespace_that_can_grow() {
        let advise = |transactions, thread_load, largest_shard_bytes| {
            let info = NamespaceInfo {
                name: "bank".to_string(),
                policy: Some(NamespacePolicy {
                    mode: Mode::InSync.into(),
                    shards: 1,
                    transactions: Some(transactions),
                    ..NamespacePolicy::default()
                }),
                ..NamespaceInfo::default()
            };
            let size = NamespaceSize {
                thread_load,
                largest_shard_bytes,
                ..NamespaceSize::default()
            };
            advice(&info, &size).unwrap_or_default()
        };
        assert_eq!(advise(true, 79, LARGE_FROM - 1), "");
        assert!(advise(true, 93, 0).contains("93 % busy"));
        assert!(advise(true, 0, LARGE_FROM).contains("namespace alter bank --shards 4"));
        assert_eq!(advise(false, 93, LARGE_FROM), "");
    }
}
