//! Tests that the tables of a backup, with their updates merged, equal the tables of a full backup.

use super::restore::{NOW, clock};
use super::{DAY, TablesHarness};
use crate::cluster_control::builders::bind_command;
use proptest::prelude::RngExt;
use proptest::test_runner::{RngAlgorithm, TestRng};
use std::collections::BTreeSet;
use understudy_proto::ids::{ClientId, NamespaceId};
use understudy_proto::limits::TABLE_CHANGES_MAX;
use understudy_protocol::control::message;
use understudy_protocol::tables::saved_updates::MergedTables;
use understudy_protocol::tables::{Command, SavedTables, Tables};

fn all_namespaces(tables: &Tables) -> BTreeSet<NamespaceId> {
    tables.namespaces().map(|it| it.id).collect()
}

fn whole(merged: MergedTables) -> SavedTables {
    let (tables, sessions) = merged.finish();
    tables.with_sessions(&sessions)
}

/// Runs a random command, which may be refused.
fn change(harness: &mut TablesHarness, rng: &mut TestRng) {
    let (now_ms, name) = (
        harness.tables.clock_ms(),
        format!("n{}", rng.random_range(0..4)),
    );
    let client = ClientId::from_parts(now_ms, rng.random_range(0..50));
    let known = harness.tables.sessions().keys().copied();
    let known = Vec::from_iter(known.take(20));
    let command = match rng.random_range(0..9) {
        0 => Command::RegisterSession { client },
        1 => Command::OpenSession {
            client,
            owner: name.into(),
        },
        2 => Command::CloseSession { client },
        3 => Command::ExpireSessions { clients: known },
        4 => bind_command(&name, &format!("a:{}", rng.random_range(1..9)), None),
        5 => Command::Unbind {
            name,
            revision: None,
        },
        6 => return drop(harness.create(&name, 2)),
        7 => Command::DeleteNamespace { name },
        _ => return drop(harness.clock(now_ms + DAY / 2)),
    };
    drop(harness.run(command));
}

#[test]
fn a_chain_of_updates_gives_the_tables_of_a_full_backup() {
    for seed in 0..30 {
        let (mut harness, mut rng) = (
            TablesHarness::default(),
            TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]),
        );
        clock(&mut harness, NOW);
        let mut known = BTreeSet::new();
        let (mut since, mut merged) = (
            harness.tables.revision(),
            MergedTables::new(harness.tables.saved(&known)),
        );
        for _ in 0..10 {
            (0..30).for_each(|_| change(&mut harness, &mut rng));
            // A namespace that is created after the listing is left to the next backup.
            let selected = all_namespaces(&harness.tables);
            (0..3).for_each(|_| change(&mut harness, &mut rng));
            let tables = &harness.tables;
            merged.apply(tables.saved_since(&selected, (since, &known)).unwrap());
            since = tables.revision();
            known = &selected & &all_namespaces(tables);
        }
        // The merge drops every closed session below the floor. The managers do so only at the next raise of their clock.
        let mut full = harness.tables.saved(&known);
        let floor_ms = full.registration_floor_ms;
        let dropped = full
            .sessions
            .extract_if(.., |(client, open)| !*open && client.unix_ms() <= floor_ms);
        let dropped = BTreeSet::from_iter(dropped.map(|(client, _)| client));
        full.owners.retain(|(client, _)| !dropped.contains(client));
        assert_eq!(whole(merged), full, "seed {seed}");
    }
}

#[test]
fn an_update_has_only_the_changes_and_pages_have_all_sessions() {
    let (mut harness, none) = (TablesHarness::default(), BTreeSet::new());
    clock(&mut harness, NOW);
    let (first, mut since) = (harness.tables.revision(), None);
    for number in 0..=TABLE_CHANGES_MAX as u128 {
        since = Some(harness.tables.revision());
        let client = ClientId::from_parts(NOW, number);
        harness.run(Command::RegisterSession { client }).unwrap();
    }
    let tables = &harness.tables;
    assert_eq!(tables.saved_since(&none, (first, &none)), None);
    let update = tables.saved_since(&none, (since.unwrap(), &none)).unwrap();
    assert_eq!(update.tables.sessions.len(), 1);
    assert!(message::encode(&update).len() < 300);

    let page = tables.saved_page(&none, 5_000);
    let mut last = page.sessions.last().copied();
    let mut merged = MergedTables::new(page);
    while let Some((after, _)) = last {
        let page = tables.sessions_after(after, 5_000);
        last = page.tables.sessions.last().copied();
        merged.apply(page);
    }
    assert!(whole(merged) == tables.saved(&none));
}
