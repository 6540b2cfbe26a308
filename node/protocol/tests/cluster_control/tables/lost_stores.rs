//! Tests declaring a store lost: only plausible stores are accepted, and the operator can readmit one
//! (`TakeStoreBack`).

use super::recovery::{self, MANAGERS, NOW, runs};
use super::{TablesHarness, placed};
use crate::cluster_control::builders::with_mode;
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::recover;
use understudy_protocol::tables::*;

#[test]
fn a_store_that_another_node_uses_is_not_declared_lost() {
    let (mut harness, _, nodes) = placed();
    let (gone, well) = (nodes[1], nodes[2]);
    harness.set_down(gone.node);
    let replica = ReplicaId {
        node: gone.node,
        store: well.store,
    };
    let refused = harness
        .run(Command::DeclareStoreLost { copy: replica })
        .unwrap_err();
    let refused = refused.to_string();
    assert!(refused.contains("of n3 (node 3)"), "{refused}");
    harness.register("n3", 3, "again").expect("it is well");
}

#[test]
fn unknown_store_is_not_declared_lost() {
    let (mut harness, _, nodes) = placed();
    let replica = ReplicaId {
        node: nodes[1].node,
        store: StoreId(99),
    };
    let refused = harness.run(Command::DeclareStoreLost { copy: replica });
    assert!(
        matches!(refused, Err(Refusal::NotFound { .. })),
        "{refused:?}"
    );
}

#[test]
fn former_store_can_be_declared_lost_idempotently() {
    let (mut harness, shard, nodes) = placed();
    let old = nodes[2];
    let replica = old.copy();
    harness
        .change(shard, RowOp::DropWitness { copy: replica })
        .unwrap();
    harness.set_down(old.node);
    harness.register("n3", 30, "new").unwrap();
    harness
        .run(Command::DeclareStoreLost { copy: replica })
        .unwrap();
    assert!(!harness.tables.shard(shard).unwrap().has_replica(replica));
    harness
        .run(Command::DeclareStoreLost { copy: replica })
        .unwrap();
}

#[test]
fn store_declared_lost_by_mistake_can_be_readmitted() {
    let (mut harness, shard, nodes) = placed();
    let node = nodes[2];
    let replica = node.copy();
    harness
        .change(shard, RowOp::DropWitness { copy: replica })
        .unwrap();
    harness.set_down(node.node);
    harness
        .run(Command::DeclareStoreLost { copy: replica })
        .unwrap();
    let refused = harness.register("n3", 3, "again").unwrap_err().to_string();
    assert!(
        refused.contains("declare-lost 3") && refused.contains("--undo"),
        "{refused}"
    );
    let joins = RowOp::AddJoining {
        copy: replica,
        leaving: false,
    };
    assert!(harness.change(shard, joins.clone()).is_err());
    let revision = harness.tables.revision();
    harness
        .run(Command::TakeStoreBack { copy: replica })
        .unwrap();
    let mut changes = harness.tables.changes_after(revision).unwrap();
    assert!(
        changes.any(|change| matches!(&change.what, Changed::Node(row) if row.id == node.node))
    );
    drop(changes);
    harness
        .run(Command::TakeStoreBack { copy: replica })
        .unwrap();
    harness.register("n3", 3, "again").unwrap();
    harness.change(shard, joins).unwrap();
}

#[test]
fn the_last_replica_that_is_left_may_be_promoted_after_it_was_declared_lost_by_mistake() {
    let (mut harness, shard, nodes) = placed();
    let replica = nodes[2].copy();
    // The replica is away when the other two are destroyed.
    harness
        .change(shard, RowOp::DropWitness { copy: replica })
        .unwrap();
    nodes.iter().for_each(|node| harness.set_down(node.node));
    let epoch = Epoch(2);
    harness.begin_failover(shard, epoch);
    harness
        .run(Command::DeclareStoreLost { copy: replica })
        .unwrap();
    harness
        .run(Command::TakeStoreBack { copy: replica })
        .unwrap();
    let promoted = harness.register("n3", 3, "again").unwrap();
    harness.promote(shard, epoch, promoted, LogPosition::new(1, 5), &[promoted]);
}

/// If the replica that the operator chose is gone, a lazy shard fails over normally. An in_sync shard needs a new
/// choice.
#[test]
fn the_choice_of_a_replica_ends_with_its_store() {
    for mode in [ReplicationMode::Lazy, ReplicationMode::InSync] {
        let settings = with_mode(mode);
        let mut harness = TablesHarness::default();
        let (shard, nodes) = harness.place(settings, 3);
        harness.set_down(nodes[0].node);
        harness.force(shard, nodes[1].copy(), LogPosition::ZERO, None);
        let chosen = |harness: &TablesHarness| {
            let row = harness.tables.shard(shard).unwrap();
            row.forcing().is_some()
        };
        harness.begin_failover(shard, Epoch(5));
        assert!(chosen(&harness), "its store is there");
        harness.set_down(nodes[1].node);
        harness.register("n2", 20, "new").unwrap();
        harness.begin_failover(shard, Epoch(6));
        assert_eq!(chosen(&harness), mode == ReplicationMode::InSync);
    }
}

/// Fails over to the next epoch, with `promoted` as the only sealed replica.
fn promote(harness: &mut TablesHarness, shard: ShardId, promoted: ProcessId, last: LogPosition) {
    let row = harness.tables.shard(shard).unwrap();
    let epoch = row.begun.map_or(row.epoch.next(), |begun| begun.epoch);
    if row.begun.is_none() {
        harness.begin_failover(shard, epoch);
    }
    harness.promote(shard, epoch, promoted, last, &[promoted]);
}

/// n2 acknowledges a write at 2.3, and n3 continues without it up to 3.3. Then n2 is primary again, and fails. n3 was
/// wrongly declared lost, before or after that, so no cut lists it when it takes over. Up to the cut, n3 may trim its
/// log and drop dedup entries.
#[test]
fn cut_precedes_the_writes_that_a_readmitted_store_lacks() {
    for has_left_the_row in [true, false] {
        let (mut harness, shard, nodes) = placed();
        let (second, replica, last) = (nodes[1], nodes[2].copy(), LogPosition::new(3, 3));
        let (shared, written) = (LogPosition::new(1, 1), LogPosition::new(2, 3));
        harness.set_down(nodes[0].node);
        promote(&mut harness, shard, second, shared);
        promote(&mut harness, shard, nodes[2], shared);
        harness.set_down(replica.node);
        promote(&mut harness, shard, second, written);
        let close = RowOp::CloseCuts {
            copy: second.copy(),
            followed: Epoch(4),
        };
        harness.change(shard, close).unwrap();

        let lost = |replica| Command::DeclareStoreLost { copy: replica };
        harness.run(lost(nodes[0].copy())).unwrap();
        if has_left_the_row {
            harness.run(lost(replica)).unwrap();
        }
        harness.set_down(second.node);
        harness.begin_failover(shard, Epoch(5));
        harness.run(lost(replica)).unwrap();
        harness
            .run(Command::TakeStoreBack { copy: replica })
            .unwrap();
        let back = harness.register("n3", 3, "again").unwrap();
        if has_left_the_row {
            let leaving = true;
            let named = RowOp::AddJoining {
                copy: replica,
                leaving,
            };
            harness.change(shard, named).unwrap();
            harness.force(shard, replica, last, Some(second));
        }
        promote(&mut harness, shard, back, last);

        let row = harness.tables.shard(shard).unwrap();
        let cut = row.assignment(replica).oldest_open_cut;
        assert!(row.is_in_open_cut(second.copy()), "{row:?}");
        assert!(cut.is_some_and(|cut| cut <= shared), "{row:?}");
    }
}

/// n3 has 1.9, which n2 lacked when it took over. n3 is wrongly declared lost, and takes over before it has followed
/// any primary.
#[test]
fn neither_a_witness_nor_a_later_cut_vouches_for_a_readmitted_store() {
    for is_witness in [true, false] {
        let (mut harness, shard, nodes) = placed();
        let (second, replica) = (nodes[1], nodes[2].copy());
        let (shared, last) = (LogPosition::new(1, 1), LogPosition::new(1, 9));
        harness.set_down(nodes[0].node);
        let epoch = Epoch(2);
        harness.begin_failover(shard, epoch);
        let witness = is_witness.then_some(replica);
        let first = RowOp::Promote {
            epoch,
            promoted: second,
            last: shared,
            sealed: witness.into_iter().chain([second.copy()]).collect(),
            caught_up: Default::default(),
        };
        harness.change(shard, first).unwrap();
        harness.set_down(replica.node);
        for replica in [nodes[0].copy(), replica] {
            harness
                .run(Command::DeclareStoreLost { copy: replica })
                .unwrap();
        }
        harness
            .run(Command::TakeStoreBack { copy: replica })
            .unwrap();
        let back = harness.register("n3", 3, "again").unwrap();
        if !is_witness {
            let leaving = false;
            let named = RowOp::AddJoining {
                copy: replica,
                leaving,
            };
            harness.change(shard, named).unwrap();
            promote(&mut harness, shard, second, LogPosition::new(2, 5));
            assert!(harness.tables.shard(shard).unwrap().is_in_open_cut(replica));
        }
        harness.set_down(second.node);
        if !is_witness {
            harness.force(shard, replica, last, Some(second));
        }
        promote(&mut harness, shard, back, last);

        let row = harness.tables.shard(shard).unwrap();
        let cut = row.assignment(replica).oldest_open_cut;
        assert!(row.is_in_open_cut(second.copy()), "{row:?}");
        assert!(cut.is_some_and(|cut| cut <= shared), "{row:?}");
    }
}

/// The same logs. n3 is declared lost during a failover, so it stays a secondary. Then the managers are lost, and n3
/// responds to the recovery, which readmits it. The recovered directory may not even know that it was declared lost. n2
/// continues while n3 is slow, and later n3 takes over.
#[test]
fn no_later_cut_vouches_for_a_store_readmitted_by_a_recovery() {
    for dir_knows in [true, false] {
        let (mut harness, shard, nodes) = recovery::placed(ReplicationMode::Lazy);
        let (second, third) = (nodes[1], nodes[2]);
        let shared = LogPosition::new(1, 1);
        harness.set_down(nodes[0].node);
        harness.set_down(third.node);
        promote(&mut harness, shard, second, shared);
        let lost = |node: ProcessId| Command::DeclareStoreLost { copy: node.copy() };
        harness.run(lost(nodes[0])).unwrap();
        let first = harness.register("n1", 11, "new").unwrap();
        let older = harness.tables.clone();
        harness.begin_failover(shard, Epoch(3));
        harness.run(lost(third)).unwrap();

        let followed = harness.tables.clone();
        let mut found = [(first, (0, 0)), (second, (2, 5)), (third, (1, 9))]
            .map(|(node, last)| runs(node, shard, last, &followed));
        found[0].copies.clear();
        let dir = if dir_knows { followed } else { older };
        harness.tables = recover(dir, &found, MANAGERS, NOW).unwrap().tables;
        assert!(!harness.tables.is_lost(third.copy()));
        promote(&mut harness, shard, second, LogPosition::new(2, 5));
        harness.set_down(second.node);
        promote(&mut harness, shard, third, LogPosition::new(1, 9));

        let row = harness.tables.shard(shard).unwrap();
        let cut = row.assignment(third.copy()).oldest_open_cut;
        assert!(row.is_in_open_cut(second.copy()), "{row:?}");
        assert!(cut.is_some_and(|cut| cut <= shared), "{row:?}");
    }
}
