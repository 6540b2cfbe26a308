//! Tests hashes and sizes, whose values differ from etcd's, and leader transfers.

use super::calls::Caller;
use super::{run_enabled, until};
use tonic::{Code, Status};
use understudy_etcd::messages::etcdserverpb::maintenance_client::MaintenanceClient;
use understudy_etcd::messages::etcdserverpb::{
    HashKvRequest, HashKvResponse, MoveLeaderRequest, StatusRequest,
};

async fn hash(caller: &mut Caller, revision: i64) -> Result<HashKvResponse, Status> {
    let mut client = MaintenanceClient::new(caller.next());
    Ok(client
        .hash_kv(HashKvRequest { revision })
        .await?
        .into_inner())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hash_is_of_all_keys_at_a_revision() {
    run_enabled(async |addresses| {
        let mut caller = Caller::new(&addresses[1..]);
        // Write more keys than are read at once.
        for part in 0..6 {
            let puts: Vec<String> = (0..100).map(|key| format!("put {part}/{key} v")).collect();
            caller.call(&format!("txn ? {}", puts.join(";"))).await;
        }
        let before = hash(&mut caller, 0).await.unwrap();
        assert_eq!(before.compact_revision, -1);
        let then = before.header.unwrap().revision;
        caller.call("put 5/99 other").await;
        for _ in 0..3 {
            assert_ne!(hash(&mut caller, 0).await.unwrap().hash, before.hash);
            assert_eq!(hash(&mut caller, then).await.unwrap().hash, before.hash);
        }
        caller.call("compact r7").await;
        for revision in [then, i64::MAX] {
            assert_eq!(
                hash(&mut caller, revision).await.unwrap_err().code(),
                Code::OutOfRange
            );
        }
        let compacted = hash(&mut caller, 0).await.unwrap().compact_revision;
        assert_eq!(compacted, caller.revisions.parse("r7"));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_reports_the_disk_size_of_the_store() {
    run_enabled(async |addresses| {
        let mut caller = Caller::new(&addresses[1..]);
        caller.call("put a b").await;
        let mut client = MaintenanceClient::new(caller.next());
        let status = client.status(StatusRequest {}).await.unwrap().into_inner();
        assert!(status.db_size > 0, "{status:?}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_leader_hands_over_and_only_to_a_member() {
    run_enabled(async |addresses| {
        let mut caller = Caller::new(&addresses[1..]);
        caller.call("put a b").await;
        let mut find = async |is_leader: bool| loop {
            let mut client = MaintenanceClient::new(caller.next());
            let status = client.status(StatusRequest {}).await.unwrap().into_inner();
            let id = status.header.unwrap().member_id;
            if (id == status.leader) == is_leader {
                return (client, id);
            }
        };
        let ((mut leader, _), (mut follower, target)) = (find(true).await, find(false).await);
        let to = |target_id| MoveLeaderRequest { target_id };
        let refused = follower.move_leader(to(target)).await.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: not leader");
        for unknown in [0, 99] {
            let refused = leader.move_leader(to(unknown)).await.unwrap_err();
            assert_eq!(refused.message(), "etcdserver: bad leader transferee");
        }
        until("the target's copy is complete", async || {
            leader.move_leader(to(target)).await.ok()
        })
        .await;
        let status = leader.status(StatusRequest {}).await.unwrap().into_inner();
        assert_eq!(status.leader, target);
    })
    .await;
}
