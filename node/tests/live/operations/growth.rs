//! Tests that a namespace grows while clients write, read, watch and back up.

use super::*;
use crate::cluster;
use crate::load::Load;
use crate::small_disk::Disk;
use futures::StreamExt;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use understudy_client::v1::request_log_client::RequestLogClient;
use understudy_client::v1::{Call, ExecuteRequest, FollowRequest, objects_client::ObjectsClient};
use understudy_client::v1::{WatchRequest, watch_response::Kind};
use understudy_client::{Client, Error, Event, MirrorEventKind, Namespace, ReadLevel, Settings};
use understudy_proto::shard_of_key::shard_index;

const LEDGER: &str = "--mode in_sync --shards 1 --transactions";

async fn connect(cluster: &LocalCluster, watch_routes: bool) -> Client {
    let settings = Settings {
        watch_routes,
        deadline: Duration::from_secs(30),
        ..Settings::default()
    };
    let client = Client::connect_with(cluster.endpoints(), settings);
    client.await.unwrap()
}

fn json(cluster: &LocalCluster, command: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("{command} -o json"), 0).stdout).unwrap()
}

async fn fill(namespace: &Namespace, prefix: &str, count: usize) {
    for number in 0..count {
        let key = format!("{prefix}{number}");
        namespace.put(key.clone(), key).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_namespace_grows_twice_and_no_write_fails_or_runs_again() {
    let (cluster, _dir) = cluster::cluster(1, 3, &[]).await;
    let (client, stale) = (
        connect(&cluster, true).await,
        connect(&cluster, false).await,
    );
    for (name, policy, flag) in [
        ("bank", LEDGER, ""),
        ("shop", "--shards 1", " --separate-keys"),
    ] {
        until_success(&cluster, &format!("namespace create {name} {policy}")).await;
        let (objects, stale) = (client.namespace(name), stale.namespace(name));
        let deposit = || stale.add("alice", "", 5).idempotency_key("deposit");
        let first = deposit().await.unwrap();
        let load = Load::start(&client, name);
        for shards in [3, 6] {
            load.wait_for_writes(200).await;
            let command = format!("namespace alter {name} --shards {shards}{flag}");
            assert_eq!(json(&cluster, &command)["shards"], shards);
        }
        load.wait_for_writes(200).await;
        let again = deposit().await.unwrap();
        assert!(again.duplicate);
        assert_eq!((again.pair, again.outcome), (first.pair, first.outcome));
        let removed = objects.delete("alice").if_pair("alice", first.pair).await;
        assert!(removed.unwrap().applied());
        load.end_and_count(&client, name).await;

        // This client has never learned of the new shards.
        for number in 0..30 {
            let key = format!("stale/{number}");
            stale.put(key.clone(), "v").await.unwrap();
            let read = stale.get(key).level(ReadLevel::Session).await.unwrap();
            assert!(read.is_some());
        }
        assert_eq!(stale.delete_prefix("stale/").await.unwrap(), 30);
        until_success(&cluster, &format!("cluster verify -n {name}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_watch_gets_gaps_and_a_mirror_stays_exact() {
    let (cluster, _dir) = cluster::cluster(1, 3, &[]).await;
    until_success(&cluster, "namespace create shop --shards 2").await;
    let shop = connect(&cluster, true).await.namespace("shop");
    fill(&shop, "old/", 20).await;
    let (mut watch, mut mirror, mut copy) = (shop.watch(""), shop.mirror(""), BTreeMap::new());
    while !matches!(watch.next().await.unwrap(), Event::Progress(it) if it.len() == 2) {}
    let stored = loop {
        let event = mirror.next().await.unwrap();
        event.apply_to(&mut copy);
        if event.kind == MirrorEventKind::Loaded {
            break event.cursor;
        }
    };
    let of_shard = || shop.scan().shard(1).page_size(2);
    let expected = of_shard()
        .objects()
        .map(Result::unwrap)
        .collect::<Vec<_>>()
        .await;
    let mut scan = of_shard();
    let mut scanned = scan.next_page().await.unwrap().unwrap().objects;
    let resumed = (shop.mirror("").after(stored), copy.clone());

    let args = ["log", "--key", "old/1", "--follow", "-n", "shop"];
    let mut log = crate::run_cli::command(&cluster.endpoints().join(","), &args);
    let mut log =
        crate::running::Running(log.stdout(std::process::Stdio::piped()).spawn().unwrap());
    std::io::Read::read_exact(log.0.stdout.as_mut().unwrap(), &mut [0]).unwrap();

    run(
        &cluster,
        "namespace alter shop --shards 4 --separate-keys",
        0,
    );
    while let Some(page) = scan.next_page().await.unwrap() {
        scanned.extend(page.objects);
    }
    assert_eq!(
        scanned, expected,
        "a scan of one shard continues in its children"
    );
    shop.delete_prefix("old/").await.unwrap();
    fill(&shop, "new/", 20).await;
    let checked = async {
        let mut gaps = BTreeSet::new();
        while gaps.len() < 4 {
            if let Event::Gap { shard, .. } = watch.next().await.unwrap() {
                gaps.insert(shard);
            }
        }
        for (mut mirror, mut copy) in [(mirror, copy), resumed] {
            while copy.len() != 20 || !copy.keys().all(|key| key.starts_with(b"new/")) {
                mirror.next().await.unwrap().apply_to(&mut copy);
            }
        }
    };
    tokio::time::timeout(TIMEOUT, checked).await.unwrap();
    let polling = Polling::every_ms(50, TIMEOUT);
    while log.0.try_wait().unwrap().is_none() {
        pause!(polling, "`log --follow` ends");
    }
    assert_eq!(log.0.wait().unwrap().code(), Some(1));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn streams_that_name_no_layout_end_with_a_gap() {
    let (cluster, _dir) = cluster::cluster(1, 3, &[]).await;
    until_success(&cluster, &format!("namespace create bank {LEDGER}")).await;
    let bank = connect(&cluster, true).await.namespace("bank");
    let before = bank.put("alice", "1").await.unwrap().pair;
    let endpoint = cluster.member("node-1").unwrap().endpoint();
    let mut log = RequestLogClient::connect(endpoint.clone()).await.unwrap();
    let follow = FollowRequest {
        namespace: "bank".to_string(),
        follow: true,
        ..FollowRequest::default()
    };
    let mut records = log.follow(follow.clone()).await.unwrap().into_inner();
    let mut objects = ObjectsClient::connect(endpoint).await.unwrap();
    let watch = objects.watch(WatchRequest {
        namespace: "bank".to_string(),
        ..WatchRequest::default()
    });
    let mut events = watch.await.unwrap().into_inner();
    run(&cluster, "namespace alter bank --shards 4", 0);

    let checked = async {
        let mut gaps = 0;
        while let Ok(event) = events.message().await {
            gaps += usize::from(matches!(event.unwrap().kind, Some(Kind::Gap(_))));
        }
        assert!(gaps > 0, "the watch ended without a gap");
        let end = loop {
            if let Err(status) = records.next().await.unwrap() {
                break status;
            }
        };
        assert_eq!(end.code(), tonic::Code::OutOfRange, "{end}");

        // The library must not resume in one of the four shards that have the keys now.
        let resumed = bank.request_log(0).after(before).next().await;
        let is_explained =
            matches!(&resumed, Err(Error::Compacted(it)) if it.message.contains("grown"));
        assert!(is_explained, "{resumed:?}");

        let mut records = log.follow(follow).await.unwrap().into_inner();
        let end = loop {
            if let Err(status) = records.next().await.unwrap() {
                break status;
            }
        };
        assert_eq!(end.code(), tonic::Code::Unavailable, "{end}");
    };
    tokio::time::timeout(TIMEOUT, checked).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_prefix_deletion_that_names_no_layout_reaches_the_new_shards_once() {
    let (cluster, _dir) = cluster::cluster(1, 3, &[]).await;
    until_success(&cluster, &format!("namespace create bank {LEDGER}")).await;
    let client = connect(&cluster, true).await;
    let bank = client.namespace("bank");
    fill(&bank, "early/", 20).await;
    fill(&bank, "late/", 30).await;
    fill(&bank, "one/", 20).await;
    let mut keys = (0..).map(|number| format!("far/{number}"));
    let far_key = keys.find(|key| shard_index(key.as_bytes(), 4) == 3);
    bank.put(far_key.unwrap(), "").await.unwrap();
    let fresh = connect(&cluster, true).await.namespace("bank");
    let built_without_route = fresh.delete_prefix_in(0, "one/");
    let endpoint = cluster.member("node-1").unwrap().endpoint();
    let mut objects = ObjectsClient::connect(endpoint).await.unwrap();
    let deletion = |prefix: &'static str| ExecuteRequest {
        request_id: Some(understudy_wire::request_id(
            client.session().next_request_id(),
        )),
        namespace: "bank".to_string(),
        shard: Some(0),
        call: Some(Call {
            function: "delete-prefix".to_string(),
            input: prefix.into(),
            ..Call::default()
        }),
        ..ExecuteRequest::default()
    };
    let (early, late) = (deletion("early/"), deletion("late/"));
    let first = objects.execute(early.clone()).await.unwrap().into_inner();
    run(&cluster, "namespace alter bank --shards 4", 0);
    let done = objects.execute(late.clone()).await.unwrap().into_inner();
    // Today's library always names a layout, so only the shard that it names is affected.
    let deleted = built_without_route.await.unwrap().deleted().unwrap();
    assert!((1..20).contains(&deleted), "{deleted}");
    assert_eq!(bank.count().await.unwrap(), 21 - deleted);
    assert!(
        format!("{:?}", done.outcome).contains("b\"30\""),
        "{done:?}"
    );
    // This call finds nothing in its first shards.
    let far = deletion("far/");
    let mut first_attempt = far.clone();
    first_attempt.call.as_mut().unwrap().first_attempt = true;
    let far_done = objects.execute(first_attempt).await.unwrap().into_inner();
    assert_eq!(bank.count().prefix("far/").await.unwrap(), 0);
    let mut calls = vec![(early, first), (late, done)];
    for (request, response) in &calls {
        let again = objects.execute(request.clone()).await.unwrap().into_inner();
        assert_eq!(again.outcome, response.outcome);
    }
    // The nodes stop extending deletions 10 s after the switch.
    tokio::time::sleep(Duration::from_secs(11)).await;
    calls.push((far, far_done));
    for (request, response) in calls {
        let again = objects.execute(request).await.unwrap().into_inner();
        assert_eq!(again.outcome, response.outcome, "a late retry");
    }
    // A new call now affects only the shard that it names, and so does its retry.
    fill(&bank, "later/", 30).await;
    let later = deletion("later/");
    let done = objects.execute(later.clone()).await.unwrap().into_inner();
    let again = objects.execute(later).await.unwrap().into_inner();
    assert_eq!(again.outcome, done.outcome);
    let left = bank.count().prefix("later/").await.unwrap();
    assert!((1..30).contains(&left), "{left}");

    // Another shard has a number under the same idempotency key. The response must not include that number.
    let mut keys = (0..).map(|number| format!("secret/{number}"));
    let secret = keys
        .find(|key| shard_index(key.as_bytes(), 4) == 1)
        .unwrap();
    bank.put(secret.clone(), "731942").await.unwrap();
    let read = bank.transaction().read(secret.clone()).delete(secret);
    read.idempotency_key("shared").await.unwrap();
    let keyed = ExecuteRequest {
        idempotency_key: "shared".into(),
        request_id: None,
        ..deletion("nothing/")
    };
    let first = objects.execute(keyed.clone()).await;
    first.expect("a new call does not depend on another shard");
    let retried = format!("{:?}", objects.execute(keyed).await);
    assert!(!retried.contains("731942"), "{retried}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn counts_and_exports_are_exact_across_a_switch() {
    let (cluster, _dir) = cluster::cluster(1, 3, &[]).await;
    until_success(&cluster, &format!("namespace create bank {LEDGER}")).await;
    let bank = connect(&cluster, true).await.namespace("bank");
    fill(&bank, "account/", 50).await;
    let is_grown = AtomicBool::new(false);
    let commands = ["count", "export", "export --consistent"];
    std::thread::scope(|scope| {
        for command in commands {
            let (cluster, is_grown) = (&cluster, &is_grown);
            scope.spawn(move || {
                while !is_grown.load(Relaxed) {
                    let output = run(cluster, &format!("{command} -n bank"), 0).stdout;
                    match command {
                        "count" => assert_eq!(output.trim(), "50"),
                        _ => assert_eq!(output.matches("\"key\"").count(), 50, "{command}"),
                    }
                }
            });
        }
        let grow = |shards| {
            try_run(
                &cluster,
                &format!("namespace alter bank --shards {shards}"),
                "",
            )
        };
        let growths = [2, 4, 8].map(grow);
        is_grown.store(true, Relaxed);
        for ended in growths {
            assert_eq!(ended.status, 0, "{}", ended.stderr);
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_growth_is_refused_until_the_disk_has_space_for_it() {
    let dir = tempfile::tempdir().unwrap();
    // The node's reserve is 64 MiB, and a growth leaves twice as much.
    let disk = match Disk::mount(&dir.path().join("node-1"), 512) {
        Ok(disk) => disk,
        Err(why) => return println!("skipped: no small file system can be mounted here: {why}"),
    };
    let cluster = cluster::start(&cluster::shape(1, 1, dir.path())).await;
    until_success(&cluster, "namespace create shop --shards 1 --copies 1").await;
    let shop = connect(&cluster, true).await.namespace("shop");
    fill(&shop, "item/", 50).await;
    let filler = disk.fill_to(100);
    let grow = "namespace alter shop --shards 2 --separate-keys";
    let polling = Polling::every_ms(100, TIMEOUT);
    while try_run(&cluster, &format!("{grow} --dry-run"), "").status == 0 {
        pause!(polling, "the node notices its full disk");
    }
    let refused = run(&cluster, grow, 1);
    assert!(
        refused.stderr.contains("add disk space"),
        "{}",
        refused.stderr
    );
    std::fs::remove_file(filler).unwrap();
    until_success(&cluster, grow).await;
    assert_eq!(shop.count().await.unwrap(), 50);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_growth_that_would_break_an_application_is_refused_and_another_can_be_cancelled() {
    let slow = ["--full-copy-bytes-per-second=10000"];
    let (mut cluster, _dir) = cluster::cluster(1, 1, &slow).await;
    run(&cluster, "namespace create shop --shards 2 --copies 1", 0);
    let one = "--shards 1 --copies 1 --mode in_sync --min-in-sync 1";
    run(&cluster, &format!("namespace create config {one}"), 0);
    run(&cluster, "etcd enable --copies 1", 0);
    until_success(
        &cluster,
        "namespace alter shop --shards 4 --separate-keys --dry-run",
    )
    .await;
    for (flags, reason) in [
        ("shop --shards 4", "--separate-keys"),
        ("shop --shards 1 --separate-keys", "does not shrink"),
        ("shop --shards 5 --separate-keys", "multiple"),
        ("shop --shards 5 --mode in_sync --transactions", "multiple"),
        ("shop --shards 4 --transactions --dry-run", "in_sync"),
        ("shop --cancel-growth", "no growth"),
        ("config --shards 2 --separate-keys", "distribution"),
        ("etcd --shards 2 --separate-keys", "single log"),
    ] {
        let ended = try_run(&cluster, &format!("namespace alter {flags}"), "");
        let is_refused = ended.status != 0 && ended.stderr.contains(reason);
        assert!(is_refused, "{flags}: {}", ended.stderr);
    }

    let shop = connect(&cluster, true).await.namespace("shop");
    for number in 0..20 {
        shop.put(number.to_string(), vec![0; 500_000])
            .await
            .unwrap();
    }
    let dry_run = "namespace alter shop --shards 4 --separate-keys --dry-run";
    let estimate = run(&cluster, dry_run, 0).stderr;
    assert!(estimate.contains("MiB of disk space"), "{estimate}");
    let begin = "namespace alter shop --shards 4 --separate-keys --wait 0";
    let begun = json(&cluster, begin);
    assert!(run(&cluster, dry_run, 0).stderr.contains("already growing"));
    assert_eq!(begun["growth"]["shards"], 4);
    assert_eq!(
        begun["mode"], "lazy",
        "a refused command changes no setting"
    );
    let cancelled = json(&cluster, "namespace alter shop --cancel-growth");
    assert_eq!(
        (&cancelled["shards"], &cancelled["growth"]),
        (&2.into(), &Value::Null)
    );
    assert_eq!(shop.count().await.unwrap(), 20);

    run(&cluster, begin, 0);
    cluster.stop_member("manager-1").await.unwrap();
    let dir = cluster.member("manager-1").unwrap().dir.display();
    let recover = format!("cluster managers recover --data-dir {dir}");
    let preview = try_run(&cluster, &recover, "").stderr;
    assert!(preview.contains("growth of namespace 'shop'"), "{preview}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_backup_has_a_namespace_that_grows_meanwhile_and_its_chain_continues() {
    let (cluster, dir) = cluster::cluster(1, 2, &[]).await;
    until_success(
        &cluster,
        &format!("namespace create bank {LEDGER} --copies 2"),
    )
    .await;
    let client = connect(&cluster, true).await;
    let bank = client.namespace("bank");
    let path = |name: &str| dir.path().join(name).display().to_string();
    fill(&bank, "early/", 10).await;
    let plan = || run(&cluster, "namespace alter bank --shards 4 --dry-run", 0).stderr;
    assert!(!plan().contains("cannot be restored"));
    let create = format!("backup create {} --hold chain", path("first"));
    run(&cluster, &create, 0);
    assert!(plan().contains("cannot be restored"));
    for number in 0..8 {
        bank.put(number.to_string(), vec![7; 500_000])
            .await
            .unwrap();
    }
    let (second, first) = (path("second"), path("first"));
    let args = [
        "backup",
        "create",
        &second,
        "--since",
        &first,
        "--bytes-per-second",
        "1048576",
    ];
    let mut backup = crate::run_cli::command(&cluster.endpoints().join(","), &args);
    let backup = std::thread::spawn(move || crate::run_cli::run(&mut backup, b""));
    let polling = Polling::every_ms(10, TIMEOUT);
    while !std::fs::exists(&second).unwrap() {
        pause!(polling, "the backup begins");
    }
    run(&cluster, "namespace alter bank --shards 4", 0);
    let backup = backup.join().unwrap();
    assert_eq!(backup.status, 0, "{}", backup.stderr);
    fill(&bank, "late/", 10).await;
    run(
        &cluster,
        &format!("backup create {} --since {second}", path("third")),
        0,
    );

    let verified = run(&cluster, &format!("backup verify {}", path("third")), 0);
    assert!(
        verified.stdout.contains("it grew between"),
        "{}",
        verified.stdout
    );
    for (name, objects) in [("first", 10), ("second", 18), ("third", 28)] {
        run(
            &cluster,
            &format!("restore {} --only bank --as {name}", path(name)),
            0,
        );
        assert_eq!(client.namespace(name).count().await.unwrap(), objects);
    }
}
