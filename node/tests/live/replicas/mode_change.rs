//! Changes a namespace to `in_sync` and back while clients write and a node is away. No write fails or is lost.

use crate::load::Load;
use crate::run_cli::ask;
use crate::{cluster, serving};
use std::time::Duration;
use tokio::task::block_in_place;
use understudy_client::Level;
use understudy_devcluster::local_cluster::MemberRole;

const NODES: u16 = 3;
const NAMESPACE: &str = "carts";
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn the_mode_changes_in_both_directions_while_clients_write() {
    let (mut cluster, _dir) = cluster::cluster(1, NODES, &[]).await;
    let client = serving::namespace(&cluster, NODES, NAMESPACE, 4).await;
    let endpoints = cluster.endpoints().join(",");
    let run = |status: i32, command: &str| {
        let args: Vec<&str> = command.split(' ').collect();
        let ended = block_in_place(|| ask(&endpoints, &args, b""));
        let output = ended.stdout + &ended.stderr;
        assert_eq!(ended.status, status, "{command}: {output}");
        output
    };
    let assert_in_sync = async |expected: bool| {
        let namespace = client.namespace(NAMESPACE);
        for number in 0..16 {
            let written = namespace.delete(format!("probe{number}")).await.unwrap();
            assert_eq!(written.level == Level::InSync, expected, "{written:?}");
        }
    };
    let nodes = serving::names(&cluster, MemberRole::Node);
    let load = Load::start(&client, NAMESPACE);
    load.wait_for_writes(200).await;

    // With too few replicas, the shards stay lazy and keep serving.
    cluster.kill(&nodes[0]).await.unwrap();
    let unfinished = run(
        1,
        "namespace alter carts --mode in_sync --min-in-sync 3 --wait 2",
    );
    assert!(unfinished.contains("4 of 4 shards"), "{unfinished}");
    assert!(run(0, "namespace list").contains("in_sync (4 pending)"));
    assert_in_sync(false).await;

    run(
        0,
        "namespace alter carts --mode in_sync --min-in-sync 2 --wait 60",
    );
    assert_in_sync(true).await;
    serving::restart(&mut cluster, &nodes[0], TIMEOUT).await;
    serving::until_healthy(&client, NODES, TIMEOUT).await;
    load.wait_for_writes(200).await;

    cluster.kill(&nodes[1]).await.unwrap();
    run(0, "namespace alter carts --mode lazy --wait 60");
    assert_in_sync(false).await;
    serving::restart(&mut cluster, &nodes[1], TIMEOUT).await;
    serving::until_healthy(&client, NODES, TIMEOUT).await;
    load.wait_for_writes(200).await;

    load.end_and_count(&client, NAMESPACE).await;
    run(0, "cluster verify -n carts");
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}
