//! Tests watches with long histories, large deletions and large values.

use super::calls::Caller;
use super::requests::{put, transaction};
use super::watcher::Watcher;
use super::{make, run_enabled};
use crate::nodes::{client, exchange, policy, run_configured};
use prost::Message;
use tonic::transport::Channel;
use understudy_client::v1::{NamespacePolicy, namespace_policy::Mode};
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::watch_request::RequestUnion;
use understudy_etcd::messages::mvccpb::Event;
use understudy_etcd::messages::mvccpb::event::EventType;
use understudy_runtime::config::NodeConfig;

#[tokio::test(flavor = "multi_thread")]
async fn resumed_watches_read_the_log_once_for_all() {
    run_enabled(async |addresses| {
        let server = Caller::new(&addresses[1..2]).next();
        let mut revisions = Vec::new();
        for number in 0..200 {
            revisions.push(write(&server, &format!("k{}", number % 10), 8_000).await);
        }
        let (first, last) = (revisions[0], revisions[199]);
        // Go's client resumes its watches in no particular order, and waits for each to be created.
        let resume = async |stream: usize| {
            let start = |id: usize| (stream * 53 + id * 37) % 200;
            let (mut watcher, _) = Watcher::begin(server.clone(), watch("quiet", "", first)).await;
            let mut events = Vec::new();
            for id in 1..=20 {
                let request = watch(&format!("k{}", id % 10), "", revisions[start(id)]);
                watcher.send(RequestUnion::CreateRequest(request)).await;
                loop {
                    let response = watcher.next().await;
                    if response.created {
                        break;
                    }
                    events.extend(
                        response
                            .events
                            .into_iter()
                            .map(|it| (response.watch_id, it)),
                    );
                }
            }
            events.extend(watcher.until_progress(last).await);
            for id in 1..=20 {
                let own = events.iter().filter(|(watch, _)| *watch == id as i64);
                let actual: Vec<i64> = own.map(|(_, event)| revision(event)).collect();
                let expected = (start(id)..200).filter(|number| number % 10 == id % 10);
                assert_eq!(actual, expected.map(|it| revisions[it]).collect::<Vec<_>>());
            }
            watcher
        };
        let _together =
            futures::future::join_all((0..8).map(|stream| Box::pin(resume(stream)))).await;
        resume(8).await;
        let read = records_read(&addresses[1]).await;
        assert!((200..250).contains(&read), "{read} records were read");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn catch_up_delays_progress_but_not_other_watches() {
    run_enabled(async |addresses| {
        let server = Caller::new(&addresses[1..2]).next();
        // The history is much larger than the buffers of the connection, so the watch stays behind until it is read.
        let mut revisions = Vec::new();
        for _ in 0..40 {
            revisions.push(write(&server, "old", 500_000).await);
        }
        let connection = Caller::new(&addresses[1..2]).next();
        let (mut watcher, _) = Watcher::begin(connection, watch("live", "", 0)).await;
        watcher.create(watch("old", "", revisions[0])).await;
        watcher
            .send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))
            .await;
        let live = write(&server, "live", 1).await;
        watcher
            .send(RequestUnion::CreateRequest(watch("live", "", live)))
            .await;
        let events = watcher.until_progress(0).await;
        assert_eq!(events.len(), 42);
        assert_eq!(revision(&events[41].1), revisions[39]);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_deletion_is_one_response_live_and_from_the_past() {
    run_enabled(async |addresses| {
        let mut caller = Caller::new(&addresses[1..]);
        let (server, key) = (caller.next(), |number: usize| format!("k{number:05}"));
        let mut kv = KvClient::new(server.clone());
        for first in (0..10_500).step_by(125) {
            let puts = (first..first + 125).map(|number| put(key(number).into(), 0));
            kv.txn(transaction(puts.collect())).await.unwrap();
        }
        let written = write(&server, "k00007", 3).await;
        let check = async |watcher: &mut Watcher, deleted: i64, numbers: std::ops::Range<usize>| {
            let events = watcher.next().await.events;
            assert_eq!(events.len(), numbers.len());
            for (event, number) in events.iter().zip(numbers) {
                assert_eq!(
                    (event.r#type(), revision(event)),
                    (EventType::Delete, deleted)
                );
                assert_eq!(event.kv.as_ref().unwrap().key, key(number));
            }
            // The next event creates a key again. The removal of the objects adds no event.
            let later = watcher.until_progress(deleted + 1).await;
            assert_eq!(later.len(), 1);
            assert_eq!(
                (later[0].1.r#type(), &later[0].1.prev_kv),
                (EventType::Put, &None)
            );
            events[7]
                .prev_kv
                .as_ref()
                .map(|it| (it.value.len(), it.mod_revision))
        };
        let open = async |server: Channel, start| {
            let part = pb::WatchCreateRequest {
                prev_kv: true,
                ..watch("a", "k00100", start)
            };
            let all = Watcher::begin(server.clone(), watch("k", "l", start))
                .await
                .0;
            (all, Watcher::begin(server, part).await.0)
        };
        let live = open(caller.next(), 0).await;
        let request = pb::DeleteRangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            prev_kv: false,
        };
        let deleted = kv
            .delete_range(request)
            .await
            .unwrap()
            .into_inner()
            .header
            .unwrap()
            .revision;
        write(&server, "k00007", 1).await;
        for (mut all, mut part) in [live, open(caller.next(), deleted).await] {
            assert_eq!(check(&mut all, deleted, 0..10_500).await, None);
            assert_eq!(check(&mut part, deleted, 0..100).await, Some((3, written)));
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_revision_is_fragmented_only_on_request_and_survives_compaction() {
    run_enabled(async |addresses| {
        let mut caller = Caller::new(&addresses[1..]);
        let server = caller.next();
        for number in 0..8 {
            let bytes = if number < 2 { 900_000 } else { 1_570_000 };
            write(&server, &format!("k{number}"), bytes).await;
        }
        let request = |fragment| pb::WatchCreateRequest {
            fragment,
            prev_kv: true,
            ..watch("k", "l", 0)
        };
        let (mut whole, _) = Watcher::begin(caller.next(), request(false)).await;
        let (mut split, _) = Watcher::begin(caller.next(), request(true)).await;
        caller.call("delete k l").await;
        let revision = write(&server, "other", 1).await;
        let compaction = pb::CompactionRequest {
            revision,
            physical: true,
        };
        KvClient::new(server.clone())
            .compact(compaction)
            .await
            .unwrap();

        let response = whole.next().await;
        assert_eq!((response.events.len(), response.fragment), (8, false));
        let mut events = Vec::new();
        for count in [2, 1, 1, 1, 1, 1, 1] {
            let part = split.next().await;
            assert!(part.encoded_len() < 2 * 1024 * 1024);
            assert_eq!(part.events.len(), count);
            events.extend(part.events);
            assert_eq!(part.fragment, events.len() < 8);
        }
        assert!(events == response.events);
        let last = write(&server, "k", 1_570_000).await;
        for mut watcher in [whole, split] {
            assert_eq!(watcher.until_progress(last).await.len(), 1);
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn periodic_progress_comes_after_the_history() {
    let configure = |config: &mut NodeConfig| config.etcd.watch_progress_notify_interval_ms = 100;
    let dir = tempfile::tempdir().unwrap();
    Box::pin(run_configured(
        dir.path(),
        configure,
        async |addresses, _| {
            let policy = NamespacePolicy {
                mode: Mode::InSync.into(),
                ..policy(1, 3)
            };
            make(&client(addresses).await, policy).await;
            let server = Caller::new(&addresses[1..]).next();
            let (first, last) = (
                write(&server, "k", 1).await,
                write(&server, "other", 1).await,
            );
            let request = pb::WatchCreateRequest {
                progress_notify: true,
                ..watch("k", "", first)
            };
            let (mut watcher, _) = Watcher::begin(server, request).await;
            assert_eq!(watcher.next().await.events.len(), 1);
            for _ in 0..3 {
                let progress = watcher.next().await;
                assert_eq!((progress.watch_id, progress.events.len()), (0, 0));
                assert!(progress.header.unwrap().revision >= last);
            }
        },
    ))
    .await;
}

fn watch(key: &str, range_end: &str, start_revision: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: key.to_string().into(),
        range_end: range_end.to_string().into(),
        start_revision,
        ..pb::WatchCreateRequest::default()
    }
}

/// Puts a value of that size, and returns its revision.
async fn write(server: &Channel, key: &str, bytes: usize) -> i64 {
    let request = pb::PutRequest {
        key: key.to_string().into(),
        value: vec![b'v'; bytes].into(),
        ..pb::PutRequest::default()
    };
    let response = KvClient::new(server.clone()).put(request).await;
    response.unwrap().into_inner().header.unwrap().revision
}

fn revision(event: &Event) -> i64 {
    event.kv.as_ref().unwrap().mod_revision
}

async fn records_read(address: &str) -> u64 {
    let text = exchange(address, "GET /metrics HTTP/1.0", "").await;
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix("understudy_etcd_watch_records_read_total "));
    value.expect(&text).parse().unwrap()
}
