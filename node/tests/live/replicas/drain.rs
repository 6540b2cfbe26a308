//! Drains and removes a node under load. No write fails, and the node's process exits by itself.

use crate::load::Load;
use crate::polling::{Polling, pause};
use crate::run_cli::ask;
use crate::{cluster, serving};
use std::time::Duration;

const NODES: u16 = 4;
const COPIES: u32 = 3;
const NAMESPACE: &str = "notes";
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_node_is_emptied_and_leaves_without_a_failed_write() {
    let (mut cluster, _dir) = cluster::cluster(1, NODES, &[]).await;
    let endpoints = cluster.endpoints().join(",");
    let client = serving::client(&cluster, TIMEOUT).await;
    let policy = serving::policy(6, COPIES);
    serving::create(&client, NODES, NAMESPACE, policy).await;
    let nodes = client.cluster().nodes().await.unwrap().nodes;
    let busiest = nodes.iter().max_by_key(|node| node.primaries).unwrap();
    assert!(busiest.primaries > 0, "{nodes:?}");
    let (id, name) = (busiest.node.to_string(), busiest.name.clone());
    let run = |args: Vec<String>| {
        let endpoints = endpoints.clone();
        async move {
            let verb = move || {
                let args: Vec<&str> = args.iter().map(String::as_str).collect();
                ask(&endpoints, &args, b"")
            };
            tokio::task::spawn_blocking(verb).await.unwrap()
        }
    };
    let args = |args: &[&str]| args.iter().map(ToString::to_string).collect::<Vec<_>>();

    let load = Load::start(&client, NAMESPACE);
    load.wait_for_writes(200).await;
    let early = run(args(&["cluster", "remove", &id])).await;
    assert_eq!(early.status, 1, "{}", early.stderr);
    assert!(early.stderr.contains("drain it first"), "{}", early.stderr);
    let drained = run(args(&["cluster", "drain", &name, "--empty", "-o", "json"])).await;
    assert_eq!(drained.status, 0, "{} {}", drained.stdout, drained.stderr);
    let left: serde_json::Value = serde_json::from_str(&drained.stdout).unwrap();
    let counts = ["primaries", "secondaries", "joining"].map(|of| left[of].as_u64());
    assert_eq!(counts, [Some(0); 3], "{left}");
    load.wait_for_writes(200).await;
    let removed = run(args(&["cluster", "remove", &name])).await;
    assert_eq!(removed.status, 0, "{}", removed.stderr);
    let polling = Polling::every_ms(50, TIMEOUT);
    while cluster
        .take_exited()
        .iter()
        .all(|(ended, _)| *ended != name)
    {
        pause!(polling, "the removed process goes on");
    }
    load.wait_for_writes(200).await;
    load.end_and_count(&client, NAMESPACE).await;
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}
