//! Tests the etcd v3 API: the same calls must get the same responses from a real etcd and from Understudy.
//!
//! `calls.txt` has the gRPC calls, and `json.txt` and `users.txt` the HTTP calls, each followed by etcd's response. The
//! calls go to the three nodes in turn. If the program `etcd` is installed, it is called too, which verifies the files.
//! With `UNDERSTUDY_REWRITE=1`, its responses are written into them.

mod calls;
mod failover;
mod framing;
mod http;
mod json;
mod large_deletions;
mod large_ranges;
mod leases;
mod limits;
mod lists;
mod locks;
mod maintenance;
mod oversized_ranges;
mod random;
mod real;
mod reclaim;
mod refusals;
mod requests;
mod responses;
mod sequences;
mod sizes;
mod snapshots;
mod users;
mod watch_scale;
mod watcher;
mod watches;

use crate::nodes::{client, run};
use crate::wait::Wait;
use calls::Caller;
use std::path::Path;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use understudy_client::Client;
use understudy_client::v1::{NamespacePolicy, namespace_policy::Mode};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Replays the calls of a transcript, and returns it with the actual responses.
async fn replay(file: &str, mut call: impl AsyncFnMut(&str) -> String) -> String {
    let mut actual = String::new();
    for line in file.lines().filter(|line| !line.starts_with("    ")) {
        actual += line;
        actual += "\n";
        if !line.is_empty() && !line.starts_with('#') {
            let response = timeout(TIMEOUT, call(line)).await;
            let response = response.unwrap_or_else(|_| panic!("no answer to: {line}"));
            for line in response.lines() {
                actual += &format!("    {line}\n");
            }
        }
    }
    actual
}

/// Panics with all differences at once.
#[track_caller]
fn compare(server: &str, expected: &str, actual: &str) {
    let (mut call, mut differences) = ("", String::new());
    for (expected, actual) in expected.lines().zip(actual.lines()) {
        if !actual.starts_with("    ") {
            call = actual;
        }
        if actual != expected {
            differences += &format!("{call}\n  -{expected}\n  +{actual}\n");
        }
    }
    assert!(
        differences.is_empty(),
        "{server} answers something else:\n{differences}"
    );
    assert_eq!(actual.lines().count(), expected.lines().count(), "{server}");
}

/// Waits for `Some`. The timeout also ends an attempt that hangs.
async fn until<T>(what: &str, poll: impl AsyncFnMut() -> Option<T>) -> T {
    let wait = Wait::every_ms(50, TIMEOUT);
    timeout(TIMEOUT, wait.until(what, poll)).await.expect(what)
}

/// Runs `test` against a cluster whose namespace `etcd` serves. `test` gets the public addresses, the manager's first.
async fn run_enabled(test: impl AsyncFnOnce(&[String; 4])) {
    let policy = NamespacePolicy {
        mode: Mode::InSync.into(),
        shards: 1,
        // As `etcd enable` sets it. A large deletion would push earlier revisions out of the default log.
        log_bytes: 1 << 30,
        ..NamespacePolicy::default()
    };
    Box::pin(run(async |addresses, _| {
        make(&client(addresses).await, policy).await;
        test(addresses).await;
    }))
    .await;
}

async fn make(client: &Client, policy: NamespacePolicy) {
    let cluster = client.cluster();
    let made = cluster.create_namespace("etcd", policy, false).await;
    made.unwrap();
    while client.namespace("etcd").get("x").await.is_err() {
        sleep(Duration::from_millis(20)).await;
    }
}

/// Compares the responses of etcd and of Understudy with a transcript file. `calls` replays the transcript at some
/// servers, and returns it with their responses.
async fn assert_matches_etcd(file: &str, calls: impl AsyncFn(&str, &[String]) -> String) {
    let file = Path::new("tests/servers/etcd").join(file);
    let mut expected = std::fs::read_to_string(&file).unwrap();
    if let Some(etcd) = real::Etcd::start().await {
        let actual = calls(&expected, std::slice::from_ref(&etcd.address)).await;
        if std::env::var_os("UNDERSTUDY_REWRITE").is_some() {
            std::fs::write(&file, &actual).unwrap();
            expected.clone_from(&actual);
        }
        compare("etcd", &expected, &actual);
    }
    run_enabled(async |addresses| {
        compare(
            "Understudy",
            &expected,
            &calls(&expected, &addresses[1..]).await,
        );
    })
    .await;
}

async fn over_http(file: &str, addresses: &[String]) -> String {
    let mut poster = json::Poster::new(addresses);
    replay(file, async |line| poster.call(line).await).await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_is_answered_as_by_etcd() {
    assert_matches_etcd("calls.txt", async |file, addresses| {
        let mut caller = Caller::new(addresses);
        replay(file, async |line| caller.call(line).await).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_over_http_are_answered_as_by_etcd() {
    assert_matches_etcd("json.txt", over_http).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn users_and_roles_are_kept_and_obeyed_as_by_etcd() {
    assert_matches_etcd("users.txt", over_http).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nested_transaction_gets_the_remaining_operation_budget() {
    run_enabled(async |addresses| {
        let mut caller = Caller::new(&addresses[1..]);
        let nested = |ops| format!("txn ? (txn ? {})", "get a;".repeat(ops));
        assert!(caller.call(&nested(127)).await.contains("succeeded"));
        assert!(
            caller
                .call(&nested(128))
                .await
                .ends_with("too many operations in txn request")
        );
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compacted_revision_counts_only_in_the_branch_that_is_chosen() {
    run_enabled(async |addresses| {
        let mut caller = Caller::new(&addresses[1..]);
        for call in ["put a 1", "put a 2", "compact r2"] {
            caller.call(call).await;
        }
        let actual = caller.call("txn ? get a : get a at=r1").await;
        assert!(actual.contains("succeeded"), "{actual}");
        let actual = caller.call("txn ? get a at=r1 : get a").await;
        assert!(actual.ends_with("has been compacted"), "{actual}");
    })
    .await;
}
