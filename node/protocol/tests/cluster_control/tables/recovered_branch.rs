//! Tests a recovery from the directory of managers that were rolled back and then continued. The nodes followed
//! different changes with the same revisions.

use super::TablesHarness;
use super::recovery::{MANAGERS, NOW, create, holds, known, place, placed, runs};
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

/// Returns the tables of managers that were rolled back to the current state and then marked every node as down.
fn rolled_back(harness: &mut TablesHarness, nodes: &[ProcessId]) -> Tables {
    let agreed = harness.tables.clone();
    nodes.iter().for_each(|node| harness.set_down(node.node));
    std::mem::replace(&mut harness.tables, agreed)
}

fn recovered(dir: Tables, followed: &Tables, shard: ShardId, nodes: &[ProcessId]) -> Tables {
    let found = nodes.iter().zip([9, 9, 4]);
    let found = found.map(|(node, last)| runs(*node, shard, (1, last), followed));
    let found: Vec<_> = found.collect();
    recover(dir, &found, MANAGERS, NOW).unwrap().tables
}

#[test]
fn replica_that_left_the_set_before_the_rollback_is_not_a_candidate() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    let dir = rolled_back(&mut harness, &nodes);
    let (epoch, copy) = (Epoch(1), nodes[2].copy());
    let leaves = RowOp::DropInSync { epoch, copy };
    harness.change(shard, leaves).unwrap();
    let tables = recovered(dir, &harness.tables, shard, &nodes);
    let row = tables.shard(shard).unwrap();
    assert!(row.candidates().all(|it| it != copy), "it lacks writes");
}

#[test]
fn session_that_ended_before_the_rollback_stays_closed() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    harness.clock(NOW - 10_000).unwrap();
    let client = ClientId::from_parts(NOW - 9_000, 1);
    harness.run(Command::RegisterSession { client }).unwrap();
    let dir = rolled_back(&mut harness, &nodes);
    harness.run(Command::CloseSession { client }).unwrap();
    let tables = recovered(dir, &harness.tables, shard, &nodes);
    assert_eq!(tables.session(client).unwrap().state, SessionState::Closed);
}

#[test]
fn a_dir_that_is_only_ahead_of_the_nodes_counts() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    harness.clock(NOW - 10_000).unwrap();
    let client = ClientId::from_parts(NOW - 9_000, 1);
    harness.run(Command::RegisterSession { client }).unwrap();
    let followed = harness.tables.clone();
    let (epoch, copy) = (Epoch(1), nodes[2].copy());
    let leaves = RowOp::DropInSync { epoch, copy };
    harness.change(shard, leaves).unwrap();
    harness.set_down(copy.node);
    harness.run(Command::CloseSession { client }).unwrap();
    let tables = recovered(harness.tables, &followed, shard, &nodes);
    assert!(!tables.shard(shard).unwrap().in_sync.contains(&copy));
    assert_eq!(tables.session(client).unwrap().state, SessionState::Closed);
}

/// The node's table stream was behind when it registered a client. The directory's manager lacks only that last entry.
#[test]
fn a_session_that_a_node_knows_ahead_of_its_tables_takes_nothing_from_the_dir() {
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
fn namespace_deleted_before_the_rollback_stays_deleted() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let old = create(&mut harness, "old", ReplicationMode::Lazy);
    place(&mut harness, old, &nodes);
    let dir = rolled_back(&mut harness, &nodes);
    let name = "old".to_string();
    harness.run(Command::DeleteNamespace { name }).unwrap();
    let tables = recovered(dir, &harness.tables, shard, &nodes);
    assert!(tables.shard_is_deleted(old));
}

/// A namespace was created before the managers were rolled back, and again afterwards. n3 was partitioned both times.
/// Only n1 and n2 have the namespace, and they are missing at the recovery.
#[test]
fn shard_known_only_from_rolled_back_managers_is_not_deleted() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let agreed = harness.tables.clone();
    create(&mut harness, "later", ReplicationMode::InSync);
    let dir = std::mem::replace(&mut harness.tables, agreed);
    harness.register("n1", 1, "b").unwrap();
    let found = [runs(nodes[2], shard, (1, 9), &harness.tables)];
    let later = create(&mut harness, "later", ReplicationMode::InSync);
    let tables = recover(dir, &found, MANAGERS, NOW).unwrap().tables;
    assert!(!tables.shard_is_deleted(later), "its copies would go");
}

/// The same, but all nodes respond. They lost power before any had stored the tables with the namespace.
#[test]
fn replicas_of_a_shard_known_only_from_rolled_back_managers_are_kept() {
    let (mut harness, _, nodes) = placed(ReplicationMode::Lazy);
    let agreed = harness.tables.clone();
    create(&mut harness, "later", ReplicationMode::InSync);
    let dir = std::mem::replace(&mut harness.tables, agreed);
    harness.register("n1", 1, "b").unwrap();
    let kept = known(&harness.tables);
    let later = create(&mut harness, "later", ReplicationMode::InSync);
    let found = nodes.iter().map(|node| Inventory {
        tables: Some(kept.clone()),
        ..holds(*node, later, (1, 9))
    });
    let found: Vec<_> = found.collect();
    let Recovered { tables, report } = recover(dir, &found, MANAGERS, NOW).unwrap();
    assert!(!tables.shard_is_deleted(later), "its copies would go");
    assert_eq!(report.unknown[0].shard, later);
}

#[test]
fn replica_of_a_node_that_missed_a_deletion_is_deleted() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let old = create(&mut harness, "old", ReplicationMode::Lazy);
    place(&mut harness, old, &nodes);
    let dir = harness.tables.clone();
    let name = "old".to_string();
    harness.run(Command::DeleteNamespace { name }).unwrap();
    let found = [
        runs(nodes[0], shard, (1, 9), &harness.tables),
        runs(nodes[1], shard, (1, 9), &harness.tables),
        runs(nodes[2], old, (1, 9), &dir),
    ];
    let tables = recover(dir, &found, MANAGERS, NOW).unwrap().tables;
    assert!(tables.shard_is_deleted(old));
}

/// The same ids were assigned at the same revision before and after the rollback. n3 was partitioned before the shard
/// was placed.
#[test]
fn namespace_of_rolled_back_managers_does_not_get_anothers_shards() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let agreed = harness.tables.clone();
    create(&mut harness, "never", ReplicationMode::Lazy);
    let dir = std::mem::replace(&mut harness.tables, agreed);
    let made = create(&mut harness, "made", ReplicationMode::Lazy);
    let found = [runs(nodes[2], shard, (1, 9), &harness.tables)];
    let tables = recover(dir, &found, MANAGERS, NOW).unwrap().tables;
    let first_shard = |name| tables.namespace_by_name(name).map(|it| it.first_shard);
    assert_eq!(
        (first_shard("made"), first_shard("never")),
        (Some(made), None)
    );
}

/// Before the managers were rolled back, a client registered and wrote to the namespace.
#[test]
fn namespace_deleted_only_by_rolled_back_managers_is_kept() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    harness.clock(NOW - 10_000).unwrap();
    let agreed = harness.tables.clone();
    let name = "main".to_string();
    harness.run(Command::DeleteNamespace { name }).unwrap();
    let dir = std::mem::replace(&mut harness.tables, agreed);
    let tables = recovered(dir.clone(), &harness.tables, shard, &nodes);
    assert!(tables.shard_is_deleted(shard), "it may have counted");

    let client = ClientId::from_parts(NOW - 9_000, 1);
    harness.run(Command::RegisterSession { client }).unwrap();
    let tables = recovered(dir, &harness.tables, shard, &nodes);
    assert!(tables.shard(shard).is_some(), "its copies would go");
}
