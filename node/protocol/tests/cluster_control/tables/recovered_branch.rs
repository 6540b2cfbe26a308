//! A recovery from the folder of managers that were set back and went on: the nodes followed other changes under the same revisions.

use super::TablesHarness;
use super::recovery::{MANAGERS, NOW, create, holds, known, place, placed, runs};
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

/// The tables of managers that were set back to now, and took every node for down.
fn set_back(harness: &mut TablesHarness, nodes: &[ProcessId]) -> Tables {
    let agreed = harness.tables.clone();
    nodes.iter().for_each(|node| harness.is_down(node.node));
    std::mem::replace(&mut harness.tables, agreed)
}

fn recovered(folder: Tables, followed: &Tables, shard: ShardId, nodes: &[ProcessId]) -> Tables {
    let found = nodes.iter().zip([9, 9, 4]);
    let found = found.map(|(node, last)| runs(*node, shard, (1, last), followed));
    let found: Vec<_> = found.collect();
    recover(folder, &found, MANAGERS, NOW).unwrap().tables
}

#[test]
fn a_copy_that_left_the_set_before_the_set_back_is_no_candidate() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    let folder = set_back(&mut harness, &nodes);
    let (epoch, copy) = (Epoch(1), nodes[2].copy());
    let leaves = RowOp::DropInSync { epoch, copy };
    harness.change(shard, leaves).unwrap();
    let tables = recovered(folder, &harness.tables, shard, &nodes);
    let row = tables.shard(shard).unwrap();
    assert!(row.candidates().all(|it| it != copy), "it lacks writes");
}

#[test]
fn a_session_that_ended_before_the_set_back_is_not_open_again() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    harness.clock(NOW - 10_000).unwrap();
    let client = ClientId::from_parts(NOW - 9_000, 1);
    harness.run(Command::RegisterSession { client }).unwrap();
    let folder = set_back(&mut harness, &nodes);
    harness.run(Command::CloseSession { client }).unwrap();
    let tables = recovered(folder, &harness.tables, shard, &nodes);
    assert_eq!(tables.session(client).unwrap().state, SessionState::Closed);
}

#[test]
fn a_folder_that_is_only_ahead_of_the_nodes_counts() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    harness.clock(NOW - 10_000).unwrap();
    let client = ClientId::from_parts(NOW - 9_000, 1);
    harness.run(Command::RegisterSession { client }).unwrap();
    let followed = harness.tables.clone();
    let (epoch, copy) = (Epoch(1), nodes[2].copy());
    let leaves = RowOp::DropInSync { epoch, copy };
    harness.change(shard, leaves).unwrap();
    harness.is_down(copy.node);
    harness.run(Command::CloseSession { client }).unwrap();
    let tables = recovered(harness.tables, &followed, shard, &nodes);
    assert!(!tables.shard(shard).unwrap().in_sync.contains(&copy));
    assert_eq!(tables.session(client).unwrap().state, SessionState::Closed);
}

/// The node's stream of the tables was behind when it registered a client. The folder is of a manager that lacks only that last entry.
#[test]
fn a_session_that_a_node_knows_ahead_of_its_tables_takes_nothing_from_the_folder() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    harness.clock(NOW - 10_000).unwrap();
    let mut found = runs(nodes[2], shard, (1, 4), &harness.tables);
    let later = create(&mut harness, "later", ReplicationMode::Lazy);
    place(&mut harness, later, &nodes[..2]);
    let client = ClientId::from_parts(NOW - 9_000, 1);
    let known = found.tables.as_mut().unwrap();
    known.sessions.push((client, true));
    let recovered = recover(harness.tables, &[found], MANAGERS, NOW).unwrap();
    let tables = recovered.tables;
    assert!(!tables.shard_is_deleted(later), "its copies would go");
    assert!(tables.namespace_by_name("later").is_some());
}

#[test]
fn a_namespace_that_was_deleted_before_the_set_back_does_not_come_back() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let old = create(&mut harness, "old", ReplicationMode::Lazy);
    place(&mut harness, old, &nodes);
    let folder = set_back(&mut harness, &nodes);
    let name = "old".to_string();
    harness.run(Command::DeleteNamespace { name }).unwrap();
    let tables = recovered(folder, &harness.tables, shard, &nodes);
    assert!(tables.shard_is_deleted(old));
}

/// A namespace was made before the managers were set back, and again afterwards. n3 was cut off both times. Only n1 and n2 have it, and
/// they are missing at the recovery.
#[test]
fn a_shard_whose_id_only_set_back_managers_are_known_to_have_given_is_not_deleted() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let agreed = harness.tables.clone();
    create(&mut harness, "later", ReplicationMode::InSync);
    let folder = std::mem::replace(&mut harness.tables, agreed);
    harness.register("n1", 1, "b").unwrap();
    let found = [runs(nodes[2], shard, (1, 9), &harness.tables)];
    let later = create(&mut harness, "later", ReplicationMode::InSync);
    let tables = recover(folder, &found, MANAGERS, NOW).unwrap().tables;
    assert!(!tables.shard_is_deleted(later), "its copies would go");
}

/// The same, but all nodes answer. They lost their power before one had kept the tables with the namespace.
#[test]
fn copies_of_a_shard_whose_id_only_set_back_managers_are_known_to_have_given_stay() {
    let (mut harness, _, nodes) = placed(ReplicationMode::Lazy);
    let agreed = harness.tables.clone();
    create(&mut harness, "later", ReplicationMode::InSync);
    let folder = std::mem::replace(&mut harness.tables, agreed);
    harness.register("n1", 1, "b").unwrap();
    let kept = known(&harness.tables);
    let later = create(&mut harness, "later", ReplicationMode::InSync);
    let found = nodes.iter().map(|node| Inventory {
        tables: Some(kept.clone()),
        ..holds(*node, later, (1, 9))
    });
    let found: Vec<_> = found.collect();
    let Recovered { tables, report } = recover(folder, &found, MANAGERS, NOW).unwrap();
    assert!(!tables.shard_is_deleted(later), "its copies would go");
    assert_eq!(report.unknown[0].shard, later);
}

#[test]
fn the_copy_of_a_node_that_missed_a_deletion_goes() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let old = create(&mut harness, "old", ReplicationMode::Lazy);
    place(&mut harness, old, &nodes);
    let folder = harness.tables.clone();
    let name = "old".to_string();
    harness.run(Command::DeleteNamespace { name }).unwrap();
    let found = [
        runs(nodes[0], shard, (1, 9), &harness.tables),
        runs(nodes[1], shard, (1, 9), &harness.tables),
        runs(nodes[2], old, (1, 9), &folder),
    ];
    let tables = recover(folder, &found, MANAGERS, NOW).unwrap().tables;
    assert!(tables.shard_is_deleted(old));
}

/// The same ids were given at the same revision, before the managers were set back and afterwards. n3 was cut off before the shard was placed.
#[test]
fn a_namespace_of_set_back_managers_does_not_get_the_shards_of_another() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let agreed = harness.tables.clone();
    create(&mut harness, "never", ReplicationMode::Lazy);
    let folder = std::mem::replace(&mut harness.tables, agreed);
    let made = create(&mut harness, "made", ReplicationMode::Lazy);
    let found = [runs(nodes[2], shard, (1, 9), &harness.tables)];
    let tables = recover(folder, &found, MANAGERS, NOW).unwrap().tables;
    let first_shard = |name| tables.namespace_by_name(name).map(|it| it.first_shard);
    assert_eq!(
        (first_shard("made"), first_shard("never")),
        (Some(made), None)
    );
}

/// Before the managers were set back, a client came and wrote to the namespace.
#[test]
fn a_namespace_that_only_set_back_managers_deleted_stays() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    harness.clock(NOW - 10_000).unwrap();
    let agreed = harness.tables.clone();
    let name = "main".to_string();
    harness.run(Command::DeleteNamespace { name }).unwrap();
    let folder = std::mem::replace(&mut harness.tables, agreed);
    let tables = recovered(folder.clone(), &harness.tables, shard, &nodes);
    assert!(tables.shard_is_deleted(shard), "it may have counted");

    let client = ClientId::from_parts(NOW - 9_000, 1);
    harness.run(Command::RegisterSession { client }).unwrap();
    let tables = recovered(folder, &harness.tables, shard, &nodes);
    assert!(tables.shard(shard).is_some(), "its copies would go");
}
