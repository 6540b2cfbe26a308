//! Who may be promoted in an in_sync shard after a recovery of the managers: only a copy that has everything that was committed.

use super::TablesHarness;
use super::recovery::{create, holds, placed, recovered, runs};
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

/// n1 committed alone. The others are back and the minimum is raised again, but they have not caught up when n1 is lost with the managers.
#[test]
fn a_minimum_that_was_raised_says_nothing_of_what_was_committed_before() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    set_minimum(&mut harness, 1);
    leaves_the_set(&mut harness, shard, nodes[1]);
    leaves_the_set(&mut harness, shard, nodes[2]);
    set_minimum(&mut harness, 2);
    // Nor does a second recovery take the row of the first one for a set that has committed.
    for _ in 0..2 {
        let found = [nodes[1], nodes[2]].map(|node| runs(node, shard, (1, 9), &harness.tables));
        let Recovered { tables, report } = recovered(&harness, &found);
        assert_eq!(report.shards[0].action, RecoveryAction::Person);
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
    harness.is_down(copy.node);
    harness.run(Command::DeclareStoreLost { copy }).unwrap();
    let found = [runs(nodes[2], shard, (1, 9), &harness.tables)];
    let Recovered { report, .. } = recovered(&harness, &found);
    assert_eq!(report.shards[0].action, RecoveryAction::Person);
}

/// n1 and n2 committed up to 1.20, and were missing at the recovery. n1 is back, is chosen, and fails before anybody has followed it.
#[test]
fn the_copy_that_a_recovery_only_named_is_no_candidate_after_another_was_chosen() {
    for is_sealed in [true, false] {
        let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
        harness.tables = recovered(&harness, &[holds(nodes[2], shard, (1, 9))]).tables;
        let behind = harness.register("n3", 3, "b").unwrap().copy();
        let promoted = harness.register("n1", 1, "b").unwrap();
        let (copy, last) = (promoted.copy(), LogPosition::new(1, 20));
        let row = harness.tables.shard(shard).unwrap().clone();
        let choice = Command::ForcePromotion {
            shard,
            revision: row.revision,
            forced: Forced {
                copy,
                least: last,
                stopped: None,
            },
        };
        harness.run(choice).unwrap();
        let sealed = is_sealed.then_some(behind).into_iter().chain([copy]);
        let promote = RowOp::Promote {
            epoch: row.begun.unwrap().epoch,
            promoted,
            last,
            sealed: sealed.collect(),
        };
        harness.change(shard, promote).unwrap();
        let row = harness.tables.shard(shard).unwrap();
        assert_eq!(row.candidates().collect::<Vec<_>>(), [copy]);
    }
}

/// n3 has left the row, and was told to delete its copy. Its disk has not done so yet.
fn with_a_copy_that_goes(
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
        let (harness, shard, nodes) = with_a_copy_that_goes(mode, ends);
        let row = harness.tables.shard(shard).unwrap();
        assert!(!row.names(nodes[2].copy()), "{row:?}");
        assert_eq!(row.promotable().count(), 2, "{row:?}");
    }
}

#[test]
fn a_copy_that_may_be_being_deleted_and_has_most_is_promoted_only_with_all_of_it() {
    let (mut harness, shard, nodes) = with_a_copy_that_goes(ReplicationMode::InSync, [9, 9, 10]);
    let epoch = harness.tables.shard(shard).unwrap().begun.unwrap().epoch;
    let promote = |last| RowOp::Promote {
        epoch,
        promoted: nodes[2],
        last,
        sealed: [nodes[2].copy()].into(),
    };
    assert!(harness.change(shard, promote(LogPosition::ZERO)).is_err());
    let whole = promote(LogPosition::new(1, 10));
    harness.change(shard, whole).unwrap();
}

/// Of a complete copy: in an in_sync shard only if it has answered.
fn may_be_promoted(mode: ReplicationMode, answering: &[usize], node: usize) -> bool {
    mode == ReplicationMode::Lazy || answering.contains(&node)
}

/// The folder and all nodes followed a manager that was cut off. The leader let n3 go meanwhile, and said so in the answer to a heartbeat.
#[test]
fn a_copy_that_was_deleted_by_a_row_that_nobody_knows_joins_anew() {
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

/// Only an old copy answers. The shard goes on by itself when a complete one comes back, and not before.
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
    assert_eq!(report.shards[0].action, RecoveryAction::Person);
}

/// n1 and n3 committed up to 1.20 without n2. Only n1 has heard that n3 was let go then, and n1 is lost with the managers.
#[test]
fn a_member_that_has_nothing_is_no_candidate_that_answered() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    leaves_the_set(&mut harness, shard, nodes[1]);
    let mut found = [nodes[1], nodes[2]].map(|node| runs(node, shard, (1, 9), &harness.tables));
    let deleted = &mut found[1].copies[0];
    (deleted.last, deleted.present) = (LogPosition::ZERO, false);
    let Recovered { tables, report } = recovered(&harness, &found);
    assert_eq!(report.shards[0].action, RecoveryAction::Person);
    assert!(tables.shard(shard).unwrap().awaits_a_person());
}

/// The leader let n3 go by a row that nobody knows. Its process has deleted the copy, and its disk hangs.
#[test]
fn a_copy_whose_deletion_is_not_written_yet_joins_anew() {
    for mode in [ReplicationMode::InSync, ReplicationMode::Lazy] {
        for answering in [&[0, 1, 2][..], &[0, 2], &[1, 2]] {
            let (harness, shard, nodes) = placed(mode);
            let found = answering.iter().map(|n| {
                let mut found = runs(nodes[*n], shard, (1, 9), &harness.tables);
                let end = match n {
                    2 => LogPosition::ZERO,
                    _ => LogPosition::new(1, 10),
                };
                found.leave_out_deleted(|_| Some(end));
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

/// n3 and the folder's manager were cut off before they knew that the shard was placed. n1 and n2 have it, and have committed together.
#[test]
fn a_shard_that_missing_stores_may_have_got_does_not_begin_empty() {
    let (mut harness, main, nodes) = placed(ReplicationMode::InSync);
    let shard = create(&mut harness, "later", ReplicationMode::InSync);
    // Nor does a second recovery take the copy that the first one named for all that there are.
    for _ in 0..2 {
        let found = [runs(nodes[2], main, (1, 9), &harness.tables)];
        let Recovered { tables, report } = recovered(&harness, &found);
        assert_eq!(report.shards[1].action, RecoveryAction::Person);
        assert!(tables.shard(shard).unwrap().awaits_a_person());
        harness.tables = tables;
    }
}

/// The folder's manager did not know the placement to be committed, and the site of all nodes is dark. Placed anew, the shard would begin
/// with whoever is up first, and the others would drop the acknowledged records that they do not know to be committed.
#[test]
fn a_shard_is_not_placed_a_second_time_when_no_node_answers() {
    let (mut harness, _, nodes) = placed(ReplicationMode::InSync);
    let shard = create(&mut harness, "later", ReplicationMode::InSync);
    let Recovered { tables, report } = recovered(&harness, &[]);
    assert_eq!(report.shards[1].action, RecoveryAction::Person);
    assert!(tables.shard(shard).unwrap().awaits_a_person());

    harness.tables = tables;
    let primary = harness.register("n3", nodes[2].store.0, "b").unwrap();
    let secondaries = Vec::new();
    let anew = RowOp::Place {
        primary,
        secondaries,
    };
    assert!(harness.change(shard, anew).is_err());
}

/// n2 and n3 are cut off with the folder's manager, and run on. n4 gets a copy in their place, and commits with n1. That side is lost.
#[test]
fn missing_stores_count_though_the_row_of_those_that_run_does_not_name_them() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    let fourth = harness.register("n4", 4, "a").unwrap();
    let folder = harness.tables.clone();
    let (epoch, copy, leaving) = (Epoch(1), fourth.copy(), false);
    for node in &nodes[1..] {
        leaves_the_set(&mut harness, shard, *node);
    }
    for op in [
        RowOp::AddJoining { copy, leaving },
        RowOp::Complete { epoch, copy },
        RowOp::AddInSync { epoch, copy },
    ] {
        harness.change(shard, op).unwrap();
    }
    let row = harness.tables.shard(shard).unwrap();
    assert!(row.commits() && row.in_sync == [nodes[0].copy(), copy].into());

    let [n2, n3] = [1, 2].map(|n| runs(nodes[n], shard, (1, 9), &folder));
    let n4 = runs(fourth, shard, (1, 20), &harness.tables);
    harness.tables = folder;
    let action = |found: &[Inventory]| recovered(&harness, found).report.shards[0].action;
    assert_eq!(action(&[n2.clone(), n3.clone()]), RecoveryAction::Person);
    assert_eq!(action(&[n2, n3, n4]), RecoveryAction::Failover);
}

/// As above, but the new member is another machine in the place of n4, and a power cut ends that side before it has kept any tables. Both
/// machines of n4 answer. n1 does not, and has stayed primary, so no epoch shows that the second one went on.
#[test]
fn a_member_counts_as_missing_that_answers_beside_another_store_of_its_node() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    let first = harness.register("n4", 4, "a").unwrap();
    let folder = harness.tables.clone();
    harness.is_down(first.node);
    let second = harness.register("n4", 14, "a").unwrap();
    let (epoch, copy, leaving) = (Epoch(1), second.copy(), false);
    for node in &nodes[1..] {
        leaves_the_set(&mut harness, shard, *node);
    }
    for op in [
        RowOp::AddJoining { copy, leaving },
        RowOp::Complete { epoch, copy },
        RowOp::AddInSync { epoch, copy },
    ] {
        harness.change(shard, op).unwrap();
    }
    let row = harness.tables.shard(shard).unwrap();
    assert!(row.commits() && row.in_sync == [nodes[0].copy(), copy].into());

    harness.tables = folder.clone();
    let answers = |end| {
        let [n2, n3] = [1, 2].map(|n| runs(nodes[n], shard, (1, 9), &folder));
        let replaced = Inventory {
            copies: Vec::new(),
            ..runs(first, shard, (0, 0), &folder)
        };
        let found = recovered(&harness, &[n2, n3, replaced, holds(second, shard, end)]);
        let is_listed = found.tables.shard(shard).unwrap().cut_lists(copy);
        (found.report.shards[0].action, is_listed)
    };
    assert_eq!(answers((1, 20)), (RecoveryAction::Person, true));
    // Others have all that it has.
    assert_eq!(answers((1, 9)), (RecoveryAction::Failover, false));
}

/// The primary reaches no managers. They have removed the third copy since, and its node has deleted it.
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
