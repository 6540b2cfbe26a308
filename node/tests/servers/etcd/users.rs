//! Users over gRPC, and the calls for which etcd 3.5.16 asks for less than Understudy does.

use super::calls::Caller;
use super::enable;
use super::json::Poster;
use crate::nodes::run;
use tonic::{Code, Request};
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::auth_client::AuthClient;
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;

#[tokio::test(flavor = "multi_thread")]
async fn a_token_counts_at_every_node_and_little_is_done_without_one() {
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |addresses, _| {
        enable(&addresses[..]).await;
        let (mut caller, mut poster) = (Caller::new(&addresses[1..]), Poster::new(&addresses[1..]));
        caller.call("grant 1 2").await;
        caller.call("put mortal 1 lease=1").await;
        for call in [
            r#"auth/user/add {"name":"root","password":"r"}"#,
            r#"auth/user/grant {"user":"root","role":"root"}"#,
            "auth/enable {}",
        ] {
            assert_eq!(poster.call(call).await, "{}");
        }
        for call in ["grant 2 5", "lease 1", "leases", "compact r1", "txn ?"] {
            assert_eq!(
                caller.call(call).await,
                "refused with code 3: etcdserver: user name is empty"
            );
        }
        for path in [
            "maintenance/alarm",
            "maintenance/defragment",
            "maintenance/hash",
            "maintenance/hashkv",
            "lock/lock",
            "election/campaign",
            "election/observe",
        ] {
            let told = poster.call(&format!("{path} {{}}")).await;
            assert!(told.contains("user name is empty"), "{path}: {told}");
        }

        // A copy may not have heard of it yet.
        for end in ["", r#","range_end":<n>"#] {
            let stale = format!(r#"kv/range {{"key":<mortal>,"serializable":true{end}}}"#);
            super::until("copies refuse", async || {
                poster
                    .call(&stale)
                    .await
                    .contains("user name is empty")
                    .then_some(())
            })
            .await;
        }

        let (name, password) = ("root".to_string(), "r".to_string());
        let mut client = AuthClient::new(caller.next());
        let token = client
            .authenticate(pb::AuthenticateRequest { name, password })
            .await;
        let token = token.unwrap().into_inner().token;
        let mut get = async |token: &str| {
            let mut asked = Request::new(pb::RangeRequest {
                key: "mortal".into(),
                ..pb::RangeRequest::default()
            });
            asked.metadata_mut().insert("token", token.parse().unwrap());
            KvClient::new(caller.next()).range(asked).await
        };
        for _ in 0..3 {
            get(&token).await.unwrap();
        }
        assert_eq!(
            get("other").await.unwrap_err().code(),
            Code::Unauthenticated
        );
        // The node is no user, and still ends leases.
        super::until("the lease ends", async || {
            (get(&token).await.unwrap().get_ref().count == 0).then_some(())
        })
        .await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grant_that_was_refused_leaves_nothing_and_takes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |addresses, _| {
        enable(&addresses[..]).await;
        let (mut caller, mut poster) = (Caller::new(&addresses[1..]), Poster::new(&addresses[1..]));
        for call in [
            r#"auth/user/add {"name":"root","password":"r"}"#,
            r#"auth/user/grant {"user":"root","role":"root"}"#,
            "auth/enable {}",
        ] {
            assert_eq!(poster.call(call).await, "{}");
        }
        assert!(caller.call("grant 1 1000000").await.starts_with("refused"));
        let (name, password) = ("root".to_string(), "r".to_string());
        let mut client = AuthClient::new(caller.next());
        let token = client.authenticate(pb::AuthenticateRequest { name, password });
        let token = token.await.unwrap().into_inner().token;
        let mut disable = Request::new(pb::AuthDisableRequest {});
        disable
            .metadata_mut()
            .insert("token", token.parse().unwrap());
        client.auth_disable(disable).await.unwrap();

        assert_eq!(caller.call("grant 1 3").await, "lease 1 for 3 s");
        // It is there already, and has to end all the same.
        caller.call("grant 1 3").await;
        super::until("the lease ends", async || {
            (caller.call("leases").await == "[]").then_some(())
        })
        .await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_fills_a_lease_with_transactions_of_many_keys() {
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |addresses, _| {
        enable(&addresses[..]).await;
        let (mut caller, mut poster) = (Caller::new(&addresses[1..]), Poster::new(&addresses[1..]));
        caller.call("grant 1 600").await;
        for call in [
            r#"auth/user/add {"name":"root","password":"r"}"#,
            r#"auth/user/grant {"user":"root","role":"root"}"#,
            r#"auth/role/add {"name":"writer"}"#,
            r#"auth/role/grant {"name":"writer","perm":{"permType":"WRITE","key":<a>,"range_end":<b>}}"#,
            r#"auth/user/add {"name":"ann","password":"a"}"#,
            r#"auth/user/grant {"user":"ann","role":"writer"}"#,
            "auth/enable {}",
        ] {
            assert_eq!(poster.call(call).await, "{}");
        }
        let (name, password) = ("ann".to_string(), "a".to_string());
        let mut client = AuthClient::new(caller.next());
        let token = client.authenticate(pb::AuthenticateRequest { name, password });
        let token = token.await.unwrap().into_inner().token;
        let put = |number| pb::RequestOp {
            request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
                key: format!("a{number}").into(),
                lease: 1,
                ..pb::PutRequest::default()
            })),
        };
        // If the lease's keys were looked at for each put, that would be more than a request may.
        for numbers in [0..128, 128..256] {
            let mut asked = Request::new(pb::TxnRequest {
                success: numbers.map(put).collect(),
                ..pb::TxnRequest::default()
            });
            asked.metadata_mut().insert("token", token.parse().unwrap());
            KvClient::new(caller.next()).txn(asked).await.unwrap();
        }
    })
    .await;
}
