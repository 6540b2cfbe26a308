//! Tests idempotency keys, waiting through a failover, and counter bounds, with plain gRPC calls that are never retried.

use crate::nodes::{client, create, manager_config, policy, process, run};
use crate::wait::Wait;
use bytes::Bytes;
use std::process::Command;
use std::thread::JoinHandle;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tonic::transport::Channel;
use understudy_client::{Client, Namespace};
use understudy_devcluster::local_cluster::ready::{START_TIMEOUT, wait_healthy};
use understudy_managers::manager;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{COMPONENT_NAME_BYTES_MAX, IDEMPOTENCY_KEY_BYTES_MAX};
use understudy_proto::v1::namespace_policy::Mode;
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::outcome::Status;
use understudy_proto::v1::precondition::{CounterBound, Kind};
use understudy_proto::v1::request_log_client::RequestLogClient;
use understudy_proto::{ClientId, RequestId, Sequence, v1};
use understudy_runtime::config::NodeConfig;
use understudy_server::data_node;
use understudy_wire::request_id;

const NAMESPACE: &str = "shop";

/// Waits for `true`. The timeout also ends an attempt that hangs.
async fn wait_until(what: &str, is_done: impl AsyncFn() -> bool) {
    let wait = Wait::every_ms(20, START_TIMEOUT);
    let waiting = wait.until(what, is_done);
    timeout(START_TIMEOUT, waiting).await.expect(what);
}

async fn wait_for_nodes(client: &Client) {
    let are_up = async || {
        client
            .cluster()
            .status()
            .await
            .is_ok_and(|status| status.nodes_up == 3)
    };
    wait_until("three nodes are up", are_up).await;
}

/// Creates an `in_sync` namespace with one shard, and waits until all three nodes have a replica.
async fn create_shop(client: &Client) -> Namespace {
    let policy = v1::NamespacePolicy {
        mode: Mode::InSync.into(),
        min_in_sync: 2,
        ..policy(1, 3)
    };
    wait_for_nodes(client).await;
    let shop = create(client, NAMESPACE, policy, false).await;
    shop.put("ready", "").await.unwrap();
    wait_healthy(client, 3, START_TIMEOUT).await.unwrap();
    shop
}

/// Returns a write that adds `delta` to the counter `object`.
fn add(key: &str, object: &'static str, delta: i64) -> v1::ExecuteRequest {
    let add = v1::op::Add {
        key: object.into(),
        name: Bytes::new(),
        delta,
        no_result: false,
    };
    v1::ExecuteRequest {
        idempotency_key: key.to_string().into(),
        namespace: NAMESPACE.to_string(),
        ops: vec![v1::Op {
            kind: Some(v1::op::Kind::Add(add)),
        }],
        deadline_ms: 60_000,
        ..v1::ExecuteRequest::default()
    }
}

/// Returns a write that adds 1 to `sum` under a request id, and asks the node to wait.
fn add_with_id(id: RequestId) -> v1::ExecuteRequest {
    v1::ExecuteRequest {
        request_id: Some(request_id(id)),
        wait: true,
        ..add("", "sum", 1)
    }
}

async fn connect(node: &str) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{node}")).unwrap();
    endpoint.connect().await.unwrap()
}

fn failure(status: &tonic::Status) -> Failure {
    Failure::from_status(status).unwrap_or_else(|| panic!("no reason in {status:?}"))
}

async fn execute(node: &str, request: v1::ExecuteRequest) -> Result<v1::ExecuteResponse, Failure> {
    let mut node = ObjectsClient::new(connect(node).await);
    let response = node.execute(request).await;
    response
        .map(tonic::Response::into_inner)
        .map_err(|status| failure(&status))
}

async fn execute_in_stream(node: &str, request: v1::ExecuteRequest) -> v1::ExecuteResponse {
    let items = vec![v1::StreamItem {
        tag: 1,
        kind: Some(v1::stream_item::Kind::Execute(request)),
    }];
    let messages = tokio_stream::iter([v1::StreamRequest { items, sent_us: 0 }]);
    let mut node = ObjectsClient::new(connect(node).await);
    let mut responses = node.execute_stream(messages).await.unwrap().into_inner();
    let mut message = responses.message().await.unwrap().unwrap();
    match message.answers.remove(0).kind {
        Some(v1::stream_answer::Kind::Executed(response)) => response,
        other => panic!("{other:?}"),
    }
}

async fn look_up(node: &str, id: RequestId) -> Result<v1::GetOutcomeResponse, Failure> {
    let request = v1::GetOutcomeRequest {
        namespace: NAMESPACE.to_string(),
        request_id: Some(request_id(id)),
        ..v1::GetOutcomeRequest::default()
    };
    let mut node = RequestLogClient::new(connect(node).await);
    let response = node.get_outcome(request).await;
    response
        .map(tonic::Response::into_inner)
        .map_err(|status| failure(&status))
}

async fn counter(shop: &Namespace, object: &'static str) -> i64 {
    let object = shop.get(object).await.unwrap().unwrap();
    object.counter("").unwrap()
}

fn assert_repeats(again: &v1::ExecuteResponse, first: &v1::ExecuteResponse) {
    assert!(again.duplicate, "{again:?}");
    assert_eq!((again.pair, &again.outcome), (first.pair, &first.outcome));
}

async fn check_duplicates(nodes: &[String], shop: &Namespace) {
    let first = execute(&nodes[0], add("pay", "sum", 1)).await.unwrap();
    let id = RequestId::from_idempotency_key(b"pay");
    for node in nodes {
        // A caller cannot release the outcome of a key.
        let request = v1::ExecuteRequest {
            answered_upto: 1,
            ..add("pay", "sum", 1)
        };
        assert_repeats(&execute(node, request.clone()).await.unwrap(), &first);
        assert_repeats(&execute_in_stream(node, request).await, &first);
        assert_repeats(&execute(node, add_with_id(id)).await.unwrap(), &first);
        let refused = execute(node, add("pay", "sum", 2)).await.unwrap_err();
        assert_eq!(refused.reason, Reason::RequestIdReused, "{refused}");
        assert_eq!(look_up(node, id).await.unwrap().found[0].pair, first.pair);
    }
    assert_eq!(counter(shop, "sum").await, 1);
}

async fn check_fence(node: &str) {
    let id = RequestId::from_idempotency_key(b"late");
    assert!(look_up(node, id).await.unwrap().found.is_empty());
    let refused = execute(node, add("late", "sum", 1)).await.unwrap_err();
    assert_eq!(refused.reason, Reason::RequestIdReused, "{refused}");
}

async fn check_validation(node: &str) {
    let id = RequestId::from_idempotency_key(b"other");
    let both = v1::ExecuteRequest {
        idempotency_key: "other".into(),
        ..add_with_id(id)
    };
    let second = RequestId {
        sequence: Sequence(2),
        ..id
    };
    let longest = "k".repeat(IDEMPOTENCY_KEY_BYTES_MAX);
    let too_long = add(&format!("{longest}k"), "sum", 1);
    for (request, reason, field) in [
        (both, Reason::FieldInvalid, "idempotency_key"),
        (too_long, Reason::TooLarge, "idempotency_key"),
        (add("", "sum", 1), Reason::FieldInvalid, "request_id"),
        (
            add_with_id(second),
            Reason::FieldInvalid,
            "request_id.sequence",
        ),
    ] {
        let refused = execute(node, request).await.unwrap_err();
        let actual = (refused.reason, refused.metadata["field"].as_str());
        assert_eq!(actual, (reason, field));
    }
    execute(node, add(&longest, "other", 1)).await.unwrap();

    let time_mark = RequestId {
        client: ClientId((0xfd << 120) | 1),
        ..id
    };
    for id in [second, time_mark] {
        let refused = look_up(node, id).await.unwrap_err();
        assert_eq!(refused.reason, Reason::FieldInvalid, "{refused}");
    }
}

async fn check_bounds(nodes: &[String], shop: &Namespace) {
    let bound = |bound| CounterBound {
        name: Bytes::new(),
        bound,
    };
    let add_if = |key, delta, kind| v1::ExecuteRequest {
        preconditions: vec![v1::Precondition {
            key: "stock".into(),
            kind: Some(kind),
        }],
        ..add(key, "stock", delta)
    };
    let steps = [
        (
            "early",
            -1,
            Kind::AtLeast(bound(1)),
            Status::ConditionFailed,
        ),
        ("fill", 2, Kind::AtMost(bound(0)), Status::Applied),
        (
            "overfill",
            2,
            Kind::AtMost(bound(1)),
            Status::ConditionFailed,
        ),
        // The condition holds now, but the key keeps its first response.
        (
            "early",
            -1,
            Kind::AtLeast(bound(1)),
            Status::ConditionFailed,
        ),
        ("sell", -2, Kind::AtLeast(bound(2)), Status::Applied),
        (
            "oversell",
            -1,
            Kind::AtLeast(bound(1)),
            Status::ConditionFailed,
        ),
    ];
    for ((key, delta, kind, status), node) in steps.into_iter().zip(nodes.iter().cycle()) {
        let response = execute(node, add_if(key, delta, kind)).await.unwrap();
        assert_eq!(response.outcome.unwrap().status(), status, "{key}");
    }
    assert_eq!(counter(shop, "stock").await, 0);

    let long_name = Kind::AtLeast(CounterBound {
        name: vec![b'n'; COMPONENT_NAME_BYTES_MAX + 1].into(),
        bound: 0,
    });
    let refused = execute(&nodes[0], add_if("long", 1, long_name)).await;
    assert_eq!(refused.unwrap_err().reason, Reason::TooLarge);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyed_write_runs_once_at_any_node_and_needs_no_manager() {
    run(async |addresses, stoppers| {
        let client = client(addresses).await;
        let shop = create_shop(&client).await;
        let nodes = &addresses[1..];
        Box::pin(check_duplicates(nodes, &shop)).await;
        Box::pin(check_fence(&nodes[0])).await;
        Box::pin(check_validation(&nodes[1])).await;
        Box::pin(check_bounds(nodes, &shop)).await;

        stoppers[0].stop();
        let is_closed = async || TcpStream::connect(&addresses[0]).await.is_err();
        wait_until("the manager stops", is_closed).await;
        let first = execute(&nodes[0], add("alone", "sum", 1)).await.unwrap();
        let again = execute(&nodes[1], add("alone", "sum", 1)).await.unwrap();
        assert_repeats(&again, &first);
    })
    .await;
}

/// Runs the program `understudy`, and asserts that it succeeds.
async fn understudy(endpoints: &[String], args: &[&str]) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_understudy"));
    command
        .args(args)
        .env("UNDERSTUDY_ENDPOINTS", endpoints.join(","))
        .env("UNDERSTUDY_DEADLINE_MS", "30000");
    let output = spawn_blocking(move || command.output()).await;
    let output = output.unwrap().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{args:?}: {stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_survives_backup_and_restore() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    let backup = backup.to_str().unwrap();
    let mut first = None;
    Box::pin(run(async |addresses, _| {
        create_shop(&client(addresses).await).await;
        first = Some(execute(&addresses[1], add("pay", "sum", 1)).await.unwrap());
        understudy(addresses, &["backup", "create", backup]).await;
    }))
    .await;
    Box::pin(run(async |addresses, _| {
        let client = client(addresses).await;
        wait_for_nodes(&client).await;
        understudy(addresses, &["restore", backup]).await;
        wait_healthy(&client, 3, START_TIMEOUT).await.unwrap();
        let again = execute(&addresses[2], add("pay", "sum", 1)).await.unwrap();
        assert_repeats(&again, first.as_ref().unwrap());
        // The restore has not taken the keyed id for a timestamp, so a new session can write.
        let shop = client.namespace(NAMESPACE);
        shop.add("sum", "", 1).await.unwrap();
        assert_eq!(counter(&shop, "sum").await, 2);
    }))
    .await;
}

/// A node with its own runtime, so that all its tasks can be ended without a handover.
struct KillableNode {
    address: String,
    kill: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl KillableNode {
    async fn start(config: NodeConfig) -> KillableNode {
        let (kill, killed) = oneshot::channel();
        let (send_address, address) = oneshot::channel();
        let thread = std::thread::spawn(move || {
            let mut builder = tokio::runtime::Builder::new_current_thread();
            builder.enable_all().build().unwrap().block_on(async {
                let (process, _stopper) = process().await;
                send_address.send(process.bound.public.to_string()).unwrap();
                tokio::select! {
                    result = data_node::run(config, process) => panic!("the node ended: {result:?}"),
                    _ = killed => {}
                }
            });
        });
        KillableNode {
            address: address.await.unwrap(),
            kill,
            thread,
        }
    }

    async fn kill(self) {
        let KillableNode { kill, thread, .. } = self;
        drop(kill);
        let joined = spawn_blocking(move || thread.join().is_ok());
        assert!(joined.await.unwrap());
    }
}

async fn check_failover(manager: String, mut nodes: Vec<KillableNode>) {
    let client = client(&[manager]).await;
    let shop = create_shop(&client).await;
    let first = execute(&nodes[0].address, add("before", "sum", 1)).await;
    let first = first.unwrap();
    let is_primary = |node: &KillableNode| node.address == first.primary_address;
    let primary = nodes.iter().position(is_primary).unwrap();
    nodes.remove(primary).kill().await;

    let (one, other) = (&nodes[0].address, &nodes[1].address);
    let (again, unary, streamed, with_id) = tokio::join!(
        execute(one, add("before", "sum", 1)),
        execute(one, add("during", "sum", 1)),
        execute_in_stream(other, add("during", "sum", 1)),
        execute(other, add_with_id(client.new_session().next_request_id())),
    );
    assert_repeats(&again.unwrap(), &first);
    assert_eq!(unary.unwrap().pair, streamed.pair);
    assert_ne!(with_id.unwrap().primary_node, first.primary_node);
    assert_eq!(counter(&shop, "sum").await, 3);
    for node in nodes {
        node.kill().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_waits_through_the_death_of_the_primary() {
    let dir = tempfile::tempdir().unwrap();
    let (managing, stop_manager) = process().await;
    let bound = managing.bound;
    let tested = async {
        let mut nodes = Vec::new();
        for name in ["n1", "n2", "n3"] {
            let config = NodeConfig {
                name: name.to_string(),
                data_dir: dir.path().join(name),
                managers: vec![bound.internal.to_string()],
                ..NodeConfig::default()
            };
            nodes.push(KillableNode::start(config).await);
        }
        check_failover(bound.public.to_string(), nodes).await;
        stop_manager.stop();
    };
    let manager = manager::run(manager_config(dir.path(), bound), managing);
    let (managed, ()) = tokio::join!(Box::pin(manager), Box::pin(tested));
    managed.unwrap();
}
