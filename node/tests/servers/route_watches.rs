//! Tests the watches of a route at a node. They share one route, and each begins at its own revision.

use crate::nodes::{client, create, policy, run, wait_until_routed};
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Status, Streaming};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::{self, naming_client::NamingClient};

const TIMEOUT: Duration = Duration::from_secs(60);
const NAMESPACE: &str = "shop";

type Watch = Streaming<v1::RouteResponse>;

async fn watch(node: &str, revision: u64) -> Watch {
    let request = v1::RouteRequest {
        namespace: NAMESPACE.to_string(),
        revision,
        ..v1::RouteRequest::default()
    };
    let node = NamingClient::connect(format!("http://{node}")).await;
    let stream = node.unwrap().watch_routes(request).await;
    stream.unwrap().into_inner()
}

async fn next(watch: &mut Watch) -> Result<v1::RouteResponse, Status> {
    let message = timeout(TIMEOUT, watch.message()).await;
    let route = message.expect("the watch gets a message")?;
    Ok(route.expect("only an error ends the watch"))
}

#[tokio::test(flavor = "multi_thread")]
async fn each_watch_of_a_route_gets_the_new_primary_and_the_deletion() {
    run(async |servers, _| {
        let (client, node) = (client(servers).await, &servers[1]);
        let objects = create(&client, NAMESPACE, policy(1, 2), true).await;
        objects.put("key", "value").await.unwrap();
        wait_until_routed(&servers[1..], NAMESPACE).await;
        // The second watch begins after the route has lost its only watch.
        let first = next(&mut watch(node, 0).await).await.unwrap();
        let mut watches = [watch(node, 0).await, watch(node, first.revision).await];
        let mut from_the_future = watch(node, u64::MAX).await;

        let cluster = client.cluster();
        cluster.transfer(NAMESPACE, 0, None).await.unwrap();
        let old_primaries = [0, first.shards[0].primary];
        for watch in &mut watches {
            while old_primaries.contains(&next(watch).await.unwrap().shards[0].primary) {}
        }

        cluster.delete_namespace(NAMESPACE).await.unwrap();
        for watch in &mut watches {
            let status = loop {
                if let Err(status) = next(watch).await {
                    break status;
                }
            };
            let reason = Failure::from_status(&status).map(|it| it.reason);
            assert_eq!(reason, Some(Reason::NamespaceUnknown));
        }
        let early = timeout(Duration::from_millis(100), from_the_future.message()).await;
        assert!(early.is_err(), "{early:?}");
    })
    .await;
}
