//! Tests that a running backup and a chain hold the logs, and that their holds end.

use super::chains::{json, now, status, until_newest_level};
use super::one_namespace::{export, fail, succeed};
use super::since::next_second;
use super::transactions::create_bank;
use crate::polling::{Polling, pause};
use crate::running::Running;
use crate::{cluster, run_cli, serving};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::time::Duration;
use understudy_client::{Client, Namespace};
use understudy_devcluster::local_cluster::ready::{START_TIMEOUT, control_client};
use understudy_devcluster::local_cluster::{LocalCluster, http_get};
use understudy_proto::limits::LOG_HOLDS_MAX;
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::v1::{HoldLogsRequest, NamespacePolicy};

const NAMES: [&str; 2] = ["bank", "shop"];

fn keys(index: u32) -> impl Iterator<Item = String> {
    let all = (0..1_000).map(|number| format!("k{number}"));
    all.filter(move |key| shard_index(key.as_bytes(), 2) == index)
}

/// Starts a cluster with two namespaces of two shards with short logs. Only `bank` has transactions.
async fn start() -> (LocalCluster, tempfile::TempDir, Client) {
    let (cluster, dir) = cluster::cluster(1, 2, &[]).await;
    let client = control_client(cluster.endpoints()).await.unwrap();
    until_newest_level(&client).await;
    let policy = NamespacePolicy {
        log_bytes: 256 * 1024,
        ..serving::policy(2, 2)
    };
    create_bank(&client, 2, policy.clone()).await;
    serving::create(&client, 2, "shop", policy).await;
    (cluster, dir, client)
}

/// Writes several times the size of the log to shard 0.
async fn turn_over(objects: &Namespace) {
    let key = keys(0).next().unwrap();
    for round in 0..8 {
        objects
            .put(key.clone(), vec![round; 80_000])
            .copies(1)
            .await
            .unwrap();
    }
}

async fn turn_over_until_trimmed(objects: &Namespace) {
    let head = async |since| {
        let mut parts = objects.read_shard(0, since).await.unwrap();
        parts.next().await.unwrap().unwrap().head.unwrap()
    };
    let end = head(None).await;
    turn_over(objects).await;
    let polling = Polling::every_ms(100, START_TIMEOUT);
    while head(Some((end.position.unwrap(), end.position_checksum)))
        .await
        .continues
    {
        pause!(polling, "the log is trimmed");
    }
}

/// Gives shard 1 of each namespace enough data to keep a slow backup busy for five seconds.
async fn fill_second_shards(client: &Client) {
    for name in NAMES {
        for key in keys(1).take(6) {
            let objects = client.namespace(name);
            objects.put(key, vec![1; 900_000]).await.unwrap();
        }
    }
}

/// Returns the file of shard 1 as soon as the backup writes it. Shard 0 is saved by then.
async fn until_second_shard_is_read(client: &Client, name: &str, backup: &Path) -> PathBuf {
    let large = serving::shards(client, name).await[1].shard;
    let large = backup.join(format!("shard-{large}"));
    let polling = Polling::every_ms(10, START_TIMEOUT);
    while !large.exists() {
        pause!(polling, "shard 1 is read");
    }
    large
}

/// Hands shard 0 over, and leaves both primaries the time for a trim.
async fn hand_over(client: &Client, name: &str) {
    tokio::time::sleep(Duration::from_millis(1_200)).await;
    client.cluster().transfer(name, 0, None).await.unwrap();
    tokio::time::sleep(Duration::from_millis(1_200)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_running_backup_holds_the_logs_until_it_ends_or_dies() {
    let (cluster, dir, client) = start().await;
    let endpoints = cluster.endpoints();
    fill_second_shards(&client).await;
    let backup = dir.path().join("b");
    let slowly = format!(
        "backup create {} --bytes-per-second 1048576",
        backup.display()
    );

    // Shard 0 is saved first, and is written while shard 1 is read.
    let (report, in_time) = tokio::join!(json(&endpoints, &slowly), async {
        let mut in_time = Vec::new();
        for name in NAMES {
            let large = until_second_shard_is_read(&client, name, &backup).await;
            turn_over(&client.namespace(name)).await;
            in_time.extend((large.metadata().unwrap().len() < 6 * 900_000).then_some(name));
            hand_over(&client, name).await;
        }
        in_time
    });
    // No shard 0 was read again with its new object.
    assert_eq!(
        (&report["objects"], &report["unaligned"]),
        (&12.into(), &Value::Array(Vec::new()))
    );
    for name in in_time {
        let line = format!(
            "restore {} --only {name} --as {name}2 --copies 1",
            backup.display()
        );
        succeed(&endpoints, &line).await;
        assert!(export(&endpoints, &format!("{name}2")).await == export(&endpoints, name).await);
    }

    let slowly = slowly.replace("/b ", "/killed ");
    let mut command = run_cli::command(&endpoints.join(","), &Vec::from_iter(slowly.split(' ')));
    let running = Running(command.spawn().unwrap());
    let holds = async || status(&client).await.log_holds;
    let polling = Polling::every_ms(20, 2 * START_TIMEOUT);
    while holds().await.is_empty() {
        pause!(polling, "the backup takes a hold");
    }
    running.kill();
    while !holds().await.is_empty() {
        pause!(polling, "the hold ends");
    }
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_chain_holds_the_logs_until_its_hold_is_dropped() {
    let (cluster, dir, client) = start().await;
    let endpoints = cluster.endpoints();
    let next = format!("backup next {}", dir.path().join("chains").display());
    let held = format!("{next} --hold nightly --hold-bytes 99000000");
    json(&endpoints, &held).await;
    for name in NAMES {
        turn_over(&client.namespace(name)).await;
    }
    tokio::join!(hand_over(&client, "bank"), hand_over(&client, "shop"));
    let shown = succeed(&endpoints, "cluster status").await;
    assert!(
        shown.contains("nightly: keeps the last") && shown.contains("last backup"),
        "{shown}"
    );
    let shown = json(&endpoints, "cluster status").await;
    let holds = shown["log_holds"].as_array().unwrap();
    assert_eq!(
        (&holds[0]["name"], &holds[0]["bytes_max"]),
        (&"nightly".into(), &99_000_000.into())
    );
    let report = json(&endpoints, &held).await;
    assert_eq!(
        (&report["whole_shards"], &report["gaps"]),
        (&0.into(), &Value::Array(Vec::new()))
    );

    succeed(&endpoints, "backup drop-hold nightly").await;
    fail(
        &endpoints,
        "backup drop-hold nightly",
        "there is no hold nightly",
    )
    .await;
    next_second().await;
    let time = now();
    for name in NAMES {
        turn_over_until_trimmed(&client.namespace(name)).await;
    }
    next_second().await;
    let report = json(&endpoints, &next).await;
    let newest = report["folder"].as_str().unwrap();
    let verified = json(&[], &format!("backup verify {newest}")).await;
    assert_eq!(report["until_from"], verified["until_from"]);
    for report in [&report, &verified] {
        let gaps = report["gaps"].as_array().unwrap().iter();
        let mut names = Vec::from_iter(gaps.map(|it| it["namespace"].as_str().unwrap()));
        names.sort_unstable();
        assert_eq!(names, NAMES);
        let mut ranges = report["restorable"].as_array().unwrap().iter();
        assert!(
            ranges.all(|it| it["to"].as_str() < Some(&time[..19])),
            "{report}"
        );
    }
    let restore =
        |name| format!("restore {newest} --until {time} --only {name} --as {name}2 --copies 1");
    fail(&endpoints, &restore("bank"), "no backup has the log").await;
    let restored = json(&endpoints, &restore("shop")).await;
    assert_eq!(restored["earlier_shards"][0]["shard"], 0);
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn the_metrics_show_a_shard_that_outgrows_a_hold_until_the_next_backup() {
    let (cluster, dir, client) = start().await;
    let endpoints = cluster.endpoints();
    let until_lost = async |expected: bool| {
        let polling = Polling::every_ms(200, START_TIMEOUT);
        loop {
            let mut is_lost = false;
            for member in cluster.members() {
                let (_, text) = http_get(member.ports.admin, "/metrics").await.unwrap();
                is_lost |= text.contains("shards_with_lost_hold{namespace=\"shop\"} 1");
            }
            if is_lost == expected {
                break;
            }
            pause!(polling, "the metric shows a lost hold: {is_lost}");
        }
    };
    let chains = dir.path().join("chains");
    let next = format!("backup next {} --hold h", chains.display());
    json(&endpoints, &format!("{next} --hold-bytes 1000")).await;
    turn_over_until_trimmed(&client.namespace("shop")).await;
    until_lost(true).await;
    assert_eq!(json(&endpoints, &next).await["whole_shards"], 1);
    until_lost(false).await;
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn without_a_hold_a_trimmed_shard_is_read_again_or_reported() {
    let (cluster, dir, client) = start().await;
    let endpoints = cluster.endpoints();
    fill_second_shards(&client).await;
    // These holds keep no record, and leave no room for that of the backup.
    for number in 0..LOG_HOLDS_MAX {
        let request = HoldLogsRequest {
            name: format!("other-{number}"),
            duration_ms: 3_600_000,
            since_ms: u64::MAX,
            ..HoldLogsRequest::default()
        };
        client.cluster().hold_logs(request).await.unwrap();
    }
    let backup = dir.path().join("b");
    let path = backup.to_str().unwrap();
    let slowly = ["backup", "create", path, "--bytes-per-second=1048576"];
    let mut command = run_cli::command(&endpoints.join(","), &slowly);
    let mut running = Running(command.spawn().unwrap());
    let pid = Pid::from_child(&running.0);
    for name in NAMES {
        until_second_shard_is_read(&client, name, &backup).await;
        kill_process(pid, Signal::STOP).unwrap();
        turn_over_until_trimmed(&client.namespace(name)).await;
        kill_process(pid, Signal::CONT).unwrap();
    }
    assert!(running.0.wait().unwrap().success());

    let verified = json(&[], &format!("backup verify {path}")).await;
    assert_eq!(verified["unaligned"], serde_json::json!(["shop"]));
    let restore = format!("restore {path} --only bank --as bank2 --copies 1");
    succeed(&endpoints, &restore).await;
    assert!(export(&endpoints, "bank2").await == export(&endpoints, "bank").await);
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}
