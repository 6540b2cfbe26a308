//! Tests that every write which begins after a watch was acknowledged is delivered, or covered by a gap.

use crate::{cluster, serving};
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Streaming;
use understudy_devcluster::local_cluster::LocalCluster;
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::watch_response::Kind;
use understudy_proto::v1::{WatchRequest, WatchResponse};
use understudy_wire::to_log_position;

const TIMEOUT: Duration = Duration::from_secs(60);
/// More shards than the messages that a watch buffers.
const SHARDS: u32 = 24;

/// Returns as soon as the first node has sent the response's headers.
async fn open(cluster: &LocalCluster) -> Streaming<WatchResponse> {
    let endpoint = cluster.member("node-1").unwrap().endpoint();
    let mut node = ObjectsClient::connect(endpoint).await.unwrap();
    let request = WatchRequest {
        namespace: "shop".to_string(),
        ..WatchRequest::default()
    };
    let response = timeout(TIMEOUT, node.watch(request)).await.unwrap();
    response.unwrap().into_inner()
}

async fn next(watch: &mut Streaming<WatchResponse>) -> Kind {
    let message = timeout(TIMEOUT, watch.message()).await.unwrap();
    message.unwrap().unwrap().kind.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_watch_misses_no_write_that_begins_after_its_headers() {
    let (cluster, _dir) = cluster::cluster(1, 2, &[]).await;
    let client = serving::client(&cluster, TIMEOUT).await;
    serving::create(&client, 2, "shop", serving::policy(SHARDS, 1)).await;
    let shop = client.namespace("shop");
    for number in 0..30 {
        let key = format!("key {number}");
        let shard = shard_index(key.as_bytes(), SHARDS);
        let mut watch = open(&cluster).await;
        let written = shop.put(key, "v").await.unwrap().pair;
        loop {
            match next(&mut watch).await {
                Kind::Change(change)
                    if change.shard == shard && to_log_position(change.pair) == written =>
                {
                    break;
                }
                Kind::Gap(gap) if gap.shard == shard => break,
                Kind::Progress(progress) => {
                    let reached = to_log_position(progress.positions.get(&shard).copied());
                    assert!(reached < written, "the watch passed write {number}");
                }
                _ => {}
            }
        }
    }

    let shards = serving::shards(&client, "shop").await;
    let primaries = BTreeSet::from_iter(shards.iter().map(|shard| shard.primary));
    assert_eq!(primaries.len(), 2, "one node has all primaries");

    // The shards of a paused node cannot get their start positions before the headers.
    cluster.signal("node-2", Signal::STOP).unwrap();
    let mut watch = open(&cluster).await;
    cluster.signal("node-2", Signal::CONT).unwrap();
    let (mut started, mut gaps) = (BTreeSet::new(), BTreeSet::new());
    while started.len() < SHARDS as usize {
        match next(&mut watch).await {
            Kind::Progress(progress) => started.extend(progress.positions.into_keys()),
            Kind::Gap(gap) => gaps.extend([gap.shard]),
            Kind::Change(_) => {}
        }
    }
    assert!(gaps.len() >= SHARDS as usize / 2, "gaps only in {gaps:?}");
}
