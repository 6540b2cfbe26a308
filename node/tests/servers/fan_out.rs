//! Tests that a scan or a watch of many shards makes one call to each other node, and that a watch follows its primaries.

use crate::nodes::{client, create, policy, run_at_first_level, run_configured};
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tonic::Streaming;
use tonic::transport::Channel;
use understudy_client::{Client, LogPosition, v1};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::watch_response::Kind;
use understudy_protocol::features::FeatureLevel;
use understudy_runtime::config::NodeConfig;
use understudy_runtime::process::Stopper;
use understudy_wire::to_log_position;

const TIMEOUT: Duration = Duration::from_secs(120);
const NAMESPACE: &str = "shop";
const SHARDS: u32 = 24;
const KEYS: usize = 200;
/// The number of nodes other than the called one.
const OTHER_NODES: usize = 2;

/// A cluster whose nodes advertise proxies, which count the calls between the nodes.
struct Cluster {
    client: Client,
    /// The first node, without its proxy.
    node: ObjectsClient<Channel>,
    calls: Arc<AtomicUsize>,
    /// Once set, the proxies close each new connection.
    refuses: Arc<AtomicBool>,
}

async fn with_cluster(level: FeatureLevel, test: impl AsyncFnOnce(Cluster)) {
    let proxies = try_join_all([0; 3].map(|_| TcpListener::bind("127.0.0.1:0")));
    let proxies = proxies.await.unwrap();
    let advertised = Vec::from_iter(proxies.iter().map(|it| it.local_addr().unwrap()));
    let configure = |config: &mut NodeConfig| {
        let number: usize = config.name[1..].parse().unwrap();
        config.advertise.inside = advertised[number - 1].to_string();
    };
    let dir = tempfile::tempdir().unwrap();
    let test = async |servers: &[String; 4], _: &[Stopper; 4]| {
        let calls = Arc::new(AtomicUsize::new(0));
        let refuses = Arc::new(AtomicBool::new(false));
        for (proxy, target) in proxies.into_iter().zip(servers[1..].to_vec()) {
            let (calls, refuses) = (calls.clone(), refuses.clone());
            tokio::spawn(async move {
                while let Ok((from, _)) = proxy.accept().await {
                    if !refuses.load(SeqCst) {
                        tokio::spawn(count_calls(from, target.clone(), calls.clone()));
                    }
                }
            });
        }
        let testing = async {
            let client = client(servers).await;
            while !is_complete(&client, level).await {
                sleep(Duration::from_millis(50)).await;
            }
            create(&client, NAMESPACE, policy(SHARDS, 2), true).await;
            put_keys(&client, "old").await;
            let node = ObjectsClient::connect(format!("http://{}", servers[1]));
            let node = node.await.unwrap();
            test(Cluster {
                client,
                node,
                calls,
                refuses,
            })
            .await;
        };
        timeout(TIMEOUT, testing).await.expect("the test ends");
    };
    match level.is_released() {
        true => Box::pin(run_at_first_level(dir.path(), configure, test)).await,
        false => Box::pin(run_configured(dir.path(), configure, test)).await,
    }
}

/// Returns whether all nodes have joined, and the cluster has this feature level.
async fn is_complete(client: &Client, wanted: FeatureLevel) -> bool {
    let level = client.cluster().status().await.unwrap().feature_level;
    let nodes = client.cluster().nodes().await.unwrap().nodes;
    level.is_some_and(|it| it.level == wanted.0) && nodes.len() > OTHER_NODES
}

/// Relays an HTTP/2 connection, and counts the client's HEADERS frames.
async fn count_calls(from: TcpStream, target: String, calls: Arc<AtomicUsize>) -> io::Result<()> {
    const HEADERS: u8 = 1;
    let to = TcpStream::connect(target).await?;
    from.set_nodelay(true).and(to.set_nodelay(true))?;
    let ((mut requests, mut to_client), (mut responses, mut to_node)) =
        (from.into_split(), to.into_split());
    tokio::spawn(async move { tokio::io::copy(&mut responses, &mut to_client).await });
    let mut preface = [0; 24];
    requests.read_exact(&mut preface).await?;
    to_node.write_all(&preface).await?;
    loop {
        let mut frame = vec![0; 9];
        requests.read_exact(&mut frame).await?;
        calls.fetch_add(usize::from(frame[3] == HEADERS), SeqCst);
        let length = u32::from_be_bytes([0, frame[0], frame[1], frame[2]]);
        frame.resize(9 + length as usize, 0);
        requests.read_exact(&mut frame[9..]).await?;
        to_node.write_all(&frame).await?;
    }
}

fn keys(prefix: &str) -> Vec<Bytes> {
    Vec::from_iter((0..KEYS).map(|number| format!("{prefix}/{number:03}").into()))
}

async fn put_keys(client: &Client, prefix: &str) {
    let shop = client.namespace(NAMESPACE);
    let puts = keys(prefix).into_iter();
    try_join_all(puts.map(|key| shop.put(key, "v").send()))
        .await
        .unwrap();
}

impl Cluster {
    /// Checks the calls between nodes that `action` causes. A primary that moves adds calls, so the best of a few attempts
    /// counts.
    async fn check_calls(&self, action: impl AsyncFn()) {
        let mut counts = Vec::new();
        while counts.last().is_none_or(|calls| *calls > OTHER_NODES) {
            assert!(counts.len() < 5, "calls between nodes: {counts:?}");
            let before = self.calls.load(SeqCst);
            action().await;
            counts.push(self.calls.load(SeqCst) - before);
        }
        assert_ne!(counts.last(), Some(&0), "the calls bypass the proxies");
    }

    async fn scan(&self, request: v1::ScanRequest) -> v1::ScanResponse {
        let namespace = NAMESPACE.to_string();
        let request = v1::ScanRequest {
            namespace,
            ..request
        };
        loop {
            match self.node.clone().scan(request.clone()).await {
                Ok(page) => return page.into_inner(),
                Err(status) => eprintln!("the scan is retried: {status}"),
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Starts a watch, and waits until it has a position in each shard.
    async fn watch(&self, prefix: &'static str) -> Watch {
        let request = v1::WatchRequest {
            namespace: NAMESPACE.to_string(),
            prefix: prefix.into(),
            ..v1::WatchRequest::default()
        };
        let mut stream = self.node.clone().watch(request).await.unwrap().into_inner();
        let mut started = HashSet::new();
        while started.len() < SHARDS as usize {
            if let Some(Kind::Progress(progress)) = stream.message().await.unwrap().unwrap().kind {
                started.extend(progress.positions.into_keys());
            }
        }
        let reached = HashMap::new();
        Watch { stream, reached }
    }
}

struct Watch {
    stream: Streaming<v1::WatchResponse>,
    reached: HashMap<u32, LogPosition>,
}

impl Watch {
    /// Checks that the next changes are those of `put_keys`, each once, without a gap or a step back.
    async fn expect_keys(&mut self, prefix: &str) {
        let mut missing = BTreeSet::from_iter(keys(prefix));
        while !missing.is_empty() {
            match self.stream.message().await.unwrap().unwrap().kind.unwrap() {
                Kind::Gap(gap) => panic!("nothing is missing: {gap:?}"),
                Kind::Change(change) => {
                    let at = to_log_position(change.pair);
                    assert!(self.reached.insert(change.shard, at) < Some(at));
                    assert!(missing.remove(&change.changes[0].key), "{change:?}");
                }
                Kind::Progress(progress) => {
                    for (shard, at) in progress.positions {
                        let at = to_log_position(Some(at));
                        assert!(self.reached.insert(shard, at) <= Some(at));
                    }
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_takes_one_call_to_each_other_node() {
    with_cluster(FeatureLevel::KNOWN, async |cluster| {
        let keys_of = |page: v1::ScanResponse| page.objects.into_iter().map(|object| object.key);
        let ten = v1::ScanRequest {
            limit: 10,
            ..v1::ScanRequest::default()
        };
        let tokens = cluster.scan(ten.clone()).await.tokens.into_iter();
        let tokens = tokens.map(|(shard, seen)| (shard, v1::SessionTokens { pairs: vec![seen] }));
        // The node has no replica of a third of the shards.
        let session = v1::ScanRequest {
            level: v1::ReadLevel::Session.into(),
            tokens: tokens.collect(),
            ..ten.clone()
        };
        for request in [ten, session] {
            let scan = async || {
                let page = cluster.scan(request.clone()).await;
                assert_eq!(page.tokens.len(), SHARDS as usize);
                assert_eq!(Vec::from_iter(keys_of(page)), keys("old")[..10]);
            };
            cluster.check_calls(scan).await;
            for (reverse, limit, bytes) in [(false, 70, 0), (true, 70, 0), (false, 0, 1_000)] {
                let mut request = v1::ScanRequest {
                    reverse,
                    limit,
                    bytes,
                    ..request.clone()
                };
                let mut found = Vec::new();
                while found.is_empty() || !request.page_token.is_empty() {
                    let page = cluster.scan(request.clone()).await;
                    assert!(page.objects.len() <= 70);
                    request.page_token = page.page_token.clone();
                    found.extend(keys_of(page));
                }
                if reverse {
                    found.reverse();
                }
                assert_eq!(found, keys("old"));
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefix_with_a_tag_is_read_in_its_shard_only() {
    const PREFIX: &str = "{7}order";
    with_cluster(FeatureLevel::KNOWN, async |cluster| {
        let own = shard_index(PREFIX.as_bytes(), SHARDS);
        let request = v1::WatchRequest {
            namespace: NAMESPACE.to_string(),
            prefix: PREFIX.into(),
            ..v1::WatchRequest::default()
        };
        let watch = cluster.node.clone().watch(request).await;
        let mut stream = watch.unwrap().into_inner();
        // Released clients wait for a position of every shard.
        let positions = loop {
            if let Some(Kind::Progress(progress)) = stream.message().await.unwrap().unwrap().kind
                && progress.positions.len() == SHARDS as usize
            {
                break progress.positions;
            }
        };
        let read = positions.iter().filter(|(_, at)| at.version > 0);
        assert!(read.map(|(shard, _)| *shard).eq([own]));
        put_keys(&cluster.client, PREFIX).await;
        let reached = HashMap::new();
        Watch { stream, reached }.expect_keys(PREFIX).await;

        let tagged = v1::ScanRequest {
            prefix: PREFIX.into(),
            ..v1::ScanRequest::default()
        };
        let page = cluster.scan(tagged.clone()).await;
        assert_eq!(page.objects.len(), KEYS);
        assert!(page.tokens.into_keys().eq([own]));
        // This is how the Python library gets a cursor.
        let probe = v1::ScanRequest {
            keys_only: true,
            limit: 1,
            ..tagged
        };
        let first_key = v1::ScanRequest {
            level: v1::ReadLevel::Primary.into(),
            ..probe.clone()
        };
        assert_eq!(cluster.scan(probe).await.tokens.len(), SHARDS as usize);
        assert!(cluster.scan(first_key).await.tokens.into_keys().eq([own]));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_if_its_node_cannot_reach_a_running_primary() {
    with_cluster(FeatureLevel::KNOWN, async |cluster| {
        cluster.refuses.store(true, SeqCst);
        let request = v1::WatchRequest {
            namespace: NAMESPACE.to_string(),
            ..v1::WatchRequest::default()
        };
        let watch = cluster.node.clone().watch(request).await;
        let mut stream = watch.unwrap().into_inner();
        let status = loop {
            match stream.message().await {
                Ok(message) => assert!(message.is_some()),
                Err(status) => break status,
            }
        };
        let failure = Failure::from_status(&status).unwrap();
        assert_eq!(failure.reason, Reason::PeerUnreachable);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_waits_for_an_unreachable_primary_as_long_as_its_lease_lasts() {
    with_cluster(FeatureLevel::KNOWN, async |cluster| {
        let change = v1::SettingsChange {
            lease_ms: Some(300_000),
            ..v1::SettingsChange::default()
        };
        let changed = cluster.client.cluster().change_settings(change).await;
        changed.unwrap();
        cluster.refuses.store(true, SeqCst);
        let request = v1::WatchRequest {
            namespace: NAMESPACE.to_string(),
            ..v1::WatchRequest::default()
        };
        let watch = cluster.node.clone().watch(request).await;
        let mut stream = watch.unwrap().into_inner();
        let ending = async { while let Ok(Some(_)) = stream.message().await {} };
        // With the default lease, the watch ends after 5 s.
        assert!(timeout(Duration::from_secs(8), ending).await.is_err());
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn any_node_serves_the_scan_of_one_shard() {
    with_cluster(FeatureLevel::KNOWN, async |cluster| {
        let mut found = 0;
        for shard in 0..SHARDS {
            let request = v1::ScanRequest {
                shard: Some(shard),
                ..v1::ScanRequest::default()
            };
            let page = cluster.scan(request).await;
            assert!(page.tokens.into_keys().eq([shard]));
            found += page.objects.len();
        }
        assert_eq!(found, KEYS);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_has_one_stream_to_each_other_node_and_follows_moving_primaries() {
    with_cluster(FeatureLevel::KNOWN, async |cluster| {
        cluster
            .check_calls(async || drop(cluster.watch("").await))
            .await;
        check_watches_while_primaries_move(&cluster).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn at_an_earlier_feature_level_each_remote_shard_gets_its_own_call() {
    with_cluster(FeatureLevel::RELEASED, async |cluster| {
        let before = cluster.calls.load(SeqCst);
        let objects = cluster.scan(v1::ScanRequest::default()).await.objects;
        assert!(objects.into_iter().map(|it| it.key).eq(keys("old")));
        assert!(cluster.calls.load(SeqCst) - before >= SHARDS as usize / 3);
        check_watches_while_primaries_move(&cluster).await;
    })
    .await;
}

async fn check_watches_while_primaries_move(cluster: &Cluster) {
    let mut watches = [cluster.watch("").await, cluster.watch("new").await];
    for prefix in ["new-1", "new-2", "new-3"] {
        let admin = cluster.client.cluster();
        let moves = join_all((0..6).map(|shard| admin.transfer(NAMESPACE, shard, None)));
        let watching = join_all(watches.iter_mut().map(|watch| watch.expect_keys(prefix)));
        let (moves, ..) = tokio::join!(moves, put_keys(&cluster.client, prefix), watching);
        assert!(moves.iter().any(Result::is_ok), "{moves:?}");
    }
}
