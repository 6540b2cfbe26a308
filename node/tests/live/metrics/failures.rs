//! Follows the metrics through a lagging secondary, a failover with a conflict, and an election.

use super::{Scrape, TIMEOUT, listed, run};
use crate::serving;
use serde_json::Value;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn lag_cuts_and_conflicts_rise_in_a_failure_and_return_to_zero() {
    let (mut cluster, _dir, client) = serving::cluster(3, 2, "orders", 1).await;
    let orders = client.namespace("orders");
    let value = || vec![7; 10_000];
    let first = orders.put("first", value()).copies(1).await.unwrap();
    let mut nodes = client.cluster().nodes().await.unwrap().nodes;
    nodes.sort_by_key(|node| node.node != first.primary.0);
    let (primary, secondary) = (&nodes[0].name, &nodes[1].name);

    cluster.kill(secondary).await.unwrap();
    for key in 0..10 {
        orders.put(format!("k{key}"), value()).await.unwrap();
    }
    // Until a new cluster has raised its feature level, a record contains its value twice.
    let before = Scrape::until(&cluster, |it| {
        it.sum("replication_lag_seconds") > 0.0
            && (90_000.0..210_000.0).contains(&it.sum("replication_lag_bytes"))
    })
    .await;

    cluster.kill(primary).await.unwrap();
    assert_eq!(listed(&cluster, "orders")["objects"], Value::Null);
    serving::restart(&mut cluster, secondary, TIMEOUT).await;
    client
        .new_session()
        .namespace("orders")
        .put("k9", "newer")
        .await
        .unwrap();
    // Each of the three managers counts the failover.
    Scrape::until(&cluster, |it| {
        let has_risen = |name| it.sum(name) >= before.sum(name) + 3.0;
        it.sum(r#"open_cuts{namespace="orders"}"#) >= 1.0
            && has_risen("failovers_total")
            && has_risen("failover_duration_seconds_count")
    })
    .await;

    serving::restart(&mut cluster, primary, TIMEOUT).await;
    Scrape::until(&cluster, |it| {
        it.sum(r#"open_conflicts{namespace="orders"}"#) == 1.0
            && it.sum("open_cuts") == 0.0
            && it.sum("replication_lag") == 0.0
    })
    .await;
    let conflicts = |args: &[&str]| -> Value {
        let args = [&["conflicts"], args, &["-n", "orders", "-o", "json"]].concat();
        serde_json::from_str(&run(&cluster, &args)).unwrap()
    };
    let list = conflicts(&["list"]);
    let id = list["conflicts"][0]["id"].as_str().unwrap();
    let shown = conflicts(&["show", id]);
    conflicts(&[
        "resolve",
        id,
        "--keep",
        "--shown",
        shown["state"].as_str().unwrap(),
    ]);
    let before = Scrape::until(&cluster, |it| it.sum("open_conflicts") == 0.0).await;

    let leader = client.cluster().status().await.unwrap().leader;
    cluster.kill(&format!("manager-{leader}")).await.unwrap();
    // The two managers that survive have each seen one more election than the fewest that any had seen.
    let changes = before
        .0
        .iter()
        .filter(|(series, _)| series == "leader_changes_total");
    let fewest = changes.map(|(_, value)| *value).fold(f64::MAX, f64::min);
    Scrape::until(&cluster, |it| {
        it.sum("leader_changes_total") >= 2.0 * (fewest + 1.0) && it.sum("manager_is_leader") == 1.0
    })
    .await;
}
