//! Tests the namespace setting `transactions`: when it can be set, and that alterations, restores and recoveries keep it.

use super::recovery::{holds, placed, recovered};
use super::restore::{backup, begin, empty, run};
use super::*;
use crate::cluster_control::builders::with_mode;
use ReplicationMode::{InSync, Lazy};
use understudy_protocol::control::message;
use understudy_protocol::features::Feature;
use understudy_protocol::tables::namespace_restore::{RestorePlan, StoredShard};

fn allowing() -> NamespaceSettings {
    NamespaceSettings {
        transactions: true,
        ..with_mode(InSync)
    }
}

fn change(mode: Option<ReplicationMode>, transactions: Option<bool>) -> Command {
    let change = NamespaceChange {
        mode,
        transactions,
        ..NamespaceChange::default()
    };
    let name = "main".to_string();
    Command::ChangeNamespace { name, change }
}

fn settings(harness: &TablesHarness) -> NamespaceSettings {
    let namespace = harness.tables.namespace_by_name("main").unwrap();
    namespace.settings.clone()
}

#[track_caller]
fn assert_refused(harness: &mut TablesHarness, command: Command, why: &str) {
    let before = settings(harness);
    let refusal = harness.run(command).unwrap_err().to_string();
    assert!(refusal.contains(why), "{refusal}");
    assert_eq!(settings(harness), before);
}

#[test]
fn transactions_need_the_mode_in_sync_in_every_shard() {
    let (mut harness, ..) = placed(Lazy);
    let lazy = NamespaceSettings {
        mode: Lazy,
        ..allowing()
    };
    let refusal = harness.create_with("other", 2, lazy).unwrap_err();
    assert!(matches!(refusal, Refusal::Invalid { field, .. } if field == "transactions"));
    for mode in [None, Some(InSync)] {
        assert_refused(&mut harness, change(mode, Some(true)), "change the mode");
    }
    harness.run(change(Some(InSync), None)).unwrap();
    assert_refused(&mut harness, change(None, Some(true)), "not reached it");

    let (mut harness, ..) = placed(InSync);
    assert_refused(&mut harness, change(Some(Lazy), Some(true)), "in_sync");
    harness.run(change(None, Some(true))).unwrap();
    assert_eq!(settings(&harness), allowing());
}

#[test]
fn transactions_stay_on_and_the_namespace_stays_in_sync() {
    let mut harness = TablesHarness::default();
    let namespace = harness.create_with("main", 4, allowing()).unwrap();
    assert!(namespace.has_transactions());
    assert_eq!(namespace.layout().shard(3), namespace.shard(3).unwrap());
    assert_refused(&mut harness, change(None, Some(false)), "turned off");
    assert_refused(&mut harness, change(Some(Lazy), None), "become lazy");
    for transactions in [None, Some(true)] {
        harness.run(change(Some(InSync), transactions)).unwrap();
        assert_eq!(settings(&harness), allowing());
    }
    let single = harness.create_with("single", 1, allowing()).unwrap();
    assert!(!single.has_transactions());
}

#[test]
fn the_setting_is_encoded_only_when_used_and_then_needs_its_level() {
    let is_named = |bytes: &[u8]| bytes.windows(12).any(|it| it == b"transactions");
    let create = |settings| crate::cluster_control::builders::create_namespace("main", 2, settings);
    for command in [create(with_mode(InSync)), change(Some(InSync), None)] {
        assert!(!is_named(&message::encode(&command)));
        assert!(command.required_level() < Feature::Transactions.level());
    }
    for command in [create(allowing()), change(Some(InSync), Some(true))] {
        assert!(is_named(&message::encode(&command)));
        assert_eq!(command.required_level(), Feature::Transactions.level());
    }
}

/// Returns a backup with transactions. Its shard has reached epoch 5, and had its last forced promotion in `forced`.
fn backup_with(forced: Option<Epoch>) -> SavedTables {
    let (mut saved, _) = backup(InSync);
    saved.namespaces[0].settings.transactions = true;
    let row = &mut saved.shards[0].1;
    (row.epoch, row.forced) = (Epoch(5), forced);
    saved
}

/// With a later epoch in `forced`, the transactions that the restore aborts would become conflicts.
#[track_caller]
fn assert_restored(harness: &TablesHarness, forced: Option<Epoch>) {
    assert_eq!(settings(harness), allowing());
    let rows = harness.tables.shards().values();
    assert_eq!(Vec::from_iter(rows.map(|row| row.forced)), [forced]);
}

#[test]
fn a_restore_keeps_transactions_and_the_epoch_of_a_forced_promotion() {
    for forced in [None, Some(Epoch(2))] {
        let (mut harness, process) = empty();
        let epoch = Epoch(5);
        let replica = RestoredReplica { epoch, process };
        let last = begin(&mut harness, &backup_with(forced), replica);
        assert_eq!(last.required_level(), Feature::Transactions.level());
        let last = message::decode(&message::encode(&last)).unwrap();
        run(&mut harness, last).unwrap();
        assert_restored(&harness, forced);
    }
}

#[test]
fn a_restore_of_one_namespace_keeps_them_too() {
    for forced in [None, Some(Epoch(2))] {
        let (saved, (mut harness, process)) = (backup_with(forced), empty());
        let plan = RestorePlan {
            name: "main".into(),
            shards: 1,
            settings: saved.namespaces[0].settings.clone(),
            source: saved.restore_source(&saved.namespaces[0], "monday".into()),
            stores: vec![process.copy()],
            grants: None,
        };
        let begin = Command::RestoreNamespace(NamespaceRestoreStep::Begin(Box::new(plan)));
        assert_eq!(begin.required_level(), Feature::Transactions.level());
        harness.run(begin).unwrap();
        let pending = harness.tables.pending_restore("main").unwrap();
        let reserved = &pending.reservation.namespace;
        let (namespace, attempt) = (reserved.id, reserved.revision);
        let stored = NamespaceRestoreStep::Stored {
            namespace,
            attempt,
            index: 0,
            shard: StoredShard::default(),
        };
        for step in [stored, NamespaceRestoreStep::Finish { namespace, attempt }] {
            harness.run(Command::RestoreNamespace(step)).unwrap();
        }
        assert_restored(&harness, forced);
    }
}

#[test]
fn a_restore_to_a_moment_keeps_transactions_that_were_turned_on_later() {
    let (earlier, _) = backup(Lazy);
    let saved = earlier.merged_with_newest(backup_with(None));
    assert_eq!(saved.namespaces[0].settings, allowing());
}

#[test]
fn only_a_forced_recovery_puts_transactions_at_risk() {
    let (mut harness, shard, nodes) = placed(InSync);
    harness.create_with("bank", 2, allowing()).unwrap();
    let inventories = Vec::from_iter(nodes.iter().map(|node| holds(*node, shard, (1, 9))));
    let complete = recovered(&harness, &inventories);
    assert!(complete.report.transactions_at_risk.is_empty());
    let forced = recovered(&harness, &inventories[..1]);
    assert_eq!(forced.report.transactions_at_risk, ["bank"]);
    let bank = forced.tables.namespace_by_name("bank").unwrap();
    assert_eq!(bank.settings, allowing());
}
