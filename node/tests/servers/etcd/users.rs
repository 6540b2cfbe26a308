//! Tests etcd users over gRPC, and the calls for which etcd 3.5.16 requires fewer permissions than Understudy does.

use super::calls::Caller;
use super::json::Poster;
use super::requests::{put, transaction};
use super::run_enabled;
use tonic::{Code, Request};
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::auth_client::AuthClient;
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;

#[tokio::test(flavor = "multi_thread")]
async fn token_is_valid_at_every_node_and_most_calls_need_one() {
    run_enabled(async |addresses| {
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
            let response = poster.call(&format!("{path} {{}}")).await;
            assert!(
                response.contains("user name is empty"),
                "{path}: {response}"
            );
        }

        // A secondary may not know yet that authentication is enabled.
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
            let mut request = Request::new(pb::RangeRequest {
                key: "mortal".into(),
                ..pb::RangeRequest::default()
            });
            request
                .metadata_mut()
                .insert("token", token.parse().unwrap());
            KvClient::new(caller.next()).range(request).await
        };
        for _ in 0..3 {
            get(&token).await.unwrap();
        }
        assert_eq!(
            get("other").await.unwrap_err().code(),
            Code::Unauthenticated
        );
        // The node expires leases although it is not a user.
        super::until("the lease ends", async || {
            (get(&token).await.unwrap().get_ref().count == 0).then_some(())
        })
        .await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_lease_grant_has_no_effect() {
    run_enabled(async |addresses| {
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
        // The lease exists already, and must still expire.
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
    run_enabled(async |addresses| {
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
        let put = |number| put(format!("a{number}").into(), 1);
        // Reading the lease's keys for each put would exceed the read limit of a request.
        for numbers in [0..128, 128..256] {
            let mut request = Request::new(transaction(numbers.map(put).collect()));
            request.metadata_mut().insert("token", token.parse().unwrap());
            KvClient::new(caller.next()).txn(request).await.unwrap();
        }
    })
    .await;
}
