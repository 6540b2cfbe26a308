//! Tests the metrics of requests and sizes, their labels, and the charts of the admin page.

use super::{Scrape, TIMEOUT, listed, run};
use crate::polling::{Polling, pause};
use crate::serving;
use std::time::Duration;
use understudy_devcluster::local_cluster::http_get;
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::{PutRequest, RangeRequest};
use understudy_proto::v1::ReadRequest;
use understudy_proto::v1::objects_client::ObjectsClient;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_request_is_counted_once_over_every_protocol_even_if_it_is_forwarded() {
    let (cluster, _dir, client) = serving::cluster(1, 2, "shop", 1).await;
    run(&cluster, &["etcd", "enable", "--copies", "2"]);
    serving::until_healthy(&client, 2, TIMEOUT).await;
    let shop = client.namespace("shop");
    shop.put("a", "1").await.unwrap();
    shop.put("b", "2").await.unwrap();
    shop.delete("b").await.unwrap();
    shop.get("a").await.unwrap();
    // One of the two nodes has to forward.
    for name in ["node-1", "node-2"] {
        let node = cluster.member(name).unwrap();
        let read = ReadRequest {
            namespace: "shop".to_string(),
            keys: vec!["a".into()],
            ..Default::default()
        };
        ObjectsClient::connect(node.endpoint())
            .await
            .unwrap()
            .read(read)
            .await
            .unwrap();
        for (path, status) in [
            ("/v1/shop/objects", 200),
            ("/v1/shop/count", 200),
            ("/v1/typo/objects/a", 404),
        ] {
            assert_eq!(
                http_get(node.ports.public, path).await.unwrap().0,
                status,
                "{path}"
            );
        }
        let mut etcd = KvClient::connect(node.endpoint()).await.unwrap();
        etcd.put(PutRequest {
            key: "k".into(),
            ..Default::default()
        })
        .await
        .unwrap();
        etcd.put(PutRequest::default()).await.unwrap_err();
        etcd.range(RangeRequest {
            key: "k".into(),
            ..Default::default()
        })
        .await
        .unwrap();
    }

    let scrape = Scrape::of(&cluster).await;
    let succeeded = [
        ("shop", "put", 2.0),
        ("shop", "delete", 1.0),
        ("shop", "get", 3.0),
        ("shop", "scan", 2.0),
        ("shop", "count", 2.0),
        ("etcd", "etcd_put", 2.0),
        ("etcd", "etcd_range", 2.0),
        ("etcd", "txn", 0.0),
    ];
    for (namespace, operation, expected) in succeeded {
        let sum = |name: &str| {
            scrape.sum(&format!(
                r#"{name}{{namespace="{namespace}",operation="{operation}""#
            ))
        };
        // The client may have retried while the shard was starting.
        assert_eq!(
            sum("requests_total") - sum("request_errors_total"),
            expected,
            "{operation}"
        );
        assert_eq!(sum("request_duration_seconds_count"), sum("requests_total"));
        assert_eq!(sum("request_duration_seconds_sum") > 0.0, expected > 0.0);
    }
    for labels in [
        r#"namespace="",operation="get",class="client",reason="NAMESPACE_UNKNOWN""#,
        r#"namespace="etcd",operation="etcd_put",class="client",reason="FIELD_INVALID""#,
    ] {
        assert_eq!(
            scrape.sum(&format!("request_errors_total{{{labels}")),
            2.0,
            "{labels}"
        );
    }
    assert_eq!(scrape.count("typo"), 0);
    assert!(scrape.sum("journal_sync_duration_seconds_count") >= 3.0);

    let (port, polling) = (
        cluster.member("manager-1").unwrap().ports.admin,
        Polling::every_ms(200, TIMEOUT),
    );
    loop {
        let (_, page) = http_get(port, "/load").await.unwrap_or_default();
        if page.contains("Latency: at most") && !page.contains("Latency: at most 0 ms") {
            break;
        }
        pause!(polling, "{page}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn series_do_not_depend_on_shards_and_end_with_their_namespace() {
    const NAME: &str = r#"odd "na\me""#;
    const LABEL: &str = r#"{namespace="odd \"na\\me\""}"#;
    let (cluster, _dir, client) = serving::cluster(1, 1, "other", 1).await;
    let mut counts = Vec::new();
    for shards in [1, 64] {
        let writer = serving::namespace(&cluster, 1, NAME, shards).await;
        let objects = writer.namespace(NAME);
        for key in 0..100 {
            // The index of expiry times must not count as objects.
            objects
                .put(format!("k{key}"), vec![0; 1_000])
                .ttl(Duration::from_secs(3_600))
                .await
                .unwrap();
        }
        let polling = Polling::every_ms(100, TIMEOUT);
        let size = loop {
            let size = listed(&cluster, NAME);
            if size["objects"] == 100 && size["size_estimated"] == false {
                break size["bytes"].as_f64().unwrap();
            }
            pause!(polling, "{size}");
        };
        assert!((100_000.0..110_000.0).contains(&size), "{size}");
        let scrape = Scrape::until(&cluster, |it| {
            it.sum(&format!("namespace_bytes{LABEL}")) == size
        })
        .await;
        assert_eq!(scrape.sum(&format!("namespace_objects{LABEL}")), 100.0);
        // These series depend on timing: retries, early requests, and passing conditions.
        let incidental = ["request_errors_total", r#"namespace="""#, "condition{"];
        let is_stable = |series: &str| !incidental.iter().any(|text| series.contains(text));
        counts.push(
            scrape
                .0
                .iter()
                .filter(|(series, _)| is_stable(series))
                .count(),
        );

        client.cluster().delete_namespace(NAME).await.unwrap();
        Scrape::until(&cluster, |it| it.count("odd ") == 0).await;
    }
    assert_eq!(counts[0], counts[1]);
}
