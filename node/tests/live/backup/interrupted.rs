//! Tests that an interrupted restore of one namespace stays invisible, and can be resumed or removed.

use super::one_namespace::{export, fail, succeed};
use super::run;
use super::since::create;
use crate::managers::lost::{run_json, start_manager};
use crate::polling::{Polling, pause};
use crate::running::Running;
use crate::{run_cli, serving};
use serde_json::Value;
use understudy_client::{Class, Client};
use understudy_devcluster::local_cluster::MemberRole;
use understudy_devcluster::local_cluster::ready::{START_TIMEOUT, wait_healthy};
use understudy_store::storage::{Database, Options};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn an_interrupted_restore_is_resumed_or_removed() {
    let (mut cluster, dir, client) = serving::cluster(1, 1, "shop", 2).await;
    let (endpoints, backup) = (cluster.endpoints(), dir.path().join("monday"));
    put_large_objects(&client).await;
    create(&endpoints, &backup, None).await;
    let restore = |name| {
        format!(
            "restore {} --only shop --as {name} --shards 4",
            backup.display()
        )
    };
    let start = |name| start_throttled(&endpoints, &restore(name));
    let [mut resumed, mut removed, killed] = ["resumed", "removed", "killed"].map(start);
    wait_for_small_shards(&client, 3).await;
    killed.kill();
    succeed(&endpoints, "namespace delete removed").await;
    assert!(!removed.0.wait().unwrap().success());
    let node = serving::names(&cluster, MemberRole::Node).remove(0);
    cluster.kill(&node).await.unwrap();
    assert!(!resumed.0.wait().unwrap().success());
    succeed(&endpoints, "namespace delete killed").await;
    serving::restart(&mut cluster, &node, START_TIMEOUT).await;
    wait_healthy(&client, 1, START_TIMEOUT).await.unwrap();

    let hidden = client.namespace("resumed").get("k").await.unwrap_err();
    assert_eq!(hidden.class(), Class::NotFound);
    fail(&endpoints, "namespace create resumed", "unfinished restore").await;
    let other_shards = restore("resumed").replace("--shards 4", "--shards 2");
    fail(
        &endpoints,
        &other_shards,
        "`understudy namespace delete resumed`",
    )
    .await;
    let report = succeed(&endpoints, &format!("{} -o json", restore("resumed"))).await;
    let report: Value = serde_json::from_str(&report).unwrap();
    assert_eq!(
        (&report["resumed_shards"], &report["objects"]),
        (&1.into(), &12.into())
    );
    assert!(export(&endpoints, "resumed").await == export(&endpoints, "shop").await);
    assert_eq!(client.cluster().namespaces().await.unwrap().restoring, []);
    let data = cluster.member(&node).unwrap().dir.clone();
    assert_eq!(cluster.stop().await, Vec::<String>::new());
    let store = Database::open(&data, &Options::default()).unwrap();
    assert_eq!(
        store.shards().unwrap().len(),
        2 + 4,
        "the removed restores leave nothing"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn an_interrupted_restore_is_resumed_after_a_recovery_of_the_managers() {
    let (mut cluster, dir, client) = serving::cluster(1, 1, "shop", 2).await;
    let (endpoints, backup) = (cluster.endpoints(), dir.path().join("monday"));
    put_large_objects(&client).await;
    create(&endpoints, &backup, None).await;
    let restore = format!("restore {} --only shop --as etcd", backup.display());
    let interrupted = start_throttled(&endpoints, &restore);
    wait_for_small_shards(&client, 1).await;
    interrupted.kill();

    cluster.kill("manager-1").await.unwrap();
    let old = cluster.member("manager-1").unwrap();
    let data_dir = format!("--data-dir={}", old.dir.display());
    let recover = ["cluster", "managers", "recover", &data_dir, "--id=4"];
    let preview = run(
        &endpoints,
        &[&recover[..], &["--without-unlisted"]].concat(),
    )
    .await;
    assert!(
        preview
            .stderr
            .contains("cancels the restore of namespace 'etcd'"),
        "{}",
        preview.stderr
    );
    run_json(&[&recover[..], &["--yes", "-o", "json"]].concat()).unwrap();
    let _manager = start_manager(4, &old.dir, old.ports);
    wait_healthy(&client, 1, START_TIMEOUT).await.unwrap();
    assert_eq!(
        client.cluster().namespaces().await.unwrap().restoring.len(),
        1
    );

    let resumed = run(&endpoints, &Vec::from_iter(restore.split(' '))).await;
    assert!(
        resumed.stderr.contains("restart all etcd clients"),
        "{}",
        resumed.stderr
    );
    assert!(export(&endpoints, "etcd").await == export(&endpoints, "shop").await);
}

/// Makes one shard so large that a throttled restore stores the other one long before it.
async fn put_large_objects(client: &Client) {
    for number in 0..12 {
        let put = client
            .namespace("shop")
            .put(format!("{{large}}{number}"), "x".repeat(600_000));
        put.send().await.unwrap();
    }
}

fn start_throttled(endpoints: &[String], restore: &str) -> Running {
    let line = format!("{restore} --bytes-per-second 1048576");
    let mut command = run_cli::command(&endpoints.join(","), &Vec::from_iter(line.split(' ')));
    Running(command.spawn().unwrap())
}

/// Waits until this number of restores have stored their small shard.
async fn wait_for_small_shards(client: &Client, restores: usize) {
    let polling = Polling::every_ms(20, START_TIMEOUT);
    loop {
        let unfinished = client.cluster().namespaces().await.unwrap().restoring;
        if unfinished.iter().filter(|it| it.stored == 1).count() == restores {
            return;
        }
        pause!(polling, "each restore stores the small shard");
    }
}
