//! Tests the streams that a node serves without generated services, with generated clients as in released programs.

use crate::nodes::{client, create, policy, run, wait_until_routed};
use bytes::Bytes;
use futures::{TryStreamExt, stream};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use understudy_proto::limits::{PUBLIC_MESSAGE_BYTES_MAX, STREAM_IN_FLIGHT_MAX};
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::peer_client::PeerClient;
use understudy_proto::v1::replication_client::ReplicationClient;
use understudy_proto::v1::stream_answer::Kind as ResponseKind;
use understudy_proto::v1::{self, PeerBatch, StreamRequest, stream_item};

async fn connect(address: &str) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    endpoint.connect().await.unwrap()
}

/// Returns a message with one item.
fn message(tag: u64, kind: stream_item::Kind) -> StreamRequest {
    let kind = Some(kind);
    StreamRequest {
        items: vec![v1::StreamItem { tag, kind }],
        sent_us: 0,
    }
}

fn read(tag: u64, key: Bytes) -> StreamRequest {
    let request = v1::ReadRequest {
        namespace: "shop".into(),
        keys: vec![key],
        deadline_ms: 60_000,
        ..Default::default()
    };
    message(tag, stream_item::Kind::Read(request))
}

/// Sends the messages and closes the stream. Returns all responses, ordered by tag.
async fn exchange(node: &Channel, messages: Vec<StreamRequest>) -> Vec<v1::StreamAnswer> {
    let mut objects = ObjectsClient::new(node.clone());
    let responses = objects.execute_stream(stream::iter(messages)).await;
    let responses: Vec<_> = responses.unwrap().into_inner().try_collect().await.unwrap();
    let mut answers: Vec<_> = responses.into_iter().flat_map(|it| it.answers).collect();
    answers.sort_by_key(|response| response.tag);
    answers
}

#[tokio::test(flavor = "multi_thread")]
async fn each_item_of_a_closed_stream_gets_its_own_response_from_any_node() {
    run(async |addresses, _| {
        let client = client(addresses).await;
        let shop = create(&client, "shop", policy(1, 3), false).await;
        // The values reach each way of encoding a response, and the largest spans several HTTP/2 frames.
        let values = [1, 600, 5_000, 70_000].map(|len| Bytes::from(vec![7; len]));
        let key = |tag: u64| Bytes::from(format!("key{}", tag % 4));
        for (tag, value) in (0..).zip(&values) {
            shop.put(key(tag), value.clone()).await.unwrap();
        }
        for address in &addresses[1..] {
            let node = connect(address).await;
            let responses = exchange(&node, (0..40).map(|tag| read(tag, key(tag))).collect()).await;
            assert!(responses.iter().map(|it| it.tag).eq(0..40));
            for response in responses {
                let Some(ResponseKind::Read(found)) = response.kind else {
                    panic!("{response:?}");
                };
                let object = found.objects[0].object.as_ref().unwrap();
                assert_eq!(object.key, key(response.tag));
                let value = object.components[0].value.clone().and_then(|it| it.kind);
                let expected = values[response.tag as usize % 4].clone();
                assert!(value == Some(v1::value::Kind::Data(expected)));
            }

            // The node reads further items as the responses return their permits.
            let count = 2 * STREAM_IN_FLIGHT_MAX as u64;
            let invalid = (0..count).map(|tag| read(tag, Bytes::new()));
            let responses = exchange(&node, invalid.collect()).await;
            assert!(responses.iter().map(|it| it.tag).eq(0..count));
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_replica_forwards_reads_of_every_level() {
    use v1::ReadLevel::{Any, Bounded, Primary, Session};
    run(async |addresses, _| {
        let client = client(addresses).await;
        let shop = create(&client, "shop", policy(1, 1), false).await;
        shop.put("a", "1").await.unwrap();
        wait_until_routed(&addresses[1..], "shop").await;
        let reads = [Primary, Session, Bounded, Any].map(|level| {
            let request = v1::ReadRequest {
                namespace: "shop".into(),
                keys: vec!["a".into()],
                level: level.into(),
                staleness_ms: 60_000,
                deadline_ms: 60_000,
                ..Default::default()
            };
            message(level as u64, stream_item::Kind::Read(request))
        });
        for address in &addresses[1..] {
            let responses = exchange(&connect(address).await, reads.to_vec()).await;
            assert_eq!(responses.len(), reads.len());
            for response in responses {
                let Some(ResponseKind::Read(found)) = response.kind else {
                    panic!("{response:?}");
                };
                assert!(found.objects[0].object.is_some());
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_refuses_compression_and_ends_at_an_oversized_message() {
    run(async |addresses, _| {
        let client = client(addresses).await;
        create(&client, "shop", policy(1, 1), false).await;
        let node = connect(&addresses[1]).await;
        let mut compressed = Request::new(stream::empty::<StreamRequest>());
        let gzip = "gzip".parse().unwrap();
        compressed.metadata_mut().insert("grpc-encoding", gzip);
        let mut objects = ObjectsClient::new(node.clone());
        let refusal = objects.execute_stream(compressed).await.unwrap_err();
        assert_eq!(refusal.code(), Code::Unimplemented, "{refusal}");

        let oversized = vec![7; PUBLIC_MESSAGE_BYTES_MAX].into();
        let messages = vec![read(1, "a".into()), read(2, oversized), read(3, "a".into())];
        let responses = objects.execute_stream(stream::iter(messages)).await;
        let mut responses = responses.unwrap().into_inner();
        let first = responses.message().await.unwrap().unwrap();
        assert!(first.answers.iter().map(|it| it.tag).eq([1]));
        let end = responses.message().await.unwrap_err();
        assert_eq!(end.code(), Code::OutOfRange, "{end}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn items_that_allow_forwarding_are_served_while_their_primary_stops() {
    run(async |addresses, stoppers| {
        let client = client(addresses).await;
        let shop = create(&client, "shop", policy(1, 3), false).await;
        shop.put("a", "1").await.unwrap();
        wait_until_routed(&addresses[1..], "shop").await;
        let primary_of = |response: &v1::StreamAnswer| match &response.kind {
            Some(ResponseKind::Read(found)) => found.node,
            other => panic!("{other:?}"),
        };
        let mut nodes = Vec::new();
        for address in &addresses[1..] {
            nodes.push(connect(address).await);
        }
        let get = async |node| primary_of(&exchange(node, vec![read(1, "a".into())]).await[0]);
        let first = get(&nodes[0]).await;
        let listed = client.cluster().nodes().await.unwrap().nodes;
        let name = &listed.iter().find(|it| it.node == first).unwrap().name;
        let stopped: usize = name[1..].parse().unwrap();
        stoppers[stopped].stop();
        let others = [stopped % 3, (stopped + 1) % 3].map(|at| &nodes[at]);
        while tokio::join!(get(others[0]), get(others[1])) == (first, first) {}
    })
    .await;
}

/// Sends the batches with `Peer.Send` and with `Replication.Deliver`, and returns the receipts or the error of both.
async fn receipts(node: &Channel, batches: &[PeerBatch]) -> Result<Vec<u64>, String> {
    let batches = || stream::iter(batches.to_vec());
    let sent = PeerClient::new(node.clone()).send(batches()).await;
    let sent = sent.unwrap().into_inner().map_ok(|receipt| receipt.number);
    let text = |status: Status| status.message().to_string();
    let sent = sent.try_collect().await.map_err(text);
    let delivered = ReplicationClient::new(node.clone())
        .deliver(batches())
        .await;
    assert_eq!(delivered.map_err(text).err().as_ref(), sent.as_ref().err());
    sent
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replication_stream_must_name_its_cluster_and_receiver_in_the_first_batch() {
    run(async |addresses, _| {
        let client = client(addresses).await;
        let shop = create(&client, "shop", policy(1, 3), false).await;
        shop.put("a", "1").await.unwrap();
        let receiver = client.cluster().nodes().await.unwrap().nodes.remove(0);
        let node = connect(&receiver.internal_address).await;
        let short = |receipt| PeerBatch {
            receipt,
            ..PeerBatch::default()
        };
        let first = PeerBatch {
            cluster_id: client.cluster().status().await.unwrap().cluster_id,
            from_node: 99,
            from_store: vec![9; 16].into(),
            to_node: receiver.node,
            ..short(1)
        };
        let batches = [first.clone(), short(0), short(3)];
        assert_eq!(receipts(&node, &batches).await, Ok(vec![1, 3]));

        type Change = fn(&mut PeerBatch);
        let changes: [(Change, &str); 4] = [
            (|batch| batch.cluster_id.clear(), "has 16 bytes"),
            (
                |batch| batch.cluster_id = vec![1; 16].into(),
                "another cluster",
            ),
            (|batch| batch.to_node += 1, "another node"),
            (|batch| batch.packed = vec![9].into(), "unknown kind"),
        ];
        for (change, expected) in changes {
            let mut batch = first.clone();
            change(&mut batch);
            let error = receipts(&node, &[batch]).await.unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    })
    .await;
}
