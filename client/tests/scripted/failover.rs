//! Tests writes against scripted servers: which server gets each attempt, with which request id, and what the caller
//! gets.

use crate::scripted::fake::{Fake, Reply, applied, route};
use futures::future::join_all;
use std::net::TcpListener;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use understudy_client::proto::LogPosition;
use understudy_client::proto::failure::{Failure, Reason};
use understudy_client::retry::Backoff;
use understudy_client::{
    AttemptError, Class, Client, Error, Namespace, Settings, Transport, Written,
};

/// Timeouts that suit a loaded machine, and no route watch, so that only calls request routes.
fn quick() -> Settings {
    Settings {
        attempt_timeout: Duration::from_secs(5),
        deadline: Duration::from_secs(20),
        watch_routes: false,
        ..Settings::default()
    }
}

/// A backoff that outlasts a test, unless a change of the route ends it.
fn long_backoff() -> Settings {
    let minute = Duration::from_secs(60);
    Settings {
        deadline: Duration::from_secs(600),
        backoff: Backoff {
            first: minute,
            max: minute,
        },
        ..quick()
    }
}

/// A short attempt timeout, for servers that never respond.
fn short_attempts() -> Settings {
    Settings {
        attempt_timeout: Duration::from_millis(50),
        ..quick()
    }
}

/// Returns the settings for each transport. The client must behave the same with both.
fn both_transports(settings: Settings) -> [Settings; 2] {
    [Transport::Stream, Transport::Unary].map(|transport| Settings {
        transport,
        ..settings.clone()
    })
}

async fn connect(seed: &Fake, settings: Settings) -> Client {
    Client::connect_with([format!("http://{}", seed.address)], settings)
        .await
        .expect("an address")
}

/// Starts a lone server that applies every write at this version.
async fn server_applying_at(version: u64) -> Fake {
    let server = Fake::start_alone().await;
    server.on_execute(move |_| Reply::Response(applied(version)));
    server
}

/// Writes `count` keys concurrently. Every write must succeed.
async fn put_many(shop: &Namespace, count: usize) -> Vec<Written> {
    let writes = (0..count).map(|i| shop.put(format!("k{i}"), "v").send());
    let results = join_all(writes).await.into_iter();
    results.map(|written| written.expect("written")).collect()
}

fn sequences(fake: &Fake) -> Vec<u64> {
    let sequence = |request: &understudy_client::v1::ExecuteRequest| {
        request.request_id.as_ref().map_or(0, |id| id.sequence)
    };
    fake.seen(|seen| seen.executes.iter().map(sequence).collect())
}

async fn wait_for_route_watches(server: &Fake, count: usize) {
    while server.seen(|seen| seen.route_watches) < count {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

fn not_primary(epoch: u64, node: u64, at: &Fake) -> Reply {
    let failure = Failure::no(Reason::NotPrimary, "elsewhere")
        .with("epoch", epoch.to_string())
        .with("primary", node.to_string())
        .with("address", &at.address);
    Reply::Fail(failure)
}

#[tokio::test]
async fn a_redirect_is_followed_once_and_remembered() {
    for settings in both_transports(quick()) {
        let (old, new) = (Fake::start().await, Fake::start().await);
        old.route(route(1, &[1], &[&old, &new], &[]));
        let target = new.clone();
        old.on_execute(move |_| not_primary(2, 2, &target));
        new.on_execute(|_| Reply::Response(applied(1)));
        let shop = connect(&old, settings.clone()).await.namespace("shop");
        shop.put("a", "1").await.expect("written");
        shop.put("a", "2").await.expect("written");
        assert_eq!(sequences(&old), [1], "asked once");
        assert_eq!(
            sequences(&new),
            [1, 2],
            "the redirected request kept its id"
        );
        assert_eq!(
            old.seen(|seen| seen.routes),
            1,
            "nobody was asked for the route again"
        );
    }
}

#[tokio::test]
async fn a_server_that_dies_is_replaced_by_the_next_replica_under_the_same_id() {
    for settings in both_transports(quick()) {
        let (first, second) = (Fake::start().await, Fake::start().await);
        first.route(route(1, &[1], &[&first, &second], &[]));
        first.on_execute(|_| Reply::Break);
        second.on_execute(|_| Reply::Response(applied(7)));
        let shop = connect(&first, settings.clone()).await.namespace("shop");
        for written in put_many(&shop, 20).await {
            assert_eq!(written.pair.version.0, 7);
        }
        let (mut lost, mut kept) = (sequences(&first), sequences(&second));
        lost.sort_unstable();
        kept.sort_unstable();
        assert!(!lost.is_empty(), "the first server had some of them");
        assert_eq!(
            kept,
            (1..=20).collect::<Vec<_>>(),
            "each id once, at the second"
        );
        assert_eq!(shop.session().answered_upto(), 20);
    }
}

#[tokio::test]
async fn silent_server_gives_outcome_unknown_with_the_id_for_a_retry() {
    for settings in both_transports(short_attempts()) {
        let silent = Fake::start_alone().await;
        let shop = connect(&silent, settings.clone()).await.namespace("shop");
        let error = shop
            .put("a", "1")
            .deadline(Duration::from_millis(200))
            .await
            .expect_err("no answer");
        let Error::OutcomeUnknown { request_id, .. } = &error else {
            panic!("{error}");
        };
        let id = request_id.expect("a write has an id");
        assert_eq!(error.class(), Class::Unknown);
        let attempts = sequences(&silent);
        assert!(
            attempts.len() > 1 && attempts.iter().all(|s| *s == id.sequence.0),
            "{attempts:?}"
        );
        assert_eq!(shop.session().answered_upto(), 0, "the request stays open");

        silent.on_execute(|_| Reply::Response(applied(3)));
        let written = shop.put("a", "1").request_id(id).await.expect("settled");
        assert_eq!(written.request_id, id);
        assert_eq!(shop.session().answered_upto(), id.sequence.0);
    }
}

#[tokio::test]
async fn refused_connection_means_the_request_did_not_run() {
    let seed = Fake::start().await;
    let gone = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port");
    let address = gone.local_addr().expect("bound").to_string();
    drop(gone);
    let mut nowhere = route(1, &[1], &[&seed], &[&seed]);
    nowhere.nodes[0].address = address;
    seed.route(nowhere);
    let shop = connect(&seed, quick()).await.namespace("shop");
    for settings in both_transports(quick()) {
        let shop = connect(&seed, settings).await.namespace("shop");
        let write = shop.put("a", "1").deadline(Duration::from_millis(100));
        let error = write.await.expect_err("nobody there");
        assert!(
            matches!(error, Error::Unavailable(AttemptError::NotSent(_))),
            "{error:?}"
        );
        assert_eq!(shop.session().answered_upto(), 1, "nothing to ask again");
    }
    drop(shop);
}

#[tokio::test]
async fn client_fetches_the_route_from_the_managers_after_all_replicas_fail() {
    for settings in both_transports(quick()) {
        let (node, new, manager) = (
            Fake::start().await,
            Fake::start().await,
            Fake::start().await,
        );
        node.route(route(1, &[1], &[&node], &[&manager]));
        let mut fresh = route(2, &[2], &[&node, &new], &[&manager]);
        fresh.shards[0].secondaries.clear();
        manager.route(fresh);
        node.on_execute(|_| Reply::Fail(Failure::no(Reason::NoLease, "none at the moment")));
        new.on_execute(|_| Reply::Response(applied(1)));
        let shop = connect(&node, settings.clone()).await.namespace("shop");
        put_many(&shop, 50).await;
        assert_eq!(
            manager.seen(|seen| seen.routes),
            1,
            "fifty requests asked once"
        );
        assert_eq!(new.seen(|seen| seen.executes.len()), 50);
        shop.put("later", "v").await.expect("written");
        assert_eq!(
            manager.seen(|seen| seen.routes),
            1,
            "the fresh list is kept"
        );
    }
}

#[tokio::test]
async fn a_change_of_the_route_ends_the_wait_of_a_request() {
    let (old, new) = (Fake::start().await, Fake::start().await);
    old.route(route(1, &[1], &[&old], &[]));
    let (server, after) = (old.clone(), route(2, &[2], &[&old, &new], &[]));
    old.on_execute(move |_| {
        server.push_route(after.clone());
        Reply::Fail(Failure::no(Reason::NoLease, "none at the moment"))
    });
    new.on_execute(|_| Reply::Response(applied(1)));
    let settings = Settings {
        watch_routes: true,
        ..long_backoff()
    };
    let shop = connect(&old, settings).await.namespace("shop");
    let written = tokio::time::timeout(Duration::from_secs(20), shop.put("a", "1").send()).await;
    written
        .expect("long before the wait is over")
        .expect("written");
    assert_eq!(sequences(&new), [1]);
}

#[tokio::test]
async fn a_request_does_not_wait_if_the_route_has_changed_since_its_attempt() {
    let (old, new) = (Fake::start().await, Fake::start().await);
    old.route(route(1, &[1], &[&old], &[]));
    let received = Arc::new(Notify::new());
    let notify = received.clone();
    old.on_execute(move |_| {
        notify.notify_one();
        Reply::Fail(Failure::no(Reason::Overloaded, "busy"))
    });
    new.on_execute(|_| Reply::Response(applied(1)));
    let shop = connect(&old, long_backoff()).await.namespace("shop");
    let mut put = pin!(shop.put("a", "1").send());
    tokio::select! {
        biased;
        () = received.notified() => {}
        result = &mut put => panic!("the put ended before a server had it: {result:?}"),
    }

    // The put is not polled, so the new route arrives before the put reads its refusal.
    old.route(route(2, &[2], &[&old, &new], &[]));
    shop.look_up_route().await.expect("the new route");

    tokio::time::timeout(Duration::from_secs(20), put)
        .await
        .expect("long before the wait is over")
        .expect("written");
    assert_eq!(sequences(&new), [1]);
}

#[tokio::test]
async fn an_error_is_certain_only_if_no_earlier_write_under_the_id_can_have_run() {
    let server = Fake::start_alone().await;
    let client = connect(&server, quick()).await;
    let shop = client.namespace("shop");
    let class = async |id, failure: Failure| {
        server.on_execute(move |_| Reply::Fail(failure.clone()));
        let written = shop.put("a", "1").request_id(id).await;
        written.expect_err("refused").class()
    };
    let no = |reason| Failure::no(reason, "x");

    // This session created the id, so it knows every attempt that used it.
    let own = client.session().next_request_id();
    assert_eq!(
        class(own, no(Reason::PermissionDenied)).await,
        Class::Refused
    );
    assert_eq!(
        class(own, no(Reason::PermissionDenied)).await,
        Class::Refused
    );
    server.on_execute(|_| Reply::Response(applied(1)));
    shop.put("a", "1").request_id(own).await.expect("written");

    let foreign = client.new_session().next_request_id();
    let table_time = |ms: u64| no(Reason::ClientIdRefused).with("table_time_ms", ms.to_string());
    for id in [own, foreign] {
        for failure in [
            no(Reason::PermissionDenied),
            no(Reason::Unauthenticated),
            no(Reason::NoManager).with("lasting", "true"),
            no(Reason::TooLarge).for_this_attempt(false),
            // An older node refuses an expired id like this.
            table_time(id.client.unix_ms() + 1),
        ] {
            assert_eq!(
                class(id, failure.clone()).await,
                Class::Unknown,
                "{failure}"
            );
        }
        assert_eq!(class(id, no(Reason::RequestIdReused)).await, Class::Invalid);
        assert_eq!(class(id, table_time(1)).await, Class::Refused);
    }

    // The write fails before its first attempt, because no route can be loaded in time.
    let unrouted = client.namespace("other").put("a", "1").request_id(foreign);
    let error = unrouted
        .deadline(Duration::ZERO)
        .await
        .expect_err("no time");
    assert_eq!(error.request_id(), Some(foreign), "{error}");
}

#[tokio::test]
async fn invalid_request_fails_at_once_without_a_retry() {
    for settings in both_transports(quick()) {
        let server = Fake::start_alone().await;
        server.on_execute(|_| Reply::Fail(Failure::no(Reason::RequestIdReused, "other content")));
        let shop = connect(&server, settings.clone()).await.namespace("shop");
        let error = shop.put("a", "1").await.expect_err("refused");
        assert_eq!(error.class(), Class::Invalid);
        assert_eq!(server.seen(|seen| seen.executes.len()), 1);

        let long = vec![b'k'; 5000];
        let error = shop.put(long, "1").await.expect_err("too long");
        assert_eq!(
            error.failure().map(|failure| failure.reason),
            Some(Reason::TooLarge)
        );
        let error = shop.transaction().await.expect_err("empty");
        assert_eq!(error.class(), Class::Invalid);
        assert_eq!(
            server.seen(|seen| seen.executes.len()),
            1,
            "found here, never sent"
        );
    }
}

#[tokio::test]
async fn queued_requests_are_batched() {
    let server = server_applying_at(1).await;
    let shop = connect(&server, quick()).await.namespace("shop");
    put_many(&shop, 500).await;
    let batches = server.seen(|seen| seen.batches.clone());
    assert_eq!(batches.iter().sum::<usize>(), 500);
    // The number depends on task scheduling. Without batching it would be 500.
    assert!(batches.len() <= 50, "gathered: {batches:?}");
}

#[tokio::test]
async fn batches_respect_their_limits() {
    let settings = Settings {
        batch_max: 10,
        batch_bytes_max: 4_000,
        ..quick()
    };
    for (bytes, largest) in [(1, 10), (1_500, 2), (100_000, 1)] {
        let server = server_applying_at(1).await;
        let shop = connect(&server, settings.clone()).await.namespace("shop");
        let writes = (0..40).map(|i| shop.put(format!("k{i}"), vec![0; bytes]).send());
        for written in join_all(writes).await {
            written.expect("written");
        }
        let batches = server.seen(|seen| seen.batches.clone());
        assert_eq!(batches.iter().sum::<usize>(), 40);
        assert_eq!(
            batches.iter().max(),
            Some(&largest),
            "{bytes} bytes each: {batches:?}"
        );
    }
}

#[tokio::test]
async fn no_more_than_the_bound_is_in_flight() {
    let server = Fake::start_alone().await;
    server.on_execute(|_| Reply::HoldUntil(4, applied(1)));
    let settings = Settings {
        in_flight_max: 4,
        ..quick()
    };
    let shop = connect(&server, settings).await.namespace("shop");
    put_many(&shop, 40).await;
    assert_eq!(server.seen(|seen| seen.in_flight_max), 4);
    assert_eq!(
        server.seen(|seen| seen.executes.len()),
        40,
        "none was sent twice"
    );
}

#[tokio::test]
async fn future_dated_client_id_is_replaced_using_the_table_time() {
    for settings in both_transports(quick()) {
        let server = Fake::start_alone().await;
        let table_time_ms = 1_600_000_000_000_u64;
        server.on_execute(move |request| {
            let id = request.request_id.clone().unwrap_or_default();
            let client = understudy_client::ClientId::from_slice(&id.client_id).expect("16 bytes");
            if client.unix_ms() == table_time_ms {
                return Reply::Response(applied(1));
            }
            let failure = Failure::no(Reason::ClientIdRefused, "dated in the future");
            Reply::Fail(failure.with("table_time_ms", table_time_ms.to_string()))
        });
        let client = connect(&server, settings.clone()).await;
        let shop = client.namespace("shop");
        let writes = put_many(&shop, 10).await;
        let mut ids: Vec<_> = writes.iter().map(|write| write.request_id).collect();
        ids.sort_unstable();
        ids.dedup();
        assert_eq!(ids.len(), 10);
        assert!(
            ids.iter().all(|id| id.client == shop.session().client_id()),
            "one new id for all"
        );
        assert_eq!(shop.session().answered_upto(), 10);
        // Later sessions use the learned time too. They must, because request ids that the caller chooses are never
        // replaced.
        let dated_ms = client.new_session().client_id().unix_ms();
        assert!((table_time_ms..table_time_ms + 3_600_000).contains(&dated_ms));

        let chosen = understudy_client::ClientId::from_parts(1_700_000_000_000, 1);
        let session = connect(&server, settings.clone())
            .await
            .resume_session(chosen, 5);
        let error = session
            .namespace("shop")
            .put("a", "1")
            .await
            .expect_err("refused");
        assert!(
            matches!(error, Error::Refused(_)),
            "a resumed id is the caller's: {error:?}"
        );
    }
}

#[tokio::test]
async fn a_dropped_call_leaves_no_open_request_behind() {
    for settings in both_transports(quick()) {
        let server = Fake::start_alone().await;
        let answer = Arc::new(AtomicBool::new(false));
        let received = Arc::new(tokio::sync::Notify::new());
        let (gate, on_receipt) = (answer.clone(), received.clone());
        server.on_execute(move |_| match gate.load(Ordering::SeqCst) {
            true => Reply::Response(applied(1)),
            false => {
                on_receipt.notify_one();
                Reply::Silence
            }
        });
        let shop = connect(&server, settings.clone()).await.namespace("shop");
        tokio::select! {
            written = shop.put("a", "1").send() => panic!("the call has ended: {written:?}"),
            () = received.notified() => {}
        }
        answer.store(true, Ordering::SeqCst);
        shop.put("a", "2").await.expect("written");
        assert_eq!(shop.session().answered_upto(), 2);
    }
}

#[tokio::test]
async fn stream_is_replaced_if_all_its_requests_seem_late() {
    let server = Fake::start_alone().await;
    let here = server.clone();
    server.on_execute(move |_| match here.seen(|seen| seen.streams) {
        // As if the client's clock had stalled since the stream began.
        1 => Reply::Fail(Failure::no(Reason::DeadlinePassed, "it came late")),
        _ => Reply::Response(applied(1)),
    });
    let shop = connect(&server, quick()).await.namespace("shop");
    shop.put("a", "1").await.expect("written");
    assert_eq!(server.seen(|seen| seen.streams), 2);
}

#[tokio::test]
async fn dropping_the_client_closes_its_streams() {
    let server = server_applying_at(1).await;
    let shop = connect(&server, quick()).await.namespace("shop");
    shop.put("a", "1").await.expect("written");
    drop(shop);
    let closed = async {
        while server.seen(|seen| seen.streams_closed) == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let limit = Duration::from_secs(60);
    let result = tokio::time::timeout(limit, closed).await;
    result.expect("the stream is still open");
}

/// Probing whether the primary supports consent is read-only, so a timeout there means that the write did not run.
#[tokio::test]
async fn consent_probe_uses_the_normal_deadline() {
    let (seed, silent) = (Fake::start().await, TcpListener::bind("127.0.0.1:0"));
    let silent = silent.expect("a free port");
    let mut silent_route = route(1, &[1], &[&seed], &[]);
    silent_route.nodes[0].address = silent.local_addr().expect("bound").to_string();
    seed.route(silent_route);
    let settings = Settings {
        deadline: Duration::from_millis(500),
        ..quick()
    };
    let shop = connect(&seed, settings).await.namespace("shop");
    let write = shop.put("a", "1").consent(Duration::from_secs(600)).send();
    let written = tokio::time::timeout(Duration::from_secs(60), write).await;
    let error = written.expect("it ends").expect_err("nobody can ask");
    assert!(matches!(error, Error::Unavailable(_)), "{error:?}");
    assert!(sequences(&seed).is_empty());
}

#[tokio::test]
async fn route_watch_of_a_deleted_namespace_stops_until_it_is_used_again() {
    let server = server_applying_at(1).await;
    let backoff = Backoff {
        first: Duration::from_millis(1),
        max: Duration::from_millis(2),
    };
    let settings = Settings {
        watch_routes: true,
        backoff,
        ..quick()
    };
    let shop = connect(&server, settings).await.namespace("shop");
    shop.put("a", "1").await.expect("written");
    wait_for_route_watches(&server, 1).await;
    server.delete_namespace(true);
    wait_for_route_watches(&server, 4).await;
    // Fifty times the retry backoff.
    tokio::time::sleep(Duration::from_millis(100)).await;
    let watches = server.seen(|seen| seen.route_watches);
    assert_eq!(watches, 4, "the first, and three that were refused");
    let error = shop.put("a", "2").await.expect_err("it is deleted");
    assert_eq!(error.class(), Class::NotFound);
    server.delete_namespace(false);
    shop.put("a", "3").await.expect("made again");
    wait_for_route_watches(&server, 5).await;
}

/// Opens far more namespaces than the client caches unused.
fn open_many_namespaces(client: &Client) {
    for number in 0..1_000 {
        client.namespace(&format!("other-{number}"));
    }
}

#[tokio::test]
async fn unused_route_is_evicted_but_the_session_token_is_kept() {
    let server = server_applying_at(7).await;
    let client = connect(&server, quick()).await;
    let route_requests = || server.seen(|seen| seen.routes);
    let shop = client.namespace("shop");
    shop.put("a", "1").await.expect("written");
    let first = route_requests();
    open_many_namespaces(&client);
    client.namespace("shop").route().await.expect("a route");
    assert_eq!(route_requests(), first, "it is in use");
    drop(shop);
    open_many_namespaces(&client);
    let shop = client.namespace("shop");
    shop.route().await.expect("a route");
    assert_eq!(route_requests(), first + 1, "it was let go");
    assert_eq!(shop.token(0), LogPosition::new(1, 7));
}

#[tokio::test]
async fn session_token_of_a_deleted_namespace_is_evicted() {
    let server = server_applying_at(7).await;
    let settings = Settings {
        watch_routes: true,
        ..quick()
    };
    let client = connect(&server, settings).await;
    let shop = client.namespace("shop");
    shop.put("a", "1").await.expect("written");
    wait_for_route_watches(&server, 1).await;
    server.delete_namespace(true);
    // The cached route is returned until the client learns that the namespace is gone.
    while shop.route().await.is_ok() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(shop.token(0), LogPosition::new(1, 7));
    drop(shop);
    open_many_namespaces(&client);
    assert_eq!(client.namespace("shop").token(0), LogPosition::ZERO);
}

#[tokio::test]
async fn retries_at_a_slow_server_have_a_budget() {
    let server = Fake::start_alone().await;
    server.on_execute(|_| Reply::Silence);
    let (first, max) = (Duration::from_millis(1), Duration::from_millis(1));
    let settings = Settings {
        backoff: Backoff { first, max },
        deadline: Duration::from_secs(2),
        ..short_attempts()
    };
    let shop = connect(&server, settings).await.namespace("shop");
    shop.put("k", "v").await.expect_err("nothing responds");
    // Three attempts of 50 ms, and then of 200 ms. Without a budget, 40 attempts fit.
    assert!(sequences(&server).len() <= 13, "{:?}", sequences(&server));
}
