//! Addresses that lead to another cluster or another member for a while, as when pods restart and their DNS names follow late.
//! A proxy stands for each name.

use crate::nodes::{create, manager_config, policy, process};
use crate::proxy::Proxy;
use futures::future::{LocalBoxFuture, join_all};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use understudy_client::v1::NamespacePolicy;
use understudy_client::{
    Class, Client, ClusterId, Error, Namespace, ReadLevel, Settings, Subscription, Transport, v1,
};
use understudy_devcluster::http::{self, JSON, Response};
use understudy_managers::manager;
use understudy_runtime::config::{ManagerConfig, NodeConfig};
use understudy_runtime::process::{BoundAddrs, RoleError, Stopper};
use understudy_server::data_node;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The deadline of calls that cannot succeed.
const SHORT: Duration = Duration::from_millis(300);
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// The servers of a test, which run while [`Servers::during`] does.
#[derive(Default)]
struct Servers {
    running: Vec<LocalBoxFuture<'static, Result<(), RoleError>>>,
    stoppers: Vec<Stopper>,
}

/// A manager, and two nodes that advertise names for their public ports.
struct Cluster {
    manager: String,
    nodes: Vec<(Proxy, SocketAddr)>,
}

impl Servers {
    async fn add_cluster(&mut self, directory: &Path) -> Cluster {
        let (managing, stopper) = process().await;
        let BoundAddrs {
            public, internal, ..
        } = managing.bound;
        let config = manager_config(directory, managing.bound);
        self.running.push(manager::run(config, managing));
        self.stoppers.push(stopper);
        let mut nodes = Vec::new();
        for node in ["n1", "n2"] {
            let (process, stopper) = process().await;
            let name = Proxy::to(process.bound.public).await;
            let mut config = NodeConfig {
                name: node.to_string(),
                data_dir: directory.join(node),
                managers: vec![internal.to_string()],
                ..NodeConfig::default()
            };
            config.advertise.inside.clone_from(&name.address);
            nodes.push((name, process.bound.public));
            self.running.push(data_node::run(config, process));
            self.stoppers.push(stopper);
        }
        let manager = public.to_string();
        Cluster { manager, nodes }
    }

    async fn during(self, test: impl Future<Output = ()>) {
        let tested = async {
            let finished = timeout(2 * TIMEOUT, Box::pin(test)).await;
            finished.expect("the test finishes");
            self.stoppers.iter().rev().for_each(Stopper::stop);
        };
        let (results, ()) = tokio::join!(join_all(self.running), tested);
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    }
}

impl Cluster {
    /// Creates the namespace `shop`, with a single replica of each shard and shards on both nodes.
    async fn shop(&self) -> (Client, Namespace) {
        let client = connect(&[&self.manager], settings()).await;
        let is_up = |node: &&v1::NodeInfo| node.state == "up";
        while (client.cluster().nodes().await.unwrap().nodes.iter())
            .filter(is_up)
            .count()
            < 2
        {
            sleep(Duration::from_millis(20)).await;
        }
        let policy = policy(4, 1);
        let shop = create(&client, "shop", policy, false).await;
        for key in KEYS {
            shop.put(key, self.manager.clone()).await.unwrap();
        }
        (client, shop)
    }

    async fn assert_unchanged(&self, shop: &Namespace) {
        for key in KEYS {
            let object = shop.get(key).await.unwrap().unwrap();
            assert_eq!(object.value().unwrap(), &self.manager, "{key}");
        }
    }
}

fn settings() -> Settings {
    Settings {
        deadline: TIMEOUT,
        ..Settings::default()
    }
}

async fn connect(endpoints: &[&String], settings: Settings) -> Client {
    Client::connect_with(endpoints, settings).await.unwrap()
}

/// Repeats a call that must fail until its error has this text. On a busy machine the call may time out before any server responds.
async fn failure_with<T>(text: &str, call: impl AsyncFn() -> Result<T, Error>) -> Error {
    loop {
        let error = call().await.err().expect("the call fails");
        if error.to_string().contains(text) {
            return error;
        }
    }
}

/// Returns the response to a PUT with these extra header lines.
async fn http_put(node: SocketAddr, key: &str, headers: &str) -> Response {
    let body = r#"{"value": "over HTTP"}"#;
    let head = format!("PUT /v1/shop/objects/{key}?deadline_ms=300 HTTP/1.1\r\n{headers}{JSON}");
    http::send(node, &head, body).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_never_run_at_another_cluster_or_node_that_has_taken_over_an_address() {
    let directory = tempfile::tempdir().unwrap();
    let mut servers = Servers::default();
    let ours = servers.add_cluster(&directory.path().join("ours")).await;
    let theirs = servers.add_cluster(&directory.path().join("theirs")).await;
    let test = async {
        let ((client, shop), (_, their_shop)) = tokio::join!(ours.shop(), theirs.shop());
        let unary = Settings {
            transport: Transport::Unary,
            ..settings()
        };
        let unary = connect(&[&ours.manager], unary).await.namespace("shop");
        let (first, second) = (ours.nodes[0].1, ours.nodes[1].1);
        for (targets, mismatch) in [
            (
                [theirs.nodes[0].1, theirs.nodes[1].1],
                "cluster id mismatch",
            ),
            ([second, first], "member id mismatch"),
        ] {
            for ((name, _), target) in ours.nodes.iter().zip(targets) {
                name.take_over(target);
            }
            for shop in [&shop, &unary] {
                let get = async || shop.get("a").level(ReadLevel::Any).deadline(SHORT).await;
                failure_with(mismatch, get).await;
                let put = async || shop.put("a", "misdirected").deadline(SHORT).await;
                failure_with(mismatch, put).await;
            }
            // Each node forwards the keys of the other one.
            let forwarded = KEYS.map(|key| http_put(first, key, ""));
            let responses = join_all(forwarded).await;
            let is_refused = |response: &Response| response.status != 200;
            assert!(responses.iter().any(is_refused), "{responses:?}");
            theirs.assert_unchanged(&their_shop).await;

            // Nothing breaks the connections to the wrong servers: the callers have to close them.
            for (name, own) in &ours.nodes {
                name.redirect(*own);
            }
            for key in KEYS {
                shop.put(key, "again").await.unwrap();
                unary.put(key, "again").await.unwrap();
                while is_refused(&http_put(first, key, "").await) {}
            }
        }
        let status = client.cluster().status().await.unwrap();
        let id = ClusterId::from_slice(&status.cluster_id).unwrap();
        assert_eq!(client.cluster_id(), Some(id));

        a_pinned_id_selects_the_cluster(id, &ours, &theirs).await;
        a_header_pins_the_cluster_over_http(id, first, theirs.nodes[0].1).await;
        a_subscriber_follows_only_the_cluster_of_its_cache(&client, &ours, &theirs).await;
        theirs.assert_unchanged(&their_shop).await;
    };
    servers.during(test).await;
}

async fn a_pinned_id_selects_the_cluster(id: ClusterId, ours: &Cluster, theirs: &Cluster) {
    let with_deadline = |deadline| Settings {
        deadline,
        ..settings()
    };
    let endpoints = [&theirs.manager, &ours.manager];
    let client = Client::connect_pinned(endpoints, with_deadline(TIMEOUT), Some(id));
    let client = client.await.unwrap();
    client.namespace("shop").put("a", "pinned").await.unwrap();

    let dead = "127.0.0.1:1".to_string();
    let client = Client::connect_pinned([&theirs.manager, &dead], with_deadline(SHORT), Some(id));
    let client = client.await.unwrap();
    let put = async || client.namespace("shop").put("a", "pinned").await;
    let error = failure_with("cluster id mismatch", put).await;
    assert_eq!(error.class(), Class::Unavailable);
    assert!(error.to_string().contains(&id.to_string()), "{error}");
    failure_with("cluster id mismatch", async || {
        client.cluster().nodes().await
    })
    .await;

    let subscribe = async || {
        let subscription = Subscription::to("shop", [&theirs.manager]).cluster_id(Some(id));
        subscription.settings(with_deadline(SHORT)).start().await
    };
    failure_with("cluster id mismatch", subscribe).await;
}

async fn a_header_pins_the_cluster_over_http(id: ClusterId, ours: SocketAddr, theirs: SocketAddr) {
    let header = format!("understudy-cluster-id: {id}\r\n");
    let mut status = 0;
    while status != 200 {
        let response = http_put(ours, "a", &header).await;
        assert!(response.head.contains(header.trim_end()), "{response:?}");
        status = response.status;
    }
    let response = http_put(theirs, "a", &header).await;
    assert_eq!(response.status, 421, "{response:?}");
    assert_eq!(response.json()["applied"], "no", "{response:?}");
    let response = http_put(theirs, "a", "understudy-cluster-id: production\r\n").await;
    assert_eq!(response.status, 400, "{response:?}");
}

async fn a_subscriber_follows_only_the_cluster_of_its_cache(
    client: &Client,
    ours: &Cluster,
    theirs: &Cluster,
) {
    let policy = NamespacePolicy {
        mode: v1::namespace_policy::Mode::InSync.into(),
        ..policy(1, 2)
    };
    let cluster = client.cluster();
    let created = cluster.create_namespace("config", policy, false).await;
    created.unwrap();
    client.namespace("config").put("k", "v").await.unwrap();
    let cache = tempfile::tempdir().unwrap();
    let start = async |endpoints: &[&String], pinned: Option<ClusterId>| loop {
        let subscription = Subscription::to("config", endpoints).cache(cache.path());
        let subscription = subscription.cluster_id(pinned);
        match subscription.settings(settings()).fresh().start().await {
            // The thread of the previous subscriber unlocks the cache shortly after `leave` returns.
            Err(error)
                if error
                    .to_string()
                    .contains("another process uses this cache") =>
            {
                sleep(Duration::from_millis(10)).await;
            }
            started => break started,
        }
    };
    start(&[&ours.manager], None).await.unwrap().leave().await;
    let subscriber = start(&[&theirs.manager, &ours.manager], None)
        .await
        .unwrap();
    assert_eq!(subscriber.get("k").unwrap().unwrap(), "v");
    subscriber.leave().await;
    let error = start(&[&theirs.manager], None).await.unwrap_err();
    assert_eq!(error.class(), Class::Refused, "{error}");
    assert!(error.to_string().contains("cache"), "{error}");
    let another = ClusterId::from_slice(&[7; 16]);
    let error = start(&[&ours.manager], another).await.unwrap_err();
    assert!(error.to_string().contains("is pinned"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn managers_that_had_each_others_addresses_elect_a_leader_once_the_names_are_right() {
    let directory = tempfile::tempdir().unwrap();
    let (mut processes, mut names, mut initial_managers) = (Vec::new(), Vec::new(), Vec::new());
    for id in 1..=3 {
        let (process, stopper) = process().await;
        let name = Proxy::to(process.bound.internal).await;
        initial_managers.push(format!("{id}@{}/{}", name.address, process.bound.public));
        names.push((name, process.bound));
        processes.push((id, process, stopper));
    }
    let mut servers = Servers::default();
    for ((id, process, stopper), (name, _)) in processes.into_iter().zip(&names) {
        let mut config = ManagerConfig {
            id,
            data_dir: directory.path().join(id.to_string()),
            initial_managers: initial_managers.clone(),
            ..ManagerConfig::default()
        };
        config.advertise.internal.clone_from(&name.address);
        servers.running.push(manager::run(config, process));
        servers.stoppers.push(stopper);
    }
    let test = async {
        let client = connect(&[&names[0].1.public.to_string()], settings()).await;
        // First before the cluster is founded, then while it runs.
        for namespace in ["first", "second"] {
            for (at, (name, _)) in names.iter().enumerate() {
                name.take_over(names[(at + 1) % 3].1.internal);
            }
            for (name, _) in &names {
                name.wait_for_connection().await;
            }
            for (name, own) in &names {
                name.redirect(own.internal);
            }
            let (cluster, policy) = (client.cluster(), NamespacePolicy::default());
            let created = cluster.create_namespace(namespace, policy, false).await;
            created.unwrap();
        }
    };
    servers.during(test).await;
}
