//! How each shard goes on after a recovery: its primary, its in-sync set, and its open cuts.

use super::recovery::{MANAGERS, NOW, create, holds, known, place, placed, recovered, runs};
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

#[test]
fn a_row_that_is_older_than_the_copies_follows_those_of_the_last_epoch() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let old = harness.tables.clone();
    let fourth = harness.register("n4", 4, "a").unwrap();
    let found = [
        holds(nodes[0], shard, (1, 9)),
        holds(nodes[1], shard, (3, 12)),
        holds(fourth, shard, (3, 14)),
    ];
    let Recovered { tables, report } = recover(old, &found, MANAGERS, NOW).unwrap();
    let row = tables.shard(shard).unwrap();
    assert_eq!(row.epoch, Epoch(3));
    assert_eq!(row.primary.unwrap().copy(), fourth.copy());
    assert!(row.is_secondary(nodes[1].copy()));
    assert!(
        tables.has_ended(row.primary.unwrap()),
        "nobody acts by that row"
    );
    let begun = row.begun.unwrap();
    assert!(
        begun.epoch > Epoch(1_000),
        "a node did not answer: {begun:?}"
    );
    assert_eq!(begun.preferred, Some(fourth.copy()));
    let missing = report
        .nodes
        .iter()
        .filter(|node| node.answered == NodeResponse::No);
    assert_eq!(
        missing.map(|node| node.node).collect::<Vec<_>>(),
        [nodes[2].node]
    );
}

/// The second copy took over from the first, which has a tail, and no tables remember it. All three are sealed. Without a cut nothing would
/// tell of that tail if the first fails again, and the outcomes by which it is judged would be forgotten.
#[test]
fn a_failover_that_the_tables_forgot_leaves_a_cut() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let found = |ends: [(u64, u64); 3]| [0, 1, 2].map(|n| holds(nodes[n], shard, ends[n]));
    let one_epoch = recovered(&harness, &found([(1, 9), (1, 7), (1, 7)]));
    assert_eq!(one_epoch.tables.shard(shard).unwrap().open_cuts, []);

    harness.tables = recovered(&harness, &found([(1, 9), (2, 12), (2, 12)])).tables;
    let epoch = harness.tables.shard(shard).unwrap().begun.unwrap().epoch;
    let promote = RowOp::Promote {
        epoch,
        promoted: harness.register("n2", 2, "b").unwrap(),
        last: LogPosition::new(2, 12),
        sealed: nodes.iter().map(|node| node.copy()).collect(),
    };
    harness.change(shard, promote).unwrap();
    let first = harness
        .tables
        .shard(shard)
        .unwrap()
        .assignment(nodes[0].copy());
    assert!(first.open_cut_lists_me);
    assert_eq!(first.oldest_open_cut, Some(LogPosition::ZERO));

    for node in &nodes {
        let (copy, followed) = (node.copy(), epoch);
        let close = RowOp::CloseCuts { copy, followed };
        harness.change(shard, close).unwrap();
    }
    assert_eq!(harness.tables.shard(shard).unwrap().open_cuts, []);
}

/// The first copy has undone its tail for a primary of which no record is left, so no log shows that failover. All three are sealed.
#[test]
fn a_store_with_orphans_is_listed_though_no_log_shows_a_failover() {
    for mode in [ReplicationMode::Lazy, ReplicationMode::InSync] {
        let (mut harness, shard, nodes) = placed(mode);
        let mut found = [0, 1, 2].map(|n| holds(nodes[n], shard, (1, 7)));
        found[0].copies[0].promise = Epoch(2);
        found[0].copies[0].orphans = 2;
        harness.tables = recovered(&harness, &found).tables;
        let row = harness.tables.shard(shard).unwrap();
        assert_eq!(row.faults(), [""; 0]);
        let epoch = row.begun.unwrap().epoch;
        let promote = RowOp::Promote {
            epoch,
            promoted: harness.register("n2", 2, "b").unwrap(),
            last: LogPosition::new(1, 7),
            sealed: nodes.iter().map(|node| node.copy()).collect(),
        };
        harness.change(shard, promote).unwrap();
        let row = harness.tables.shard(shard).unwrap();
        let first = row.assignment(nodes[0].copy());
        assert!(first.open_cut_lists_me, "{row:?}");
        assert_eq!(first.oldest_open_cut, Some(LogPosition::ZERO));

        let (copy, followed) = (nodes[0].copy(), epoch);
        let close = RowOp::CloseCuts { copy, followed };
        harness.change(shard, close).unwrap();
        assert_eq!(harness.tables.shard(shard).unwrap().open_cuts, []);
    }
}

/// A person promoted the second copy, which lacked what the first had committed, and no tables remember it. Everybody answers.
#[test]
fn a_forced_promotion_that_the_tables_forgot_leaves_a_cut() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    let ends = [(1, 9), (2, 12), (2, 12)];
    let mut found = [0, 1, 2].map(|n| holds(nodes[n], shard, ends[n]));
    found[0].tables = Some(known(&harness.tables));
    harness.tables = recovered(&harness, &found).tables;
    let promote = RowOp::Promote {
        epoch: harness.tables.shard(shard).unwrap().begun.unwrap().epoch,
        promoted: harness.register("n2", 2, "b").unwrap(),
        last: LogPosition::new(2, 12),
        sealed: [nodes[1].copy(), nodes[2].copy()].into(),
    };
    harness.change(shard, promote).unwrap();
    let row = harness.tables.shard(shard).unwrap();
    assert!(row.cut_lists(nodes[0].copy()), "{row:?}");
}

#[test]
fn an_in_sync_shard_promotes_only_who_certainly_has_what_was_committed() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    // Two of three are needed to commit, so one of any two has everything.
    let two = [
        runs(nodes[1], shard, (1, 9), &harness.tables),
        holds(nodes[2], shard, (1, 12)),
    ];
    // A change that nodes may not have heard of yet says nothing about the shard.
    harness.bind("later", None).unwrap();
    let Recovered { tables, report } = recovered(&harness, &two);
    let row = tables.shard(shard).unwrap();
    assert_eq!(report.shards[0].action, RecoveryAction::Failover);
    assert_eq!(row.promotable().collect::<Vec<_>>(), [nodes[2].copy()]);

    let one = [holds(nodes[1], shard, (1, 9))];
    let Recovered { tables, report } = recovered(&harness, &one);
    assert_eq!(report.shards[0].action, RecoveryAction::Person);
    let row = tables.shard(shard).unwrap().clone();
    assert!(row.awaits_a_person());

    harness.tables = tables;
    let process = harness.register("n2", 2, "b").unwrap();
    let begun = row.begun.unwrap().epoch;
    let promote = RowOp::Promote {
        epoch: begun,
        promoted: process,
        last: LogPosition::new(1, 9),
        sealed: [process.copy()].into(),
    };
    assert!(harness.change(shard, promote.clone()).is_err());
    let forced = Forced {
        copy: process.copy(),
        least: LogPosition::new(1, 9),
        stopped: None,
    };
    let command = Command::ForcePromotion {
        shard,
        revision: harness.tables.shard(shard).unwrap().revision,
        forced,
    };
    harness.run(command).unwrap();
    harness.change(shard, promote).unwrap();
    let row = harness.tables.shard(shard).unwrap();
    assert_eq!((row.epoch, row.primary), (begun, Some(process)));
    assert!(row.cut_lists(nodes[0].copy()) && row.cut_lists(nodes[2].copy()));
}

/// A person lowers `min_in_sync` when two of three copies are down. From then on the third one commits alone.
#[test]
fn a_minimum_that_may_have_been_lowered_since_is_not_counted_on() {
    let (harness, shard, nodes) = placed(ReplicationMode::InSync);
    let alone = holds(nodes[0], shard, (1, 20));
    let others = [nodes[1], nodes[2]].map(|node| Inventory {
        tables: Some(known(&harness.tables)),
        ..holds(node, shard, (1, 9))
    });
    let action = |found: &[Inventory]| recovered(&harness, found).report.shards[0].action;
    assert_eq!(action(&others), RecoveryAction::Person);
    let [second, third] = others;
    let Recovered { tables, report } = recovered(&harness, &[alone, second, third]);
    assert_eq!(report.shards[0].action, RecoveryAction::Failover);
    let row = tables.shard(shard).unwrap();
    assert_eq!(row.promotable().collect::<Vec<_>>(), [nodes[0].copy()]);
}

/// A site may be cut off, go on with the managers and other copies there, and be lost then. The others cannot tell.
#[test]
fn what_a_missing_store_may_have_is_waited_for_in_an_in_sync_shard_too() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    let found = [nodes[1], nodes[2]].map(|node| runs(node, shard, (1, 9), &harness.tables));
    let Recovered { tables, report } = recovered(&harness, &found);
    assert_eq!(report.shards[0].action, RecoveryAction::Failover);
    harness.tables = tables;
    let begun = harness.tables.shard(shard).unwrap().begun.unwrap().epoch;
    let (epoch, preferred) = (begun.next(), None);
    let raise = RowOp::BeginFailover { epoch, preferred };
    harness.change(shard, raise).unwrap();
    let promote = RowOp::Promote {
        epoch,
        promoted: nodes[1],
        last: LogPosition::new(1, 9),
        sealed: [nodes[1].copy(), nodes[2].copy()].into(),
    };
    harness.change(shard, promote).unwrap();
    let row = harness.tables.shard(shard).unwrap();
    assert!(row.cut_lists(nodes[0].copy()) && !row.cut_lists(nodes[2].copy()));
    // So what n1 brings back is no rest that nobody was told of.
    assert_eq!(row.forced, Some(epoch));
}

#[test]
fn a_primary_that_may_be_cut_off_alone_waits_for_a_person() {
    let (harness, shard, nodes) = placed(ReplicationMode::InSync);
    let alone = runs(nodes[0], shard, (1, 9), &harness.tables);
    let action = |found: &[Inventory]| recovered(&harness, found).report.shards[0].action;
    // The two others may have promoted one of them, and committed since.
    assert_eq!(action(std::slice::from_ref(&alone)), RecoveryAction::Person);
    let with_another = [alone, runs(nodes[1], shard, (1, 9), &harness.tables)];
    assert_eq!(action(&with_another), RecoveryAction::Failover);
}

/// New shards begin above the epochs of those that were deleted. Whoever has the copies comes back with the epoch that they promised.
#[test]
fn a_shard_that_was_placed_meanwhile_goes_on_above_the_epoch_with_which_it_began() {
    let (mut harness, deleted, nodes) = placed(ReplicationMode::Lazy);
    let far = Epoch(1 << 32);
    let begin = RowOp::BeginFailover {
        epoch: far,
        preferred: None,
    };
    harness.change(deleted, begin).unwrap();
    let promote = RowOp::Promote {
        epoch: far,
        promoted: nodes[0],
        last: LogPosition::new(1, 5),
        sealed: nodes.iter().map(|node| node.copy()).collect(),
    };
    harness.change(deleted, promote).unwrap();
    let name = "main".to_string();
    harness.run(Command::DeleteNamespace { name }).unwrap();
    let shard = create(&mut harness, "main", ReplicationMode::Lazy);
    let folder = harness.tables.clone();
    place(&mut harness, shard, &nodes);
    let placed = harness.tables.shard(shard).unwrap().epoch;
    let other = Inventory {
        copies: Vec::new(),
        ..holds(nodes[2], shard, (0, 0))
    };
    let Recovered { tables, .. } = recover(folder, &[other], MANAGERS, NOW).unwrap();
    let row = tables.shard(shard).unwrap();
    assert!(row.begun.unwrap().epoch > placed, "{row:?} after {placed}");
}

/// All tables are from before the placement. A person has promoted n2 since, while n1 was away with more that was acknowledged.
#[test]
fn a_failover_may_have_been_forced_since_a_row_from_before_its_placement() {
    let (mut harness, _, nodes) = placed(ReplicationMode::InSync);
    let shard = create(&mut harness, "later", ReplicationMode::InSync);
    for (epoch, forced) in [(1, None), (2, Some(Epoch(2)))] {
        let found = nodes.iter().zip([(1, 9), (epoch, 5), (epoch, 5)]);
        let found = found.map(|(node, last)| Inventory {
            tables: Some(known(&harness.tables)),
            ..holds(*node, shard, last)
        });
        let tables = recovered(&harness, &found.collect::<Vec<_>>()).tables;
        // Without it n1 drops what it does not know to be committed.
        assert_eq!(tables.shard(shard).unwrap().forced, forced);
    }
}
