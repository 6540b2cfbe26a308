//! Tests a recovery from tables that are older than a change of mode.

use super::recovery::{holds, placed, recovered};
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
