//! Tests node names and ids in a recovery of the managers, and nodes whose directories return afterwards.

use super::recovery::{MANAGERS, NOW, holds, placed, recovered, runs};
use super::{TablesHarness, registration};
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

/// Recovers without knowing n4, then registers another machine under that name. Returns the old process and the new
/// one.
fn name_given_again(
    harness: &mut TablesHarness,
    shard: ShardId,
    answers: ProcessId,
) -> (ProcessId, ProcessId) {
    let dir = harness.tables.clone();
    let old = harness.register("n4", 4, "a").unwrap();
    let found = [runs(answers, shard, (1, 9), &dir)];
    harness.tables = recover(dir, &found, MANAGERS, NOW).unwrap().tables;
    (old, harness.register("n4", 44, "a").unwrap())
}

/// A removed node's machine starts while no manager can refuse it, and the manager directory still has its address.
#[test]
fn a_node_that_was_removed_does_not_remove_the_one_that_has_its_name_now() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let removed = harness.register("n4", 4, "a").unwrap();
    let (dir, node) = (harness.tables.clone(), removed.node);
    harness.run(Command::RemoveNode { node }).unwrap();
    let successor = harness.register("n4", 44, "a").unwrap();
    let is_n4 = |process: ProcessId| Inventory {
        registration: Some(registration("n4", process.store.0, "b")),
        ..holds(process, shard, (1, 9))
    };
    let found = nodes
        .iter()
        .map(|n| runs(*n, shard, (1, 9), &harness.tables));
    let found: Vec<_> = found.chain([removed, successor].map(is_n4)).collect();
    harness.tables = recover(dir, &found, MANAGERS, NOW).unwrap().tables;
    let again = harness.register("n4", 44, "b").unwrap();
    assert_eq!(again.copy(), successor.copy());
    assert!(harness.register("n4", 4, "b").is_err());
}

/// n4 joined at the partitioned site, and may have the only replica of the writes there. A directory starts only under
/// its own node id.
#[test]
fn a_missing_node_that_no_table_knew_comes_back_under_its_id() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let dir = harness.tables.clone();
    let joined = harness.register("n4", 4, "a").unwrap();
    let found = [runs(nodes[2], shard, (1, 9), &dir)];
    harness.tables = recover(dir, &found, MANAGERS, NOW).unwrap().tables;
    let mut starts = |name, store, node| {
        let registration = Registration {
            node: Some(node),
            ..registration(name, store, "b")
        };
        harness.register_as(registration)
    };
    let again = starts("n4", 4, joined.node).unwrap();
    assert_eq!(again.copy(), joined.copy());
    assert!(again.incarnation.0 > 1_000, "{again}");
    // An id is refused if it belongs to another node or may still be assigned.
    assert!(starts("n5", 5, joined.node).is_err());
    assert!(starts("n6", 6, NodeId(1 << 40)).is_err());
}

/// n2's store was set aside, and its container was recreated with another host name.
#[test]
fn dir_with_a_new_store_and_name_is_refused_with_its_old_name() {
    let (mut harness, _, nodes) = placed(ReplicationMode::Lazy);
    let node = nodes[1].node;
    harness.set_down(node);
    let called = |name| Registration {
        node: Some(node),
        ..registration(name, 22, "b")
    };
    let why = harness.register_as(called("host")).unwrap_err().to_string();
    assert!(why.contains("is called n2"), "{why}");
    assert_eq!(harness.tables.nodes().count(), 3);
    assert_eq!(harness.register_as(called("n2")).unwrap().node, node);
}

/// Another machine got the name of n4, which no table knew. The old machine returns and keeps retrying, even while the
/// new one is down.
#[test]
fn dir_does_not_replace_a_node_with_another_id() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let (old, new) = name_given_again(&mut harness, shard, nodes[2]);
    harness.set_down(new.node);
    let called = |name| Registration {
        node: Some(old.node),
        ..registration(name, 4, "b")
    };
    let taken = harness.register_as(called("n4"));
    let why = taken.unwrap_err().to_string();
    assert!(why.contains("choose another name"), "{why}");
    assert_eq!(harness.tables.process_of(new.copy()), Some(new));
    let renamed = harness.register_as(called("n4-old")).unwrap();
    assert_eq!(renamed.copy(), old.copy());
}

/// n2's disk was moved into n1's machine. Without a name setting it uses that machine's name until the managers correct
/// it.
#[test]
fn a_dir_that_waits_under_the_name_of_another_node_does_not_remove_that_one() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let mut found: Vec<_> = nodes.iter().map(|n| holds(*n, shard, (1, 9))).collect();
    found[1].registration = Some(registration("n1", 2, "b"));
    harness.tables = recovered(&harness, &found).tables;
    let again = harness.register("n1", 1, "b").unwrap();
    assert_eq!(again.copy(), nodes[0].copy());
    let moved = harness.register("n2", 2, "b").unwrap();
    assert_eq!(moved.copy(), nodes[1].copy());
}

/// The first recovery did not know n4, and another machine got its name. The old machine responds to the second
/// recovery.
#[test]
fn a_node_that_was_left_out_does_not_remove_the_one_that_has_its_name_now() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let (old, new) = name_given_again(&mut harness, shard, nodes[2]);
    let found = [holds(nodes[2], shard, (1, 9)), holds(old, shard, (1, 9))];
    harness.tables = recovered(&harness, &found).tables;
    let again = harness.register("n4", 44, "b").unwrap();
    assert_eq!(again.copy(), new.copy());
}

/// n4 joined after the first recovery, while n3 was partitioned. The second recovery uses the same directory.
#[test]
fn a_second_recovery_from_the_same_dir_gives_other_ids() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let mut followed = harness.tables.clone();
    let dir = followed.clone();
    let [first, second] = [(4, NOW), (5, NOW + 60_000)].map(|(n, now)| {
        let found = [runs(nodes[2], shard, (1, 9), &followed)];
        followed = recover(dir.clone(), &found, MANAGERS, now).unwrap().tables;
        harness.tables = followed.clone();
        harness.register(&format!("n{n}"), n, "a").unwrap().node
    });
    assert!(second > first, "{second} after {first}");
}
