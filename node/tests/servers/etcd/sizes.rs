//! Tests the sizes at which requests are refused. The boundaries and texts were measured on etcd 3.5.16.

use super::calls::Caller;
use super::json::Poster;
use super::requests::{op, transaction};
use super::{make, run_enabled};
use crate::nodes::{client, run_configured};
use tonic::{Code, Status};
use understudy_client::v1::{NamespacePolicy, namespace_policy::Mode};
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::request_op::Request;
use understudy_etcd::messages::etcdserverpb::{PutRequest, TxnRequest};
use understudy_etcd::messages::v3electionpb::CampaignRequest;
use understudy_etcd::messages::v3electionpb::election_client::ElectionClient;
use understudy_runtime::config::NodeConfig;

const MIB: usize = 1024 * 1024;
const TOO_LARGE: &str = "etcdserver: request is too large";

fn put(key: u8, bytes: usize) -> PutRequest {
    PutRequest {
        key: vec![key].into(),
        value: vec![7; bytes].into(),
        ..PutRequest::default()
    }
}

fn puts(count: u8, bytes: usize) -> TxnRequest {
    transaction(
        (0..count)
            .map(|key| op(Request::RequestPut(put(key, bytes))))
            .collect(),
    )
}

#[track_caller]
fn assert_refused<T>(result: Result<T, Status>, code: Code, text: &str) {
    let status = result.map(drop).unwrap_err();
    assert_eq!((status.code(), status.message()), (code, text));
}

fn above_message_limit(bytes: usize) -> String {
    format!("grpc: received message larger than max ({bytes} vs. 2097152)")
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_refused_at_the_sizes_of_etcd() {
    run_enabled(async |addresses| {
        let channel = Caller::new(&addresses[1..]).next();
        let mut kv = KvClient::new(channel.clone());
        let largest = 3 * MIB / 2 - 24;
        kv.put(put(b'a', largest)).await.unwrap();
        for bytes in [largest + 1, 2 * MIB - 7] {
            assert_refused(
                kv.put(put(b'a', bytes)).await,
                Code::InvalidArgument,
                TOO_LARGE,
            );
        }
        // The handler refuses the first of these, and the decoder the second.
        for (bytes, encoded) in [(2 * MIB - 6, 2 * MIB + 1), (6 * MIB, 6 * MIB + 8)] {
            assert_refused(
                kv.put(put(b'a', bytes)).await,
                Code::ResourceExhausted,
                &above_message_limit(encoded),
            );
        }
        assert_refused(
            kv.txn(puts(1, largest)).await,
            Code::InvalidArgument,
            TOO_LARGE,
        );
        // etcd refuses this, but released versions accept it.
        kv.txn(puts(3, MIB)).await.unwrap();

        let campaign = CampaignRequest {
            name: "e".into(),
            lease: 0,
            value: vec![7; largest].into(),
        };
        assert_refused(
            ElectionClient::new(channel).campaign(campaign).await,
            Code::Unknown,
            TOO_LARGE,
        );

        let watch = format!(
            r#"watch {{"create_request":{{"key":<{}>}}}}"#,
            "k".repeat(2_200_000)
        );
        let refused = Poster::new(&addresses[1..]).call(&watch).await;
        assert_eq!(
            refused,
            format!("429, code 8: {}", above_message_limit(2_200_010))
        );
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_move_the_limits() {
    let configure = |config: &mut NodeConfig| {
        config.etcd.max_request_bytes = 7 * MIB as u64 / 2;
        config.etcd.max_txn_ops = 200;
    };
    let dir = tempfile::tempdir().unwrap();
    Box::pin(run_configured(
        dir.path(),
        configure,
        async |addresses, _| {
            let policy = NamespacePolicy {
                mode: Mode::InSync.into(),
                shards: 1,
                ..NamespacePolicy::default()
            };
            let native = client(addresses).await;
            make(&native, policy).await;
            let mut kv = KvClient::new(Caller::new(&addresses[1..]).next());
            let largest = 7 * MIB / 2 - 26;
            kv.put(put(b'a', largest)).await.unwrap();
            let overwrite = PutRequest {
                prev_kv: true,
                ..put(b'a', largest - 2)
            };
            let previous = kv.put(overwrite).await.unwrap().into_inner().prev_kv;
            assert_eq!(previous.unwrap().value.len(), largest);
            native.namespace("etcd").get("a").await.unwrap();
            assert_refused(
                kv.put(put(b'a', largest + 1)).await,
                Code::InvalidArgument,
                TOO_LARGE,
            );
            assert_refused(
                kv.txn(puts(4, 950_000)).await,
                Code::InvalidArgument,
                TOO_LARGE,
            );
            kv.txn(puts(200, 1)).await.unwrap();
            assert_refused(
                kv.txn(puts(201, 1)).await,
                Code::InvalidArgument,
                "etcdserver: too many operations in txn request",
            );
        },
    ))
    .await;
}
