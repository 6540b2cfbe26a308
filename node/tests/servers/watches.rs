//! Watches at every node of a cluster in this process: each is led past what others write, and hears what concerns it.

use crate::nodes::run;
use futures::future::try_join_all;
use std::collections::{HashMap, HashSet};
use std::time::Duration;
use tokio::time::timeout;
use tonic::Streaming;
use understudy_client::{Client, LogPosition, Namespace, Settings, v1};
use understudy_ports::wire::to_log_position;
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::watch_response::Kind;

const PATIENCE: Duration = Duration::from_secs(60);
const NAMESPACE: &str = "shop";
/// More than a node remembers of a log.
const OTHERS: usize = 400;

struct Watch(Streaming<v1::WatchResponse>);

impl Watch {
    /// Of keys that begin with `mine/`, once it knows where it stands.
    async fn begin(address: &str) -> Watch {
        let asked = v1::WatchRequest {
            namespace: NAMESPACE.to_string(),
            prefix: "mine/".into(),
            ..v1::WatchRequest::default()
        };
        let mut node = ObjectsClient::connect(format!("http://{address}"))
            .await
            .unwrap();
        let mut watch = Watch(node.watch(asked).await.unwrap().into_inner());
        assert_eq!(watch.until(LogPosition::ZERO).await, None);
        watch
    }

    /// Until it was told of a change, which is given, or that it is past that place.
    async fn until(&mut self, place: LogPosition) -> Option<Vec<v1::ObjectChange>> {
        loop {
            let next = timeout(PATIENCE, self.0.message()).await;
            let next = next.expect("it hears something").unwrap();
            match next.expect("the stream goes on").kind.unwrap() {
                Kind::Change(change) => return Some(change.changes),
                Kind::Gap(gap) => panic!("nothing is missing: {gap:?}"),
                Kind::Progress(progress) => {
                    let mut told = progress.positions.into_values();
                    if told.any(|pair| to_log_position(Some(pair)) >= place) {
                        return None;
                    }
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_is_led_past_what_others_write_and_hears_what_concerns_it() {
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |servers, _| {
        watch_at_all(servers).await
    })
    .await;
}

async fn namespace(servers: &[String; 4], shards: u32) -> Namespace {
    let settings = Settings {
        deadline: PATIENCE,
        ..Settings::default()
    };
    let client = Client::connect_with(servers.to_vec(), settings)
        .await
        .unwrap();
    let policy = v1::NamespacePolicy {
        copies: 2,
        shards,
        ..v1::NamespacePolicy::default()
    };
    let cluster = client.cluster();
    let created = cluster.create_namespace(NAMESPACE, policy, true);
    created.await.unwrap();
    client.namespace(NAMESPACE)
}

async fn watch_at_all(servers: &[String; 4]) {
    let objects = namespace(servers, 1).await;
    objects.put("mine/0", "before").await.unwrap();
    let mut watches = Vec::new();
    for node in &servers[1..] {
        watches.push(Watch::begin(node).await);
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
async fn a_watch_hears_of_all_shards_at_once_and_never_of_a_place_before_a_change_it_has() {
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |servers, _| {
        let objects = namespace(servers, 4).await;
        let mut watch = Watch::begin(&servers[1]).await.0;
        let writing = async {
            for number in 0.. {
                objects.put(format!("mine/{number}"), "v").await.unwrap();
            }
        };
        let watching = async {
            let (mut known, mut changed, mut whole) = (HashMap::new(), HashSet::new(), 0);
            while whole < 2 || changed.len() < 4 {
                let told = match watch.message().await.unwrap().unwrap().kind.unwrap() {
                    Kind::Gap(gap) => panic!("nothing is missing: {gap:?}"),
                    Kind::Change(change) => {
                        changed.insert(change.shard);
                        let before = known.insert(change.shard, to_log_position(change.pair));
                        assert!(before < Some(to_log_position(change.pair)), "it was passed");
                        continue;
                    }
                    Kind::Progress(progress) => progress.positions,
                };
                whole += usize::from(told.len() == 4);
                for (shard, at) in told {
                    let at = to_log_position(Some(at));
                    assert!(known.insert(shard, at) <= Some(at), "it goes back");
                }
            }
        };
        tokio::select! {
            () = writing => unreachable!(),
            watched = timeout(PATIENCE, watching) => watched.expect("it hears of all shards"),
        }
    })
    .await;
}
