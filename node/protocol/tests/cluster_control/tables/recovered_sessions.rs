//! Sessions after a recovery of the managers: none is open again whose requests a shard has forgotten, for they would run a second time.

use super::recovery::{NOW, holds, known, placed, recovered};
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

/// Two sessions end, and the shard forgets them. Gives whether these, a third one and a new one are accepted after the recovery.
fn accepted(nodes_remember: bool) -> [bool; 4] {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    harness.clock(NOW - 10_000).unwrap();
    let clients = [NOW - 9_000, NOW - 8_000, NOW - 9_500, NOW + 1];
    let clients = clients.map(|ms| ClientId::from_parts(ms, 1));
    let [early, late, stays, _] = clients;
    for client in [early, stays] {
        harness.run(Command::RegisterSession { client }).unwrap();
    }
    let folder = harness.tables.clone();
    for client in [early, late] {
        harness.run(Command::CloseSession { client }).unwrap();
    }
    let remembered = match nodes_remember {
        true => &harness.tables,
        false => &folder,
    };
    let found = nodes.iter().map(|node| Inventory {
        tables: Some(known(remembered)),
        newest_client_ms: stays.unix_ms(),
        forgot_by: harness.tables.revision(),
        ..holds(*node, shard, (1, 9))
    });
    let found: Vec<_> = found.collect();
    harness.tables = folder;
    harness.tables = recovered(&harness, &found).tables;
    clients.map(|client| harness.run(Command::RegisterSession { client }).is_ok())
}

/// All machines lost their power before a node had kept the newest tables, and the folder is older, too.
#[test]
fn all_sessions_end_if_a_shard_forgot_by_tables_that_nobody_remembers() {
    assert_eq!(accepted(false), [false, false, false, true]);
}

#[test]
fn sessions_go_on_if_it_is_known_which_ones_ended() {
    assert_eq!(accepted(true), [false, false, true, true]);
}
