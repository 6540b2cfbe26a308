//! Tests calls, watches and leases while the primary changes, and after a forced promotion has rolled revisions back.

use super::calls::Caller;
use super::json::Poster;
use super::watcher::{Watcher, everything};
use super::{TIMEOUT, make, run_enabled, until};
use crate::nodes::{client, manager_config, policy, process};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, LocalSet, spawn_blocking, spawn_local};
use tokio::time::{sleep, timeout};
use understudy_client::Client;
use understudy_client::check::op_key;
use understudy_client::v1::{NamespacePolicy, ShardInfo, namespace_policy::Mode};
use understudy_etcd::TOMBSTONES;
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::{
    CompactionRequest, RangeRequest, WatchCreateRequest,
};
use understudy_etcd::messages::mvccpb::Event;
use understudy_etcd::messages::mvccpb::event::EventType;
use understudy_managers::manager;
use understudy_runtime::config::NodeConfig;
use understudy_runtime::process::Stopper;
use understudy_server::data_node;

/// Waits until the shard has this many secondaries, and returns it.
async fn shard(client: &Client, secondaries: usize) -> ShardInfo {
    until("all copies are there", async || {
        let shard = client
            .cluster()
            .shards(Some("etcd"))
            .await
            .ok()?
            .shards
            .pop()?;
        (shard.secondaries.len() == secondaries).then_some(shard)
    })
    .await
}

/// Retries a call until it does not time out. Also returns whether an attempt timed out, as one may on a busy machine.
async fn call_with_retry(caller: &mut Caller, call: &str) -> (String, bool) {
    let mut has_timed_out = false;
    loop {
        match caller.call(call).await {
            response if response.ends_with("request timed out") => has_timed_out = true,
            response => return (response, has_timed_out),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_watches_and_leases_survive_primary_changes() {
    run_enabled(async |addresses| {
        let client = client(&addresses[..]).await;
        let mut caller = Caller::new(&addresses[1..]);
        let key = || WatchCreateRequest {
            key: "n".into(),
            ..WatchCreateRequest::default()
        };
        let mut watchers = Vec::new();
        for _ in 0..3 {
            watchers.push(Watcher::begin(caller.next(), key()).await.0);
        }
        for call in [
            "grant 1 30",
            "put kept v lease=1",
            "grant 2 3",
            "put mortal v lease=2",
        ] {
            caller.call(call).await;
        }
        let is_done = AtomicBool::new(false);
        let changing = async {
            for _ in 0..4 {
                let before = shard(&client, 2).await;
                let to = Some(before.secondaries[0]);
                until("the primary moves", async || {
                    let _ = client.cluster().transfer("etcd", 0, to).await;
                    (shard(&client, 2).await.epoch > before.epoch).then_some(())
                })
                .await;
                sleep(Duration::from_millis(200)).await;
            }
            is_done.store(true, Relaxed);
        };
        let writing = async {
            let mut puts = 0;
            while !is_done.load(Relaxed) || !caller.call("get mortal").await.ends_with("0 of 0") {
                // This put would fail if the previous one had run twice, or not at all.
                let put = format!("txn version n = {puts} ? put n {puts}");
                let (response, may_have_run) = call_with_retry(&mut caller, &put).await;
                assert!(response.contains("succeeded") || may_have_run, "{response}");
                puts += 1;
                assert_eq!(
                    call_with_retry(&mut caller, "renew 1").await.0,
                    "lease 1 for 30 s"
                );
            }
            puts
        };
        let ((), puts) = timeout(2 * TIMEOUT, async { tokio::join!(changing, writing) })
            .await
            .unwrap();
        assert!(caller.call("get kept").await.contains("1 of 1"));
        caller.call("put last v").await;
        let last = caller
            .revisions
            .parse(&format!("r{}", caller.revisions.writes()));
        for mut watcher in watchers {
            let events = watcher.until_progress(last).await.into_iter();
            let versions: Vec<i64> = events.map(|(_, event)| event.kv.unwrap().version).collect();
            assert_eq!(versions, (1..=puts).collect::<Vec<_>>());
        }
    })
    .await;
}

/// A node that can be stopped. It has its own runtime, so that none of its tasks outlives it.
struct Running {
    name: String,
    address: String,
    stopper: Stopper,
    ended: JoinHandle<()>,
}

impl Running {
    async fn start(data_dir: PathBuf, managers: &str, name: &str) -> Running {
        let config = NodeConfig {
            name: name.to_string(),
            data_dir,
            managers: vec![managers.to_string()],
            shutdown_timeout_ms: 1_000,
            ..NodeConfig::default()
        };
        let (sender, receiver) = oneshot::channel();
        let ended = spawn_blocking(move || {
            Runtime::new().unwrap().block_on(async {
                let (process, stopper) = process().await;
                assert!(
                    sender
                        .send((process.bound.public.to_string(), stopper))
                        .is_ok()
                );
                data_node::run(config, process).await.unwrap();
            });
        });
        let (address, stopper) = receiver.await.unwrap();
        Running {
            name: name.to_string(),
            address,
            stopper,
            ended,
        }
    }

    async fn stop(mut self) {
        self.stopper.stop();
        (&mut self.ended).await.unwrap();
    }
}

/// Stops the node, because a failing test would otherwise wait for it.
impl Drop for Running {
    fn drop(&mut self) {
        self.stopper.stop();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_promotion_ends_watches_and_never_repeats_a_large_deletion() {
    LocalSet::new()
        .run_until(Box::pin(forced_promotion()))
        .await;
}

/// Runs a command, and returns its output and its messages.
async fn command(manager: &str, line: &str) -> String {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_understudy"));
    command
        .args(line.split(' '))
        .env("UNDERSTUDY_ENDPOINTS", manager);
    let output = command.output().await.unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

async fn forced_promotion() {
    let dir = tempfile::tempdir().unwrap();
    let (managing, stop_manager) = process().await;
    let internal = managing.bound.internal.to_string();
    let public = managing.bound.public.to_string();
    let config = manager_config(dir.path(), managing.bound);
    let managed = spawn_local(manager::run(config, managing));
    let client = client(std::slice::from_ref(&public)).await;
    let cluster = client.cluster();
    let start = async |name: &str| Running::start(dir.path().join(name), &internal, name).await;
    let mut nodes = vec![start("n1").await, start("n2").await];
    let listed = until("both are there", async || {
        Some(cluster.nodes().await.ok()?.nodes).filter(|nodes| nodes.len() == 2)
    })
    .await;
    let policy = NamespacePolicy {
        mode: Mode::InSync.into(),
        min_in_sync: 1,
        ..policy(1, 2)
    };
    make(&client, policy).await;
    let placed = shard(&client, 1).await;
    let behind = placed.secondaries[0];
    let behind_name = &listed.iter().find(|node| node.node == behind).unwrap().name;
    nodes.sort_by_key(|node| node.name == *behind_name);
    let [primary, secondary] = <[Running; 2]>::try_from(nodes).ok().unwrap();

    // This node has no replica, so it outlives both others.
    let beside = start("n3").await;
    let mut caller = Caller::new(std::slice::from_ref(&beside.address));
    until("it serves", async || {
        caller.call("put a 1").await.ends_with("put").then_some(())
    })
    .await;
    let (mut watcher, _) = Watcher::begin(caller.next(), everything()).await;
    secondary.stop().await;
    for _ in 0..20 {
        assert!(caller.call("put a lost").await.ends_with("put"));
    }
    let lost = caller.revisions.parse("r21");
    assert_eq!(watcher.until_progress(lost).await.len(), 20);
    caller.call("put login lost").await;
    // The large read makes the deletion write a range tombstone, which the promotion cuts off.
    caller
        .call(&format!("put p1 {}", "v".repeat(1_200_000)))
        .await;
    caller.call("txn ? get p q only=keys; delete p q").await;
    assert_eq!(
        watcher
            .until_progress(caller.revisions.parse("r24"))
            .await
            .len(),
        3
    );
    let primary_name = primary.name.clone();
    primary.stop().await;
    // A directory stays locked as long as its OS process lives, so the node restarts from a copy.
    let restart = async |name: &str| {
        let copy = dir.path().join(format!("{name}-copy"));
        let copied = Command::new("cp")
            .arg("-r")
            .args([&dir.path().join(name), &copy])
            .status();
        assert!(copied.unwrap().success());
        Running::start(copy, &internal, name).await
    };
    let secondary = restart(behind_name).await;
    // Meanwhile the replica serves its stale data to serializable reads.
    let mut poster = Poster::new(std::slice::from_ref(&secondary.address));
    let stale = r#"kv/range {"key":<a>,"range_end":<b>,"serializable":true}"#;
    until("the copy answers", async || {
        poster.call(stale).await.contains("<1>").then_some(())
    })
    .await;
    until("it is promoted", async || {
        let shown = cluster
            .show_promotion("etcd", 0, behind, None, 0)
            .await
            .ok()?;
        let stopped = Some((shown.primary, shown.primary_incarnation));
        cluster
            .force_promotion("etcd", 0, behind, &shown.state, stopped)
            .await
            .ok()
    })
    .await;

    let ended = watcher.next().await;
    assert!(ended.canceled && ended.compact_revision > 0, "{ended:?}");
    // So does the watch of a client that resumes from the last revision that it saw.
    watcher
        .create(WatchCreateRequest {
            start_revision: lost + 1,
            ..everything()
        })
        .await;
    assert!(watcher.next().await.compact_revision > 0);
    // A client that reads again can continue.
    assert!(caller.call("get a").await.contains("a=1,"));
    watcher.create(everything()).await;
    caller.call("put a 2").await;
    let written = watcher.next().await.events.remove(0).kv.unwrap();
    assert_eq!(written.value, "2");
    // No revision repeats, so a client that returns after many new writes notices the rollback too.
    assert!(written.mod_revision > lost + 10, "{written:?}");
    for _ in 0..30 {
        caller.call("put b new").await;
    }
    let server = caller.next();
    let resume = async |start_revision| {
        let request = WatchCreateRequest {
            start_revision,
            ..everything()
        };
        Watcher::begin(server.clone(), request).await.0.next().await
    };
    let cancelled = resume(lost + 1).await;
    assert!(cancelled.canceled && cancelled.events.is_empty());
    assert!(!resume(cancelled.compact_revision).await.events.is_empty());
    // The new revisions have their history, and can be compacted.
    let replayed = resume(written.mod_revision).await.events.remove(0);
    assert_eq!(replayed.kv.as_ref(), Some(&written));
    let mut kv = KvClient::new(caller.next());
    let at = |revision| RangeRequest {
        key: "a".into(),
        range_end: "c".into(),
        revision,
        ..RangeRequest::default()
    };
    let old = kv.range(at(written.mod_revision)).await.unwrap();
    assert_eq!(old.into_inner().kvs, std::slice::from_ref(&written));
    let compaction = CompactionRequest {
        revision: written.mod_revision + 1,
        physical: false,
    };
    let refused = kv.range(at(lost)).await.unwrap_err();
    assert!(refused.message().contains("compacted"));
    kv.compact(compaction).await.unwrap();
    let refused = kv.range(at(written.mod_revision)).await.unwrap_err();
    assert!(refused.message().contains("compacted"));

    // The tombstone returns with the old primary, and must not delete what was written since.
    caller.call("put p2 kept").await;
    // This deletion finds nothing, and still keeps the orphaned put from being applied.
    caller.call("delete login").await;
    let primary = restart(&primary_name).await;
    until("the orphans are decided", async || {
        let shard = cluster.shards(Some("etcd")).await.ok()?.shards.pop()?;
        shard.open_cuts.is_empty().then_some(())
    })
    .await;
    let login = caller.call("get login").await;
    assert!(!login.contains("lost"), "{login}");
    // An operator cannot take the tombstone either.
    let namespace = client.namespace("etcd");
    let page = namespace.conflicts().next_page().await.unwrap().unwrap();
    let mut refused = 0;
    for summary in page.conflicts {
        let conflict = namespace.conflict(summary.id).await.unwrap();
        let mut written = conflict.cut_off.ops.iter().filter_map(op_key);
        if written.any(|key| key == TOMBSTONES) {
            let taken = namespace.take(&conflict).unwrap().send().await;
            let error = taken.unwrap_err().to_string();
            assert!(error.contains("only the etcd API"), "{error}");
            refused += 1;
        }
    }
    assert!(refused > 0);
    let taken = command(&public, "conflicts resolve --all --take -n etcd").await;
    assert!(taken.contains("with --keep"), "{taken}");
    assert!(!taken.contains("were skipped"), "{taken}");
    // An export omits the tombstones, because an import of them would be refused.
    caller
        .call(&format!("put x1 {}", "v".repeat(1_200_000)))
        .await;
    let before = caller.call("txn ? get x y only=keys; delete x y").await;
    assert!(
        namespace.get(TOMBSTONES).await.unwrap().is_some(),
        "{before}"
    );
    let exported = command(&public, "export --encoding hex fe64 -n etcd").await;
    assert!(exported.starts_with("0 objects"), "{exported}");
    let found = caller.call("get p2").await;
    assert!(found.contains("p2=kept"), "{found}");
    // The events also show a tombstone that its own cut-off sweep has removed again.
    caller.call("put z last").await;
    let mut events = Vec::<Event>::new();
    while events
        .last()
        .is_none_or(|it| it.kv.as_ref().unwrap().key != "z")
    {
        events.extend(watcher.next().await.events);
    }
    events.retain(|it| it.kv.as_ref().unwrap().key != "x1");
    assert!(events.iter().all(|it| it.r#type() == EventType::Put));
    assert!(namespace.delete_prefix_in_batches("").all().await.unwrap() > 0);

    tokio::join!(beside.stop(), secondary.stop(), primary.stop());
    stop_manager.stop();
    managed.await.unwrap().unwrap();
}
