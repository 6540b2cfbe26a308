//! Which stores an open cut waits for when a recovery did not hear all of them: each that may have gone on with a shard.

use super::recovery::{MANAGERS, NOW, create, holds, known, place, placed, recovered, runs};
use super::{TablesHarness, registration};
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::{Inventory, recover};
use understudy_protocol::tables::*;

/// Ends the failover with the first of the sealed ones, as a person's choice where the row waits for one.
fn promote(harness: &mut TablesHarness, shard: ShardId, sealed: &[ProcessId], last: LogPosition) {
    let row = harness.tables.shard(shard).unwrap().clone();
    if row.awaits_a_person() {
        let choice = Command::ForcePromotion {
            shard,
            revision: row.revision,
            forced: Forced {
                copy: sealed[0].copy(),
                least: last,
                stopped: None,
            },
        };
        harness.run(choice).unwrap();
    }
    let promote = RowOp::Promote {
        epoch: row.begun.unwrap().epoch,
        promoted: sealed[0],
        last,
        sealed: sealed.iter().map(|process| process.copy()).collect(),
    };
    harness.change(shard, promote).unwrap();
}

/// n3 and the folder's manager were cut off before they knew that the shard was placed. n1 and n2 have all that was written to it.
#[test]
fn a_shard_that_goes_on_empty_waits_for_the_stores_that_may_have_got_it() {
    for mode in [ReplicationMode::Lazy, ReplicationMode::InSync] {
        let (mut harness, main, nodes) = placed(mode);
        let shard = create(&mut harness, "later", mode);
        let found = [runs(nodes[2], main, (1, 9), &harness.tables)];
        harness.tables = recovered(&harness, &found).tables;
        promote(&mut harness, shard, &[nodes[2]], LogPosition::ZERO);
        let row = harness.tables.shard(shard).unwrap();
        let listed = [0, 1, 2].map(|n| row.cut_lists(nodes[n].copy()));
        assert_eq!(listed, [true, true, false], "{row:?}");
    }
}

/// n3 was cut off for so long that n4 got a copy in its place, and became primary. Only n4 has the last writes.
#[test]
fn a_missing_store_that_the_row_does_not_name_is_not_removed_without_a_word() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let fourth = harness.register("n4", 4, "a").unwrap();
    let found = [runs(nodes[2], shard, (1, 9), &harness.tables)];
    harness.tables = recovered(&harness, &found).tables;
    promote(&mut harness, shard, &[nodes[2]], LogPosition::new(1, 9));
    let (node, copy) = (fourth.node, fourth.copy());
    assert!(harness.run(Command::RemoveNode { node }).is_err());

    // That it followed a primary of the lost managers does not count.
    let followed = Epoch(2);
    let close = RowOp::CloseCuts { copy, followed };
    assert!(harness.change(shard, close).is_err());
    harness.run(Command::DeclareStoreLost { copy }).unwrap();
    harness.run(Command::RemoveNode { node }).unwrap();
}

/// n1 was cut off as primary, and has a tail. n2 took over, was missing at the recovery, and is back before the failover ends.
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

/// The same, but a person has given n2 up meanwhile, and taken it back. So no cut lists it any more.
#[test]
fn a_sealed_copy_is_listed_when_a_store_is_promoted_that_was_taken_back() {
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

/// Ends the failover of recovered tables with those that answered, and tries to remove the node that is missing.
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
            .cut_lists(missing.copy())
}

/// The lost managers make that copy primary, with no other one sealed.
fn goes_on_alone(harness: &mut TablesHarness, shard: ShardId, process: ProcessId) {
    let promote = RowOp::Promote {
        epoch: Epoch(2),
        promoted: process,
        last: LogPosition::new(1, 5),
        sealed: [process.copy()].into(),
    };
    harness.change(shard, promote).unwrap();
}

/// n3 is cut off, and n4 gets a copy in its place. n1 and n2 lose their power before they have kept that row, and n4 takes over.
#[test]
fn a_store_is_waited_for_that_got_its_copy_after_the_row_that_all_copies_remember() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let fourth = harness.register("n4", 4, "a").unwrap();
    let (folder, copy) = (harness.tables.clone(), fourth.copy());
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
    goes_on_alone(&mut harness, shard, fourth);

    let restarted = |n: usize| Inventory {
        tables: Some(known(&folder)),
        ..holds(nodes[n], shard, (1, 9))
    };
    let cut_off = runs(nodes[2], shard, (1, 3), &folder);
    let found = [restarted(0), restarted(1), cut_off];
    harness.tables = recover(folder, &found, MANAGERS, NOW).unwrap().tables;
    let again = [1, 2].map(|n| harness.register(&format!("n{n}"), n, "c").unwrap());
    assert!(is_waited_for(harness, shard, &again, fourth));
}

/// No copy of the row reaches the managers, and a person promotes the old copy of n4. That leaves no trace with the others.
#[test]
fn a_store_is_waited_for_whose_old_copy_a_person_may_have_chosen() {
    for mode in [ReplicationMode::Lazy, ReplicationMode::InSync] {
        let (mut harness, shard, nodes) = placed(mode);
        let fourth = harness.register("n4", 4, "a").unwrap();
        let (folder, copy) = (harness.tables.clone(), fourth.copy());
        nodes.iter().for_each(|it| harness.is_down(it.node));
        let leaving = true;
        let named = RowOp::AddJoining { copy, leaving };
        harness.change(shard, named).unwrap();
        let row = harness.tables.shard(shard).unwrap();
        let choice = Command::ForcePromotion {
            shard,
            revision: row.revision,
            forced: Forced {
                copy,
                least: LogPosition::new(1, 5),
                stopped: row.primary,
            },
        };
        harness.run(choice).unwrap();
        goes_on_alone(&mut harness, shard, fourth);

        let found = [
            holds(nodes[0], shard, (1, 9)),
            runs(nodes[1], shard, (1, 9), &folder),
            runs(nodes[2], shard, (1, 9), &folder),
        ];
        harness.tables = recover(folder, &found, MANAGERS, NOW).unwrap().tables;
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
    let listed = [nodes[0], allowed, excluded].map(|it| row.cut_lists(it.copy()));
    assert_eq!(listed, [true, true, false]);
}

/// What a node tells that has set its damaged store aside, and has kept no later tables than these.
fn begins_empty(node: ProcessId, shard: ShardId, tables: &Tables) -> Inventory {
    let store = StoreId(node.store.0 + 10);
    Inventory {
        tables: Some(known(tables)),
        copies: Vec::new(),
        ..holds(ProcessId { store, ..node }, shard, (0, 0))
    }
}

/// n1 and n3 are cut off, and n2 takes over. A power cut ends the managers on its side, and damages its store before it has kept that row.
#[test]
fn a_store_is_waited_for_whose_node_answers_with_another() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let folder = harness.tables.clone();
    let (epoch, preferred) = (Epoch(2), None);
    let begin = RowOp::BeginFailover { epoch, preferred };
    harness.change(shard, begin).unwrap();
    goes_on_alone(&mut harness, shard, nodes[1]);

    let found = [
        runs(nodes[0], shard, (1, 9), &folder),
        begins_empty(nodes[1], shard, &folder),
        runs(nodes[2], shard, (1, 9), &folder),
    ];
    harness.tables = recover(folder, &found, MANAGERS, NOW).unwrap().tables;
    let (row, copy) = (harness.tables.shard(shard).unwrap(), nodes[1].copy());
    assert!(row.cut_lists(copy), "{row:?}");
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

/// The only copy was placed at n2. Nobody had kept that row when the power failed everywhere, and damaged the store of n2.
#[test]
fn a_shard_is_not_placed_anew_that_a_store_which_was_set_aside_may_have() {
    for mode in [ReplicationMode::Lazy, ReplicationMode::InSync] {
        let (mut harness, main, nodes) = placed(mode);
        let shard = create(&mut harness, "later", mode);
        let restarted = |n: usize| Inventory {
            tables: Some(known(&harness.tables)),
            ..holds(nodes[n], main, (1, 9))
        };
        let empty = begins_empty(nodes[1], main, &harness.tables);
        let tables = recovered(&harness, &[restarted(0), empty, restarted(2)]).tables;
        let row = tables.shard(shard).unwrap();
        assert!(row.cut_lists(nodes[1].copy()), "{row:?}");
        assert_eq!(row.awaits_a_person(), mode == ReplicationMode::InSync);
    }
}

/// n1 and n3 are cut off. Another machine takes the place of n2, gets a copy and takes over. A power cut ends the managers on its side before
/// it has kept any tables. Both machines of n2 answer. So they do where the first machine is the one that came back and took over.
#[test]
fn a_store_is_waited_for_that_went_on_and_answers_beside_another_of_its_node() {
    let modes = [ReplicationMode::Lazy, ReplicationMode::InSync];
    for (mode, came_back) in modes.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let (mut harness, shard, nodes) = placed(mode);
        let (mut folder, first) = (harness.tables.clone(), known(&harness.tables));
        harness.is_down(nodes[1].node);
        let second = harness.register("n2", 12, "a").unwrap();
        let (named, last) = if came_back {
            folder = harness.tables.clone();
            harness.is_down(second.node);
            let back = harness.register("n2", 2, "b").unwrap();
            (begins_empty(nodes[1], shard, &folder), back)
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
        let (epoch, preferred) = (Epoch(2), None);
        let begin = RowOp::BeginFailover { epoch, preferred };
        harness.change(shard, begin).unwrap();
        goes_on_alone(&mut harness, shard, last);

        let answers = |end| {
            let passed_over = Inventory {
                tables: Some(first.clone()).filter(|_| came_back),
                ..holds(last, shard, end)
            };
            let [n1, n3] = [0, 2].map(|n| runs(nodes[n], shard, (1, 9), &folder));
            let found = [n1, named.clone(), passed_over, n3];
            let tables = recover(folder.clone(), &found, MANAGERS, NOW).unwrap();
            tables.tables.shard(shard).unwrap().clone()
        };
        let row = answers((2, 12));
        assert!(row.cut_lists(last.copy()), "{row:?}");
        assert!(row.begun.is_some_and(|begun| begun.epoch > epoch));
        // Nobody waits for one that has not gone on.
        let row = answers((1, 5));
        assert_eq!((row.begun, row.open_cuts), (None, Vec::new()));
    }
}

/// n3 has missed many failovers, and a recovery. That is repeated before its failover has ended, when n3 is back and n2 has orphans.
#[test]
fn a_cut_that_takes_in_another_does_not_close_earlier() {
    for failovers in [row::OPEN_CUTS_MAX - 1, row::OPEN_CUTS_MAX] {
        let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
        let end = failovers as u64 + 1;
        for epoch in 2..=end {
            let last = LogPosition::new(epoch - 1, epoch);
            let (epoch, preferred) = (Epoch(epoch), None);
            let begin = RowOp::BeginFailover { epoch, preferred };
            harness.change(shard, begin).unwrap();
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
        assert!(again.shard(shard).unwrap().cut_lists(nodes[1].copy()));
        assert_eq!(closes(&again), closes(&harness.tables));
    }
}

/// Another machine took the place of n2, and the row still names the first. That came back on the side of the lost managers, and took over.
#[test]
fn a_store_is_waited_for_that_only_a_row_still_names() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    harness.is_down(nodes[1].node);
    let second = harness.register("n2", 12, "a").unwrap();
    let folder = harness.tables.clone();
    harness.is_down(second.node);
    let back = harness.register("n2", 2, "b").unwrap();
    let (epoch, preferred) = (Epoch(2), None);
    let begin = RowOp::BeginFailover { epoch, preferred };
    harness.change(shard, begin).unwrap();
    goes_on_alone(&mut harness, shard, back);

    let [n1, n3] = [0, 2].map(|n| runs(nodes[n], shard, (1, 9), &folder));
    let found = [n1, begins_empty(nodes[1], shard, &folder), n3];
    let tables = recover(folder, &found, MANAGERS, NOW).unwrap().tables;
    let row = tables.shard(shard).unwrap();
    assert!(row.cut_lists(back.copy()), "{row:?}");
    assert!(row.begun.is_some_and(|begun| begun.epoch > epoch));
}

/// The only copy was placed at n2, whose machine then answers with another store. The recovery is repeated before a person has chosen.
#[test]
fn a_store_that_one_recovery_missed_is_missed_by_the_next() {
    let (mut harness, main, nodes) = placed(ReplicationMode::InSync);
    let shard = create(&mut harness, "later", ReplicationMode::InSync);
    let restarted = |n: usize| Inventory {
        tables: Some(known(&harness.tables)),
        ..holds(nodes[n], main, (1, 9))
    };
    let empty = begins_empty(nodes[1], main, &harness.tables);
    let found = [restarted(0), empty, restarted(2)];
    for _ in 0..2 {
        harness.tables = recovered(&harness, &found).tables;
        let row = harness.tables.shard(shard).unwrap();
        assert!(row.awaits_a_person(), "{row:?}");
        // Without it the store drops what it does not know to be committed, and its cut closes.
        assert!(row.begun.unwrap().uncertain);
    }
}

/// n4 joins with the lost managers and gets the only copy, but has kept no tables. A person gives its folder, which does not tell its name.
#[test]
fn a_shard_is_not_placed_anew_that_the_folder_of_an_unknown_node_has() {
    for mode in [ReplicationMode::Lazy, ReplicationMode::InSync] {
        let (mut harness, main, nodes) = placed(mode);
        let shard = create(&mut harness, "later", mode);
        let folder = harness.tables.clone();
        let fourth = harness.register("n4", 4, "a").unwrap();
        place(&mut harness, shard, &[fourth]);

        let answers = |n4: Inventory| {
            let [n1, n2, n3] = [0, 1, 2].map(|n| runs(nodes[n], main, (1, 9), &folder));
            recover(folder.clone(), &[n1, n2, n3, n4], MANAGERS, NOW)
        };
        let started = holds(fourth, shard, (1, 20));
        let read = Inventory {
            registration: None,
            ..started.clone()
        };
        // A placement would give its log positions to other records.
        let refused = answers(read).map(|found| found.report).unwrap_err();
        assert!(refused.contains("no tables know node 4"), "{refused}");

        let tables = answers(started).unwrap().tables;
        let row = tables.shard(shard).unwrap();
        assert!(row.promotable().eq([fourth.copy()]), "{row:?}");
    }
}
