//! Tests times to live, reads across shards, counts and reverse scans against a scripted server.

use crate::scripted::fake::{Fake, Reply, applied, route, shop};
use std::time::Duration;
use understudy_client::proto::shard_of_key::shard_index;
use understudy_client::v1::{self, op, stream_answer, stream_item};
use understudy_client::{Client, Error, Event, LogPosition, ReadLevel, Settings};

#[tokio::test]
async fn a_time_to_live_applies_to_the_preceding_operation_and_is_never_zero() {
    let server = Fake::start().await;
    server.on_execute(|_| Reply::Response(applied(1)));
    let shop = shop(&[&server], Settings::default()).await;
    let second = Duration::from_secs(1);
    for invalid in [
        shop.transaction().ttl(second).put("a", "1"),
        shop.expire("a", Duration::MAX),
    ] {
        assert!(matches!(invalid.await, Err(Error::Invalid(_))));
    }
    let write = shop.put("a", "1").ttl(Duration::ZERO);
    let write = write.add("b", "", 1).ttl_if_unset(second);
    write.expire_at("c", 0).persist("d").await.unwrap();
    let sent = server.seen(|seen| seen.executes[0].ops.clone());
    let expires = sent.into_iter().filter_map(|op| match op.kind? {
        op::Kind::Expire(op) => Some((op.key[0], op.after_ms, op.at_ms, op.only_if_unset)),
        _ => None,
    });
    let expected = [
        (b'a', 1, 0, false),
        (b'b', 1_000, 0, true),
        (b'c', 0, 1, false),
        (b'd', 0, 0, false),
    ];
    assert_eq!(expires.collect::<Vec<_>>(), expected);
}

#[tokio::test]
async fn a_read_across_shards_keeps_the_order_of_the_keys_and_the_session_tokens() {
    let server = Fake::start().await;
    server.route(route(1, &[1, 1], &[&server], &[]));
    server.script(|request| {
        let stream_item::Kind::Read(read) = request else {
            return Reply::Silence;
        };
        let objects = read.keys.iter().map(|key| v1::ObjectOrAbsent {
            object: (key != "absent").then(|| v1::Object {
                key: key.clone(),
                expires_at_ms: Some(u64::from(key[0])),
                ..Default::default()
            }),
        });
        let version = 10 + u64::from(read.shard());
        Reply::Response(stream_answer::Kind::Read(v1::ReadResponse {
            objects: objects.collect(),
            token: Some(v1::Pair { epoch: 1, version }),
            ..Default::default()
        }))
    });
    let client = Client::connect([&server.address]).await.unwrap();
    let shop = client.namespace("shop");
    let mut keys: Vec<String> = ('a'..='z').map(String::from).collect();
    keys.extend(["absent".to_string(), "a".to_string()]);
    let read = shop.read_many(keys.clone()).level(ReadLevel::Session);
    let entries = read.with_expiry().await.unwrap();
    assert_eq!(entries.len(), keys.len());
    for (key, entry) in keys.iter().zip(entries) {
        assert_eq!(entry.is_none(), key == "absent");
        let Some(entry) = entry else { continue };
        assert_eq!(entry.object.key, key.as_bytes());
        assert_eq!(entry.expiry.unwrap().at_ms, u64::from(key.as_bytes()[0]));
        let shard = shard_index(key.as_bytes(), 2);
        let token = LogPosition::new(1, 10 + u64::from(shard));
        assert_eq!(shop.token(shard), token);
    }
}

#[tokio::test]
async fn a_count_adds_up_its_calls() {
    let server = Fake::start().await;
    let shop = shop(&[&server], Settings::default()).await;
    assert_eq!(shop.count().await.unwrap(), 7);
    let refused = shop.count().level(ReadLevel::Session).await;
    assert!(matches!(refused, Err(Error::Invalid(_))));
}

#[tokio::test]
async fn a_reverse_scan_fails_if_the_server_ignores_the_direction() {
    let server = Fake::start().await;
    let shop = shop(&[&server], Settings::default()).await;
    server.on_scan(|_| Ok(v1::ScanResponse::default()));
    let mut scan = shop.scan().reverse();
    assert!(matches!(scan.next_page().await, Err(Error::Refused(_))));
    server.on_scan(|request| {
        Ok(v1::ScanResponse {
            reversed: request.reverse,
            ..Default::default()
        })
    });
    assert!(scan.next_page().await.unwrap().is_some());
}

#[test]
fn only_a_change_without_a_request_is_an_expiry() {
    let is_expiry = |request_id| {
        let change = v1::watch_response::Change {
            request_id,
            changes: vec![v1::ObjectChange {
                old_expires_at_ms: Some(1),
                ..Default::default()
            }],
            ..Default::default()
        };
        let kind = Some(v1::watch_response::Kind::Change(change));
        let event = Event::from_wire(v1::WatchResponse { kind });
        matches!(event, Some(Event::Change(change)) if change.expired())
    };
    assert!(is_expiry(None));
    let id = understudy_client::RequestId::from_idempotency_key(b"k");
    assert!(!is_expiry(Some(
        understudy_client::object::wire_request_id(id)
    )));
}
