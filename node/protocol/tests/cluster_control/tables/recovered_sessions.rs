//! Tests sessions after a recovery. A session whose dedup entries a shard has dropped must not reopen, or its requests
//! would run twice.

use super::recovery::{MANAGERS, NOW, create, holds, known, placed, recovered, remembers, runs};
use super::{TablesHarness, registration};
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

/// Two sessions end, and the shard drops their dedup entries. Returns whether these two, a third and a new one are
/// accepted after the recovery.
fn accepted(nodes_remember: bool) -> [bool; 4] {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    harness.clock(NOW - 10_000).unwrap();
    let clients = [NOW - 9_000, NOW - 8_000, NOW - 9_500, NOW + 1];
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

/// Registers a process whose store dropped dedup entries under the tables of revision `forgot_by`.
fn starts(harness: &mut TablesHarness, n: u128, launch: &str, forgot_by: Revision) {
    let registration = Registration {
        forgot_by: Some(forgot_by),
        ..registration(&format!("n{n}"), n, launch)
    };
    harness.register_as(registration).unwrap();
}

/// n1 and n2 continued under the lost managers for a while. They return after the recovery, and one of them becomes
/// primary.
#[test]
fn all_sessions_end_when_a_missing_store_returns_that_dropped_entries_under_unknown_tables() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    harness.clock(NOW - 10_000).unwrap();
    let [early, late, new] = [NOW - 9_000, NOW - 8_000, NOW + 1];
    let [early, late, new] = [early, late, new].map(|ms| ClientId::from_parts(ms, 1));
    assert!(is_accepted(&mut harness, early));
    let dir = harness.tables.clone();
    for client in [early, late] {
        harness.run(Command::CloseSession { client }).unwrap();
    }
    let forgot_by = harness.tables.revision();
    harness.tables = dir.clone();
    // A second recovery preserves the first one's uncertainty.
    for now_ms in [NOW - 5_000, NOW] {
        let found = [runs(nodes[2], shard, (1, 9), &harness.tables)];
        let Recovered { tables, .. } = recover(harness.tables, &found, MANAGERS, now_ms).unwrap();
        harness.tables = Tables::decode(&tables.encode()).unwrap();
    }

    let now = harness.tables.revision();
    starts(&mut harness, 3, "b", dir.revision());
    starts(&mut harness, 3, "c", now);
    assert!(is_accepted(&mut harness, early), "these tables are known");

    let before = harness.tables.revision();
    starts(&mut harness, 1, "b", forgot_by);
    assert!(!is_accepted(&mut harness, early) && !is_accepted(&mut harness, late));
    let is_announced = |it: &TableChange| matches!(it.what, Changed::Session(id, _) if id == early);
    assert!(
        harness
            .tables
            .changes_after(before)
            .unwrap()
            .any(is_announced)
    );

    assert!(is_accepted(&mut harness, new));
    starts(&mut harness, 2, "b", forgot_by);
    starts(&mut harness, 1, "c", forgot_by);
    assert!(is_accepted(&mut harness, new), "sessions end once for that");
}

/// n4 joined under the lost managers, has the only remaining replica, and still runs. The operator finds it and
/// recovers again with its address. The process keeps its incarnation, so it never registers.
#[test]
fn all_sessions_end_when_a_second_recovery_admits_a_process_that_dropped_entries_under_unknown_tables()
 {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    harness.clock(NOW - 10_000).unwrap();
    let client = ClientId::from_parts(NOW - 9_000, 1);
    assert!(is_accepted(&mut harness, client));
    let dir = harness.tables.clone();
    let joined = harness.register("n4", 4, "a").unwrap();
    harness.run(Command::CloseSession { client }).unwrap();
    let found_later = Inventory {
        forgot_by: harness.tables.revision(),
        ..runs(joined, shard, (1, 20), &harness.tables)
    };
    let found = [runs(nodes[2], shard, (1, 9), &dir)];
    harness.tables = recover(dir, &found, MANAGERS, NOW - 5_000).unwrap().tables;
    assert!(is_accepted(&mut harness, client));

    let found = [runs(nodes[2], shard, (1, 9), &harness.tables), found_later];
    let Recovered { tables, report } = recovered(&harness, &found);
    assert_eq!(tables.process_of(joined.copy()), Some(joined));
    assert_eq!(report.shards[0].best.unwrap().0, joined.node);
    harness.tables = tables;
    assert!(!is_accepted(&mut harness, client), "it would run twice");
    assert!(is_accepted(&mut harness, ClientId::from_parts(NOW + 1, 1)));
}

/// n3 was down for long, and n1 and n2 are lost with the managers. n4's machine starts, and its last tables show its
/// own removal.
#[test]
fn the_newest_tables_count_though_only_a_removed_node_has_them() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    harness.clock(NOW - 10_000).unwrap();
    let removed = harness.register("n4", 4, "a").unwrap();
    let (client, node) = (ClientId::from_parts(NOW - 9_000, 1), removed.node);
    assert!(is_accepted(&mut harness, client));
    let dir = harness.tables.clone();
    harness.run(Command::CloseSession { client }).unwrap();
    let forgot_by = harness.tables.revision();
    let made = create(&mut harness, "later", ReplicationMode::Lazy);
    harness.run(Command::RemoveNode { node }).unwrap();
    let found = [(nodes[2], &dir), (removed, &harness.tables)];
    let found = found.map(|(process, tables)| remembers(process, shard, (1, 9), tables));
    harness.tables = recover(dir, &found, MANAGERS, NOW).unwrap().tables;

    starts(&mut harness, 1, "b", forgot_by);
    assert!(!is_accepted(&mut harness, client), "it would run twice");
    assert!(harness.tables.shard(made).is_some());
    assert_eq!(harness.tables.node(node).unwrap().state, NodeState::Removed);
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

#[test]
fn a_revision_that_was_given_again_does_not_hide_what_a_missing_store_forgot() {
    let (mut harness, found, client, forgot_by) = ended_before_a_rollback();
    harness.tables = recovered(&harness, &found[2..]).tables;
    assert!(is_accepted(&mut harness, client));
    starts(&mut harness, 1, "b", forgot_by);
    assert!(!is_accepted(&mut harness, client), "it would run twice");
}

/// n1 and n2 lost power before they had stored the newest tables.
#[test]
fn a_revision_that_was_given_again_does_not_hide_what_a_store_that_answers_forgot() {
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

/// n1 and n2 continued under the lost managers, and the first recovery missed them. Only its managers know that. A
/// second recovery uses an older directory, to restore a namespace.
#[test]
fn a_dir_from_before_a_recovery_does_not_hide_what_a_store_that_it_missed_forgot() {
    for answers in [false, true] {
        let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
        harness.clock(NOW - 10_000).unwrap();
        let client = ClientId::from_parts(NOW - 9_000, 1);
        assert!(is_accepted(&mut harness, client));
        let dir = harness.tables.clone();
        harness.run(Command::CloseSession { client }).unwrap();
        let forgot_by = harness.tables.revision();
        let found = [runs(nodes[2], shard, (1, 9), &dir)];
        let first = recover(dir.clone(), &found, MANAGERS, NOW - 5_000);
        let first = first.unwrap().tables;

        let since = Inventory {
            forgot_by: first.revision(),
            ..runs(nodes[2], shard, (1, 9), &first)
        };
        let back = Inventory {
            forgot_by,
            ..holds(nodes[0], shard, (1, 20))
        };
        let found: Vec<_> = [since].into_iter().chain(answers.then_some(back)).collect();
        harness.tables = recover(dir, &found, MANAGERS, NOW).unwrap().tables;
        assert!(is_accepted(&mut harness, client), "n3 remembers its tables");
        starts(&mut harness, 1, "b", forgot_by);
        assert!(!is_accepted(&mut harness, client), "it would run twice");
        let new = ClientId::from_parts(NOW + 1, 1);
        assert!(is_accepted(&mut harness, new));
        starts(&mut harness, 2, "b", forgot_by);
        assert!(is_accepted(&mut harness, new), "sessions end once for that");
    }
}
