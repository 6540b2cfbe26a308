//! An error that ends the retries says `applied = no` only if no earlier attempt under the request id can have run.

use crate::nodes::run;
use serde_json::Value;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};
use understudy_client::v1::NamespacePolicy;
use understudy_client::{Class, Client, ClientId, Error, RequestId, Sequence, Settings};
use understudy_ports::clock;
use understudy_proto::limits::SESSION_HORIZON_MS;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Reason and `applied` of an HTTP write that fails. Retries while the node is unavailable.
async fn http_error(node: &str, path: &str) -> String {
    let request = format!("DELETE {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let mut stream = TcpStream::connect(node).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        if !response.starts_with("HTTP/1.1 50") || Instant::now() >= deadline {
            let (_, body) = response.split_once("\r\n\r\n").unwrap();
            let error: Value = serde_json::from_str(body).unwrap();
            return format!("{} {}", error["reason"], error["applied"]).replace('"', "");
        }
        sleep(Duration::from_millis(50)).await;
    }
}

fn dated(unix_ms: u64) -> RequestId {
    RequestId {
        client: ClientId::from_parts(unix_ms, 7),
        sequence: Sequence(1),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_may_have_run_earlier_is_not_reported_as_not_applied() {
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |addresses, _| {
        let settings = Settings {
            deadline: TIMEOUT,
            ..Settings::default()
        };
        let client = Client::connect_with(addresses, settings).await.unwrap();
        let policy = NamespacePolicy {
            shards: 1,
            ..NamespacePolicy::default()
        };
        let cluster = client.cluster();
        let created = cluster.create_namespace("shop", policy, false);
        created.await.unwrap();
        let shop = client.namespace("shop");
        let written = shop.put("a", "1").await.unwrap();
        let node = &addresses[1];

        // The servers cannot distinguish an id that they have forgotten from one that is too old to register.
        let forgotten = dated(clock::unix_ms() - 2 * SESSION_HORIZON_MS);
        let error = shop.delete("a").request_id(forgotten).await.unwrap_err();
        assert!(matches!(error, Error::Expired { .. }), "{error}");
        let path = format!("/v1/shop/objects/a?request_id={forgotten}");
        assert_eq!(http_error(node, &path).await, "CLIENT_ID_REFUSED unknown");

        let future = dated(clock::unix_ms() + 2 * SESSION_HORIZON_MS);
        let error = shop.delete("a").request_id(future).await.unwrap_err();
        assert_eq!(error.class(), Class::Refused, "{error}");
        let path = format!("/v1/shop/objects/a?request_id={future}");
        assert_eq!(http_error(node, &path).await, "CLIENT_ID_REFUSED no");

        // A namespace may have been deleted after an earlier attempt.
        let (gone, id) = (client.namespace("gone"), written.request_id);
        let error = gone.delete("a").await.unwrap_err();
        assert_eq!(error.class(), Class::NotFound, "{error}");
        let error = gone.delete("a").request_id(id).await.unwrap_err();
        assert_eq!(error.class(), Class::Unknown, "{error}");
        let path = "/v1/gone/objects/a";
        assert_eq!(http_error(node, path).await, "NAMESPACE_UNKNOWN no");
        let path = format!("{path}?request_id={id}");
        assert_eq!(http_error(node, &path).await, "NAMESPACE_UNKNOWN unknown");
    })
    .await;
}
