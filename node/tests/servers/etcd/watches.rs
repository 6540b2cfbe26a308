//! Tests watches under concurrent writes, and the expiry of leases.

use super::calls::Caller;
use super::run_enabled;
use super::watcher::{Watcher, everything};
use bytes::Bytes;
use std::time::Duration;
use tokio::time::sleep;
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::watch_request::RequestUnion;

#[tokio::test(flavor = "multi_thread")]
async fn watches_report_every_change_once_and_in_order() {
    run_enabled(async |addresses| {
        let mut caller = Caller::new(&addresses[1..]);
        caller.call("put a 1").await;
        let (mut watcher, from_now) = Watcher::begin(caller.next(), everything()).await;
        assert_eq!(from_now.watch_id, 0);
        caller.call("txn ? put z 1; put b 1; delete a").await;

        // The events come in one response, in the order of the operations.
        let response = watcher.next().await;
        let events: Vec<String> = response.events.iter().map(|e| caller.revisions.event(e)).collect();
        let expected = [
            "put z=1, version 1, made r2, written r2",
            "put b=1, version 1, made r2, written r2",
            "delete a=, version 0, made none, written r2; before: a=1, version 1, made r1, written r1",
        ];
        assert_eq!(events, expected);

        // A second watch on the same stream: from the first revision, for one key, without deletions.
        let of_a = pb::WatchCreateRequest {
            key: Bytes::from_static(b"a"),
            start_revision: 1,
            filters: vec![pb::watch_create_request::FilterType::Nodelete.into()],
            ..pb::WatchCreateRequest::default()
        };
        let created = watcher.create(of_a).await;
        assert_eq!(created.watch_id, 1);
        let response = watcher.next().await;
        assert_eq!((response.watch_id, response.events.len()), (1, 1));
        assert!(response.events[0].prev_kv.is_none());

        watcher.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
        let progress = watcher.next().await;
        assert_eq!(progress.watch_id, -1);
        assert!(progress.header.unwrap().revision >= response.header.unwrap().revision);
        let cancel = pb::WatchCancelRequest { watch_id: 0 };
        watcher.send(RequestUnion::CancelRequest(cancel)).await;
        assert!(watcher.next().await.canceled);

        // A cancelled watch gets no more events.
        caller.call("put a 2").await;
        assert_eq!(watcher.next().await.watch_id, 1);
        assert_eq!(caller.call("compact r3").await, "compacted");
        let gone = everything_from(1);
        watcher.create(gone).await;
        let canceled = watcher.next().await;
        assert!(canceled.canceled && canceled.compact_revision > 1, "{canceled:?}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_of_ten_thousand_watches_gets_only_its_own_keys() {
    run_enabled(async |addresses| {
        let mut caller = Caller::new(&addresses[1..]);
        // Every second watch is for a prefix.
        let watch = |stream: i64, id: i64| pb::WatchCreateRequest {
            key: format!("{stream}/{id}/").into(),
            range_end: if id % 2 == 0 {
                format!("{stream}/{id}0").into()
            } else {
                Bytes::new()
            },
            ..pb::WatchCreateRequest::default()
        };
        let servers: Vec<_> = (0..100).map(|stream| (stream, caller.next())).collect();
        let begun = servers.into_iter().map(async |(stream, server)| {
            let (mut watcher, _) = Watcher::begin(server, watch(stream, 0)).await;
            for id in 1..100 {
                watcher
                    .send(RequestUnion::CreateRequest(watch(stream, id)))
                    .await;
            }
            for id in 1..100 {
                assert_eq!(watcher.next().await.watch_id, id);
            }
            watcher
        });
        let watchers = futures::future::join_all(begun).await;
        for stream in 0..100 {
            caller
                .call(&format!(
                    "txn ? put {stream}/{stream}/ v; put {stream}/7/x v; put {stream}/8/x v"
                ))
                .await;
        }
        let last = caller.revisions.parse("r100");
        for (stream, mut watcher) in (0..).zip(watchers) {
            let events = watcher.until_progress(last).await.into_iter();
            let mut events: Vec<_> = events
                .map(|(id, event)| (id, event.kv.unwrap().key))
                .collect();
            let mut expected = [
                (stream, Bytes::from(format!("{stream}/{stream}/"))),
                (8, format!("{stream}/8/x").into()),
            ];
            events.sort();
            expected.sort();
            assert_eq!(events, expected);
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_stream_blocks_no_other_and_misses_nothing() {
    run_enabled(async |addresses| {
        // Both watchers use one node, each with its own connection.
        let connect = || Caller::new(&addresses[1..2]);
        let (mut slow, _) = Watcher::begin(connect().next(), everything()).await;
        let (mut quick, _) = Watcher::begin(connect().next(), everything()).await;
        let (mut caller, value) = (connect(), "v".repeat(100_000));
        // Write far more than the connection and the inbox hold. A watch of past revisions starts while the stream is
        // behind.
        for version in 1..=100 {
            caller.call(&format!("put k {value}")).await;
            assert_eq!(
                quick.next().await.events[0].kv.as_ref().unwrap().version,
                version
            );
            if version == 80 {
                let past = everything_from(1);
                slow.send(RequestUnion::CreateRequest(past)).await;
            }
        }
        let events = slow.until_progress(caller.revisions.parse("r100")).await;
        for watch in [0, 1] {
            let own = events.iter().filter(|(id, _)| *id == watch);
            let versions: Vec<i64> = own
                .map(|(_, event)| event.kv.as_ref().unwrap().version)
                .collect();
            assert_eq!(versions, (1..=100).collect::<Vec<_>>());
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_lease_deletes_its_keys() {
    run_enabled(async |addresses| {
        let mut caller = Caller::new(&addresses[1..]);
        caller.call("grant 7 2").await;
        caller.call("grant 8 2").await;
        caller.call("put mortal 1 lease=7").await;
        caller.call("put kept 1 lease=8").await;
        // A lease that is renewed at any node outlives its TTL by far.
        for _ in 0..12 {
            assert_eq!(caller.call("renew 8").await, "lease 8 for 2 s");
            sleep(Duration::from_millis(500)).await;
        }
        assert_eq!(caller.call("renew 7").await, "lease 7 for 0 s");
        let left = caller.call("get \\0 \\0 only=keys").await;
        assert!(left.contains("kept=") && !left.contains("mortal"), "{left}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_progress_is_reported_before_the_start_of_a_watch() {
    run_enabled(async |addresses| {
        let later = everything_from(1_000_000);
        let (mut watcher, _) = Watcher::begin(Caller::new(&addresses[1..]).next(), later).await;
        let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        watcher.send(progress).await;
        let cancel = pb::WatchCancelRequest { watch_id: 0 };
        watcher.send(RequestUnion::CancelRequest(cancel)).await;
        let response = watcher.next().await;
        assert!(response.canceled, "{response:?}");
    })
    .await;
}

fn everything_from(start_revision: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        start_revision,
        ..everything()
    }
}
