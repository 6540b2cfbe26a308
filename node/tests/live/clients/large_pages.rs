//! Tests that a node limits concurrent store reads when many clients read large objects. Each concurrent read takes a
//! thread and its own memory, and hundreds of them would leave no time to renew leases.

use crate::serving;
use futures::future::try_join_all;
use std::time::Duration;
use understudy_client::{Client, Error};

const NAMESPACE: &str = "wide";
const SHARDS: u32 = 64;
const OBJECTS: usize = 128;
/// Eleven objects fit into a page, and each shard returns at least one.
const OBJECT_BYTES: usize = 90_000;
const READERS: usize = 8;
/// The allowed number of extra threads, although each reader scans about twenty shards at a time.
const THREADS_MAX: usize = 32;

async fn read_all(client: &Client) -> Result<usize, Error> {
    let mut scan = client.namespace(NAMESPACE).scan();
    let mut found = 0;
    while let Some(page) = scan.next_page().await? {
        found += page.objects.len();
    }
    Ok(found)
}

fn threads(pid: u32) -> usize {
    std::fs::read_dir(format!("/proc/{pid}/task"))
        .unwrap()
        .count()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn readers_of_large_objects_take_few_threads() {
    let (cluster, _dir, client) = serving::cluster(1, 1, NAMESPACE, SHARDS).await;
    let node = cluster.member("node-1").unwrap().pid().unwrap();
    let objects = client.namespace(NAMESPACE);
    for number in 0..OBJECTS {
        let value = vec![b'v'; OBJECT_BYTES];
        objects.put(format!("{number:04}"), value).await.unwrap();
    }
    let before = threads(node);
    let reading = try_join_all((0..READERS).map(|_| read_all(&client)));
    tokio::pin!(reading);
    let mut most = 0;
    let found = loop {
        tokio::select! {
            found = &mut reading => break found.unwrap(),
            () = tokio::time::sleep(Duration::from_millis(2)) => most = most.max(threads(node)),
        }
    };
    assert_eq!(found, [OBJECTS; READERS]);
    assert!(most < before + THREADS_MAX, "{before} threads, then {most}");
}
