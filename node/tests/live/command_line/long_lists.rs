//! The memory of a command does not grow with the length of its output, and a prefix of any size can be deleted.

use crate::{run_cli, serving};
use bytes::Bytes;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use understudy_devcluster::local_cluster::bulk_load;

const OBJECTS: usize = 40_000;
const VALUE_BYTES: usize = 500;

/// Returns the number of lines that the command prints, and its peak memory in KiB. That excludes the mapped executable, whose
/// resident size depends on the page cache.
fn measure(endpoints: &str, args: &[&str]) -> (usize, u64) {
    let mut command = run_cli::command(endpoints, args);
    // By default the allocator keeps freed pages for a second, so the peak would depend on the timing.
    command.env("MIMALLOC_PURGE_DELAY", "0");
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let status = format!("/proc/{}/status", child.id());
    let resident = || -> Option<u64> {
        let status = std::fs::read_to_string(&status).ok()?;
        let line = status.lines().find(|line| line.starts_with("RssAnon:"))?;
        line.split_whitespace().nth(1)?.parse().ok()
    };
    // The full pipe keeps the command alive until almost all of its output is read.
    let (mut lines, mut unmeasured, mut peak_kib) = (0, 0, 0);
    for line in BufReader::new(child.stdout.take().unwrap()).split(b'\n') {
        lines += 1;
        unmeasured += line.unwrap().len();
        if unmeasured > 64 * 1024 {
            (unmeasured, peak_kib) = (0, peak_kib.max(resident().unwrap_or(0)));
        }
    }
    assert!(child.wait().unwrap().success() && peak_kib > 0, "{args:?}");
    (lines, peak_kib)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn ten_times_the_objects_are_listed_in_the_same_memory_and_deleted_in_batches() {
    let (cluster, _dir, client) = serving::cluster(1, 1, "default", 1).await;
    let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
    let key = |number| Bytes::from(format!("k{}/{number}", number % 10));
    let rows = (0..OBJECTS).map(|number| (key(number), value.clone()));
    bulk_load::load(&client.namespace("default"), rows)
        .await
        .unwrap();
    let endpoints = cluster.endpoints().join(",");

    for (command, output, heading) in [
        ("scan", "table", 1),
        ("scan", "json", 0),
        ("export", "json", 0),
    ] {
        let (tenth, small_kib) = measure(&endpoints, &[command, "k0/", "-o", output]);
        let (all, large_kib) = measure(&endpoints, &[command, "k", "-o", output]);
        assert_eq!((tenth, all), (OBJECTS / 10 + heading, OBJECTS + heading));
        println!("{command} as {output}: {small_kib} KiB, then {large_kib} KiB");
        // Holding the values even once would take more.
        let allowed_kib = (OBJECTS * VALUE_BYTES / 1024 * 3 / 4) as u64;
        assert!(large_kib < small_kib + allowed_kib);
    }

    let refused = run_cli::ask(&endpoints, &["delete", "--prefix", "k"], b"");
    assert_eq!(refused.status, 2, "{}", refused.stderr);
    assert!(
        refused.stderr.contains("--in-batches"),
        "{}",
        refused.stderr
    );
    let deleted = run_cli::ask(
        &endpoints,
        &["delete", "--prefix", "k", "--in-batches"],
        b"",
    );
    assert_eq!(
        deleted.stdout,
        format!("deleted  {OBJECTS}\n"),
        "{}",
        deleted.stderr
    );
    assert_eq!(
        run_cli::ask(&endpoints, &["scan", "-k"], b"").stdout,
        "KEY\n"
    );
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}
