//! Tests requests that etcd would accept but Understudy cannot. Each gets a one-line error that says what to do.

use super::calls::Caller;
use super::{make, run_enabled};
use crate::nodes::{client, run};
use understudy_client::v1::{NamespacePolicy, namespace_policy::Mode};

async fn assert_refused(caller: &mut Caller, calls: &[&str], with: &str) {
    for call in calls {
        let response = caller.call(call).await;
        let is_refusal = response.starts_with("refused") && response.contains(with);
        assert!(
            is_refusal && response.lines().count() == 1,
            "{call:.40}: {response:.300}"
        );
    }
}

const CALLS: [&str; 6] = [
    "get a",
    "get a b",
    "get a at=r1",
    "put a 1",
    "grant 1 5",
    "leases",
];

#[tokio::test(flavor = "multi_thread")]
async fn namespace_that_is_lazy_or_has_several_shards_is_refused() {
    for (mode, shards) in [(Mode::Lazy, 1), (Mode::InSync, 2)] {
        run(async |addresses, _| {
            let mode = mode.into();
            let policy = NamespacePolicy {
                mode,
                shards,
                ..NamespacePolicy::default()
            };
            make(&client(&addresses[..]).await, policy).await;
            assert_refused(
                &mut Caller::new(&addresses[1..]),
                &CALLS,
                "delete it, and make it with `understudy etcd enable`",
            )
            .await;
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn counters_and_oversized_requests_are_refused() {
    run_enabled(async |addresses| {
        let mut caller = Caller::new(&addresses[1..]);
        let client = client(&addresses[..]).await;
        client.namespace("etcd").add("a", "", 1).await.unwrap();
        assert_refused(&mut caller, &["get a", "get a b", "put a 1"], "a counter").await;
        let (key, value) = ("k".repeat(5_000), "v".repeat(1_600_000));
        let large = [
            format!("get {key}"),
            format!("put {key} 1"),
            format!("put k {value}"),
        ];
        let large = large.each_ref().map(String::as_str);
        assert_refused(
            &mut caller,
            &large,
            "code 3: etcdserver: request is too large",
        )
        .await;
    })
    .await;
}
