//! Tests each shard's row after a recovery: its primary, its in-sync set and its open cuts.

use super::recovery::{
    MANAGERS, NOW, create, holds, known, place, placed, recovered, remembers, runs,
};
use crate::builders::promotion;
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
        .filter(|node| node.response == NodeResponse::No);
    assert_eq!(
        missing.map(|node| node.node).collect::<Vec<_>>(),
        [nodes[2].node]
    );
}

/// The second replica took over from the first, which has an unreplicated tail, and no tables remember that. All three
/// are sealed. Without a cut, nothing would record the tail if the first fails again, and the dedup entries needed to
/// resolve it would be dropped.
#[test]
fn a_failover_that_the_tables_forgot_leaves_a_cut() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let found = |ends: [(u64, u64); 3]| [0, 1, 2].map(|n| holds(nodes[n], shard, ends[n]));
    let one_epoch = recovered(&harness, &found([(1, 9), (1, 7), (1, 7)]));
    assert_eq!(one_epoch.tables.shard(shard).unwrap().open_cuts, []);

    harness.tables = recovered(&harness, &found([(1, 9), (2, 12), (2, 12)])).tables;
    let epoch = harness.tables.shard(shard).unwrap().begun.unwrap().epoch;
    let promoted = harness.register("n2", 2, "b").unwrap();
    harness.promote(shard, epoch, promoted, LogPosition::new(2, 12), &nodes);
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

/// The first replica has undone its tail for a primary that left no record, so no log shows that failover. All three
/// are sealed.
#[test]
fn a_store_with_orphans_is_listed_though_no_log_shows_a_failover() {
    for mode in [ReplicationMode::Lazy, ReplicationMode::InSync] {
        let (mut harness, shard, nodes) = placed(mode);
        let mut found = [0, 1, 2].map(|n| holds(nodes[n], shard, (1, 7)));
        found[0].copies[0].promise = Epoch(2);
        found[0].copies[0].orphans = 2;
        harness.tables = recovered(&harness, &found).tables;
        let row = harness.tables.shard(shard).unwrap();
        assert_eq!(row.violations(), [""; 0]);
        let epoch = row.begun.unwrap().epoch;
        let promoted = harness.register("n2", 2, "b").unwrap();
        harness.promote(shard, epoch, promoted, LogPosition::new(1, 7), &nodes);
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

/// The operator promoted the second replica, which lacked writes that the first had committed, and no tables remember
/// that. All nodes respond.
#[test]
fn a_forced_promotion_that_the_tables_forgot_leaves_a_cut() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    let ends = [(1, 9), (2, 12), (2, 12)];
    let mut found = [0, 1, 2].map(|n| holds(nodes[n], shard, ends[n]));
    found[0].tables = Some(known(&harness.tables));
    harness.tables = recovered(&harness, &found).tables;
    let epoch = harness.tables.shard(shard).unwrap().begun.unwrap().epoch;
    let promoted = harness.register("n2", 2, "b").unwrap();
    let last = LogPosition::new(2, 12);
    harness.promote(shard, epoch, promoted, last, &[nodes[1], nodes[2]]);
    let row = harness.tables.shard(shard).unwrap();
    assert!(row.is_in_open_cut(nodes[0].copy()), "{row:?}");
}

#[test]
fn in_sync_shard_promotes_only_a_replica_that_has_all_commits() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    // A commit needs two of three replicas, so one of any two has every commit.
    let two = [
        runs(nodes[1], shard, (1, 9), &harness.tables),
        holds(nodes[2], shard, (1, 12)),
    ];
    // An unrelated change that the nodes have not seen yet does not affect the shard.
    harness.bind("later", None).unwrap();
    let Recovered { tables, report } = recovered(&harness, &two);
    let row = tables.shard(shard).unwrap();
    assert_eq!(report.shards[0].action, RecoveryAction::Failover);
    assert_eq!(row.promotable().collect::<Vec<_>>(), [nodes[2].copy()]);

    let one = [holds(nodes[1], shard, (1, 9))];
    let Recovered { tables, report } = recovered(&harness, &one);
    assert_eq!(report.shards[0].action, RecoveryAction::OperatorChoice);
    let row = tables.shard(shard).unwrap().clone();
    assert!(row.awaits_operator());

    harness.tables = tables;
    let process = harness.register("n2", 2, "b").unwrap();
    let begun = row.begun.unwrap().epoch;
    let promote = promotion(begun, process, LogPosition::new(1, 9), &[process]);
    assert!(harness.change(shard, promote.clone()).is_err());
    harness.force(shard, process.copy(), LogPosition::new(1, 9), None);
    harness.change(shard, promote).unwrap();
    let row = harness.tables.shard(shard).unwrap();
    assert_eq!((row.epoch, row.primary), (begun, Some(process)));
    assert!(row.is_in_open_cut(nodes[0].copy()) && row.is_in_open_cut(nodes[2].copy()));
}

/// The operator lowers `min_in_sync` when two of three replicas are down. From then on the third commits alone.
#[test]
fn a_minimum_that_may_have_been_lowered_since_is_not_counted_on() {
    let (harness, shard, nodes) = placed(ReplicationMode::InSync);
    let alone = holds(nodes[0], shard, (1, 20));
    let others = [nodes[1], nodes[2]].map(|node| remembers(node, shard, (1, 9), &harness.tables));
    let action = |found: &[Inventory]| recovered(&harness, found).report.shards[0].action;
    assert_eq!(action(&others), RecoveryAction::OperatorChoice);
    let [second, third] = others;
    let Recovered { tables, report } = recovered(&harness, &[alone, second, third]);
    assert_eq!(report.shards[0].action, RecoveryAction::Failover);
    let row = tables.shard(shard).unwrap();
    assert_eq!(row.promotable().collect::<Vec<_>>(), [nodes[0].copy()]);
}

/// A partitioned site may continue with the managers and other replicas there, and then be lost. The remaining nodes
/// cannot detect that.
#[test]
fn in_sync_shard_also_waits_for_a_missing_store() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    let found = [nodes[1], nodes[2]].map(|node| runs(node, shard, (1, 9), &harness.tables));
    let Recovered { tables, report } = recovered(&harness, &found);
    assert_eq!(report.shards[0].action, RecoveryAction::Failover);
    harness.tables = tables;
    let begun = harness.tables.shard(shard).unwrap().begun.unwrap().epoch;
    let epoch = begun.next();
    harness.begin_failover(shard, epoch);
    let last = LogPosition::new(1, 9);
    harness.promote(shard, epoch, nodes[1], last, &[nodes[1], nodes[2]]);
    let row = harness.tables.shard(shard).unwrap();
    assert!(row.is_in_open_cut(nodes[0].copy()) && !row.is_in_open_cut(nodes[2].copy()));
    // So n1's extra records are not discarded as unacknowledged when it returns.
    assert_eq!(row.forced, Some(epoch));
}

#[test]
fn primary_that_may_have_been_isolated_waits_for_the_operator() {
    let (harness, shard, nodes) = placed(ReplicationMode::InSync);
    let alone = runs(nodes[0], shard, (1, 9), &harness.tables);
    let action = |found: &[Inventory]| recovered(&harness, found).report.shards[0].action;
    // The other two may have promoted one of themselves, and committed since.
    assert_eq!(
        action(std::slice::from_ref(&alone)),
        RecoveryAction::OperatorChoice
    );
    let with_another = [alone, runs(nodes[1], shard, (1, 9), &harness.tables)];
    assert_eq!(action(&with_another), RecoveryAction::Failover);
}

/// New shards begin above the epochs of deleted ones. The nodes that have the replicas will return with that epoch as
/// their promise.
#[test]
fn shard_placed_meanwhile_continues_above_its_initial_epoch() {
    let (mut harness, deleted, nodes) = placed(ReplicationMode::Lazy);
    let far = Epoch(1 << 32);
    harness.begin_failover(deleted, far);
    harness.promote(deleted, far, nodes[0], LogPosition::new(1, 5), &nodes);
    let name = "main".to_string();
    harness.run(Command::DeleteNamespace { name }).unwrap();
    let shard = create(&mut harness, "main", ReplicationMode::Lazy);
    let dir = harness.tables.clone();
    place(&mut harness, shard, &nodes);
    let placed = harness.tables.shard(shard).unwrap().epoch;
    let other = Inventory {
        copies: Vec::new(),
        ..holds(nodes[2], shard, (0, 0))
    };
    let Recovered { tables, .. } = recover(dir, &[other], MANAGERS, NOW).unwrap();
    let row = tables.shard(shard).unwrap();
    assert!(row.begun.unwrap().epoch > placed, "{row:?} after {placed}");
}

/// All tables predate the placement. Since then the operator has promoted n2, while n1 was away with more acknowledged
/// writes.
#[test]
fn a_failover_may_have_been_forced_since_a_row_from_before_its_placement() {
    let (mut harness, _, nodes) = placed(ReplicationMode::InSync);
    let shard = create(&mut harness, "later", ReplicationMode::InSync);
    for (epoch, forced) in [(1, None), (2, Some(Epoch(2)))] {
        let found = nodes.iter().zip([(1, 9), (epoch, 5), (epoch, 5)]);
        let found = found.map(|(node, last)| remembers(*node, shard, last, &harness.tables));
        let tables = recovered(&harness, &found.collect::<Vec<_>>()).tables;
        // Without this, n1 drops records that it does not know to be committed.
        assert_eq!(tables.shard(shard).unwrap().forced, forced);
    }
}
