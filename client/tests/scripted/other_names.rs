//! Endpoints that no server advertises: other names of managers and nodes, load balancers, and tunnels.

use crate::scripted::fake::{Fake, Reply, applied, route};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use understudy_client::proto::failure::{Failure, Reason};
use understudy_client::v1::RouteResponse;
use understudy_client::v1::naming_server::NamingServer;
use understudy_client::{Class, Client, Error, Settings, Transport, Written};

const TRANSPORTS: [Transport; 2] = [Transport::Stream, Transport::Unary];
const DEAD: &str = "127.0.0.1:1";
const TIMEOUT: Duration = Duration::from_secs(20);

/// A server that has routes and no data, as a manager does.
async fn manager(route: &RouteResponse) -> String {
    let fake = Fake::start().await;
    fake.route(route.clone());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = Server::builder().add_service(NamingServer::new(fake));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    address
}

async fn node(route: &RouteResponse, reply: fn() -> Reply) -> String {
    let fake = Fake::start().await;
    fake.route(route.clone());
    fake.on_execute(move |_| reply());
    fake.address
}

/// A shard whose primary is dead, and whose only other replica has taken over. The route never shows that failover.
async fn after_failover() -> RouteResponse {
    let survivor = Fake::start().await;
    survivor.on_execute(|_| Reply::Response(applied(1)));
    let mut route = route(1, &[1], &[&survivor, &survivor], &[]);
    route.nodes[0].address = DEAD.to_string();
    route
}

async fn put(
    endpoints: &[String],
    transport: Transport,
    deadline: Duration,
) -> Result<Written, Error> {
    let settings = Settings {
        transport,
        deadline,
        attempt_timeout: Duration::from_millis(300),
        watch_routes: false,
        ..Settings::default()
    };
    let client = Client::connect_with(endpoints, settings).await?;
    client.namespace("shop").put("k", "v").await
}

#[tokio::test]
async fn a_write_survives_a_failover_whatever_is_behind_the_endpoint() {
    let route = after_failover().await;
    let partitioned = || Reply::Fail(Failure::no(Reason::PeerUnreachable, "partitioned"));
    for (what, endpoints) in [
        ("a manager", vec![manager(&route).await]),
        ("a frozen node", vec![node(&route, || Reply::Silence).await]),
        ("a dying node", vec![node(&route, || Reply::Break).await]),
        ("a partitioned node", vec![node(&route, partitioned).await]),
        (
            "a dead server",
            vec!["127.0.0.1:2".to_string(), manager(&route).await],
        ),
    ] {
        for transport in TRANSPORTS {
            let written = put(&endpoints, transport, TIMEOUT).await;
            assert!(written.is_ok(), "{what}, {transport:?}: {written:?}");
        }
    }
}

#[tokio::test]
async fn a_tunnel_to_a_node_is_found_behind_a_tunnel_to_a_manager() {
    let mut route = after_failover().await;
    route.nodes[1].address = DEAD.to_string();
    let tunnel = node(&route, || Reply::Response(applied(1))).await;
    let endpoints = [manager(&route).await, tunnel];
    for transport in TRANSPORTS {
        put(&endpoints, transport, TIMEOUT).await.unwrap();
    }
}

#[tokio::test]
async fn a_write_that_reached_only_a_manager_has_certainly_not_run() {
    let mut route = after_failover().await;
    route.nodes[1].address = DEAD.to_string();
    let endpoints = [manager(&route).await];
    for transport in TRANSPORTS {
        // On a busy machine an attempt can time out before the manager's refusal arrives, and its outcome is then unknown.
        let mut classes = Vec::new();
        while classes.last() != Some(&Class::Unavailable) {
            assert!(classes.len() < 20, "{transport:?}: {classes:?}");
            let error = put(&endpoints, transport, Duration::from_millis(200)).await;
            classes.push(error.unwrap_err().class());
        }
    }
}
