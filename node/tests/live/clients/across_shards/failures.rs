//! Tests the clients of a node that cannot reach a coordinator's node, although the other processes can.

use super::*;
use crate::proxy::Proxy;
use understudy_devcluster::local_cluster::{Shape, in_background};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_third_node_relays_requests_around_a_broken_link() {
    let dir = tempfile::tempdir().unwrap();
    let shape = Shape {
        sites: vec![("near".into(), 2), ("far".into(), 1)],
        ..cluster::shape(1, 3, dir.path())
    };
    let mut cluster = cluster::start(&shape).await;
    // The first node starts again, behind a firewall that only the third node has to pass.
    assert!(cluster.stop_member("node-1").await.unwrap());
    let first = cluster.member("node-1").unwrap();
    let firewall = Proxy::to(format!("127.0.0.1:{}", first.ports.public)).await;
    let manager = cluster.member("manager-1").unwrap().ports.internal;
    let executable = env!("CARGO_BIN_EXE_understudy").as_ref();
    let _first = in_background(executable, &dir.path().join("again.log"))
        .unwrap()
        .args(["node", "--name=node-1", "--site=near", "--exit-with-parent"])
        .arg(format!("--port-base={}", first.ports.public))
        .arg(format!("--managers=127.0.0.1:{manager}"))
        .arg(format!("--advertise-outside={}", firewall.address))
        .arg("--data-dir")
        .arg(&first.dir)
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let client = serving::client(&cluster, TIMEOUT).await;
    let policy = serving::with_mode(Mode::InSync, 2, serving::policy(SHARDS, 3));
    serving::create(&client, 3, "bank", policy).await;
    let bank = Bank {
        cluster,
        _dir: dir,
        client,
    };
    bank.allow_transactions().await;
    bank.run(&["add", &payer(), "500"], "");
    let nodes = bank.client.cluster().nodes().await.unwrap().nodes;
    let id = nodes.iter().find(|it| it.name == "node-1").unwrap().node;
    let polling = Polling::every_ms(200, TIMEOUT);
    while serving::shards(&bank.client, "bank").await[PAYER_SHARD as usize].primary != id {
        let moved = bank.ask(&format!("cluster transfer {PAYER_SHARD} --to node-1"));
        pause!(polling, "{}", moved.stderr);
    }

    firewall.set_cut(true);
    let transfer = || bank.post_transfer("node-3", "rent", 100);
    while transfer()["outcome"] != "applied" {
        pause!(polling, "{}", transfer());
    }
    let get =
        |path: &str| body_of(bank.send("node-3", &format!("GET /v1/bank/{path} HTTP/1.1"), ""));
    assert_eq!(
        get(&format!("objects/{}", payer()))["value"]["counter"],
        400
    );
    assert_eq!(get("objects")["objects"][1]["value"]["counter"], 100);
    assert_eq!(get("count")["count"], 2);
}
