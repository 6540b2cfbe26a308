//! The failure states of shards and their data.

use super::operator::{Operator, first_command};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn too_few_in_sync_replicas_refuse_requests_until_the_minimum_is_lowered() {
    let mut operator = Operator::start(1, 3, "--shards 1 --mode in_sync").await;
    let [primary, secondary] = operator.nodes();
    operator.kill(&primary).await;
    operator.kill(&secondary).await;
    operator.expect(&["nodes", "in_sync", "copies"]).await;
    for request in ["put key value", "get first"] {
        let refusal = operator.refusal(&format!(
            "understudy {request} --deadline-ms 3000 --namespace=\"$SHOP\""
        ));
        assert!(refusal.contains("IN_SYNC_TOO_FEW"), "{refusal}");
    }
    operator.follow("--min-in-sync 1").await;
    operator.run_in_namespace("put key value");
    operator.expect(&["nodes", "copies"]).await;
    operator.restart_with_new_disk(&primary);
    operator.restart_with_new_disk(&secondary);
    operator.expect_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn a_shard_without_a_running_replica_waits_for_its_node() {
    let mut operator = Operator::start(1, 2, "--shards 1 --copies 1").await;
    let [primary] = operator.nodes();
    operator.kill(&primary).await;
    operator.expect(&["nodes", "primaries", "copies"]).await;
    let shards = operator.run(&operator.advice("cluster shards").await);
    assert!(shards.contains("no primary"), "{shards}");
    operator.restart(&primary);
    operator.expect_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn a_shard_without_a_candidate_is_promoted() {
    let flags = "--shards 1 --mode in_sync --copies 2 --min-in-sync 1";
    let mut operator = Operator::start(1, 2, flags).await;
    let [primary, secondary] = operator.nodes();
    operator.kill(&secondary).await;
    // The write commits only after the secondary has left the in-sync set.
    operator.run_in_namespace("put key lost");
    operator.kill(&primary).await;
    operator.restart(&secondary);
    operator
        .expect(&["nodes", "primaries", "choices", "copies"])
        .await;
    operator.follow("cluster promote").await;
    operator.restart_with_new_disk(&primary);
    operator.expect(&["cuts"]).await;
    operator.follow("declare-lost").await;
    operator.expect_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn a_shard_that_lost_its_primary_and_its_last_witness_is_promoted() {
    let mut operator = Operator::start(1, 3, "--shards 1").await;
    let [primary, witness, third] = operator.nodes();
    operator.kill(&third).await;
    // A node stops being a witness when it counts as down, which is also when this advice appears.
    operator.advice("declare-lost").await;
    operator.expect(&["nodes", "copies"]).await;
    operator.kill(&primary).await;
    operator.kill(&witness).await;
    operator.restart(&third);
    operator
        .expect(&["nodes", "primaries", "choices", "copies"])
        .await;
    operator.follow("--old-primaries-stopped").await;
    operator.expect(&["nodes", "copies", "cuts"]).await;
    operator.restart(&primary);
    operator.restart(&witness);
    operator.expect_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn a_conflict_is_reported_until_it_is_decided() {
    let mut operator = Operator::start(1, 2, "--shards 1 --copies 2").await;
    let [primary, secondary] = operator.nodes();
    operator.kill(&secondary).await;
    operator.run_in_namespace("put key unreplicated");
    operator.kill(&primary).await;
    operator.restart(&secondary);
    operator.run_in_namespace("put key newer");
    operator.restart(&primary);
    operator.expect(&["conflicts"]).await;
    let listed = operator.run(&operator.advice("conflicts list").await);
    let shown = operator.run(first_command(&listed));
    operator.run(first_command(&shown));
    operator.expect_healthy().await;
    assert_eq!(operator.run_in_namespace("get key"), "newer\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn a_restore_onto_fewer_nodes_needs_fewer_replicas() {
    let Operator { cluster, dir } = {
        let source = Operator::start(1, 3, "--shards 2 --mode in_sync").await;
        source.run("understudy backup create backup");
        source
    };
    drop(cluster);
    let operator = Operator::start_empty(1, 1, tempfile::tempdir().unwrap()).await;
    let restored = operator.run(&format!(
        "understudy restore '{}/backup'",
        dir.path().display()
    ));
    operator.expect(&["in_sync", "copies"]).await;
    assert!(restored.contains(&operator.advice("--copies 1").await));
    operator.follow("--copies 1").await;
    operator.expect_healthy().await;
}
