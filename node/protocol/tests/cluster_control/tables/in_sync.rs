//! Tests the in-sync set in the tables: its members, the candidates for promotion, and the former members that stay
//! eligible.

use super::TablesHarness;
use crate::cluster_control::builders::{alter_namespace, in_sync_with_minimum, promotion};
use std::collections::BTreeSet;
use understudy_proto::ids::*;
use understudy_protocol::tables::*;

/// An `in_sync` shard in epoch 1 on three nodes, the first of them primary.
fn placed(min_in_sync: u32) -> (TablesHarness, ShardId, Vec<ProcessId>) {
    let mut harness = TablesHarness::default();
    let settings = in_sync_with_minimum(min_in_sync);
    let (shard, nodes) = harness.place(settings, 3);
    (harness, shard, nodes)
}

fn row(harness: &TablesHarness, shard: ShardId) -> &ShardRow {
    harness.tables.shard(shard).unwrap()
}

/// Returns the nodes in the in-sync set, and the eligible ones.
fn sets(harness: &TablesHarness, shard: ShardId) -> (Vec<u64>, Vec<u64>) {
    let nodes = |set: &BTreeSet<ReplicaId>| set.iter().map(|c| c.node.0).collect();
    let row = row(harness, shard);
    (nodes(&row.in_sync), nodes(&row.eligible))
}

fn candidates(harness: &TablesHarness, shard: ShardId) -> Vec<u64> {
    let mut nodes: Vec<u64> = row(harness, shard).candidates().map(|c| c.node.0).collect();
    nodes.sort_unstable();
    nodes
}

fn drop_one(
    harness: &mut TablesHarness,
    shard: ShardId,
    process: ProcessId,
) -> Result<(), Refusal> {
    let epoch = row(harness, shard).epoch;
    let replica = process.copy();
    harness.change(
        shard,
        RowOp::DropInSync {
            epoch,
            copy: replica,
        },
    )
}

fn add(harness: &mut TablesHarness, shard: ShardId, process: ProcessId) -> Result<(), Refusal> {
    let epoch = row(harness, shard).epoch;
    let replica = process.copy();
    harness.change(
        shard,
        RowOp::AddInSync {
            epoch,
            copy: replica,
        },
    )
}

fn promote(
    harness: &mut TablesHarness,
    shard: ShardId,
    epoch: u64,
    promoted: ProcessId,
    sealed: &[ProcessId],
) -> Result<(), Refusal> {
    let epoch = Epoch(epoch);
    let preferred = None;
    harness.change(shard, RowOp::BeginFailover { epoch, preferred })?;
    let promote = promotion(epoch, promoted, LogPosition::new(1, 1), sealed);
    harness.change(shard, promote)
}

fn report_exit(harness: &mut TablesHarness, process: ProcessId) {
    let report = Command::ReportExit {
        node: process.node,
        incarnation: process.incarnation,
        launch: LaunchId("a".to_string()),
    };
    harness.run(report).unwrap();
}

#[test]
fn a_first_placement_is_in_sync_and_its_primary_stays_a_member() {
    let (mut harness, shard, nodes) = placed(2);
    assert_eq!(sets(&harness, shard), (vec![1, 2, 3], vec![]));
    assert!(drop_one(&mut harness, shard, nodes[0]).is_err());
    assert!(
        add(&mut harness, shard, nodes[1]).is_err(),
        "it is a member"
    );
    drop_one(&mut harness, shard, nodes[1]).unwrap();
    assert!(drop_one(&mut harness, shard, nodes[1]).is_err());
    assert_eq!(sets(&harness, shard), (vec![1, 3], vec![]));
    add(&mut harness, shard, nodes[1]).unwrap();
    assert_eq!(sets(&harness, shard), (vec![1, 2, 3], vec![]));
}

#[test]
fn only_replicas_that_left_when_nothing_committed_any_more_are_eligible() {
    let (mut harness, shard, nodes) = placed(2);
    drop_one(&mut harness, shard, nodes[1]).unwrap();
    assert_eq!(candidates(&harness, shard), [1, 3]);
    drop_one(&mut harness, shard, nodes[2]).unwrap();
    assert_eq!(sets(&harness, shard), (vec![1], vec![3]));
    assert_eq!(candidates(&harness, shard), [1, 3]);
    // Node 2 enters the set. From now on there may be commits that node 3 lacks.
    add(&mut harness, shard, nodes[1]).unwrap();
    assert_eq!(sets(&harness, shard), (vec![1, 2], vec![]));
    assert_eq!(candidates(&harness, shard), [1, 2]);
    assert!(promote(&mut harness, shard, 2, nodes[2], &[nodes[2]]).is_err());
}

#[test]
fn a_new_configuration_is_the_sealed_members_of_the_old_one() {
    let (mut harness, shard, nodes) = placed(2);
    drop_one(&mut harness, shard, nodes[2]).unwrap();
    // The third replica was sealed too, but is not a member.
    promote(&mut harness, shard, 2, nodes[1], &[nodes[1], nodes[2]]).unwrap();
    assert_eq!(sets(&harness, shard), (vec![2], vec![1]));
    assert!(
        row(&harness, shard).open_cuts.is_empty(),
        "nothing acknowledged was cut off"
    );
    // The old primary returns with all committed writes, and node 2 is lost.
    promote(&mut harness, shard, 3, nodes[0], &[nodes[0]]).unwrap();
    assert_eq!(sets(&harness, shard), (vec![1], vec![2]));
}

#[test]
fn replica_that_loses_its_store_or_rejoins_is_not_eligible() {
    let (mut harness, shard, nodes) = placed(3);
    drop_one(&mut harness, shard, nodes[1]).unwrap();
    drop_one(&mut harness, shard, nodes[2]).unwrap();
    assert_eq!(sets(&harness, shard), (vec![1], vec![2, 3]));
    let before = row(&harness, shard).revision;
    report_exit(&mut harness, nodes[1]);
    harness.register("n2", 22, "b").unwrap();
    assert_eq!(sets(&harness, shard), (vec![1], vec![3]));
    assert!(row(&harness, shard).revision > before, "watchers see it");
    let replica = nodes[2].copy();
    harness
        .change(shard, RowOp::MarkJoining { copy: replica })
        .unwrap();
    assert_eq!(sets(&harness, shard), (vec![1], vec![]));
    assert_eq!(candidates(&harness, shard), [1]);
}

#[test]
fn a_member_whose_store_is_gone_leaves_without_being_remembered() {
    let (mut harness, shard, nodes) = placed(3);
    report_exit(&mut harness, nodes[1]);
    harness.register("n2", 22, "b").unwrap();
    drop_one(&mut harness, shard, nodes[1]).unwrap();
    assert_eq!(sets(&harness, shard), (vec![1, 3], vec![]));
}

#[test]
fn the_minimum_changes_with_the_rows_and_the_mode_never() {
    let (mut harness, shard, nodes) = placed(2);
    drop_one(&mut harness, shard, nodes[1]).unwrap();
    drop_one(&mut harness, shard, nodes[2]).unwrap();
    let before = row(&harness, shard).revision;
    let alter = |mode, min_in_sync| Command::AlterNamespace {
        name: "main".to_string(),
        revision: None,
        settings: NamespaceSettings {
            mode,
            min_in_sync,
            ..NamespaceSettings::default()
        },
    };
    assert!(harness.run(alter(ReplicationMode::Lazy, 2)).is_err());
    assert!(
        harness.run(alter(ReplicationMode::InSync, 4)).is_err(),
        "3 copies"
    );
    harness.run(alter(ReplicationMode::InSync, 1)).unwrap();
    assert_eq!(row(&harness, shard).min_in_sync, Some(1));
    assert!(row(&harness, shard).revision > before);
    // The primary commits alone from now on, so no other replica may be promoted.
    assert_eq!(sets(&harness, shard), (vec![1], vec![]));
}

/// The operator lowers the minimum because nothing commits, and then the other replicas return.
#[test]
fn a_lower_minimum_takes_no_candidate_from_a_failover() {
    let (mut harness, shard, nodes) = placed(2);
    drop_one(&mut harness, shard, nodes[1]).unwrap();
    drop_one(&mut harness, shard, nodes[2]).unwrap();
    let epoch = Epoch(2);
    harness.begin_failover(shard, epoch);
    let command = alter_namespace("main", in_sync_with_minimum(1));
    harness.run(command).unwrap();
    assert_eq!(candidates(&harness, shard), [1, 3]);
    let assignment = row(&harness, shard).assignment(nodes[0].copy());
    assert!(
        !assignment.in_sync.unwrap().can_commit(),
        "the old primary may still have a lease"
    );
    harness.promote(shard, epoch, nodes[2], LogPosition::new(1, 1), &[nodes[2]]);
    assert_eq!(sets(&harness, shard), (vec![3], vec![]));
    assert!(row(&harness, shard).can_commit(), "by the new minimum");
}

#[test]
fn a_replica_enters_only_at_the_revision_that_the_primary_knew() {
    let (mut harness, shard, nodes) = placed(2);
    drop_one(&mut harness, shard, nodes[1]).unwrap();
    let known = row(&harness, shard).revision;
    drop_one(&mut harness, shard, nodes[2]).unwrap();
    let (epoch, replica) = (Epoch(1), nodes[1].copy());
    let late = RowOp::AddInSync {
        epoch,
        copy: replica,
    };
    assert!(matches!(
        harness.change_at(shard, known, late),
        Err(Refusal::Changed { .. })
    ));
    assert_eq!(sets(&harness, shard), (vec![1], vec![3]));
}

#[test]
fn rows_and_snapshots_bear_the_set() {
    let (mut harness, shard, nodes) = placed(2);
    drop_one(&mut harness, shard, nodes[1]).unwrap();
    drop_one(&mut harness, shard, nodes[2]).unwrap();
    let again = Tables::decode(&harness.tables.encode()).unwrap();
    assert_eq!(again, harness.tables);
    let set = row(&harness, shard)
        .assignment(nodes[0].copy())
        .in_sync
        .unwrap();
    assert_eq!((set.members.len(), set.min), (1, 2));
    assert!(!set.can_commit());
}
