//! Tests the ways back after the loss of all managers' disks, and after damage to a node's only store.

use super::*;
use crate::cluster;
use std::fs;
use understudy_devcluster::local_cluster::Member;

/// Starts a manager in the directory and on the ports of an old one.
pub fn start_manager(old: &Member, flags: &[&str]) -> tokio::process::Child {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_understudy"));
    command
        .args(["manager", "--exit-with-parent", "--data-dir"])
        .arg(&old.dir)
        .args(flags);
    command
        .arg(format!("--port-base={}", old.ports.public))
        .stdin(std::process::Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}

pub(super) async fn until_tables_are_saved(cluster: &LocalCluster) {
    let (dir, polling) = (
        &cluster.member("node-1").unwrap().dir,
        Polling::every_ms(100, TIMEOUT),
    );
    while understudy_server::data_node::inventory::load_tables(dir)
        .is_none_or(|it| it.namespaces.is_empty())
    {
        pause!(polling, "no tables");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn the_managers_are_recovered_from_the_nodes_alone() {
    let (mut cluster, _dir) = cluster::cluster(1, 2, &[]).await;
    run(
        &cluster,
        "namespace create default --mode in_sync --shards 2 --copies 2",
        0,
    );
    run(&cluster, "cluster wait --timeout 90", 0);
    run(&cluster, "add a 5 --idempotency-key once", 0);
    cluster.kill("manager-1").await.unwrap();
    let (old, node) = (
        cluster.member("manager-1").unwrap(),
        cluster.member("node-1").unwrap().ports.internal,
    );
    fs::remove_dir_all(&old.dir).unwrap();
    fs::create_dir(&old.dir).unwrap();
    let recover = format!(
        "cluster managers recover --yes --data-dir {}",
        old.dir.display()
    );
    assert!(run(&cluster, &recover, 3).stderr.contains("--nodes"));
    let (internal, public) = (old.ports.internal, old.ports.public);
    run(
        &cluster,
        &format!(
            "{recover} --nodes 127.0.0.1:{node} --internal 127.0.0.1:{internal} --public 127.0.0.1:{public}"
        ),
        0,
    );

    let mut manager = start_manager(
        old,
        &[&format!("--initial-managers=1@127.0.0.1:{internal}")],
    );
    run(&cluster, "cluster wait --nodes 2 --timeout 90", 0);
    run(&cluster, "add a 5 --idempotency-key once", 0);
    assert_eq!(run(&cluster, "get a", 0).stdout.trim(), "5");

    manager.kill().await.unwrap();
    assert!(
        run(&cluster, &format!("{recover} --internal 127.0.0.1:1"), 1)
            .stderr
            .contains("would create a new cluster")
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_store_that_does_not_open_is_exported() {
    let (mut cluster, _dir) = cluster::cluster(1, 1, &[]).await;
    run(
        &cluster,
        "namespace create default --shards 1 --copies 1",
        0,
    );
    let rows: String = (0..2_000)
        .map(|n| format!("k{n},{}\n", n * 7_919))
        .collect();
    feed(
        &cluster,
        "import --deadline-ms 60000",
        &format!("key,value\n{rows}"),
        0,
    );
    run(&cluster, "cluster compact", 0);
    run(&cluster, "put only-in-the-journal 1", 0);
    let expected = run(&cluster, "export", 0).stdout;
    until_tables_are_saved(&cluster).await;
    cluster.kill("node-1").await.unwrap();

    let store = cluster.member("node-1").unwrap().dir.join("store");
    let export = |status| {
        run(
            &cluster,
            &format!("export --store {}", store.display()),
            status,
        )
        .stdout
    };
    assert!(export(0) == expected);
    fs::write(
        store.join(fs::read_to_string(store.join("CURRENT")).unwrap().trim()),
        "corrupt",
    )
    .unwrap();
    assert!(export(1) == expected);
    fs::remove_file(store.join("journal.0")).unwrap();
    assert!(export(1).lines().count() >= 2_000);
}
