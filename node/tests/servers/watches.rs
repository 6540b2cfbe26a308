//! Tests watches at every node of a cluster in this process. Each watch gets progress past unrelated writes, and the
//! changes under its prefix.

use crate::nodes::{client, create, policy, run};
use futures::future::try_join_all;
use std::collections::{HashMap, HashSet};
use std::time::Duration;
use tokio::time::timeout;
use tonic::Streaming;
use understudy_client::{LogPosition, Namespace, v1};
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::request_log_client::RequestLogClient;
use understudy_proto::v1::watch_response::Kind;
use understudy_wire::{log_position, to_log_position};

const TIMEOUT: Duration = Duration::from_secs(60);
const NAMESPACE: &str = "shop";
/// More writes than a node keeps in memory of a log.
const OTHERS: usize = 400;

struct Watch(Streaming<v1::WatchResponse>);

impl Watch {
    /// Starts a watch of the prefix `mine/`, and waits for the start position of each shard.
    async fn begin(address: &str, shards: usize) -> Watch {
        let request = v1::WatchRequest {
            namespace: NAMESPACE.to_string(),
            prefix: "mine/".into(),
            ..v1::WatchRequest::default()
        };
        let mut node = ObjectsClient::connect(format!("http://{address}"))
            .await
            .unwrap();
        let mut stream = node.watch(request).await.unwrap().into_inner();
        let mut started = HashSet::new();
        while started.len() < shards {
            // A shard that responds late begins with a gap.
            if let Some(Kind::Progress(progress)) = stream.message().await.unwrap().unwrap().kind {
                started.extend(progress.positions.into_keys());
            }
        }
        Watch(stream)
    }

    /// Returns the next change, or `None` once progress has reached `position`.
    async fn until(&mut self, position: LogPosition) -> Option<Vec<v1::ObjectChange>> {
        loop {
            let next = timeout(TIMEOUT, self.0.message()).await;
            let next = next.expect("it hears something").unwrap();
            match next.expect("the stream goes on").kind.unwrap() {
                Kind::Change(change) => return Some(change.changes),
                Kind::Gap(gap) => panic!("nothing is missing: {gap:?}"),
                Kind::Progress(progress) => {
                    let mut reached = progress.positions.into_values();
                    if reached.any(|pair| to_log_position(Some(pair)) >= position) {
                        return None;
                    }
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_progresses_past_unrelated_writes_and_gets_its_own_changes() {
    run(async |servers, _| watch_at_all(servers).await).await;
}

async fn namespace(servers: &[String; 4], shards: u32) -> Namespace {
    let client = client(servers).await;
    let policy = policy(shards, 2);
    create(&client, NAMESPACE, policy, true).await
}

async fn watch_at_all(servers: &[String; 4]) {
    let objects = namespace(servers, 1).await;
    objects.put("mine/0", "before").await.unwrap();
    let mut watches = Vec::new();
    for node in &servers[1..] {
        watches.push(Watch::begin(node, 1).await);
    }
    for round in 1..=2 {
        let puts = (0..OTHERS).map(|other| objects.put(format!("other/{other}"), "v").send());
        let written = try_join_all(puts).await.unwrap();
        let last = written.iter().map(|written| written.pair).max().unwrap();
        for watch in &mut watches {
            assert_eq!(watch.until(last).await, None);
        }
        let key = format!("mine/{round}");
        objects.put(key.clone(), "now").await.unwrap();
        for watch in &mut watches {
            let changes = watch.until(LogPosition::new(u64::MAX, 0)).await.unwrap();
            let keys: Vec<_> = changes.into_iter().map(|change| change.key).collect();
            assert_eq!(keys, [key.as_bytes()]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_gets_progress_for_all_shards_and_never_moves_backwards() {
    run(async |servers, _| {
        let objects = namespace(servers, 4).await;
        let mut watch = Watch::begin(&servers[1], 4).await.0;
        let writing = async {
            for number in 0..=u64::MAX {
                objects.put(format!("mine/{number}"), "v").await.unwrap();
            }
        };
        let watching = async {
            let (mut known, mut changed, mut full_reports) = (HashMap::new(), HashSet::new(), 0);
            while full_reports < 2 || changed.len() < 4 {
                let positions = match watch.message().await.unwrap().unwrap().kind.unwrap() {
                    Kind::Gap(gap) => panic!("nothing is missing: {gap:?}"),
                    Kind::Change(change) => {
                        changed.insert(change.shard);
                        let before = known.insert(change.shard, to_log_position(change.pair));
                        assert!(before < Some(to_log_position(change.pair)), "it was passed");
                        continue;
                    }
                    Kind::Progress(progress) => progress.positions,
                };
                full_reports += usize::from(positions.len() == 4);
                for (shard, at) in positions {
                    let at = to_log_position(Some(at));
                    assert!(known.insert(shard, at) <= Some(at), "it goes back");
                }
            }
        };
        tokio::select! {
            () = writing => unreachable!(),
            watched = timeout(TIMEOUT, watching) => watched.expect("it hears of all shards"),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_that_is_behind_skips_large_unrelated_records_in_one_step() {
    run(async |servers, _| {
        let objects = namespace(servers, 1).await;
        let start = objects.put("mine/0", "before").await.unwrap().pair;
        for round in 1..=2 {
            for _ in 0..10 {
                objects.put("other", vec![round; 300_000]).await.unwrap();
            }
            objects.put(format!("mine/{round}"), "now").await.unwrap();
        }
        let request = v1::FollowRequest {
            namespace: NAMESPACE.to_string(),
            key_prefix: "mine/".into(),
            after: Some(log_position(start)),
            ..v1::FollowRequest::default()
        };
        let node = RequestLogClient::connect(format!("http://{}", servers[1])).await;
        let mut stream = node.unwrap().follow(request).await.unwrap().into_inner();
        for key in ["mine/1", "mine/2"] {
            let response = stream.message().await.unwrap().unwrap();
            let keys = response.records.iter().map(|it| &it.changes[0].key);
            assert_eq!(Vec::from_iter(keys), [key]);
        }
    })
    .await;
}
