//! Watches while others write, and leases that nobody renews.

use super::calls::Caller;
use super::enable;
use super::watcher::{Watcher, everything};
use crate::nodes::run;
use bytes::Bytes;
use std::time::Duration;
use tokio::time::sleep;
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::watch_request::RequestUnion;

#[tokio::test(flavor = "multi_thread")]
async fn watches_tell_every_change_once_and_in_order() {
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |addresses, _| {
        enable(&addresses[..]).await;
        let mut caller = Caller::new(&addresses[1..]);
        caller.call("put a 1").await;
        let (mut watcher, from_now) = Watcher::begin(caller.next(), everything()).await;
        assert_eq!(from_now.watch_id, 0);
        caller.call("txn ? put z 1; put b 1; delete a").await;

        // In the order of the operations, and together.
        let told = watcher.next().await;
        let events: Vec<String> = told.events.iter().map(|e| caller.revisions.event(e)).collect();
        let expected = [
            "put z=1, version 1, made r2, written r2",
            "put b=1, version 1, made r2, written r2",
            "delete a=, version 0, made none, written r2; before: a=1, version 1, made r1, written r1",
        ];
        assert_eq!(events, expected);

        // Another one on the same stream, from the beginning, for one key and without its deletions.
        let of_a = pb::WatchCreateRequest {
            key: Bytes::from_static(b"a"),
            start_revision: 1,
            filters: vec![pb::watch_create_request::FilterType::Nodelete.into()],
            ..pb::WatchCreateRequest::default()
        };
        let created = watcher.create(of_a).await;
        assert_eq!(created.watch_id, 1);
        let told = watcher.next().await;
        assert_eq!((told.watch_id, told.events.len()), (1, 1));
        assert!(told.events[0].prev_kv.is_none());

        watcher.ask(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
        let progress = watcher.next().await;
        assert_eq!(progress.watch_id, -1);
        assert!(progress.header.unwrap().revision >= told.header.unwrap().revision);
        let cancel = pb::WatchCancelRequest { watch_id: 0 };
        watcher.ask(RequestUnion::CancelRequest(cancel)).await;
        assert!(watcher.next().await.canceled);

        // What was given up is not told any more.
        caller.call("put a 2").await;
        assert_eq!(watcher.next().await.watch_id, 1);
        assert_eq!(caller.call("compact r3").await, "compacted");
        let gone = pb::WatchCreateRequest {
            start_revision: 1,
            ..everything()
        };
        watcher.create(gone).await;
        let canceled = watcher.next().await;
        assert!(canceled.canceled && canceled.compact_revision > 1, "{canceled:?}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_of_ten_thousand_watches_hears_of_its_own_keys() {
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |addresses, _| {
        enable(&addresses[..]).await;
        let mut caller = Caller::new(&addresses[1..]);
        // Every other one is of a prefix.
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
                    .ask(RequestUnion::CreateRequest(watch(stream, id)))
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
            let told = watcher.until_progress(last).await.into_iter();
            let mut told: Vec<_> = told
                .map(|(id, event)| (id, event.kv.unwrap().key))
                .collect();
            let mut expected = [
                (stream, Bytes::from(format!("{stream}/{stream}/"))),
                (8, format!("{stream}/8/x").into()),
            ];
            told.sort();
            expected.sort();
            assert_eq!(told, expected);
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_is_not_read_holds_nobody_up_and_misses_nothing() {
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |addresses, _| {
        enable(&addresses[..]).await;
        // Both at one node, each with a connection of its own.
        let connect = || Caller::new(&addresses[1..2]);
        let (mut slow, _) = Watcher::begin(connect().next(), everything()).await;
        let (mut quick, _) = Watcher::begin(connect().next(), everything()).await;
        let (mut caller, value) = (connect(), "v".repeat(100_000));
        // Far more than connection and inbox hold. A watch of the past comes while the stream is behind.
        for version in 1..=100 {
            caller.call(&format!("put k {value}")).await;
            assert_eq!(
                quick.next().await.events[0].kv.as_ref().unwrap().version,
                version
            );
            if version == 80 {
                let past = pb::WatchCreateRequest {
                    start_revision: 1,
                    ..everything()
                };
                slow.ask(RequestUnion::CreateRequest(past)).await;
            }
        }
        let told = slow.until_progress(caller.revisions.parse("r100")).await;
        for watch in [0, 1] {
            let own = told.iter().filter(|(id, _)| *id == watch);
            let versions: Vec<i64> = own
                .map(|(_, event)| event.kv.as_ref().unwrap().version)
                .collect();
            assert_eq!(versions, (1..=100).collect::<Vec<_>>());
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_that_nobody_renews_takes_its_keys_with_it() {
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |addresses, _| {
        enable(&addresses[..]).await;
        let mut caller = Caller::new(&addresses[1..]);
        caller.call("grant 7 2").await;
        caller.call("grant 8 2").await;
        caller.call("put mortal 1 lease=7").await;
        caller.call("put kept 1 lease=8").await;
        // Renewed at any node, it outlives its time by far.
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
async fn no_progress_is_told_that_lies_before_the_beginning_of_a_watch() {
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |addresses, _| {
        enable(&addresses[..]).await;
        let later = pb::WatchCreateRequest {
            start_revision: 1_000_000,
            ..everything()
        };
        let (mut watcher, _) = Watcher::begin(Caller::new(&addresses[1..]).next(), later).await;
        let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        watcher.ask(progress).await;
        let cancel = pb::WatchCancelRequest { watch_id: 0 };
        watcher.ask(RequestUnion::CancelRequest(cancel)).await;
        let told = watcher.next().await;
        assert!(told.canceled, "{told:?}");
    })
    .await;
}
