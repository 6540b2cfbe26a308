//! Tests a primary that reads corrupt data while it serves. Another replica takes over, no client notices, and the
//! corrupt replica is rebuilt without a restart.

use crate::damage::{find, flip_record, overwrite};
use crate::polling::{Polling, pause};
use crate::{run_cli, serving};
use std::future::IntoFuture;
use std::time::Duration;
use understudy_client::{Client, Error};
use understudy_devcluster::local_cluster::LocalCluster;
use understudy_devcluster::local_cluster::ready::wait_healthy;
use understudy_store::storage::keys::Family;

const LIMIT: Duration = Duration::from_secs(60);
const NAMESPACE: &str = "default";
const KEY: &str = "altered";

/// Starts a cluster whose only shard has an object that is older than the records that the startup check covers.
async fn with_an_old_object(nodes: u16) -> (LocalCluster, tempfile::TempDir, Client) {
    let (cluster, dir, client) = serving::cluster(1, nodes, NAMESPACE, 1).await;
    client
        .namespace(NAMESPACE)
        .put(KEY, "as it was")
        .await
        .unwrap();
    // The startup check covers 1,000 records.
    let namespace = client.namespace(NAMESPACE);
    let puts = (0..1_500).map(|n| namespace.put(format!("k{n}"), "value").into_future());
    for put in futures::future::join_all(puts).await {
        put.unwrap();
    }
    wait_healthy(&client, u32::from(nodes), LIMIT)
        .await
        .unwrap();
    (cluster, dir, client)
}

/// Corrupts the object while the process is stopped. The startup check does not notice.
async fn alter(cluster: &mut LocalCluster, dir: &tempfile::TempDir, name: &str) {
    cluster.stop_member(name).await.unwrap();
    let data = dir.path().join(name);
    let key = find(&data, Family::Objects, |key| key.ends_with(KEY.as_bytes()));
    overwrite(&data, Family::Objects, &key, b"?");
    serving::restart(cluster, name, LIMIT).await;
}

async fn primary(client: &Client) -> u64 {
    let shards = client.cluster().shards(Some(NAMESPACE)).await.unwrap();
    shards.shards[0].primary
}

async fn make_primary(client: &Client, node: u64) {
    if primary(client).await != node {
        let moved = client.cluster().transfer(NAMESPACE, 0, Some(node)).await;
        assert_eq!(moved.unwrap().primary, node);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn an_only_replica_with_an_unreadable_record_runs_no_retry_twice() {
    let (mut cluster, dir, client) = serving::cluster(1, 1, NAMESPACE, 1).await;
    let objects = client.namespace(NAMESPACE);
    let pay = |key: &'static str| objects.add(key, "", 1);
    pay("paid by key").idempotency_key("17").await.unwrap();
    let id = pay("paid by id").await.unwrap().request_id;

    cluster.kill("node-1").await.unwrap();
    serving::restart(&mut cluster, "node-1", LIMIT).await;
    objects.put("later", "v").await.unwrap();
    cluster.kill("node-1").await.unwrap();
    for key in ["paid by id", "paid by key"] {
        flip_record(&dir.path().join("node-1"), key);
    }
    for _ in 0..2 {
        serving::restart(&mut cluster, "node-1", LIMIT).await;
        for retry in [
            pay("paid by id").request_id(id),
            pay("paid by key").idempotency_key("17"),
        ] {
            let refused = retry.await;
            assert!(matches!(refused, Err(Error::Expired { .. })), "{refused:?}");
            assert!(refused.unwrap_err().to_string().contains("--dedup-age-ms"));
        }
        let paid = objects.get("paid by id").await.unwrap().unwrap();
        assert_eq!(paid.counter(""), Some(1));
        objects.put("new", "v").await.unwrap();
        cluster.kill("node-1").await.unwrap();
    }
    let alter = ["namespace", "alter", NAMESPACE, "--dedup-age-ms", "1000"];
    assert_eq!(
        run_cli::ask(&cluster.endpoints().join(","), &alter, b"").status,
        0
    );
    serving::restart(&mut cluster, "node-1", LIMIT).await;
    let polling = Polling::every_ms(100, LIMIT);
    while let Err(error) = pay("next").idempotency_key("18").await {
        pause!(polling, "the lost key never expires: {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn after_a_clean_stop_an_unreadable_record_costs_no_idempotency_key() {
    let (mut cluster, dir, client) = serving::cluster(1, 1, NAMESPACE, 1).await;
    let objects = client.namespace(NAMESPACE);
    let pay = |key: &'static str| objects.add("account", "", 1).idempotency_key(key);
    let marked = || objects.add("paid first", "", 1).idempotency_key("17");
    let first = marked().await.unwrap();
    pay("18").await.unwrap();
    cluster.stop_member("node-1").await.unwrap();
    flip_record(&dir.path().join("node-1"), "paid first");

    serving::restart(&mut cluster, "node-1", LIMIT).await;
    assert_eq!(marked().await.unwrap().pair, first.pair);
    pay("19").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn corruption_that_a_backup_finds_moves_the_primary() {
    let (cluster, dir, client, broken) = with_a_corrupt_primary().await;
    let backup = dir.path().join("backup");
    let args = ["backup", "create", backup.to_str().unwrap(), "--allow-gaps"];
    let polling = Polling::every_ms(100, LIMIT);
    while run_cli::ask(&cluster.endpoints().join(","), &args, b"").status != 0 {
        pause!(polling, "no backup succeeds");
    }
    assert_ne!(primary(&client).await, broken);
}

/// Also returns the id of the primary's node.
async fn with_a_corrupt_primary() -> (LocalCluster, tempfile::TempDir, Client, u64) {
    let (mut cluster, dir, client) = with_an_old_object(3).await;
    let nodes = client.cluster().nodes().await.unwrap().nodes;
    let broken = nodes
        .iter()
        .find(|node| node.name == "node-2")
        .unwrap()
        .node;
    // A secondary may lag, but a replica that has been primary has every record.
    make_primary(&client, broken).await;
    alter(&mut cluster, &dir, "node-2").await;
    wait_healthy(&client, 3, LIMIT).await.unwrap();
    make_primary(&client, broken).await;
    (cluster, dir, client, broken)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn failed_primary_is_replaced_and_rebuilt() {
    let (mut cluster, _dir, client, broken) = with_a_corrupt_primary().await;
    // The new value depends on the old one, which cannot be read there.
    client.namespace(NAMESPACE).put(KEY, "later").await.unwrap();
    assert_ne!(primary(&client).await, broken);
    let found = client.namespace(NAMESPACE).get(KEY).await.unwrap().unwrap();
    assert_eq!(found.value().unwrap(), "later");
    assert!(
        cluster.take_exited().is_empty(),
        "the node serves its other shards"
    );
    let log = std::fs::read_to_string(&cluster.member("node-2").unwrap().log).unwrap();
    assert!(log.contains("a copy has failed"), "{log}");

    // The replica is not promoted while it is corrupt.
    let polling = Polling::every_ms(100, LIMIT);
    while primary(&client).await != broken {
        let moved = client.cluster().transfer(NAMESPACE, 0, Some(broken)).await;
        pause!(polling, "the replica is not rebuilt: {moved:?}");
    }
    client.namespace(NAMESPACE).put(KEY, "again").await.unwrap();
    assert_eq!(primary(&client).await, broken, "it reads what it could not");
    assert!(cluster.take_exited().is_empty(), "no process was restarted");
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}
