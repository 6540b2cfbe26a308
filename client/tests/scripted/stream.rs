//! Tests the request stream to a node: early end, a server that does not read, large loads, and use from several
//! runtimes.

use crate::scripted::fake::{Fake, Reply, applied, route, shop};
use futures::future::{FutureExt, join_all};
use std::sync::mpsc;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};
use understudy_client::proto::failure::{Applied, Failure, Reason};
use understudy_client::retry::Backoff;
use understudy_client::v1::{self, op, stream_answer, stream_item};
use understudy_client::{Class, Settings, Transport};

fn long_timeouts() -> Settings {
    Settings {
        attempt_timeout: Duration::from_secs(60),
        deadline: Duration::from_secs(120),
        watch_routes: false,
        ..Settings::default()
    }
}

fn runtime(threads: usize) -> Runtime {
    let mut builder = Builder::new_multi_thread();
    let built = builder.worker_threads(threads).enable_all().build();
    built.expect("threads")
}

fn sequences(fake: &Fake) -> Vec<u64> {
    let mut sequences: Vec<u64> = fake.seen(|seen| {
        let ids = seen
            .executes
            .iter()
            .filter_map(|request| request.request_id.as_ref());
        ids.map(|id| id.sequence).collect()
    });
    sequences.sort_unstable();
    sequences
}

#[tokio::test]
async fn unanswered_requests_of_an_ended_stream_go_to_the_next_replica() {
    let (first, second) = (Fake::start().await, Fake::start().await);
    let mut answered = 0;
    first.on_execute(move |_| {
        answered += 1;
        match answered {
            ..=10 => Reply::Response(applied(1)),
            _ => Reply::End,
        }
    });
    second.on_execute(|_| Reply::Response(applied(2)));
    let shop = shop(&[&first, &second], long_timeouts()).await;
    for i in 0..10 {
        let written = shop.put(format!("k{i}"), "v").await.expect("written");
        assert_eq!(written.pair.version.0, 1);
    }
    let writes = (0..100).map(|i| shop.put(format!("k{i}"), "v").send());
    for written in join_all(writes).await {
        assert_eq!(written.expect("written").pair.version.0, 2);
    }
    let ids: Vec<u64> = (11..=110).collect();
    assert_eq!(sequences(&second), ids, "each once, under its id");
    assert_eq!(shop.session().answered_upto(), 110);
}

#[tokio::test]
async fn unread_stream_applies_backpressure_and_sends_each_request_once() {
    let server = Fake::start().await;
    server.on_execute(|_| Reply::Response(applied(1)));
    let settings = Settings {
        batch_bytes_max: 100_000,
        ..long_timeouts()
    };
    let shop = shop(&[&server], settings).await;
    shop.put("first", "v").await.expect("written");
    server.read_streams(false);
    let large = vec![7; 50_000];
    let writes = (0..200).map(|i| shop.put(format!("k{i}"), large.clone()).send());
    let writes = tokio::spawn(join_all(writes.collect::<Vec<_>>()));
    while shop.session().next_sequence() <= 201 {
        yield_now().await;
    }
    // Ten megabytes are queued before this write, and the connection buffers only one or two.
    let late = shop.put("late", "v").deadline(Duration::from_millis(50));
    let error = late.await.expect_err("nobody reads");
    assert_eq!(error.applied(), Applied::No, "it was never sent: {error}");
    server.read_streams(true);
    for written in writes.await.expect("no panic") {
        written.expect("written");
    }
    assert_eq!(sequences(&server), (1..=201).collect::<Vec<_>>());
}

fn found(bytes: usize) -> stream_answer::Kind {
    let object = v1::Object {
        key: "k".into(),
        components: vec![v1::Component {
            value: Some(v1::Value {
                kind: Some(v1::value::Kind::Data(vec![7; bytes].into())),
            }),
            ..Default::default()
        }],
        ..Default::default()
    };
    stream_answer::Kind::Read(v1::ReadResponse {
        objects: vec![v1::ObjectOrAbsent {
            object: Some(object),
        }],
        ..Default::default()
    })
}

/// Servers of release 558b942 put all pending responses into one message.
#[tokio::test]
async fn oversized_batch_of_responses_is_accepted() {
    let server = Fake::start().await;
    let response = found(1024 * 1024);
    server.script(move |request| match request {
        stream_item::Kind::Read(_) => Reply::HoldUntil(10, response.clone()),
        stream_item::Kind::Execute(_) => Reply::Silence,
    });
    let shop = shop(&[&server], long_timeouts()).await;
    for found in join_all((0..10).map(|_| shop.get("k").send())).await {
        let object = found.expect("read").expect("there");
        assert_eq!(object.value().map(|value| value.len()), Some(1024 * 1024));
    }
    assert_eq!(server.seen(|seen| seen.reads.len()), 10, "asked once");
}

#[tokio::test]
async fn a_call_whose_response_is_too_large_is_not_repeated() {
    let server = Fake::start().await;
    server.script(|_| Reply::Response(found(understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX)));
    let settings = Settings {
        transport: Transport::Unary,
        ..long_timeouts()
    };
    let shop = shop(&[&server], settings).await;
    let error = shop.get("k").await.expect_err("too large");
    assert_eq!(error.class(), Class::Invalid, "{error}");
    assert_eq!(server.seen(|seen| seen.reads.len()), 1);
}

#[tokio::test]
async fn ten_thousand_concurrent_requests_are_each_sent_and_answered_once() {
    for transport in [Transport::Stream, Transport::Unary] {
        let server = Fake::start().await;
        server.on_execute(|request| {
            let id = request.request_id.as_ref().expect("a write has an id");
            Reply::Response(applied(id.sequence))
        });
        let settings = Settings {
            transport,
            ..long_timeouts()
        };
        let shop = shop(&[&server], settings).await;
        let writes = (0..10_000).map(|i| shop.put(format!("k{i}"), "v").send());
        for written in join_all(writes).await {
            let written = written.expect("written");
            assert_eq!(written.pair.version.0, written.request_id.sequence.0);
        }
        assert_eq!(sequences(&server), (1..=10_000).collect::<Vec<_>>());
        assert_eq!(shop.session().answered_upto(), 10_000);
    }
}

/// The encoding overhead of a small operation is several times the size of its key and value.
#[tokio::test]
async fn messages_stay_inside_their_bounds_with_many_small_operations() {
    let server = Fake::start().await;
    server.on_execute(|_| Reply::Response(applied(1)));
    let settings = Settings {
        batch_bytes_max: 4_000,
        ..long_timeouts()
    };
    let shop = shop(&[&server], settings).await;
    let adds = |_| {
        let write = shop.transaction();
        let write = (0..20).fold(write, |write, _| write.add("k", "", i64::MAX));
        write.send()
    };
    for written in join_all((0..40).map(adds)).await {
        written.expect("written");
    }
    let batches = server.seen(|seen| seen.batches.clone());
    assert_eq!(batches.iter().sum::<usize>(), 40);
    // Each operation takes 18 bytes.
    let fit = 4_000 / (20 * 18);
    assert!(batches.iter().all(|count| *count <= fit), "{batches:?}");
}

/// Small and large requests wait in different forms. Their responses are matched correctly within one batch.
#[tokio::test]
async fn requests_of_all_sizes_arrive_intact_in_shared_batches() {
    let server = Fake::start().await;
    server.on_execute(|request| match &request.ops[0].kind {
        Some(op::Kind::Put(put)) if put.value.iter().all(|byte| *byte == put.key[0]) => {
            Reply::Response(applied(put.value.len() as u64))
        }
        _ => Reply::Response(applied(u64::MAX)),
    });
    let shop = shop(&[&server], long_timeouts()).await;
    let sizes = [0, 100_000, 1, 127, 128, 2_047, 2_048, 2_049, 16_384, 256];
    let puts = (0..)
        .zip(sizes)
        .map(|(byte, size)| shop.put(vec![byte], vec![byte; size]).send());
    for (written, size) in join_all(puts).await.into_iter().zip(sizes) {
        assert_eq!(written.expect("written").pair.version.0, size as u64);
    }
    assert_eq!(sequences(&server), (1..=10).collect::<Vec<_>>());
    assert!(server.seen(|seen| seen.batches.len()) < sizes.len());
}

#[test]
fn writes_on_several_threads_are_sent_once_even_if_some_are_cancelled() {
    let (servers, clients) = (runtime(1), runtime(4));
    let server = servers.block_on(Fake::start());
    server.on_execute(|request| {
        let id = request.request_id.as_ref().expect("a write has an id");
        assert!(request.answered_upto < id.sequence);
        Reply::Response(applied(id.sequence))
    });
    let shop = clients.block_on(shop(&[&server], long_timeouts()));
    // With the route cached, the first poll of a write takes an id and queues the request.
    clients
        .block_on(shop.put("k", "v").send())
        .expect("written");
    let callers = (0..8).map(|_| {
        let shop = shop.clone();
        clients.spawn(async move {
            for _ in 0..100 {
                let _ = shop.put("k", "cancelled").send().now_or_never();
                let written = shop.put("k", "v").await.expect("written");
                assert_eq!(written.pair.version.0, written.request_id.sequence.0);
            }
        })
    });
    for caller in clients.block_on(join_all(callers)) {
        caller.expect("the caller does not panic");
    }
    assert!(sequences(&server).is_sorted_by(|a, b| a < b));
    let session = shop.session();
    assert_eq!(session.answered_upto(), session.next_sequence() - 1);
}

/// A node reports in this way that the response exceeds the message limit. A retry would not help.
#[tokio::test]
async fn a_write_whose_response_cannot_be_sent_is_unknown_at_once() {
    let server = Fake::start().await;
    server.on_execute(|_| {
        let why = "the write ran, but its answer is too large";
        Reply::Fail(Failure::unknown(Reason::NotAllowed, why))
    });
    let shop = shop(&[&server], long_timeouts()).await;
    let error = shop.put("a", "1").await.expect_err("no answer");
    assert_eq!(error.class(), Class::Unknown, "{error}");
    assert_eq!(sequences(&server), [1], "asked once");
}

#[test]
fn other_runtimes_reconnect_when_the_connections_runtime_ends() {
    for transport in [Transport::Stream, Transport::Unary] {
        let (servers, first, second) = (runtime(1), runtime(1), runtime(1));
        let server = servers.block_on(Fake::start());
        let mut requests = 0;
        server.on_execute(move |_| {
            requests += 1;
            match requests {
                2 => Reply::Silence,
                _ => Reply::Response(applied(1)),
            }
        });
        let settings = Settings {
            transport,
            ..long_timeouts()
        };
        let shop = first.block_on(shop(&[&server], settings));
        let written = first.block_on(shop.put("a", "1").send());
        written.expect("written");
        let waiting = second.spawn(shop.put("a", "2").send());
        while server.seen(|seen| seen.executes.len()) < 2 {
            std::thread::sleep(Duration::from_millis(1));
        }
        drop(first);
        let written = second.block_on(waiting).expect("no panic");
        written.expect("written over a new connection");
        let written = second.block_on(shop.put("a", "3").send());
        written.expect("written");
        assert_eq!(sequences(&server), [1, 2, 2, 3]);
    }
}

#[test]
fn route_watch_restarts_after_its_runtime_ends() {
    let (servers, first, second) = (runtime(1), runtime(1), runtime(1));
    let (old, new) = (
        servers.block_on(Fake::start()),
        servers.block_on(Fake::start()),
    );
    for server in [&old, &new] {
        server.on_execute(|_| Reply::Response(applied(1)));
    }
    let minute = Duration::from_secs(60);
    let settings = Settings {
        watch_routes: true,
        deadline: Duration::from_secs(600),
        backoff: Backoff {
            first: minute,
            max: minute,
        },
        ..long_timeouts()
    };
    let shop = first.block_on(shop(&[&old], settings));
    let written = first.block_on(shop.put("a", "1").send());
    written.expect("written");
    drop(first);
    let (server, after) = (old.clone(), route(2, &[2], &[&old, &new], &[]));
    old.on_execute(move |_| {
        server.push_route(after.clone());
        Reply::Fail(Failure::no(Reason::NoLease, "none at the moment"))
    });
    let put = shop.put("a", "2").send();
    let written = second.block_on(async { timeout(minute / 3, put).await });
    let written = written.expect("long before the wait is over");
    written.expect("written");
    assert_eq!(sequences(&new), [2]);
}

#[test]
fn caller_that_blocks_its_thread_does_not_block_others() {
    let (servers, clients) = (runtime(1), runtime(2));
    let server = servers.block_on(Fake::start());
    server.on_execute(|request| {
        let kind = request.ops.first().and_then(|op| op.kind.as_ref());
        match kind {
            Some(op::Kind::Put(put)) if put.key == "together" => Reply::HoldUntil(2, applied(1)),
            _ => Reply::Response(applied(1)),
        }
    });
    let shop = clients.block_on(shop(&[&server], long_timeouts()));
    // Repeat, because the assignment of tasks to threads is random.
    for _ in 0..20 {
        let (answered, wait) = mpsc::channel();
        let (computing, writing) = (shop.clone(), shop.clone());
        let computes = clients.spawn(async move {
            let written = computing.put("together", "v").await;
            written.expect("written");
            wait.recv().expect("the other one is answered meanwhile");
        });
        let writes = clients.spawn(async move {
            for key in ["together", "alone"] {
                writing.put(key, "v").await.expect("written");
            }
            answered.send(()).expect("somebody waits");
        });
        clients.block_on(writes).expect("answered");
        clients.block_on(computes).expect("answered");
    }
}

/// A runtime polls for I/O only on an idle thread. Delivering a response must therefore leave another thread awake.
#[test]
fn caller_that_blocks_its_thread_after_a_single_response_does_not_block_others() {
    let (servers, clients) = (runtime(1), runtime(2));
    let server = servers.block_on(Fake::start());
    server.on_execute(|_| Reply::Response(applied(1)));
    let shop = clients.block_on(shop(&[&server], long_timeouts()));
    for _ in 0..5 {
        let (answered, wait) = mpsc::channel();
        let (computing, writing) = (shop.clone(), shop.clone());
        clients.spawn(async move {
            // A timer, because a wake from outside the runtime would itself wake the idle thread.
            sleep(Duration::from_millis(100)).await;
            writing.put("later", "v").await.expect("written");
            let _ = answered.send(());
        });
        let computes = clients.spawn(async move {
            // Let both threads become idle.
            sleep(Duration::from_millis(20)).await;
            computing.put("first", "v").await.expect("written");
            wait.recv_timeout(Duration::from_secs(30))
        });
        let waited = clients.block_on(computes).expect("the task does not panic");
        waited.expect("the other write is answered meanwhile");
    }
}
