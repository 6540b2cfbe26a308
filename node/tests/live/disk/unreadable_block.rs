//! Tests a compaction that hits an unreadable block, after which RocksDB accepts no writes. Once its supervisor
//! restarts it, the node keeps serving, and rebuilds its replicas where other nodes have them.

use crate::damage;
use crate::polling::{Polling, pause};
use crate::run_cli;
use crate::serving;
use crate::unreadable;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use understudy_client::Client;
use understudy_devcluster::local_cluster::ready::wait_healthy;
use understudy_devcluster::local_cluster::{LocalCluster, http_get};

const LIMIT: Duration = Duration::from_secs(60);
const NAMESPACE: &str = "default";
const NODE: &str = "node-2";

async fn plant(cluster: &mut LocalCluster, dir: &tempfile::TempDir) {
    cluster.stop_member(NODE).await.unwrap();
    // Flush the journal first. Otherwise startup itself may hit the block, and record the damage without exiting.
    damage::raw(&dir.path().join(NODE), |_| {});
    unreadable::plant(&dir.path().join(NODE));
    cluster.restart(NODE).unwrap();
}

/// Waits for the node to exit, and restarts it as an agent or systemd would. Returns its log up to the exit.
async fn restart_after_exit(cluster: &mut LocalCluster) -> String {
    let polling = Polling::every_ms(50, LIMIT);
    let status = loop {
        if let Some((name, status)) = cluster.take_exited().pop() {
            assert_eq!(name, NODE);
            break status;
        }
        pause!(polling, "it does not end");
    };
    assert_eq!(status.code(), Some(1));
    let log = std::fs::read_to_string(&cluster.member(NODE).unwrap().log).unwrap();
    cluster.restart(NODE).unwrap();
    log
}

async fn status(cluster: &LocalCluster) -> serde_json::Value {
    let port = cluster.member(NODE).unwrap().ports.admin;
    let (_, text) = http_get(port, "/status").await.unwrap();
    serde_json::from_str(&text).unwrap()
}

async fn write(client: &Client, round: u32) {
    for n in 0..20 {
        let key = format!("{round}-{n}");
        client.namespace(NAMESPACE).put(key, "value").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_node_with_an_unreadable_block_gets_its_replicas_again_by_itself() {
    let (mut cluster, dir, client) = serving::cluster(1, 3, NAMESPACE, 4).await;
    write(&client, 1).await;
    let store = status(&cluster).await["store"].clone();
    plant(&mut cluster, &dir).await;

    let log = restart_after_exit(&mut cluster).await;
    assert!(log.contains("error: the store is damaged ("), "{log}");
    cluster.wait_member_ready(NODE, LIMIT).await.unwrap();
    assert_eq!(
        status(&cluster).await["store"],
        store,
        "it is kept at first"
    );
    write(&client, 2).await;

    let log = restart_after_exit(&mut cluster).await;
    assert!(log.contains("error: other nodes have all"), "{log}");
    cluster.wait_member_ready(NODE, LIMIT).await.unwrap();
    assert_ne!(status(&cluster).await["store"], store);
    assert!(
        dir.path()
            .join(NODE)
            .join("store.damaged-1/DAMAGED")
            .exists()
    );
    write(&client, 3).await;
    wait_healthy(&client, 3, LIMIT).await.unwrap();

    // The node can serve everything alone. The others stop cleanly: if they were killed before it is a witness of their
    // leases, the failover would wait for them.
    cluster.stop_member("node-1").await.unwrap();
    cluster.stop_member("node-3").await.unwrap();
    for round in 1..=3 {
        let found = client.namespace(NAMESPACE).get(format!("{round}-7")).await;
        assert!(found.unwrap().is_some(), "{round}");
    }
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn the_only_replicas_are_kept_in_a_store_with_an_unreadable_block() {
    let (mut cluster, dir, client) = serving::cluster(1, 2, NAMESPACE, 4).await;
    let args = [
        "namespace",
        "create",
        "alone",
        "--shards",
        "8",
        "--copies",
        "1",
    ];
    let made = run_cli::ask(&cluster.endpoints().join(","), &args, b"");
    assert_eq!(made.status, 0, "{}{}", made.stdout, made.stderr);
    let alone = client.namespace("alone");
    for n in 0..40 {
        alone.put(format!("k{n}"), "value").await.unwrap();
    }
    let store = status(&cluster).await["store"].clone();
    plant(&mut cluster, &dir).await;
    restart_after_exit(&mut cluster).await;
    cluster.wait_member_ready(NODE, LIMIT).await.unwrap();

    // Run for longer than the time after which an unneeded damaged store is discarded.
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(15) {
        for n in 0..40 {
            let key = format!("k{n}");
            assert!(alone.get(key.clone()).await.unwrap().is_some(), "{key}");
            alone.put(key, "later").await.unwrap();
        }
        assert!(cluster.take_exited().is_empty());
        sleep(Duration::from_millis(500)).await;
    }
    let status = status(&cluster).await;
    assert_eq!(status["store"], store);
    let why = status["conditions"]["store"]["why"].as_str().unwrap();
    assert!(why.contains("has its primary there"), "{why}");
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}
