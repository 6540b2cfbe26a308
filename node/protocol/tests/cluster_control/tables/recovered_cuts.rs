//! Which stores an open cut waits for when a recovery did not hear all of them: each that may have gone on with a shard.

use super::TablesHarness;
use super::recovery::{create, placed, recovered, runs};
use understudy_proto::ids::*;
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

#[test]
fn a_shard_whose_copies_all_answer_waits_for_nobody() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    harness.register("n4", 4, "a").unwrap();
    let found = [0, 1, 2].map(|n| runs(nodes[n], shard, (1, 9), &harness.tables));
    harness.tables = recovered(&harness, &found).tables;
    promote(&mut harness, shard, &nodes, LogPosition::new(1, 9));
    assert_eq!(harness.tables.shard(shard).unwrap().open_cuts, []);
}
