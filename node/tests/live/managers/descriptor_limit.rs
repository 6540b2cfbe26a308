//! Tests a start that runs out of file descriptors. The process must exit so that its supervisor restarts it.

use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};
use understudy_devcluster::local_cluster::free_ports;
use understudy_devcluster::local_cluster::http_get;

const TIMEOUT: Duration = Duration::from_secs(60);
/// With more descriptors every process starts. With fewer, none can open its ports.
const FILES: std::ops::Range<u32> = 13..27;

/// Returns a manager command that is limited to `files` open files.
fn start(files: &str, data: &Path, admin: u16) -> Command {
    let binary = env!("CARGO_BIN_EXE_understudy");
    let mut command = Command::new("sh");
    let limited = format!("ulimit -n {files}; exec \"$0\" \"$@\"");
    command.args(["-c", &limited, binary, "manager", "--id", "1"]);
    command.args(["--initial-managers", "1@127.0.0.1:1"]);
    let ports = [
        ("--listen-public", 0),
        ("--listen-internal", 0),
        ("--listen-admin", admin),
    ];
    for (flag, port) in ports {
        command.args([flag, &format!("127.0.0.1:{port}")]);
    }
    command.arg("--data-dir").arg(data);
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn start_without_enough_descriptors_fails_temporarily_and_corrupts_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("manager");
    let mut failed = 0;
    for files in FILES {
        let mut process = start(&files.to_string(), &data, 0).spawn().unwrap();
        let began = Instant::now();
        let ended = loop {
            let ended = process.try_wait().unwrap();
            if ended.is_some() || began.elapsed() > Duration::from_secs(2) {
                break ended;
            }
            sleep(Duration::from_millis(10));
        };
        match ended {
            // Status 3 would mean that the operator has to intervene.
            Some(ended) => assert_eq!(ended.code(), Some(1), "with {files} files"),
            None => {
                process.kill().unwrap();
                process.wait().unwrap();
            }
        }
        failed += u32::from(ended.is_some());
    }
    assert!(failed > 5, "{failed} starts met the limit");

    let port = free_ports(1).unwrap()[0].admin;
    let mut process = start("1024", &data, port).spawn().unwrap();
    let began = Instant::now();
    while !matches!(http_get(port, "/readyz").await, Ok((200, _))) {
        assert!(began.elapsed() < TIMEOUT, "it does not start any more");
        sleep(Duration::from_millis(20));
    }
    process.kill().unwrap();
    process.wait().unwrap();
}
