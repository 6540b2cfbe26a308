//! Tests that the nodes count each kind of a namespace's traffic.

use super::TIMEOUT;
use crate::polling::{Polling, pause};
use crate::{cluster, serving};
use understudy_devcluster::local_cluster::http_get;
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::v1::namespace_policy::Mode;
use understudy_proto::v1::{NamespacePolicy, TrafficUsage};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn the_usage_service_counts_each_kind_of_traffic() {
    let (cluster, _dir) = cluster::cluster(1, 2, &[]).await;
    let client = serving::client(&cluster, TIMEOUT).await;
    let policy = NamespacePolicy {
        transactions: Some(true),
        ..serving::with_mode(Mode::InSync, 2, serving::policy(2, 2))
    };
    serving::create(&client, 2, "bank", policy).await;
    let bank = client.namespace("bank");
    let key_in = |shard: u32| {
        let mut keys = (0..).map(|number: u32| format!("account-{number}"));
        keys.find(|key| shard_index(key.as_bytes(), 2) == shard)
            .unwrap()
    };
    let transfer = bank.transaction().put(key_in(0), "1").put(key_in(1), "2");
    transfer.await.unwrap();
    bank.read([key_in(0), key_in(1)]).await.unwrap();
    bank.delete_prefix("old/").await.unwrap();
    let mut watch = bank.watch("");
    watch.next().await.unwrap();
    let ports = ["node-1", "node-2"].map(|name| cluster.member(name).unwrap().ports.public);
    // One of the two nodes has to forward the read.
    for port in ports {
        for path in [
            "/v1/bank/objects",
            &format!("/v1/bank/objects/{}", key_in(0)),
        ] {
            assert_eq!(http_get(port, path).await.unwrap().0, 200, "{path}");
        }
    }

    let polling = Polling::every_ms(200, TIMEOUT);
    loop {
        let mut nodes = Vec::new();
        for port in ports {
            let (cluster, address) = (client.cluster(), format!("127.0.0.1:{port}"));
            let usage = cluster.usage(&address, "bank", false).await.unwrap();
            nodes.push(usage.traffic.unwrap());
        }
        let sum = |field: fn(&TrafficUsage) -> u64| nodes.iter().map(field).sum::<u64>();
        let operations = nodes.iter().flat_map(|node| &node.operations);
        let scans = operations.filter(|each| each.operation == "scan");
        assert!(scans.map(|each| each.requests).sum::<u64>() >= 2);
        assert_eq!(sum(|it| it.http_requests), 2);
        // Retries may raise these counts.
        assert!(sum(|it| it.forwarded_requests) > 0, "{nodes:?}");
        assert!(sum(|it| it.updates_across_shards) > 0, "{nodes:?}");
        assert!(sum(|it| it.reads_across_shards) > 0, "{nodes:?}");
        assert!(sum(|it| it.function_calls) > 0, "{nodes:?}");
        if sum(|it| it.watch_seconds) > 0 {
            return;
        }
        pause!(polling, "{nodes:?}");
    }
}
