//! Locks and elections while others wait.

use super::calls::Caller;
use super::{PATIENCE, enable, native};
use crate::nodes::run;
use bytes::Bytes;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tonic::Status;
use understudy_etcd::messages::v3electionpb::election_client::ElectionClient;
use understudy_etcd::messages::v3electionpb::{
    CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest,
};
use understudy_etcd::messages::v3lockpb::lock_client::LockClient;
use understudy_etcd::messages::v3lockpb::{LockRequest, UnlockRequest};

/// Returns when so many hold the lock `l` or wait for it.
async fn until_queue_has(caller: &mut Caller, keys: usize) {
    let has = async {
        while !caller
            .call("get l/ l0 only=count")
            .await
            .ends_with(&format!(" of {keys}"))
        {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(PATIENCE, has).await.expect("the queue changes");
}

fn lock(caller: &mut Caller, lease: i64) -> JoinHandle<Result<Bytes, Status>> {
    let mut client = LockClient::new(caller.next());
    let name = Bytes::from_static(b"l");
    tokio::spawn(async move {
        Ok(client
            .lock(LockRequest { name, lease })
            .await?
            .into_inner()
            .key)
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_goes_to_the_next_who_still_waits_and_has_his_lease() {
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |addresses, _| {
        enable(&addresses[..]).await;
        let mut caller = Caller::new(&addresses[1..]);
        let mut waiting = Vec::new();
        for lease in 1..=5 {
            caller.call(&format!("grant {lease} 600")).await;
            waiting.push(lock(&mut caller, lease));
            until_queue_has(&mut caller, lease as usize).await;
        }
        let [first, expires, goes, fourth, fifth] = waiting.try_into().unwrap();
        let key = first.await.unwrap().unwrap();
        assert_eq!(key, "l/1");

        caller.call("revoke 2").await;
        let refused = expires.await.unwrap().unwrap_err();
        assert_eq!(refused.message(), "mutex: session is expired");
        goes.abort();
        until_queue_has(&mut caller, 3).await;
        assert!(!fourth.is_finished() && !fifth.is_finished());

        let mut client = LockClient::new(caller.next());
        client.unlock(UnlockRequest { key }).await.unwrap();
        assert_eq!(fourth.await.unwrap().unwrap(), "l/4");
        assert!(!fifth.is_finished());
        caller.call("revoke 4").await;
        assert_eq!(fifth.await.unwrap().unwrap(), "l/5");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_observer_hears_what_each_leader_proclaims_and_nothing_of_those_who_wait() {
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |addresses, _| {
        enable(&addresses[..]).await;
        let mut caller = Caller::new(&addresses[1..]);
        let name = Bytes::from_static(b"l");
        let mut client = ElectionClient::new(caller.next());
        let observed = client.observe(LeaderRequest { name: name.clone() }).await;
        let mut observed = observed.unwrap().into_inner();
        let mut next = async || observed.message().await.unwrap().unwrap().kv.unwrap().value;
        let campaign = |caller: &mut Caller, value: &'static str| {
            let mut client = ElectionClient::new(caller.next());
            // Each gets a lease of his own.
            let (name, lease, value) = (name.clone(), 0, value.into());
            tokio::spawn(async move {
                client
                    .campaign(CampaignRequest { name, lease, value })
                    .await
            })
        };
        let leader = campaign(&mut caller, "one")
            .await
            .unwrap()
            .unwrap()
            .into_inner()
            .leader;
        assert_eq!(next().await, "one");
        let second = campaign(&mut caller, "two");
        until_queue_has(&mut caller, 2).await;
        let again = ProclaimRequest {
            leader: leader.clone(),
            value: "still one".into(),
        };
        client.proclaim(again).await.unwrap();
        assert_eq!(next().await, "still one");
        assert!(!second.is_finished());
        client.resign(ResignRequest { leader }).await.unwrap();
        second.await.unwrap().unwrap();
        assert_eq!(next().await, "two");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn whoever_is_refused_a_lock_has_left_the_queue_by_then() {
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |addresses, _| {
        enable(&addresses[..]).await;
        let mut caller = Caller::new(&addresses[1..]);
        caller.call("grant 1 600").await;
        // One can enter this queue, but not read it.
        let client = native(&addresses[..]).await;
        client.namespace("etcd").add("l/x", "", 1).await.unwrap();
        for _ in 0..20 {
            let refused = lock(&mut caller, 1).await.unwrap().unwrap_err();
            assert!(refused.message().contains("a counter"), "{refused}");
            let own = caller.call("get l/1 only=count").await;
            assert!(own.ends_with(" of 0"), "{own}");
        }
    })
    .await;
}
