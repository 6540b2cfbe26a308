//! Tests the open cuts of a recovery in which stores are missing. A cut must list every store that may have continued
//! the shard.

use super::recovery::{
    MANAGERS, NOW, create, holds, known, place, placed, recovered, remembers, runs,
};
use super::{TablesHarness, registration};
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::{Inventory, recover};
use understudy_protocol::tables::*;

/// Completes the failover by promoting `sealed[0]`, as a forced promotion if the row waits for the operator.
fn promote(harness: &mut TablesHarness, shard: ShardId, sealed: &[ProcessId], last: LogPosition) {
    let row = harness.tables.shard(shard).unwrap().clone();
    if row.awaits_operator() {
        harness.force(shard, sealed[0].copy(), last, None);
    }
    let epoch = row.begun.unwrap().epoch;
    harness.promote(shard, epoch, sealed[0], last, sealed);
}

/// n3 and the directory's manager were partitioned before they learned of the shard's placement. n1 and n2 have all its
/// writes.
#[test]
fn shard_that_continues_empty_waits_for_the_stores_that_may_have_it() {
    for mode in [ReplicationMode::Lazy, ReplicationMode::InSync] {
        let (mut harness, main, nodes) = placed(mode);
        let shard = create(&mut harness, "later", mode);
        let found = [runs(nodes[2], main, (1, 9), &harness.tables)];
        harness.tables = recovered(&harness, &found).tables;
        promote(&mut harness, shard, &[nodes[2]], LogPosition::ZERO);
        let row = harness.tables.shard(shard).unwrap();
        let listed = [0, 1, 2].map(|n| row.is_in_open_cut(nodes[n].copy()));
        assert_eq!(listed, [true, true, false], "{row:?}");
    }
}

/// n3 was partitioned for so long that n4 got a replica in its place and became primary. Only n4 has the last writes.
#[test]
fn missing_store_outside_the_row_must_be_declared_lost_before_removal() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let fourth = harness.register("n4", 4, "a").unwrap();
    let found = [runs(nodes[2], shard, (1, 9), &harness.tables)];
    harness.tables = recovered(&harness, &found).tables;
    promote(&mut harness, shard, &[nodes[2]], LogPosition::new(1, 9));
    let (node, copy) = (fourth.node, fourth.copy());
    assert!(harness.run(Command::RemoveNode { node }).is_err());

    // Having followed a primary of the lost managers does not close the cut.
    let followed = Epoch(2);
    let close = RowOp::CloseCuts { copy, followed };
    assert!(harness.change(shard, close).is_err());
    harness.run(Command::DeclareStoreLost { copy }).unwrap();
    harness.run(Command::RemoveNode { node }).unwrap();
}

/// n1 was partitioned as primary, and has an unreplicated tail. n2 took over, was missing at the recovery, and is back
/// before the failover ends.
#[test]
fn a_sealed_copy_is_listed_when_a_missing_store_is_promoted() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let found = [runs(nodes[0], shard, (1, 9), &harness.tables)];
    harness.tables = recovered(&harness, &found).tables;
    let back = harness.register("n2", 2, "b").unwrap();
    let last = LogPosition::new(2, 12);
    promote(&mut harness, shard, &[back, nodes[0]], last);
    let row = harness.tables.shard(shard).unwrap();
    let first = row.assignment(nodes[0].copy());
    assert!(first.open_cut_lists_me, "{row:?}");
    assert_eq!(first.oldest_open_cut, Some(LogPosition::ZERO));
}

/// The same, but the operator has declared n2 lost and readmitted it meanwhile, so no cut lists it any more.
#[test]
fn sealed_replica_is_listed_when_a_readmitted_store_is_promoted() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let found = [0, 2].map(|n| runs(nodes[n], shard, (1, 9), &harness.tables));
    harness.tables = recovered(&harness, &found).tables;
    let copy = nodes[1].copy();
    harness.run(Command::DeclareStoreLost { copy }).unwrap();
    harness.run(Command::TakeStoreBack { copy }).unwrap();
    let back = harness.register("n2", 2, "b").unwrap();
    let last = LogPosition::new(2, 12);
    promote(&mut harness, shard, &[back, nodes[0]], last);
    let row = harness.tables.shard(shard).unwrap();
    let first = row.assignment(nodes[0].copy());
    assert!(first.open_cut_lists_me, "{row:?}");
    assert_eq!(first.oldest_open_cut, Some(LogPosition::ZERO));
}

/// Completes the failover with the responding nodes. Returns whether a cut lists the missing node and prevents its
/// removal.
fn is_waited_for(
    mut harness: TablesHarness,
    shard: ShardId,
    nodes: &[ProcessId],
    missing: ProcessId,
) -> bool {
    promote(&mut harness, shard, nodes, LogPosition::new(1, 9));
    let node = missing.node;
    let removed = harness.run(Command::RemoveNode { node });
    removed.is_err()
        && harness
            .tables
            .shard(shard)
            .unwrap()
            .is_in_open_cut(missing.copy())
}

/// The lost managers promote this process with no other replica sealed.
fn promote_alone(harness: &mut TablesHarness, shard: ShardId, process: ProcessId) {
    harness.promote(shard, Epoch(2), process, LogPosition::new(1, 5), &[process]);
}

/// n3 is partitioned, and n4 gets a replica in its place. n1 and n2 lose power before they have stored that row, and n4
/// takes over.
#[test]
fn cut_lists_a_store_that_got_its_replica_after_the_remembered_row() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let fourth = harness.register("n4", 4, "a").unwrap();
    let (dir, copy) = (harness.tables.clone(), fourth.copy());
    let (epoch, leaving, preferred) = (Epoch(1), false, None);
    for op in [
        RowOp::AddJoining { copy, leaving },
        RowOp::Complete { epoch, copy },
        RowOp::AddWitness { epoch, copy },
        RowOp::BeginFailover {
            epoch: epoch.next(),
            preferred,
        },
    ] {
        harness.change(shard, op).unwrap();
    }
    promote_alone(&mut harness, shard, fourth);

    let restarted = |n: usize| remembers(nodes[n], shard, (1, 9), &dir);
    let cut_off = runs(nodes[2], shard, (1, 3), &dir);
    let found = [restarted(0), restarted(1), cut_off];
    harness.tables = recover(dir, &found, MANAGERS, NOW).unwrap().tables;
    let again = [1, 2].map(|n| harness.register(&format!("n{n}"), n, "c").unwrap());
    assert!(is_waited_for(harness, shard, &again, fourth));
}

/// No replica of the row reaches the managers, and the operator promotes n4's old replica. The other nodes have no
/// trace of that.
#[test]
fn cut_lists_a_store_whose_old_replica_the_operator_may_have_promoted() {
    for mode in [ReplicationMode::Lazy, ReplicationMode::InSync] {
        let (mut harness, shard, nodes) = placed(mode);
        let fourth = harness.register("n4", 4, "a").unwrap();
        let (dir, copy) = (harness.tables.clone(), fourth.copy());
        nodes.iter().for_each(|it| harness.set_down(it.node));
        let leaving = true;
        let named = RowOp::AddJoining { copy, leaving };
        harness.change(shard, named).unwrap();
        let stopped = harness.tables.shard(shard).unwrap().primary;
        harness.force(shard, copy, LogPosition::new(1, 5), stopped);
        promote_alone(&mut harness, shard, fourth);

        let found = [
            holds(nodes[0], shard, (1, 9)),
            runs(nodes[1], shard, (1, 9), &dir),
            runs(nodes[2], shard, (1, 9), &dir),
        ];
        harness.tables = recover(dir, &found, MANAGERS, NOW).unwrap().tables;
        assert!(is_waited_for(harness, shard, &nodes[1..], fourth));
    }
}

#[test]
fn no_shard_waits_if_all_stores_answer() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let mut found = [0, 1, 2].map(|n| runs(nodes[n], shard, (1, 9), &harness.tables));
    found[0] = holds(nodes[0], shard, (1, 9));
    harness.tables = recovered(&harness, &found).tables;
    let back = harness.register("n1", 1, "c").unwrap();
    let sealed = [back, nodes[1], nodes[2]];
    promote(&mut harness, shard, &sealed, LogPosition::new(1, 9));
    assert_eq!(harness.tables.shard(shard).unwrap().open_cuts, []);
}

/// A listed store gets the shard's records when it comes back.
#[test]
fn no_shard_waits_for_a_store_at_a_site_that_its_namespace_excludes() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let [allowed, excluded] = [(4, "eu"), (5, "us")].map(|(n, site)| {
        let registration = Registration {
            site: site.to_string(),
            ..registration(&format!("n{n}"), n, "a")
        };
        harness.register_as(registration).unwrap()
    });
    let change = NamespaceChange {
        sites: Some(vec!["eu".to_string()]),
        ..NamespaceChange::default()
    };
    let name = "main".to_string();
    let altered = harness.run(Command::ChangeNamespace { name, change });
    altered.unwrap();
    let found = [runs(nodes[2], shard, (1, 9), &harness.tables)];
    let tables = recovered(&harness, &found).tables;
    let row = tables.shard(shard).unwrap();
    let listed = [nodes[0], allowed, excluded].map(|it| row.is_in_open_cut(it.copy()));
    assert_eq!(listed, [true, true, false]);
}

/// The inventory of a node that has set its corrupt store aside, and whose newest stored tables are `tables`.
fn begins_empty(node: ProcessId, shard: ShardId, tables: &Tables) -> Inventory {
    let store = StoreId(node.store.0 + 10);
    Inventory {
        tables: Some(known(tables)),
        copies: Vec::new(),
        ..holds(ProcessId { store, ..node }, shard, (0, 0))
    }
}

/// n1 and n3 are partitioned, and n2 takes over. A power cut stops the managers on n2's side, and corrupts its store
/// before it has stored that row.
#[test]
fn a_store_is_waited_for_whose_node_answers_with_another() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let dir = harness.tables.clone();
    let epoch = Epoch(2);
    harness.begin_failover(shard, epoch);
    promote_alone(&mut harness, shard, nodes[1]);

    let found = [
        runs(nodes[0], shard, (1, 9), &dir),
        begins_empty(nodes[1], shard, &dir),
        runs(nodes[2], shard, (1, 9), &dir),
    ];
    harness.tables = recover(dir, &found, MANAGERS, NOW).unwrap().tables;
    let (row, copy) = (harness.tables.shard(shard).unwrap(), nodes[1].copy());
    assert!(row.is_in_open_cut(copy), "{row:?}");
    assert!(row.begun.is_some_and(|begun| begun.epoch > epoch));

    promote(
        &mut harness,
        shard,
        &[nodes[0], nodes[2]],
        LogPosition::new(1, 9),
    );
    harness.run(Command::DeclareStoreLost { copy }).unwrap();
    assert_eq!(harness.tables.shard(shard).unwrap().open_cuts, []);
}

/// The only replica was placed on n2. No node had stored that row when the power failed everywhere and corrupted n2's
/// store.
#[test]
fn shard_is_not_placed_again_if_a_store_that_was_set_aside_may_have_it() {
    for mode in [ReplicationMode::Lazy, ReplicationMode::InSync] {
        let (mut harness, main, nodes) = placed(mode);
        let shard = create(&mut harness, "later", mode);
        let restarted = |n: usize| remembers(nodes[n], main, (1, 9), &harness.tables);
        let empty = begins_empty(nodes[1], main, &harness.tables);
        let tables = recovered(&harness, &[restarted(0), empty, restarted(2)]).tables;
        let row = tables.shard(shard).unwrap();
        assert!(row.is_in_open_cut(nodes[1].copy()), "{row:?}");
        assert_eq!(row.awaits_operator(), mode == ReplicationMode::InSync);
    }
}

/// n1 and n3 are partitioned. Another machine replaces n2, gets a replica and takes over. A power cut stops the
/// managers on its side before it has stored any tables. Both machines of n2 respond. In the second case, the first
/// machine came back and took over.
#[test]
fn cut_lists_a_store_that_continued_and_responds_beside_another_of_its_node() {
    let modes = [ReplicationMode::Lazy, ReplicationMode::InSync];
    for (mode, returned) in modes.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let (mut harness, shard, nodes) = placed(mode);
        let (mut dir, first) = (harness.tables.clone(), known(&harness.tables));
        harness.set_down(nodes[1].node);
        let second = harness.register("n2", 12, "a").unwrap();
        let (named, last) = if returned {
            dir = harness.tables.clone();
            harness.set_down(second.node);
            let back = harness.register("n2", 2, "b").unwrap();
            (begins_empty(nodes[1], shard, &dir), back)
        } else {
            let (epoch, copy, leaving) = (Epoch(1), second.copy(), false);
            let added = RowOp::AddJoining { copy, leaving };
            for op in [added, RowOp::Complete { epoch, copy }] {
                harness.change(shard, op).unwrap();
            }
            if mode == ReplicationMode::InSync {
                let entered = RowOp::AddInSync { epoch, copy };
                harness.change(shard, entered).unwrap();
            }
            (holds(nodes[1], shard, (1, 3)), second)
        };
        let epoch = Epoch(2);
        harness.begin_failover(shard, epoch);
        promote_alone(&mut harness, shard, last);

        let answers = |end| {
            let passed_over = Inventory {
                tables: Some(first.clone()).filter(|_| returned),
                ..holds(last, shard, end)
            };
            let [n1, n3] = [0, 2].map(|n| runs(nodes[n], shard, (1, 9), &dir));
            let found = [n1, named.clone(), passed_over, n3];
            let tables = recover(dir.clone(), &found, MANAGERS, NOW).unwrap();
            tables.tables.shard(shard).unwrap().clone()
        };
        let row = answers((2, 12));
        assert!(row.is_in_open_cut(last.copy()), "{row:?}");
        assert!(row.begun.is_some_and(|begun| begun.epoch > epoch));
        // No cut waits for a store that has not continued the shard.
        let row = answers((1, 5));
        assert_eq!((row.begun, row.open_cuts), (None, Vec::new()));
    }
}

/// n3 has missed many failovers and a recovery. The recovery is repeated before its failover ends, when n3 is back and
/// n2 has orphans.
#[test]
fn merged_cut_does_not_close_earlier() {
    for failovers in [row::OPEN_CUTS_MAX - 1, row::OPEN_CUTS_MAX] {
        let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
        let end = failovers as u64 + 1;
        for epoch in 2..=end {
            let last = LogPosition::new(epoch - 1, epoch);
            harness.begin_failover(shard, Epoch(epoch));
            promote(&mut harness, shard, &nodes[..2], last);
        }
        let tables = harness.tables.clone();
        let mut found = [0, 1, 2].map(|n| runs(nodes[n], shard, (end, 99), &tables));
        harness.tables = recovered(&harness, &found[..2]).tables;
        let closes = |tables: &Tables| {
            let cuts = &tables.shard(shard).unwrap().open_cuts;
            cuts.last().unwrap().new_epoch
        };
        found[1].copies[0].orphans = 1;
        found[2] = holds(nodes[2], shard, (1, 9));
        let again = recovered(&harness, &found).tables;
        assert!(again.shard(shard).unwrap().is_in_open_cut(nodes[1].copy()));
        assert_eq!(closes(&again), closes(&harness.tables));
    }
}

/// Another machine replaced n2, and the row still names the first. The first came back on the lost managers' side, and
/// took over.
#[test]
fn a_store_is_waited_for_that_only_a_row_still_names() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    harness.set_down(nodes[1].node);
    let second = harness.register("n2", 12, "a").unwrap();
    let dir = harness.tables.clone();
    harness.set_down(second.node);
    let back = harness.register("n2", 2, "b").unwrap();
    let epoch = Epoch(2);
    harness.begin_failover(shard, epoch);
    promote_alone(&mut harness, shard, back);

    let [n1, n3] = [0, 2].map(|n| runs(nodes[n], shard, (1, 9), &dir));
    let found = [n1, begins_empty(nodes[1], shard, &dir), n3];
    let tables = recover(dir, &found, MANAGERS, NOW).unwrap().tables;
    let row = tables.shard(shard).unwrap();
    assert!(row.is_in_open_cut(back.copy()), "{row:?}");
    assert!(row.begun.is_some_and(|begun| begun.epoch > epoch));
}

/// The only replica was placed on n2, which then responds with another store. The recovery is repeated before the
/// operator has chosen.
#[test]
fn a_store_that_one_recovery_missed_is_missed_by_the_next() {
    let (mut harness, main, nodes) = placed(ReplicationMode::InSync);
    let shard = create(&mut harness, "later", ReplicationMode::InSync);
    let restarted = |n: usize| remembers(nodes[n], main, (1, 9), &harness.tables);
    let empty = begins_empty(nodes[1], main, &harness.tables);
    let found = [restarted(0), empty, restarted(2)];
    for _ in 0..2 {
        harness.tables = recovered(&harness, &found).tables;
        let row = harness.tables.shard(shard).unwrap();
        assert!(row.awaits_operator(), "{row:?}");
        // Without this flag the store drops records that it does not know to be committed, and its cut closes.
        assert!(row.begun.unwrap().uncertain);
    }
}

/// n4 joins under the lost managers and gets the only replica, but has stored no tables. The operator supplies its
/// directory, which does not contain the node's name.
#[test]
fn shard_is_not_placed_again_if_an_unknown_nodes_dir_has_it() {
    for mode in [ReplicationMode::Lazy, ReplicationMode::InSync] {
        let (mut harness, main, nodes) = placed(mode);
        let shard = create(&mut harness, "later", mode);
        let dir = harness.tables.clone();
        let fourth = harness.register("n4", 4, "a").unwrap();
        place(&mut harness, shard, &[fourth]);

        let answers = |n4: Inventory| {
            let [n1, n2, n3] = [0, 1, 2].map(|n| runs(nodes[n], main, (1, 9), &dir));
            recover(dir.clone(), &[n1, n2, n3, n4], MANAGERS, NOW)
        };
        let started = holds(fourth, shard, (1, 20));
        let read = Inventory {
            registration: None,
            ..started.clone()
        };
        // A new placement would reuse the shard's log positions for other records.
        let refused = answers(read).map(|found| found.report).unwrap_err();
        assert!(refused.contains("no tables know node 4"), "{refused}");

        let tables = answers(started).unwrap().tables;
        let row = tables.shard(shard).unwrap();
        assert!(row.promotable().eq([fourth.copy()]), "{row:?}");
    }
}
