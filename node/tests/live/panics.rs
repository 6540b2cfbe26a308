//! Tests that a node exits with status 1 when an essential thread panics, so that its supervisor restarts it.
//!
//! The program has no hook for a panic. A preloaded library, `failing_clock.c`, makes the clock fail for one thread,
//! which asserts that the clock works.

use crate::polling::{Polling, pause};
use crate::running::Running;
use crate::{cluster, plain, preload};
use std::fs::{self, File};
use std::process::Stdio;
use std::time::Duration;
use understudy_devcluster::local_cluster::free_ports;
use understudy_devcluster::local_cluster::http_get;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Makes that thread of a node panic once the node is ready, and returns the node's log.
async fn ends_after_a_panic_of(thread: &str) -> String {
    let (cluster, _cluster_dir) = cluster::cluster(1, 0, &[]).await;
    let dir = tempfile::tempdir().unwrap();
    let (log, fail) = (dir.path().join("log"), dir.path().join("fail"));
    let admin = std::net::SocketAddr::from(([127, 0, 0, 1], free_ports(1).unwrap()[0].admin));
    let manager = format!("127.0.0.1:{}", cluster.members()[0].ports.internal);
    let mut node = plain::understudy(&["node", "--name", "n", "--shard-threads", "2"]);
    node.args(["--managers", &manager])
        .args(["--listen-public", "127.0.0.1:0"])
        .args(["--listen-internal", "127.0.0.1:0"])
        .args(["--listen-admin", &admin.to_string()])
        .arg("--data-dir")
        .arg(dir.path().join("node"))
        .env(
            "LD_PRELOAD",
            preload::compile(include_str!("failing_clock.c"), dir.path()),
        )
        .env("FAILING_CLOCK_THREAD", thread)
        .env("FAILING_CLOCK_FILE", &fail)
        .stdout(Stdio::null())
        .stderr(File::create(&log).unwrap());
    let mut node = Running(node.spawn().unwrap());
    let read_log = || fs::read_to_string(&log).unwrap();
    let polling = Polling::every_ms(20, TIMEOUT);
    while !matches!(http_get(admin.port(), "/readyz").await, Ok((200, _))) {
        pause!(polling, "it is not ready: {}", read_log());
    }

    File::create(fail).unwrap();
    let polling = Polling::every_ms(20, TIMEOUT);
    let ended = loop {
        if let Some(ended) = node.0.try_wait().unwrap() {
            break ended;
        }
        pause!(polling, "it runs on: {}", read_log());
    };
    let output = read_log();
    assert_eq!(ended.code(), Some(1), "{output}");
    let panicked = format!("thread '{thread}' panicked");
    assert!(output.contains(&panicked), "{output}");
    output
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_node_ends_when_one_of_its_data_threads_panics() {
    let output = ends_after_a_panic_of("data-1").await;
    assert!(output.contains("a data thread has panicked"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_node_ends_when_the_thread_that_writes_its_store_panics() {
    let output = ends_after_a_panic_of("writer").await;
    assert!(output.contains("writer thread has panicked"), "{output}");
}
