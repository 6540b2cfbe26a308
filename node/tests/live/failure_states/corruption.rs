//! The failure states in which the cluster cannot repair corrupt data by itself.

use super::operator::{Operator, TIMEOUT};
use crate::polling::{Polling, pause};
use crate::{damage, unreadable};
use std::path::PathBuf;
use understudy_protocol::consent::SUBSCRIBER_PREFIX;
use understudy_store::storage::keys::Family;

impl Operator {
    /// Stops the node, and returns its data directory.
    async fn stop(&mut self, node: &str) -> PathBuf {
        self.cluster.stop_member(node).await.unwrap();
        self.cluster.member(node).unwrap().dir.clone()
    }

    /// Waits until the node exits, and restarts it as an agent would.
    async fn restart_after_exit(&mut self, node: &str) {
        let polling = Polling::every_ms(50, TIMEOUT);
        while self.cluster.take_exited().is_empty() {
            pause!(polling, "{node} keeps running");
        }
        self.restart(node);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn replicas_that_are_all_damaged_are_rebuilt_from_a_further_one() {
    let mut operator = Operator::start(1, 2, "--shards 1 --copies 1").await;
    let [primary] = operator.nodes();
    operator.run_in_namespace("put later written");
    damage::flip_record(&operator.stop(&primary).await, "kept");
    operator.restart(&primary);
    operator.follow("--copies 2").await;
    operator.expect_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn a_damaged_replica_is_rebuilt_when_the_intact_one_returns() {
    let mut operator = Operator::start(1, 2, "--shards 1 --copies 2").await;
    let [primary, secondary] = operator.nodes();
    operator.run_in_namespace("put later written");
    operator.stop(&secondary).await;
    damage::flip_record(&operator.stop(&primary).await, "kept");
    operator.restart(&primary);
    operator.expect_text("no intact copy running: start").await;
    operator.restart(&secondary);
    operator.expect_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn an_unreadable_list_of_subscribers_needs_a_backup() {
    let flags = "--shards 1 --mode in_sync --copies 1 --min-in-sync 1";
    let mut operator = Operator::start(1, 1, flags).await;
    operator.run("understudy backup create backup");
    let data = operator.stop("node-1").await;
    let first = damage::find(&data, Family::Objects, |key| key.ends_with(b"first"));
    let key = [
        first.strip_suffix(b"first").unwrap(),
        SUBSCRIBER_PREFIX,
        &[0; 16],
    ]
    .concat();
    damage::overwrite(&data, Family::Objects, &key, b"?");
    operator.restart("node-1");
    operator.expect_text("restore a backup").await;
    assert_eq!(operator.run_in_namespace("get first"), "kept\n");
    let refusal = operator.refusal("understudy put key value --namespace=\"$SHOP\"");
    assert!(refusal.contains("STORAGE_CORRUPT"), "{refusal}");

    operator.run("understudy namespace delete -- \"$SHOP\"");
    operator.run("understudy restore backup --only=\"$SHOP\"");
    operator.expect_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn orphans_that_cannot_be_read_are_given_up() {
    let mut operator = Operator::start(1, 2, "--shards 1 --copies 2").await;
    let [primary, secondary] = operator.nodes();
    operator.kill(&secondary).await;
    operator.run_in_namespace("put orphan unreplicated");
    operator.run_in_namespace("put later written");
    operator.kill(&primary).await;
    operator.restart(&secondary);
    operator.run_in_namespace("put key newer");
    let data = operator.cluster.member(&primary).unwrap().dir.clone();
    damage::flip_record(&data, "unreplicated");
    let key = damage::find(&data, Family::Objects, |key| key.ends_with(b"orphan"));
    damage::overwrite(&data, Family::Objects, &key, b"?");
    operator.restart(&primary);

    operator.expect_text("if this lasts, stop the node").await;
    let (log, polling) = (
        &operator.cluster.member(&primary).unwrap().log,
        Polling::every_ms(100, TIMEOUT),
    );
    let failures = || {
        std::fs::read_to_string(log)
            .unwrap()
            .matches("a copy has failed")
            .count()
    };
    while failures() < 3 {
        pause!(polling, "the node keeps trying to read its orphans");
    }
    operator.stop(&primary).await;
    operator.expect_text("open cut waits for the disk").await;
    operator.follow("declare-lost").await;
    operator.expect_text("an empty directory").await;
    operator.restart_with_new_disk(&primary);
    operator.expect_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by make failure_states"]
async fn a_damaged_store_with_an_only_replica_is_emptied_and_replaced() {
    let mut operator = Operator::start(1, 2, "--shards 1 --copies 1").await;
    let [primary] = operator.nodes();
    let data = operator.stop(&primary).await;
    damage::raw(&data, |_| {});
    unreadable::plant(&data);
    operator.restart(&primary);
    operator.restart_after_exit(&primary).await;

    let drain = operator.advice("--empty").await;
    operator.run(&drain);
    operator.restart_after_exit(&primary).await;
    operator.expect(&[]).await;
    operator.run(&drain.replace("--empty", "--undo"));
    operator.expect_healthy().await;
    assert!(data.join("store.damaged-1").exists());
}
