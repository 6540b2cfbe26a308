//! Tests the HTTP side of the client port: the gateway's headers and streams, the probes and the metrics.

use super::calls::Caller;
use super::{TIMEOUT, make, run_enabled, until};
use crate::nodes::{client, exchange, run};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use understudy_client::v1::{NamespacePolicy, namespace_policy::Mode};
use understudy_devcluster::http;

const KEY: &str = r#"{"key":"YQ=="}"#;
const WATCH: &str = r#"{"create_request":{"key":"YQ=="}}"#;
const REQUIRE_LEADER: &str = "Grpc-Metadata-Hasleader: true\r\n";

/// Sends no headers, not even `Host`, like the simplest health checkers.
async fn get(node: &str, path: &str) -> String {
    let (request, mut response) = (format!("GET {path} HTTP/1.0\r\n\r\n"), String::new());
    let mut stream = TcpStream::connect(node).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

async fn post(node: &str, path: &str, headers: &str, body: &str) -> String {
    let head = format!("POST {path} HTTP/1.0\r\n{headers}");
    timeout(TIMEOUT, exchange(node, &head, body)).await.unwrap()
}

#[track_caller]
fn assert_response(response: String, status: u16, part: &str) {
    assert!(
        response.starts_with(&format!("HTTP/1.0 {status} ")) && response.contains(part),
        "{response:.3000}"
    );
}

/// Returns the value of the first series that begins with `series`.
async fn metric(node: &str, series: &str) -> u64 {
    let page = get(node, "/metrics").await;
    let line = page.lines().find(|line| line.starts_with(series));
    line.expect(series)
        .rsplit(' ')
        .next()
        .unwrap()
        .parse()
        .unwrap()
}

/// A request whose body stays open while the response is read.
struct Duplex(BufReader<TcpStream>);

impl Duplex {
    async fn open(node: &str, path: &str, headers: &str) -> Duplex {
        let head = format!("POST {path} HTTP/1.1\r\n{headers}transfer-encoding: chunked");
        Duplex(http::open(node, &head, "").await.unwrap())
    }

    /// Sends each byte as a chunk of its own.
    async fn send(&mut self, text: &str) {
        for byte in text.chars() {
            let chunk = format!("1\r\n{byte}\r\n");
            self.0.write_all(chunk.as_bytes()).await.unwrap();
        }
    }

    async fn expect(&mut self, part: &str) {
        let mut text = String::new();
        while !text.contains(part) {
            let read = timeout(TIMEOUT, self.0.read_line(&mut text)).await;
            assert!(matches!(read, Ok(Ok(1..))), "no {part} in {text}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_streams_bodies_and_honours_headers() {
    run_enabled(async |addresses| {
        let node = &addresses[1];
        let mut watch = Duplex::open(node, "/v3/watch", "").await;
        watch.send(WATCH).await;
        watch.expect(r#""created":true"#).await;
        assert_response(
            post(node, "/v3beta/kv/put", "", KEY).await,
            200,
            "grpc-metadata-content-type: application/grpc",
        );
        watch.expect("events").await;
        watch
            .send(r#" {"unknown":"}\"{\\","cancel_request":{}}"#)
            .await;
        watch.expect(r#""canceled":true"#).await;
        assert_response(
            post(node, "/v3/lease/keepalive", "", r#"{"ID":1}{"ID":2}"#).await,
            200,
            r#""ID":"2""#,
        );
        assert_response(
            post(node, "/v3/maintenance/snapshot", "", "").await,
            200,
            "blob",
        );
        assert_response(
            post(node, "/v3/watch", "", "{").await,
            400,
            "unexpected EOF",
        );

        let (lock, soon) = (r#"{"name":"bA=="}"#, "Grpc-Timeout: 200m\r\n");
        assert_response(post(node, "/v3/lock/lock", "", lock).await, 200, "key");
        assert_response(
            post(node, "/v3/lock/lock", soon, lock).await,
            504,
            "context deadline exceeded",
        );
        assert!(
            post(node, "/v3/watch", soon, WATCH)
                .await
                .contains("context deadline exceeded")
        );
        assert_response(
            post(node, "/v3/kv/range", "Grpc-Timeout: x\r\n", KEY).await,
            400,
            "invalid grpc-timeout: x",
        );
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_count_calls_of_both_protocols_and_probes_report_alarms() {
    run_enabled(async |addresses| {
        let node = &addresses[1];
        Caller::new(&addresses[1..2]).call("put a 1").await;
        post(node, "/v3/kv/put", "", KEY).await;
        post(node, "/v3/kv/put", "", "").await;
        let mut watch = Duplex::open(node, "/v3/watch", "").await;
        watch.send(WATCH).await;
        watch.expect("created").await;
        for (series, expected) in [
            (r#"grpc_server_started_total{grpc_method="Put""#, 3),
            (
                r#"grpc_server_handled_total{grpc_code="OK",grpc_method="Put""#,
                2,
            ),
            (
                r#"grpc_server_handled_total{grpc_code="InvalidArgument",grpc_method="Put""#,
                1,
            ),
            (r#"grpc_server_handling_seconds_count{grpc_method="Put""#, 3),
            ("etcd_server_proposals_pending", 0),
            ("etcd_debugging_mvcc_watcher_total", 1),
        ] {
            assert_eq!(metric(node, series).await, expected, "{series}");
        }
        for series in [
            "process_resident_memory_bytes",
            "etcd_mvcc_db_total_size_in_bytes",
            "etcd_disk_wal_fsync_duration_seconds_count",
        ] {
            assert!(metric(node, series).await > 0, "{series}");
        }
        drop(watch);
        until("the watch ends", async || {
            (metric(node, "etcd_debugging_mvcc_watcher_total").await == 0).then_some(())
        })
        .await;

        assert_response(
            get(node, "/readyz?verbose").await,
            200,
            "[+]linearizable_read ok\nok\n",
        );
        assert_response(get(node, "/livez/linearizable_read").await, 404, "");
        post(
            node,
            "/v3/maintenance/alarm",
            "",
            r#"{"action":"ACTIVATE","alarm":"CORRUPT"}"#,
        )
        .await;
        for (path, report) in [
            ("/readyz", "[-]data_corruption failed"),
            ("/health", "ALARM CORRUPT"),
        ] {
            let failed = until(report, async || {
                Some(get(node, path).await).filter(|it| it.contains(report))
            });
            assert_response(failed.await, 503, "");
        }
        for path in [
            "/livez",
            "/readyz?exclude=data_corruption",
            "/readyz/serializable_read",
            "/health?exclude=CORRUPT",
        ] {
            assert_response(get(node, path).await, 200, "");
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_a_primary_is_live_but_refuses_calls_that_require_a_leader() {
    run(async |addresses, stoppers| {
        assert_response(get(&addresses[1], "/livez").await, 200, "ok");
        let policy = NamespacePolicy {
            mode: Mode::InSync.into(),
            shards: 1,
            ..NamespacePolicy::default()
        };
        make(&client(addresses).await, policy).await;
        let secondary = until("a secondary reaches the primary", async || {
            let index = rand::random_range(1..4_usize);
            let page = get(&addresses[index], "/metrics").await;
            (page.contains("\netcd_server_has_leader 1")
                && page.contains("\netcd_server_is_leader 0"))
            .then_some(index)
        });
        let secondary = secondary.await;
        let node = &addresses[secondary];
        let mut renewals = Duplex::open(node, "/v3/lease/keepalive", REQUIRE_LEADER).await;
        renewals.send(r#"{"ID":1}"#).await;
        renewals.expect("result").await;

        // Without the manager, the primary cannot hand over.
        stoppers[0].stop();
        until("the manager stops", async || {
            TcpStream::connect(&addresses[0]).await.err()
        })
        .await;
        for index in (1..4).filter(|index| *index != secondary) {
            stoppers[index].stop();
        }
        renewals.expect("etcdserver: no leader").await;
        assert_response(
            post(node, "/v3/kv/put", REQUIRE_LEADER, KEY).await,
            503,
            "etcdserver: no leader",
        );
        assert_response(
            get(node, "/readyz").await,
            503,
            "[-]linearizable_read failed",
        );
        assert_response(get(node, "/health").await, 503, "RAFT NO LEADER");
        assert_response(get(node, "/health?serializable=true").await, 200, "true");
        assert_response(get(node, "/livez").await, 200, "ok");
        assert_eq!(metric(node, "etcd_server_has_leader").await, 0);
    })
    .await;
}
