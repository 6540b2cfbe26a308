//! A backup while a primary dies, and of a cluster that no restore could take in.

use super::run;
use crate::real;
use serde_json::Value;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_client::Client;
use understudy_proto::v1::NamespacePolicy;
use understudy_tools::local_cluster::Shape;
use understudy_tools::local_cluster::ready::{START_LIMIT, patient_client, wait_whole};

const OBJECTS: usize = 12;

/// The shard whose file is being written.
async fn being_read(backup: &Path) -> u64 {
    let began = Instant::now();
    loop {
        let files = std::fs::read_dir(backup).into_iter().flatten().flatten();
        let names = files.map(|file| file.file_name().to_string_lossy().into_owned());
        let shards = names.filter_map(|name| name.strip_prefix("shard-")?.parse().ok());
        if let Some(newest) = shards.max() {
            return newest;
        }
        assert!(began.elapsed() < START_LIMIT, "no shard is read");
        sleep(Duration::from_millis(20)).await;
    }
}

async fn primary_of(client: &Client, shard: u64) -> String {
    let shards = client.cluster().shards(None).await.unwrap().shards;
    let row = shards.iter().find(|row| row.shard == shard).unwrap();
    let nodes = client.cluster().nodes().await.unwrap().nodes;
    let node = nodes.iter().find(|node| node.node == row.primary);
    node.unwrap().name.clone()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_shard_whose_primary_dies_is_read_again() {
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("b");
    let place = backup.to_str().unwrap().to_string();
    let (mut cluster, _folder) = real::cluster(1, 3, &[]).await;
    let endpoints = cluster.endpoints();
    let client = patient_client(endpoints.clone()).await.unwrap();
    let policy = NamespacePolicy {
        shards: 2,
        copies: 3,
        ..NamespacePolicy::default()
    };
    let made = client.cluster().create_namespace("n", policy, false).await;
    made.unwrap();
    wait_whole(&client, 3, START_LIMIT).await.unwrap();
    for number in 0..OBJECTS {
        let large = vec![number as u8; 900_000];
        let put = client.namespace("n").put(format!("k{number}"), large);
        // Else the failover may cut it off.
        assert_eq!(put.copies(2).send().await.unwrap().copies_durable, 2);
    }
    // Slowly enough that the primary dies before its shard was read.
    let asked = endpoints.clone();
    let making = tokio::spawn(async move {
        let slowly = ["--bytes-per-second", "1048576", "-o", "json"];
        let args = [&["backup", "create", &*place][..], &slowly].concat();
        run(&asked, &args).await
    });
    let shard = being_read(&backup).await;
    let primary = primary_of(&client, shard).await;
    cluster.kill(&primary).await.unwrap();
    let made = making.await.unwrap();
    assert_eq!(made.status, 0, "{}", made.stderr);
    let told: Value = serde_json::from_str(&made.stdout).unwrap();
    assert_eq!(told["objects"], OBJECTS);
    let lacks = told["lacks"].to_string();
    assert!(lacks.contains("got another primary"), "{lacks}");
    let verified = run(&[], &["backup", "verify", backup.to_str().unwrap()]).await;
    assert_eq!(verified.status, 0, "{}", verified.stderr);
}

/// Whether their node answers or not: they may still be in its log, where no backup reads them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_backup_names_the_shard_whose_cut_off_writes_have_not_come_back() {
    let (mut cluster, folder) = real::cluster(1, 2, &[]).await;
    let endpoints = cluster.endpoints();
    let client = patient_client(endpoints.clone()).await.unwrap();
    let policy = NamespacePolicy {
        shards: 1,
        copies: 2,
        ..NamespacePolicy::default()
    };
    let made = client.cluster().create_namespace("n", policy, false).await;
    made.unwrap();
    wait_whole(&client, 2, START_LIMIT).await.unwrap();
    let row = async || {
        client
            .cluster()
            .shards(Some("n"))
            .await
            .unwrap()
            .shards
            .remove(0)
    };
    let until_cuts = async |open: bool| {
        let began = Instant::now();
        while row().await.open_cuts.is_empty() == open {
            assert!(began.elapsed() < START_LIMIT, "{:?}", row().await);
            sleep(Duration::from_millis(50)).await;
        }
    };
    let lacks = async |name: &str| {
        let place = folder.path().join(name);
        let args = ["backup", "create", place.to_str().unwrap(), "-o", "json"];
        let made = run(&endpoints, &args).await;
        assert_eq!(made.status, 0, "{}", made.stderr);
        serde_json::from_str::<Value>(&made.stdout).unwrap()["lacks"].to_string()
    };
    client.namespace("n").put("k", "v").copies(1).await.unwrap();
    let primary = primary_of(&client, row().await.shard).await;
    cluster.kill(&primary).await.unwrap();
    until_cuts(true).await;
    let told = lacks("open").await;
    assert!(told.contains("shard 0 of n waits for writes"), "{told}");

    cluster.restart(&primary).unwrap();
    until_cuts(false).await;
    let told = lacks("closed").await;
    assert!(!told.contains("waits for writes"), "{told}");
}

/// 64 sites with long names take 16 KiB, and all namespaces have to fit in 2 MiB.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_backup_that_no_restore_would_take_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("b");
    let place = backup.to_str().unwrap();
    let shape = Shape {
        sites: vec![("here".to_string(), 1)],
        ..real::shape(1, 1, &folder.path().join("cluster"))
    };
    let cluster = real::start(&shape).await;
    let endpoints = cluster.endpoints();
    let client = patient_client(endpoints.clone()).await.unwrap();
    let others = (1..64).map(|number| format!("{number:0>255}"));
    let sites: Vec<String> = others.chain(["here".to_string()]).collect();
    for number in 0..130 {
        let policy = NamespacePolicy {
            shards: 1,
            copies: 1,
            sites: sites.clone(),
            ..NamespacePolicy::default()
        };
        let (cluster, name) = (client.cluster(), format!("n{number}"));
        let made = cluster.create_namespace(&name, policy, false).await;
        made.unwrap();
    }
    wait_whole(&client, 1, START_LIMIT).await.unwrap();
    let refused = run(&endpoints, &["backup", "create", place]).await;
    assert_eq!(refused.status, 1, "{}", refused.stderr);
    let told = &refused.stderr;
    assert!(
        told.contains("could not be restored") && told.contains("delete namespaces"),
        "{told}"
    );
    let verified = run(&[], &["backup", "verify", place]).await;
    assert!(
        verified.stderr.contains("was interrupted"),
        "{}",
        verified.stderr
    );
    // With fewer it is made in the same place.
    for number in 0..10 {
        let name = format!("n{number}");
        let deleted = run(&endpoints, &["namespace", "delete", &name]).await;
        assert_eq!(deleted.status, 0, "{}", deleted.stderr);
    }
    let made = run(&endpoints, &["backup", "create", place]).await;
    assert_eq!(made.status, 0, "{}", made.stderr);
}
