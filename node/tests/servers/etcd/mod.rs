//! Programs that speak etcd v3: the same calls at a real etcd and here, with the same answers.
//!
//! `calls.txt` has the calls, `json.txt` and `users.txt` those over HTTP, and below each what etcd answers. Here any of three nodes is asked. Where there is a program `etcd`, it is asked
//! as well, so that the file tells the truth; with `UNDERSTUDY_REWRITE=1` its answers are written into it.

mod answers;
mod calls;
mod failover;
mod json;
mod limits;
mod lists;
mod locks;
mod maintenance;
mod random;
mod real;
mod refusals;
mod sequences;
mod users;
mod watcher;
mod watches;

use crate::nodes::run;
use calls::Caller;
use std::path::Path;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use understudy_client::v1::{NamespacePolicy, namespace_policy::Mode};
use understudy_client::{Client, Settings};

const PATIENCE: Duration = Duration::from_secs(60);

/// The file with what these servers answer.
async fn told_anew(file: &str, mut call: impl AsyncFnMut(&str) -> String) -> String {
    let mut told = String::new();
    for line in file.lines().filter(|line| !line.starts_with("    ")) {
        told += line;
        told += "\n";
        if !line.is_empty() && !line.starts_with('#') {
            let answer = timeout(PATIENCE, call(line)).await;
            let answer = answer.unwrap_or_else(|_| panic!("no answer to: {line}"));
            for line in answer.lines() {
                told += &format!("    {line}\n");
            }
        }
    }
    told
}

/// Tells of every difference at once.
#[track_caller]
fn compare(who: &str, expected: &str, told: &str) {
    let (mut call, mut differences) = ("", String::new());
    for (expected, told) in expected.lines().zip(told.lines()) {
        if !told.starts_with("    ") {
            call = told;
        }
        if told != expected {
            differences += &format!("{call}\n  -{expected}\n  +{told}\n");
        }
    }
    assert!(
        differences.is_empty(),
        "{who} answers something else:\n{differences}"
    );
    assert_eq!(told.lines().count(), expected.lines().count(), "{who}");
}

async fn until<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    let found = async {
        loop {
            match look().await {
                Some(found) => return found,
                None => sleep(Duration::from_millis(50)).await,
            }
        }
    };
    timeout(PATIENCE, found).await.expect(what)
}

async fn native(addresses: &[String]) -> Client {
    let settings = Settings {
        deadline: PATIENCE,
        ..Settings::default()
    };
    let servers: Vec<String> = addresses.iter().map(|a| format!("http://{a}")).collect();
    Client::connect_with(servers, settings).await.unwrap()
}

/// Makes the namespace, and waits until it answers.
async fn enable(addresses: &[String]) {
    let policy = NamespacePolicy {
        mode: Mode::InSync.into(),
        shards: 1,
        ..NamespacePolicy::default()
    };
    make(&native(addresses).await, policy).await;
}

async fn make(client: &Client, policy: NamespacePolicy) {
    let cluster = client.cluster();
    let made = cluster.create_namespace("etcd", policy, false).await;
    made.unwrap();
    while client.namespace("etcd").get("x").await.is_err() {
        sleep(Duration::from_millis(20)).await;
    }
}

/// `calls`: makes those of the file at these servers, and gives it with their answers.
async fn is_answered_as_by_etcd(file: &str, calls: impl AsyncFn(&str, &[String]) -> String) {
    let file = Path::new("tests/servers/etcd").join(file);
    let mut expected = std::fs::read_to_string(&file).unwrap();
    match real::Etcd::start().await {
        None => println!("there is no etcd 3.5 here, so only the recorded answers are compared"),
        Some(etcd) => {
            let told = calls(&expected, std::slice::from_ref(&etcd.address)).await;
            if std::env::var_os("UNDERSTUDY_REWRITE").is_some() {
                std::fs::write(&file, &told).unwrap();
                expected.clone_from(&told);
            }
            compare("etcd", &expected, &told);
        }
    }
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |addresses, _| {
        enable(&addresses[..]).await;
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
    told_anew(file, async |line| poster.call(line).await).await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_is_answered_as_by_etcd() {
    is_answered_as_by_etcd("calls.txt", async |file, addresses| {
        let mut caller = Caller::new(addresses);
        told_anew(file, async |line| caller.call(line).await).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_over_http_are_answered_as_by_etcd() {
    is_answered_as_by_etcd("json.txt", over_http).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn users_and_roles_are_kept_and_obeyed_as_by_etcd() {
    is_answered_as_by_etcd("users.txt", over_http).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_inside_another_has_the_operations_that_this_one_left() {
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |addresses, _| {
        enable(&addresses[..]).await;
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
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |addresses, _| {
        enable(&addresses[..]).await;
        let mut caller = Caller::new(&addresses[1..]);
        for call in ["put a 1", "put a 2", "compact r2"] {
            caller.call(call).await;
        }
        let told = caller.call("txn ? get a : get a at=r1").await;
        assert!(told.contains("succeeded"), "{told}");
        let told = caller.call("txn ? get a at=r1 : get a").await;
        assert!(told.ends_with("has been compacted"), "{told}");
    })
    .await;
}
