//! Checks that data directories written by released versions open with all their data.
//!
//! Each archive in `recorded/format-N` holds the directories of three managers and three nodes (`data`), each
//! namespace's expected export (`NAMESPACE.jsonl`), and the id of a request that ran (`id`). From format 8 on, it also
//! holds the id of a request that was waiting for consent when all processes were killed (`open`), and from
//! format 11 on an idempotency key (`key`). From format 12 on, the export has an object with an expiry time. From
//! format 16 on, `fates` has the keys of cut-off writes, each named after the outcome that a retry gets, and
//! `transfers` the keys of transfers across shards. The second transfer was in doubt when the processes were killed. The
//! managers' Raft group knows its members by address, so the recording's ports must be free. `record.sh` records a new
//! format.

use crate::cluster;
use crate::run_cli::ask;
use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use understudy_devcluster::local_cluster::Shape;
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::lease_client::LeaseClient;
use understudy_etcd::messages::etcdserverpb::{LeaseTimeToLiveRequest, RangeRequest};

const PORT_BASE: u16 = 42_000;
const LOG_AGE_MS: u64 = 100 * 365 * 24 * 3_600 * 1_000;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_1_opens_intact_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-1/{name}.tar.gz")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_4_opens_intact_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-4/{name}.tar.gz")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_5_opens_intact_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-5/{name}.tar.gz")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_7_opens_intact_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-7/{name}.tar.gz")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_8_opens_intact_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-8/{name}.tar.gz")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_10_opens_intact_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-10/{name}.tar.gz")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_11_opens_intact_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-11/{name}.tar.gz")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_12_opens_intact_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-12/{name}.tar.gz")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_13_opens_intact_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-13/{name}.tar.gz")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_14_opens_intact_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-14/{name}.tar.gz")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_15_opens_intact_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-15/{name}.tar.gz")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_16_opens_intact_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-16/{name}.tar.gz")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_17_opens_intact_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-17/{name}.tar.gz")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_18_opens_intact_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-18/{name}.tar.gz")).await;
    }
}

/// Checks the namespace `etcd`, given the response to its range deletion.
async fn check_etcd(deleted: &str) {
    let deleted: serde_json::Value = serde_json::from_str(deleted).unwrap();
    let deleted_at: i64 = deleted["header"]["revision"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    let node = format!("http://127.0.0.1:{}", PORT_BASE + 30);
    let mut leases = LeaseClient::connect(node.clone()).await.unwrap();
    let lease = leases.lease_time_to_live(LeaseTimeToLiveRequest { id: 7, keys: true });
    let lease = lease.await.unwrap().into_inner();
    assert!(
        (1..3_590).contains(&lease.ttl) && lease.keys == ["l"],
        "{lease:?}"
    );
    let mut keys = KvClient::connect(node).await.unwrap();
    for (revision, expected) in [(deleted_at - 1, Some(1_200_000)), (deleted_at, None)] {
        let request = RangeRequest {
            key: "a".into(),
            revision,
            ..RangeRequest::default()
        };
        let found = keys.range(request).await.unwrap().into_inner();
        assert_eq!(found.kvs.first().map(|kv| kv.value.len()), expected);
    }
}

/// Checks that each recorded transfer of 10 is complete, and does not run again.
fn check_transfers(endpoints: &str, keys: &str) {
    let transfer = br#"{"op": "add", "key": "alice", "delta": -10}
{"op": "add", "key": "bob", "delta": 10}"#;
    for key in keys.lines() {
        let retry = ["txn", "--idempotency-key", key, "-n", "bank", "-o", "json"];
        let retry = ask(endpoints, &retry, transfer);
        assert_eq!(retry.status, 0, "{}", retry.stderr);
        let response: serde_json::Value = serde_json::from_str(&retry.stdout).unwrap();
        assert_eq!(response["duplicate"], true, "{response}");
    }
    let moved = 10 * keys.lines().count();
    for (account, expected) in [("alice", 100 - moved), ("bob", 100 + moved)] {
        let balance = ask(endpoints, &["get", account, "-n", "bank"], b"");
        assert_eq!(balance.stdout.trim(), expected.to_string(), "{account}");
    }
}

/// Checks the additions of format 17: the outcome of a bound on bytes, and the flag and the number of parts in each credit.
fn check_ledger_records(endpoints: &str, transfers: usize) {
    let run = |line: &str| {
        let args = Vec::from_iter(line.split(' ').chain(["-n", "bank", "-o", "json"]));
        let stdout = ask(endpoints, &args, b"").stdout;
        let documents = serde_json::Deserializer::from_str(&stdout).into_iter();
        Vec::<serde_json::Value>::from_iter(documents.map(Result::unwrap))
    };
    let retry = &run("add text -1 --if-at-least 1 --idempotency-key bound")[0];
    assert!(
        retry["duplicate"] == true && retry["failed"] == "wrong_kind",
        "{retry}"
    );
    let records = (0..3).flat_map(|shard| run(&format!("log {shard}")));
    let credits = records.filter(|it| it["ops"][0]["no_result"] == true && it["parts"] == 2);
    assert_eq!(credits.count(), transfers);
}

/// The recorded ports are in the range of ephemeral ports, so any connection of this machine may hold one for a minute
/// after it has closed.
async fn wait_for_ports() {
    let began = Instant::now();
    let ports = || (0..6).flat_map(|process| (0..3).map(move |n| PORT_BASE + 10 * process + n));
    while let Some(port) = ports().find(|port| TcpListener::bind(("127.0.0.1", *port)).is_err()) {
        assert!(began.elapsed().as_secs() < 150, "port {port} is in use");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn opens_whole(archive: &str) {
    let dir = tempfile::tempdir().unwrap();
    let recorded = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/recorded");
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(recorded.join(archive)).arg("-C");
    assert!(tar.arg(dir.path()).status().unwrap().success());

    let shape = Shape {
        port_base: PORT_BASE,
        // Log records age on the wall clock, and the recordings are older than the default retention of a day.
        node_flags: vec![format!("--retention-log-age-ms={LOG_AGE_MS}")],
        ..cluster::shape(3, 3, &dir.path().join("data"))
    };
    wait_for_ports().await;
    let cluster = cluster::start(&shape).await;
    let endpoints = cluster.endpoints().join(",");
    for namespace in ["default", "strict", "notes", "rollout", "split"] {
        let expected = fs::read_to_string(dir.path().join(format!("{namespace}.jsonl")));
        let Ok(expected) = expected else {
            assert!(["rollout", "split"].contains(&namespace), "{archive}");
            continue;
        };
        let exported = ask(&endpoints, &["export", "-n", namespace], b"");
        assert_eq!(exported.status, 0, "{archive}: {}", exported.stderr);
        assert_eq!(exported.stdout, expected, "{archive}: {namespace}");
    }
    if [
        "format-12/",
        "format-13/",
        "format-14/",
        "format-15/",
        "format-16/",
        "format-17/",
        "format-18/",
    ]
    .iter()
    .any(|it| archive.starts_with(it))
    {
        let exported = ask(&endpoints, &["export", "session/"], b"").stdout;
        assert!(exported.contains("expires_at_ms"), "{archive}: {exported}");
        let listed = ask(&endpoints, &["namespace", "list", "-o", "json"], b"").stdout;
        let listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
        let mut namespaces = listed["namespaces"].as_array().unwrap().iter();
        let notes = namespaces.find(|it| it["name"] == "notes").unwrap();
        assert_eq!(notes["cut_off"], "merge", "{archive}");
        assert_eq!(notes["expiry_paused"], true, "{archive}");
    }
    if let Ok(deleted) = fs::read_to_string(dir.path().join("deleted.json")) {
        check_etcd(&deleted).await;
    }
    let bound = ask(&endpoints, &["naming", "lookup", "svc/seats"], b"");
    assert_eq!(bound.status, 0, "{archive}: {}", bound.stderr);

    // Outcomes are kept for a day. After that the request is refused as expired, but it never runs again.
    let id = fs::read_to_string(dir.path().join("id")).unwrap();
    let again = [
        "put",
        "once",
        "first",
        "--request-id",
        id.trim(),
        "-o",
        "json",
    ];
    let again = ask(&endpoints, &again, b"");
    match again.status {
        0 => {
            let answer: serde_json::Value = serde_json::from_str(&again.stdout).unwrap();
            assert_eq!(answer["duplicate"], true, "{answer}");
        }
        status => {
            assert_eq!(status, 6, "{}", again.stderr);
            assert!(again.stderr.contains("EXPIRED"), "{}", again.stderr);
        }
    }
    // A key ages only while its shard has a primary, so the recorded key is still young.
    if let Ok(key) = fs::read_to_string(dir.path().join("key")) {
        let add = [
            "add",
            "paid",
            "5",
            "--if-at-most",
            "0",
            "--idempotency-key",
            key.trim(),
            "-o",
            "json",
        ];
        let again = ask(&endpoints, &add, b"");
        assert_eq!(again.status, 0, "{archive}: {}", again.stderr);
        let answer: serde_json::Value = serde_json::from_str(&again.stdout).unwrap();
        assert_eq!(answer["duplicate"], true, "{archive}: {answer}");
    }
    if let Ok(fates) = fs::read_to_string(dir.path().join("fates")) {
        for fate in fates.lines() {
            let retry = [
                "put",
                fate,
                "1",
                "--idempotency-key",
                fate,
                "-n",
                "held",
                "-o",
                "json",
            ];
            let response: serde_json::Value =
                serde_json::from_str(&ask(&endpoints, &retry, b"").stdout).unwrap();
            assert!(
                response["outcome"] == fate && response["duplicate"] == true,
                "{archive}: {response}"
            );
        }
    }
    if let Ok(keys) = fs::read_to_string(dir.path().join("transfers")) {
        check_transfers(&endpoints, &keys);
        if !archive.starts_with("format-16/") {
            check_ledger_records(&endpoints, keys.lines().count());
        }
    }
    if let Ok(open) = fs::read_to_string(dir.path().join("open")) {
        let cancel = ["request", open.trim(), "-n", "rollout", "--cancel"];
        let cancelled = ask(&endpoints, &cancel, b"");
        assert_eq!(cancelled.status, 0, "{archive}: {}", cancelled.stderr);
        let kept = ask(&endpoints, &["get", "threads", "-n", "rollout"], b"");
        assert_eq!(kept.stdout.trim(), "4", "{archive}: {}", kept.stderr);
    }
    let written = ask(&endpoints, &["put", "new", "1", "--copies", "2"], b"");
    assert_eq!(written.status, 0, "{archive}: {}", written.stderr);
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}
