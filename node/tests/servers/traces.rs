//! Tests the traces of writes as an OTLP receiver gets them. A manager, two nodes and the receiver run in this process,
//! on loopback.

use crate::nodes::{client, create, manager_config, process};
use std::collections::BTreeMap;
use std::future::{Ready, ready};
use std::path::Path;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::timeout;
use tonic::server::{Grpc, UnaryService};
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;
use understudy_client::{Client, Namespace, v1};
use understudy_managers::manager;
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_runtime::config::{NodeConfig, Tracing};
use understudy_runtime::traces::otlp::{EXPORT, ExportRequest, ExportResponse, WireSpan};
use understudy_runtime::traces::{TRACEPARENT, TraceContext};
use understudy_server::data_node;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The OTLP service, which passes the received spans to the test.
struct Collector(UnboundedSender<WireSpan>);

impl UnaryService<ExportRequest> for Collector {
    type Response = ExportResponse;
    type Future = Ready<Result<Response<ExportResponse>, Status>>;

    fn call(&mut self, request: Request<ExportRequest>) -> Self::Future {
        let processes = request.into_inner().resource_spans.into_iter();
        let scopes = processes.flat_map(|process| process.scope_spans);
        for span in scopes.flat_map(|scope| scope.spans) {
            // The test may be over.
            let _ = self.0.send(span);
        }
        ready(Ok(Response::new(ExportResponse::default())))
    }
}

/// Starts the receiver, and returns its address and the spans that it gets.
async fn receiver() -> (String, UnboundedReceiver<WireSpan>) {
    let (taken, spans) = unbounded_channel();
    let take = move |request: axum::extract::Request| {
        let take = Collector(taken.clone());
        async move {
            let codec = ProstCodec::<ExportResponse, ExportRequest>::default();
            Grpc::new(codec).unary(take, request).await
        }
    };
    let router = axum::Router::new().route(EXPORT, axum::routing::post(take));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let serving = Server::builder().add_routes(Routes::from(router));
    tokio::spawn(serving.serve_with_incoming(TcpIncoming::from(listener)));
    (address, spans)
}

fn node(dir: &Path, name: &str, manager: String, otlp: &str) -> NodeConfig {
    NodeConfig {
        name: name.to_string(),
        data_dir: dir.join(name),
        managers: vec![manager],
        tracing: Tracing {
            otlp: otlp.to_string(),
            one_in: 0,
        },
        ..NodeConfig::default()
    }
}

/// Waits until a trace has exactly one of the `expected` sets of spans, and returns its index. A span is identified by
/// its ancestors' names followed by its own.
async fn trace(
    spans: &mut UnboundedReceiver<WireSpan>,
    of: TraceContext,
    expected: &[&[&str]],
) -> usize {
    let mut found: BTreeMap<Vec<u8>, WireSpan> = BTreeMap::new();
    loop {
        let path = |span: &WireSpan| {
            let (mut names, mut within) = (vec![span.name.as_str()], &span.parent_span_id);
            while let Some(parent) = found.get(within) {
                names.insert(0, &parent.name);
                within = &parent.parent_span_id;
            }
            // Otherwise an ancestor has not arrived yet.
            let is_rooted = *within == of.span.to_be_bytes();
            format!("{}{}", if is_rooted { "" } else { "? " }, names.join(" "))
        };
        let mut paths: Vec<String> = found.values().map(path).collect();
        paths.sort();
        if let Some(which) = expected.iter().position(|expected| *expected == paths) {
            return which;
        }
        let span = timeout(TIMEOUT, spans.recv()).await;
        let span = span.unwrap_or_else(|_| panic!("nothing comes after {paths:#?}"));
        let span = span.expect("the receiver runs");
        assert_eq!(span.trace_id, of.trace.to_be_bytes(), "{span:?}");
        assert!(span.start_time_unix_nano <= span.end_time_unix_nano);
        assert_eq!(span.status, None, "{span:?}");
        found.insert(span.span_id.clone(), span);
    }
}

fn caller(trace: u128, sampled: bool) -> TraceContext {
    TraceContext {
        trace,
        span: 7,
        sampled,
    }
}

/// Writes with plain gRPC, as a program in any language would, to a node that may not be the primary.
async fn write_at(address: &str, objects: &Namespace, client: &Client, caller: TraceContext) {
    let id = client.session().next_request_id();
    let message = v1::ExecuteRequest {
        request_id: Some(understudy_wire::request_id(id)),
        namespace: objects.name().to_string(),
        ops: vec![v1::Op {
            kind: Some(v1::op::Kind::Delete(v1::op::Delete { key: "k".into() })),
        }],
        copies: 1,
        ..v1::ExecuteRequest::default()
    };
    let mut request = Request::new(message);
    let context = caller.to_string().parse().unwrap();
    request.metadata_mut().insert(TRACEPARENT, context);
    let node = ObjectsClient::connect(format!("http://{address}")).await;
    node.unwrap().execute(request).await.unwrap();
}

async fn writes_are_traced(
    managers: String,
    nodes: [String; 2],
    spans: &mut UnboundedReceiver<WireSpan>,
) {
    let client = client(&[managers, nodes[0].clone(), nodes[1].clone()]).await;
    let policy = v1::NamespacePolicy {
        copies: 2,
        ..v1::NamespacePolicy::default()
    };
    let objects = create(&client, "n", policy, true).await;
    // Make sure that both replicas are active. These writes are not sampled.
    objects.put("k", "1").copies(1).await.unwrap();
    let unsampled = caller(1, false).to_string();
    objects.put("k", "2").traceparent(unsampled).await.unwrap();

    let here = ["write", "write copy", "write queue", "write sync"];
    let sampled = caller(2, true);
    let write = objects.put("k", "3").copies(1);
    write.traceparent(sampled.to_string()).await.unwrap();
    trace(spans, sampled, &[&here]).await;

    // One of the nodes is the primary, and the other one forwards the write.
    let passed_on = [
        "write",
        "write forward",
        "write forward write",
        "write forward write copy",
        "write forward write queue",
        "write forward write sync",
    ];
    let mut ways = Vec::new();
    for (number, address) in (3..).zip(&nodes) {
        let sampled = caller(number, true);
        write_at(address, &objects, &client, sampled).await;
        ways.push(trace(spans, sampled, &[&here, &passed_on]).await);
    }
    ways.sort();
    assert_eq!(ways, [0, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_is_followed_from_its_caller_to_the_replicas() {
    let dir = tempfile::tempdir().unwrap();
    let (otlp, mut spans) = receiver().await;
    let (managing, stop_manager) = process().await;
    let (first, stop_first) = process().await;
    let (second, stop_second) = process().await;
    let managers = managing.bound;
    let manager = manager_config(dir.path(), managing.bound);
    let node = |name| node(dir.path(), name, managers.internal.to_string(), &otlp);
    let nodes = [&first, &second].map(|node| node.bound.public.to_string());
    let clients = async {
        writes_are_traced(managers.public.to_string(), nodes, &mut spans).await;
        stop_first.stop();
        stop_second.stop();
        stop_manager.stop();
    };
    let (managed, _, _, ()) = tokio::join!(
        manager::run(manager, managing),
        data_node::run(node("n1"), first),
        data_node::run(node("n2"), second),
        clients
    );
    assert_eq!(managed, Ok(()));
}
