//! Tests clients whose route is outdated, because another namespace has got the name of theirs, or because theirs has grown.

use super::*;
use crate::cluster;
use crate::running::Running;
use std::io::{BufRead, BufReader, read_to_string};
use std::process::Stdio;
use understudy_client::{Client, Namespace, Settings};

const KEYS: u64 = 16;

fn create(cluster: &LocalCluster, name: &str, shards: u32) {
    let create = format!("namespace create {name} --copies 1 --shards {shards}");
    run(cluster, &create, 0);
    run(cluster, "cluster wait --timeout 90", 0);
}

/// Returns a client that keeps the current route until a request makes it look again.
async fn with_route(cluster: &LocalCluster, name: &str) -> Namespace {
    let settings = Settings {
        watch_routes: false,
        deadline: Duration::from_secs(30),
        ..Settings::default()
    };
    let client = Client::connect_with(cluster.endpoints(), settings).await;
    let namespace = client.unwrap().namespace(name);
    namespace.route().await.unwrap();
    namespace
}

async fn add_to_all(namespace: &Namespace, prefix: &str) {
    for n in 0..KEYS {
        let key = format!("{prefix}{{{n}}}");
        assert!(namespace.add(key, "", 1).await.unwrap().applied());
    }
}

/// Replaces a namespace of `before` shards by one of `after` shards. Returns a client for each key with the old route, and one
/// with the new route. The new namespace has the keys `k/{0}`, `k/{1}` and so on.
async fn recreate(
    cluster: &LocalCluster,
    name: &str,
    (before, after): (u32, u32),
) -> (Vec<Namespace>, Namespace) {
    create(cluster, name, before);
    let mut outdated = Vec::new();
    for _ in 0..KEYS {
        outdated.push(with_route(cluster, name).await);
    }
    run(cluster, &format!("namespace delete {name}"), 0);
    create(cluster, name, after);
    let current = with_route(cluster, name).await;
    add_to_all(&current, "k/").await;
    (outdated, current)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn reads_and_writes_find_their_shard_in_a_recreated_namespace() {
    let (cluster, _dir) = cluster::cluster(1, 1, &[]).await;
    for (name, shards) in [("more", (1, 4)), ("fewer", (4, 3))] {
        let (outdated, current) = recreate(&cluster, name, shards).await;
        let (readers, writers) = outdated.split_at(outdated.len() / 2);
        for (n, reader) in readers.iter().enumerate() {
            let object = reader.get(format!("k/{{{n}}}")).await.unwrap();
            assert!(object.is_some(), "{name}: key {n}");
        }
        for (n, writer) in writers.iter().enumerate() {
            let key = format!("k/{{{n}}}");
            writer.add(key.clone(), "", 1).await.unwrap();
            let is_two = current.transaction().read(key.clone());
            let is_two = is_two.if_at_least(key.clone(), 2).if_at_most(key, 2);
            assert!(is_two.await.unwrap().applied(), "{name}: key {n}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_prefix_deletion_misses_no_key_of_a_recreated_namespace() {
    let (cluster, _dir) = cluster::cluster(1, 1, &[]).await;
    for (name, shards) in [("more", (1, 4)), ("fewer", (4, 3))] {
        let (mut outdated, current) = recreate(&cluster, name, shards).await;
        let mut next = || outdated.pop().unwrap();
        assert_eq!(next().delete_prefix("k/").await.unwrap(), KEYS, "{name}");

        add_to_all(&current, "k/").await;
        for n in 0..KEYS / 2 {
            let deleted = next().delete_prefix(format!("k/{{{n}}}")).await;
            assert_eq!(deleted.unwrap(), 1, "{name}: tag {n}");
        }

        let mut batches = next().delete_prefix_in_batches("k/");
        while batches.next_batch().await.unwrap().is_some() {}
        assert_eq!(current.count().await.unwrap(), 0, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_tagged_prefix_of_a_recreated_namespace_is_deleted_in_batches() {
    let (cluster, _dir) = cluster::cluster(1, 1, &[]).await;
    for (name, shards) in [("more", (1, 4)), ("fewer", (4, 3))] {
        let (outdated, _) = recreate(&cluster, name, shards).await;
        for (n, client) in outdated.iter().enumerate() {
            let batches = client.delete_prefix_in_batches(format!("k/{{{n}}}"));
            assert_eq!(batches.all().await.unwrap(), 1, "{name}: tag {n}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_prefix_deletion_begins_again_in_a_namespace_with_as_many_shards() {
    let (cluster, _dir) = cluster::cluster(1, 1, &[]).await;
    create(&cluster, "same", 2);
    let namespace = with_route(&cluster, "same").await;
    let mut shards = namespace.prefix_shards("k/");
    assert_eq!(shards.next().await.unwrap(), Some(0));
    run(&cluster, "namespace delete same", 0);
    create(&cluster, "same", 2);
    namespace.look_up_route().await.unwrap();
    assert_eq!(shards.next().await.unwrap(), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_deletion_in_batches_continues_after_a_growth() {
    let (cluster, _dir) = cluster::cluster(1, 1, &[]).await;
    create(&cluster, "grown", 1);
    let lines = (0..2_500).map(|n| format!("k/{n},1\n"));
    let table = "key,value\n".to_string() + &lines.collect::<String>();
    feed(&cluster, "import -n grown", &table, 0);
    let namespace = with_route(&cluster, "grown").await;
    let mut batches = namespace.delete_prefix_in_batches("k/");
    let first = batches.next_batch().await.unwrap().unwrap();
    assert!(first < 2_000, "the first batch deleted {first} objects");
    let grow = "namespace alter grown --shards 4 --separate-keys";
    run(&cluster, grow, 0);
    assert_eq!(first + batches.all().await.unwrap(), 2_500);
    assert_eq!(namespace.count().await.unwrap(), 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn reads_of_several_shards_miss_no_key_of_a_recreated_namespace() {
    let (cluster, _dir) = cluster::cluster(1, 1, &[]).await;
    for (name, shards) in [("more", (1, 4)), ("fewer", (4, 3))] {
        let (outdated, _) = recreate(&cluster, name, shards).await;
        assert_eq!(outdated[0].count().await.unwrap(), KEYS, "{name}");
        let (mut scan, mut scanned) = (outdated[1].scan(), 0);
        while let Some(page) = scan.next_page().await.unwrap() {
            scanned += page.objects.len() as u64;
        }
        assert_eq!(scanned, KEYS, "{name}");
        let keys = (0..KEYS).map(|n| format!("k/{{{n}}}"));
        let objects = outdated[2].read_many(keys).await.unwrap();
        assert_eq!(objects.iter().flatten().count() as u64, KEYS, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_long_listing_fails_after_a_recreation_but_not_after_a_growth() {
    let (cluster, _dir) = cluster::cluster(1, 1, &[]).await;
    // The check for a recreation must not change the status of a listing that sends no request, or of an invalid name.
    run(&cluster, "scan --limit 0", 0);
    for command in [
        "scan",
        "export",
        "log 0",
        "orphans",
        "conflicts list",
        "subscribers list",
        "import /dev/null",
        "delete --prefix k",
    ] {
        for name in ["", "a\x07b", &"n".repeat(256)] {
            run(&cluster, &format!("{command} --namespace={name}"), 2);
        }
    }
    create(&cluster, "default", 1);
    // The objects fill several pages, and the first page does not fit into the pipe.
    let lines = (0..100).map(|n| format!("k/{n},{}\n", "x".repeat(40_000)));
    let table = "key,value\n".to_string() + &lines.collect::<String>();
    for command in ["export", "scan"] {
        for is_recreated in [false, true] {
            feed(&cluster, "import", &table, 0);
            let args = [command, "-o", "json"];
            let mut listing = crate::run_cli::command(&cluster.endpoints().join(","), &args);
            let listing = listing.stdout(Stdio::piped()).stderr(Stdio::piped());
            let mut child = Running(listing.spawn().unwrap());
            let mut lines = BufReader::new(child.0.stdout.take().unwrap()).lines();
            lines.next().unwrap().unwrap();
            if is_recreated {
                run(&cluster, "namespace delete default", 0);
                create(&cluster, "default", 1);
            } else {
                let grow = "namespace alter default --shards 2 --separate-keys";
                run(&cluster, grow, 0);
            }
            let count = 1 + lines.count();
            let messages = read_to_string(child.0.stderr.take().unwrap()).unwrap();
            let status = child.0.wait().unwrap().code().unwrap();
            let expected = (if is_recreated { 3 } else { 0 }, !is_recreated);
            assert_eq!((status, count == 100), expected, "{command}: {messages}");
        }
    }
}
