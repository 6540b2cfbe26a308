//! Reads a range whose keys do not fit into the index of a node with a memory limit.

use super::make;
use super::requests::{op, transaction};
use crate::nodes::{client, policy, run_configured};
use bytes::Bytes;
use futures::future::join_all;
use std::ops::Range;
use std::time::Duration;
use tokio::time::timeout;
use tonic::transport::Channel;
use understudy_client::v1::{NamespacePolicy, namespace_policy::Mode};
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::range_request::{SortOrder, SortTarget};
use understudy_etcd::messages::etcdserverpb::request_op::Request;

/// The keys have 72 MB, and the index may have 64 MiB.
const KEYS: i64 = 18_000;

fn key(number: i64) -> Bytes {
    format!("k{number:05}{}", "x".repeat(4_000)).into()
}

async fn store(kv: &mut KvClient<Channel>, numbers: Range<i64>) {
    let put = |number| {
        Request::RequestPut(pb::PutRequest {
            key: key(number),
            value: format!("{:05}", KEYS - number).into(),
            ..pb::PutRequest::default()
        })
    };
    for first in numbers.step_by(100) {
        let puts = (first..first + 100).map(put).map(op).collect();
        kv.txn(transaction(puts)).await.unwrap();
    }
}

/// The index cannot unload changed keys. When they nearly fill it, each step of a read unloads the pieces of all other reads.
async fn concurrent_reads_finish_while_changes_fill_the_index(kv: &mut KvClient<Channel>) {
    for first in (KEYS..2 * KEYS).step_by(500) {
        store(kv, first..first + 500).await;
        let count = |start| {
            let mut kv = kv.clone();
            let request = pb::RangeRequest {
                key: key(start),
                range_end: key(start + 600),
                count_only: true,
                ..pb::RangeRequest::default()
            };
            async move { kv.range(request).await.unwrap().into_inner().count }
        };
        let counts = join_all([0, 1_000, 2_000].map(count));
        assert_eq!(
            timeout(Duration::from_secs(60), counts).await.unwrap(),
            [600; 3]
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_page_of_a_range_that_exceeds_the_index_is_served() {
    let dir = tempfile::tempdir().unwrap();
    let limit =
        |config: &mut understudy_runtime::config::NodeConfig| config.memory_bytes = 256 << 20;
    let test = async |addresses: &[String; 4], _: &_| {
        let policy = NamespacePolicy {
            mode: Mode::InSync.into(),
            min_in_sync: 1,
            ..policy(1, 1)
        };
        make(&client(addresses).await, policy).await;
        let mut kv = KvClient::connect(format!("http://{}", addresses[1]))
            .await
            .unwrap();
        store(&mut kv, 0..KEYS).await;
        let page = pb::RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            limit: 2,
            ..pb::RangeRequest::default()
        };
        let sorted = |target: SortTarget, order: SortOrder| pb::RangeRequest {
            sort_target: target.into(),
            sort_order: order.into(),
            ..page.clone()
        };
        let next = pb::RangeRequest {
            key: [&key(1)[..], &[0]].concat().into(),
            ..page.clone()
        };
        for (request, keys, count) in [
            (page.clone(), [0, 1], KEYS),
            (next, [2, 3], KEYS - 2),
            (
                sorted(SortTarget::Mod, SortOrder::Descend),
                [KEYS - 100, KEYS - 99],
                KEYS,
            ),
            (
                sorted(SortTarget::Value, SortOrder::Ascend),
                [KEYS - 1, KEYS - 2],
                KEYS,
            ),
        ] {
            let response = kv.range(request).await.unwrap().into_inner();
            assert!(
                response
                    .kvs
                    .iter()
                    .map(|it| it.key.clone())
                    .eq(keys.map(key)),
                "{keys:?}"
            );
            assert_eq!((response.count, response.more), (count, true));
        }
        concurrent_reads_finish_while_changes_fill_the_index(&mut kv).await;
    };
    Box::pin(run_configured(dir.path(), limit, test)).await;
}
