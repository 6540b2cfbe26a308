//! Tests reads across shards in a real cluster: `ReadMany`, `Count` and reverse scans. Each shard has one replica, so
//! every node serves some shards itself and forwards the others.

use crate::serving;
use bytes::Bytes;
use futures::future::try_join_all;
use tonic::transport::Channel;
use understudy_devcluster::local_cluster::MemberRole;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::{CountRequest, ReadLevel, ReadManyRequest, ScanRequest};

const NODES: u16 = 2;
const NAMESPACE: &str = "spread";
const KEYS: usize = 60;

type Objects = ObjectsClient<Channel>;

fn key(number: usize) -> Bytes {
    format!("k/{number:02}").into()
}

async fn scan_keys(objects: &mut Objects, mut request: ScanRequest) -> Vec<Bytes> {
    let mut keys = Vec::new();
    loop {
        let page = objects.scan(request.clone()).await.unwrap().into_inner();
        assert_eq!(page.reversed, request.reverse);
        keys.extend(page.objects.into_iter().map(|object| object.key));
        assert!(keys.len() <= KEYS, "{keys:?}");
        if page.page_token.is_empty() {
            return keys;
        }
        request.page_token = page.page_token;
    }
}

async fn count(objects: &mut Objects, mut request: CountRequest) -> u64 {
    let mut total = 0;
    loop {
        let response = objects.count(request.clone()).await.unwrap().into_inner();
        total += response.count;
        if response.page_token.is_empty() {
            return total;
        }
        request.page_token = response.page_token;
    }
}

async fn check_reverse_scans(objects: &mut Objects, level: ReadLevel) {
    let request = ScanRequest {
        namespace: NAMESPACE.to_string(),
        prefix: "k/".into(),
        limit: 7,
        level: level.into(),
        staleness_ms: 60_000,
        reverse: true,
        ..ScanRequest::default()
    };
    let all = scan_keys(objects, request.clone()).await;
    assert_eq!(all, Vec::from_iter((0..KEYS).rev().map(key)));
    let bounded = ScanRequest {
        start: key(10),
        end: key(30),
        keys_only: true,
        ..request.clone()
    };
    assert_eq!(
        scan_keys(objects, bounded).await,
        Vec::from_iter((10..30).rev().map(key))
    );

    let first = objects.scan(request.clone()).await.unwrap().into_inner();
    let forward = ScanRequest {
        page_token: first.page_token,
        reverse: false,
        ..request
    };
    let refused = Failure::from_status(&objects.scan(forward).await.unwrap_err());
    assert_eq!(refused.unwrap().reason, Reason::FieldInvalid);
}

async fn check_read_many(objects: &mut Objects, level: ReadLevel) {
    // The last keys are absent, and one key is repeated.
    let numbers = Vec::from_iter((0..KEYS + 5).rev().chain([3]));
    let request = ReadManyRequest {
        namespace: NAMESPACE.to_string(),
        keys: numbers.iter().copied().map(key).collect(),
        level: level.into(),
        staleness_ms: 60_000,
        ..ReadManyRequest::default()
    };
    let response = objects.read_many(request).await.unwrap().into_inner();
    assert!(response.tokens.len() > 1, "{:?}", response.tokens);
    let found = response.objects.into_iter();
    let found = Vec::from_iter(found.map(|found| found.object.map(|object| object.key)));
    let expected = numbers
        .iter()
        .map(|&number| (number < KEYS).then(|| key(number)));
    assert_eq!(found, Vec::from_iter(expected));
}

async fn check_counts(objects: &mut Objects, level: ReadLevel) {
    let all = CountRequest {
        namespace: NAMESPACE.to_string(),
        level: level.into(),
        ..CountRequest::default()
    };
    assert_eq!(count(objects, all.clone()).await, KEYS as u64 + 2);
    let some = CountRequest {
        prefix: "k/".into(),
        start: key(10),
        ..all
    };
    assert_eq!(count(objects, some).await, KEYS as u64 - 10);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn every_node_reads_counts_and_scans_backwards_across_shards() {
    let (cluster, _dir, client) = serving::cluster(1, NODES, "default", 1).await;
    serving::create(&client, NODES, NAMESPACE, serving::policy(8, 1)).await;
    let namespace = client.namespace(NAMESPACE);
    let keys = (0..KEYS).map(key).chain(["a".into(), "z".into()]);
    let puts = keys.map(|key| async { namespace.put(key, "value").await });
    try_join_all(puts).await.unwrap();

    let nodes = cluster.members().iter();
    for node in nodes.filter(|member| member.role == MemberRole::Node) {
        let mut objects = ObjectsClient::connect(node.endpoint()).await.unwrap();
        // The scans at level PRIMARY come first, because they wait until the writes are in the store.
        for level in [
            ReadLevel::Primary,
            ReadLevel::Any,
            ReadLevel::Session,
            ReadLevel::Bounded,
        ] {
            check_reverse_scans(&mut objects, level).await;
            check_read_many(&mut objects, level).await;
        }
        for level in [ReadLevel::Primary, ReadLevel::Any] {
            check_counts(&mut objects, level).await;
        }
    }
}
