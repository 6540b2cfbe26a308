//! Tests recoveries with replaced stores and stores that were declared lost, and the ids and placements that a recovery
//! assigns.

use super::recovered_sets::set_minimum;
use super::recovery::{
    MANAGERS, NOW, create, holds, known, place, placed, recovered, remembers, runs,
};
use super::{TablesHarness, registration};
use crate::builders::{alter_namespace, create_namespace};
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

/// Replaces a node's machine, and returns the new process.
fn replace(harness: &mut TablesHarness, old: ProcessId) -> ProcessId {
    harness.set_down(old.node);
    let name = format!("n{}", old.node);
    harness.register(&name, old.store.0 + 10, "a").unwrap()
}

fn runs_empty(node: ProcessId, tables: &Tables) -> Inventory {
    Inventory {
        copies: Vec::new(),
        ..runs(node, ShardId::ZERO, (0, 0), tables)
    }
}

/// n1 reaches no managers, and another machine gets its name. Its witnesses still renew its lease.
#[test]
fn the_lease_of_a_primary_is_waited_for_whose_machine_was_replaced() {
    for mode in [ReplicationMode::Lazy, ReplicationMode::InSync] {
        let (mut harness, shard, nodes) = placed(mode);
        let old = [0, 1, 2].map(|n| runs(nodes[n], shard, (1, 9), &harness.tables));
        let successor = replace(&mut harness, nodes[0]);
        let found = [&old[..], &[runs_empty(successor, &harness.tables)]].concat();
        let Recovered { tables, report } = recovered(&harness, &found);
        assert_eq!(report.shards[0].action, RecoveryAction::Failover);
        let row = tables.shard(shard).unwrap();
        assert_eq!(row.primary, Some(nodes[0]));
        assert!(!tables.has_ended(nodes[0]));
        assert_eq!(row.witnesses, [nodes[1].copy(), nodes[2].copy()].into());
    }
}

/// The same, but the tables have only the new machine's address. So the recovery neither contacts the old machine nor
/// asks the operator about it.
#[test]
fn lease_of_a_replaced_primary_is_awaited_although_it_is_not_contacted() {
    for mode in [ReplicationMode::Lazy, ReplicationMode::InSync] {
        let (mut harness, shard, nodes) = placed(mode);
        let successor = replace(&mut harness, nodes[0]);
        let followed = &harness.tables;
        let with = |third| {
            let second = runs(nodes[1], shard, (1, 9), followed);
            recovered(&harness, &[runs_empty(successor, followed), second, third])
        };
        let Recovered { tables, report } = with(runs(nodes[2], shard, (1, 9), followed));
        let mut answers = report.nodes.iter().map(|node| node.response);
        assert!(answers.all(|it| it == NodeResponse::Running));
        assert_eq!(report.shards[0].action, RecoveryAction::Failover);
        let row = tables.shard(shard).unwrap();
        assert!(!tables.has_ended(row.primary.unwrap()), "two would answer");
        assert_eq!(row.witnesses, [nodes[1].copy(), nodes[2].copy()].into());

        // The old primary needs all its witnesses to renew its lease.
        let tables = with(holds(nodes[2], shard, (1, 9))).tables;
        assert!(tables.shard(shard).unwrap().witnesses.is_empty());
    }
}

/// n1 dies just as the shard is placed. The others are sealed, and its machine is replaced before one of them is promoted.
#[test]
fn shard_continues_if_its_primary_was_replaced_before_the_first_record() {
    for mode in [ReplicationMode::Lazy, ReplicationMode::InSync] {
        let (mut harness, shard, nodes) = placed(mode);
        let epoch = Epoch(2);
        harness.begin_failover(shard, epoch);
        let successor = replace(&mut harness, nodes[0]);
        let sealed = |node| {
            let mut found = runs(node, shard, (0, 0), &harness.tables);
            (found.copies[0].promise, found.copies[0].present) = (epoch, false);
            found
        };
        let empty = runs_empty(successor, &harness.tables);
        let found = [empty, sealed(nodes[1]), sealed(nodes[2])];
        harness.tables = recovered(&harness, &found).tables;

        let (copy, last) = (nodes[1].copy(), LogPosition::ZERO);
        let row = harness.tables.shard(shard).unwrap().clone();
        assert_eq!(row.awaits_operator(), mode == ReplicationMode::InSync);
        if row.awaits_operator() {
            harness.force(shard, copy, last, None);
        }
        harness.promote(shard, row.begun.unwrap().epoch, nodes[1], last, &[nodes[1]]);
    }
}

/// n3 is down for a while. Then n1 and n2 die together, and both machines are replaced.
#[test]
fn report_shows_a_failover_that_waits_for_a_replaced_primary_and_its_last_witness() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let copy = nodes[2].copy();
    harness.change(shard, RowOp::DropWitness { copy }).unwrap();
    let successors = [0, 1].map(|n| replace(&mut harness, nodes[n]));
    let mut found = vec![runs(nodes[2], shard, (1, 9), &harness.tables)];
    found.extend(successors.map(|node| runs_empty(node, &harness.tables)));
    let Recovered { tables, report } = recovered(&harness, &found);
    assert!(
        tables
            .shard(shard)
            .unwrap()
            .is_last_witness(nodes[1].copy())
    );
    assert_eq!(report.shards[0].action, RecoveryAction::OperatorChoice);
}

/// n2 reaches no managers, and still follows n1. Another machine gets its name. n3 is partitioned, and the other three
/// commit.
#[test]
fn two_missing_stores_of_one_node_count_twice() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    set_minimum(&mut harness, 3);
    let (epoch, copy) = (Epoch(1), replace(&mut harness, nodes[1]).copy());
    let dir = harness.tables.clone();
    let (leaving, cut_off) = (false, nodes[2].copy());
    for op in [
        RowOp::DropInSync {
            epoch,
            copy: cut_off,
        },
        RowOp::AddJoining { copy, leaving },
        RowOp::Complete { epoch, copy },
        RowOp::AddInSync { epoch, copy },
    ] {
        harness.change(shard, op).unwrap();
    }
    assert!(harness.tables.shard(shard).unwrap().can_commit());

    let found = [runs(nodes[2], shard, (1, 9), &dir)];
    let Recovered { report, .. } = recover(dir, &found, MANAGERS, NOW).unwrap();
    assert_eq!(report.shards[0].action, RecoveryAction::OperatorChoice);
}

/// The operator lowers the minimum during a failover. Then n2 and n3 are partitioned, and n1 takes over again and
/// commits alone.
#[test]
fn a_minimum_that_waits_for_the_next_primary_counts() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::InSync);
    let epoch = Epoch(2);
    harness.begin_failover(shard, epoch);
    set_minimum(&mut harness, 1);
    let found = [1, 2].map(|n| runs(nodes[n], shard, (1, 9), &harness.tables));
    let dir = harness.tables.clone();
    harness.promote(shard, epoch, nodes[0], LogPosition::new(1, 9), &[nodes[0]]);
    assert!(harness.tables.shard(shard).unwrap().can_commit());

    let Recovered { report, .. } = recover(dir, &found, MANAGERS, NOW).unwrap();
    assert_eq!(report.shards[0].action, RecoveryAction::OperatorChoice);
}

/// n4 was replaced, and has an old replica. A failover followed that no tables remember, so its log may not be a prefix
/// of the longer ones.
#[test]
fn a_replaced_machine_is_waited_for_whose_log_ends_in_an_earlier_epoch() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let fourth = harness.register("n4", 4, "a").unwrap();
    let successor = replace(&mut harness, fourth);
    let restarted = |node, last| remembers(node, shard, last, &harness.tables);
    let mut found = [0, 1, 2].map(|n| restarted(nodes[n], (2, 7))).to_vec();
    found.push(runs_empty(successor, &harness.tables));
    let is_listed = |last| {
        let found = [&found[..], &[holds(fourth, shard, last)]].concat();
        let tables = recovered(&harness, &found).tables;
        tables.shard(shard).unwrap().is_in_open_cut(fourth.copy())
    };
    assert!(is_listed((1, 9)));
    assert!(!is_listed((0, 0)));
}

/// The directory dates from when n4 was wrongly declared lost. n4 gets a replica only after the other nodes are
/// partitioned.
#[test]
fn cut_lists_a_readmitted_store_that_no_shard_names() {
    let (mut harness, shard, nodes) = placed(ReplicationMode::Lazy);
    let copy = harness.register("n4", 4, "a").unwrap().copy();
    harness.set_down(copy.node);
    harness.run(Command::DeclareStoreLost { copy }).unwrap();
    let dir = harness.tables.clone();
    let is_listed = |followed: &Tables| {
        let found = [0, 1, 2].map(|n| runs(nodes[n], shard, (1, 9), followed));
        let recovered = recover(dir.clone(), &found, MANAGERS, NOW).unwrap();
        recovered.tables.shard(shard).unwrap().is_in_open_cut(copy)
    };
    assert!(!is_listed(&dir));
    harness.run(Command::TakeStoreBack { copy }).unwrap();
    assert!(is_listed(&harness.tables));
}

/// Only n4 is at the site of the namespace, and it is missing.
#[test]
fn a_shard_that_may_have_been_placed_does_not_begin_at_a_site_that_its_namespace_excludes() {
    let (mut harness, main, nodes) = placed(ReplicationMode::Lazy);
    let registration = Registration {
        site: "eu".to_string(),
        ..registration("n4", 4, "a")
    };
    let allowed = harness.register_as(registration).unwrap();
    let shard = create(&mut harness, "later", ReplicationMode::Lazy);
    let change = NamespaceChange {
        sites: Some(vec!["eu".to_string()]),
        ..NamespaceChange::default()
    };
    let name = "later".to_string();
    let altered = harness.run(Command::ChangeNamespace { name, change });
    altered.unwrap();
    let found = [0, 1, 2].map(|n| runs(nodes[n], main, (1, 9), &harness.tables));
    let tables = recovered(&harness, &found).tables;
    let row = tables.shard(shard).unwrap();
    assert!(row.copies().eq([allowed.copy()]), "{row:?}");
}

/// A namespace is created for a site without nodes. While n3 is partitioned, the operator corrects the site, and n1 and
/// n2 commit writes in epoch 1. Returns the tables after a recovery without these two, with the site corrected again.
fn recovered_with_a_wrong_site(mut harness: TablesHarness) -> (TablesHarness, ShardId, ProcessId) {
    let cluster = ClusterId(7);
    harness.run(Command::Found { cluster }).unwrap();
    let (_, nodes) = harness.place(NamespaceSettings::default(), 3);
    let settings = |sites| NamespaceSettings {
        mode: ReplicationMode::InSync,
        sites,
        ..NamespaceSettings::default()
    };
    let make = create_namespace("later", 1, settings(vec!["ue".to_string()]));
    harness.run(make).unwrap();
    let later = harness.tables.namespace_by_name("later");
    let shard = later.unwrap().first_shard;
    let correct = alter_namespace("later", settings(Vec::new()));
    let dir = harness.tables.clone();
    harness.run(correct.clone()).unwrap();
    place(&mut harness, shard, &nodes[..2]);
    assert_eq!(harness.tables.shard(shard).unwrap().epoch, Epoch(1));

    let found = [runs_empty(nodes[2], &dir)];
    harness.tables = recover(dir, &found, MANAGERS, NOW).unwrap().tables;
    harness.run(correct).unwrap();
    (harness, shard, nodes[2])
}

#[test]
fn missing_stores_resubmit_their_commits_if_the_shard_is_placed_again() {
    let (mut harness, shard, left) = recovered_with_a_wrong_site(TablesHarness::default());
    place(&mut harness, shard, &[left]);
    let forced = harness.tables.shard(shard).unwrap().forced;
    assert!(forced > Some(Epoch(1)), "they would drop what they undo");
}

/// The managers are lost again, and n3 restarts before it has stored the tables with the placement. Now n1 and n2 are
/// back.
#[test]
fn commits_are_resubmitted_even_if_a_second_recovery_misses_the_placement() {
    let (mut harness, shard, left) = recovered_with_a_wrong_site(TablesHarness::default());
    let dir = harness.tables.clone();
    place(&mut harness, shard, &[left]);
    let epoch = harness.tables.shard(shard).unwrap().epoch;
    let found = dir.nodes().map(|node| {
        let last = if node.id == left.node { epoch.0 } else { 1 };
        Inventory {
            tables: (node.id == left.node).then(|| known(&dir)),
            ..holds(node.process(), shard, (last, 9))
        }
    });
    let found: Vec<_> = found.collect();
    let again = recover(dir, &found, MANAGERS, NOW + 60_000).unwrap();
    let row = again.tables.shard(shard).unwrap();
    assert!(!row.begun.unwrap().uncertain);
    assert!(
        row.forced > Some(Epoch(1)),
        "they would drop what they undo"
    );
}

#[test]
fn with_older_members_no_shard_is_placed_in_an_epoch_that_missing_stores_may_have() {
    let (harness, shard, _) = recovered_with_a_wrong_site(TablesHarness::with_older_members());
    let begun = harness.tables.shard(shard).unwrap().begun;
    assert!(begun.is_some_and(|begun| begun.epoch > Epoch(1)));
}

/// Two namespaces were created after all remembered tables, and only the second has replicas.
#[test]
fn the_id_of_an_unknown_namespace_is_not_given_again() {
    let (mut harness, _, nodes) = placed(ReplicationMode::Lazy);
    let dir = harness.tables.clone();
    create(&mut harness, "empty", ReplicationMode::Lazy);
    let shard = create(&mut harness, "later", ReplicationMode::Lazy);
    place(&mut harness, shard, &nodes);
    let given = harness.tables.shard(shard).unwrap().namespace;
    let found = [0, 1, 2].map(|n| remembers(nodes[n], shard, (1, 9), &dir));
    harness.tables = recover(dir, &found, MANAGERS, NOW).unwrap().tables;
    assert!(harness.create("new", 1).unwrap().id > given);
}
