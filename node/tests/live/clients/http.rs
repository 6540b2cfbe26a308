//! Tests the HTTP/1.1 API as `curl` uses it: over a plain socket, against two real nodes, one of which has to forward
//! each call.

use crate::{cluster, serving};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::time::{Duration, Instant};
use understudy_devcluster::http::{self, JSON, Response};
use understudy_devcluster::local_cluster::LocalCluster;

const TIMEOUT: Duration = Duration::from_secs(60);

struct Http<'a> {
    cluster: &'a LocalCluster,
    node: &'a str,
}

impl Http<'_> {
    fn send(&self, head: &str, body: &str) -> TcpStream {
        let port = self.cluster.member(self.node).unwrap().ports.public;
        http::open_blocking(port, head, body).unwrap()
    }

    /// Returns the status and the JSON body. Retries while the status is 503.
    fn request(&self, method: &str, path: &str, body: Option<Value>) -> (u16, Value) {
        let body = body.map(|body| body.to_string()).unwrap_or_default();
        let content_type = if body.is_empty() { "" } else { JSON };
        let head = format!("{method} {path} HTTP/1.1\r\n{content_type}");
        let began = Instant::now();
        loop {
            let response = read_response(self.send(&head, &body));
            println!("{method} {path}: {response:?}");
            // On a slow machine the managers may not have registered a new client yet.
            if response.0 != 503 || began.elapsed() > TIMEOUT {
                return response;
            }
        }
    }
}

fn read_response(stream: TcpStream) -> (u16, Value) {
    let response = Response::read_blocking(stream).unwrap();
    (response.status, response.body.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_socket_is_enough_to_use_the_store() {
    let (cluster, _dir) = cluster::cluster(1, 2, &[]).await;
    let client = serving::namespace(&cluster, 2, "shop", 4).await;
    let [one, other] = ["node-1", "node-2"].map(|node| Http {
        cluster: &cluster,
        node,
    });

    // Start a watch before the first change, and keep it until it has reported the change.
    let watch = one.send(
        "GET /v1/shop/watch?prefix=users/&progress=true HTTP/1.1",
        "",
    );
    let mut events = BufReader::new(watch).lines().filter_map(|line| {
        let line = line.unwrap();
        let data = line.strip_prefix("data: ")?;
        Some(serde_json::from_str::<Value>(data).unwrap())
    });
    let mut begun = BTreeSet::new();
    while begun.len() < 4 {
        let event = events.next().unwrap();
        let shards = event["positions"].as_object().unwrap().keys();
        begun.extend(shards.cloned());
    }

    // One of the nodes forwards each call.
    let path = "/v1/shop/objects/users/7";
    let (status, written) = one.request("PUT", path, Some(json!({"value": "Ada"})));
    assert_eq!((status, &written["outcome"]), (200, &json!("applied")));
    let (status, read) = other.request("GET", path, None);
    assert_eq!((status, &read["key"]), (200, &json!("users/7")));
    assert_eq!(
        (&read["value"], &read["pair"]),
        (&json!("Ada"), &written["pair"])
    );
    let change = events.find(|event| event["event"] == "change").unwrap();
    assert_eq!(change["request_id"], written["request_id"]);
    assert_eq!(change["changes"][0]["components"][0]["new"], "Ada");
    drop(events);

    // Reuse a request id through two nodes: once with the same content, once with different content.
    let id = client.session().next_request_id();
    let sale = format!("/v1/shop/transactions?request_id={id}");
    let add = |delta: i64| json!({"ops": [{"op": "add", "key": "sold", "delta": delta}]});
    let (_, first) = one.request("POST", &sale, Some(add(2)));
    let (status, again) = other.request("POST", &sale, Some(add(2)));
    assert_eq!((status, &again["duplicate"]), (200, &json!(true)));
    assert_eq!(first["results"], json!([{"counter": 2}]));
    assert_eq!(first["results"], again["results"]);
    let (status, refused) = one.request("POST", &sale, Some(add(3)));
    assert_eq!(
        (status, &refused["reason"], &refused["applied"]),
        (400, &json!("REQUEST_ID_REUSED"), &json!("no"))
    );
    let (status, found) = one.request("GET", &format!("/v1/shop/requests/{id}"), None);
    assert_eq!((status, &found["found"][0]["where"]), (200, &json!("log")));

    // Errors carry their reason.
    let (status, absent) = one.request("GET", "/v1/shop/objects/nobody", None);
    assert_eq!((status, &absent["absent"]), (404, &json!(true)));
    let (status, unmet) = one.request("DELETE", &format!("{path}?if_absent=true"), None);
    assert_eq!(
        (status, &unmet["outcome"]),
        (412, &json!("condition_failed"))
    );
    let too_long = format!("/v1/shop/objects/{}", "k".repeat(4_097));
    let (status, refused) = one.request("GET", &too_long, None);
    assert_eq!((status, &refused["reason"]), (413, &json!("TOO_LARGE")));
    let (status, refused) = one.request("GET", "/v1/nowhere/objects/k", None);
    assert_eq!(
        (status, &refused["reason"]),
        (404, &json!("NAMESPACE_UNKNOWN"))
    );
    let (status, refused) = one.request("GET", "/v1/shop/objects?limt=2", None);
    assert_eq!((status, &refused["reason"]), (400, &json!("FIELD_INVALID")));
    let head = format!(
        "PUT {path} HTTP/1.1\r\nContent-Type: application/json\r\nContent-Length: {}",
        6 * 1024 * 1024
    );
    let (status, refused) = read_response(one.send(&head, ""));
    assert_eq!(
        (status, &refused["metadata"]["field"]),
        (413, &json!("body"))
    );

    // A web page could send this request to any host without a preflight.
    let head = "POST /understudy.v1.Objects/Execute HTTP/1.1\r\nContent-Type: text/plain";
    let (status, refused) = read_response(one.send(head, "\0\0\0\0\0"));
    assert_eq!((status, &refused["reason"]), (415, &json!("UNIMPLEMENTED")));

    // HTTP clients normalise a URL with such a key, but leave its hex form alone.
    let dots = "/v1/shop/objects/612f2e2e2f62?encoding=hex";
    let (status, _) = one.request("PUT", dots, Some(json!({"value": "dots"})));
    let (_, got) = other.request("GET", dots, None);
    assert_eq!((status, &got["key"]), (200, &json!("a/../b")));

    // Binary keys and values, and paging.
    for n in 0..5 {
        let item = format!("/v1/shop/objects/ff0{n}?encoding=hex");
        let (status, _) = one.request("PUT", &item, Some(json!({"value": {"hex": "00ff"}})));
        assert_eq!(status, 200);
    }
    let (mut keys, mut pages, mut token) = (Vec::new(), 0, String::new());
    loop {
        let page = format!("/v1/shop/objects?prefix=ff&encoding=hex&limit=2&page_token={token}");
        let (status, page) = other.request("GET", &page, None);
        assert_eq!(status, 200);
        for object in page["objects"].as_array().unwrap() {
            assert_eq!(object["value"], json!({"base64": "AP8="}));
            keys.push(object["key"].clone());
        }
        pages += 1;
        match page["page_token"].as_str() {
            Some(next) => token = next.to_string(),
            None => break,
        }
    }
    let expected = ["/wA=", "/wE=", "/wI=", "/wM=", "/wQ="];
    assert_eq!(keys, expected.map(|key| json!({"base64": key})));
    assert!(pages >= 3, "{pages}");

    let (status, openapi) = one.request("GET", "/openapi.json", None);
    assert_eq!((status, &openapi["openapi"]), (200, &json!("3.1.0")));
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}
