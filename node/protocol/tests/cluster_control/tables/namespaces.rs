//! Tests that namespace changes preserve concurrent changes of other settings, and never reuse log positions.

use super::placed;
use crate::cluster_control::builders::{first_request, placement};
use understudy_proto::ids::*;
use understudy_protocol::tables::*;

fn change(change: NamespaceChange) -> Command {
    Command::ChangeNamespace {
        name: "main".to_string(),
        change,
    }
}

fn copies() -> Command {
    change(NamespaceChange {
        copies: Some(5),
        ..NamespaceChange::default()
    })
}

fn log_bytes() -> Command {
    change(NamespaceChange {
        log_bytes: Some(1 << 30),
        ..NamespaceChange::default()
    })
}

#[test]
fn concurrent_changes_of_different_settings_both_apply() {
    let (mut harness, _, _) = placed();
    harness.run(copies()).unwrap();
    harness.run(log_bytes()).unwrap();
    let settings = &harness.tables.namespace_by_name("main").unwrap().settings;
    assert_eq!((settings.copies, settings.log_bytes), (5, Some(1 << 30)));
    let none = change(NamespaceChange {
        copies: Some(0),
        ..NamespaceChange::default()
    });
    assert!(matches!(harness.run(none), Err(Refusal::Invalid { .. })));
}

#[test]
fn retried_change_is_deduplicated_after_another_clients_change() {
    let (mut harness, _, _) = placed();
    let id = |client| first_request(ClientId::from_parts(9, client));
    let mut apply = |index, client, command| {
        let id = id(client);
        harness.tables.apply(index, &Envelope { id, command })
    };
    let first = apply(1_000, 1, copies());
    apply(1_001, 2, log_bytes()).response.unwrap();
    let again = apply(1_002, 1, copies());
    assert!(again.duplicate && first.response.is_ok());
    assert_eq!(again.response, first.response);
}

/// A log position of the old namespace, such as a follower's cursor or a write's condition, must not exist in the new
/// one.
#[test]
fn a_namespace_that_is_made_again_begins_above_every_epoch_of_the_old_one() {
    let (mut harness, shard, nodes) = placed();
    let epoch = Epoch(4);
    harness.begin_failover(shard, epoch);
    harness.promote(shard, epoch, nodes[1], LogPosition::new(1, 7), &nodes);
    for expected in [5, 6] {
        let name = "main".to_string();
        harness.run(Command::DeleteNamespace { name }).unwrap();
        let shard = harness.create("main", 1).unwrap().first_shard;
        let place = placement(nodes[0], &nodes[1..3]);
        harness.change(shard, place).unwrap();
        let row = harness.tables.shard(shard).unwrap();
        assert_eq!(row.epoch, Epoch(expected));
    }
}

/// Refusals are stored like all responses, and quote the request.
#[test]
fn a_refusal_of_a_very_long_name_is_short() {
    let (mut harness, _, _) = placed();
    let name = "\u{e4}".repeat(100_000);
    let refused = harness.run(Command::DeleteNamespace { name });
    let refused = refused.unwrap_err().to_string();
    assert!(
        refused.len() < 1_100 && refused.ends_with("..."),
        "{refused}"
    );
}
