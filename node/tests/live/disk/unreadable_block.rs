//! A compaction meets a block that cannot be read, and RocksDB takes no writes any more: started again by whoever starts processes,
//! the node serves on, and gets its copies again where others have them.

use crate::asked;
use crate::damage;
use crate::serving;
use crate::unreadable;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use understudy_client::Client;
use understudy_tools::local_cluster::ready::wait_whole;
use understudy_tools::local_cluster::{LocalCluster, http_get};

const LIMIT: Duration = Duration::from_secs(60);
const NAMESPACE: &str = "default";
const NODE: &str = "node-2";

async fn plant(cluster: &mut LocalCluster, folder: &tempfile::TempDir) {
    cluster.stop_member(NODE).await.unwrap();
    // With nothing left in its journal. Otherwise the start itself may meet the block, and notes it without ending.
    damage::raw(&folder.path().join(NODE), |_| {});
    unreadable::plant(&folder.path().join(NODE));
    cluster.restart(NODE).unwrap();
}

/// Starts the node again, as an agent or systemd does, once it ended by itself; its log until then.
async fn starts_again(cluster: &mut LocalCluster) -> String {
    let began = Instant::now();
    let status = loop {
        if let Some((name, status)) = cluster.ended().pop() {
            assert_eq!(name, NODE);
            break status;
        }
        assert!(began.elapsed() < LIMIT, "it does not end");
        sleep(Duration::from_millis(50)).await;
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
async fn a_node_with_an_unreadable_block_gets_its_copies_again_by_itself() {
    let (mut cluster, folder, client) = serving::cluster(1, 3, NAMESPACE, 4).await;
    write(&client, 1).await;
    let store = status(&cluster).await["store"].clone();
    plant(&mut cluster, &folder).await;

    let said = starts_again(&mut cluster).await;
    assert!(said.contains("error: the store is damaged ("), "{said}");
    cluster.wait_member_ready(NODE, LIMIT).await.unwrap();
    assert_eq!(
        status(&cluster).await["store"],
        store,
        "it is kept at first"
    );
    write(&client, 2).await;

    let said = starts_again(&mut cluster).await;
    assert!(said.contains("error: other nodes have all"), "{said}");
    cluster.wait_member_ready(NODE, LIMIT).await.unwrap();
    assert_ne!(status(&cluster).await["store"], store);
    assert!(
        folder
            .path()
            .join(NODE)
            .join("store.damaged-1/DAMAGED")
            .exists()
    );
    write(&client, 3).await;
    wait_whole(&client, 3, LIMIT).await.unwrap();

    // Alone it has everything. The others stop cleanly: killed before it is a witness of their leases, they would be waited for.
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
async fn the_only_copies_are_kept_in_a_store_with_an_unreadable_block() {
    let (mut cluster, folder, client) = serving::cluster(1, 2, NAMESPACE, 4).await;
    let args = [
        "namespace",
        "create",
        "alone",
        "--shards",
        "8",
        "--copies",
        "1",
    ];
    let made = asked::ask(&cluster.endpoints().join(","), &args, b"");
    assert_eq!(made.status, 0, "{}{}", made.stdout, made.stderr);
    let alone = client.namespace("alone");
    for n in 0..40 {
        alone.put(format!("k{n}"), "value").await.unwrap();
    }
    let store = status(&cluster).await["store"].clone();
    plant(&mut cluster, &folder).await;
    starts_again(&mut cluster).await;
    cluster.wait_member_ready(NODE, LIMIT).await.unwrap();

    // Longer than nothing must have needed a store that is given up.
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(15) {
        for n in 0..40 {
            let key = format!("k{n}");
            assert!(alone.get(key.clone()).await.unwrap().is_some(), "{key}");
            alone.put(key, "later").await.unwrap();
        }
        assert!(cluster.ended().is_empty());
        sleep(Duration::from_millis(500)).await;
    }
    let status = status(&cluster).await;
    assert_eq!(status["store"], store);
    let why = status["conditions"]["store"]["why"].as_str().unwrap();
    assert!(why.contains("has its primary there"), "{why}");
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}
