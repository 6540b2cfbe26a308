//! Tests times to live against real nodes, through HTTP and gRPC, and the HTTP calls that read across shards.
//!
//! No test depends on timing: an object has an hour to live, or its time is over already.

use crate::polling::{Polling, pause};
use crate::serving;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::time::{Duration, Instant};
use understudy_client::Subscription;
use understudy_devcluster::http::{self, JSON, Response};
use understudy_devcluster::local_cluster::LocalCluster;
use understudy_proto::v1::namespace_policy::Mode;
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::{self, NamespacePolicy, op};

const TIMEOUT: Duration = Duration::from_secs(60);
const HOUR_MS: u64 = 3_600_000;

/// An HTTP client of one namespace at one node.
struct Http {
    port: u16,
    namespace: &'static str,
}

struct Reply {
    status: u16,
    head: String,
    body: Value,
}

impl Http {
    fn new(cluster: &LocalCluster, node: &str, namespace: &'static str) -> Http {
        let port = cluster.member(node).unwrap().ports.public;
        Http { port, namespace }
    }

    /// Sends a request. `call` is the method and the path below the namespace. Each line of `headers` ends with CRLF.
    fn send(&self, call: &str, headers: &str, body: &Value) -> TcpStream {
        let (method, path) = call.split_once(' ').unwrap();
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let namespace = self.namespace;
        let head = format!("{method} /v1/{namespace}/{path} HTTP/1.1\r\n{headers}{JSON}");
        http::open_blocking(self.port, &head, &body).unwrap()
    }

    /// Returns the response. Retries while the cluster is unavailable.
    fn request(&self, call: &str, headers: &str, body: Value) -> Reply {
        let began = Instant::now();
        loop {
            let response = Response::read_blocking(self.send(call, headers, &body)).unwrap();
            println!("{call}: {response:?}");
            let status = response.status;
            if !matches!(status, 503 | 504) || began.elapsed() > TIMEOUT {
                let (head, body) = (response.head, response.body.parse().unwrap());
                return Reply { status, head, body };
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn status(&self, call: &str) -> u16 {
        self.request(call, "", Value::Null).status
    }

    /// Returns the body of a request that must succeed.
    fn ok_with(&self, call: &str, body: Value) -> Value {
        let reply = self.request(call, "", body);
        assert_eq!(reply.status, 200, "{call}: {}", reply.body);
        reply.body
    }

    fn ok(&self, call: &str) -> Value {
        self.ok_with(call, Value::Null)
    }

    fn put(&self, key_and_query: &str) -> Value {
        self.ok_with(
            &format!("PUT objects/{key_and_query}"),
            json!({"value": "v"}),
        )
    }

    fn expires_at_ms(&self, key: &str) -> Option<u64> {
        self.ok(&format!("GET objects/{key}"))["expires_at_ms"].as_u64()
    }
}

fn keys(page: &Value) -> Vec<&str> {
    let objects = page["objects"].as_array().unwrap().iter();
    objects
        .map(|object| object["key"].as_str().unwrap())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn objects_expire_and_reads_watches_and_subscribers_see_it() {
    let (cluster, _dir, client) = serving::cluster(1, 2, "shop", 1).await;
    // One of the nodes forwards each call.
    let [one, other] = ["node-1", "node-2"].map(|node| Http::new(&cluster, node, "shop"));
    set_renew_and_remove(&one, &other);
    retry_and_add_keep_the_time(&one, &other);
    watch_reports_renewal_and_expiry(&one);
    grpc_hides_the_stored_form(&cluster).await;

    let distribution = serving::with_mode(Mode::InSync, 2, serving::policy(1, 2));
    serving::create(&client, 2, "config", distribution).await;
    subscriber_sees_the_deletion(&cluster).await;

    serving::create(&client, 2, "wide", serving::policy(4, 2)).await;
    reads_across_shards(&Http::new(&cluster, "node-1", "wide"));
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

fn set_renew_and_remove(one: &Http, other: &Http) {
    let written = one.put("session?ttl_ms=3600000");
    let read = other.request("GET objects/session", "", Value::Null);
    let left_ms = read.body["ttl_ms"].as_u64().unwrap();
    assert!(left_ms > 0);
    assert!(read.head.contains(&format!("understudy-ttl-ms: {left_ms}")));
    assert_eq!(read.body["value"], "v");
    let first = read.body["expires_at_ms"].as_u64().unwrap();

    let tag = format!(
        "If-Match: \"{}.{}\"\r\n",
        written["pair"]["epoch"], written["pair"]["version"]
    );
    let renew = || {
        one.request("PUT expiry/session?ttl_ms=7200000", &tag, Value::Null)
            .status
    };
    assert_eq!((renew(), renew()), (200, 412));
    assert!(other.expires_at_ms("session") > Some(first));
    other.ok("DELETE expiry/session");
    assert_eq!(one.expires_at_ms("session"), None);

    // A read at the primary never returns an object whose time is over.
    for node in [one, other] {
        node.put("session?at_ms=1");
        assert_eq!(node.status("GET objects/session"), 404);
    }
    let absent = one.ok("PUT expiry/session?ttl_ms=1");
    assert_eq!(absent["results"], json!([{"existed": false}]));
    for call in [
        "PUT expiry/k",
        "PUT expiry/k?ttl_ms=0",
        "DELETE objects/k?ttl_ms=1",
    ] {
        assert_eq!(one.status(call), 400, "{call}");
    }
}

fn retry_and_add_keep_the_time(one: &Http, other: &Http) {
    let put = |node: &Http| {
        let key = "Idempotency-Key: login-1\r\n";
        node.request(
            "PUT objects/login?ttl_ms=3600000",
            key,
            json!({"value": "v"}),
        )
    };
    assert_eq!(put(one).status, 200);
    let first = one.expires_at_ms("login");
    std::thread::sleep(Duration::from_millis(20));
    assert_eq!(put(other).body["duplicate"], true);
    assert!(first.is_some());
    assert_eq!(one.expires_at_ms("login"), first);

    let hit =
        json!({"ops": [{"op": "add", "key": "rate", "delta": 1}, {"op": "get", "key": "rate"}]});
    one.ok_with("POST transactions?ttl_ms=3600000", hit.clone());
    let first = one.expires_at_ms("rate");
    let second = other.ok_with("POST transactions?ttl_ms=7200000", hit);
    let got = &second["results"][1]["object"];
    assert_eq!(got["value"], json!({"counter": 2}));
    assert!(got["ttl_ms"].is_u64());
    assert_eq!(got["expires_at_ms"].as_u64(), first);
    assert_eq!(one.expires_at_ms("rate"), first);
}

fn watch_reports_renewal_and_expiry(node: &Http) {
    let pair = node.put("watched")["pair"].clone();
    let call = format!(
        "GET watch?prefix=watched&after=0={}.{}",
        pair["epoch"], pair["version"]
    );
    let lines = BufReader::new(node.send(&call, "", &Value::Null)).lines();
    let mut events = lines.filter_map(|line| {
        Some(serde_json::from_str::<Value>(line.unwrap().strip_prefix("data: ")?).unwrap())
    });
    node.ok("PUT expiry/watched?ttl_ms=50");
    let renewal = events.next().unwrap();
    assert!(renewal["expired"].is_null(), "{renewal}");
    assert_eq!(renewal["changes"][0]["components"], json!([]));
    let at_ms = &renewal["changes"][0]["expires_at_ms"];
    assert!(at_ms.is_u64(), "{renewal}");

    // No request names the object, so a sweep deletes it.
    let expiry = events.next().unwrap();
    assert_eq!(expiry["expired"], true, "{expiry}");
    assert_eq!(expiry["changes"].as_array().unwrap().len(), 1);
    assert_eq!(&expiry["changes"][0]["old_expires_at_ms"], at_ms);
    let removed = json!([{"name": "", "old": "v", "new": null}]);
    assert_eq!(expiry["changes"][0]["components"], removed);
}

async fn grpc_hides_the_stored_form(cluster: &LocalCluster) {
    let endpoint = cluster.member("node-1").unwrap().endpoint();
    let mut objects = ObjectsClient::connect(endpoint).await.unwrap();
    let put = op::Put {
        key: "grpc".into(),
        value: "v".into(),
    };
    let expire = op::Expire {
        key: "grpc".into(),
        after_ms: HOUR_MS,
        ..op::Expire::default()
    };
    let ops = [op::Kind::Put(put), op::Kind::Expire(expire)];
    let write = v1::ExecuteRequest {
        namespace: "shop".to_string(),
        idempotency_key: "grpc-1".into(),
        ops: ops.map(|kind| v1::Op { kind: Some(kind) }).into(),
        ..v1::ExecuteRequest::default()
    };
    let with_consent = v1::ExecuteRequest {
        consent_ms: 1_000,
        ..write.clone()
    };
    let refused = objects.execute(with_consent).await.unwrap_err();
    assert!(refused.message().contains("time to live"), "{refused}");
    objects.execute(write).await.unwrap();
    let read = v1::ReadRequest {
        namespace: "shop".to_string(),
        keys: vec!["grpc".into()],
        ..v1::ReadRequest::default()
    };
    let found = objects.read(read).await.unwrap().into_inner();
    let object = found.objects[0].object.as_ref().unwrap();
    assert_eq!(object.components.len(), 1);
    assert!(object.expires_at_ms.is_some() && object.ttl_ms > Some(0));
}

async fn subscriber_sees_the_deletion(cluster: &LocalCluster) {
    let node = Http::new(cluster, "node-1", "config");
    node.put("all/banner?ttl_ms=3600000");
    let subscription = Subscription::to("config", cluster.endpoints()).scope(["all/"]);
    let subscriber = subscription
        .settings(serving::settings(TIMEOUT))
        .start()
        .await
        .unwrap();
    let polling = Polling::every_ms(20, TIMEOUT);
    while subscriber.get("banner").unwrap().is_none() {
        pause!(polling, "the subscriber lacks the object");
    }
    node.ok("PUT expiry/all/banner?ttl_ms=1");
    while subscriber.get("banner").unwrap().is_some() {
        pause!(polling, "the subscriber still has the expired object");
    }
}

fn reads_across_shards(node: &Http) {
    for key in ["a1", "a2", "a3?ttl_ms=3600000", "a4", "b"] {
        node.put(key);
    }
    let found = node.ok_with("POST read", json!({"keys": ["b", "none", "a3"]}));
    assert_eq!(keys(&found), ["b", "none", "a3"]);
    assert_eq!(found["objects"][0]["value"], "v");
    assert_eq!(found["objects"][1]["absent"], true);
    assert!(found["objects"][2]["ttl_ms"].is_u64());

    assert_eq!(
        node.ok("GET count"),
        json!({"count": 5, "page_token": null})
    );
    assert_eq!(node.ok("GET count?prefix=a&start=a2")["count"], 3);

    let scan = "GET objects?reverse=true&limit=3";
    let page = node.ok(scan);
    assert_eq!(keys(&page), ["b", "a4", "a3"]);
    assert!(page["objects"][2]["ttl_ms"].is_u64());
    let token = page["page_token"].as_str().unwrap();
    assert_eq!(
        keys(&node.ok(&format!("{scan}&page_token={token}"))),
        ["a2", "a1"]
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn expiry_times_survive_a_snapshot_and_a_killed_primary() {
    let (mut cluster, _dir) = crate::cluster::cluster(1, 2, &[]).await;
    let client = serving::client(&cluster, TIMEOUT).await;
    let paused = NamespacePolicy {
        log_bytes: 256 * 1024,
        expiry_paused: Some(true),
        ..serving::policy(1, 1)
    };
    serving::create(&client, 2, "shop", paused).await;
    let node = Http::new(&cluster, "node-1", "shop");
    node.put("s/kept?ttl_ms=3600000");
    node.put("s/due?at_ms=1");
    let kept_until = node.expires_at_ms("s/kept");
    assert_eq!(node.ok("GET objects/s/due")["ttl_ms"], 0);

    // Logs are trimmed once a second. A new replica then needs a snapshot.
    let shop = client.namespace("shop");
    for _ in 0..10 {
        shop.put("filler", vec![b'v'; 100_000]).await.unwrap();
    }
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    let managers = client.cluster();
    managers
        .alter_namespace("shop", serving::policy(0, 2))
        .await
        .unwrap();
    let polling = Polling::every_ms(50, TIMEOUT);
    let primary = loop {
        let shard = serving::shards(&client, "shop").await.remove(0);
        if shard.joining.is_empty() && shard.secondaries.len() == 1 {
            break shard.primary;
        }
        pause!(polling, "{shard:?}");
    };

    let nodes = managers.nodes().await.unwrap().nodes;
    let (victims, survivors): (Vec<_>, Vec<_>) =
        nodes.into_iter().partition(|node| node.node == primary);
    cluster.kill(&victims[0].name).await.unwrap();
    let node = Http::new(&cluster, &survivors[0].name, "shop");
    assert_eq!(node.expires_at_ms("s/kept"), kept_until);
    assert_eq!(node.expires_at_ms("s/due"), Some(1));

    // A scan deletes nothing, so the new primary has to find the object through its index.
    let resumed = NamespacePolicy {
        expiry_paused: Some(false),
        ..NamespacePolicy::default()
    };
    managers.alter_namespace("shop", resumed).await.unwrap();
    let polling = Polling::every_ms(50, TIMEOUT);
    while keys(&node.ok("GET objects?prefix=s/")) != ["s/kept"] {
        pause!(polling, "the due object is still there");
    }
    cluster.stop().await;
}
