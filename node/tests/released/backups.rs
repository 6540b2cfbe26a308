//! Checks that the backups of released versions verify and restore.
//!
//! Each archive in `recorded/backups` has a chain of two backups (`full`, `incremental`), a time between them (`until`), each
//! namespace's exports at that time and at the end (`at-until`, `at-end`), and the id of a request that ran (`id`).
//! `record-backups.sh` records a version. The release 558b942 has no backups.

use crate::cluster;
use crate::run_cli::ask;
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::Command;

/// The commit that made each chain, and the format of the incremental backup's manifest.
const SAMPLES: [(&str, u32); 5] = [
    ("0234c37", 2),
    ("dc517b3", 2),
    ("f57d27d", 2),
    ("014c23d", 3),
    ("1e2d06c", 4),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn the_backups_of_each_release_restore_to_their_end_and_to_an_earlier_time() {
    for (commit, format) in SAMPLES {
        let (cluster, dir) = cluster::cluster(1, 1, &[]).await;
        let recorded = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/recorded");
        let mut tar = Command::new("tar");
        tar.arg("-xzf")
            .arg(recorded.join(format!("backups/{commit}.tar.gz")));
        assert!(tar.arg("-C").arg(dir.path()).status().unwrap().success());
        let manifest = fs::read(dir.path().join("incremental/manifest.json")).unwrap();
        let manifest: Value = serde_json::from_slice(&manifest).unwrap();
        assert_eq!(manifest["format"], format, "{commit}");

        check_restores(&cluster.endpoints().join(","), dir.path(), commit);
        assert_eq!(cluster.stop().await, Vec::<String>::new());
    }
}

fn check_restores(endpoints: &str, dir: &Path, commit: &str) {
    let run = |line: &str| ask(endpoints, &Vec::from_iter(line.split(' ')), b"");
    let succeed = |line: &str| {
        let ended = run(line);
        assert_eq!(ended.status, 0, "{commit}: {line}: {}", ended.stderr);
        ended.stdout
    };
    let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap();
    let (backup, until) = (dir.join("incremental"), read("until"));
    let (backup, until) = (backup.display(), until.trim());

    let verified = succeed(&format!("backup verify {backup} -o json"));
    let verified: Value = serde_json::from_str(&verified).unwrap();
    let range = &verified["restorable"][0];
    assert!(
        range["from"].as_str() < Some(until) && Some(until) < range["to"].as_str(),
        "{commit}: {verified}"
    );
    succeed(&format!("restore {backup}"));
    let exports = fs::read_dir(dir.join("at-end")).unwrap();
    let exports = Vec::from_iter(exports.map(|it| it.unwrap().path()));
    assert_eq!(verified["namespaces"], exports.len(), "{commit}");
    for export in exports {
        let name = export.file_stem().unwrap().display();
        succeed(&format!(
            "restore {backup} --only {name} --as earlier-{name} --until {until}"
        ));
        for (prefix, time) in [("", "at-end"), ("earlier-", "at-until")] {
            let exported = succeed(&format!("export -n {prefix}{name}"));
            let expected = read(&format!("{time}/{name}.jsonl"));
            assert_eq!(exported, expected, "{commit}: {name} {time}");
        }
    }

    // Outcomes are kept for a day. After that the request is refused as expired, but it never runs again.
    let retry = format!("add -n strict once 1 --request-id {}", read("id").trim());
    let retry = run(&retry);
    let is_refused = retry.status == 6 && retry.stderr.contains("EXPIRED");
    assert!(retry.status == 0 || is_refused, "{}", retry.stderr);
    assert_eq!(succeed("get -n strict once").trim(), "1", "{commit}");
}
