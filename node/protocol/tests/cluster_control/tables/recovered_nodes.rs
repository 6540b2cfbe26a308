//! Names and ids of nodes in a recovery of the managers, and when their folders come back after it.

use super::recovery::{MANAGERS, NOW, holds, placed, recovered, runs};
use super::{TablesHarness, registration};
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

/// A recovery knows nothing of n4, and another machine gets that name. Gives the old one and the new one.
fn name_given_again(
    harness: &mut TablesHarness,
    shard: ShardId,
    answers: ProcessId,
) -> (ProcessId, ProcessId) {
    let folder = harness.tables.clone();
    let old = harness.register("n4", 4, "a").unwrap();
    let found = [runs(answers, shard, (1, 9), &folder)];
    harness.tables = recover(folder, &found, MANAGERS, NOW).unwrap().tables;
    (old, harness.register("n4", 44, "a").unwrap())
}

/// The machine of a node that was removed starts while no manager is there to refuse it, and the folder still has its address.
#[test]
fn a_node_that_was_removed_does_not_remove_the_one_that_has_its_name_now() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let removed = harness.register("n4", 4, "a").unwrap();
    let (folder, node) = (harness.tables.clone(), removed.node);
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
    harness.tables = recover(folder, &found, MANAGERS, NOW).unwrap().tables;
    let again = harness.register("n4", 44, "b").unwrap();
    assert_eq!(again.copy(), successor.copy());
    assert!(harness.register("n4", 4, "b").is_err());
}

/// n4 joined at the site that was cut off, and may have the only copy of what was written there. A folder starts under its own id only.
#[test]
fn a_missing_node_that_no_table_knew_comes_back_under_its_id() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let folder = harness.tables.clone();
    let joined = harness.register("n4", 4, "a").unwrap();
    let found = [runs(nodes[2], shard, (1, 9), &folder)];
    harness.tables = recover(folder, &found, MANAGERS, NOW).unwrap().tables;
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
    // Nobody gets an id that is another's, or that may yet be given.
    assert!(starts("n5", 5, joined.node).is_err());
    assert!(starts("n6", 6, NodeId(1 << 40)).is_err());
}

/// The store of n2 was set aside, and its container was made anew with another host name.
#[test]
fn a_folder_with_a_new_store_and_a_new_name_is_told_its_name_and_leaves_no_row() {
    let (mut harness, _, nodes) = placed(ReplicationMode::Lazy);
    let node = nodes[1].node;
    harness.is_down(node);
    let called = |name| Registration {
        node: Some(node),
        ..registration(name, 22, "b")
    };
    let why = harness.register_as(called("host")).unwrap_err().to_string();
    assert!(why.contains("is called n2"), "{why}");
    assert_eq!(harness.tables.nodes().count(), 3);
    assert_eq!(harness.register_as(called("n2")).unwrap().node, node);
}

/// Another machine got the name of n4, which no table knew. The old one comes back and tries again and again, also while the new one is down.
#[test]
fn a_folder_does_not_take_the_place_of_a_node_with_another_id() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let (old, new) = name_given_again(&mut harness, shard, nodes[2]);
    let down = Command::SetNodeState {
        node: new.node,
        revision: harness.tables.node(new.node).unwrap().revision,
        state: NodeState::Down,
    };
    harness.run(down).unwrap();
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

/// The disk of n2 was moved into the machine of n1. Without a setting it bears that machine's name, until managers tell it its own.
#[test]
fn a_folder_that_waits_under_the_name_of_another_node_does_not_remove_that_one() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let mut found: Vec<_> = nodes.iter().map(|n| holds(*n, shard, (1, 9))).collect();
    found[1].registration = Some(registration("n1", 2, "b"));
    harness.tables = recovered(&harness, &found).tables;
    let again = harness.register("n1", 1, "b").unwrap();
    assert_eq!(again.copy(), nodes[0].copy());
    let moved = harness.register("n2", 2, "b").unwrap();
    assert_eq!(moved.copy(), nodes[1].copy());
}

/// The first recovery did not know n4, and another machine got its name. The old one answers at the second.
#[test]
fn a_node_that_was_left_out_does_not_remove_the_one_that_has_its_name_now() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let (old, new) = name_given_again(&mut harness, shard, nodes[2]);
    let found = [holds(nodes[2], shard, (1, 9)), holds(old, shard, (1, 9))];
    harness.tables = recovered(&harness, &found).tables;
    let again = harness.register("n4", 44, "b").unwrap();
    assert_eq!(again.copy(), new.copy());
}

/// n4 joined after the first recovery, when n3 was cut off. The second one has the same folder.
#[test]
fn a_second_recovery_from_the_same_folder_gives_other_ids() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let mut followed = harness.tables.clone();
    let folder = followed.clone();
    let [first, second] = [(4, NOW), (5, NOW + 60_000)].map(|(n, now)| {
        let found = [runs(nodes[2], shard, (1, 9), &followed)];
        followed = recover(folder.clone(), &found, MANAGERS, now)
            .unwrap()
            .tables;
        harness.tables = followed.clone();
        harness.register(&format!("n{n}"), n, "a").unwrap().node
    });
    assert!(second > first, "{second} after {first}");
}
