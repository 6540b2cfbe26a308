//! Tests a recovery from tables that are older than a change of mode.

use super::recovery::{holds, placed, recovered};
use crate::cluster_control::builders::{placement, with_mode};
use understudy_protocol::tables::ReplicationMode::{self, InSync, Lazy};

/// Recovers tables of epoch 1 in mode `old`, from replicas with these last epochs and modes. Returns the modes of the
/// namespace and of the row.
fn modes_after(
    old: ReplicationMode,
    replicas: [(u64, ReplicationMode); 3],
) -> [ReplicationMode; 2] {
    let (harness, shard, nodes) = placed(old);
    let inventories = nodes.iter().zip(replicas).map(|(node, (epoch, mode))| {
        let mut inventory = holds(*node, shard, (epoch, 9));
        inventory.copies[0].in_sync = Some(mode == InSync);
        inventory
    });
    let tables = recovered(&harness, &inventories.collect::<Vec<_>>()).tables;
    let row = tables.shard(shard).unwrap();
    [
        tables.namespace(row.namespace).unwrap().settings.mode,
        row.mode(),
    ]
}

#[test]
fn the_mode_of_the_highest_epoch_wins() {
    assert_eq!(
        modes_after(Lazy, [(1, Lazy), (2, InSync), (1, Lazy)]),
        [InSync; 2]
    );
    assert_eq!(
        modes_after(Lazy, [(3, Lazy), (2, InSync), (1, Lazy)]),
        [Lazy; 2]
    );
}

#[test]
fn a_row_becomes_lazy_only_by_a_later_hand_over() {
    assert_eq!(
        modes_after(InSync, [(1, InSync), (2, Lazy), (2, Lazy)]),
        [Lazy, InSync]
    );
}

#[test]
fn replicas_that_are_not_ahead_of_the_row_change_nothing() {
    assert_eq!(modes_after(InSync, [(1, Lazy); 3]), [InSync; 2]);
}

/// Like `modes_after`, for two shards of which only one node responds. Returns the modes of the namespace and the rows.
fn modes_after_forced(
    old: ReplicationMode,
    replicas: [(u64, ReplicationMode); 2],
) -> Vec<ReplicationMode> {
    let (mut harness, other, nodes) = placed(old);
    let namespace = harness.create_with("two", 2, with_mode(old)).unwrap();
    let mut inventory = holds(nodes[2], other, (1, 9));
    for (shard, (epoch, mode)) in namespace.shard_ids().zip(replicas) {
        harness
            .change(shard, placement(nodes[0], &nodes[1..]))
            .unwrap();
        let mut held = holds(nodes[2], shard, (epoch, 9)).copies[0];
        held.in_sync = Some(mode == InSync);
        inventory.copies.push(held);
    }
    let tables = recovered(&harness, &[inventory]).tables;
    let mut modes = vec![tables.namespace(namespace.id).unwrap().settings.mode];
    modes.extend(
        namespace
            .shard_ids()
            .map(|it| tables.shard(it).unwrap().mode()),
    );
    modes
}

#[test]
fn stale_replicas_never_make_a_namespace_lazy() {
    for first in [(3, InSync), (2, Lazy)] {
        assert_eq!(modes_after_forced(InSync, [first, (2, Lazy)]), [InSync; 3]);
    }
}

#[test]
fn one_in_sync_shard_makes_all_rows_in_sync() {
    assert_eq!(
        modes_after_forced(Lazy, [(2, InSync), (1, Lazy)]),
        [InSync; 3]
    );
}
