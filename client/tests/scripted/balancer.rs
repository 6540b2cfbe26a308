//! Tests that the client leaves a broken node that still responds: behind a load balancer, and on streams.

use crate::scripted::fake::{Fake, Reply, StreamEnd, applied, route};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};
use understudy_client::proto::failure::{Failure, Reason};
use understudy_client::v1::{self, watch_response};
use understudy_client::{Client, Event, Namespace, Settings, Transport};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A TCP load balancer that sends new connections to one of two nodes, and leaves open connections alone.
struct Balancer {
    address: String,
    nodes: [Fake; 2],
    chosen: Arc<AtomicUsize>,
    connections: Arc<AtomicUsize>,
}

impl Balancer {
    /// Both nodes advertise the balancer's address, or else an address that closes every connection.
    async fn start(is_advertised: bool) -> Balancer {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let closing = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let balancer = Balancer {
            address: listener.local_addr().unwrap().to_string(),
            nodes: [Fake::start().await, Fake::start().await],
            chosen: Arc::default(),
            connections: Arc::default(),
        };
        let mut route = route(1, &[1], &balancer.nodes.each_ref(), &[]);
        for node in &mut route.nodes {
            let advertised = if is_advertised { &listener } else { &closing };
            node.address = advertised.local_addr().unwrap().to_string();
        }
        for node in &balancer.nodes {
            node.route(route.clone());
            node.on_execute(|_| Reply::Response(applied(1)));
            node.on_scan(|_| Ok(v1::ScanResponse::default()));
        }
        tokio::spawn(async move { while closing.accept().await.is_ok() {} });
        let targets = balancer.nodes.each_ref().map(|node| node.address.clone());
        let (chosen, connections) = (balancer.chosen.clone(), balancer.connections.clone());
        tokio::spawn(async move {
            while let Ok((mut front, _)) = listener.accept().await {
                connections.fetch_add(1, SeqCst);
                let mut back = TcpStream::connect(&targets[chosen.load(SeqCst)])
                    .await
                    .unwrap();
                tokio::spawn(
                    async move { tokio::io::copy_bidirectional(&mut front, &mut back).await },
                );
            }
        });
        balancer
    }

    /// Returns a namespace whose client has written through the first node. New connections then go to the second node.
    async fn connected(&self, transport: Transport) -> Namespace {
        let settings = Settings {
            transport,
            ..Settings::default()
        };
        let client = Client::connect_with([&self.address], settings).await;
        let shop = client.unwrap().namespace("shop");
        shop.put("k", "v").await.unwrap();
        self.chosen.store(1, SeqCst);
        shop
    }
}

fn fail(reason: Reason) -> Reply {
    Reply::Fail(Failure::no(reason, "scripted"))
}

#[tokio::test]
async fn a_write_leaves_a_partitioned_node_behind_a_balancer() {
    let replies: [fn() -> Reply; 2] = [|| fail(Reason::PeerUnreachable), || Reply::Silence];
    for is_advertised in [false, true] {
        for (transport, reply) in [Transport::Unary, Transport::Stream]
            .into_iter()
            .zip(replies)
        {
            let balancer = Balancer::start(is_advertised).await;
            let shop = balancer.connected(transport).await;
            balancer.nodes[0].on_execute(move |_| reply());
            shop.put("k", "v").await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_scan_leaves_a_partitioned_node_behind_a_balancer() {
    let balancer = Balancer::start(false).await;
    let shop = balancer.connected(Transport::Stream).await;
    balancer.nodes[0].on_scan(|_| Err(Failure::no(Reason::NoLease, "scripted").into()));
    shop.scan().next_page().await.unwrap();
}

#[tokio::test]
async fn overload_keeps_the_connection_and_an_outage_opens_few() {
    for (reason, per_second) in [(Reason::Overloaded, 0.0), (Reason::NoPrimary, 2.0)] {
        let balancer = Balancer::start(true).await;
        let shop = balancer.connected(Transport::Stream).await;
        for node in &balancer.nodes {
            node.on_execute(move |_| fail(reason));
        }
        let began = Instant::now();
        let writes = (0..20).map(|_| shop.put("k", "v").deadline(Duration::from_secs(1)).send());
        futures::future::join_all(writes).await;
        let allowed = 1 + (began.elapsed().as_secs_f64() * per_second).ceil() as usize;
        assert!(balancer.connections.load(SeqCst) <= allowed, "{reason}");
    }
}

#[tokio::test]
async fn a_silent_watch_resumes_on_a_new_stream() {
    let node = Fake::start_alone().await;
    node.end_streams_with(StreamEnd::Silence);
    node.on_watch(|request| Ok(next_change(request)));
    let client = Client::connect([&node.address]).await.unwrap();
    let mut watch = client.namespace("shop").watch("");
    for version in [1, 2] {
        let event = timeout(TIMEOUT, watch.next()).await.unwrap().unwrap();
        assert!(matches!(event, Event::Change(it) if it.pair.version.0 == version));
    }
}

#[tokio::test]
async fn a_route_watch_that_has_missed_a_failover_is_replaced() {
    let (old, new) = (Fake::start().await, Fake::start().await);
    let shop = crate::scripted::fake::shop(&[&old, &new], Settings::default()).await;
    let watches = async |count| {
        while old.seen(|it| it.route_watches) + new.seen(|it| it.route_watches) < count {
            sleep(Duration::from_millis(20)).await;
        }
    };
    shop.route().await.unwrap();
    timeout(TIMEOUT, watches(1)).await.unwrap();
    let redirect = Failure::no(Reason::NotPrimary, "scripted").with("epoch", "2");
    old.on_execute(move |_| Reply::Fail(redirect.clone().with("primary", "2")));
    new.on_execute(|_| Reply::Response(applied(1)));
    shop.put("k", "v").await.unwrap();
    timeout(TIMEOUT, watches(2)).await.unwrap();
}

/// Returns the messages of a watch: a heartbeat without positions, and the next change.
fn next_change(request: &v1::WatchRequest) -> Vec<v1::WatchResponse> {
    let version = request.after.get(&0).map_or(0, |after| after.version) + 1;
    let change = watch_response::Change {
        pair: Some(v1::Pair { epoch: 1, version }),
        ..Default::default()
    };
    let heartbeat = (version == 1).then(|| watch_response::Kind::Progress(Default::default()));
    let kinds = heartbeat
        .into_iter()
        .chain([watch_response::Kind::Change(change)]);
    kinds
        .map(|kind| v1::WatchResponse { kind: Some(kind) })
        .collect()
}

#[tokio::test]
async fn the_late_failure_of_an_old_stream_keeps_the_new_connection() {
    let balancer = Balancer::start(true).await;
    let shop = balancer.connected(Transport::Stream).await;
    balancer.nodes[1].end_streams_with(StreamEnd::Silence);
    balancer.nodes[1].on_watch(|request| Ok(next_change(request)));
    let mut watch = shop.watch("");
    assert!(matches!(watch.next().await, Ok(Event::Change(_))));
    balancer.nodes[0].on_execute(|_| fail(Reason::PeerUnreachable));
    shop.put("k", "v").await.unwrap();
    // The watch's first stream stays silent until the client gives it up.
    timeout(TIMEOUT, watch.next()).await.unwrap().unwrap();
    shop.put("k", "v").await.unwrap();
    assert_eq!(balancer.nodes[1].seen(|it| it.streams), 1);
}

#[tokio::test]
async fn a_failover_keeps_the_connection_to_a_node_of_a_large_cluster() {
    let nodes = futures::future::join_all((0..20).map(|_| Fake::start())).await;
    let mut route = route(1, &[20], &Vec::from_iter(&nodes), &[]);
    route.shards[0].secondaries.clear();
    nodes.iter().for_each(|node| node.route(route.clone()));
    let mut replies = [fail(Reason::NoLease)].into_iter();
    nodes[19].on_execute(move |_| replies.next().unwrap_or(Reply::Response(applied(1))));
    let client = Client::connect([&nodes[0].address]).await.unwrap();
    client.namespace("shop").put("k", "v").await.unwrap();
    assert_eq!(nodes[19].seen(|it| it.streams), 1);
}
