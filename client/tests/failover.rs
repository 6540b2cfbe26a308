//! Writes against scripted servers: what is asked where, under which id, and what the caller is told.
#![cfg(feature = "grpc")]

mod fake;

use fake::{Fake, Reply, applied, route};
use futures::future::join_all;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use understudy_client::proto::LogPosition;
use understudy_client::proto::failure::{Failure, Reason};
use understudy_client::retry::Backoff;
use understudy_client::{AttemptError, Class, Client, Error, Settings, Transport};

/// An attempt waits long enough for a loaded machine; no background watch, so that only calls ask for routes.
fn quick() -> Settings {
    Settings {
        attempt_timeout: Duration::from_secs(5),
        deadline: Duration::from_secs(20),
        watch_routes: false,
        ..Settings::default()
    }
}

/// For servers that stay silent: an attempt costs little.
fn impatient() -> Settings {
    Settings {
        attempt_timeout: Duration::from_millis(50),
        ..quick()
    }
}

/// What holds for a client holds for both ways of sending.
fn both_ways(settings: Settings) -> [Settings; 2] {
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

fn sequences(fake: &Fake) -> Vec<u64> {
    let sequence = |request: &understudy_client::v1::ExecuteRequest| {
        request.request_id.as_ref().map_or(0, |id| id.sequence)
    };
    fake.seen(|seen| seen.executes.iter().map(sequence).collect())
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
    for settings in both_ways(quick()) {
        let (old, new) = (Fake::start().await, Fake::start().await);
        old.route(route(1, &[1], &[&old, &new], &[]));
        let target = new.clone();
        old.on_execute(move |_| not_primary(2, 2, &target));
        new.on_execute(|_| Reply::Answer(applied(1)));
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
async fn a_server_that_dies_is_replaced_by_the_next_copy_under_the_same_id() {
    for settings in both_ways(quick()) {
        let (first, second) = (Fake::start().await, Fake::start().await);
        first.route(route(1, &[1], &[&first, &second], &[]));
        first.on_execute(|_| Reply::Break);
        second.on_execute(|_| Reply::Answer(applied(7)));
        let shop = connect(&first, settings.clone()).await.namespace("shop");
        let writes = (0..20).map(|i| shop.put(format!("k{i}"), "v").send());
        for written in join_all(writes).await {
            assert_eq!(written.expect("written").pair.version.0, 7);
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
async fn a_server_that_never_answers_ends_as_unknown_with_the_id_to_ask_again() {
    for settings in both_ways(impatient()) {
        let silent = Fake::start().await;
        silent.route(route(1, &[1], &[&silent], &[]));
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
        let asked = sequences(&silent);
        assert!(
            asked.len() > 1 && asked.iter().all(|s| *s == id.sequence.0),
            "{asked:?}"
        );
        assert_eq!(shop.session().answered_upto(), 0, "the request stays open");

        silent.on_execute(|_| Reply::Answer(applied(3)));
        let written = shop.put("a", "1").request_id(id).await.expect("settled");
        assert_eq!(written.request_id, id);
        assert_eq!(shop.session().answered_upto(), id.sequence.0);
    }
}

#[tokio::test]
async fn when_nobody_listens_the_request_certainly_did_not_run() {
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
    for transport in [Transport::Stream, Transport::Unary] {
        let settings = Settings {
            transport,
            ..quick()
        };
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
async fn exhausted_copies_lead_to_the_managers_and_their_list_is_used() {
    for settings in both_ways(quick()) {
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
        new.on_execute(|_| Reply::Answer(applied(1)));
        let shop = connect(&node, settings.clone()).await.namespace("shop");
        let writes = (0..50).map(|i| shop.put(format!("k{i}"), "v").send());
        for written in join_all(writes).await {
            written.expect("written");
        }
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
    let (told, after) = (old.clone(), route(2, &[2], &[&old, &new], &[]));
    old.on_execute(move |_| {
        told.push_route(after.clone());
        Reply::Fail(Failure::no(Reason::NoLease, "none at the moment"))
    });
    new.on_execute(|_| Reply::Answer(applied(1)));
    let minute = Duration::from_secs(60);
    let settings = Settings {
        watch_routes: true,
        deadline: Duration::from_secs(600),
        backoff: Backoff {
            first: minute,
            max: minute,
        },
        ..quick()
    };
    let shop = connect(&old, settings).await.namespace("shop");
    let written = tokio::time::timeout(Duration::from_secs(20), shop.put("a", "1").send()).await;
    written
        .expect("long before the wait is over")
        .expect("written");
    assert_eq!(sequences(&new), [1]);
}

#[tokio::test]
async fn an_error_is_certain_only_if_no_earlier_write_under_the_id_can_have_run() {
    let server = Fake::start().await;
    server.route(route(1, &[1], &[&server], &[]));
    let client = connect(&server, quick()).await;
    let shop = client.namespace("shop");
    let class = async |id, failure: Failure| {
        server.on_execute(move |_| Reply::Fail(failure.clone()));
        let written = shop.put("a", "1").request_id(id).await;
        written.expect_err("refused").class()
    };
    let no = |reason| Failure::no(reason, "x");

    // This session made the id, and knows every write under it.
    let own = client.session().next_request_id();
    assert_eq!(
        class(own, no(Reason::PermissionDenied)).await,
        Class::Refused
    );
    assert_eq!(
        class(own, no(Reason::PermissionDenied)).await,
        Class::Refused
    );
    server.on_execute(|_| Reply::Answer(applied(1)));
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
async fn invalid_is_told_at_once_and_never_sent_twice() {
    for settings in both_ways(quick()) {
        let server = Fake::start().await;
        server.route(route(1, &[1], &[&server], &[]));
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
async fn what_waits_goes_out_as_one_message() {
    let server = Fake::start().await;
    server.route(route(1, &[1], &[&server], &[]));
    server.on_execute(|_| Reply::Answer(applied(1)));
    let shop = connect(&server, quick()).await.namespace("shop");
    let writes = (0..500).map(|i| shop.put(format!("k{i}"), "v").send());
    for written in join_all(writes).await {
        written.expect("written");
    }
    let batches = server.seen(|seen| seen.batches.clone());
    assert_eq!(batches.iter().sum::<usize>(), 500);
    // How the runtime takes turns decides the number; one by one it would be 500.
    assert!(batches.len() <= 50, "gathered: {batches:?}");
}

#[tokio::test]
async fn a_message_stays_inside_its_bounds() {
    let settings = Settings {
        batch_max: 10,
        batch_bytes_max: 4_000,
        ..quick()
    };
    for (bytes, most) in [(1, 10), (1_500, 2), (100_000, 1)] {
        let server = Fake::start().await;
        server.route(route(1, &[1], &[&server], &[]));
        server.on_execute(|_| Reply::Answer(applied(1)));
        let shop = connect(&server, settings.clone()).await.namespace("shop");
        let writes = (0..40).map(|i| shop.put(format!("k{i}"), vec![0; bytes]).send());
        for written in join_all(writes).await {
            written.expect("written");
        }
        let batches = server.seen(|seen| seen.batches.clone());
        assert_eq!(batches.iter().sum::<usize>(), 40);
        assert_eq!(
            batches.iter().max(),
            Some(&most),
            "{bytes} bytes each: {batches:?}"
        );
    }
}

#[tokio::test]
async fn no_more_than_the_bound_is_in_flight() {
    let server = Fake::start().await;
    server.route(route(1, &[1], &[&server], &[]));
    server.on_execute(|_| Reply::HoldUntil(4, applied(1)));
    let settings = Settings {
        in_flight_max: 4,
        ..quick()
    };
    let shop = connect(&server, settings).await.namespace("shop");
    let writes = (0..40).map(|i| shop.put(format!("k{i}"), "v").send());
    for written in join_all(writes).await {
        written.expect("written");
    }
    assert_eq!(server.seen(|seen| seen.most_open), 4);
    assert_eq!(
        server.seen(|seen| seen.executes.len()),
        40,
        "none was sent twice"
    );
}

#[tokio::test]
async fn a_client_id_from_the_future_is_made_again_from_the_tables_time() {
    for settings in both_ways(quick()) {
        let server = Fake::start().await;
        server.route(route(1, &[1], &[&server], &[]));
        let table_time_ms = 1_600_000_000_000_u64;
        server.on_execute(move |request| {
            let id = request.request_id.clone().unwrap_or_default();
            let client = understudy_client::ClientId::from_slice(&id.client_id).expect("16 bytes");
            if client.unix_ms() == table_time_ms {
                return Reply::Answer(applied(1));
            }
            let failure = Failure::no(Reason::ClientIdRefused, "dated in the future");
            Reply::Fail(failure.with("table_time_ms", table_time_ms.to_string()))
        });
        let client = connect(&server, settings.clone()).await;
        let shop = client.namespace("shop");
        let writes = (0..10).map(|i| shop.put(format!("k{i}"), "v").send());
        let mut ids = Vec::new();
        for written in join_all(writes).await {
            ids.push(written.expect("written").request_id);
        }
        ids.sort_unstable();
        ids.dedup();
        assert_eq!(ids.len(), 10);
        assert!(
            ids.iter().all(|id| id.client == shop.session().client_id()),
            "one new id for all"
        );
        assert_eq!(shop.session().answered_upto(), 10);
        // What was learned once holds for every later session: a caller may choose ids of it, and those are never replaced.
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
    for settings in both_ways(quick()) {
        let server = Fake::start().await;
        server.route(route(1, &[1], &[&server], &[]));
        let answer = Arc::new(AtomicBool::new(false));
        let gate = answer.clone();
        server.on_execute(move |_| match gate.load(Ordering::SeqCst) {
            true => Reply::Answer(applied(1)),
            false => Reply::Silence,
        });
        let shop = connect(&server, settings.clone()).await.namespace("shop");
        let abandoned =
            tokio::time::timeout(Duration::from_millis(20), shop.put("a", "1").send()).await;
        assert!(abandoned.is_err());
        answer.store(true, Ordering::SeqCst);
        shop.put("a", "2").await.expect("written");
        assert_eq!(shop.session().answered_upto(), 2);
    }
}

#[tokio::test]
async fn a_stream_on_which_everything_seems_late_is_left_for_another() {
    let server = Fake::start().await;
    server.route(route(1, &[1], &[&server], &[]));
    let here = server.clone();
    server.on_execute(move |_| match here.seen(|seen| seen.streams) {
        // As when this machine's clock stood still since the stream began.
        1 => Reply::Fail(Failure::no(Reason::DeadlinePassed, "it came late")),
        _ => Reply::Answer(applied(1)),
    });
    let shop = connect(&server, quick()).await.namespace("shop");
    shop.put("a", "1").await.expect("written");
    assert_eq!(server.seen(|seen| seen.streams), 2);
}

#[tokio::test]
async fn a_client_that_is_dropped_leaves_its_streams() {
    let server = Fake::start().await;
    server.route(route(1, &[1], &[&server], &[]));
    server.on_execute(|_| Reply::Answer(applied(1)));
    let shop = connect(&server, quick()).await.namespace("shop");
    shop.put("a", "1").await.expect("written");
    drop(shop);
    let left = async {
        while server.seen(|seen| seen.streams_left) == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let patience = Duration::from_secs(60);
    let ended = tokio::time::timeout(patience, left).await;
    ended.expect("the stream is still open");
}

/// Whether somebody can ask is a question, which changes nothing.
#[tokio::test]
async fn what_needs_consent_waits_for_who_can_ask_no_longer_than_other_writes() {
    let (seed, silent) = (Fake::start().await, TcpListener::bind("127.0.0.1:0"));
    let silent = silent.expect("a free port");
    let mut told = route(1, &[1], &[&seed], &[]);
    told.nodes[0].address = silent.local_addr().expect("bound").to_string();
    seed.route(told);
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
async fn nobody_asks_for_a_deleted_namespace_until_it_is_used_again() {
    let server = Fake::start().await;
    server.route(route(1, &[1], &[&server], &[]));
    server.on_execute(|_| Reply::Answer(applied(1)));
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
    let watches = || server.seen(|seen| seen.route_watches);
    while watches() == 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    server.delete_namespace(true);
    while watches() < 4 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    // Fifty times as long as it would wait for the next try.
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(watches(), 4, "the first, and three that were refused");
    let error = shop.put("a", "2").await.expect_err("it is deleted");
    assert_eq!(error.class(), Class::NotFound);
    server.delete_namespace(false);
    shop.put("a", "3").await.expect("made again");
    while watches() < 5 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Far more than a client remembers without need.
fn name_many_namespaces(client: &Client) {
    for number in 0..1_000 {
        client.namespace(&format!("other-{number}"));
    }
}

#[tokio::test]
async fn a_route_that_nobody_uses_is_let_go_and_what_the_session_saw_is_not() {
    let server = Fake::start().await;
    server.route(route(1, &[1], &[&server], &[]));
    server.on_execute(|_| Reply::Answer(applied(7)));
    let client = connect(&server, quick()).await;
    let asked = || server.seen(|seen| seen.routes);
    let shop = client.namespace("shop");
    shop.put("a", "1").await.expect("written");
    let first = asked();
    name_many_namespaces(&client);
    client.namespace("shop").route().await.expect("a route");
    assert_eq!(asked(), first, "it is in use");
    drop(shop);
    name_many_namespaces(&client);
    let shop = client.namespace("shop");
    shop.route().await.expect("a route");
    assert_eq!(asked(), first + 1, "it was let go");
    assert_eq!(shop.token(0), LogPosition::new(1, 7));
}

#[tokio::test]
async fn what_a_session_saw_of_a_deleted_namespace_is_let_go() {
    let server = Fake::start().await;
    server.route(route(1, &[1], &[&server], &[]));
    server.on_execute(|_| Reply::Answer(applied(7)));
    let settings = Settings {
        watch_routes: true,
        ..quick()
    };
    let client = connect(&server, settings).await;
    let shop = client.namespace("shop");
    shop.put("a", "1").await.expect("written");
    while server.seen(|seen| seen.route_watches) == 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    server.delete_namespace(true);
    // The route is given until the client knows that the namespace is gone.
    while shop.route().await.is_ok() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(shop.token(0), LogPosition::new(1, 7));
    drop(shop);
    name_many_namespaces(&client);
    assert_eq!(client.namespace("shop").token(0), LogPosition::ZERO);
}
