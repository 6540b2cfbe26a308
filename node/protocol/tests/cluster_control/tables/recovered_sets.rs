//! Tests the candidates of an in_sync shard after a recovery. Only a replica that has every committed write may be
//! promoted.

use super::TablesHarness;
use super::recovery::{create, holds, placed, recovered, runs};
use crate::builders::promotion;
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

fn leaves_the_set(harness: &mut TablesHarness, shard: ShardId, node: ProcessId) {
    let (epoch, copy) = (Epoch(1), node.copy());
    let op = RowOp::DropInSync { epoch, copy };
    harness.change(shard, op).unwrap();
}

pub(super) fn set_minimum(harness: &mut TablesHarness, min: u32) {
    let change = NamespaceChange {
        min_in_sync: Some(min),
        ..NamespaceChange::default()
    };
    let name = "main".to_string();
    let command = Command::ChangeNamespace { name, change };
    harness.run(command).unwrap();
}

/// n1 and n2 committed up to 1.20 without n3. n2 has just begun a full copy when n1 is lost with the managers.
#[test]
fn a_copy_that_takes_a_full_copy_counts_with_its_old_contents() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    leaves_the_set(&mut harness, shard, nodes[2]);
    leaves_the_set(&mut harness, shard, nodes[1]);
    let mut found = [
        runs(nodes[1], shard, (1, 20), &harness.tables),
        runs(nodes[2], shard, (1, 9), &harness.tables),
    ];
    found[0].copies[0].complete = false;
    let Recovered { tables, report } = recovered(&harness, &found);
    assert_eq!(report.shards[0].action, RecoveryAction::Failover);
    let row = tables.shard(shard).unwrap();
    assert_eq!(row.promotable().collect::<Vec<_>>(), [nodes[1].copy()]);
}

/// n1 committed alone. The others are back and the minimum is raised again, but they have not caught up when n1 is lost
/// with the managers.
#[test]
fn raised_minimum_proves_nothing_about_earlier_commits() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    set_minimum(&mut harness, 1);
    leaves_the_set(&mut harness, shard, nodes[1]);
    leaves_the_set(&mut harness, shard, nodes[2]);
    set_minimum(&mut harness, 2);
    // A second recovery must not mistake the first one's row for a set that has committed.
    for _ in 0..2 {
        let found = [nodes[1], nodes[2]].map(|node| runs(node, shard, (1, 9), &harness.tables));
        let Recovered { tables, report } = recovered(&harness, &found);
        assert_eq!(report.shards[0].action, RecoveryAction::OperatorChoice);
        harness.tables = tables;
    }
}

/// n1 and n2 committed without n3, and then the disk of n2 died.
#[test]
fn a_member_that_was_declared_lost_is_missing_too() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    leaves_the_set(&mut harness, shard, nodes[2]);
    let copy = nodes[1].copy();
    harness.change(shard, RowOp::DropWitness { copy }).unwrap();
    harness.set_down(copy.node);
    harness.run(Command::DeclareStoreLost { copy }).unwrap();
    let found = [runs(nodes[2], shard, (1, 9), &harness.tables)];
    let Recovered { report, .. } = recovered(&harness, &found);
    assert_eq!(report.shards[0].action, RecoveryAction::OperatorChoice);
}

/// n1 and n2 committed up to 1.20, and were missing at the recovery. n1 returns, is chosen, and fails before any
/// replica has followed it.
#[test]
fn the_copy_that_a_recovery_only_named_is_no_candidate_after_another_was_chosen() {
    for is_sealed in [true, false] {
        let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
        harness.tables = recovered(&harness, &[holds(nodes[2], shard, (1, 9))]).tables;
        let behind = harness.register("n3", 3, "b").unwrap().copy();
        let promoted = harness.register("n1", 1, "b").unwrap();
        let (copy, last) = (promoted.copy(), LogPosition::new(1, 20));
        let row = harness.tables.shard(shard).unwrap().clone();
        harness.force(shard, copy, last, None);
        let sealed = is_sealed.then_some(behind).into_iter().chain([copy]);
        let promote = RowOp::Promote {
            epoch: row.begun.unwrap().epoch,
            promoted,
            last,
            sealed: sealed.collect(),
            caught_up: Default::default(),
        };
        harness.change(shard, promote).unwrap();
        let row = harness.tables.shard(shard).unwrap();
        assert_eq!(row.candidates().collect::<Vec<_>>(), [copy]);
    }
}

/// n3 has left the row and was instructed to delete its replica. The deletion has not reached its disk yet.
fn with_a_pending_deletion(
    mode: ReplicationMode,
    ends: [u64; 3],
) -> (TablesHarness, ShardId, Vec<ProcessId>) {
    let (mut harness, shard, nodes) = placed(mode);
    let copy = nodes[2].copy();
    harness.change(shard, RowOp::DropWitness { copy }).unwrap();
    harness.change(shard, RowOp::Remove { copy }).unwrap();
    let found = [
        holds(nodes[0], shard, (1, ends[0])),
        runs(nodes[1], shard, (1, ends[1]), &harness.tables),
        runs(nodes[2], shard, (1, ends[2]), &harness.tables),
    ];
    harness.tables = recovered(&harness, &found).tables;
    (harness, shard, nodes)
}

#[test]
fn a_copy_that_may_be_being_deleted_gets_no_role() {
    for (mode, ends) in [
        (ReplicationMode::InSync, [9, 9, 9]),
        (ReplicationMode::InSync, [9, 9, 5]),
        (ReplicationMode::Lazy, [9, 9, 9]),
        (ReplicationMode::Lazy, [9, 9, 10]),
    ] {
        let (harness, shard, nodes) = with_a_pending_deletion(mode, ends);
        let row = harness.tables.shard(shard).unwrap();
        assert!(!row.has_copy(nodes[2].copy()), "{row:?}");
        assert_eq!(row.promotable().count(), 2, "{row:?}");
    }
}

#[test]
fn a_copy_that_may_be_being_deleted_and_has_most_is_promoted_only_with_all_of_it() {
    let (mut harness, shard, nodes) = with_a_pending_deletion(ReplicationMode::InSync, [9, 9, 10]);
    let epoch = harness.tables.shard(shard).unwrap().begun.unwrap().epoch;
    let promote = |last| promotion(epoch, nodes[2], last, &[nodes[2]]);
    assert!(harness.change(shard, promote(LogPosition::ZERO)).is_err());
    let complete = promote(LogPosition::new(1, 10));
    harness.change(shard, complete).unwrap();
}

/// Whether a complete replica is a candidate. In an in_sync shard it must have responded to the recovery.
fn may_be_promoted(mode: ReplicationMode, answering: &[usize], node: usize) -> bool {
    mode == ReplicationMode::Lazy || answering.contains(&node)
}

/// The directory and all nodes followed a partitioned manager. Meanwhile the leader removed n3's replica, and said so
/// in a heartbeat response.
#[test]
fn replica_deleted_under_an_unknown_row_rejoins() {
    for mode in [ReplicationMode::InSync, ReplicationMode::Lazy] {
        for answering in [&[0, 1, 2][..], &[0, 2]] {
            let (harness, shard, nodes) = placed(mode);
            let found = answering.iter().map(|n| nodes[*n]);
            let found = found.map(|node| runs(node, shard, (1, 9), &harness.tables));
            let mut found: Vec<Inventory> = found.collect();
            let deleted = &mut found.last_mut().unwrap().copies[0];
            (deleted.last, deleted.present) = (LogPosition::ZERO, false);
            let tables = recovered(&harness, &found).tables;
            let row = tables.shard(shard).unwrap();
            let candidates: Vec<CopyId> = row.candidates().collect();
            let second = may_be_promoted(mode, answering, 1).then_some(nodes[1].copy());
            let expected = Vec::from_iter(second.into_iter().chain([nodes[0].copy()]));
            assert_eq!(candidates, expected);
            assert!(row.joining.contains(&nodes[2].copy()), "{row:?}");
        }
    }
}

/// Only an old replica responds. The shard fails over by itself once a complete replica returns, and not before.
#[test]
fn the_report_promises_no_failover_for_which_no_candidate_has_answered() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let copy = nodes[2].copy();
    harness.change(shard, RowOp::MarkJoining { copy }).unwrap();
    let found = [runs(nodes[2], shard, (1, 9), &harness.tables)];
    let Recovered { tables, report } = recovered(&harness, &found);
    let row = tables.shard(shard).unwrap();
    let candidates: Vec<CopyId> = row.promotable().collect();
    assert_eq!(candidates, [nodes[1].copy(), nodes[0].copy()]);
    assert_eq!(report.shards[0].action, RecoveryAction::OperatorChoice);
}

/// n1 and n3 committed up to 1.20 without n2. Only n1 knows that n3 was then removed, and n1 is lost with the managers.
#[test]
fn a_member_that_has_nothing_is_no_candidate_that_answered() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    leaves_the_set(&mut harness, shard, nodes[1]);
    let mut found = [nodes[1], nodes[2]].map(|node| runs(node, shard, (1, 9), &harness.tables));
    let deleted = &mut found[1].copies[0];
    (deleted.last, deleted.present) = (LogPosition::ZERO, false);
    let Recovered { tables, report } = recovered(&harness, &found);
    assert_eq!(report.shards[0].action, RecoveryAction::OperatorChoice);
    assert!(tables.shard(shard).unwrap().awaits_operator());
}

/// The leader removed n3's replica in a row that no tables have. The process has deleted the replica, but its disk
/// hangs.
#[test]
fn replica_whose_deletion_is_not_durable_yet_rejoins() {
    for mode in [ReplicationMode::InSync, ReplicationMode::Lazy] {
        for answering in [&[0, 1, 2][..], &[0, 2], &[1, 2]] {
            let (harness, shard, nodes) = placed(mode);
            let found = answering.iter().map(|n| {
                let mut found = runs(nodes[*n], shard, (1, 9), &harness.tables);
                let end = match n {
                    2 => LogPosition::ZERO,
                    _ => LogPosition::new(1, 10),
                };
                found.mask_deleted(|_| Some(end));
                found
            });
            let found: Vec<Inventory> = found.collect();
            let tables = recovered(&harness, &found).tables;
            let row = tables.shard(shard).unwrap();
            assert_eq!(row.joining, [nodes[2].copy()].into(), "{row:?}");
            let is_candidate = row.promotable().any(|copy| copy == nodes[1].copy());
            assert_eq!(is_candidate, may_be_promoted(mode, answering, 1));
        }
    }
}

/// n3 and the directory's manager were partitioned before they learned of the placement. n1 and n2 have the shard, and
/// have committed together.
#[test]
fn a_shard_that_missing_stores_may_have_got_does_not_begin_empty() {
    let (mut harness, main, nodes) = placed(ReplicationMode::InSync);
    let shard = create(&mut harness, "later", ReplicationMode::InSync);
    // A second recovery must not assume that the replica named by the first is the only one.
    for _ in 0..2 {
        let found = [runs(nodes[2], main, (1, 9), &harness.tables)];
        let Recovered { tables, report } = recovered(&harness, &found);
        assert_eq!(report.shards[1].action, RecoveryAction::OperatorChoice);
        assert!(tables.shard(shard).unwrap().awaits_operator());
        harness.tables = tables;
    }
}

/// The directory's manager did not know that the placement was committed, and all nodes are down. If the shard were
/// placed again, it would start on the first node to come up, and the others would drop acknowledged records that they
/// do not know to be committed.
#[test]
fn a_shard_is_not_placed_a_second_time_when_no_node_answers() {
    let (mut harness, _, nodes) = placed(ReplicationMode::InSync);
    let shard = create(&mut harness, "later", ReplicationMode::InSync);
    let Recovered { tables, report } = recovered(&harness, &[]);
    assert_eq!(report.shards[1].action, RecoveryAction::OperatorChoice);
    assert!(tables.shard(shard).unwrap().awaits_operator());

    harness.tables = tables;
    let primary = harness.register("n3", nodes[2].store.0, "b").unwrap();
    let secondaries = Vec::new();
    let place_again = RowOp::Place {
        primary,
        secondaries,
    };
    assert!(harness.change(shard, place_again).is_err());
}

/// Both secondaries leave the in-sync set, and the new replica `copy` enters it.
fn replace_secondaries(
    harness: &mut TablesHarness,
    shard: ShardId,
    nodes: &[ProcessId],
    copy: CopyId,
) {
    let (epoch, leaving) = (Epoch(1), false);
    for node in &nodes[1..] {
        leaves_the_set(harness, shard, *node);
    }
    for op in [
        RowOp::AddJoining { copy, leaving },
        RowOp::Complete { epoch, copy },
        RowOp::AddInSync { epoch, copy },
    ] {
        harness.change(shard, op).unwrap();
    }
    let row = harness.tables.shard(shard).unwrap();
    assert!(row.can_commit() && row.in_sync == [nodes[0].copy(), copy].into());
}

/// n2 and n3 are partitioned with the directory's manager, and keep running. n4 gets a replica in their place, and
/// commits with n1. That side is lost.
#[test]
fn missing_stores_count_though_the_row_of_those_that_run_does_not_name_them() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    let fourth = harness.register("n4", 4, "a").unwrap();
    let dir = harness.tables.clone();
    replace_secondaries(&mut harness, shard, &nodes, fourth.copy());

    let [n2, n3] = [1, 2].map(|n| runs(nodes[n], shard, (1, 9), &dir));
    let n4 = runs(fourth, shard, (1, 20), &harness.tables);
    harness.tables = dir;
    let action = |found: &[Inventory]| recovered(&harness, found).report.shards[0].action;
    assert_eq!(
        action(&[n2.clone(), n3.clone()]),
        RecoveryAction::OperatorChoice
    );
    assert_eq!(action(&[n2, n3, n4]), RecoveryAction::Failover);
}

/// As above, but the new member is a machine that replaced n4, and a power cut stops that side before it has stored any
/// tables. Both machines of n4 respond. n1 does not, and stayed primary, so no epoch shows that the second machine
/// continued.
#[test]
fn a_member_counts_as_missing_that_answers_beside_another_store_of_its_node() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    let first = harness.register("n4", 4, "a").unwrap();
    let dir = harness.tables.clone();
    harness.set_down(first.node);
    let second = harness.register("n4", 14, "a").unwrap();
    let copy = second.copy();
    replace_secondaries(&mut harness, shard, &nodes, copy);

    harness.tables = dir.clone();
    let answers = |end| {
        let [n2, n3] = [1, 2].map(|n| runs(nodes[n], shard, (1, 9), &dir));
        let replaced = Inventory {
            copies: Vec::new(),
            ..runs(first, shard, (0, 0), &dir)
        };
        let found = recovered(&harness, &[n2, n3, replaced, holds(second, shard, end)]);
        let is_listed = found.tables.shard(shard).unwrap().is_in_open_cut(copy);
        (found.report.shards[0].action, is_listed)
    };
    assert_eq!(answers((1, 20)), (RecoveryAction::OperatorChoice, true));
    // Here the other replicas have all of its records.
    assert_eq!(answers((1, 9)), (RecoveryAction::Failover, false));
}

/// The primary reaches no managers. They have since removed the third replica, and its node has deleted it.
#[test]
fn a_silent_member_is_no_candidate_beside_a_primary_that_runs() {
    let (harness, shard, nodes) = placed(ReplicationMode::InSync);
    let found = [0, 1].map(|n| runs(nodes[n], shard, (1, 9), &harness.tables));
    let Recovered { tables, report } = recovered(&harness, &found);
    assert_eq!(report.shards[0].action, RecoveryAction::Failover);
    let mut candidates: Vec<CopyId> = tables.shard(shard).unwrap().promotable().collect();
    candidates.sort();
    assert_eq!(candidates, [nodes[0].copy(), nodes[1].copy()]);
}
