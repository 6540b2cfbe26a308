//! The largest conflicts that requests can create, in objects and in bytes, can be listed, shown and resolved.

use super::conflicts::{name_of, other_node};
use crate::polling::{Polling, pause};
use crate::{cluster, run_cli, serving};
use bytes::Bytes;
use serde_json::{Value, json};
use std::time::Duration;
use understudy_client::{Client, Conflict, Namespace, Settings};
use understudy_devcluster::local_cluster::{LocalCluster, Shape, bulk_load};

const TIMEOUT: Duration = Duration::from_secs(90);
const VALUE_BYTES: usize = 1_040_000;

fn command(cluster: &LocalCluster, args: &[&str]) -> Value {
    let timeouts = ["--attempt-timeout-ms=30000", "--deadline-ms=90000"];
    let args = [args, &["-n", "orders", "-o", "json"], &timeouts].concat();
    let ended = run_cli::ask(&cluster.endpoints().join(","), &args, b"");
    assert_eq!(ended.status, 0, "{args:?}: {}", ended.stderr);
    serde_json::from_str(&ended.stdout).unwrap()
}

fn key(prefix: &str, number: usize, digits: usize) -> Bytes {
    format!("{prefix}{number:0digits$}").into()
}

async fn fill(orders: &Namespace, prefix: &str, count: usize, digits: usize, bytes: usize) {
    let value = Bytes::from(vec![b'o'; bytes]);
    let rows = (0..count).map(|number| (key(prefix, number, digits), value.clone()));
    bulk_load::load(orders, rows).await.unwrap();
}

async fn count(orders: &Namespace, prefix: &'static str) -> usize {
    let (mut scan, mut count) = (orders.scan().prefix(prefix).keys_only(), 0);
    while let Some(page) = scan.next_page().await.unwrap() {
        count += page.objects.len();
    }
    count
}

/// Waits for the conflict whose first key has the prefix.
async fn conflict(orders: &Namespace, prefix: &str) -> Conflict {
    let polling = Polling::every_ms(100, TIMEOUT);
    loop {
        let page = orders.conflicts().next_page().await.unwrap().unwrap();
        let mut listed = page.conflicts.iter();
        if let Some(found) = listed.find(|it| it.keys[0].starts_with(prefix.as_bytes())) {
            return orders.conflict(found.id).await.unwrap();
        }
        pause!(polling, "no conflict about {prefix}");
    }
}

/// Creates five conflicts.
async fn cut_off_large_writes(cluster: &mut LocalCluster, client: &Client) {
    let orders = client.namespace("orders");
    fill(&orders, "many/", 10_000, 5, 1).await;
    fill(&orders, "heavy/", 8, 1, VALUE_BYTES).await;
    fill(&orders, "long/", 1_000, 4_000, 4_100).await;
    fill(&orders, "grown/", 24, 2, 1).await;
    fill(&orders, "mixed/", 4, 1, VALUE_BYTES).await;
    let last = orders.put("last", "").copies(1).await.unwrap();
    assert_eq!(last.copies_durable, 1);
    let primary = name_of(cluster, client, last.primary.0).await;
    let other = other_node(cluster, &primary);
    cluster.kill(&other).await.unwrap();

    for prefix in ["many/", "heavy/", "long/", "grown/"] {
        assert!(orders.delete_prefix(prefix).await.unwrap() > 0);
    }
    let puts = (0..4).fold(orders.transaction(), |write, number| {
        write.put(key("mixed/", number, 1), vec![b'n'; VALUE_BYTES])
    });
    assert!(puts.add("mixed/total", "", 5).await.unwrap().applied());

    cluster.kill(&primary).await.unwrap();
    serving::restart(cluster, &other, TIMEOUT).await;
    fill(&orders, "many/", 1, 5, 2).await;
    fill(&orders, "heavy/", 1, 1, VALUE_BYTES + 8_000).await;
    fill(&orders, "long/", 1, 4_000, 2).await;
    // Together these objects are larger than a read, and than a record.
    fill(&orders, "grown/", 24, 2, VALUE_BYTES).await;
    orders.add("mixed/total", "", 1).await.unwrap();
    serving::restart(cluster, &primary, TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn the_largest_conflicts_are_shown_and_resolved() {
    // A node on a busy machine takes seconds for such records, so the lease is long. A second failover
    // would undo other writes.
    let directory = tempfile::tempdir().unwrap();
    let shape = Shape {
        manager_flags: vec!["--founding-lease-ms=10000".to_string()],
        ..cluster::shape(1, 2, directory.path())
    };
    let mut cluster = cluster::start(&shape).await;
    let settings = Settings {
        deadline: TIMEOUT,
        attempt_timeout: TIMEOUT / 3,
        ..Settings::default()
    };
    let client = Client::connect_with(cluster.endpoints(), settings)
        .await
        .unwrap();
    let policy = serving::policy(1, 2);
    serving::create(&client, 2, "orders", policy).await;
    cut_off_large_writes(&mut cluster, &client).await;
    let orders = client.namespace("orders");

    // Many small objects still fit into one request.
    let many = conflict(&orders, "many/").await;
    let id = many.id.to_string();
    let shown = command(&cluster, &["conflicts", "show", &id]);
    assert_eq!(shown["here"].as_array().unwrap().len(), 10_000);
    let state = shown["state"].as_str().unwrap();
    assert!(state.len() < 100);
    let taken = command(
        &cluster,
        &["conflicts", "resolve", &id, "--take", "--shown", state],
    );
    assert_eq!(taken["results"].as_array().unwrap().len(), 10_001);
    assert_eq!(count(&orders, "many/").await, 0);

    let long = conflict(&orders, "long/").await;
    assert_eq!(long.cut_off.ops.len(), 1_000, "{}", long.id);
    let id = long.id.to_string();
    command(&cluster, &["conflicts", "resolve", &id, "--keep"]);
    assert_eq!(count(&orders, "long/").await, 1_000);

    let id = conflict(&orders, "heavy/").await.id.to_string();
    command(&cluster, &["conflicts", "resolve", &id, "--take"]);
    assert_eq!(count(&orders, "heavy/").await, 0);

    // The old values exceed a record. Taking the conflict changes nothing, and the conflict can still be removed.
    let grown = conflict(&orders, "grown/").await;
    let taken = orders.take(&grown).unwrap().send().await;
    assert!(!taken.is_ok_and(|it| it.applied()));
    assert!(orders.keep(&grown).send().await.unwrap().applied());
    assert_eq!(count(&orders, "grown/").await, 24);

    // Close to the limit, the puts and the addition run together or not at all.
    let mixed = conflict(&orders, "mixed/").await;
    let taken = orders.take(&mixed).unwrap().send().await;
    let taken = taken.is_ok_and(|it| it.applied());
    let kept = orders.keep(&mixed).send().await.unwrap().applied();
    assert_ne!(taken, kept);
    let total = orders.get("mixed/total").await.unwrap().unwrap();
    let object = orders.get("mixed/3").await.unwrap().unwrap();
    let expected = if taken {
        (Some(6), b'n')
    } else {
        (Some(1), b'o')
    };
    assert_eq!((total.counter(""), object.value().unwrap()[0]), expected);

    assert_eq!(
        command(&cluster, &["conflicts", "list"])["conflicts"],
        json!([])
    );
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}
