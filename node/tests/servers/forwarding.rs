//! Tests requests that one node forwards to another.

use crate::nodes::{client, create, policy, run, run_configured, wait_until_routed};
use bytes::Bytes;
use futures::future::join_all;
use futures::{FutureExt, TryStreamExt};
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};
use understudy_devcluster::local_cluster::ready::{START_TIMEOUT, wait_healthy};
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::request_log_client::RequestLogClient;
use understudy_proto::v1::{self, op};

type Node = ObjectsClient<Channel>;

/// Enough for every node to have opened its streams in an earlier round.
const ROUNDS: usize = 5;

fn write(idempotency_key: String, ops: Vec<op::Kind>) -> v1::ExecuteRequest {
    v1::ExecuteRequest {
        idempotency_key: idempotency_key.into(),
        namespace: "shop".to_string(),
        ops: ops
            .into_iter()
            .map(|kind| v1::Op { kind: Some(kind) })
            .collect(),
        deadline_ms: 600_000,
        ..Default::default()
    }
}

fn put(key: &Bytes, value: &Bytes) -> op::Kind {
    let (key, value) = (key.clone(), value.clone());
    op::Kind::Put(op::Put { key, value })
}

async fn read(mut node: Node, key: &Bytes) -> v1::value::Kind {
    let request = v1::ReadRequest {
        namespace: "shop".to_string(),
        keys: vec![key.clone()],
        ..Default::default()
    };
    let mut found = node.read(request).await.unwrap().into_inner();
    let mut object = found.objects.remove(0).object.unwrap();
    assert_eq!(object.key, key);
    object.components.remove(0).value.unwrap().kind.unwrap()
}

/// Writes a value through one node, retries through the next, and reads it through the third.
async fn write_retry_and_read(nodes: &[Node], addresses: &[String], round: usize, number: usize) {
    let node = |offset: usize| nodes[(number + offset) % nodes.len()].clone();
    // One value is too large for a shared stream, as a request and as a response.
    let bytes = if number == round { 200_000 } else { 1 + number };
    let (key, value) = (
        Bytes::from(format!("key-{number}")),
        Bytes::from(vec![round as u8; bytes]),
    );
    let request = write(format!("{round}-{number}"), vec![put(&key, &value)]);
    let first = node(0).execute(request.clone()).await.unwrap().into_inner();
    let again = node(1).execute(request).await.unwrap().into_inner();
    assert_eq!(
        (first.duplicate, again.duplicate, first.pair),
        (false, true, again.pair)
    );
    assert!(
        addresses.contains(&first.primary_address)
            && first.primary_address == again.primary_address
    );
    assert_eq!(read(node(2), &key).await, v1::value::Kind::Data(value));
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_requests_get_their_own_responses_while_others_wait_or_fail() {
    let dir = tempfile::tempdir().unwrap();
    let configure = |config: &mut understudy_runtime::config::NodeConfig| config.shard_threads = 3;
    let test = async |addresses: &[String; 4], _: &[_; 4]| {
        let client = client(&addresses[..1]).await;
        let shop = create(&client, "shop", policy(6, 2), false).await;
        shop.put("ready", "").await.unwrap();
        wait_healthy(&client, 3, START_TIMEOUT).await.unwrap();
        let connect = |address| Node::connect(format!("http://{address}")).map(Result::unwrap);
        let nodes = join_all(addresses[1..].iter().map(connect)).await;
        let mut waiting = Vec::new();
        for round in 0..ROUNDS {
            for (number, mut node) in nodes.iter().cloned().enumerate() {
                let ops = |value: &'static str| vec![put(&"other".into(), &value.into())];
                node.execute(write(format!("once-{round}-{number}"), ops("a")))
                    .await
                    .unwrap();
                let reused = node
                    .execute(write(format!("once-{round}-{number}"), ops("b")))
                    .await;
                let reused = Failure::from_status(&reused.unwrap_err()).unwrap();
                assert_eq!(
                    (reused.reason, reused.applied),
                    (Reason::RequestIdReused, Applied::No)
                );
                // The shard has only one secondary, so this write waits until its deadline.
                let slow = v1::ExecuteRequest {
                    copies: 2,
                    ..write(format!("slow-{round}-{number}"), ops("c"))
                };
                waiting.push(tokio::spawn(async move { node.execute(slow).await }));
            }
            join_all(
                (0..100).map(|number| write_retry_and_read(&nodes, &addresses[1..], round, number)),
            )
            .await;
        }
        assert!(waiting.iter().all(|write| !write.is_finished()));
        waiting.iter().for_each(|write| write.abort());
    };
    Box::pin(run_configured(dir.path(), configure, test)).await;
}

/// Follows the log at a node, with a call that has already been forwarded `hops` times.
async fn follow(address: &str, hops: u32) -> Result<Streaming<v1::FollowResponse>, Status> {
    let channel = Channel::from_shared(format!("http://{address}")).unwrap();
    let mut request = Request::new(v1::FollowRequest {
        namespace: "shop".to_string(),
        follow: true,
        ..Default::default()
    });
    request
        .metadata_mut()
        .insert("understudy-hops", hops.into());
    let mut log = RequestLogClient::new(channel.connect().await.unwrap());
    Ok(log.follow(request).await?.into_inner())
}

#[tokio::test(flavor = "multi_thread")]
async fn following_the_log_ends_with_a_retryable_status_at_the_hop_limit_and_at_a_hand_over() {
    run(async |addresses, _| {
        let client = client(addresses).await;
        let shop = create(&client, "shop", policy(1, 3), false).await;
        wait_healthy(&client, 3, START_TIMEOUT).await.unwrap();
        shop.put("a", "1").copies(2).await.unwrap();
        wait_until_routed(&addresses[1..], "shop").await;
        let (mut streams, mut errors) = (Vec::new(), Vec::new());
        for address in &addresses[1..] {
            streams.push(follow(address, 0).await.unwrap());
            errors.extend(follow(address, 3).await.err());
        }
        assert_eq!(errors.len(), 2, "only the primary serves the last hop");

        client.cluster().transfer("shop", 0, None).await.unwrap();
        for stream in streams {
            errors.push(stream.try_collect::<Vec<_>>().await.unwrap_err());
        }
        for error in errors {
            assert_eq!(error.code(), Code::Unavailable, "{error}");
        }
    })
    .await;
}
