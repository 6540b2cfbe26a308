//! A node ends with status 1 when a thread panics that it cannot do without, so that its supervisor starts it again.
//!
//! The program has no way to ask for a panic. A preloaded library, `failing_clock.c`, takes the clock from one thread, which asserts
//! that it has one.

use crate::{plain, real};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tokio::time::sleep;
use understudy_tools::local_cluster::http_get;

const PATIENCE: Duration = Duration::from_secs(60);

/// Ends the process with a test that fails.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn compile_library(folder: &Path) -> PathBuf {
    let (source, library) = (folder.join("clock.c"), folder.join("clock.so"));
    fs::write(&source, include_str!("failing_clock.c")).unwrap();
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-o"])
        .arg(&library)
        .arg(source);
    assert!(cc.status().expect("a C compiler").success());
    library
}

/// Lets that thread of a node panic once the node is ready, and gives the node's last words.
async fn ends_after_a_panic_of(thread: &str) -> String {
    let (cluster, _cluster_folder) = real::cluster(1, 0, &[]).await;
    let folder = tempfile::tempdir().unwrap();
    let (log, fail) = (folder.path().join("log"), folder.path().join("fail"));
    let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let admin = free.local_addr().unwrap();
    drop(free);
    let manager = format!("127.0.0.1:{}", cluster.members()[0].ports.internal);
    let mut node = plain::understudy(&["node", "--name", "n", "--shard-threads", "2"]);
    node.args(["--managers", &manager])
        .args(["--listen-public", "127.0.0.1:0"])
        .args(["--listen-internal", "127.0.0.1:0"])
        .args(["--listen-admin", &admin.to_string()])
        .arg("--data-dir")
        .arg(folder.path().join("node"))
        .env("LD_PRELOAD", compile_library(folder.path()))
        .env("FAILING_CLOCK_THREAD", thread)
        .env("FAILING_CLOCK_FILE", &fail)
        .stdout(Stdio::null())
        .stderr(File::create(&log).unwrap());
    let mut node = Running(node.spawn().unwrap());
    let said = || fs::read_to_string(&log).unwrap();
    let began = Instant::now();
    while !matches!(http_get(admin.port(), "/readyz").await, Ok((200, _))) {
        assert!(began.elapsed() < PATIENCE, "it is not ready: {}", said());
        sleep(Duration::from_millis(20)).await;
    }

    File::create(fail).unwrap();
    let began = Instant::now();
    let ended = loop {
        if let Some(ended) = node.0.try_wait().unwrap() {
            break ended;
        }
        assert!(began.elapsed() < PATIENCE, "it runs on: {}", said());
        sleep(Duration::from_millis(20)).await;
    };
    let said = said();
    assert_eq!(ended.code(), Some(1), "{said}");
    let panicked = format!("thread '{thread}' panicked");
    assert!(said.contains(&panicked), "{said}");
    said
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_node_ends_when_one_of_its_data_threads_panics() {
    let said = ends_after_a_panic_of("data-1").await;
    assert!(said.contains("of its shards has panicked"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_node_ends_when_the_thread_that_writes_its_store_panics() {
    let said = ends_after_a_panic_of("writer").await;
    assert!(said.contains("writes its store has panicked"), "{said}");
}
