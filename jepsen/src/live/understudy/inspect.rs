//! The final check after recovery: all replicas of each shard must hold the same objects (I13).

use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_client::{Client, Verified};

/// A replica may lag briefly after the last write.
const TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Verifies every shard and returns the differences. `others` is the number of replicas besides the primary.
pub async fn compare_replicas(
    client: &Client,
    namespace: &str,
    shards: u32,
    others: usize,
) -> Vec<String> {
    let namespace = client.namespace(namespace);
    let mut findings = Vec::new();
    for shard in 0..shards {
        let until = Instant::now() + TIMEOUT;
        let verdict = loop {
            match namespace.verify(shard).await {
                // Report a difference at once: the replica is then rebuilt, and a retry would hide it.
                Ok(verified) if verified.differs() || all_compared(&verified, others) => {
                    break differences(shard, &verified);
                }
                // The cluster was healthy before, so this is a finding and not an error of the harness.
                Ok(_) if Instant::now() >= until => {
                    break vec![format!(
                        "shard {shard}: not every copy can be compared with its primary's"
                    )];
                }
                Err(error) if Instant::now() >= until => {
                    break vec![format!("shard {shard}: cannot compare its copies: {error}")];
                }
                Ok(_) | Err(_) => sleep(POLL_INTERVAL).await,
            }
        };
        findings.extend(verdict);
    }
    findings
}

fn all_compared(verified: &Verified, others: usize) -> bool {
    let mut replicas = verified.copies.iter();
    verified.copies.len() >= others
        && replicas.all(|replica| replica.pages_compared == verified.pages)
}

fn differences(shard: u32, verified: &Verified) -> Vec<String> {
    let replicas = verified
        .copies
        .iter()
        .filter(|replica| replica.differing > 0);
    let mut findings: Vec<String> = replicas
        .map(|replica| {
            let (differing, node) = (replica.differing, replica.node.0);
            let key = replica.keys.first();
            format!("shard {shard}: {differing} objects differ at node {node} from its primary's, such as {key:?}")
        })
        .collect();
    if let Some(key) = verified.primary_differs.first() {
        findings.push(format!(
            "shard {shard}: two copies agree against the primary, such as about {key:?}"
        ));
    }
    findings
}
