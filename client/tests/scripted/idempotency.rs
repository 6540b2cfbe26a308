//! Tests writes with an idempotency key, and bounds on counters, against a scripted server.

use crate::scripted::fake::{Fake, Reply, applied, shop};
use understudy_client::object::wire_request_id;
use understudy_client::proto::failure::{Failure, Reason};
use understudy_client::v1::precondition::{CounterBound, Kind};
use understudy_client::{Error, Namespace, RequestId, Settings};

async fn start() -> (Fake, Namespace) {
    let server = Fake::start().await;
    server.on_execute(|_| Reply::Response(applied(1)));
    let shop = shop(&[&server], Settings::default()).await;
    (server, shop)
}

#[tokio::test]
async fn every_attempt_has_the_id_of_the_key_and_nothing_of_the_session() {
    let (server, shop) = start().await;
    let plain = shop.put("a", "1").await.unwrap().request_id;
    let mut replies = vec![Reply::Response(applied(2)), Reply::Break];
    server.on_execute(move |_| replies.pop().unwrap_or(Reply::Response(applied(3))));
    let written = shop.put("a", "2").idempotency_key("k").await.unwrap();
    let id = RequestId::from_idempotency_key(b"k");
    assert_eq!(written.request_id, id);
    let sent = server.seen(|seen| seen.executes[1..].to_vec());
    assert!(sent.len() >= 2);
    for request in sent {
        assert_eq!(request.request_id, Some(wire_request_id(id)));
        assert_eq!((request.answered_upto, request.wait), (0, false));
        assert!(request.idempotency_key.is_empty());
    }
    let next = shop.put("a", "3").await.unwrap().request_id;
    assert_eq!((next.client, next.sequence.0), (plain.client, 2));
}

#[tokio::test]
async fn an_invalid_key_is_not_sent() {
    let (server, shop) = start().await;
    let other = RequestId::from_idempotency_key(b"other");
    for write in [
        shop.delete("a").idempotency_key(""),
        shop.delete("a").idempotency_key("k".repeat(256)),
        shop.delete("a").idempotency_key("k").request_id(other),
    ] {
        let error = write.await.unwrap_err();
        assert!(matches!(error, Error::Invalid(_)), "{error:?}");
    }
    assert!(server.seen(|seen| seen.executes.is_empty()));
    let longest = shop.delete("a").idempotency_key("k".repeat(255));
    longest.await.unwrap();
}

#[tokio::test]
async fn a_refusal_does_not_claim_that_the_key_never_ran() {
    let (server, shop) = start().await;
    server.on_execute(|_| Reply::Fail(Failure::no(Reason::PermissionDenied, "no grant")));
    let error = shop.delete("a").idempotency_key("k").await.unwrap_err();
    assert!(
        matches!(error, Error::RefusedAfterUnknown { .. }),
        "{error:?}"
    );
}

#[tokio::test]
async fn a_server_without_keys_changes_neither_the_id_nor_the_session() {
    let (server, shop) = start().await;
    let before = shop.put("a", "1").await.unwrap().request_id;
    server.on_execute(|_| {
        let refusal = Failure::no(Reason::ClientIdRefused, "a client id is a UUIDv7");
        Reply::Fail(refusal.with("table_time_ms", "1000"))
    });
    let id = RequestId::from_idempotency_key(b"k");
    for write in [
        shop.delete("a").idempotency_key("k"),
        shop.delete("a").request_id(id),
    ] {
        let error = write.await.unwrap_err();
        assert!(matches!(error, Error::Refused(_)), "{error:?}");
        assert!(error.to_string().contains("idempotency keys"), "{error}");
    }
    assert_eq!(server.seen(|seen| seen.executes.len()), 3);
    server.on_execute(|_| Reply::Response(applied(2)));
    let after = shop.put("a", "2").await.unwrap().request_id;
    assert_eq!(after.client, before.client);
}

#[tokio::test]
async fn bounds_are_sent_as_preconditions() {
    let (server, shop) = start().await;
    let write = shop.add("a", "", 1).if_at_least("a", -1);
    write.if_component_at_most("a", "n", 5).await.unwrap();
    let sent = server.seen(|seen| seen.executes[0].preconditions.clone());
    let kinds: Vec<Kind> = sent.into_iter().filter_map(|it| it.kind).collect();
    let counter = |name: &'static str, bound| CounterBound {
        name: name.into(),
        bound,
    };
    let expected = [
        Kind::AtLeast(counter("", -1)),
        Kind::AtMost(counter("n", 5)),
    ];
    assert_eq!(kinds, expected);
}
