//! Backs up a cluster under load and destroys it. A cluster with another number of nodes, restored from the backup,
//! must continue where the old one stopped.

mod chains;
mod clocks;
mod consistent_export;
mod expiry;
mod holds;
mod interrupted;
mod one_namespace;
mod since;
mod transactions;
mod trouble;

use crate::polling::{Polling, pause};
use crate::run_cli::{Ended, ask};
use crate::{cluster, serving};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use understudy_client::{Class, Client, Error, Namespace, RequestId, Written};
use understudy_devcluster::local_cluster::MemberRole;
use understudy_devcluster::local_cluster::ready::{START_TIMEOUT, control_client, wait_healthy};
use understudy_proto::v1::NamespacePolicy;
use understudy_proto::v1::get_outcome_response::found::Where;
use understudy_proto::v1::namespace_policy::Mode;

const NAMESPACES: [(&str, Mode); 2] = [("lazy", Mode::Lazy), ("strict", Mode::InSync)];
const KEYS: usize = 200;
/// The number of requests that one client sends, and the number of outcomes that a shard keeps.
const COUNTED: i64 = 200;
const REMEMBERED: u32 = 32;

async fn run(endpoints: &[String], args: &[&str]) -> Ended {
    let endpoints = endpoints.join(",");
    let args: Vec<String> = args.iter().map(ToString::to_string).collect();
    let task = tokio::task::spawn_blocking(move || {
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        ask(&endpoints, &args, b"")
    });
    task.await.unwrap()
}

async fn create_namespace(client: &Client, name: &str, mode: Mode) {
    let policy = NamespacePolicy {
        mode: mode.into(),
        min_in_sync: 2,
        dedup_entries: REMEMBERED,
        ..serving::policy(3, 2)
    };
    serving::start_creating(client, name, policy).await;
}

/// Returns whether this write gets its own session. The servers keep its outcome, because the session never confirms
/// the response.
fn is_kept(number: usize) -> bool {
    number.is_multiple_of(37)
}

/// Writes all keys, each with itself as the value. Returns the namespace, key and result of every write.
async fn fill(client: &Client) -> Vec<(&'static str, String, Written)> {
    let mut written = Vec::new();
    for (name, _) in NAMESPACES {
        let objects = client.namespace(name);
        for number in 0..KEYS {
            let key = format!("k{number}");
            let mut put = objects.put(key.clone(), key.clone());
            if is_kept(number) {
                put = put.request_id(client.new_session().next_request_id());
            }
            written.push((name, key, put.send().await.unwrap()));
        }
    }
    written
}

async fn add(objects: &Namespace, id: RequestId) -> Result<bool, Error> {
    let written = objects.add("count", "", 1).request_id(id).send().await?;
    Ok(written.duplicate)
}

/// Increments a counter until the outcome of the first request has expired. Returns the first and the last request id.
async fn count(client: &Client, name: &str) -> (RequestId, RequestId) {
    let (objects, session) = (client.namespace(name), client.new_session());
    let first = session.next_request_id();
    add(&objects, first).await.unwrap();
    let mut last = first;
    for _ in 1..COUNTED {
        last = session.next_request_id();
        add(&objects, last).await.unwrap();
    }
    let polling = Polling::every_ms(100, START_TIMEOUT);
    loop {
        let found = objects.outcome(first).send().await.unwrap().found;
        if found.iter().any(|trace| trace.place == Where::Expired) {
            return (first, last);
        }
        pause!(polling, "{name} forgets {first}");
    }
}

/// Asserts that neither request runs again: the first is refused as expired, and the last is a duplicate.
async fn check_counted(client: &Client, name: &str, (first, last): (RequestId, RequestId)) {
    let objects = client.namespace(name);
    let refused = add(&objects, first).await;
    assert!(
        matches!(refused, Err(Error::Expired { .. })),
        "{name}: {refused:?}"
    );
    assert!(add(&objects, last).await.unwrap(), "{name}: {last} ran");
    let count = objects.get("count").await.unwrap().unwrap();
    assert_eq!(count.counter(""), Some(COUNTED), "{name}");
}

/// Writes other keys until `stop` is set.
async fn load(client: Client, stop: Arc<AtomicBool>) -> u64 {
    let objects = client.namespace("lazy");
    let mut count = 0;
    while !stop.load(Relaxed) {
        let key = format!("load/{}", count % 1_000);
        objects.put(key, "x".repeat(500)).send().await.unwrap();
        count += 1;
    }
    count
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn lost_cluster_is_restored_from_its_backup() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("monday");
    let backup_path = backup.to_str().unwrap();

    let (cluster, old_dir) = cluster::cluster(1, 3, &[]).await;
    let endpoints = cluster.endpoints();
    let client = control_client(endpoints.clone()).await.unwrap();
    for (name, mode) in NAMESPACES {
        create_namespace(&client, name, mode).await;
    }
    wait_healthy(&client, 3, START_TIMEOUT).await.unwrap();
    let written = fill(&client).await;
    let counted = [count(&client, "lazy").await, count(&client, "strict").await];
    let stop = Arc::new(AtomicBool::new(false));
    let loading = tokio::spawn(load(client.clone(), stop.clone()));
    let made = run(&endpoints, &["backup", "create", backup_path]).await;
    stop.store(true, Relaxed);
    assert!(loading.await.unwrap() > 0);
    assert_eq!(made.status, 0, "{}", made.stderr);
    let again = run(&endpoints, &["backup", "create", backup_path]).await;
    assert_eq!(again.status, 2);
    assert!(again.stderr.contains("is not empty"), "{}", again.stderr);
    let since = client.namespace("lazy").put("k0", "since").send().await;
    let since = since.unwrap();
    let refused = run(&endpoints, &["restore", backup_path]).await;
    assert_eq!((refused.status, refused.stderr.lines().count()), (1, 1));
    assert!(refused.stderr.contains("has data"), "{}", refused.stderr);
    check_nothing_is_removed(&client).await;
    drop((client, cluster, old_dir));

    let (mut cluster, _dir) = cluster::cluster(1, 2, &[]).await;
    let endpoints = cluster.endpoints();
    check_damage(&endpoints, &backup).await;
    let verified = run(&[], &["backup", "verify", backup_path]).await;
    assert_eq!(verified.status, 0, "{}", verified.stderr);
    let restored = run(&endpoints, &["restore", backup_path]).await;
    assert_eq!(restored.status, 0, "{}", restored.stderr);

    let client = control_client(endpoints).await.unwrap();
    for (name, key, was) in &written {
        let objects = client.namespace(name);
        let found = objects.get(key.clone()).await.unwrap().unwrap();
        assert_eq!(found.value().unwrap(), key.as_bytes());
        assert_eq!(found.pair, was.pair, "{name} {key}");
    }
    // A client that never got its responses retries. A client that saw a write after the backup gets a fork error.
    let kept = written.iter().enumerate();
    for (_, (name, key, was)) in kept.filter(|(at, _)| is_kept(at % KEYS)) {
        let objects = client.namespace(name);
        let again = objects
            .put(key.clone(), key.clone())
            .request_id(was.request_id);
        let again = again.send().await.unwrap();
        assert!(
            again.duplicate && again.pair == was.pair,
            "{name} {key}: {again:?}"
        );
    }
    let lazy = client.namespace("lazy");
    let forked = lazy.get("k0").token(since.pair).await.unwrap_err();
    assert_eq!(forked.class(), Class::Forked, "{forked}");
    for (name, _) in NAMESPACES {
        let objects = client.namespace(name);
        let new = objects.put("k0", "new").send().await.unwrap();
        assert!(new.pair.epoch.0 > 1 << 32, "{new:?}");
    }
    wait_healthy(&client, 2, START_TIMEOUT).await.unwrap();
    check_counted(&client, "lazy", counted[0]).await;
    check_counted(&client, "strict", counted[1]).await;
    let nodes = serving::names(&cluster, MemberRole::Node);
    for node in &nodes {
        cluster.kill(node).await.unwrap();
        // Only `lazy` is checked, because `strict` waits for its second replica.
        check_counted(&client, "lazy", counted[0]).await;
        serving::restart(&mut cluster, node, START_TIMEOUT).await;
        wait_healthy(&client, 2, START_TIMEOUT).await.unwrap();
        check_counted(&client, "strict", counted[1]).await;
    }
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

/// Asserts that a node refuses to clear its store for a restore while namespaces exist, whichever client requests it.
async fn check_nothing_is_removed(client: &Client) {
    let cluster = client.cluster();
    for node in cluster.nodes().await.unwrap().nodes {
        let refused = cluster.prepare_restore(&node.inside_address, 1).await;
        assert_eq!(refused.unwrap_err().class(), Class::Refused);
    }
    for (name, _) in NAMESPACES {
        let found = client.namespace(name).get("k1").await.unwrap();
        assert!(found.is_some(), "{name}");
    }
}

/// Asserts that a corrupt backup is refused with one line, before any request to the cluster.
async fn check_damage(endpoints: &[String], backup: &Path) {
    let backup_path = backup.to_str().unwrap();
    let tables = backup.join("tables");
    let intact = std::fs::read(&tables).unwrap();
    std::fs::write(&tables, &intact[..intact.len() - 1]).unwrap();
    for verb in [
        &["backup", "verify", backup_path][..],
        &["restore", backup_path],
    ] {
        let ended = run(endpoints, verb).await;
        assert_eq!((ended.status, ended.stderr.lines().count()), (2, 1));
        assert!(ended.stderr.contains("is truncated"), "{}", ended.stderr);
    }
    std::fs::write(&tables, intact).unwrap();
}
