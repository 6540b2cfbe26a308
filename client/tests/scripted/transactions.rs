//! Tests where the client sends transactions and reads across shards, and which tokens it keeps.

use crate::scripted::fake::{Fake, Reply, Seen, applied, route};
use std::time::Duration;
use understudy_client::proto::failure::{Applied, Failure, Reason};
use understudy_client::proto::shard_of_key::shard_index;
use understudy_client::v1::{self, stream_answer, stream_item};
use understudy_client::{Client, Error, LogPosition, Namespace, ReadLevel, Settings};

/// Longer than the client trusts a route without the setting.
const ROUTE_OUTDATED: Duration = Duration::from_millis(1100);

/// Starts the primaries of two shards. The keys `a` and `d` are in the first shard, and `c` is in the second.
/// `transactions` is the setting that the route reports.
async fn start(transactions: bool) -> ([Fake; 2], Namespace) {
    assert_eq!([b"a", b"c", b"d"].map(|key| shard_index(key, 2)), [0, 1, 0]);
    let servers = [Fake::start().await, Fake::start().await];
    set_routes(&servers, transactions);
    for (index, server) in (0..).zip(&servers) {
        let other_address = servers[1 - index as usize].address.clone();
        server.script(move |request| serve(index, &other_address, request));
    }
    let settings = Settings {
        watch_routes: false,
        ..Settings::default()
    };
    let client = Client::connect_with([&servers[0].address], settings).await;
    (servers, client.unwrap().namespace("shop"))
}

fn set_routes(servers: &[Fake; 2], transactions: bool) {
    for server in servers {
        server.route(v1::RouteResponse {
            transactions,
            ..route(1, &[1, 2], &[&servers[0], &servers[1]], &[])
        });
    }
}

/// Responds like the primary of the shard `index` in a namespace with transactions. The version of each object is the
/// number of keys that were read with it.
fn serve(index: u32, other_address: &str, request: &stream_item::Kind) -> Reply {
    let read = match request {
        stream_item::Kind::Execute(_) => return Reply::Response(applied(7)),
        stream_item::Kind::Read(read) => read,
    };
    if read.shard() != index && read.level() != v1::ReadLevel::Any {
        let failure = Failure::no(Reason::NotPrimary, "elsewhere")
            .with("epoch", "1")
            .with("primary", (read.shard() + 1).to_string())
            .with("address", other_address);
        return Reply::Fail(failure);
    }
    let version = read.keys.len() as u64;
    let position = Some(v1::Pair { epoch: 1, version });
    let objects = read.keys.iter().map(|key| v1::ObjectOrAbsent {
        object: Some(v1::Object {
            key: key.clone(),
            pair: position,
            ..Default::default()
        }),
    });
    Reply::Response(stream_answer::Kind::Read(v1::ReadResponse {
        objects: objects.collect(),
        token: position,
        ..Default::default()
    }))
}

/// Reads `d` and `c`, and returns for each the number of keys in the request that read it.
async fn request_sizes(shop: &Namespace, level: ReadLevel) -> Vec<u64> {
    let objects = shop.read_many(["d", "c"]).level(level).await.unwrap();
    Vec::from_iter(objects.iter().flatten().map(|it| it.pair.version.0))
}

#[tokio::test]
async fn a_transaction_goes_to_the_shard_of_its_smallest_key_and_raises_only_that_token() {
    // The route does not have the setting yet.
    let ([first, second], shop) = start(false).await;
    shop.put("d", "").put("c", "").await.unwrap();
    assert_eq!(second.seen(|seen| seen.executes[0].shard), Some(1));
    let tokens = [shop.token(0), shop.token(1)];
    assert_eq!(tokens, [LogPosition::ZERO, LogPosition::new(1, 7)]);
    shop.put("c", "").if_absent("a").await.unwrap();
    let sent = first.seen(|seen| seen.executes.clone());
    let sent = Vec::from_iter(sent.iter().map(|it| (it.shard, it.answered_upto)));
    assert_eq!(sent, [(Some(0), 1)]);
}

#[tokio::test]
async fn the_server_refuses_keys_of_several_shards_without_the_setting() {
    let ([_, second], shop) = start(false).await;
    let refusal = Failure::no(Reason::CrossShard, "several shards");
    let reply = refusal.clone();
    second.script(move |_| Reply::Fail(reply.clone()));
    let written = shop.put("d", "").put("c", "").await;
    assert!(matches!(written, Err(Error::Invalid(it)) if it.reason == Reason::CrossShard));
    let read = shop.read(["d", "c"]).await;
    assert!(matches!(read, Err(Error::Invalid(it)) if it.reason == Reason::CrossShard));
    assert!(!shop.route().await.unwrap().transactions);

    // A server that cannot rule out an earlier run marks its refusal.
    second.script(move |_| Reply::Fail(refusal.clone().for_this_attempt(true)));
    let keyed = shop.put("d", "").put("c", "").idempotency_key("k").await;
    assert_eq!(keyed.unwrap_err().applied(), Applied::Unknown);
}

#[tokio::test]
async fn a_snapshot_is_one_request_to_the_primary_at_every_level_but_any() {
    let ([first, second], shop) = start(true).await;
    let bounded = ReadLevel::Bounded(Duration::from_secs(1));
    for level in [ReadLevel::Primary, ReadLevel::Session, bounded] {
        assert_eq!(request_sizes(&shop, level).await, [2, 2]);
    }
    for level in [ReadLevel::Session, ReadLevel::Session, bounded, bounded] {
        shop.get("c").level(level).await.unwrap();
    }
    let reads = [&first, &second].map(|server| server.seen(|seen| seen.reads.len()));
    assert_eq!(reads, [0, 7]);
    assert_eq!(shop.token(0), LogPosition::ZERO);
    assert_eq!(request_sizes(&shop, ReadLevel::Any).await, [1, 1]);
}

#[tokio::test]
async fn a_client_with_an_outdated_route_is_redirected_and_still_reads_a_snapshot() {
    let (servers, shop) = start(false).await;
    // The session reads alternate between the replicas.
    for _ in 0..6 {
        shop.get("c").level(ReadLevel::Session).await.unwrap();
    }
    let reads = || {
        servers
            .each_ref()
            .map(|it| it.seen(|seen| seen.reads.len()))
    };
    assert!(matches!(reads(), [1..=6, 6]), "{:?}", reads());
    set_routes(&servers, true);
    tokio::time::sleep(ROUTE_OUTDATED).await;
    assert_eq!(request_sizes(&shop, ReadLevel::Session).await, [2, 2]);
    shop.get("d").await.unwrap();
    let [first, second] = reads();
    assert_eq!(request_sizes(&shop, ReadLevel::Session).await, [2, 2]);
    // The second server reads both keys, and the first one checks the session's token for its shard.
    assert_eq!(reads(), [first + 1, second + 1]);
}

#[tokio::test]
async fn without_the_setting_only_the_shards_are_read_even_if_the_lookup_fails() {
    let (servers, shop) = start(false).await;
    let total = |count: fn(&Seen) -> usize| servers[0].seen(count) + servers[1].seen(count);
    for _ in 0..20 {
        assert_eq!(request_sizes(&shop, ReadLevel::Primary).await, [1, 1]);
    }
    assert_eq!(total(|seen| seen.reads.len()), 40);
    let lookups = total(|seen| seen.routes);
    assert!(lookups < 20, "{lookups} lookups");

    // This makes only the lookups fail.
    for server in &servers {
        server.delete_namespace(true);
    }
    tokio::time::sleep(ROUTE_OUTDATED).await;
    assert_eq!(request_sizes(&shop, ReadLevel::Primary).await, [1, 1]);
    assert!(total(|seen| seen.routes) > lookups);
}

#[tokio::test]
async fn a_watch_marks_the_parts_of_a_transaction() {
    let ([first, second], shop) = start(true).await;
    let change = |version, across_shards: bool| v1::WatchResponse {
        kind: Some(v1::watch_response::Kind::Change(
            v1::watch_response::Change {
                pair: Some(v1::Pair { epoch: 1, version }),
                across_shards,
                parts: across_shards.then_some(3),
                ..Default::default()
            },
        )),
    };
    for server in [first, second] {
        server.on_watch(move |_| Ok(vec![change(1, true), change(2, false)]));
    }
    let mut watch = shop.watch("");
    let part = watch.next_detailed().await.unwrap();
    assert_eq!((part.across_shards, part.parts), (true, Some(3)));
    assert!(!watch.next_detailed().await.unwrap().across_shards);
}
