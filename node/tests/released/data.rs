//! Data folders that released versions wrote open whole.
//!
//! Each archive in `recorded/format-N` has the folders of three managers and three nodes (`data`), what each namespace
//! must give (`NAMESPACE.jsonl`), the id of a request that ran (`id`), and from format 8 on that of one that waited for consent when
//! all were killed (`open`). The managers' group knows its members by their
//! addresses, so the ports are those of the recording and have to be free. `record.sh` records a new format.

use crate::asked::ask;
use crate::real;
use std::fs;
use std::path::Path;
use std::process::Command;
use understudy_tools::local_cluster::Shape;

const PORT_BASE: u16 = 42_000;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_1_opens_whole_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-1/{name}.tar.gz")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_4_opens_whole_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-4/{name}.tar.gz")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_5_opens_whole_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-5/{name}.tar.gz")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_7_opens_whole_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-7/{name}.tar.gz")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_8_opens_whole_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-8/{name}.tar.gz")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn data_of_format_10_opens_whole_after_a_clean_stop_and_after_a_kill() {
    for name in ["clean", "killed"] {
        opens_whole(&format!("format-10/{name}.tar.gz")).await;
    }
}

async fn opens_whole(archive: &str) {
    let folder = tempfile::tempdir().unwrap();
    let recorded = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/recorded");
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(recorded.join(archive)).arg("-C");
    assert!(tar.arg(folder.path()).status().unwrap().success());

    let shape = Shape {
        port_base: PORT_BASE,
        ..real::shape(3, 3, &folder.path().join("data"))
    };
    let cluster = real::start(&shape).await;
    let endpoints = cluster.endpoints().join(",");
    for namespace in ["default", "strict", "notes", "rollout"] {
        let expected = fs::read_to_string(folder.path().join(format!("{namespace}.jsonl")));
        let Ok(expected) = expected else {
            assert_eq!(namespace, "rollout", "{archive}");
            continue;
        };
        let exported = ask(&endpoints, &["export", "-n", namespace], b"");
        assert_eq!(exported.status, 0, "{archive}: {}", exported.stderr);
        assert_eq!(exported.stdout, expected, "{archive}: {namespace}");
    }
    let bound = ask(&endpoints, &["naming", "lookup", "svc/seats"], b"");
    assert_eq!(bound.status, 0, "{archive}: {}", bound.stderr);

    // Outcomes are kept for a day: later the request is refused as expired. It never runs again.
    let id = fs::read_to_string(folder.path().join("id")).unwrap();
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
    if let Ok(open) = fs::read_to_string(folder.path().join("open")) {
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
