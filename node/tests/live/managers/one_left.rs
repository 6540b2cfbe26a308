//! Tests that the only remaining manager, a follower, reports what it knows while the other managers do not respond at
//! all.

use crate::{cluster, run_cli};
use rustix::process::Signal;
use serde_json::Value;
use std::time::{Duration, Instant};
use understudy_devcluster::http::{self, Response};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Fetches the page directly, because it waits more than a second for a leader, which exceeds the timeout of
/// `http_get`.
fn page_at(port: u16) -> String {
    let stream = http::open_blocking(port, "GET / HTTP/1.1", "").unwrap();
    Response::read_blocking(stream).unwrap().body
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn last_manager_reports_stale_status_without_a_leader() {
    let (cluster, _dir) = cluster::cluster(3, 1, &[]).await;
    let run = |endpoints: &str, args: &[&str]| {
        let ended = run_cli::ask(endpoints, &[args, &["-o", "json"]].concat(), b"");
        assert_eq!(ended.status, 0, "{args:?}: {}", ended.stderr);
        serde_json::from_str::<Value>(&ended.stdout).unwrap()
    };
    let endpoints = cluster.endpoints();
    let status = run(&endpoints.join(","), &["cluster", "status"]);
    let leader = format!("manager-{}", status["leader"]);
    let others = ["manager-1", "manager-2", "manager-3"].into_iter();
    let others: Vec<&str> = others.filter(|name| *name != leader).collect();
    for gone in [leader.as_str(), others[0]] {
        cluster.signal(gone, Signal::STOP).unwrap();
    }

    let last = cluster.member(others[1]).unwrap();
    // Try the manager alone, and listed among the unresponsive ones.
    for targets in [last.endpoint(), endpoints.join(",")] {
        let began = Instant::now();
        let status = loop {
            let status = run(&targets, &["cluster", "status", "--stale"]);
            if status["leader"] == 0 {
                break status;
            }
            assert!(began.elapsed() < TIMEOUT, "{status}");
        };
        let missing = status["missing"][0].as_str().unwrap();
        assert!(missing.contains("start managers until 2"), "{missing}");
        assert_eq!(status["nodes_total"], 1);
        let nodes = run(&targets, &["cluster", "nodes", "--stale"]);
        assert_eq!(nodes["nodes"][0]["name"], "node-1");
        run(&targets, &["cluster", "shards", "--all", "--stale"]);
    }
    let began = Instant::now();
    loop {
        let page = page_at(last.ports.admin);
        if page.contains("node-1") && page.contains("hears no leader") {
            break;
        }
        assert!(began.elapsed() < TIMEOUT, "{page}");
    }
}
