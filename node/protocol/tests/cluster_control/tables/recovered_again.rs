//! A second recovery of the managers: the nodes follow the tables of the first one, which may have known less than a folder that is found later.

use super::TablesHarness;
use super::recovery::{MANAGERS, NOW, create, holds, known, place, placed, recovered, runs};
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

/// Managers that were recovered from a folder that is older than the namespace `later`, which no node remembered.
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

    /// So many of the nodes answer.
    fn recover(&self, folder: &Tables, answer: usize) -> Recovered {
        let found = self.nodes[..answer].iter();
        let found = found.map(|node| runs(*node, self.later, (1, 9), &self.harness.tables));
        let found: Vec<_> = found.collect();
        recover(folder.clone(), &found, MANAGERS, NOW + 60_000).unwrap()
    }
}

#[test]
fn a_newer_folder_brings_back_what_the_first_recovery_did_not_know() {
    let mut left = LeftOut::new();
    let since = create(&mut left.harness, "since", ReplicationMode::Lazy);
    let Recovered { tables, report } = left.recover(&left.newer, 3);
    assert!(!tables.shard_is_deleted(left.later));
    let first_shard = |name| tables.namespace_by_name(name).map(|it| it.first_shard);
    assert_eq!(first_shard("later"), Some(left.later));
    assert_eq!(first_shard("since"), Some(since));
    assert_eq!(tables.shard(left.later).unwrap().promotable().count(), 3);
    assert_eq!(report.unknown, []);

    // The folder's row is not the newest, whatever the nodes follow.
    let Recovered { tables, .. } = left.recover(&left.newer, 2);
    assert!(tables.shard(left.later).unwrap().awaits_a_person());
}

#[test]
fn copies_that_the_first_recovery_did_not_know_are_not_deleted_after_the_second() {
    let mut left = LeftOut::new();
    // The applications need their namespace, and somebody makes it anew.
    let anew = create(&mut left.harness, "later", ReplicationMode::InSync);
    for folder in [&left.older, &left.newer, &left.harness.tables] {
        let Recovered { tables, report } = left.recover(folder, 3);
        assert!(!tables.shard_is_deleted(left.later));
        assert_eq!(report.unknown[0].shard, left.later);
        assert_eq!(tables.namespace_by_name("later").unwrap().first_shard, anew);
    }
}

#[test]
fn what_was_deleted_since_the_first_recovery_stays_so_and_what_is_deleted_later_goes() {
    let mut left = LeftOut::new();
    let delete = |name: &str| Command::DeleteNamespace { name: name.into() };
    left.harness.run(delete("main")).unwrap();
    left.harness.tables = left.recover(&left.newer, 3).tables;
    assert_eq!(left.harness.tables.namespace_by_name("main"), None);
    left.harness.run(delete("later")).unwrap();
    assert!(left.harness.tables.shard_is_deleted(left.later));
}

/// The shard went on in epoch 2 on n4 and n5, and n1 to n3 lost their power before they had kept that row. The first recovery waits for a
/// person, who replaces n4 and n5. So every store answers the second one. Then the old disk of n4 is found. It may not know that its last
/// records were committed, and keeps them only if the row says that they may have been.
#[test]
fn a_second_recovery_keeps_the_doubt_of_the_first_about_stores_that_were_replaced() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    let missing = [4, 5].map(|n| harness.register(&format!("n{n}"), n, "a").unwrap());
    let found = nodes.iter().map(|node| Inventory {
        tables: Some(known(&harness.tables)),
        ..holds(*node, shard, (1, 9))
    });
    let found: Vec<_> = found.collect();
    harness.tables = recovered(&harness, &found).tables;
    assert!(harness.tables.shard(shard).unwrap().awaits_a_person());

    for copy in missing.map(ProcessId::copy) {
        harness.run(Command::DeclareStoreLost { copy }).unwrap();
    }
    let stores = [(1, 1), (2, 2), (3, 3), (4, 40), (5, 50)];
    let nodes = stores.map(|(n, store)| harness.register(&format!("n{n}"), store, "b").unwrap());
    let mut found = nodes.map(|node| runs(node, shard, (1, 9), &harness.tables));
    found[3..].iter_mut().for_each(|new| new.copies.clear());
    let second = recover(harness.tables, &found, MANAGERS, NOW + 60_000).unwrap();
    assert_eq!(second.report.shards[0].action, RecoveryAction::Failover);
    harness.tables = second.tables;
    let promote = RowOp::Promote {
        epoch: second.report.shards[0].new_epoch,
        promoted: nodes[0],
        last: LogPosition::new(1, 9),
        sealed: nodes[..3].iter().map(|node| node.copy()).collect(),
    };
    harness.change(shard, promote).unwrap();

    let copy = missing[0].copy();
    harness.is_down(copy.node);
    harness.run(Command::TakeStoreBack { copy }).unwrap();
    harness.register("n4", 4, "found").unwrap();
    let row = harness.tables.shard(shard).unwrap();
    assert!(row.assignment(copy).forced > Some(Epoch(2)), "{row:?}");
    assert_eq!(row.open_cuts, [], "nothing waits for what was given up");
}

/// The same events, but the first recovery does not know the namespace, so no row keeps its doubt. A newer folder brings the namespace back.
#[test]
fn a_namespace_that_comes_back_has_the_doubt_of_the_recovery_that_did_not_know_it() {
    for mode in [ReplicationMode::InSync, ReplicationMode::Lazy] {
        let (mut harness, _, nodes) = placed(mode);
        let missing = [4, 5].map(|n| harness.register(&format!("n{n}"), n, "a").unwrap());
        let older = harness.tables.clone();
        let shard = create(&mut harness, "later", mode);
        place(&mut harness, shard, &nodes);
        let newer = harness.tables.clone();
        let found = nodes.iter().map(|node| Inventory {
            tables: Some(known(&older)),
            ..holds(*node, shard, (1, 9))
        });
        let found: Vec<_> = found.collect();
        harness.tables = recover(older, &found, MANAGERS, NOW).unwrap().tables;

        for copy in missing.map(ProcessId::copy) {
            harness.run(Command::DeclareStoreLost { copy }).unwrap();
        }
        let stores = [(1, 1), (2, 2), (3, 3), (4, 40), (5, 50)];
        let nodes = stores.map(|(n, id)| harness.register(&format!("n{n}"), id, "b").unwrap());
        let mut found = nodes.map(|node| runs(node, shard, (1, 9), &harness.tables));
        found[3..].iter_mut().for_each(|new| new.copies.clear());
        harness.tables = recover(newer, &found, MANAGERS, NOW + 60_000)
            .unwrap()
            .tables;
        let epoch = harness.tables.shard(shard).unwrap().begun.unwrap().epoch;
        assert!(epoch > Epoch(2), "n4 has other records of epoch {epoch}");
        let promote = RowOp::Promote {
            epoch,
            promoted: nodes[0],
            last: LogPosition::new(1, 9),
            sealed: nodes[..3].iter().map(|node| node.copy()).collect(),
        };
        harness.change(shard, promote).unwrap();

        harness.is_down(missing[0].node);
        let back = harness.register("n4", 4, "found").unwrap();
        let row = harness.tables.shard(shard).unwrap();
        let keeps = row.assignment(back.copy()).forced > Some(Epoch(2));
        assert_eq!(keeps, mode == ReplicationMode::InSync, "{row:?}");
    }
}

/// The lost managers made a namespace after every folder, and only n4 and n5 have it. The first recovery misses these two, and keeps its
/// ids free. They are replaced, so every store answers a second one, which brings `later` back. Then the old disk of n4 is found.
#[test]
fn a_folder_from_before_a_recovery_does_not_give_the_ids_that_it_kept_free() {
    let (mut harness, _, nodes) = placed(ReplicationMode::Lazy);
    let missing = [4, 5].map(|n| harness.register(&format!("n{n}"), n, "a").unwrap());
    let older = harness.tables.clone();
    let later = create(&mut harness, "later", ReplicationMode::Lazy);
    place(&mut harness, later, &nodes);
    let newer = harness.tables.clone();
    let last = create(&mut harness, "last", ReplicationMode::InSync);
    place(&mut harness, last, &missing);
    let joined = harness.register("n6", 6, "a").unwrap();
    let found = nodes.iter().map(|node| Inventory {
        tables: Some(known(&older)),
        ..holds(*node, later, (1, 9))
    });
    let found: Vec<_> = found.collect();
    harness.tables = recover(older, &found, MANAGERS, NOW).unwrap().tables;

    for copy in missing.map(ProcessId::copy) {
        harness.run(Command::DeclareStoreLost { copy }).unwrap();
    }
    let stores = [(1, 1), (2, 2), (3, 3), (4, 40), (5, 50)];
    let nodes = stores.map(|(n, id)| harness.register(&format!("n{n}"), id, "b").unwrap());
    let mut found = nodes.map(|node| runs(node, later, (1, 9), &harness.tables));
    found[3..].iter_mut().for_each(|new| new.copies.clear());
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
