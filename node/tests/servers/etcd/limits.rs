//! Transactions and leases at the limits of what the primary computes for one request.

use super::calls::Caller;
use super::requests::{op, put, transaction};
use super::run_enabled;
use bytes::Bytes;
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::lease_client::LeaseClient;
use understudy_etcd::messages::etcdserverpb::request_op::Request;

fn count(key: &'static str, range_end: &'static str) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        count_only: true,
        ..pb::RangeRequest::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_may_read_and_delete_more_keys_than_a_record_holds() {
    run_enabled(async |addresses| {
        let mut client = KvClient::new(Caller::new(&addresses[1..]).next());
        let long = |prefix: &str, number: usize| Bytes::from(format!("{prefix}{number:03999}"));
        for first in (0..1_000).step_by(100) {
            let puts = (first..first + 100).map(|number| put(long("a", number), 0));
            client.txn(transaction(puts.collect())).await.unwrap();
        }
        // The deletion has 4 MB of keys, and the reads of absent keys add 1.6 MB of conditions.
        let delete = op(Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            prev_kv: false,
        }));
        let read = |number| {
            op(Request::RequestRange(pb::RangeRequest {
                key: long("b", number),
                ..pb::RangeRequest::default()
            }))
        };
        let reads = (0..8).map(|part| {
            let reads = (part * 50..(part + 1) * 50).map(read);
            op(Request::RequestTxn(transaction(reads.collect())))
        });
        let both = transaction(reads.chain([delete]).collect());
        client.txn(both).await.unwrap();
        assert_eq!(
            client.range(count("a", "b")).await.unwrap().get_ref().count,
            0
        );
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_with_more_keys_than_a_request_may_read_is_listed_and_revoked() {
    const KEYS: usize = 5_100;
    run_enabled(async |addresses| {
        let channel = Caller::new(&addresses[1..]).next();
        let (mut client, mut leases) = (KvClient::new(channel.clone()), LeaseClient::new(channel));
        let id = 7;
        leases
            .lease_grant(pb::LeaseGrantRequest { ttl: 3_600, id })
            .await
            .unwrap();
        let keys: Vec<Bytes> = (0..KEYS)
            .map(|number| format!("a{number:05}").into())
            .collect();
        for some in keys.chunks(128) {
            let puts = some.iter().map(|key| put(key.clone(), id));
            client.txn(transaction(puts.collect())).await.unwrap();
        }
        let listed = leases.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true });
        let listed = listed.await.unwrap().into_inner();
        assert!(listed.ttl > 0 && listed.keys == keys);
        leases
            .lease_revoke(pb::LeaseRevokeRequest { id })
            .await
            .unwrap();
        assert_eq!(
            client.range(count("a", "b")).await.unwrap().get_ref().count,
            0
        );
    })
    .await;
}
