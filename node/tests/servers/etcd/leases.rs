//! Tests that a node times every stored lease. The rules of expiry are tested in `understudy-etcd`.

use super::calls::Caller;
use super::{make, run_enabled, until};
use crate::nodes::{client, policy};
use understudy_client::v1::{NamespacePolicy, namespace_policy::Mode};
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::lease_client::LeaseClient;

fn lease_key(id: i64) -> Vec<u8> {
    [&b"\xfel"[..], &id.to_be_bytes()].concat()
}

/// Waits without a lease command, which would itself start a missing timer.
async fn wait_for_leases(caller: &mut Caller, expected: &str) {
    until("the leases expire", async || {
        (caller.call("leases").await == expected).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_expire_after_native_writes_and_in_a_recreated_namespace() {
    run_enabled(async |addresses| {
        let client = client(&addresses[..]).await;
        let mut caller = Caller::new(&addresses[1..]);
        for call in ["grant 1 3600", "grant 2 3600", "grant 3 2"] {
            caller.call(call).await;
        }
        // The primary has loaded its timers when the first lease expires.
        wait_for_leases(&mut caller, "[1, 2]").await;
        let native = client.namespace("etcd");
        native.put(lease_key(2), "1").await.unwrap();
        let many = (3..500).fold(native.transaction(), |write, id| {
            write.put(lease_key(id), "1")
        });
        many.await.unwrap();
        wait_for_leases(&mut caller, "[1]").await;

        client.cluster().delete_namespace("etcd").await.unwrap();
        let policy = NamespacePolicy {
            mode: Mode::InSync.into(),
            ..policy(1, 3)
        };
        make(&client, policy).await;
        let mut leases = LeaseClient::new(caller.next());
        let request = pb::LeaseGrantRequest { id: 1, ttl: 2 };
        until("the id is free", async || {
            leases.lease_grant(request).await.ok()
        })
        .await;
        wait_for_leases(&mut caller, "[]").await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_expires_although_the_primary_keeps_moving() {
    run_enabled(async |addresses| {
        let client = client(&addresses[..]).await;
        let mut caller = Caller::new(&addresses[1..]);
        let mut leases = LeaseClient::new(caller.next());
        let request = pb::LeaseGrantRequest { id: 1, ttl: 4 };
        leases.lease_grant(request).await.unwrap();
        let mut remaining_s = async || {
            let request = pb::LeaseTimeToLiveRequest { id: 1, keys: false };
            Some(leases.lease_time_to_live(request).await.ok()?.get_ref().ttl)
        };
        // The primary moves each time the lease has lost a second, so no primary sees the entire TTL pass.
        let mut previous = 3;
        until("the lease expires", async || {
            let current = remaining_s().await?;
            if current < previous {
                let _ = client.cluster().transfer("etcd", 0, None).await;
            }
            previous = current;
            (current < 0).then_some(())
        })
        .await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_with_the_largest_values_is_listed_and_revoked() {
    run_enabled(async |addresses| {
        let mut caller = Caller::new(&addresses[1..]);
        caller.call("grant 1 3600").await;
        let (mut kv, mut leases) = (
            KvClient::new(caller.next()),
            LeaseClient::new(caller.next()),
        );
        for number in 0..7 {
            let request = pb::PutRequest {
                key: format!("a{number}").into(),
                value: vec![0; 1_570_000].into(),
                lease: 1,
                ..pb::PutRequest::default()
            };
            kv.put(request).await.unwrap();
        }
        let listed = leases.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 1, keys: true });
        assert_eq!(listed.await.unwrap().get_ref().keys.len(), 7);
        leases
            .lease_revoke(pb::LeaseRevokeRequest { id: 1 })
            .await
            .unwrap();
        assert!(caller.call("get a b").await.ends_with("0 of 0"));
    })
    .await;
}
