//! Tests replica comparison on real processes. Objects on one disk that differ from the log are found, by the command
//! and by the background scrub, and repaired while writes continue.

use crate::damage::{find, overwrite, raw};
use crate::polling::{Polling, pause};
use crate::{cluster, run_cli, serving};
use serde_json::{Value, json};
use std::future::IntoFuture;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use tonic::transport::Endpoint;
use understudy_client::Client;
use understudy_devcluster::local_cluster::LocalCluster;
use understudy_proto::v1::{VerifyRequest, objects_client::ObjectsClient};
use understudy_store::storage::keys::Family;

const LIMIT: Duration = Duration::from_secs(60);
const NAMESPACE: &str = "default";
const NODES: u16 = 3;
/// More than a page of objects, and more than the records that the startup check covers.
const OBJECTS: usize = 3_000;

fn key(number: usize) -> String {
    format!("k{number:05}")
}

async fn write_all(client: &Client, value: &'static str) {
    let namespace = client.namespace(NAMESPACE);
    let puts = (0..OBJECTS).map(|n| namespace.put(key(n), value).into_future());
    for put in futures::future::join_all(puts).await {
        put.unwrap();
    }
}

async fn primary(client: &Client) -> u64 {
    let shards = client.cluster().shards(Some(NAMESPACE)).await.unwrap();
    shards.shards[0].primary
}

async fn node_of(client: &Client, name: &str) -> u64 {
    let nodes = client.cluster().nodes().await.unwrap().nodes;
    nodes.iter().find(|node| node.name == name).unwrap().node
}

fn verify(cluster: &LocalCluster) -> (i32, Value) {
    let ended = run_cli::ask(
        &cluster.endpoints().join(","),
        &["cluster", "verify", "-n", NAMESPACE, "-o", "json"],
        b"",
    );
    let document = serde_json::from_str(&ended.stdout);
    (
        ended.status,
        document.unwrap_or_else(|_| panic!("{}", ended.stderr)),
    )
}

/// Corrupts the store of a stopped node: deletes `lost`, and gives `other` the contents of `third`.
fn alter(data: &std::path::Path, lost: &str, other: &str, third: &str) {
    let of = |name: &str| find(data, Family::Objects, |key| key.ends_with(name.as_bytes()));
    let (lost, other, third) = (of(lost), of(other), of(third));
    let mut contents = Vec::new();
    raw(data, |db| {
        let family = db.cf_handle(Family::Objects.name()).unwrap();
        db.delete_cf(family, lost).unwrap();
        contents = db.get_cf(family, third).unwrap().unwrap();
    });
    overwrite(data, Family::Objects, &other, &contents);
}

async fn restart_altered(cluster: &mut LocalCluster, dir: &tempfile::TempDir, name: &str) {
    cluster.stop_member(name).await.unwrap();
    alter(&dir.path().join(name), &key(17), &key(1_500), &key(16));
    serving::restart(cluster, name, LIMIT).await;
}

/// Repeats the comparison until its result matches. A primary includes only replicas that it heard from recently.
async fn until_found(cluster: &LocalCluster, is: impl Fn(&Value) -> bool) -> (i32, Value) {
    let polling = Polling::every_ms(100, LIMIT);
    loop {
        let (status, found) = verify(cluster);
        if is(&found["shards"][0]) {
            return (status, found);
        }
        pause!(polling, "{found:#}");
    }
}

async fn until_consistent(cluster: &LocalCluster) -> Value {
    let began = Instant::now();
    loop {
        let (status, found) = verify(cluster);
        if status == 0 {
            return found;
        }
        if began.elapsed() >= LIMIT {
            let logs = cluster
                .members()
                .iter()
                .map(|member| std::fs::read_to_string(&member.log));
            let logs: Vec<String> = logs.filter_map(Result::ok).collect();
            let rows = run_cli::ask(
                &cluster.endpoints().join(","),
                &["cluster", "shards", "--all", "-o", "json"],
                b"",
            );
            panic!("{found:#}\n{}\n{}", rows.stdout, logs.join("\n"));
        }
        sleep(Duration::from_millis(200)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn diverged_objects_are_found_and_repaired() {
    let (mut cluster, dir, client) = serving::cluster(1, NODES, NAMESPACE, 1).await;
    write_all(&client, "as it was").await;
    // The startup check covers the last 1,000 records, so these must not touch the objects that are corrupted.
    for n in 2_000..OBJECTS {
        let namespace = client.namespace(NAMESPACE);
        namespace.put(key(n), "later").await.unwrap();
    }
    let found = until_consistent(&cluster).await;
    assert_eq!(found["shards"][0]["objects"], json!(OBJECTS));

    // Corrupt a secondary. The command finds the difference, and the primary has the replica rebuilt.
    let names = ["node-1", "node-2", "node-3"];
    let leads = primary(&client).await;
    let mut others = Vec::new();
    for name in names {
        if node_of(&client, name).await != leads {
            others.push(name);
        }
    }
    restart_altered(&mut cluster, &dir, others[0]).await;
    serving::until_healthy(&client, NODES, LIMIT).await;
    let node = node_of(&client, others[0]).await;
    let (status, found) = until_found(&cluster, |shard| {
        let copies = shard["copies"].as_array().unwrap();
        copies
            .iter()
            .any(|replica| replica["differing"] != json!(0))
    })
    .await;
    assert_eq!(status, 1, "{found:#}");
    let copies = found["shards"][0]["copies"].as_array().unwrap();
    let altered = copies
        .iter()
        .find(|replica| replica["node"] == json!(node))
        .unwrap();
    // Objects after the first difference are compared once the replica is rebuilt.
    assert_eq!(altered["keys"][0], json!(key(17)), "{found:#}");
    let fine = copies
        .iter()
        .find(|replica| replica["node"] != json!(node))
        .unwrap();
    assert_eq!(fine["differing"], json!(0), "{found:#}");
    client
        .namespace(NAMESPACE)
        .put("meanwhile", "written")
        .await
        .unwrap();
    until_consistent(&cluster).await;
    assert_eq!(primary(&client).await, leads);

    // Corrupt the primary. Two replicas outvote it, so it hands over and is rebuilt.
    let moved = client.cluster().transfer(NAMESPACE, 0, Some(node)).await;
    assert_eq!(moved.unwrap().primary, node);
    restart_altered(&mut cluster, &dir, others[0]).await;
    serving::until_healthy(&client, NODES, LIMIT).await;
    if primary(&client).await != node {
        let moved = client.cluster().transfer(NAMESPACE, 0, Some(node)).await;
        assert_eq!(moved.unwrap().primary, node);
    }
    let (status, found) =
        until_found(&cluster, |shard| shard["primary_differs"] != json!([])).await;
    assert_eq!(status, 1, "{found:#}");
    // The primary may hand over before the next page is compared, and is then listed among the replicas. Also, a
    // replica that responds too late for a page has no vote on it.
    let differs = &found["shards"][0]["primary_differs"];
    let copies = found["shards"][0]["copies"].as_array().unwrap().iter();
    let mut copies = copies.filter(|replica| replica["node"] != json!(node));
    let first = match copies.all(|replica| replica["keys"][0] == json!(key(17))) {
        true => key(17),
        false => key(1_500),
    };
    assert_eq!(differs[0], json!(first), "{found:#}");
    until_consistent(&cluster).await;
    assert_ne!(primary(&client).await, node);
    let read = client.namespace(NAMESPACE).get(key(17)).await.unwrap();
    assert_eq!(read.unwrap().value().unwrap(), "as it was");
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn the_scrub_in_the_background_finds_it_by_itself() {
    let (mut cluster, dir) = cluster::cluster(1, NODES, &["--scrub-every-ms=1000"]).await;
    let client = serving::namespace(&cluster, NODES, NAMESPACE, 1).await;
    write_all(&client, "as it was").await;
    for n in 2_000..OBJECTS {
        let namespace = client.namespace(NAMESPACE);
        namespace.put(key(n), "later").await.unwrap();
    }
    let mut other = "node-1";
    if node_of(&client, other).await == primary(&client).await {
        other = "node-2";
    }
    restart_altered(&mut cluster, &dir, other).await;
    let log = |cluster: &LocalCluster, name: &str| {
        std::fs::read_to_string(&cluster.member(name).unwrap().log).unwrap()
    };
    let polling = Polling::every_ms(100, LIMIT);
    let has_logged =
        |name: &&str| log(&cluster, name).contains("a copy has other objects than its primary");
    while !["node-1", "node-2", "node-3"].iter().any(has_logged) {
        pause!(polling, "nobody found it");
    }
    until_consistent(&cluster).await;
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn only_the_trusted_node_wins_a_tie() {
    let (mut cluster, dir, client) = serving::cluster(1, 2, NAMESPACE, 1).await;
    let namespace = client.namespace(NAMESPACE);
    write_all(&client, "as it was").await;
    for n in 2_000..OBJECTS {
        namespace.put(key(n), "later").await.unwrap();
    }
    until_consistent(&cluster).await;
    restart_altered(&mut cluster, &dir, "node-2").await;
    let make_primary = async |name| {
        serving::until_healthy(&client, 2, LIMIT).await;
        let node = node_of(&client, name).await;
        if primary(&client).await != node {
            let moved = client.cluster().transfer(NAMESPACE, 0, Some(node)).await;
            assert_eq!(moved.unwrap().primary, node);
        }
        until_found(&cluster, |shard| {
            shard["copies"][0]["differing"] == json!(2)
        })
        .await;
    };
    let trust_node_1 = || {
        let command = ["cluster", "verify", "0", "--trust", "node-1"];
        run_cli::ask(&cluster.endpoints().join(","), &command, b"")
    };

    make_primary("node-2").await;
    let refused = trust_node_1();
    assert!(
        refused.stderr.contains("not the trusted node"),
        "{}",
        refused.stderr
    );
    // The primary can also change after the client has checked it.
    let request = VerifyRequest {
        namespace: NAMESPACE.to_string(),
        primary_wins: true,
        trusted_node: node_of(&client, "node-1").await,
        ..VerifyRequest::default()
    };
    let endpoint = Endpoint::from_shared(cluster.member("node-1").unwrap().endpoint());
    let mut objects = ObjectsClient::new(endpoint.unwrap().connect_lazy());
    assert!(objects.verify(request).await.unwrap().get_ref().copies[0].differing > 0);

    make_primary("node-1").await;
    let repaired = trust_node_1();
    assert!(repaired.status == 1 && repaired.stderr.contains("is now rebuilt"));
    let found = until_consistent(&cluster).await;
    assert_eq!(found["shards"][0]["objects"], json!(OBJECTS));
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}
