//! Tests timeouts on a link so slow that one transfer takes several timeouts. Only progress keeps an attempt alive.

use crate::scripted::fake::{Fake, Reply, applied, shop};
use futures::future::join_all;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use understudy_client::v1::{self, stream_answer, stream_item};
use understudy_client::{Namespace, Settings, Transport};

const TIMEOUT: Duration = Duration::from_millis(300);
/// The link carries 400 kB a second in each direction.
const PACKET_BYTES: usize = 4_000;
const PACKET_TIME: Duration = Duration::from_millis(10);
/// More than the attempt timeout and the keep-alive together allow.
const LARGE: usize = 500_000;
const TRANSPORTS: [Transport; 2] = [Transport::Stream, Transport::Unary];

/// A server behind a slow link. Like a kernel or a tunnel, the link accepts all bytes at once.
struct SlowServer {
    /// The server, with its `address` replaced by that of the link.
    fake: Fake,
    /// How many bytes the link still delivers in each direction of a connection before it freezes.
    freeze_after: watch::Sender<usize>,
}

impl SlowServer {
    async fn start() -> SlowServer {
        let mut fake = Fake::start().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let behind = std::mem::replace(&mut fake.address, address);
        let (freeze_after, limit) = watch::channel(usize::MAX);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let server = TcpStream::connect(&behind).await.unwrap();
                let (client, server) = (client.into_split(), server.into_split());
                tokio::spawn(carry(client.0, server.1, limit.clone()));
                tokio::spawn(carry(server.0, client.1, limit.clone()));
            }
        });
        SlowServer { fake, freeze_after }
    }
}

async fn carry(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, limit: watch::Receiver<usize>) {
    to.as_ref().set_nodelay(true).unwrap();
    let (queue, mut packets) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let mut packet = [0; PACKET_BYTES];
        while let Ok(count @ 1..) = from.read(&mut packet).await {
            let _ = queue.send(packet[..count].to_vec());
        }
    });
    let mut carried = 0;
    while let Some(packet) = packets.recv().await {
        carried += packet.len();
        sleep(PACKET_TIME * packet.len() as u32 / PACKET_BYTES as u32).await;
        if carried <= *limit.borrow() && to.write_all(&packet).await.is_err() {
            return;
        }
    }
}

fn settings(transport: Transport) -> Settings {
    Settings {
        deadline: Duration::from_secs(30),
        attempt_timeout: TIMEOUT,
        keepalive_interval: TIMEOUT,
        keepalive_timeout: TIMEOUT,
        transport,
        watch_routes: false,
        ..Settings::default()
    }
}

fn object(bytes: usize) -> v1::Object {
    v1::Object {
        key: vec![7; bytes].into(),
        ..Default::default()
    }
}

/// Responds to reads with an object of `bytes` bytes, and to writes with `version`.
fn serve(fake: &Fake, bytes: usize, version: u64) {
    fake.script(move |request| match request {
        stream_item::Kind::Execute(_) => Reply::Response(applied(version)),
        stream_item::Kind::Read(_) => Reply::Response(found(bytes)),
    });
}

fn found(bytes: usize) -> stream_answer::Kind {
    let object = Some(object(bytes));
    stream_answer::Kind::Read(v1::ReadResponse {
        objects: vec![v1::ObjectOrAbsent { object }],
        ..Default::default()
    })
}

/// Runs the large transfer with a small write queued behind it. The small write must not fail over to the second
/// server.
async fn small_write_behind(transport: Transport, large: impl AsyncFnOnce(&Namespace)) {
    let (slow, other) = (SlowServer::start().await, Fake::start().await);
    serve(&slow.fake, LARGE, 1);
    slow.fake.on_scan(|_| {
        Ok(v1::ScanResponse {
            objects: vec![object(LARGE)],
            ..Default::default()
        })
    });
    // A busy machine may cause a retry, which this server makes harmless by staying silent.
    let shop = shop(&[&slow.fake, &other], settings(transport)).await;
    shop.put("first", "v").await.unwrap();
    let small = async {
        sleep(10 * PACKET_TIME).await;
        shop.put("small", "v").await.unwrap();
    };
    tokio::join!(large(&shop), small);
    let attempts = slow.fake.seen(|seen| seen.executes.len()) + other.seen(|s| s.executes.len());
    assert!(attempts <= 5, "{transport:?}: {attempts} attempts");
}

#[tokio::test]
async fn an_upload_that_waits_in_buffers_completes() {
    join_all(TRANSPORTS.map(|transport| {
        small_write_behind(transport, async |shop| {
            shop.put("large", vec![7; LARGE]).await.unwrap();
        })
    }))
    .await;
}

#[tokio::test]
async fn a_long_download_completes() {
    let gets = join_all(TRANSPORTS.map(|transport| {
        small_write_behind(transport, async |shop| {
            assert_eq!(shop.get("k").await.unwrap().unwrap().key.len(), LARGE);
        })
    }));
    let scan = small_write_behind(Transport::Stream, async |shop| {
        let page = shop.scan().next_page().await.unwrap().unwrap();
        assert_eq!(page.objects[0].key.len(), LARGE);
    });
    tokio::join!(gets, scan);
}

#[tokio::test]
async fn client_fails_over_if_the_server_freezes_during_a_transfer() {
    let only_attempt_timeout = Settings {
        keepalive_timeout: Duration::MAX,
        ..settings(Transport::Stream)
    };
    let only_keep_alive = Settings {
        attempt_timeout: Duration::MAX,
        ..settings(Transport::Stream)
    };
    let all = [
        only_attempt_timeout,
        only_keep_alive,
        settings(Transport::Unary),
    ];
    join_all(all.map(async |settings| {
        let (slow, other) = (SlowServer::start().await, Fake::start().await);
        serve(&slow.fake, LARGE, 1);
        serve(&other, 1, 2);
        slow.freeze_after.send_replace(LARGE / 10);
        let shop = shop(&[&slow.fake, &other], settings).await;
        let written = shop.put("large", vec![7; LARGE]).await.unwrap();
        assert_eq!(written.pair.version.0, 2);
    }))
    .await;
}

#[tokio::test]
async fn keep_alive_ends_a_long_wait_although_other_responses_have_arrived() {
    join_all(TRANSPORTS.map(async |transport| {
        let (slow, other) = (SlowServer::start().await, Fake::start().await);
        slow.fake.script(|request| match request {
            stream_item::Kind::Execute(_) => Reply::Silence,
            stream_item::Kind::Read(_) => Reply::Response(found(1)),
        });
        serve(&other, 1, 2);
        let mut settings = settings(transport);
        // The deadline is shorter than the ping interval of an idle connection.
        (settings.attempt_timeout, settings.deadline) = (Duration::MAX, Duration::from_secs(9));
        let shop = shop(&[&slow.fake, &other], settings).await;
        let freeze = async {
            while slow.fake.seen(|seen| seen.executes.is_empty()) {
                sleep(PACKET_TIME).await;
            }
            shop.get("k").await.unwrap();
            slow.freeze_after.send_replace(0);
        };
        let (written, ()) = tokio::join!(shop.put("waits", "v").send(), freeze);
        assert_eq!(written.unwrap().pair.version.0, 2);
    }))
    .await;
}

#[tokio::test]
async fn a_stuck_request_is_not_kept_alive_by_other_requests() {
    join_all(TRANSPORTS.map(async |transport| {
        let (slow, other) = (SlowServer::start().await, Fake::start().await);
        slow.fake.script(|request| match request {
            stream_item::Kind::Execute(_) => Reply::Silence,
            stream_item::Kind::Read(_) => Reply::Response(found(20_000)),
        });
        serve(&other, 1, 2);
        let shop = shop(&[&slow.fake, &other], settings(transport)).await;
        let reader = async || loop {
            shop.get("k").await.unwrap();
        };
        tokio::select! {
            written = shop.put("stuck", "v").send() => assert_eq!(written.unwrap().pair.version.0, 2),
            _ = join_all([reader(), reader()]) => unreachable!("the readers never end"),
        }
    }))
    .await;
}

#[tokio::test]
async fn a_deadline_that_ends_a_transfer_is_named_as_the_cause() {
    let slow = SlowServer::start().await;
    serve(&slow.fake, 8 * LARGE, 1);
    let mut settings = settings(Transport::Stream);
    (settings.attempt_timeout, settings.keepalive_timeout) = (3 * TIMEOUT, Duration::MAX);
    let shop = shop(&[&slow.fake], settings).await;
    shop.put("first", "v").await.unwrap();
    let error = shop.get("k").deadline(6 * TIMEOUT).await.unwrap_err();
    assert!(
        error.to_string().contains("still being transferred"),
        "{error}"
    );
}
