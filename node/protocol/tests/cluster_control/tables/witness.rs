//! Tests the witness set in the tables: its initial members, additions, removals, and the protection of the last
//! witness. A witness is a replica that renews the primary's lease.

use super::TablesHarness;
use crate::cluster_control::builders::lease_change;
use std::collections::BTreeSet;
use understudy_proto::ids::*;
use understudy_protocol::tables::*;

/// A lazy shard in epoch 1 on four nodes, the first of them primary; the fourth is a joining replica.
fn placed() -> (TablesHarness, ShardId, Vec<ProcessId>) {
    let mut harness = TablesHarness::default();
    let (shard, nodes) = harness.place(NamespaceSettings::default(), 4);
    let (replica, leaving) = (nodes[3].copy(), false);
    harness
        .change(
            shard,
            RowOp::AddJoining {
                copy: replica,
                leaving,
            },
        )
        .unwrap();
    (harness, shard, nodes)
}

fn witnesses(harness: &TablesHarness, shard: ShardId) -> Vec<u64> {
    let row = harness.tables.shard(shard).unwrap();
    row.witnesses.iter().map(|replica| replica.node.0).collect()
}

fn ids(nodes: &[ProcessId]) -> Vec<u64> {
    let set: BTreeSet<u64> = nodes.iter().map(|process| process.node.0).collect();
    set.into_iter().collect()
}

#[test]
fn initial_witnesses_are_the_secondaries_or_after_failover_the_sealed_replicas() {
    let (mut harness, shard, nodes) = placed();
    assert_eq!(witnesses(&harness, shard), ids(&nodes[1..3]));
    harness.begin_failover(shard, Epoch(2));
    // No witness can be added once a failover has begun.
    let (epoch, replica) = (Epoch(1), nodes[1].copy());
    harness
        .change(shard, RowOp::DropWitness { copy: replica })
        .unwrap();
    assert!(
        harness
            .change(
                shard,
                RowOp::AddWitness {
                    epoch,
                    copy: replica
                }
            )
            .is_err()
    );
    let last = LogPosition::new(1, 1);
    harness.promote(shard, Epoch(2), nodes[1], last, &nodes[..2]);
    // The promoted replica is not its own witness. The sealed old primary is one.
    assert_eq!(witnesses(&harness, shard), ids(&nodes[..1]));
}

#[test]
fn only_secondaries_of_the_current_epoch_become_witnesses() {
    let (mut harness, shard, nodes) = placed();
    let replica = nodes[2].copy();
    let (current, earlier) = (Epoch(1), Epoch(0));
    harness
        .change(shard, RowOp::DropWitness { copy: replica })
        .unwrap();
    let wrong = [
        (earlier, replica),
        (current, nodes[0].copy()),
        (current, nodes[1].copy()),
        (current, nodes[3].copy()),
    ];
    for (epoch, replica) in wrong {
        assert!(
            harness
                .change(
                    shard,
                    RowOp::AddWitness {
                        epoch,
                        copy: replica
                    }
                )
                .is_err()
        );
    }
    let epoch = current;
    harness
        .change(
            shard,
            RowOp::AddWitness {
                epoch,
                copy: replica,
            },
        )
        .unwrap();
    assert_eq!(witnesses(&harness, shard), ids(&nodes[1..3]));
}

#[test]
fn last_witness_stays_until_the_primary_requests_its_removal() {
    let (mut harness, shard, nodes) = placed();
    let (one, other) = (nodes[1].copy(), nodes[2].copy());
    let epoch = Epoch(1);
    let last = |replica| RowOp::DropLastWitness {
        epoch,
        copy: replica,
    };
    assert!(harness.change(shard, RowOp::Remove { copy: one }).is_err());
    assert!(harness.change(shard, last(one)).is_err());
    harness
        .change(shard, RowOp::DropWitness { copy: one })
        .unwrap();
    harness.change(shard, RowOp::Remove { copy: one }).unwrap();
    assert!(
        harness
            .change(shard, RowOp::DropWitness { copy: other })
            .is_err()
    );
    // A replica that is being rebuilt remains a witness.
    harness
        .change(shard, RowOp::MarkJoining { copy: other })
        .unwrap();
    assert_eq!(witnesses(&harness, shard), ids(&nodes[2..3]));
    assert!(
        harness
            .change(shard, RowOp::Remove { copy: other })
            .is_err()
    );
    harness.change(shard, last(other)).unwrap();
    harness
        .change(shard, RowOp::Remove { copy: other })
        .unwrap();
    assert!(witnesses(&harness, shard).is_empty());
}

#[test]
fn longest_lease_ever_never_decreases() {
    let mut harness = TablesHarness::default();
    let mut set = |ms: u64| {
        let change = lease_change(ms);
        harness.run(Command::SetSettings(change)).unwrap();
        harness.tables.settings().lease_ever.as_millis()
    };
    assert_eq!((set(1_000), set(9_000), set(2_000)), (1_000, 9_000, 9_000));
}
