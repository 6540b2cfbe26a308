//! An error that ends the retries says `applied = no` only if no earlier attempt under the request id can have run.

use crate::nodes::{client, create, run};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_client::v1::NamespacePolicy;
use understudy_client::{Class, ClientId, Error, RequestId, Sequence};
use understudy_devcluster::http;
use understudy_proto::limits::SESSION_HORIZON_MS;
use understudy_runtime::clock;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Reason and `applied` of an HTTP write that fails. Retries while the node is unavailable.
async fn http_error(node: &str, path: &str) -> String {
    let request = format!("DELETE {path} HTTP/1.1");
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let response = http::send(node, &request, "").await.unwrap();
        if response.status < 500 || Instant::now() >= deadline {
            let error = response.json();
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
    run(async |addresses, _| {
        let client = client(addresses).await;
        let policy = NamespacePolicy {
            shards: 1,
            ..NamespacePolicy::default()
        };
        let shop = create(&client, "shop", policy, false).await;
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
