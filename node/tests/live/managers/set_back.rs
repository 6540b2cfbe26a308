//! Managers whose data folder went back to an earlier state, with their machine or by itself, or is gone. Real processes.

use super::come_and_go::status_of;
use super::lost::{Manager, ask, copy};
use crate::real;
use crate::serving;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use understudy_client::Client;
use understudy_proto::v1::NamespacePolicy;
use understudy_tools::local_cluster::LocalCluster;
use understudy_tools::local_cluster::ready::START_LIMIT;

async fn make(client: &Client, namespace: &str) {
    let policy = NamespacePolicy {
        shards: 1,
        copies: 1,
        ..NamespacePolicy::default()
    };
    let managers = client.cluster();
    let made = managers.create_namespace(namespace, policy, false);
    made.await.unwrap();
    let written = client.namespace(namespace).put("key", "value").await;
    assert!(written.unwrap().applied());
}

async fn has(client: &Client, namespace: &str) {
    let found = client.namespace(namespace).get("key").await.unwrap();
    assert!(found.is_some(), "{namespace}");
}

fn folder(cluster: &LocalCluster, member: &str) -> PathBuf {
    cluster.member(member).unwrap().folder.clone()
}

fn log(cluster: &LocalCluster, member: &str) -> String {
    std::fs::read_to_string(&cluster.member(member).unwrap().log).unwrap()
}

/// Keeps the folder as it is, as a snapshot of the machine does.
async fn keep(cluster: &mut LocalCluster, member: &str, kept: &Path) {
    cluster.stop_member(member).await.unwrap();
    copy(&folder(cluster, member), kept);
    cluster.restart(member).unwrap();
    let ready = cluster.wait_member_ready(member, START_LIMIT);
    ready.await.unwrap();
}

async fn set_back(cluster: &mut LocalCluster, member: &str, kept: &Path) {
    cluster.kill(member).await.unwrap();
    std::fs::remove_dir_all(folder(cluster, member)).unwrap();
    copy(kept, &folder(cluster, member));
    cluster.restart(member).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_manager_that_lost_what_nodes_have_seen_ends_and_is_recovered() {
    let (mut cluster, root) = real::cluster(1, 1, &[]).await;
    let client = serving::client(&cluster, START_LIMIT).await;
    make(&client, "one").await;
    let kept = root.path().join("kept");
    keep(&mut cluster, "manager-1", &kept).await;
    make(&client, "two").await;
    set_back(&mut cluster, "manager-1", &kept).await;
    assert_eq!(status_of(&mut cluster, "manager-1").await, Some(3));
    let told = log(&cluster, "manager-1");
    assert!(told.contains("has seen revision"), "{told}");

    let lost = folder(&cluster, "manager-1");
    let recover = ["cluster", "managers", "recover", "--yes", "-o", "json"];
    let place = ["--data-dir", lost.to_str().unwrap()];
    ask(&[&recover[..], &place].concat()).unwrap();
    let ports = cluster.member("manager-1").unwrap().ports;
    let _new = Manager::start(2, &lost, ports);
    let began = Instant::now();
    while client.cluster().status().await.is_err() {
        assert!(began.elapsed() < START_LIMIT, "nobody leads");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    make(&client, "three").await;
    for namespace in ["one", "two", "three"] {
        has(&client, namespace).await;
    }
}

/// Nobody is there to tell, and its tables pass the revision that was seen.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_manager_that_went_back_ends_also_when_it_has_gone_on_alone() {
    let (mut cluster, root) = real::cluster(1, 1, &[]).await;
    let client = serving::client(&cluster, START_LIMIT).await;
    make(&client, "one").await;
    // Before that, two managers may lead in one term.
    while !log(&cluster, "manager-1").contains("the feature level has risen") {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let kept = root.path().join("kept");
    keep(&mut cluster, "manager-1", &kept).await;
    make(&client, "two").await;
    // The node writes down what it follows a moment later.
    let file = folder(&cluster, "node-1").join("TABLES");
    let knows = || {
        let bytes = std::fs::read(&file).unwrap_or_default();
        bytes.windows(3).any(|part| part == b"two")
    };
    while !knows() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.kill("node-1").await.unwrap();
    set_back(&mut cluster, "manager-1", &kept).await;
    let ready = cluster.wait_member_ready("manager-1", START_LIMIT);
    ready.await.unwrap();
    for number in 0..30 {
        let policy = NamespacePolicy {
            shards: 1,
            copies: 1,
            ..NamespacePolicy::default()
        };
        let (managers, name) = (client.cluster(), format!("other-{number}"));
        let made = managers.create_namespace(&name, policy, false);
        made.await.unwrap();
    }
    cluster.restart("node-1").unwrap();
    assert_eq!(status_of(&mut cluster, "manager-1").await, Some(3));
    let told = log(&cluster, "manager-1");
    assert!(told.contains("no leader of term"), "{told}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_manager_whose_log_or_folder_is_gone_waits_for_nobody_to_miss_it() {
    let (mut cluster, root) = real::cluster(1, 1, &[]).await;
    let client = serving::client(&cluster, START_LIMIT).await;
    make(&client, "one").await;

    // Its disk is not mounted: it founds a cluster, and the node knows it as a manager of another one.
    let (place, disk) = (folder(&cluster, "manager-1"), root.path().join("disk"));
    cluster.kill("manager-1").await.unwrap();
    std::fs::rename(&place, &disk).unwrap();
    cluster.restart("manager-1").unwrap();
    assert_eq!(status_of(&mut cluster, "manager-1").await, Some(3));
    let told = log(&cluster, "manager-1");
    assert!(told.contains("is a disk not mounted"), "{told}");
    // Nor does a node that starts meanwhile give up.
    cluster.kill("node-1").await.unwrap();
    cluster.restart("manager-1").unwrap();
    cluster.restart("node-1").unwrap();
    assert_eq!(status_of(&mut cluster, "manager-1").await, Some(3));

    std::fs::remove_dir_all(&place).unwrap();
    std::fs::rename(&disk, &place).unwrap();
    cluster.restart("manager-1").unwrap();
    for member in ["manager-1", "node-1"] {
        let ready = cluster.wait_member_ready(member, START_LIMIT);
        ready.await.unwrap();
    }
    has(&client, "one").await;

    cluster.stop_member("manager-1").await.unwrap();
    std::fs::remove_dir_all(place.join("raft")).unwrap();
    for _ in 0..2 {
        cluster.restart("manager-1").unwrap();
        assert_eq!(status_of(&mut cluster, "manager-1").await, Some(3));
    }
    let told = log(&cluster, "manager-1");
    assert!(told.contains("the managers' log is gone"), "{told}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn one_of_three_that_was_set_back_or_lost_its_log_is_taken_in_again() {
    let (mut cluster, root) = real::cluster(3, 1, &[]).await;
    let client = serving::client(&cluster, START_LIMIT).await;
    let member = match client.cluster().status().await.unwrap().leader {
        1 => "manager-2",
        _ => "manager-1",
    };
    let kept = root.path().join("kept");
    keep(&mut cluster, member, &kept).await;
    make(&client, "since").await;
    // It has acknowledged that when it is ready again.
    keep(&mut cluster, member, &root.path().join("later")).await;
    set_back(&mut cluster, member, &kept).await;
    until_taken_in(&cluster, member, 1).await;

    cluster.kill(member).await.unwrap();
    std::fs::remove_dir_all(folder(&cluster, member).join("raft")).unwrap();
    cluster.restart(member).unwrap();
    until_taken_in(&cluster, member, 2).await;

    // No majority is without it now.
    cluster.kill("manager-3").await.unwrap();
    make(&client, "after").await;
    has(&client, "since").await;
}

async fn until_taken_in(cluster: &LocalCluster, member: &str, times: usize) {
    let began = Instant::now();
    while log(cluster, member).matches("and votes again").count() < times {
        assert!(began.elapsed() < START_LIMIT, "{}", log(cluster, member));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
