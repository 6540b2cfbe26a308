//! Tests that a node which missed many writes to few objects catches up by a coalesced delta. The traffic is that of
//! the delta, not of the records, clients keep writing, and the node ends with the last value of every object.

use crate::polling::{Polling, pause};
use crate::serving;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use understudy_client::{Client, Namespace};
use understudy_devcluster::local_cluster::{LocalCluster, http_get};
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::{Pair, ReadLevel, ReadRequest, ReadResponse};

const NODES: u16 = 3;
const NAMESPACE: &str = "default";
const AWAY: &str = "node-3";
const TIMEOUT: Duration = Duration::from_secs(120);
/// Above the threshold from which a delta is considered (`DELTA_RECORDS_MIN`).
const UPDATES: u64 = 14_000;
const OBJECTS: u64 = 20;
const LANES: u64 = 64;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn node_that_missed_many_updates_of_few_objects_gets_a_delta() {
    let (mut cluster, _dir, client) = serving::cluster(1, NODES, NAMESPACE, 1).await;
    let shop = client.namespace(NAMESPACE);
    let endpoint = cluster.member(AWAY).unwrap().endpoint();
    shop.put("goes", "x").await.unwrap();
    write_all(&shop, OBJECTS).await;
    serving::until_healthy(&client, NODES, TIMEOUT).await;

    assert!(cluster.stop_member(AWAY).await.unwrap());
    let before = sent(&cluster).await;
    write_all(&shop, UPDATES).await;
    shop.delete("goes").await.unwrap();
    let missed = sent(&cluster).await;
    let records = missed.0 - before.0;
    assert!(records > UPDATES * 200, "{records} bytes of records");

    serving::restart(&mut cluster, AWAY, TIMEOUT).await;
    let written = shop.put("last", "one").await.unwrap();
    let token = Pair {
        epoch: written.pair.epoch.0,
        version: written.pair.version.0,
    };
    let mut keys: Vec<String> = (0..OBJECTS).map(|n| format!("key-{n}")).collect();
    keys.extend(["goes".to_string(), "last".to_string()]);
    let here = read(&endpoint, &keys, token).await;
    let after = sent(&cluster).await;
    let (as_records, as_deltas, as_copies) =
        (after.0 - missed.0, after.1 - missed.1, after.2 - missed.2);
    println!(
        "{records} bytes of records missed; sent {as_deltas} as deltas, {as_records} as records, {as_copies} as copies"
    );
    assert!(as_deltas > 0, "it came back by a delta");
    assert_eq!(as_copies, 0, "and by no full copy");
    assert!(
        (as_deltas + as_records) * 5 < records,
        "{as_deltas} + {as_records} bytes were sent for {records}"
    );

    // The node has the same data as the others, and may be promoted again.
    let primary = primary_endpoint(&client, &cluster).await;
    let there = read(&primary, &keys, token).await;
    assert_eq!(here.objects, there.objects);
    assert!(here.objects[OBJECTS as usize].object.is_none());
    wait_secondary(&client).await;
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

/// Writes the keys round-robin, many at once. The values are large, and records contain both the old and the new one.
async fn write_all(shop: &Namespace, updates: u64) {
    let mut lanes = JoinSet::new();
    for lane in 0..LANES {
        let shop = shop.clone();
        lanes.spawn(async move {
            for at in (lane..updates).step_by(LANES as usize) {
                let key = format!("key-{}", at % OBJECTS);
                let value = format!("{at:0>200}");
                shop.put(key, value).deadline(TIMEOUT).await.unwrap();
            }
        });
    }
    while let Some(ended) = lanes.join_next().await {
        ended.unwrap();
    }
}

/// Returns the bytes of records, deltas and snapshots that the other two nodes have sent.
async fn sent(cluster: &LocalCluster) -> (u64, u64, u64) {
    let mut sum = (0, 0, 0);
    for name in ["node-1", "node-2"] {
        let admin = cluster.member(name).unwrap().ports.admin;
        let (_, text) = http_get(admin, "/metrics").await.unwrap();
        let of = |name: &str| {
            let name = format!("understudy_{name}_total ");
            let mut found = text.lines().filter_map(|line| line.strip_prefix(&name));
            let value = found.next().unwrap_or_else(|| panic!("{name} in {text}"));
            value.trim().parse::<u64>().unwrap()
        };
        sum.0 += of("sent_record_bytes");
        sum.1 += of("sent_delta_bytes");
        sum.2 += of("sent_full_copy_bytes");
    }
    sum
}

/// Reads at that node without forwarding, and retries until the node has reached `token`.
async fn read(endpoint: &str, keys: &[String], token: Pair) -> ReadResponse {
    let request = ReadRequest {
        namespace: NAMESPACE.to_string(),
        keys: keys.iter().map(|key| key.clone().into()).collect(),
        level: ReadLevel::Session.into(),
        token: Some(token),
        deadline_ms: 1_000,
        refuse_forwarding: true,
        ..ReadRequest::default()
    };
    let began = Instant::now();
    loop {
        let mut objects = ObjectsClient::connect(endpoint.to_string()).await.unwrap();
        match objects.read(request.clone()).await {
            Ok(response) => return response.into_inner(),
            Err(status) => assert!(began.elapsed() < TIMEOUT, "{status}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn primary_endpoint(client: &Client, cluster: &LocalCluster) -> String {
    let shards = client.cluster().shards(Some(NAMESPACE)).await.unwrap();
    let primary = shards.shards[0].primary;
    let nodes = client.cluster().nodes().await.unwrap().nodes;
    let node = nodes.into_iter().find(|node| node.node == primary).unwrap();
    cluster.member(&node.name).unwrap().endpoint()
}

async fn wait_secondary(client: &Client) {
    let polling = Polling::every_ms(50, TIMEOUT);
    loop {
        let shards = client.cluster().shards(Some(NAMESPACE)).await.unwrap();
        if shards.shards[0].joining.is_empty() && shards.shards[0].secondaries.len() == 2 {
            return;
        }
        pause!(polling, "{:?}", shards.shards[0]);
    }
}
