//! Tests that compaction and defragmentation remove old values from the disks, and keep the compacted revision usable.

use super::calls::Caller;
use super::make;
use crate::nodes::{client, policy, run_in};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use rand::Rng;
use std::path::{Path, PathBuf};
use tonic::Streaming;
use understudy_client::v1::namespace_policy::Mode;
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::maintenance_client::MaintenanceClient;
use understudy_etcd::messages::etcdserverpb::watch_client::WatchClient;
use understudy_etcd::messages::etcdserverpb::watch_request::RequestUnion;

/// Writes an incompressible value, and returns it with its revision.
pub(super) async fn put_random(
    caller: &mut Caller,
    key: &str,
    bytes: usize,
    prev_kv: bool,
) -> (Bytes, i64) {
    let mut value = vec![0; bytes];
    rand::rng().fill_bytes(&mut value);
    let value = Bytes::from(value);
    let put = pb::PutRequest {
        key: key.to_string().into(),
        value: value.clone(),
        prev_kv,
        ..Default::default()
    };
    let response = KvClient::new(caller.next()).put(put).await.unwrap();
    (value, response.into_inner().header.unwrap().revision)
}

/// Starts a watch, and waits until it is created.
pub(super) async fn watch(
    caller: &mut Caller,
    key: &'static str,
    start_revision: i64,
) -> Streaming<pb::WatchResponse> {
    let create = pb::WatchCreateRequest {
        key: key.into(),
        start_revision,
        ..Default::default()
    };
    let request = pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let requests = futures::stream::iter([request]).chain(futures::stream::pending());
    let response = WatchClient::new(caller.next()).watch(requests).await;
    let mut responses = response.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    responses
}

async fn status(caller: &mut Caller) -> pb::StatusResponse {
    let response = MaintenanceClient::new(caller.next())
        .status(pb::StatusRequest {})
        .await;
    response.unwrap().into_inner()
}

async fn compact(caller: &mut Caller, revision: i64) {
    let request = pb::CompactionRequest {
        revision,
        physical: true,
    };
    KvClient::new(caller.next()).compact(request).await.unwrap();
}

async fn defragment_all(caller: &mut Caller) {
    let nodes = [(); 3].map(|()| MaintenanceClient::new(caller.next()));
    join_all(
        nodes.map(
            |mut node| async move { node.defragment(pb::DefragmentRequest {}).await.unwrap() },
        ),
    )
    .await;
}

/// Lists the files that contain a piece from the middle of the value.
fn files_with(path: &Path, value: &[u8]) -> Vec<PathBuf> {
    if let Ok(entries) = std::fs::read_dir(path) {
        return entries
            .flatten()
            .flat_map(|entry| files_with(&entry.path(), value))
            .collect();
    }
    // RocksDB may have deleted the file meanwhile.
    let (bytes, piece) = (
        std::fs::read(path).unwrap_or_default(),
        &value[value.len() / 2..][..16],
    );
    let is_found = bytes
        .windows(piece.len())
        .any(|it| it[0] == piece[0] && it == piece);
    Vec::from_iter(is_found.then(|| path.to_path_buf()))
}

#[tokio::test(flavor = "multi_thread")]
async fn overwritten_values_leave_the_data_directories() {
    let dir = tempfile::tempdir().unwrap();
    let holders = |value: &[u8]| tokio::task::block_in_place(|| files_with(dir.path(), value));
    let nowhere = Vec::<PathBuf>::new();
    Box::pin(run_in(dir.path(), async |addresses, _| {
        let mut policy = policy(1, 3);
        policy.set_mode(Mode::InSync);
        make(&client(addresses).await, policy).await;
        let caller = &mut Caller::new(&addresses[1..]);
        let (small, _) = put_random(caller, "a", 200, false).await;
        let (large, _) = put_random(caller, "a", 400_000, false).await;
        let (returned, _) = put_random(caller, "b", 2_000, false).await;
        // This moves the values into SST and blob files.
        defragment_all(caller).await;
        for _ in 0..4 {
            put_random(caller, "a", 400_000, false).await;
        }
        let (replaced_last, _) = put_random(caller, "a", 200, false).await;
        put_random(caller, "b", 200, true).await;
        let (live, revision) = put_random(caller, "a", 200, false).await;
        let mut current = watch(caller, "c", 0).await;
        let before = status(caller).await;

        compact(caller, revision).await;
        defragment_all(caller).await;
        assert_eq!(holders(&small), nowhere);
        assert_eq!(holders(&large), nowhere);
        let after = status(caller).await;
        assert!(after.db_size < before.db_size / 2, "{before:?} {after:?}");
        assert!(
            after.db_size_in_use < before.db_size_in_use / 2,
            "{before:?} {after:?}"
        );
        for _ in 0..3 {
            let range = pb::RangeRequest {
                key: "a".into(),
                revision,
                ..Default::default()
            };
            let response = KvClient::new(caller.next()).range(range).await.unwrap();
            assert_eq!(response.get_ref().kvs[0].value, live);
            let response = watch(caller, "a", revision)
                .await
                .message()
                .await
                .unwrap()
                .unwrap();
            assert_eq!(response.events[0].kv.as_ref().unwrap().value, live);
        }

        assert_ne!(holders(&returned), nowhere, "a retry may need the response");
        while status(caller).await.raft_index as i64 <= revision + 1 {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
        // The second compaction covers the record of the first one's revision, and the responses that it expired.
        let (_, newest) = put_random(caller, "marker", 0, false).await;
        compact(caller, newest).await;
        defragment_all(caller).await;
        assert_eq!(holders(&replaced_last), nowhere);
        assert_eq!(holders(&returned), nowhere);
        assert!(holders(&live).len() >= 3, "the search finds stored values");
        caller.call("put c 1").await;
        assert_eq!(current.message().await.unwrap().unwrap().events.len(), 1);
    }))
    .await;
}
