//! Paces restarts and disk replacements only by `/safez` and `cluster wait`, as an orchestrator does.

use crate::cluster;
use crate::polling::{Polling, pause};
use crate::run_cli::{Ended, ask};
use std::time::Duration;
use understudy_devcluster::local_cluster::{LocalCluster, http_get};

const TIMEOUT: Duration = Duration::from_secs(90);
const NODES: [&str; 2] = ["node-1", "node-2"];

async fn wait_for_probe(cluster: &LocalCluster, name: &str, expected: u16) {
    let port = cluster.member(name).unwrap().ports.admin;
    let polling = Polling::every_ms(50, TIMEOUT);
    loop {
        let response = http_get(port, "/safez").await;
        if matches!(response, Ok((status, _)) if status == expected) {
            return;
        }
        pause!(polling, "{name}: {response:?}");
    }
}

fn run(cluster: &LocalCluster, command: &str, status: i32) -> Ended {
    let args: Vec<&str> = command.split(' ').collect();
    let ended = ask(&cluster.endpoints().join(","), &args, b"");
    assert_eq!(ended.status, status, "{command}: {}", ended.stderr);
    ended
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn replacing_each_disk_as_soon_as_the_probe_passes_loses_nothing() {
    let (mut cluster, _dir) = cluster::cluster(1, 2, &[]).await;
    for name in ["manager-1", "node-1", "node-2"] {
        wait_for_probe(&cluster, name, 200).await;
    }
    run(&cluster, "namespace create shop --copies 2 --shards 2", 0);
    run(&cluster, "put apple green -n shop", 0);
    run(&cluster, "cluster wait --nodes 2 --timeout 90", 0);
    for name in NODES {
        // The empty process starts while the old one still counts as up.
        cluster.kill(name).await.unwrap();
        std::fs::remove_dir_all(&cluster.member(name).unwrap().dir).unwrap();
        cluster.restart(name).unwrap();
        wait_for_probe(&cluster, name, 200).await;
    }
    assert!(
        run(&cluster, "get apple -n shop", 0)
            .stdout
            .contains("green")
    );

    cluster.kill("node-2").await.unwrap();
    let why = run(&cluster, "cluster wait --managers 3 --timeout 2", 1).stderr;
    assert!(
        why.contains("(node-2)") && why.contains("1 of 3 managers"),
        "{why}"
    );
    wait_for_probe(&cluster, "node-1", 200).await;
    cluster.kill("manager-1").await.unwrap();
    wait_for_probe(&cluster, "node-1", 503).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn serving_nodes_pass_without_managers_but_a_restarted_one_does_not() {
    let (mut cluster, _dir) = cluster::cluster(1, 2, &[]).await;
    run(&cluster, "namespace create shop --copies 2 --shards 1", 0);
    run(&cluster, "cluster wait --nodes 2 --timeout 90", 0);
    for name in NODES {
        wait_for_probe(&cluster, name, 200).await;
    }
    cluster.kill("manager-1").await.unwrap();
    // A verdict is reused for a moment.
    tokio::time::sleep(Duration::from_secs(1)).await;
    for name in NODES {
        wait_for_probe(&cluster, name, 200).await;
    }
    cluster.kill("node-2").await.unwrap();
    cluster.restart("node-2").unwrap();
    for name in NODES {
        wait_for_probe(&cluster, name, 503).await;
    }
}
