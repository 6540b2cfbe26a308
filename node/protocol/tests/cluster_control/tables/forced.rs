//! Tests forced promotions in the tables: when they are refused, what they record, and what they survive.

use super::TablesHarness;
use crate::cluster_control::builders::{force_promotion, promotion, with_mode};
use std::collections::BTreeSet;
use understudy_proto::ids::*;
use understudy_protocol::tables::*;

/// A shard in epoch 1 on three nodes, the first of them primary.
fn placed(mode: ReplicationMode) -> (TablesHarness, ShardId, Vec<ProcessId>) {
    let mut harness = TablesHarness::default();
    let settings = with_mode(mode);
    let (shard, nodes) = harness.place(settings, 3);
    (harness, shard, nodes)
}

fn row(harness: &TablesHarness, shard: ShardId) -> &ShardRow {
    harness.tables.shard(shard).unwrap()
}

fn command(harness: &TablesHarness, shard: ShardId, forced: Forced) -> Command {
    let revision = row(harness, shard).revision;
    force_promotion(shard, revision, forced)
}

fn force(
    harness: &mut TablesHarness,
    shard: ShardId,
    forced: Forced,
) -> Result<CommandResponse, Refusal> {
    let command = command(harness, shard, forced);
    harness.run(command)
}

fn of(process: ProcessId) -> Forced {
    Forced {
        copy: process.copy(),
        least: LogPosition::new(1, 5),
        stopped: None,
    }
}

fn promote(
    harness: &mut TablesHarness,
    shard: ShardId,
    promoted: ProcessId,
    last: LogPosition,
    sealed: &[ProcessId],
) -> Result<(), Refusal> {
    let epoch = row(harness, shard).begun.unwrap().epoch;
    let promote = promotion(epoch, promoted, last, sealed);
    harness.change(shard, promote)
}

fn listed(harness: &TablesHarness, shard: ShardId) -> Vec<u64> {
    let cuts = row(harness, shard).open_cuts.iter();
    let stores: BTreeSet<u64> = cuts
        .flat_map(|cut| cut.stores.iter().map(|replica| replica.node.0))
        .collect();
    stores.into_iter().collect()
}

#[test]
fn only_the_chosen_replica_is_promoted_and_every_other_store_is_listed() {
    for mode in [ReplicationMode::Lazy, ReplicationMode::InSync] {
        let (mut harness, shard, nodes) = placed(mode);
        harness.set_down(nodes[0].node);
        force(&mut harness, shard, of(nodes[2])).unwrap();
        let promotable: Vec<ReplicaId> = row(&harness, shard).promotable().collect();
        assert_eq!(promotable, vec![nodes[2].copy()]);
        let sealed = [nodes[1], nodes[2]];
        let last = LogPosition::new(1, 7);
        let other = promote(&mut harness, shard, nodes[1], last, &sealed);
        assert!(other.is_err(), "another copy");
        promote(&mut harness, shard, nodes[2], last, &sealed).unwrap();
        let after = row(&harness, shard);
        assert_eq!((after.epoch, after.forced), (Epoch(2), Some(Epoch(2))));
        assert_eq!((after.primary, after.begun), (Some(nodes[2]), None));
        // The sealed replica is listed too, because it may have more than the promoted one.
        assert_eq!(listed(&harness, shard), vec![1, 2]);
        assert_eq!(row(&harness, shard).open_cuts[0].cut, last);
    }
}

#[test]
fn replica_with_less_than_the_operator_saw_is_refused() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    harness.set_down(nodes[0].node);
    force(&mut harness, shard, of(nodes[1])).unwrap();
    let mut promote_at = |last| promote(&mut harness, shard, nodes[1], last, &nodes[1..2]);
    assert!(promote_at(LogPosition::new(1, 4)).is_err());
    promote_at(LogPosition::new(1, 5)).unwrap();
}

#[test]
fn a_row_that_changed_since_or_a_primary_that_is_up_refuses() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    let up = force(&mut harness, shard, of(nodes[1]));
    assert!(matches!(up, Err(Refusal::NotAllowed { .. })), "{up:?}");
    harness.set_down(nodes[0].node);
    let stale = command(&harness, shard, of(nodes[1]));
    harness.begin_failover(shard, Epoch(2));
    let changed = harness.run(stale);
    assert!(matches!(changed, Err(Refusal::Changed { .. })));
    let joining = RowOp::MarkJoining {
        copy: nodes[2].copy(),
    };
    harness.change(shard, joining).unwrap();
    let joins = force(&mut harness, shard, of(nodes[2]));
    assert!(
        matches!(joins, Err(Refusal::NotAllowed { .. })),
        "{joins:?}"
    );
    harness.set_down(nodes[1].node);
    let down = force(&mut harness, shard, of(nodes[1]));
    assert!(matches!(down, Err(Refusal::NotAllowed { .. })), "{down:?}");
}

#[test]
fn a_replica_that_joins_is_chosen_only_where_no_complete_one_is_up() {
    for mode in [ReplicationMode::Lazy, ReplicationMode::InSync] {
        let (mut harness, shard, nodes) = placed(mode);
        let replica = nodes[2].copy();
        harness
            .change(shard, RowOp::DropWitness { copy: replica })
            .unwrap();
        harness
            .change(shard, RowOp::MarkJoining { copy: replica })
            .unwrap();
        harness.set_down(nodes[0].node);
        let refused = force(&mut harness, shard, of(nodes[2]));
        assert!(matches!(refused, Err(Refusal::NotAllowed { .. })));
        harness.set_down(nodes[1].node);
        let empty = Forced {
            least: LogPosition::ZERO,
            ..of(nodes[2])
        };
        force(&mut harness, shard, empty).unwrap_err();
        force(&mut harness, shard, of(nodes[2])).unwrap();
        let last = LogPosition::new(1, 5);
        promote(&mut harness, shard, nodes[2], last, &nodes[2..]).unwrap();
        let after = row(&harness, shard);
        assert_eq!((after.primary, after.joining.len()), (Some(nodes[2]), 0));
        assert_eq!(listed(&harness, shard), [nodes[0].node.0, nodes[1].node.0]);
    }
}

#[test]
fn only_the_exact_primary_that_is_down_can_be_declared_stopped() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let epoch = Epoch(2);
    harness.begin_failover(shard, epoch);
    let stopped = |process: ProcessId| Forced {
        stopped: Some(process),
        ..of(nodes[1])
    };
    assert!(
        force(&mut harness, shard, stopped(nodes[0])).is_err(),
        "it is heard"
    );
    harness.set_down(nodes[0].node);
    let other = ProcessId {
        incarnation: nodes[0].incarnation.next(),
        ..nodes[0]
    };
    assert!(
        force(&mut harness, shard, stopped(other)).is_err(),
        "another start"
    );
    force(&mut harness, shard, stopped(nodes[0])).unwrap();
    assert!(row(&harness, shard).primary_is_stopped());
    // A failover that had begun keeps its epoch, so earlier promises still count.
    assert_eq!(row(&harness, shard).begun.unwrap().epoch, epoch);
    // A higher promise raises the epoch, and the operator's choice stays.
    harness.begin_failover(shard, Epoch(5));
    assert_eq!(row(&harness, shard).forcing(), Some(stopped(nodes[0])));
}

#[test]
fn later_failovers_know_that_one_was_forced() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    harness.set_down(nodes[0].node);
    force(&mut harness, shard, of(nodes[1])).unwrap();
    let last = LogPosition::new(1, 9);
    promote(&mut harness, shard, nodes[1], last, &nodes[1..]).unwrap();
    harness.begin_failover(shard, Epoch(3));
    let later = LogPosition::new(2, 10);
    promote(&mut harness, shard, nodes[1], later, &nodes[1..]).unwrap();
    let after = row(&harness, shard);
    assert_eq!((after.epoch, after.forced), (Epoch(3), Some(Epoch(2))));
    let assignment = after.assignment(nodes[0].copy());
    assert_eq!(assignment.forced, Some(Epoch(2)));
    assert!(assignment.open_cut_lists_me());
}

/// n2 got a new disk while n3 was away, so the row still names the old store. Then the primary is lost before the new
/// replica is in the in-sync set.
#[test]
fn a_node_with_a_new_store_can_be_chosen_while_the_row_names_its_old_one() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    harness.set_down(nodes[2].node);
    harness.set_down(nodes[1].node);
    let new = harness.register("n2", 22, "a").unwrap();
    let (epoch, replica, leaving) = (Epoch(1), new.copy(), false);
    for op in [
        RowOp::AddJoining {
            copy: replica,
            leaving,
        },
        RowOp::Complete {
            epoch,
            copy: replica,
        },
    ] {
        harness.change(shard, op).unwrap();
    }
    harness.set_down(nodes[0].node);
    let replica = harness
        .tables
        .replica_at(row(&harness, shard), new.node)
        .unwrap();
    force(
        &mut harness,
        shard,
        Forced {
            copy: replica,
            ..of(new)
        },
    )
    .unwrap();
    promote(&mut harness, shard, new, LogPosition::new(1, 5), &[new]).unwrap();
}
