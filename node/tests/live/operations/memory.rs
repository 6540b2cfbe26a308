//! Tests that watchers who stop reading neither exhaust the memory nor hold up another watcher.

use super::*;
use crate::cluster;
use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use understudy_devcluster::http;

const LIMIT_MIB: u64 = 192;
const WRITES: usize = 40;

fn watch(port: u16, last_id: &str) -> BufReader<TcpStream> {
    let head = format!("GET /v1/default/watch HTTP/1.0\r\nlast-event-id: {last_id}");
    let connection = http::open_blocking(port, &head, "").unwrap();
    connection.peek(&mut [0]).unwrap();
    BufReader::new(connection)
}

/// Reads until all writes have arrived. On a busy machine this reader may be evicted too, and then resumes.
fn read_all(port: u16, mut events: BufReader<TcpStream>) {
    let (mut changes, mut last_id, mut event) = (0, String::new(), String::new());
    while changes < WRITES {
        if events.read_line(&mut event).unwrap() == 0 {
            (events, event) = (watch(port, &last_id), String::new());
        } else if event.ends_with("\n\n") {
            changes += usize::from(event.len() > 1_000_000);
            last_id = event
                .lines()
                .find_map(|it| it.strip_prefix("id: "))
                .unwrap_or(&last_id)
                .to_string();
            event.clear();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn stalled_watchers_of_local_and_remote_shards_stay_within_the_limit() {
    let (cluster, _dir) =
        cluster::cluster(1, 2, &[&format!("--memory-bytes={}", LIMIT_MIB << 20)]).await;
    run(
        &cluster,
        "namespace create default --shards 8 --copies 1",
        0,
    );
    run(&cluster, "cluster wait --timeout 90", 0);
    let port = cluster.member("node-1").unwrap().ports.public;
    let _stalled: Vec<_> = (0..24).map(|_| watch(port, "")).collect();
    let events = watch(port, "");
    let reader = std::thread::spawn(move || read_all(port, events));
    let rows: String = (0..WRITES)
        .map(|n| format!("k{n},{}\n", "v".repeat(1_000_000)))
        .collect();
    feed(
        &cluster,
        "import --parallel 1 --deadline-ms 90000",
        &format!("key,value\n{rows}"),
        0,
    );
    reader.join().unwrap();
    for name in ["node-1", "node-2"] {
        let pid = cluster.pid_of(name).await.unwrap().unwrap();
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let mib = |field| {
            status
                .split_whitespace()
                .skip_while(|it| *it != field)
                .nth(1)
                .unwrap()
                .parse::<u64>()
                .unwrap()
                >> 10
        };
        let peak = mib("VmHWM:") - mib("RssFile:");
        assert!(peak <= LIMIT_MIB * 5 / 4, "{name} took {peak} MiB");
    }
}
