//! Tests the standard headers of the HTTP API: idempotency keys, conditional requests and the resumption of watches.

use crate::nodes::{client, create, exchange, policy, run};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use understudy_client::RequestId;
use understudy_devcluster::http::{self, JSON};

const TIMEOUT: Duration = Duration::from_secs(60);
const SHARDS: u32 = 4;
const APPLE: &str = "/v1/shop/objects/apple";
const VALUE: &str = r#"{"value": "1"}"#;

#[derive(Debug)]
struct Response {
    status: u16,
    etag: Option<String>,
    /// Null if the response has no body.
    body: Value,
}

async fn call(node: &str, method: &str, path: &str, headers: &[&str], body: &str) -> Response {
    let headers: String = headers.iter().flat_map(|line| [*line, "\r\n"]).collect();
    let head = format!("{method} {path} HTTP/1.1\r\n{headers}{JSON}");
    let response = http::Response::parse(&exchange(node, &head, body).await).unwrap();
    Response {
        status: response.status,
        etag: response.header("etag").map(str::to_string),
        body: response.json(),
    }
}

async fn a_key_runs_once(one: &str, other: &str) {
    let path = "/v1/shop/transactions";
    let add = r#"{"ops": [{"op": "add", "key": "paid", "delta": 5}]}"#;
    let key = ["Idempotency-Key: order-17"];
    // A new cluster refuses keys until it has raised its feature level.
    let deadline = Instant::now() + TIMEOUT;
    let first = loop {
        let response = call(one, "POST", path, &key, add).await;
        if response.status == 200 {
            break response;
        }
        assert!(Instant::now() < deadline, "{response:?}");
        sleep(Duration::from_millis(50)).await;
    };
    let id = RequestId::from_idempotency_key(b"order-17").to_string();
    assert_eq!(first.body["request_id"], id);
    let again = call(other, "POST", path, &["Idempotency-Key: \"order-17\""], add).await;
    assert_eq!(again.body["duplicate"], true, "{again:?}");
    assert_eq!(again.body["results"], json!([{"counter": 5}]));

    let reused = call(one, "POST", path, &key, &add.replace('5', "6")).await;
    assert_eq!(reused.body["reason"], "REQUEST_ID_REUSED");
    assert_eq!(reused.body["request_id"], id);
    let both = call(one, "POST", &format!("{path}?request_id={id}"), &key, add).await;
    assert_eq!(both.status, 400);
    let found = call(other, "GET", "/v1/shop/requests", &key, "").await;
    assert_eq!(found.body["found"][0]["outcome"], "applied", "{found:?}");
}

async fn conditional_headers_are_honoured_or_refused(node: &str) {
    let status = async |method: &str, headers: &[&str]| {
        let body = if method == "PUT" { VALUE } else { "" };
        call(node, method, APPLE, headers, body).await.status
    };
    let etag = async || call(node, "GET", APPLE, &[], "").await.etag.unwrap();
    assert_eq!(status("GET", &["If-Match: *"]).await, 404);
    assert_eq!(status("PUT", &["If-Match: *"]).await, 412);
    assert_eq!(status("PUT", &["If-None-Match: *"]).await, 200);
    assert_eq!(status("PUT", &["If-None-Match: *"]).await, 412);

    let first = etag().await;
    let unless_first = format!("If-None-Match: W/{first}");
    assert_eq!(status("GET", &[&unless_first]).await, 304);
    assert_eq!(status("PUT", &[&unless_first]).await, 412);
    assert_eq!(status("PUT", &[&format!("If-Match: W/{first}")]).await, 412);
    let if_first = format!("If-Match: {first}");
    let changed = call(node, "PUT", APPLE, &[&if_first], r#"{"value": "2"}"#).await;
    assert_eq!(changed.status, 200);
    assert_eq!(status("GET", &[&unless_first]).await, 200);
    assert_eq!(status("GET", &[&if_first]).await, 412);
    assert_eq!(status("DELETE", &[&if_first]).await, 412);

    let if_either = format!("{if_first}, {}", etag().await);
    assert_eq!(
        status("PUT", &[&if_either, "Idempotency-Key: k"]).await,
        400
    );
    assert_eq!(status("PUT", &["Content-Encoding: gzip"]).await, 415);
    assert_eq!(status("PUT", &["Content-Range: bytes 0-1/9"]).await, 400);
    assert_eq!(status("DELETE", &[&if_either]).await, 200);
    assert_eq!(status("GET", &[]).await, 404);
}

/// The lines of a watch's response. HTTP/1.0 keeps chunk headers out of them.
struct Watch(Lines<BufReader<TcpStream>>);

impl Watch {
    async fn open(node: &str, headers: &str) -> Watch {
        let head = format!("GET /v1/shop/watch?prefix=w HTTP/1.0\r\n{headers}");
        Watch(http::open(node, &head, "").await.unwrap().lines())
    }

    /// Returns the value of the next header or event field with this name.
    async fn next(&mut self, name: &str) -> String {
        let prefix = format!("{name}: ");
        let find = async {
            loop {
                let line = self
                    .0
                    .next_line()
                    .await
                    .unwrap()
                    .expect("the watch is open");
                if let Some(value) = line.strip_prefix(&prefix) {
                    return value.to_string();
                }
            }
        };
        timeout(TIMEOUT, find).await.expect("the field arrives")
    }
}

async fn a_watch_resumes_in_every_shard(one: &str, other: &str) {
    let mut watch = Watch::open(one, "").await;
    assert_eq!(watch.next("x-accel-buffering").await, "no");
    let mut id = String::new();
    while id.matches('=').count() < SHARDS as usize {
        id = watch.next("id").await;
    }
    drop(watch);

    let mut missed: BTreeSet<String> = (0..12).map(|n| format!("w{n}")).collect();
    for key in &missed {
        let written = call(one, "PUT", &format!("/v1/shop/objects/{key}"), &[], VALUE).await;
        assert_eq!(written.status, 200, "{written:?}");
    }
    let mut watch = Watch::open(other, &format!("Last-Event-ID: {id}\r\n")).await;
    while !missed.is_empty() {
        let event: Value = serde_json::from_str(&watch.next("data").await).unwrap();
        let key = event["changes"][0]["key"].as_str().unwrap_or_default();
        assert!(missed.remove(key), "{event}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn standard_headers_have_their_standard_meaning() {
    run(async |addresses, _| {
        let client = client(addresses).await;
        let shop = create(&client, "shop", policy(SHARDS, 1), false).await;
        // The shard that the conditional requests use has a primary after this write.
        shop.delete("apple").await.unwrap();
        let (one, other) = (&addresses[1], &addresses[2]);
        a_key_runs_once(one, other).await;
        conditional_headers_are_honoured_or_refused(one).await;
        a_watch_resumes_in_every_shard(one, other).await;
    })
    .await;
}
