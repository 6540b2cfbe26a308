//! Helpers that wait until a cluster is serving, based on the managers' status.

use anyhow::bail;
use std::time::{Duration, Instant};
use understudy_client::{Client, Settings};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a new cluster may take until it serves requests.
pub const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Connects a control client for the demo or a benchmark. Its long deadline lets calls survive the killing of managers.
pub async fn control_client(endpoints: Vec<String>) -> anyhow::Result<Client> {
    let settings = Settings {
        deadline: START_TIMEOUT,
        ..Settings::default()
    };
    Ok(Client::connect_with(endpoints, settings).await?)
}

/// Waits until at least `nodes` nodes are up, and every shard has a primary and all its replicas.
pub async fn wait_healthy(client: &Client, nodes: u32, timeout: Duration) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut last = String::new();
    while began.elapsed() < timeout {
        match client.cluster().status().await {
            Ok(status) => {
                let healthy = status.nodes_up >= nodes
                    && status.shards_total > 0
                    && status.shards_without_primary == 0
                    && status.shards_short_of_copies == 0;
                if healthy {
                    return Ok(());
                }
                last = format!(
                    "{} of {nodes} nodes are up; of {} shards {} lack a primary and {} lack copies",
                    status.nodes_up,
                    status.shards_total,
                    status.shards_without_primary,
                    status.shards_short_of_copies
                );
            }
            Err(error) => last = error.to_string(),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    bail!("the cluster is not healthy after {timeout:?}: {last}")
}
