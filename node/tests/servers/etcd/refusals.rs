//! What an etcd would take and Understudy cannot: one line says what to do.

use super::calls::Caller;
use super::{enable, make, native};
use crate::nodes::run;
use understudy_client::v1::{NamespacePolicy, namespace_policy::Mode};

async fn is_refused(caller: &mut Caller, calls: &[&str], with: &str) {
    for call in calls {
        let told = caller.call(call).await;
        let is_told = told.starts_with("refused") && told.contains(with);
        assert!(
            is_told && told.lines().count() == 1,
            "{call:.40}: {told:.300}"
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
async fn a_namespace_without_one_order_on_several_disks_is_refused() {
    for (mode, shards) in [(Mode::Lazy, 1), (Mode::InSync, 2)] {
        let folder = tempfile::tempdir().unwrap();
        run(folder.path(), async |addresses, _| {
            let mode = mode.into();
            let policy = NamespacePolicy {
                mode,
                shards,
                ..NamespacePolicy::default()
            };
            make(&native(&addresses[..]).await, policy).await;
            is_refused(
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
async fn counters_and_what_is_too_large_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |addresses, _| {
        enable(&addresses[..]).await;
        let mut caller = Caller::new(&addresses[1..]);
        let client = native(&addresses[..]).await;
        client.namespace("etcd").add("a", "", 1).await.unwrap();
        is_refused(&mut caller, &["get a", "get a b", "put a 1"], "a counter").await;
        let (key, value) = ("k".repeat(5_000), "v".repeat(1_100_000));
        let large = [
            format!("get {key}"),
            format!("put {key} 1"),
            format!("put k {value}"),
        ];
        let large = large.each_ref().map(String::as_str);
        is_refused(
            &mut caller,
            &large,
            "code 3: etcdserver: request is too large",
        )
        .await;
    })
    .await;
}
