//! Tests the commands that work on a prefix of keys: what `export` adds, and what `delete` and `publish` may delete.

use super::*;
use crate::cluster;
use std::fs;
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::lease_client::LeaseClient;
use understudy_etcd::messages::etcdserverpb::{LeaseGrantRequest, PutRequest};
use understudy_proto::large_file::is_part;

const ONE_SHARD: &str = "--shards 1 --copies 1 --mode in_sync --min-in-sync 1";

fn keys(export: &Ended) -> Vec<String> {
    let key = |line| {
        let object: serde_json::Value = serde_json::from_str(line).unwrap();
        object["key"].as_str().unwrap().to_string()
    };
    let mut keys: Vec<String> = export.stdout.lines().map(key).collect();
    keys.sort();
    keys
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn an_export_of_a_prefix_has_the_parts_of_its_large_files() {
    let (mut cluster, dir) = cluster::cluster(1, 1, &[]).await;
    for name in ["default", "copy"] {
        run(&cluster, &format!("namespace create {name} {ONE_SHARD}"), 0);
    }
    let files = dir.path().join("files");
    let publish = |prefix: &str| format!("publish {} --prefix {prefix}", files.display());
    fs::create_dir(&files).unwrap();
    for name in ["model", "same"] {
        fs::write(files.join(name), vec![b'a'; 1_500_000]).unwrap();
    }
    run(&cluster, &publish("all/"), 0);
    let expected = keys(&run(&cluster, "export", 0));
    assert_eq!(
        expected.len(),
        7,
        "two files, their uses, metadata and two parts"
    );
    fs::write(files.join("model"), vec![b'b'; 1_500_000]).unwrap();
    run(&cluster, &publish("other/ --exclude same"), 0);

    let export = run(&cluster, "export all/", 0);
    assert_eq!(keys(&export), expected);
    assert_eq!(
        keys(&run(&cluster, "export all/ --consistent", 0)),
        expected
    );
    feed(&cluster, "import -n copy", &export.stdout, 0);
    let local = dir.path().join("local");
    let subscribe = format!(
        "subscribe --scope all/ --once -n copy --dir {}",
        local.display()
    );
    run(&cluster, &subscribe, 0);
    assert!(fs::read(local.join("current/model")).unwrap() == vec![b'a'; 1_500_000]);

    let part = expected.iter().find(|key| is_part(key.as_bytes())).unwrap();
    run(&cluster, &format!("delete {part} -n copy"), 0);
    for command in ["export all/", "export", "export --consistent"] {
        let incomplete = run(&cluster, &format!("{command} -n copy"), 1);
        assert!(incomplete.stderr.contains("'all/same' lacks parts"));
    }
    fs::write(files.join("model"), vec![b'a'; 1_500_000]).unwrap();
    run(&cluster, &publish("all/ -n copy"), 0);
    assert_eq!(keys(&run(&cluster, "export -n copy", 0)), expected);

    super::disks::until_tables_are_saved(&cluster).await;
    cluster.kill("node-1").await.unwrap();
    let store = cluster.member("node-1").unwrap().dir.join("store");
    let salvaged = try_run(
        &cluster,
        &format!("export all/ --store {}", store.display()),
        "",
    );
    assert_eq!(keys(&salvaged), expected, "{}", salvaged.stderr);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn an_export_warns_if_it_lacks_the_leases_of_its_keys() {
    let (cluster, _dir) = cluster::cluster(1, 1, &[]).await;
    run(&cluster, "etcd enable --copies 1", 0);
    let node = cluster.member("node-1").unwrap().endpoint();
    let mut leases = LeaseClient::connect(node.clone()).await.unwrap();
    let grant = LeaseGrantRequest { id: 7, ttl: 3_600 };
    leases.lease_grant(grant).await.unwrap();
    let mut etcd = KvClient::connect(node).await.unwrap();
    for (key, lease) in [("locks/a", 7), ("plain/a", 0)] {
        let put = PutRequest {
            key: key.into(),
            lease,
            ..PutRequest::default()
        };
        etcd.put(put).await.unwrap();
    }
    for (command, warns) in [
        ("export locks/", true),
        ("export locks/ --consistent", true),
        ("export plain/", false),
        ("export", false),
    ] {
        let notes = run(&cluster, &format!("{command} -n etcd"), 0).stderr;
        assert_eq!(notes.contains("etcd leases"), warns, "{command}: {notes}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn wide_deletions_warn_and_respect_their_limit() {
    let (cluster, dir) = cluster::cluster(1, 1, &[]).await;
    run(
        &cluster,
        &format!("namespace create default {ONE_SHARD}"),
        0,
    );
    let rows = "key,value\nweb-1/old,1\nweb-10/a,1\nweb-2/a,1\n";
    feed(&cluster, "import", rows, 0);
    let all = || keys(&run(&cluster, "export", 0));
    let before = all();
    let files = dir.path().join("files");
    fs::create_dir_all(files.join(".git")).unwrap();
    fs::write(files.join(".git/HEAD"), "1").unwrap();
    fs::write(files.join("new"), "1").unwrap();
    let publish = |flags: &str, status| {
        let command = format!("publish {} --prefix {flags}", files.display());
        run(&cluster, &command, status).stderr
    };
    let warned = publish("web-1 --dry-run", 0);
    assert!(
        warned.contains("deletes 2 keys, such as 'web-10/a'"),
        "{warned}"
    );
    assert!(warned.contains("--exclude .git"), "{warned}");
    publish("web-1 --max-delete 1 --dry-run", 2);
    publish("web-1 --max-delete 1", 2);
    // Two spaces stand for an empty argument.
    run(&cluster, "delete --prefix  --max-delete 2", 2);
    run(
        &cluster,
        "delete --prefix web --in-batches --max-delete 0",
        2,
    );
    assert_eq!(all(), before);

    assert_eq!(publish("web-1/ --max-delete 1 --exclude .git/", 0), "");
    assert_eq!(all(), ["web-1/new", "web-10/a", "web-2/a"]);
    assert_eq!(
        run(&cluster, "delete --prefix web-2 --max-delete 1", 0).stderr,
        ""
    );
    let warned = run(&cluster, "delete --prefix ", 0).stderr;
    assert!(warned.contains("every object in the namespace"), "{warned}");
    assert!(all().is_empty());
}
