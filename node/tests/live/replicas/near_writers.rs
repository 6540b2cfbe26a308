//! Tests that primaries move to the site of their writers, and on to the next site, without a failed write.

use crate::load::Load;
use crate::polling::{Polling, pause};
use crate::{cluster, serving};
use std::collections::BTreeSet;
use std::time::Duration;
use understudy_client::{Client, Settings};
use understudy_devcluster::local_cluster::{MemberRole, Shape};
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::{ExecuteRequest, NamespacePolicy, Op, op};

const NAMESPACE: &str = "notes";
const SHARDS: u32 = 4;
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn primaries_follow_their_writers_from_site_to_site_without_a_failed_write() {
    let dir = tempfile::tempdir().unwrap();
    let soon = [
        "--near-writers-after-ms=1000",
        "--near-writers-calm-ms=1000",
    ];
    let shape = Shape {
        sites: ["eu", "us", "asia"]
            .map(|site| (site.to_string(), 1))
            .into(),
        manager_flags: soon.map(str::to_string).into(),
        ..cluster::shape(1, 3, dir.path())
    };
    let cluster = cluster::start(&shape).await;
    let client = serving::client(&cluster, TIMEOUT).await;
    let policy = NamespacePolicy {
        primary_near_writers: Some(true),
        ..serving::policy(SHARDS, 3)
    };
    serving::create(&client, 3, NAMESPACE, policy).await;
    assert!(primaries(&client).await.len() > 1, "they begin spread");

    for site in ["us", "asia"] {
        let settings = Settings {
            site: site.to_string(),
            ..Settings::default()
        };
        let writer = Client::connect_with(cluster.endpoints(), settings);
        let load = Load::start(&writer.await.unwrap(), NAMESPACE);
        let polling = Polling::every_ms(100, TIMEOUT);
        loop {
            let shards = client.cluster().shards(Some(NAMESPACE)).await.unwrap();
            let mut writers = shards.shards.iter().flat_map(|shard| &shard.writers);
            let shown = writers.any(|of| of.site == site);
            if shown && primaries(&client).await == BTreeSet::from([site.to_string()]) {
                break;
            }
            pause!(polling, "{site}: {shards:?}");
        }
        load.wait_for_writes(100).await;
        load.end().await;
    }

    // A write without a site counts for the node that has received it.
    let mut members = cluster.members().iter();
    let node = members.find(|it| it.role == MemberRole::Node && it.site == "eu");
    let mut node = ObjectsClient::connect(node.unwrap().endpoint())
        .await
        .unwrap();
    let polling = Polling::every_ms(10, TIMEOUT);
    while primaries(&client).await != BTreeSet::from(["eu".to_string()]) {
        for number in 0..50 {
            let (key, value) = (number.to_string().into(), "v".into());
            let kind = Some(op::Kind::Put(op::Put { key, value }));
            let write = node.execute(ExecuteRequest {
                namespace: NAMESPACE.to_string(),
                ops: vec![Op { kind }],
                idempotency_key: rand::random::<u128>().to_string().into(),
                ..ExecuteRequest::default()
            });
            write.await.unwrap();
        }
        pause!(polling, "the primaries ignore writes without a site");
    }
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

/// The sites of the shards' primaries.
async fn primaries(client: &Client) -> BTreeSet<String> {
    let nodes = client.cluster().nodes().await.unwrap().nodes;
    let shards = client.cluster().shards(Some(NAMESPACE)).await.unwrap();
    let site = |id: u64| nodes.iter().find(|node| node.node == id);
    let sites = shards.shards.iter().filter_map(|shard| site(shard.primary));
    sites.map(|node| node.site.clone()).collect()
}
