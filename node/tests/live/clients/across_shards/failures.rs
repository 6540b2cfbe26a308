//! Tests that a broken link, or a coordinator that cannot commit, does not stop other requests.

use super::*;
use crate::proxy::Proxy;
use rustix::process::Signal;
use understudy_devcluster::local_cluster::{Shape, in_background};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_third_node_relays_requests_around_a_broken_link() {
    let dir = tempfile::tempdir().unwrap();
    let shape = Shape {
        sites: vec![("near".into(), 2), ("far".into(), 1)],
        ..cluster::shape(1, 3, dir.path())
    };
    let mut cluster = cluster::start(&shape).await;
    // The first node starts again, behind a firewall that only the third node has to pass.
    assert!(cluster.stop_member("node-1").await.unwrap());
    let first = cluster.member("node-1").unwrap();
    let firewall = Proxy::to(format!("127.0.0.1:{}", first.ports.public)).await;
    let manager = cluster.member("manager-1").unwrap().ports.internal;
    let executable = env!("CARGO_BIN_EXE_understudy").as_ref();
    let _first = in_background(executable, &dir.path().join("again.log"))
        .unwrap()
        .args(["node", "--name=node-1", "--site=near", "--exit-with-parent"])
        .arg(format!("--port-base={}", first.ports.public))
        .arg(format!("--managers=127.0.0.1:{manager}"))
        .arg(format!("--advertise-outside={}", firewall.address))
        .arg("--data-dir")
        .arg(&first.dir)
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let client = serving::client(&cluster, TIMEOUT).await;
    let policy = serving::with_mode(Mode::InSync, 2, serving::policy(SHARDS, 3));
    serving::create(&client, 3, "bank", policy).await;
    let bank = Bank {
        cluster,
        _dir: dir,
        client,
    };
    bank.allow_transactions().await;
    bank.run(&["add", &payer(), "500"], "");
    let nodes = bank.client.cluster().nodes().await.unwrap().nodes;
    let id = nodes.iter().find(|it| it.name == "node-1").unwrap().node;
    let polling = Polling::every_ms(200, TIMEOUT);
    while serving::shards(&bank.client, "bank").await[PAYER_SHARD as usize].primary != id {
        let moved = bank.ask(&format!("cluster transfer {PAYER_SHARD} --to node-1"));
        pause!(polling, "{}", moved.stderr);
    }

    firewall.set_cut(true);
    let transfer = || bank.post_transfer("node-3", "rent", 100);
    while transfer()["outcome"] != "applied" {
        pause!(polling, "{}", transfer());
    }
    let get =
        |path: &str| body_of(bank.send("node-3", &format!("GET /v1/bank/{path} HTTP/1.1"), ""));
    assert_eq!(
        get(&format!("objects/{}", payer()))["value"]["counter"],
        400
    );
    assert_eq!(get("objects")["objects"][1]["value"]["counter"], 100);
    assert_eq!(get("count")["count"], 2);
    while bank.fates("rent") != fates("applied", "applied") {
        pause!(polling, "{}", bank.fates("rent"));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn an_intent_blocks_only_scans_of_its_range_and_a_lookup_shows_it() {
    let (cluster, _dir) = cluster::cluster(1, 3, &[]).await;
    let client = serving::client(&cluster, TIMEOUT).await;
    let policy = serving::with_mode(Mode::InSync, 2, serving::policy(SHARDS, 2));
    serving::create(&client, 3, "bank", policy).await;
    let bank = Bank {
        cluster,
        _dir,
        client,
    };
    bank.allow_transactions().await;
    // The coordinator cannot commit without its secondary, and the participant has no replica on that node.
    let shards = serving::shards(&bank.client, "bank").await;
    let (coordinator, secondary) = (&shards[0], shards[0].secondaries[0]);
    let is_elsewhere =
        |it: &&v1::ShardInfo| it.primary != secondary && it.secondaries != [secondary];
    let participant = shards.iter().find(is_elsewhere).unwrap();
    let nodes = bank.client.cluster().nodes().await.unwrap().nodes;
    let name = |id| &nodes.iter().find(|it| it.node == id).unwrap().name;
    let tag = key_in("customer", participant.index);
    bank.run(&["add", &format!("{{{tag}}}order/1"), "1"], "");

    let mut writers = JoinSet::new();
    let numbers: Arc<[AtomicUsize; 8]> = Arc::default();
    for writer in 0..8 {
        let numbers = numbers.clone();
        let mut objects = bank.objects(name(coordinator.primary)).await;
        let ops = vec![
            add(key_in(&format!("account/{writer}-"), coordinator.index), -1),
            add(format!("{{{tag}}}due/{writer}"), 1),
        ];
        writers.spawn(async move {
            for number in 0..=usize::MAX {
                numbers[writer].store(number, Relaxed);
                let transfer = request(&format!("{writer}-{number}"), ops.clone());
                drop(objects.execute(transfer).await);
            }
        });
    }
    let get = |path: &str, prefix: &str, deadline_ms: u64| {
        let query = format!("prefix=%7B{tag}%7D{prefix}&deadline_ms={deadline_ms}");
        let head = format!("GET /v1/bank/{path}?{query} HTTP/1.1");
        body_of(bank.send(name(participant.primary), &head, ""))
    };
    let polling = Polling::every_ms(50, TIMEOUT);
    while get("count", "due/", 10_000)["count"] != 8 {
        pause!(polling, "the transfers do not run");
    }
    bank.cluster.signal(name(secondary), Signal::STOP).unwrap();
    let is_blocked = || get("objects", "due/", 500)["reason"] == "DEADLINE_PASSED";
    while !is_blocked() {
        pause!(polling, "no transfer is in doubt");
    }
    assert_eq!(
        get("objects", "order/", 10_000)["objects"][0]["value"]["counter"],
        1
    );
    assert_eq!(get("count", "order/", 10_000)["count"], 1);
    assert!(is_blocked());
    let in_progress = json!({"shard": participant.index, "fate": "in_progress"});
    let is_in_doubt = |writer: usize| {
        let key = format!("{writer}-{}", numbers[writer].load(Relaxed));
        let head = format!("GET /v1/bank/requests HTTP/1.1\r\nIdempotency-Key: {key}");
        let found = body_of(bank.send(name(participant.primary), &head, ""));
        found["parts"].as_array().unwrap().contains(&in_progress)
    };
    assert!((0..8).any(is_in_doubt));
    bank.cluster.signal(name(secondary), Signal::CONT).unwrap();
    assert_eq!(get("count", "due/", 30_000)["count"], 8);
}
