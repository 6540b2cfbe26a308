//! Tests that the usage of limits follows the cluster's growth.

use super::{Scrape, TIMEOUT};
use crate::{cluster, serving};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make live` runs it"]
async fn limits_count_namespaces_shards_clients_and_connections() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster::start(&cluster::shape(1, 1, dir.path())).await;
    let client = serving::client(&cluster, TIMEOUT).await;
    let used =
        |scrape: &Scrape, limit: &str| scrape.sum(&format!("limit_used{{limit=\"{limit}\"}}"));
    let before = Scrape::until(&cluster, |it| used(it, "disk_bytes") > 0.0).await;
    serving::create(&client, 1, "shop", serving::policy(5, 1)).await;
    let mut clients = Vec::new();
    for _ in 0..10 {
        let client = serving::client(&cluster, TIMEOUT).await;
        client.namespace("shop").put("key", "value").await.unwrap();
        clients.push(client);
    }
    let after = Scrape::until(&cluster, |it| {
        let limits = ["client_ids", "connections", "client_connections"];
        limits.iter().all(|limit| used(it, limit) >= 10.0)
    })
    .await;
    let growth = ["namespaces", "shards"].map(|it| used(&after, it) - used(&before, it));
    assert_eq!(growth, [1.0, 5.0]);
    assert!(used(&before, "client_ids") < 10.0);
}
