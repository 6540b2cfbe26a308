//! A deletion of more keys than a record holds, while other clients read and write the same range.

use super::calls::Caller;
use super::requests::{put, transaction};
use super::watcher::{Watcher, everything};
use super::{run_enabled, until};
use crate::nodes::client;
use bytes::Bytes;
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;

const KEYS: i64 = 10_500;

fn key(number: i64) -> Bytes {
    format!("a{number:05}").into()
}

fn count(key: Bytes, range_end: &'static str, serializable: bool) -> pb::RangeRequest {
    pb::RangeRequest {
        key,
        range_end: range_end.into(),
        serializable,
        count_only: true,
        ..pb::RangeRequest::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_deletion_is_atomic_and_outlives_its_caller_and_its_primary() {
    run_enabled(async |addresses| {
        let (native, mut caller) = (client(&addresses[..]).await, Caller::new(&addresses[1..]));
        let [mut deleter, mut other] = [(); 2].map(|()| KvClient::new(caller.next()));
        for first in (0..KEYS).step_by(100) {
            let puts = (first..first + 100).map(|number| put(key(number), 0));
            other.txn(transaction(puts.collect())).await.unwrap();
        }
        let is_empty = pb::TxnRequest {
            compare: vec![pb::Compare {
                key: "a".into(),
                range_end: "b".into(),
                ..pb::Compare::default()
            }],
            ..pb::TxnRequest::default()
        };
        assert!(!other.txn(is_empty).await.unwrap().get_ref().succeeded);
        let rewritten = key(KEYS - 2);
        let watch = pb::WatchCreateRequest {
            key: rewritten.clone(),
            range_end: Bytes::new(),
            ..everything()
        };
        let (mut watcher, _) = Watcher::begin(caller.next(), watch).await;
        let all = pb::DeleteRangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            prev_kv: false,
        };
        let deletion = tokio::spawn(async move { deleter.delete_range(all).await });
        until("the first key is deleted", async || {
            let found = other.range(count(key(0), "", false)).await.unwrap();
            (found.get_ref().count == 0).then_some(())
        })
        .await;
        deletion.abort();

        // The sweeps reach these keys last.
        for (end, serializable) in [("", false), ("", true), ("b", false), ("b", true)] {
            let found = other
                .range(count(rewritten.clone(), end, serializable))
                .await;
            assert_eq!(found.unwrap().get_ref().count, 0, "{end} {serializable}");
        }
        other
            .txn(transaction(vec![put(rewritten, 0)]))
            .await
            .unwrap();
        native.cluster().transfer("etcd", 0, None).await.unwrap();
        assert_eq!(
            other
                .range(count(key(0), "b", false))
                .await
                .unwrap()
                .get_ref()
                .count,
            1
        );
        until("the last object is swept", async || {
            let found = native.namespace("etcd").get(key(KEYS - 1)).await.ok()?;
            found.is_none().then_some(())
        })
        .await;

        let left = other
            .range(count(key(0), "b", false))
            .await
            .unwrap()
            .into_inner();
        assert_eq!(left.count, 1);
        let events = watcher.until_progress(left.header.unwrap().revision).await;
        let events = events
            .into_iter()
            .map(|(_, it)| (it.kv.unwrap().version, it.prev_kv.is_some()));
        assert_eq!(events.collect::<Vec<_>>(), [(0, true), (1, false)]);
    })
    .await;
}
