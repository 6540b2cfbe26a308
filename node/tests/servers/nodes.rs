//! Runs a manager and nodes with all their services, in the test's own process and on loopback, and calls them.

use std::path::Path;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::ToSocketAddrs;
use understudy_client::v1::NamespacePolicy;
use understudy_client::{Client, Namespace, Settings};
use understudy_devcluster::http;
use understudy_managers::manager;
use understudy_proto::v1::ReadRequest;
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_runtime::admin::Admin;
use understudy_runtime::config::{Listen, ManagerConfig, NodeConfig};
use understudy_runtime::listening::{ConnectionLimits, Listener};
use understudy_runtime::process::{BoundAddrs, Listeners, Process, Stopper, stopper};
use understudy_runtime::transport::Transport;
use understudy_server::data_node;

pub async fn process() -> (Process, Stopper) {
    let free = || "127.0.0.1:0".to_string();
    let listen = Listen {
        public: free(),
        internal: free(),
        admin: free(),
    };
    let listeners = Listeners::bind(&listen).await.unwrap();
    let bound = listeners.bound().unwrap();
    let (stopper, stop) = stopper();
    let process = Process {
        public: Listener::from(listeners.public),
        internal: Listener::from(listeners.internal),
        transport: Transport::default(),
        bound,
        stop,
        connections_max: ConnectionLimits {
            public: 64,
            internal: 64,
            admin: 1,
        },
        admin: Admin::default(),
    };
    (process, stopper)
}

/// Runs a manager and three nodes until `test` returns. `test` gets the public addresses, the manager's first, and each
/// process's stopper.
pub async fn run(test: impl AsyncFnOnce(&[String; 4], &[Stopper; 4])) {
    let dir = tempfile::tempdir().unwrap();
    Box::pin(run_in(dir.path(), test)).await;
}

/// Like `run`, with the data directories below `dir`.
pub async fn run_in(dir: &Path, test: impl AsyncFnOnce(&[String; 4], &[Stopper; 4])) {
    run_configured(dir, |_| (), test).await;
}

/// Like `run_in`, with changes to the settings of each node.
pub async fn run_configured(
    dir: &Path,
    configure: impl Fn(&mut NodeConfig),
    test: impl AsyncFnOnce(&[String; 4], &[Stopper; 4]),
) {
    run_with_manager(dir, |_| (), configure, test).await;
}

/// Like `run_configured`, but the cluster stays at the first feature level, because one of its three managers never starts.
pub async fn run_at_first_level(
    dir: &Path,
    configure: impl Fn(&mut NodeConfig),
    test: impl AsyncFnOnce(&[String; 4], &[Stopper; 4]),
) {
    let ((second, stop_second), (absent, _stop_absent)) = (process().await, process().await);
    let others = [(2, second.bound), (3, absent.bound)];
    let others = others.map(|(id, bound)| format!("{id}@{}/{}", bound.internal, bound.public));
    let (send_config, config) = tokio::sync::oneshot::channel();
    let add_others = |first: &mut ManagerConfig| {
        first.initial_managers.extend(others);
        drop(send_config.send(ManagerConfig {
            id: 2,
            data_dir: dir.join("manager-2"),
            ..first.clone()
        }));
    };
    let (managed, ()) = tokio::join!(
        Box::pin(async { manager::run(config.await.unwrap(), second).await }),
        Box::pin(async {
            run_with_manager(dir, add_others, configure, test).await;
            stop_second.stop();
        }),
    );
    assert_eq!(managed, Ok(()));
}

async fn run_with_manager(
    dir: &Path,
    configure_manager: impl FnOnce(&mut ManagerConfig),
    configure: impl Fn(&mut NodeConfig),
    test: impl AsyncFnOnce(&[String; 4], &[Stopper; 4]),
) {
    let (managing, stop_manager) = process().await;
    let (first, stop_first) = process().await;
    let (second, stop_second) = process().await;
    let (third, stop_third) = process().await;
    let managers = managing.bound;
    let mut manager = manager_config(dir, managing.bound);
    configure_manager(&mut manager);
    let node = |name: &str| {
        let mut config = NodeConfig {
            name: name.to_string(),
            data_dir: dir.join(name),
            managers: vec![managers.internal.to_string()],
            ..NodeConfig::default()
        };
        configure(&mut config);
        config
    };
    let bound = [&managing, &first, &second, &third];
    let addresses = bound.map(|process| process.bound.public.to_string());
    let stoppers = [stop_manager, stop_first, stop_second, stop_third];
    let tested = async {
        test(&addresses, &stoppers).await;
        stoppers.iter().rev().for_each(Stopper::stop);
    };
    let (managed, one, two, three, ()) = tokio::join!(
        manager::run(manager, managing),
        data_node::run(node("n1"), first),
        data_node::run(node("n2"), second),
        data_node::run(node("n3"), third),
        Box::pin(tested),
    );
    assert_eq!([managed, one, two, three], [Ok(()), Ok(()), Ok(()), Ok(())]);
}

/// Returns the configuration of a cluster's only manager.
pub fn manager_config(dir: &Path, bound: BoundAddrs) -> ManagerConfig {
    ManagerConfig {
        id: 1,
        data_dir: dir.join("manager"),
        initial_managers: vec![format!("1@{}/{}", bound.internal, bound.public)],
        ..ManagerConfig::default()
    }
}

/// Returns a client with a long deadline.
pub async fn client(servers: &[String]) -> Client {
    let settings = Settings {
        deadline: Duration::from_secs(60),
        ..Settings::default()
    };
    Client::connect_with(servers, settings).await.unwrap()
}

/// Returns the default policy with these numbers of shards and replicas.
pub fn policy(shards: u32, copies: u32) -> NamespacePolicy {
    NamespacePolicy {
        shards,
        copies,
        ..NamespacePolicy::default()
    }
}

pub async fn create(
    client: &Client,
    name: &str,
    policy: NamespacePolicy,
    if_not_exists: bool,
) -> Namespace {
    let cluster = client.cluster();
    let created = cluster.create_namespace(name, policy, if_not_exists);
    created.await.unwrap();
    client.namespace(name)
}

/// Waits until each node has started and knows the primary of a namespace with one shard.
pub async fn wait_until_routed(nodes: &[String], namespace: &str) {
    let request = ReadRequest {
        namespace: namespace.to_string(),
        keys: vec!["any".into()],
        ..Default::default()
    };
    for address in nodes {
        let mut node = ObjectsClient::connect(format!("http://{address}"))
            .await
            .unwrap();
        while let Err(error) = node.read(request.clone()).await {
            assert_eq!(error.code(), tonic::Code::Unavailable, "{error}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Sends an HTTP request, and returns all text until the server closes the connection.
pub async fn exchange(address: impl ToSocketAddrs, head: &str, body: &str) -> String {
    let mut stream = http::open(address, head, body).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}
