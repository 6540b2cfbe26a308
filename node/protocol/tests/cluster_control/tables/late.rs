//! Tests late commands and future-dated client ids. Neither may affect other processes or clients.

use super::harness::{TablesHarness, registration};
use super::placed;
use crate::cluster_control::builders::{bind_command, first_request};
use understudy_proto::ids::*;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::*;

/// The number of clients whose responses the tables keep.
const CLIENTS_KEPT: u64 = 4_096;
const YEAR: u64 = 365 * 24 * 3_600 * 1_000;

/// The node's first process sent its registration to a stalled manager, and died.
#[test]
fn a_late_registration_of_an_ended_process_does_not_end_the_living_one() {
    let mut harness = TablesHarness::default();
    let living = harness.register("n", 1, "second").unwrap();
    let late = harness.run(Command::RegisterNode(registration("n", 1, "first")));
    assert!(matches!(late, Err(Refusal::Changed { .. })), "{late:?}");
    assert!(!harness.tables.has_ended(living));
    assert_eq!(harness.tables.process_of(living.copy()), Some(living));
}

/// A partitioned manager still serves its stale tables, and a starting node must not use them.
#[test]
fn tables_from_before_a_registration_are_detected() {
    let mut harness = TablesHarness::default();
    let empty = harness.tables.clone();
    let first = harness.register("n", 1, "first").unwrap();
    let behind = harness.tables.clone();
    let revision = Some(behind.node(first.node).unwrap().revision);
    let second = Registration {
        revision,
        ..registration("n", 1, "second")
    };
    harness.run(Command::RegisterNode(second)).unwrap();
    let second = harness.tables.process_of(first.copy()).unwrap();
    assert!(!empty.has_registered(first) && !behind.has_registered(second));
    assert!(harness.tables.has_registered(first) && harness.tables.has_registered(second));
}

#[test]
fn replacing_a_live_process_needs_the_current_revision() {
    let mut harness = TablesHarness::default();
    let first = harness.register("n", 1, "first").unwrap();
    let revision = Some(harness.tables.node(first.node).unwrap().revision);
    let second = harness.register("n", 1, "second").unwrap();
    // This process read the revision before the second one registered.
    let late = harness.run(Command::RegisterNode(Registration {
        revision,
        ..registration("n", 1, "late")
    }));
    assert!(matches!(late, Err(Refusal::Changed { .. })), "{late:?}");
    assert!(harness.tables.has_ended(first) && !harness.tables.has_ended(second));
    // The newest process's exit was reported, so the next registration replaces no live process.
    let launch = LaunchId("second".to_string());
    let (node, incarnation) = (second.node, second.incarnation);
    let exit = Command::ReportExit {
        node,
        incarnation,
        launch,
    };
    harness.run(exit).unwrap();
    let third = harness.run(Command::RegisterNode(registration("n", 1, "third")));
    assert!(third.is_ok(), "{third:?}");
}

/// Binds a name under a new client id, as a program does when it starts.
fn bind(tables: &mut Tables, index: u64, unix_ms: u64) -> Result<CommandResponse, Refusal> {
    let id = first_request(ClientId::from_parts(unix_ms, index.into()));
    let command = bind_command(&format!("shop/{index}"), "h:1", Some(10_000));
    tables.apply(index, &Envelope { id, command }).response
}

#[test]
fn one_client_whose_clock_ran_ahead_shuts_out_no_other() {
    let now = 50 * YEAR;
    let mut harness = TablesHarness::default();
    harness.clock(now).unwrap();
    let mut tables = harness.tables;
    bind(&mut tables, 100, now + YEAR).unwrap();
    let others = CLIENTS_KEPT + 100;
    for index in 101..101 + others {
        let bound = bind(&mut tables, index, now - others + index);
        assert!(
            bound.is_ok(),
            "client {index}, whose clock is right: {bound:?}"
        );
    }
    let id = first_request(ClientId::from_parts(now + YEAR, 100));
    let command = Command::Unbind {
        name: "shop/200".to_string(),
        revision: None,
    };
    let again = tables.apply(1_000_000, &Envelope { id, command });
    assert_eq!(
        again.response,
        Err(Refusal::Expired),
        "its own requests run once"
    );
}

/// Under the rules of earlier versions, such a client locks out all others until the cluster is upgraded.
#[test]
fn a_cluster_that_was_shut_out_is_open_again_when_the_level_rises() {
    let now = 50 * YEAR;
    let mut harness = TablesHarness::with_older_members();
    harness.clock(now).unwrap();
    let mut tables = harness.tables;
    for index in 100..101 + CLIENTS_KEPT {
        let ahead = if index < 110 { YEAR } else { 0 };
        bind(&mut tables, index, now + ahead + index).unwrap();
    }
    let refused = bind(&mut tables, 10_000, now + 10_000);
    assert_eq!(refused, Err(Refusal::Expired));
    let drawn = ClientId::from_parts(now, 7);
    let id = first_request(tables.id_of_server(drawn));
    let (to, membership) = (FeatureLevel::KNOWN, tables.membership_revision());
    let command = Command::RaiseFeatureLevel { to, membership };
    let raised = tables.apply(10_001, &Envelope { id, command });
    raised.response.unwrap();
    bind(&mut tables, 10_002, now + 10_000).unwrap();
}

#[test]
fn a_new_store_takes_the_name_of_one_that_was_declared_lost_and_lives() {
    let (mut harness, _, nodes) = placed();
    let lost = nodes[2];
    harness.set_down(lost.node);
    let replica = lost.copy();
    harness
        .run(Command::DeclareStoreLost { copy: replica })
        .unwrap();
    harness.set_state(lost.node, NodeState::Up);
    let new = harness.register("n3", 30, "new").unwrap();
    assert_eq!(new.node, lost.node);
}
