//! Tests backups under faults: a primary dies, orphans are outstanding, or the tables are large.

use super::run;
use crate::polling::{Polling, pause};
use crate::{cluster, serving};
use serde_json::Value;
use std::path::Path;
use understudy_client::Client;
use understudy_devcluster::local_cluster::Shape;
use understudy_devcluster::local_cluster::ready::{START_TIMEOUT, control_client, wait_healthy};
use understudy_proto::v1::NamespacePolicy;
use understudy_proto::v1::namespace_policy::Mode;

const OBJECTS: usize = 12;

/// Waits for the first shard file, and returns the shard that is being backed up.
async fn being_read(backup: &Path) -> u64 {
    let polling = Polling::every_ms(20, START_TIMEOUT);
    loop {
        let files = std::fs::read_dir(backup).into_iter().flatten().flatten();
        let names = files.map(|file| file.file_name().to_string_lossy().into_owned());
        let shards = names.filter_map(|name| name.strip_prefix("shard-")?.parse().ok());
        if let Some(newest) = shards.max() {
            return newest;
        }
        pause!(polling, "no shard is read");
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
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("b");
    let backup_path = backup.to_str().unwrap().to_string();
    let (mut cluster, _dir) = cluster::cluster(1, 3, &[]).await;
    let endpoints = cluster.endpoints();
    let client = control_client(endpoints.clone()).await.unwrap();
    let policy = serving::policy(2, 3);
    serving::create(&client, 3, "n", policy).await;
    for number in 0..OBJECTS {
        let large = vec![number as u8; 900_000];
        let put = client.namespace("n").put(format!("k{number}"), large);
        // Wait for the other replicas, or the failover may lose the write.
        assert_eq!(put.copies(2).send().await.unwrap().copies_durable, 2);
    }
    // Throttle the backup, so that the primary dies before its shard has been read.
    let targets = endpoints.clone();
    let making = tokio::spawn(async move {
        let slowly = [
            "--bytes-per-second",
            "1048576",
            "--allow-gaps",
            "-o",
            "json",
        ];
        let args = [&["backup", "create", &*backup_path][..], &slowly].concat();
        run(&targets, &args).await
    });
    let shard = being_read(&backup).await;
    let primary = primary_of(&client, shard).await;
    cluster.kill(&primary).await.unwrap();
    let made = making.await.unwrap();
    assert_eq!(made.status, 0, "{}", made.stderr);
    let report: Value = serde_json::from_str(&made.stdout).unwrap();
    assert_eq!(report["objects"], OBJECTS);
    let lacks = report["lacks"].to_string();
    assert!(lacks.contains("got another primary"), "{lacks}");
    let verified = run(&[], &["backup", "verify", backup.to_str().unwrap()]).await;
    assert_eq!(verified.status, 0, "{}", verified.stderr);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_hand_over_during_a_backup_is_no_gap() {
    let (cluster, dir) = cluster::cluster(1, 3, &[]).await;
    let endpoints = cluster.endpoints();
    let client = control_client(endpoints.clone()).await.unwrap();
    serving::create(&client, 3, "n", serving::policy(1, 3)).await;
    serving::create(&client, 3, "o", serving::policy(1, 3)).await;
    for number in 0..6 {
        client
            .namespace("n")
            .put(format!("k{number}"), vec![1; 900_000])
            .await
            .unwrap();
    }
    client.namespace("o").put("k", "v").await.unwrap();
    let backup = dir.path().join("b");
    let path = backup.to_str().unwrap();
    let slowly = [
        "backup",
        "create",
        path,
        "--bytes-per-second",
        "1048576",
        "-o",
        "json",
    ];
    let (made, ()) = tokio::join!(run(&endpoints, &slowly), async {
        being_read(&backup).await;
        client.cluster().transfer("o", 0, None).await.unwrap();
    });
    assert_eq!(made.status, 0, "{}", made.stderr);
    assert_eq!(
        serde_json::from_str::<Value>(&made.stdout).unwrap()["objects"],
        7
    );
    let verified = run(&[], &["backup", "verify", path]).await;
    assert_eq!(verified.status, 0, "{}", verified.stderr);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_forced_promotion_of_an_in_sync_shard_during_a_backup_is_a_gap() {
    let (mut cluster, dir) = cluster::cluster(1, 3, &[]).await;
    let endpoints = cluster.endpoints();
    let client = control_client(endpoints.clone()).await.unwrap();
    serving::create(&client, 3, "n", serving::policy(1, 1)).await;
    let policy = serving::with_mode(Mode::InSync, 1, serving::policy(1, 2));
    serving::create(&client, 3, "o", policy).await;
    for number in 0..OBJECTS {
        let put = client
            .namespace("n")
            .put(format!("k{number}"), vec![1; 900_000]);
        put.await.unwrap();
    }
    // Only the primary has the write, and only the other replica returns.
    let row = serving::shards(&client, "o").await.remove(0);
    let nodes = client.cluster().nodes().await.unwrap().nodes;
    let node = |id: u64| nodes.iter().find(|node| node.node == id).unwrap();
    let (primary, stale) = (node(row.primary), node(row.secondaries[0]));
    cluster.kill(&stale.name).await.unwrap();
    client.namespace("o").put("k", "v").await.unwrap();
    cluster.kill(&primary.name).await.unwrap();
    cluster.restart(&stale.name).unwrap();
    let polling = Polling::every_ms(50, START_TIMEOUT);
    loop {
        let nodes = client.cluster().nodes().await.unwrap().nodes;
        let is = |id, state| nodes.iter().any(|it| it.node == id && it.state == state);
        if is(primary.node, "down") && is(stale.node, "up") {
            break;
        }
        pause!(polling, "{nodes:?}");
    }

    let backup = dir.path().join("b");
    let path = backup.to_str().unwrap();
    let slowly = ["backup", "create", path, "--bytes-per-second=1048576"];
    let (made, ()) = tokio::join!(run(&endpoints, &slowly), async {
        being_read(&backup).await;
        let promote = [
            "cluster",
            "promote",
            "--all",
            "--old-primaries-stopped",
            "-o",
            "json",
        ];
        let shown = run(&endpoints, &promote).await;
        let shown: Value = serde_json::from_str(&shown.stdout).unwrap();
        let confirm = ["--force", "--lose-from", shown["state"].as_str().unwrap()];
        let forced = run(&endpoints, &[&promote[..], &confirm].concat()).await;
        assert_eq!(forced.status, 0, "{}", forced.stderr);
    });
    assert_eq!(made.status, 1, "{}", made.stderr);
    let output = made.stdout + &made.stderr;
    assert!(output.contains("of o got another primary"), "{output}");
}

/// Whether or not their node responds, such writes may still be in its log, where no backup reads them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn backup_names_shards_with_outstanding_orphans() {
    let (mut cluster, dir) = cluster::cluster(1, 2, &[]).await;
    let endpoints = cluster.endpoints();
    let client = control_client(endpoints.clone()).await.unwrap();
    let policy = serving::policy(1, 2);
    serving::create(&client, 2, "n", policy).await;
    let row = async || serving::shards(&client, "n").await.remove(0);
    let until_cuts = async |open: bool| {
        let polling = Polling::every_ms(50, START_TIMEOUT);
        while row().await.open_cuts.is_empty() == open {
            pause!(polling, "{:?}", row().await);
        }
    };
    let lacks = async |name: &str| {
        let backup_path = dir.path().join(name);
        let args = [
            "backup",
            "create",
            backup_path.to_str().unwrap(),
            "-o",
            "json",
        ];
        let made = run(&endpoints, &args).await;
        assert_eq!(made.status, i32::from(name == "open"), "{}", made.stderr);
        serde_json::from_str::<Value>(&made.stdout).unwrap()["lacks"].to_string()
    };
    client.namespace("n").put("k", "v").copies(1).await.unwrap();
    let primary = primary_of(&client, row().await.shard).await;
    cluster.kill(&primary).await.unwrap();
    until_cuts(true).await;
    let report = lacks("open").await;
    assert!(report.contains("shard 0 of n waits for writes"), "{report}");

    cluster.restart(&primary).unwrap();
    until_cuts(false).await;
    let report = lacks("closed").await;
    assert!(!report.contains("waits for writes"), "{report}");
}

/// 64 sites with long names take 16 KiB, so the namespaces do not fit in one command to the managers.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_backup_with_large_tables_is_restored() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("b");
    let backup_path = backup.to_str().unwrap();
    let shape = Shape {
        sites: vec![("here".to_string(), 1)],
        ..cluster::shape(1, 1, &dir.path().join("cluster"))
    };
    let cluster = cluster::start(&shape).await;
    let endpoints = cluster.endpoints();
    let client = control_client(endpoints.clone()).await.unwrap();
    let others = (1..64).map(|number| format!("{number:0>255}"));
    let sites: Vec<String> = others.chain(["here".to_string()]).collect();
    for number in 0..130 {
        let policy = NamespacePolicy {
            sites: sites.clone(),
            ..serving::policy(1, 1)
        };
        serving::start_creating(&client, &format!("n{number}"), policy).await;
    }
    wait_healthy(&client, 1, START_TIMEOUT).await.unwrap();
    let made = run(&endpoints, &["backup", "create", backup_path]).await;
    assert_eq!(made.status, 0, "{}", made.stderr);
    drop((client, cluster));

    let shape = Shape {
        sites: shape.sites,
        ..cluster::shape(1, 1, &dir.path().join("new"))
    };
    let cluster = cluster::start(&shape).await;
    let restored = run(&cluster.endpoints(), &["restore", backup_path]).await;
    assert_eq!(restored.status, 0, "{}", restored.stderr);
    let written = run(&cluster.endpoints(), &["put", "-n", "n129", "key", "value"]).await;
    assert_eq!(written.status, 0, "{}", written.stderr);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_backup_names_a_shard_that_has_too_few_replicas_to_serve() {
    let (mut cluster, dir) = cluster::cluster(1, 2, &[]).await;
    let client = control_client(cluster.endpoints()).await.unwrap();
    let policy = serving::with_mode(Mode::InSync, 2, serving::policy(1, 2));
    serving::create(&client, 2, "n", policy).await;
    let shard = serving::shards(&client, "n").await[0].shard;
    cluster
        .kill(&primary_of(&client, shard).await)
        .await
        .unwrap();
    let polling = Polling::every_ms(50, START_TIMEOUT);
    while !serving::shards(&client, "n").await[0].below_min_in_sync {
        pause!(polling, "the shard fails over");
    }
    let backup = dir.path().join("b");
    let create = [
        "backup",
        "create",
        backup.to_str().unwrap(),
        "--deadline-ms=2000",
    ];
    let made = run(&cluster.endpoints(), &create).await;
    assert!(
        made.status == 5 && made.stderr.contains("too few replicas in sync"),
        "{}",
        made.stderr
    );
}
