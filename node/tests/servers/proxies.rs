//! Tests the behaviour of HTTP that proxies and load balancers rely on, and the `applied` of refused retries.

use crate::nodes::{client, create, policy, run};
use serde_json::Value;
use std::net::TcpStream as BlockingStream;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use understudy_runtime::process::bind;

const ADD: &str = r#"{"ops": [{"op": "add", "key": "sum", "delta": 1}]}"#;
const TRANSACTIONS: &str = "POST /v1/shop/transactions";

fn request(line: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "{line} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n{headers}\r\n{body}"
    )
}

/// Sends all bytes before it reads, and closes the sending side. Returns all that the node sends until it closes the connection.
async fn send_all(node: &str, bytes: &str) -> String {
    let mut stream = TcpStream::connect(node).await.unwrap();
    stream.write_all(bytes.as_bytes()).await.unwrap();
    stream.shutdown().await.unwrap();
    let mut response = String::new();
    let reading = timeout(
        Duration::from_secs(50),
        stream.read_to_string(&mut response),
    );
    reading.await.unwrap().unwrap();
    response
}

fn statuses(responses: &str) -> Vec<&str> {
    Vec::from_iter(responses.split("HTTP/1.1 ").skip(1).map(|it| &it[..3]))
}

fn document(response: &str) -> Value {
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

async fn a_refusal_reaches_a_client_that_is_still_sending(node: &str) {
    let (large, get) = (
        "x".repeat(20 << 20),
        request("GET /v1/shop/objects/absent", "", ""),
    );
    let other_cluster = "Understudy-Cluster-Id: 01a20480-5567-7b5f-89b8-fa73fbb9dc77\r\n";
    for (line, headers, status) in [
        ("PUT /v1/shop/objects/a", "", "413"),
        ("PUT /v1/shop/objects/a?unknown=1", "", "400"),
        ("PUT /v1/shop/objects/a", other_cluster, "421"),
        ("PUT /unknown", "", "404"),
        ("DELETE /v1/shop/objects/a", "", "200"),
    ] {
        // The connection also stays usable.
        let responses = send_all(node, &(request(line, headers, &large) + &get)).await;
        assert_eq!(statuses(&responses), [status, "404"], "{line} {headers}");
    }
}

async fn only_a_watch_ends_when_its_client_closes_the_sending_side(node: &str) {
    let responses = send_all(node, &request(TRANSACTIONS, "", ADD).repeat(3)).await;
    assert_eq!(statuses(&responses), ["200"; 3]);
    let value = format!(r#"{{"value": "{}"}}"#, "x".repeat(1_000_000));
    let response = send_all(node, &request("PUT /v1/shop/objects/watch", "", &value)).await;
    assert_eq!(statuses(&response), ["200"]);
    let response = send_all(node, &request("GET /v1/shop/objects/watch", "", "")).await;
    assert_eq!(
        document(&response)["value"].as_str().map(str::len),
        Some(1_000_000)
    );
    send_all(node, &request("GET /v1/shop/watch", "", "")).await;
}

async fn a_refused_retry_may_have_run(node: &str) {
    let other_cluster = "Understudy-Cluster-Id: 01a20480-5567-7b5f-89b8-fa73fbb9dc77\r\n";
    let id = "01a20480-5567-7b5f-89b8-fa73fbb9dc77:1";
    for (query, key, expected) in [
        (String::new(), "", "no"),
        (String::new(), "Idempotency-Key: rent\r\n", "unknown"),
        (format!("?request_id={id}"), "", "unknown"),
        (format!("?request%5Fid={id}"), "", "unknown"),
    ] {
        let (line, absent) = (
            format!("{TRANSACTIONS}{query}"),
            format!("POST /v1/absent/transactions{query}"),
        );
        let whole = request(&line, key, ADD);
        for (refused, status) in [
            (
                &*request(&line, &format!("{key}{other_cluster}"), ADD),
                "421",
            ),
            (&*request(&absent, key, ADD), "404"),
            (&whole[..whole.len() - 5], "400"),
        ] {
            let response = send_all(node, refused).await;
            assert_eq!(statuses(&response), [status], "{refused}");
            assert_eq!(document(&response)["applied"], expected, "{refused}");
        }
        // No attempt with this content can have run.
        let response = send_all(node, &request(&line, key, "{}")).await;
        assert_eq!(document(&response)["applied"], "no");
    }
}

async fn a_repeated_field_is_refused(node: &str) {
    for (line, body) in [
        (
            TRANSACTIONS,
            ADD.replace("1}", r#"-1, "op": "add", "key": "b", "delta": 1}"#),
        ),
        (
            "PUT /v1/shop/objects/a",
            r#"{"value": "1", "value": "2"}"#.into(),
        ),
        (
            "POST /v1/shop/read",
            r#"{"keys": [{"hex": "61", "hex": "62"}]}"#.into(),
        ),
        (
            "POST /v3/kv/put",
            r#"{"key": "YQ==", "key": "Yg=="}"#.into(),
        ),
    ] {
        let response = send_all(node, &request(line, "", &body)).await;
        let status = if line.contains("/v3/") { "400" } else { "422" };
        assert_eq!(statuses(&response), [status], "{response}");
        assert!(response.contains("is there twice"), "{response}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_complete_request_gets_a_true_response() {
    run(async |addresses, _| {
        let client = client(addresses).await;
        let shop = create(&client, "shop", policy(1, 1), false).await;
        shop.delete("a").await.unwrap();
        let node = &addresses[1];
        a_refusal_reaches_a_client_that_is_still_sending(node).await;
        only_a_watch_ends_when_its_client_closes_the_sending_side(node).await;
        a_refused_retry_may_have_run(node).await;
        a_repeated_field_is_refused(node).await;
    })
    .await;
}

#[tokio::test]
async fn a_port_queues_a_burst_of_connections_that_it_has_not_accepted() {
    let kernel_max = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
    let burst = kernel_max.trim().parse::<usize>().unwrap().min(2_000);
    let listener = bind("listen.public", "127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    for _ in 0..burst {
        // A connection stays in the queue after its client has closed it.
        BlockingStream::connect_timeout(&address, Duration::from_secs(20)).unwrap();
    }
}
