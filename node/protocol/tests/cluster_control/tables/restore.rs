//! Tests how the tables of a new cluster are restored from the tables in a backup.

use super::{DAY, TablesHarness};
use crate::cluster_control::builders::{bind_command, placement, raise_clock, with_mode};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::*;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::invariants::violations;
use understudy_protocol::tables::saved::RestoredRow;
use understudy_protocol::tables::*;

pub(super) const NOW: u64 = 1_800_000_000_000;
/// The minimum gap between the epochs of the lost cluster and those of the restored one.
const BEYOND: u64 = 1 << 32;

pub(super) fn client(n: u128) -> ClientId {
    ClientId::from_parts(NOW, n)
}

pub(super) fn clock(harness: &mut TablesHarness, to_ms: u64) {
    let from_ms = harness.tables.clock_ms();
    let step = true;
    let raise = raise_clock(from_ms, to_ms, step);
    harness.run(raise).unwrap();
}

/// Returns the backup of a cluster with a shard on three nodes, an open and a closed session, and a binding.
pub(super) fn backup(mode: ReplicationMode) -> (SavedTables, ShardId) {
    let mut harness = TablesHarness::default();
    clock(&mut harness, NOW);
    let settings = with_mode(mode);
    let (shard, _) = harness.place(settings, 3);
    for client in [client(1), client(2)] {
        harness.run(Command::RegisterSession { client }).unwrap();
    }
    let ended = Command::CloseSession { client: client(2) };
    harness.run(ended).unwrap();
    for name in ["svc/seats", "understudy/managers/1"] {
        let bind = bind_command(name, "a:1", None);
        harness.run(bind).unwrap();
    }
    let namespaces: BTreeSet<NamespaceId> = harness.tables.namespaces().map(|it| it.id).collect();
    (harness.tables.saved(&namespaces), shard)
}

/// A cluster with one node and no namespace.
pub(super) fn empty() -> (TablesHarness, ProcessId) {
    let mut harness = TablesHarness::default();
    clock(&mut harness, NOW + 1_000);
    let node = harness.register("other", 77, "a").unwrap();
    (harness, node)
}

pub(super) fn run(harness: &mut TablesHarness, step: RestoreStep) -> Result<Revision, Refusal> {
    match harness.run(Command::Restore(Box::new(step)))? {
        CommandResponse::Done { revision } => Ok(revision),
        other => panic!("{other:?}"),
    }
}

/// Runs all steps of a restore except the last, and returns that step.
pub(super) fn begin(
    harness: &mut TablesHarness,
    saved: &SavedTables,
    replica: RestoredReplica,
) -> RestoreStep {
    let restore = run(harness, saved.begin_step()).unwrap();
    for step in saved.client_steps(restore, FeatureLevel::KNOWN) {
        run(harness, step).unwrap();
    }
    let shards = saved.shards.iter().map(|(shard, _)| (*shard, replica));
    let shards: BTreeMap<ShardId, RestoredReplica> = shards.collect();
    saved.final_step(restore, &shards).unwrap()
}

#[test]
fn restored_shard_fails_over_to_an_epoch_far_above_the_lost_cluster() {
    for mode in [ReplicationMode::Lazy, ReplicationMode::InSync] {
        let (saved, shard) = backup(mode);
        let (mut harness, process) = empty();
        let epoch = Epoch(5);
        let last = begin(&mut harness, &saved, RestoredReplica { epoch, process });
        assert!(harness.tables.shards().is_empty());
        run(&mut harness, last).unwrap();
        let tables = &harness.tables;
        assert_eq!(violations(tables), Vec::<String>::new());
        assert!(tables.revision() > saved.revision);
        let row = tables.shard(shard).unwrap();
        let epoch = row.begun.unwrap().epoch;
        assert!(epoch >= Epoch(5 + BEYOND), "{epoch}");
        assert!(
            tables.has_ended(row.primary.unwrap()),
            "no process may act as this primary"
        );
        harness.promote(shard, epoch, process, LogPosition::new(5, 9), &[process]);
        let row = harness.tables.shard(shard).unwrap();
        assert_eq!((row.primary, row.open_cuts.len()), (Some(process), 0));
    }
}

#[test]
fn sessions_and_bindings_survive_and_ids_are_not_reused() {
    let (mut saved, shard) = backup(ReplicationMode::Lazy);
    saved.owners.push((client(1), "alice".into()));
    let (mut harness, process) = empty();
    let epoch = Epoch(1);
    let last = begin(&mut harness, &saved, RestoredReplica { epoch, process });
    run(&mut harness, last).unwrap();
    let state = |n| harness.tables.session(client(n)).unwrap().state;
    let owner = |n| harness.tables.session(client(n)).unwrap().owner.clone();
    assert_eq!((owner(1).as_deref(), owner(2)), (Some("alice"), None));
    assert_eq!(
        (state(1), state(2)),
        (SessionState::Open, SessionState::Closed)
    );
    assert_eq!(harness.tables.registration_floor_ms(), NOW + 1_000 - DAY);
    assert!(harness.tables.binding("svc/seats").is_some());
    assert!(harness.tables.binding("understudy/managers/1").is_none());
    let (id, first) = (saved.namespaces[0].id, saved.namespaces[0].first_shard);
    assert_eq!(first, shard);
    let created = harness.create("later", 1).unwrap();
    assert!(created.first_shard.0 > shard.0 + 1_000 && created.id.0 > id.0 + 1_000);
}

#[test]
fn point_in_time_restore_keeps_the_newest_sessions_epochs_and_ids() {
    let (earlier, shard) = backup(ReplicationMode::Lazy);
    let mut newest = SavedTables {
        namespaces: Vec::new(),
        sessions: vec![(client(1), false), (client(2), false)],
        last_shard: ShardId(500),
        revision: Revision(earlier.revision.0 + 1_000),
        ..earlier.clone()
    };
    newest.shards[0].1.epoch = Epoch(9);
    let saved = earlier.merged_with_newest(newest);
    let (mut harness, process) = empty();
    let epoch = Epoch(1);
    let last = begin(&mut harness, &saved, RestoredReplica { epoch, process });
    run(&mut harness, last).unwrap();
    let tables = &harness.tables;
    let ended = tables.session(client(1)).unwrap().state;
    assert_eq!(ended, SessionState::Closed);
    let row = tables.shard(shard).unwrap();
    assert_eq!(row.epoch, Epoch(9));
    assert!(row.begun.unwrap().epoch >= Epoch(9 + BEYOND), "{row:?}");
    assert!(tables.revision() > saved.revision);
    assert!(harness.create("later", 1).unwrap().first_shard.0 > 500);
}

#[test]
fn restore_is_refused_with_existing_data_a_newer_restore_or_a_restarted_node() {
    let (saved, _) = backup(ReplicationMode::Lazy);
    let (mut harness, process) = empty();
    let replica = RestoredReplica {
        epoch: Epoch(1),
        process,
    };
    let overtaken = begin(&mut harness, &saved, replica);
    let newest = begin(&mut harness, &saved, replica);
    let why = run(&mut harness, overtaken).unwrap_err().to_string();
    assert!(why.contains("another restore"), "{why}");
    harness.register("other", 77, "b").unwrap();
    let why = run(&mut harness, newest).unwrap_err().to_string();
    assert!(why.contains("started again"), "{why}");
    assert!(harness.tables.shards().is_empty());
    harness.create("main", 1).unwrap();
    let why = run(&mut harness, saved.begin_step())
        .unwrap_err()
        .to_string();
    assert!(why.contains("without namespaces"), "{why}");
}

#[test]
fn invalid_backup_is_refused_and_changes_nothing() {
    let (saved, _) = backup(ReplicationMode::Lazy);
    let (mut harness, process) = empty();
    let far = SavedTables {
        revision: Revision(u64::MAX),
        ..saved.clone()
    };
    assert!(run(&mut harness, far.begin_step()).is_err());
    let epoch = Epoch(1);
    let RestoreStep::Namespaces {
        restore,
        copies,
        namespaces,
    } = begin(&mut harness, &saved, RestoredReplica { epoch, process })
    else {
        panic!("the last step has the namespaces");
    };
    let (namespace, rows) = namespaces[0].clone();
    let overlapping = Namespace {
        id: NamespaceId(namespace.id.0 + 1),
        name: "other".to_string(),
        ..namespace.clone()
    };
    let with_row = |row| vec![(namespace.clone(), vec![row])];
    let step = |namespaces| RestoreStep::Namespaces {
        restore,
        copies: copies.clone(),
        namespaces,
    };
    for wrong in [
        vec![
            (namespace.clone(), rows.clone()),
            (overlapping, rows.clone()),
        ],
        with_row(RestoredRow(Epoch(u64::MAX), 0, false, None)),
        with_row(RestoredRow(epoch, 9, false, None)),
    ] {
        let why = run(&mut harness, step(wrong)).unwrap_err().to_string();
        assert!(why.contains("not those of the backup"), "{why}");
    }
    assert!(harness.tables.shards().is_empty());
    run(&mut harness, step(namespaces.clone())).unwrap();
}

#[test]
fn a_namespace_that_the_lost_cluster_had_deleted_begins_above_its_epochs() {
    let (saved, _) = backup(ReplicationMode::Lazy);
    let (mut harness, process) = empty();
    let epoch = Epoch(1);
    let last = begin(&mut harness, &saved, RestoredReplica { epoch, process });
    run(&mut harness, last).unwrap();
    let shard = harness.create("deleted", 1).unwrap().first_shard;
    let place = placement(process, &[]);
    harness.change(shard, place).unwrap();
    let row = harness.tables.shard(shard).unwrap();
    assert!(row.epoch > Epoch(saved.revision.0), "{row:?}");
}

/// The first restored cluster was lost too, or was restored to the wrong time. Its clients still hold log positions.
#[test]
fn a_backup_that_is_restored_again_begins_above_the_epochs_of_the_first_restore() {
    let (saved, shard) = backup(ReplicationMode::Lazy);
    for epoch in [Epoch(5), Epoch(BEYOND - 5)] {
        let [first, second] = [2_000, 600_000].map(|ms| {
            let (mut harness, process) = empty();
            clock(&mut harness, NOW + ms);
            let last = begin(&mut harness, &saved, RestoredReplica { epoch, process });
            run(&mut harness, last).unwrap();
            harness.tables.shard(shard).unwrap().begun.unwrap().epoch
        });
        assert!(first.0 >= epoch.0 + BEYOND, "{first}");
        assert!(second.0 > first.0 + 500, "{second} after {first}");
    }
}

/// A watcher may know names that were bound after the backup, and would never get an unbind event for them.
#[test]
fn watcher_of_the_lost_cluster_must_read_again() {
    let (saved, _) = backup(ReplicationMode::Lazy);
    let (mut harness, process) = empty();
    let epoch = Epoch(1);
    let last = begin(&mut harness, &saved, RestoredReplica { epoch, process });
    run(&mut harness, last).unwrap();
    let tables = &harness.tables;
    // The last revision is from managers that were recovered after the backup.
    for seen in [1, saved.revision.0 + 7, NOW * 100] {
        let refused = tables.changes_to_watch(Revision(seen)).err();
        let first = refused.expect("the watch would miss something").first;
        assert!(tables.changes_to_watch(Revision(first.0 - 1)).is_ok());
    }
    let read = tables.revision();
    harness.bind("svc/new", None).unwrap();
    assert_eq!(harness.tables.changes_to_watch(read).unwrap().count(), 1);
}

/// Clients of the first restored cluster hold its revisions, and log positions of namespaces that were created there.
#[test]
fn second_restore_reuses_no_revision_and_no_first_epoch() {
    let (saved, _) = backup(ReplicationMode::Lazy);
    let [first, second] = [2_000, 600_000].map(|ms| {
        let (mut harness, process) = empty();
        clock(&mut harness, NOW + ms);
        let epoch = Epoch(1);
        let last = begin(&mut harness, &saved, RestoredReplica { epoch, process });
        run(&mut harness, last).unwrap();
        harness.bind(&format!("svc/{ms}"), None).unwrap();
        let shard = harness.create("later", 1).unwrap().first_shard;
        let place = placement(process, &[]);
        harness.change(shard, place).unwrap();
        (harness.tables.shard(shard).unwrap().epoch, harness.tables)
    });
    let watch = second.1.changes_to_watch(first.1.revision());
    assert!(watch.is_err(), "the watcher would miss the other name");
    assert!(
        second.0.0 > first.0.0 + 500,
        "{} after {}",
        second.0,
        first.0
    );
}

/// After a restore or a recovery, revisions are already derived from the time, and so are those in a backup taken then.
#[test]
fn recent_backup_of_a_restored_cluster_reuses_no_revision() {
    let restored = |saved: &SavedTables, ms| {
        let (mut harness, process) = empty();
        clock(&mut harness, NOW + ms);
        let epoch = Epoch(1);
        let last = begin(&mut harness, saved, RestoredReplica { epoch, process });
        run(&mut harness, last).unwrap();
        harness.bind(&format!("svc/{ms}"), None).unwrap();
        harness.tables
    };
    let mut tables = restored(&backup(ReplicationMode::Lazy).0, 2_000);
    for round in 1..=3 {
        let saved = tables.saved(&tables.namespaces().map(|it| it.id).collect());
        let [first, second] = [0, 600_000].map(|ms| restored(&saved, round * 1_000_000 + ms));
        let watch = second.changes_to_watch(first.revision()).is_ok();
        assert!(!watch, "the watcher would miss the other name");
        tables = second;
    }
}

#[test]
fn a_restore_to_a_moment_keeps_a_later_pause_of_expiry() {
    let (earlier, _) = backup(ReplicationMode::Lazy);
    let mut newest = earlier.clone();
    newest.namespaces[0].settings.expiry_paused = true;
    let saved = earlier.merged_with_newest(newest);
    assert!(saved.namespaces[0].settings.expiry_paused);
}

#[test]
fn staged_namespaces_take_effect_once_and_only_with_the_last_step() {
    let (saved, shard) = backup(ReplicationMode::Lazy);
    let (mut harness, process) = empty();
    let mut last = begin(
        &mut harness,
        &saved,
        RestoredReplica {
            epoch: Epoch(1),
            process,
        },
    );
    let RestoreStep::Namespaces {
        restore,
        namespaces,
        ..
    } = &mut last
    else {
        panic!()
    };
    let staged = RestoreStep::Staged {
        restore: *restore,
        namespaces: std::mem::take(namespaces),
    };
    for _ in 0..2 {
        run(&mut harness, staged.clone()).unwrap();
    }
    assert!(harness.tables.shards().is_empty());
    run(&mut harness, last).unwrap();
    assert!(harness.tables.shard(shard).is_some() && violations(&harness.tables).is_empty());
}
