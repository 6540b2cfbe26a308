//! Tests sessions after a recovery. A session whose dedup entries a shard has dropped must not reopen, or its requests
//! would run twice.

use super::TablesHarness;
use super::recovery::{MANAGERS, NOW, holds, known, placed, recovered, remembers, runs};
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

/// Two sessions end, and the shard drops their dedup entries. Returns whether these two, a third and a new one are
/// accepted after the recovery.
fn accepted(nodes_remember: bool) -> [bool; 4] {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    harness.clock(NOW - 10_000).unwrap();
    // If all sessions end, so do those whose ids were dated up to a minute ahead.
    let new_ms = if nodes_remember {
        NOW + 1
    } else {
        NOW + 60_001
    };
    let clients = [NOW - 9_000, NOW - 8_000, NOW - 9_500, new_ms];
    let clients = clients.map(|ms| ClientId::from_parts(ms, 1));
    let [early, late, stays, _] = clients;
    for client in [early, stays] {
        harness.run(Command::RegisterSession { client }).unwrap();
    }
    let dir = harness.tables.clone();
    for client in [early, late] {
        harness.run(Command::CloseSession { client }).unwrap();
    }
    let remembered = match nodes_remember {
        true => &harness.tables,
        false => &dir,
    };
    let found = nodes.iter().map(|node| Inventory {
        tables: Some(known(remembered)),
        newest_client_ms: stays.unix_ms(),
        forgot_by: harness.tables.revision(),
        ..holds(*node, shard, (1, 9))
    });
    let found: Vec<_> = found.collect();
    harness.tables = dir;
    harness.tables = recovered(&harness, &found).tables;
    clients.map(|client| harness.run(Command::RegisterSession { client }).is_ok())
}

/// All machines lost power before any node had stored the newest tables, and the manager directory is older too.
#[test]
fn all_sessions_end_if_a_shard_dropped_entries_under_unknown_tables() {
    assert_eq!(accepted(false), [false, false, false, true]);
}

#[test]
fn sessions_continue_if_the_ended_ones_are_known() {
    assert_eq!(accepted(true), [false, false, true, true]);
}

/// Whether a request with this client id would reach a shard.
fn is_accepted(harness: &mut TablesHarness, client: ClientId) -> bool {
    harness.run(Command::RegisterSession { client }).is_ok()
}

/// A session ends while n3 is partitioned. Then the managers are rolled back, and reuse the revisions to mark n1 and n2
/// as down. Returns their tables, the nodes' inventories, the client, and the revision at which the session ended.
fn ended_before_a_rollback() -> (TablesHarness, Vec<Inventory>, ClientId, Revision) {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    harness.clock(NOW - 10_000).unwrap();
    let client = ClientId::from_parts(NOW - 9_000, 1);
    assert!(is_accepted(&mut harness, client));
    let agreed = harness.tables.clone();
    let found = nodes
        .iter()
        .map(|node| remembers(*node, shard, (1, 9), &agreed));
    let found = found.collect();
    harness.run(Command::CloseSession { client }).unwrap();
    let forgot_by = harness.tables.revision();
    harness.tables = agreed;
    harness.set_down(nodes[0].node);
    harness.set_down(nodes[1].node);
    (harness, found, client, forgot_by)
}

/// n1 and n2 lost power before they had stored the newest tables.
#[test]
fn a_revision_that_was_given_again_does_not_hide_what_a_store_that_responds_forgot() {
    let (mut harness, mut found, client, forgot_by) = ended_before_a_rollback();
    found[0].forgot_by = forgot_by;
    harness.tables = recovered(&harness, &found).tables;
    assert!(!is_accepted(&mut harness, client), "it would run twice");
}

/// A session ends, and the nodes drop it once their floor has passed its id. Rolled-back managers have reused the
/// revisions. Returns whether the id is accepted after the recovery.
fn is_accepted_after_it_was_forgotten(dir_has_it: bool) -> bool {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let began = NOW - super::DAY - 10_000;
    harness.clock(began).unwrap();
    let client = ClientId::from_parts(began, 1);
    if dir_has_it {
        assert!(is_accepted(&mut harness, client));
    }
    let agreed = harness.tables.clone();
    nodes.iter().for_each(|node| harness.set_down(node.node));
    let dir = std::mem::replace(&mut harness.tables, agreed);
    assert!(is_accepted(&mut harness, client));
    harness.run(Command::CloseSession { client }).unwrap();
    harness.clock(NOW - 5_000).unwrap();
    assert!(harness.tables.session(client).is_none());
    let found = nodes.iter().map(|node| Inventory {
        forgot_by: harness.tables.revision(),
        ..runs(*node, shard, (1, 9), &harness.tables)
    });
    let found: Vec<_> = found.collect();
    harness.tables = recover(dir, &found, MANAGERS, NOW).unwrap().tables;
    is_accepted(&mut harness, client)
}

#[test]
fn dropped_session_is_not_reopened_by_a_rolled_back_dir() {
    assert!(!is_accepted_after_it_was_forgotten(true));
}

#[test]
fn dropped_session_is_not_reopened_by_a_rolled_back_floor() {
    assert!(!is_accepted_after_it_was_forgotten(false));
}
