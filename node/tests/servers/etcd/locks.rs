//! Tests locks and elections with waiting clients.

use super::calls::Caller;
use super::{TIMEOUT, run_enabled};
use crate::nodes::client;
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

/// Waits until `keys` clients hold the lock `l` or wait for it.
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
    timeout(TIMEOUT, has).await.expect("the queue changes");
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
async fn lock_goes_to_the_next_waiter_that_still_has_its_lease() {
    run_enabled(async |addresses| {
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
async fn observer_sees_each_leaders_proclamations_and_no_waiting_candidate() {
    run_enabled(async |addresses| {
        let mut caller = Caller::new(&addresses[1..]);
        let name = Bytes::from_static(b"l");
        let mut client = ElectionClient::new(caller.next());
        let observed = client.observe(LeaderRequest { name: name.clone() }).await;
        let mut observed = observed.unwrap().into_inner();
        let mut next = async || observed.message().await.unwrap().unwrap().kv.unwrap().value;
        let campaign = |caller: &mut Caller, value: &'static str| {
            let mut client = ElectionClient::new(caller.next());
            // With lease 0, each candidate gets its own lease.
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
async fn refused_lock_request_has_left_the_queue() {
    run_enabled(async |addresses| {
        let mut caller = Caller::new(&addresses[1..]);
        caller.call("grant 1 600").await;
        // With a counter in its range, the queue can be entered but not read.
        let client = client(&addresses[..]).await;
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
