//! Tests a second recovery of the managers. The nodes follow the first recovery's tables, which may lack what a manager
//! directory found later contains.

use super::TablesHarness;
use super::recovery::{MANAGERS, NOW, create, holds, place, placed, recovered, remembers, runs};
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

/// Managers recovered from a directory that predates the namespace `later`, which no node remembered.
struct LeftOut {
    harness: TablesHarness,
    older: Tables,
    newer: Tables,
    later: ShardId,
    nodes: Vec<ProcessId>,
}

impl LeftOut {
    fn new() -> LeftOut {
        let (mut harness, _, nodes) = placed(ReplicationMode::Lazy);
        let older = harness.tables.clone();
        let later = create(&mut harness, "later", ReplicationMode::InSync);
        place(&mut harness, later, &nodes);
        let newer = harness.tables.clone();
        let found: Vec<_> = nodes.iter().map(|n| holds(*n, later, (1, 9))).collect();
        let first = recover(older.clone(), &found, MANAGERS, NOW).unwrap();
        assert_eq!(first.report.unknown[0].shard, later);
        harness.tables = first.tables;
        let nodes = (1..=3).map(|n| harness.register(&format!("n{n}"), n, "b").unwrap());
        let nodes = nodes.collect();
        LeftOut {
            harness,
            older,
            newer,
            later,
            nodes,
        }
    }

    /// Recovers again, with the first `responding` nodes responding.
    fn recover(&self, dir: &Tables, responding: usize) -> Recovered {
        let found = self.nodes[..responding].iter();
        let found = found.map(|node| runs(*node, self.later, (1, 9), &self.harness.tables));
        let found: Vec<_> = found.collect();
        recover(dir.clone(), &found, MANAGERS, NOW + 60_000).unwrap()
    }
}

#[test]
fn newer_dir_restores_what_the_first_recovery_did_not_know() {
    let mut left = LeftOut::new();
    let since = create(&mut left.harness, "since", ReplicationMode::Lazy);
    let Recovered { tables, report } = left.recover(&left.newer, 3);
    assert!(!tables.shard_is_deleted(left.later));
    let first_shard = |name| tables.namespace_by_name(name).map(|it| it.first_shard);
    assert_eq!(first_shard("later"), Some(left.later));
    assert_eq!(first_shard("since"), Some(since));
    assert_eq!(tables.shard(left.later).unwrap().promotable().count(), 3);
    assert_eq!(report.unknown, []);

    // The directory's row may not be the newest, whatever tables the nodes follow.
    let Recovered { tables, .. } = left.recover(&left.newer, 2);
    assert!(tables.shard(left.later).unwrap().awaits_operator());
}

#[test]
fn copies_that_the_first_recovery_did_not_know_are_not_deleted_after_the_second() {
    let mut left = LeftOut::new();
    // The applications need their namespace, so the operator recreates it.
    let recreated = create(&mut left.harness, "later", ReplicationMode::InSync);
    for dir in [&left.older, &left.newer, &left.harness.tables] {
        let Recovered { tables, report } = left.recover(dir, 3);
        assert!(!tables.shard_is_deleted(left.later));
        assert_eq!(report.unknown[0].shard, left.later);
        assert_eq!(
            tables.namespace_by_name("later").unwrap().first_shard,
            recreated
        );
    }
}

#[test]
fn deletions_before_and_after_a_second_recovery_both_hold() {
    let mut left = LeftOut::new();
    let delete = |name: &str| Command::DeleteNamespace { name: name.into() };
    left.harness.run(delete("main")).unwrap();
    left.harness.tables = left.recover(&left.newer, 3).tables;
    assert_eq!(left.harness.tables.namespace_by_name("main"), None);
    left.harness.run(delete("later")).unwrap();
    assert!(left.harness.tables.shard_is_deleted(left.later));
}

/// Declares the stores of n4 and n5 lost, and registers all five nodes again, these two with empty stores. Returns the
/// new processes and their inventories.
fn replace_missing(
    harness: &mut TablesHarness,
    shard: ShardId,
    missing: [ProcessId; 2],
) -> ([ProcessId; 5], [Inventory; 5]) {
    for copy in missing.map(ProcessId::copy) {
        harness.run(Command::DeclareStoreLost { copy }).unwrap();
    }
    let stores = [(1, 1), (2, 2), (3, 3), (4, 40), (5, 50)];
    let nodes = stores.map(|(n, id)| harness.register(&format!("n{n}"), id, "b").unwrap());
    let mut found = nodes.map(|node| runs(node, shard, (1, 9), &harness.tables));
    found[3..].iter_mut().for_each(|new| new.copies.clear());
    (nodes, found)
}

/// The shard continued in epoch 2 on n4 and n5, and n1 to n3 lost power before they had stored that row. The first
/// recovery waits for the operator, who replaces n4 and n5, so every store responds to the second. Then n4's old disk
/// is found. It may not know that its last records were committed, and keeps them only if the row says that they may
/// have been.
#[test]
fn second_recovery_keeps_the_first_ones_uncertainty_about_replaced_stores() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    let missing = [4, 5].map(|n| harness.register(&format!("n{n}"), n, "a").unwrap());
    let found = nodes
        .iter()
        .map(|node| remembers(*node, shard, (1, 9), &harness.tables));
    let found: Vec<_> = found.collect();
    harness.tables = recovered(&harness, &found).tables;
    assert!(harness.tables.shard(shard).unwrap().awaits_operator());

    let (nodes, found) = replace_missing(&mut harness, shard, missing);
    let second = recover(harness.tables, &found, MANAGERS, NOW + 60_000).unwrap();
    assert_eq!(second.report.shards[0].action, RecoveryAction::Failover);
    harness.tables = second.tables;
    let epoch = second.report.shards[0].new_epoch;
    harness.promote(shard, epoch, nodes[0], LogPosition::new(1, 9), &nodes[..3]);

    let copy = missing[0].copy();
    harness.set_down(copy.node);
    harness.run(Command::TakeStoreBack { copy }).unwrap();
    harness.register("n4", 4, "found").unwrap();
    let row = harness.tables.shard(shard).unwrap();
    assert!(row.assignment(copy).forced > Some(Epoch(2)), "{row:?}");
    assert_eq!(row.open_cuts, [], "nothing waits for what was given up");
}

/// The same events, but the first recovery does not know the namespace, so no row records its uncertainty. A newer
/// directory restores the namespace.
#[test]
fn restored_namespace_inherits_the_uncertainty_of_the_earlier_recovery() {
    for mode in [ReplicationMode::InSync, ReplicationMode::Lazy] {
        let (mut harness, _, nodes) = placed(mode);
        let missing = [4, 5].map(|n| harness.register(&format!("n{n}"), n, "a").unwrap());
        let older = harness.tables.clone();
        let shard = create(&mut harness, "later", mode);
        place(&mut harness, shard, &nodes);
        let newer = harness.tables.clone();
        let found = nodes
            .iter()
            .map(|node| remembers(*node, shard, (1, 9), &older));
        let found: Vec<_> = found.collect();
        harness.tables = recover(older, &found, MANAGERS, NOW).unwrap().tables;

        let (nodes, found) = replace_missing(&mut harness, shard, missing);
        harness.tables = recover(newer, &found, MANAGERS, NOW + 60_000)
            .unwrap()
            .tables;
        let epoch = harness.tables.shard(shard).unwrap().begun.unwrap().epoch;
        assert!(epoch > Epoch(2), "n4 has other records of epoch {epoch}");
        harness.promote(shard, epoch, nodes[0], LogPosition::new(1, 9), &nodes[..3]);

        harness.set_down(missing[0].node);
        let back = harness.register("n4", 4, "found").unwrap();
        let row = harness.tables.shard(shard).unwrap();
        let keeps = row.assignment(back.copy()).forced > Some(Epoch(2));
        assert_eq!(keeps, mode == ReplicationMode::InSync, "{row:?}");
    }
}

/// The lost managers created a namespace that no directory has, on n4 and n5 only. The first recovery misses these
/// nodes, and reserves the ids. The nodes are replaced, so every store responds to a second recovery, which restores
/// `later`. Then n4's old disk is found.
#[test]
fn older_dir_does_not_reuse_the_ids_that_a_recovery_reserved() {
    let (mut harness, _, nodes) = placed(ReplicationMode::Lazy);
    let missing = [4, 5].map(|n| harness.register(&format!("n{n}"), n, "a").unwrap());
    let older = harness.tables.clone();
    let later = create(&mut harness, "later", ReplicationMode::Lazy);
    place(&mut harness, later, &nodes);
    let newer = harness.tables.clone();
    let last = create(&mut harness, "last", ReplicationMode::InSync);
    place(&mut harness, last, &missing);
    let joined = harness.register("n6", 6, "a").unwrap();
    let found = nodes
        .iter()
        .map(|node| remembers(*node, later, (1, 9), &older));
    let found: Vec<_> = found.collect();
    harness.tables = recover(older, &found, MANAGERS, NOW).unwrap().tables;

    let (_, found) = replace_missing(&mut harness, later, missing);
    let second = recover(newer, &found, MANAGERS, NOW + 60_000).unwrap();
    harness.tables = second.tables;
    assert!(harness.tables.shard(later).is_some());

    let new = create(&mut harness, "new", ReplicationMode::InSync);
    assert_ne!(new, last, "the copy of n4 would pass for one of `new`");
    let name = "new".to_string();
    harness.run(Command::DeleteNamespace { name }).unwrap();
    assert!(!harness.tables.shard_is_deleted(last), "n4 has its writes");
    let other = harness.register("n7", 7, "a").unwrap();
    assert_ne!(other.node, joined.node, "n6 would need an empty folder");
}
