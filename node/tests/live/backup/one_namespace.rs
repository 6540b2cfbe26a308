//! Tests restoring one namespace into a running cluster.

use super::since::{create, next_second};
use super::{NAMESPACES, add, check_counted, count, create_namespace, load, run};
use crate::polling::{Polling, pause};
use crate::serving;
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use understudy_client::{Class, ConflictId, Error, Namespace, Written};
use understudy_devcluster::local_cluster::ready::{START_TIMEOUT, wait_healthy};
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::v1::advance_namespace_restore_request::Step;
use understudy_proto::{ShardId, v1};
use understudy_protocol::backup::SavedPart;
use understudy_protocol::request::Op;
use understudy_protocol::store::Orphan;
use understudy_protocol::testing::History;
use understudy_wire::saved::shard_part;

/// Runs a command whose arguments have no spaces, and returns its output.
pub(super) async fn succeed(endpoints: &[String], line: &str) -> String {
    let ended = run(endpoints, &line.split(' ').collect::<Vec<_>>()).await;
    assert_eq!(ended.status, 0, "{line}: {}", ended.stderr);
    ended.stdout
}

pub(super) async fn fail(endpoints: &[String], line: &str, message: &str) {
    let ended = run(endpoints, &line.split(' ').collect::<Vec<_>>()).await;
    assert!(
        ended.status != 0 && ended.stderr.contains(message),
        "{line}: {}",
        ended.stderr
    );
}

pub(super) async fn export(endpoints: &[String], name: &str) -> Vec<String> {
    let exported = succeed(endpoints, &format!("export -n {name}")).await;
    let mut lines: Vec<String> = exported.lines().map(String::from).collect();
    lines.sort();
    lines
}

/// Adds to some counters with a time to live, each with an idempotency key.
async fn pay(objects: &Namespace, round: u32) -> Vec<Written> {
    let mut written = Vec::new();
    for number in 0..20 {
        let write = objects
            .add(format!("k{number}"), "", 1)
            .ttl(Duration::from_secs(3_600));
        written.push(
            write
                .idempotency_key(format!("{round}/{number}"))
                .send()
                .await
                .unwrap(),
        );
    }
    written
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_namespace_is_restored_beside_others_with_more_shards() {
    let (cluster, dir, client) = serving::cluster(1, 3, "other", 1).await;
    let endpoints = cluster.endpoints();
    for (name, mode) in NAMESPACES {
        create_namespace(&client, name, mode).await;
    }
    wait_healthy(&client, 3, START_TIMEOUT).await.unwrap();
    let [monday, tuesday, away, manifest] =
        ["monday", "tuesday", "away", "last.json"].map(|it| dir.path().join(it));
    let source = client.namespace("strict");
    pay(&source, 0).await;
    create(&endpoints, &monday, None).await;
    next_second().await;
    let counted = count(&client, "strict").await;
    let paid = pay(&source, 1).await;
    let closed = client.new_session().next_request_id();
    source
        .put("closed", "1")
        .request_id(closed)
        .send()
        .await
        .unwrap();
    client.cluster().close_session(closed.client).await.unwrap();
    let good = export(&endpoints, "strict").await;
    let time = OffsetDateTime::now_utc().format(&Rfc3339).unwrap();
    next_second().await;
    let mistake = source.delete("k0").send().await.unwrap();
    let newest = export(&endpoints, "strict").await;
    std::fs::copy(monday.join("manifest.json"), &manifest).unwrap();
    std::fs::rename(&monday, &away).unwrap();
    assert_eq!(
        create(&endpoints, &tuesday, Some(&manifest)).await["whole_shards"],
        0
    );

    let stop = Arc::new(AtomicBool::new(false));
    let loading = tokio::spawn(load(client.clone(), stop.clone()));
    let restore = format!("restore {} --only strict", tuesday.display());
    fail(&endpoints, &restore, "another name with --as").await;
    fail(&endpoints, &format!("{restore}er"), "has no namespace").await;
    fail(
        &endpoints,
        &format!("{restore} --as copy --shards 4"),
        "multiple of the backup's 3",
    )
    .await;
    fail(
        &endpoints,
        &format!("{restore} --as copy --sites moon"),
        "no node is up",
    )
    .await;
    let line = format!("{restore} --as copy --shards 6 --copies 3 --until {time} -o json");
    let report: Value = serde_json::from_str(&succeed(&endpoints, &line).await).unwrap();
    assert_eq!(report["objects"], good.len());
    fail(&endpoints, &line, "that run has finished").await;
    stop.store(true, Relaxed);
    assert!(loading.await.unwrap() > 0);
    wait_healthy(&client, 3, START_TIMEOUT).await.unwrap();
    let shards = serving::shards(&client, "copy").await;
    assert!(shards.len() == 6 && shards.iter().all(|it| it.secondaries.len() == 2));
    let copy = client.namespace("copy");
    for (first, again) in paid.iter().zip(pay(&copy, 1).await) {
        assert!(again.duplicate && again.pair == first.pair, "{again:?}");
    }
    check_counted(&client, "copy", counted).await;
    assert_eq!(export(&endpoints, "copy").await, good);
    // Only a restored namespace can have run a transaction over keys that are in several shards now.
    for (objects, class) in [(&copy, Class::Unknown), (&source, Class::Invalid)] {
        let write = (0..20).fold(objects.transaction(), |all, it| {
            all.delete(format!("k{it}"))
        });
        let refused = write.idempotency_key("spread").send().await.unwrap_err();
        assert_eq!(refused.class(), class, "{refused}");
    }
    let conflict = ConflictId {
        shard: 0,
        request_id: mistake.request_id,
        cut_off: mistake.pair,
    };
    let write = (0..20).fold(copy.transaction(), |all, it| all.delete(format!("k{it}")));
    let resolution = write
        .resolve(conflict, mistake.pair)
        .idempotency_key("moved");
    assert_eq!(resolution.send().await.unwrap_err().class(), Class::Unknown);
    let forked = copy.get("k0").token(mistake.pair).await.unwrap_err();
    assert_eq!(forked.class(), Class::Forked);
    copy.delete("k1")
        .if_pair("k1", paid[1].pair)
        .send()
        .await
        .unwrap();
    assert!(copy.get("k1").await.unwrap().is_none());
    assert_eq!(export(&endpoints, "strict").await, newest);

    // Under the old name, a running client follows the namespace to its new shards.
    succeed(&endpoints, "namespace delete strict").await;
    succeed(&endpoints, &format!("{restore} --shards 9 --copies 1")).await;
    assert!(pay(&source, 0).await.iter().all(|it| it.duplicate));
    assert_eq!(export(&endpoints, "strict").await, newest);

    // The restored namespace moves to another cluster, and so does one whose mode changes within the chain.
    succeed(&endpoints, "namespace alter lazy --mode in_sync").await;
    pay(&client.namespace("lazy"), 0).await;
    let changed = export(&endpoints, "lazy").await;
    create(&endpoints, &monday, Some(&tuesday)).await;
    assert_eq!(cluster.stop().await, Vec::<String>::new());
    let (cluster, _dir, client) = serving::cluster(1, 1, "other", 8).await;
    let endpoints = cluster.endpoints();
    succeed(
        &endpoints,
        &format!("restore {} --only strict", monday.display()),
    )
    .await;
    succeed(
        &endpoints,
        &format!("restore {} --only lazy --copies 1", monday.display()),
    )
    .await;
    assert!(export(&endpoints, "lazy").await == changed);
    let moved = client.namespace("strict");
    check_counted(&client, "strict", counted).await;
    assert!(matches!(
        add(&moved, closed).await,
        Err(Error::Expired { .. })
    ));
    assert_eq!(export(&endpoints, "strict").await, newest);
    moved.put("closed", "2").send().await.unwrap();
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

/// Returns two orphans of the shard: a put of `alone`, and a put of keys that two shards separate.
fn orphans(shard: ShardId) -> [v1::ShardPart; 2] {
    let mut history = History::new(shard);
    history.start_epoch();
    history.put("alone", "1");
    let put = |index| {
        let mut keys = (0..100).map(|number| format!("k{number}"));
        let key = keys.find(|key| shard_index(key.as_bytes(), 2) == index);
        Op::Put {
            key: key.unwrap().into(),
            value: "1".into(),
        }
    };
    history.run(vec![put(0), put(1)], Vec::new());
    let orphans = history.records[1..].iter().map(|record| Orphan {
        record: record.clone(),
        epoch_starts: history.epoch_starts.clone(),
    });
    [SavedPart::Orphans(orphans.collect()), SavedPart::End].map(|part| shard_part((shard, part)))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn an_orphan_whose_keys_are_split_becomes_a_conflict_that_can_be_resolved() {
    let (cluster, _dir, client) = serving::cluster(1, 1, "shop", 1).await;
    let (admin, endpoints) = (client.cluster(), cluster.endpoints());
    let node = admin.nodes().await.unwrap().nodes.remove(0);
    let tables = admin
        .read_tables(vec![1])
        .await
        .unwrap()
        .next()
        .await
        .unwrap()
        .unwrap();
    let (mut parts, mut stream) = (
        Vec::new(),
        client.namespace("shop").read_shard(0, None).await.unwrap(),
    );
    while let Some(part) = stream.next().await.unwrap() {
        parts.push(part);
    }
    let options = v1::NamespaceRestore {
        source: "shop".into(),
        name: "copy".into(),
        backup: "monday".into(),
        nodes: vec![node.node],
        shards: Some(2),
        ..v1::NamespaceRestore::default()
    };
    let begin =
        || admin.begin_namespace_restore(options.clone(), vec![tables.part.clone()], Vec::new());
    let polling = Polling::every_ms(50, START_TIMEOUT);
    let stale = loop {
        match begin().await {
            Ok(begun) => break begun,
            Err(error) => pause!(polling, "the feature level rises: {error}"),
        }
    };
    let begun = begin().await.unwrap();
    let send = |restore, parts: Vec<v1::ShardPart>| {
        admin.restore_shard(
            &node.inside_address,
            restore,
            0,
            futures::stream::iter(parts),
        )
    };
    send(begun.restore, orphans(ShardId(parts[0].shard)).into())
        .await
        .unwrap();
    send(begun.restore, parts.clone()).await.unwrap();
    assert_eq!(
        send(stale.restore, parts.clone())
            .await
            .unwrap_err()
            .class(),
        Class::Refused
    );
    for step in [Step::Stored(v1::StoredShard::default()), Step::Finish(true)] {
        let request = v1::AdvanceNamespaceRestoreRequest {
            namespace_id: begun.namespace.as_ref().unwrap().id,
            restore: begun.restore,
            step: Some(step),
        };
        admin.advance_namespace_restore(request).await.unwrap();
    }
    let copy = client.namespace("copy");
    let conflicts = async || {
        copy.conflicts()
            .next_page()
            .await
            .unwrap()
            .map_or(0, |it| it.conflicts.len())
    };
    while copy.get("alone").await.unwrap().is_none() || conflicts().await != 1 {
        pause!(polling, "one orphan is applied, and one is a conflict");
    }
    assert_eq!(
        send(begun.restore, parts).await.unwrap_err().class(),
        Class::Refused
    );
    succeed(&endpoints, "conflicts resolve --all --keep -n copy").await;
    assert_eq!(conflicts().await, 0);
    assert_eq!(export(&endpoints, "copy").await.len(), 1);
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}
