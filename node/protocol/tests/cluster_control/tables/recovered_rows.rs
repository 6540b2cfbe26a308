//! Tests the shards' rows after a recovery, in races that the random model lacks or rarely reaches.

use super::recovery::{MANAGERS, NOW, create, holds, place, placed, recovered, runs};
use crate::cluster_control::builders::promotion;
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

/// n2's inventory was read later than the primary's, and the primary continues to acknowledge writes.
#[test]
fn a_running_primary_is_chosen_although_a_secondary_reports_more() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    harness.begin_failover(shard, Epoch(2));
    let found = [(0, 9), (1, 12), (2, 9)]
        .map(|(n, last)| runs(nodes[n], shard, (1, last), &harness.tables));
    let tables = recovered(&harness, &found).tables;
    let promotable = tables.shard(shard).unwrap().promotable();
    assert_eq!(Vec::from_iter(promotable), [nodes[0].copy()]);
}

#[test]
fn the_proposed_replica_is_no_candidate_after_the_operator_chose_another() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    let Recovered { tables, report } = recovered(&harness, &[holds(nodes[2], shard, (1, 4))]);
    assert_eq!(report.shards[0].action, RecoveryAction::OperatorChoice);
    harness.tables = tables;
    let returned = harness.register("n1", 1, "b").unwrap();
    let (epoch, last) = (report.shards[0].new_epoch, LogPosition::new(1, 9));
    harness.force(shard, returned.copy(), last, None);
    harness.promote(shard, epoch, returned, last, &[returned, nodes[2]]);
    let candidates = harness.tables.shard(shard).unwrap().candidates();
    assert_eq!(Vec::from_iter(candidates), [returned.copy()]);
}

/// The lost managers may have ordered the deletion of the longest log.
#[test]
fn the_chosen_replica_is_promoted_only_with_its_reported_log() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let found = [runs(nodes[2], shard, (1, 9), &harness.tables)];
    let Recovered { tables, report } = recovered(&harness, &found);
    harness.tables = tables;
    let with = |last| promotion(report.shards[0].new_epoch, nodes[2], last, &nodes[2..]);
    assert!(harness.change(shard, with(LogPosition::ZERO)).is_err());
    harness.change(shard, with(LogPosition::new(1, 9))).unwrap();
}

/// The leader removed n3's replica in a row that no tables have, and the deletion has not reached the disk.
#[test]
fn a_replica_that_is_being_deleted_joins_again() {
    for mode in [ReplicationMode::InSync, ReplicationMode::Lazy] {
        let (harness, shard, nodes) = placed(mode);
        let mut found = [0, 1, 2].map(|n| runs(nodes[n], shard, (1, 9), &harness.tables));
        found[2].mask_deleted(|_| Some(LogPosition::ZERO));
        let tables = recovered(&harness, &found).tables;
        assert_eq!(
            tables.shard(shard).unwrap().joining,
            [nodes[2].copy()].into()
        );
    }
}

/// Every node responds, so the operator was not asked about n1's former machine.
#[test]
fn the_lease_of_a_primary_on_a_replaced_machine_is_awaited() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    harness.set_down(nodes[0].node);
    let successor = harness.register("n1", 11, "a").unwrap();
    let mut found =
        [successor, nodes[1], nodes[2]].map(|it| runs(it, shard, (1, 9), &harness.tables));
    found[0].copies.clear();
    let Recovered { tables, report } = recovered(&harness, &found);
    assert!(report.forced && report.missing == [nodes[0].copy()].into());
    let row = tables.shard(shard).unwrap();
    assert_eq!((row.primary, row.witnesses.len()), (Some(nodes[0]), 2));
    assert!(!row.is_in_open_cut(successor.copy()), "it has no writes");
}

/// The operator knows of a lost node that no tables name, and repeats the recovery without saying so again.
#[test]
fn a_repeated_recovery_leaves_the_loss_to_the_operator() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    let found = [0, 1, 2].map(|n| holds(nodes[n], shard, (1, 9)));
    let overrides = Overrides {
        source: None,
        force: true,
    };
    let first = recover_with(
        harness.tables,
        &found,
        MANAGERS,
        (NOW - 60_000, NOW - 60_000),
        overrides,
    );
    harness.tables = first.unwrap().tables;
    let Recovered { tables, report } = recovered(&harness, &found);
    assert!(report.forced && tables.shard(shard).unwrap().awaits_operator());
}

/// The lost managers have forced a promotion that no surviving process knows of.
#[test]
fn a_forced_promotion_of_etcd_begins_one_era_and_reuses_no_epoch_after_a_recovery() {
    let (mut harness, other, nodes) = placed(ReplicationMode::InSync);
    let etcd = create(&mut harness, ETCD_NAMESPACE, ReplicationMode::InSync);
    place(&mut harness, etcd, &nodes);
    let Recovered { tables, .. } = recovered(&harness, &[holds(nodes[2], etcd, (1, 4))]);
    let pending_epoch = |harness: &mut super::TablesHarness, shard, node: ProcessId| {
        harness.force(shard, node.copy(), LogPosition::new(1, 4), None);
        harness.tables.shard(shard).unwrap().begun.unwrap().epoch.0
    };
    for shard in [other, etcd] {
        harness.begin_failover(shard, Epoch(2));
    }
    assert_eq!(pending_epoch(&mut harness, other, nodes[1]), 2);
    let lost = pending_epoch(&mut harness, etcd, nodes[1]);
    assert_eq!(
        (
            lost / ERA_EPOCHS,
            pending_epoch(&mut harness, etcd, nodes[2])
        ),
        (1, lost)
    );
    harness.tables = tables;
    let returned = harness.register("n3", 3, "b").unwrap();
    assert!(pending_epoch(&mut harness, etcd, returned) > lost + ERA_EPOCHS + 1_000_000);
}
