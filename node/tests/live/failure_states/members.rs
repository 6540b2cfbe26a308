//! The failure states of disks, nodes and managers.

use super::operator::{BINARY, Operator, TIMEOUT, first_command};
use crate::polling::{Polling, pause};
use crate::small_disk::Disk;
use rustix::process::Signal;
use understudy_devcluster::local_cluster::{Member, http_get, in_background};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn a_lost_disk_is_reported_until_it_is_declared_lost() {
    let mut operator = Operator::start(1, 3, "--shards 3").await;
    let [primary] = operator.nodes();
    operator.kill(&primary).await;
    operator.expect(&["nodes", "copies", "cuts"]).await;
    operator.restart_with_new_disk(&primary);
    operator.expect(&["cuts"]).await;

    let refusal = operator.refusal(&format!("understudy cluster replace {primary} --wait 1"));
    assert_eq!(
        first_command(&refusal),
        operator.advice("declare-lost").await
    );
    assert_eq!(operator.status()["nodes_draining"], 0);

    operator.follow("declare-lost").await;
    let refusal = operator.refusal(&format!("understudy cluster replace {primary} --wait 1"));
    assert!(refusal.contains("has replaced an earlier"), "{refusal}");
    assert_eq!(operator.status()["nodes_draining"], 0);
    operator.expect_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn a_node_that_is_gone_for_good_is_removed() {
    let mut operator = Operator::start(1, 3, "--shards 3").await;
    let [primary] = operator.nodes();
    operator.kill(&primary).await;
    operator.expect(&["nodes", "copies", "cuts"]).await;
    operator.follow("declare-lost").await;
    operator.expect(&["nodes", "copies"]).await;
    operator.follow("cluster remove").await;
    operator.expect(&["copies"]).await;
    operator.follow("--copies 2").await;
    operator.expect_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn a_store_that_was_declared_lost_by_mistake_is_taken_back() {
    let operator = Operator::start(1, 3, "--shards 3").await;
    operator.cluster.signal("node-2", Signal::STOP).unwrap();
    operator.follow("declare-lost").await;
    operator.cluster.signal("node-2", Signal::CONT).unwrap();
    operator.expect(&["nodes", "copies"]).await;
    operator.follow("--undo").await;
    operator.expect_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn a_full_disk_is_reported_until_it_has_space() {
    let dir = tempfile::tempdir().unwrap();
    let disk = match Disk::mount(&dir.path().join("node-1"), 512) {
        Ok(disk) => disk,
        Err(why) => return println!("skipped: no small file system can be mounted here: {why}"),
    };
    let operator = Operator::start_empty(1, 1, dir).await;
    operator.create_namespace("--shards 1 --copies 1").await;
    let filler = disk.fill_to(16);
    operator.expect(&["disks"]).await;
    std::fs::remove_file(filler).unwrap();
    operator.expect_healthy().await;
    drop(disk);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn a_draining_node_counts_as_up() {
    let operator = Operator::start(1, 1, "--shards 1 --copies 1").await;
    let refusal = operator.refusal("understudy cluster replace 1 --wait 1");
    operator.expect_healthy().await;
    assert!(
        operator
            .run("understudy cluster status")
            .contains("1 of 1 up, 1 draining")
    );
    operator.run(first_command(&refusal));
    assert_eq!(operator.status()["nodes_draining"], 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn a_dead_manager_is_replaced() {
    let mut operator = Operator::start(3, 1, "--shards 1 --copies 1").await;
    let leader = operator.status()["leader"].clone();
    operator.kill(&format!("manager-{leader}")).await;
    operator.expect(&["managers"]).await;
    assert!(
        operator
            .run("understudy cluster managers list")
            .contains("no answer")
    );
    operator.follow(&format!("managers remove {leader}")).await;
    operator.expect_healthy().await;

    let old = operator
        .cluster
        .member(&format!("manager-{leader}"))
        .unwrap();
    std::fs::remove_dir_all(&old.dir).unwrap();
    let _new = start_as_manager_4(old);
    let polling = Polling::every_ms(200, TIMEOUT);
    let waiting = loop {
        match http_get(old.ports.admin, "/readyz").await {
            Ok((_, why)) if why.contains("managers add") => break why,
            other => pause!(polling, "{other:?}"),
        }
    };
    operator.run(first_command(&waiting));
    let public = format!("127.0.0.1:{}", old.ports.public);
    while operator.status()["managers"][2]["public_address"] != public {
        pause!(polling, "the new manager announces no public address");
    }
    operator.expect_healthy().await;
}

/// The survivor is the former leader, which is the most likely to trust its own state.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn without_a_majority_the_state_is_unknown_until_a_manager_is_recovered() {
    let mut operator = Operator::start(3, 1, "--shards 1 --copies 1").await;
    let survivor = format!("manager-{}", operator.status()["leader"]);
    for manager in ["manager-1", "manager-2", "manager-3"] {
        if manager != survivor {
            operator.kill(manager).await;
        }
    }
    operator.expect(&["majority"]).await;
    let status = operator.refusal("understudy cluster status");
    assert!(
        status.contains("unknown") && !status.contains("1 of 1 up"),
        "{status}"
    );

    let recover = operator.advice("managers recover").await;
    operator.kill(&survivor).await;
    operator.run_and_confirm(&recover);
    let old = operator.cluster.member(&survivor).unwrap();
    let _recovered = start_as_manager_4(old);
    operator.expect_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn nodes_that_return_after_a_forced_recovery_lead_to_unconditional_advice() {
    let mut operator = Operator::start(1, 3, "--shards 3 --mode in_sync").await;
    for member in ["manager-1", "node-2", "node-3"] {
        operator.kill(member).await;
    }
    let old = operator.cluster.member("manager-1").unwrap();
    operator.run(&format!(
        "understudy cluster managers recover --data-dir {} --id 4 --without node-2,node-3 --yes",
        old.dir.display()
    ));
    let _recovered = start_as_manager_4(old);
    operator.advice("promote --all").await;
    operator.restart("node-2");
    operator.restart("node-3");
    operator.expect(&["primaries", "choices", "cuts"]).await;
    let problems = operator.status()["missing"].to_string();
    assert!(!problems.contains("gone for good"), "{problems}");
    operator.run_and_confirm(&operator.advice("promote --all").await);
    operator.expect_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn another_replica_is_promoted_if_the_choice_of_a_recovery_fails() {
    let mut operator = Operator::start(1, 3, "--shards 1 --mode in_sync").await;
    let [primary] = operator.nodes();
    operator.kill("manager-1").await;
    // Without a running primary the shard needs a failover, and among equal logs the old primary's is chosen.
    operator.kill(&primary).await;
    operator.restart(&primary);
    let old = operator.cluster.member("manager-1").unwrap().dir.display();
    let recover = format!("understudy cluster managers recover --data-dir {old} --id 4");
    let polling = Polling::every_ms(200, TIMEOUT);
    while !operator.run(&recover).contains("To do it") {
        pause!(polling, "{primary} does not respond");
    }
    let recovered = operator.run_and_confirm(&recover);
    assert!(recovered.contains("may run a second time"), "{recovered}");
    operator.kill(&primary).await;

    let _recovered = start_as_manager_4(operator.cluster.member("manager-1").unwrap());
    operator.follow("promote --all").await;
    operator.run_in_namespace("put key value");
    operator.restart(&primary);
    operator.expect_healthy().await;
}

/// Starts a manager with a new id, in the directory and on the ports of an old one.
fn start_as_manager_4(old: &Member) -> tokio::process::Child {
    in_background(BINARY.as_ref(), &old.log)
        .unwrap()
        .args(["manager", "--exit-with-parent", "--id=4", "--data-dir"])
        .arg(&old.dir)
        .arg(format!("--port-base={}", old.ports.public))
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}
