//! Calls every method of every service on real processes, as a client without any grant.

use super::tls::World;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;
use understudy_devcluster::local_cluster::http_get_over;
use understudy_proto::Call;
use understudy_proto::failure::Reason;
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::stream_item::Kind;
use understudy_proto::v1::{self, stream_answer};
use understudy_runtime::tls::{Files, Tls};
use understudy_runtime::transport::connector;

const LIMIT: Duration = Duration::from_secs(10);
/// Every client may look up routes.
const ROUTES: [&str; 2] = ["Naming.Route", "Naming.WatchRoutes"];
/// This stream's requests arrive after the call, and are refused individually.
const STREAM: &str = "Objects.ExecuteStream";

/// Calls a method with an empty message, which every method can decode.
async fn call(channel: &Channel, path: String) -> Result<(), Status> {
    let mut client = Grpc::new(channel.clone());
    client.ready().await.expect("the port is reached");
    let codec = ProstCodec::<(), ()>::default();
    let path = path.parse().expect("a path");
    let response = client.unary(Request::new(()), path, codec);
    let answer = timeout(LIMIT, response).await.expect("it is answered");
    answer.map(drop)
}

/// Sends a write on a stream, and returns its failure.
async fn write(channel: &Channel) -> v1::StreamFailure {
    let mut client = ObjectsClient::new(channel.clone());
    let item = v1::StreamItem {
        tag: 1,
        kind: Some(Kind::Execute(v1::ExecuteRequest::default())),
    };
    let items = vec![item];
    let message = v1::StreamRequest {
        items,
        ..v1::StreamRequest::default()
    };
    let response = client.execute_stream(tokio_stream::iter([message]));
    let mut responses = response.await.unwrap().into_inner();
    let answer = timeout(LIMIT, responses.message()).await.unwrap().unwrap();
    let answer = answer.unwrap().answers.remove(0);
    let Some(stream_answer::Kind::Failure(failure)) = answer.kind else {
        panic!("{answer:?}");
    };
    failure
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn nothing_is_answered_without_its_grant() {
    let mut world = World::start().await;
    world.certify(&["create-client", "mallory"]);
    let began = Instant::now();
    while world.ask("alice", &["grants", "on"]).status != 0 {
        assert!(began.elapsed() < 6 * LIMIT, "grants do not go on");
        sleep(Duration::from_millis(200)).await;
    }
    let on = Instant::now();
    let made = world.ask("alice", &["namespace", "create", "shop"]);
    assert_eq!(made.status, 0, "{}", made.stderr);

    let tls = Tls::load(Files::beside(world.certificate("mallory"))).unwrap();
    let mut refused = BTreeSet::new();
    let addresses = world.addresses();
    for address in &addresses {
        let channel = connector(Some(&tls)).channel(address, |endpoint| endpoint);
        let channel = channel.unwrap();
        for (service, method) in Call::ALL.iter().map(|call| call.names()) {
            let (name, path) = (
                format!("{service}.{method}"),
                format!("/understudy.v1.{service}/{method}"),
            );
            let answered = match name.as_str() {
                STREAM => continue,
                name if ROUTES.contains(&name) => continue,
                // An agent learns that grants are on shortly after the members do.
                _ if service == "Agent" => loop {
                    let answered = call(&channel, path.clone()).await;
                    if answered.is_err() || on.elapsed() > LIMIT {
                        break answered;
                    }
                    sleep(Duration::from_millis(100)).await;
                },
                _ => call(&channel, path).await,
            };
            match answered.as_ref().map_err(Status::code) {
                // The service is on another port.
                Err(Code::Unimplemented) => {}
                Err(Code::PermissionDenied) => drop(refused.insert(name)),
                _ => panic!("{name} at {address}: {answered:?}"),
            }
        }
    }
    let all = Call::ALL.iter().map(|call| call.names());
    let all = all.map(|(service, method)| format!("{service}.{method}"));
    let all: BTreeSet<String> = all
        .filter(|call| call != STREAM && !ROUTES.contains(&call.as_str()))
        .collect();
    assert_eq!(refused, all);

    let channel = connector(Some(&tls)).channel(&addresses[0], |endpoint| endpoint);
    let failure = write(&channel.unwrap()).await;
    assert_eq!(
        failure.reason,
        Reason::PermissionDenied.as_str(),
        "{failure:?}"
    );

    let dated = world.ask("mallory", &["session", "new"]);
    assert_eq!(dated.status, 0, "{}", dated.stderr);
    assert!(!dated.stderr.contains("clock"), "{}", dated.stderr);

    let statuses = [
        (world.public_port(), "/v1/shop/objects/apple", 403),
        (world.admin_port(), "/metrics", 403),
        (world.admin_port(), "/status", 403),
        (world.admin_port(), "/livez", 200),
        (world.admin_port(), "/readyz", 200),
    ];
    for (port, path, expected) in statuses {
        let response = http_get_over(Some(&tls), port, path).await.unwrap();
        assert_eq!(response.0, expected, "{path}: {}", response.1);
    }
    let wait_for_audit = async |file: &str, words: [&str; 3]| {
        let (file, began) = (world.dir().join(file), Instant::now());
        loop {
            let text = std::fs::read_to_string(&file).unwrap();
            if text
                .lines()
                .any(|line| words.iter().all(|word| line.contains(word)))
            {
                return;
            }
            assert!(began.elapsed() < LIMIT, "{words:?} in {text}");
            sleep(Duration::from_millis(50)).await;
        }
    };
    let made = ["admin alice", "create namespace shop", "\"done\""];
    wait_for_audit("managers.audit", made).await;
    let refused = ["client mallory", "Objects/Read", "\"allowed\":false"];
    wait_for_audit("nodes.audit.refused", refused).await;
    let unclean = world.stop().await;
    assert!(unclean.is_empty(), "{unclean:?}");
}
