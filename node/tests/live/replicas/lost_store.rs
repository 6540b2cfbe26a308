//! Pauses a node until the operator declares its store lost, and then resumes it. The cluster works without the store,
//! reports it, and takes it back on request.

use crate::cluster;
use crate::polling::{Polling, pause};
use crate::run_cli::{Ended, ask};
use crate::serving;
use rustix::process::Signal;
use std::time::Duration;
use understudy_client::Client;
use understudy_proto::StoreId;
use understudy_proto::v1::NodeInfo;

const TIMEOUT: Duration = Duration::from_secs(60);
const NAME: &str = "node-2";

async fn node(client: &Client, name: &str) -> NodeInfo {
    let nodes = client.cluster().nodes().await.unwrap().nodes;
    nodes.into_iter().find(|node| node.name == name).unwrap()
}

async fn wait_until(client: &Client, is: impl Fn(&NodeInfo) -> bool) -> NodeInfo {
    let polling = Polling::every_ms(50, TIMEOUT);
    loop {
        let node = node(client, NAME).await;
        if is(&node) {
            return node;
        }
        pause!(polling, "{node:?}");
    }
}

async fn done(endpoints: &str, args: &[&str], status: i32) -> Ended {
    let (endpoints, owned) = (endpoints.to_string(), args.join(" "));
    let verb = move || {
        let args: Vec<&str> = owned.split(' ').collect();
        ask(&endpoints, &args, b"")
    };
    let ended = tokio::task::spawn_blocking(verb).await.unwrap();
    assert_eq!(
        ended.status, status,
        "{args:?}: {} {}",
        ended.stdout, ended.stderr
    );
    ended
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn store_declared_lost_by_mistake_blocks_nothing_and_can_be_taken_back() {
    let (cluster, _dir) = cluster::cluster(1, 3, &[]).await;
    let endpoints = cluster.endpoints().join(",");
    let client = serving::client(&cluster, TIMEOUT).await;
    done(&endpoints, &["namespace", "create", "before"], 0).await;
    let store = |node: &NodeInfo| StoreId::from_slice(&node.store_id).unwrap().to_string();
    let other = store(&node(&client, "node-3").await);

    cluster.signal(NAME, Signal::STOP).unwrap();
    let down = wait_until(&client, |node| node.state == "down").await;
    let (id, own) = (down.node.to_string(), store(&down));
    // The operator copies the store id from the wrong line of the node list.
    let wrong = done(
        &endpoints,
        &["cluster", "declare-lost", &id, &other, "--yes"],
        1,
    )
    .await;
    assert!(wrong.stderr.contains("of node-3"), "{}", wrong.stderr);
    done(
        &endpoints,
        &["cluster", "declare-lost", &id, &own, "--yes"],
        0,
    )
    .await;

    cluster.signal(NAME, Signal::CONT).unwrap();
    wait_until(&client, |node| node.state == "up" && node.store_lost).await;
    done(&endpoints, &["namespace", "create", "later"], 0).await;
    done(&endpoints, &["put", "a", "1", "-n", "later"], 0).await;
    let status = done(&endpoints, &["cluster", "status"], 0).await;
    assert!(status.stdout.contains("declared lost"), "{}", status.stdout);
    assert_eq!(node(&client, NAME).await.secondaries, 0);

    done(
        &endpoints,
        &["cluster", "declare-lost", &id, &own, "--undo"],
        0,
    )
    .await;
    let back = wait_until(&client, |node| node.secondaries > 0).await;
    assert!(!back.store_lost);
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}
