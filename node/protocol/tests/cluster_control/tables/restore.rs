//! Tests of the restore: what the tables of another cluster make of those in a backup.

use super::{DAY, TablesHarness};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::*;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::invariants::faults;
use understudy_protocol::tables::saved::RestoredRow;
use understudy_protocol::tables::*;

const NOW: u64 = 1_800_000_000_000;
const BEYOND: u64 = 1 << 32;

fn client(n: u128) -> ClientId {
    ClientId::from_parts(NOW, n)
}

fn clock(harness: &mut TablesHarness, to_ms: u64) {
    let from_ms = harness.tables.clock_ms();
    let step = true;
    let raise = Command::RaiseClock {
        from_ms,
        to_ms,
        step,
    };
    harness.run(raise).unwrap();
}

/// Of a cluster with a shard on three nodes, an open and an ended client, and a binding.
pub(super) fn backup(mode: ReplicationMode) -> (SavedTables, ShardId) {
    let mut harness = TablesHarness::default();
    clock(&mut harness, NOW);
    let settings = NamespaceSettings {
        mode,
        ..NamespaceSettings::default()
    };
    let (shard, _) = harness.place(settings, 3);
    for client in [client(1), client(2)] {
        harness.run(Command::RegisterSession { client }).unwrap();
    }
    let ended = Command::CloseSession { client: client(2) };
    harness.run(ended).unwrap();
    for name in ["svc/seats", "understudy/managers/1"] {
        let bind = Command::Bind {
            name: name.to_string(),
            endpoints: vec!["a:1".to_string()],
            lease_ms: None,
            revision: None,
        };
        harness.run(bind).unwrap();
    }
    let namespaces: BTreeSet<NamespaceId> = harness.tables.namespaces().map(|it| it.id).collect();
    (harness.tables.saved(&namespaces), shard)
}

/// A cluster with one node and no namespace.
fn empty() -> (TablesHarness, ProcessId) {
    let mut harness = TablesHarness::default();
    clock(&mut harness, NOW + 1_000);
    let node = harness.register("other", 77, "a").unwrap();
    (harness, node)
}

pub(super) fn run(harness: &mut TablesHarness, step: RestoreStep) -> Result<Revision, Refusal> {
    match harness.run(Command::Restore(Box::new(step)))? {
        Answer::Done { revision } => Ok(revision),
        other => panic!("{other:?}"),
    }
}

/// Up to the last step, which is given back.
pub(super) fn begin(
    harness: &mut TablesHarness,
    saved: &SavedTables,
    copy: RestoredCopy,
) -> RestoreStep {
    let restore = run(harness, saved.begin()).unwrap();
    for step in saved.beside(restore, FeatureLevel::KNOWN) {
        run(harness, step).unwrap();
    }
    let shards = saved.shards.iter().map(|(shard, _)| (*shard, copy));
    let shards: BTreeMap<ShardId, RestoredCopy> = shards.collect();
    saved.namespaces(restore, &shards).unwrap()
}

#[test]
fn a_restored_shard_begins_with_a_failover_far_above_what_the_lost_cluster_reached() {
    for mode in [ReplicationMode::Lazy, ReplicationMode::InSync] {
        let (saved, shard) = backup(mode);
        let (mut harness, process) = empty();
        let epoch = Epoch(5);
        let last = begin(&mut harness, &saved, RestoredCopy { epoch, process });
        assert!(harness.tables.shards().is_empty());
        run(&mut harness, last).unwrap();
        let tables = &harness.tables;
        assert_eq!(faults(tables), Vec::<String>::new());
        assert!(tables.revision() > saved.revision);
        let row = tables.shard(shard).unwrap();
        let epoch = row.begun.unwrap().epoch;
        assert!(epoch >= Epoch(5 + BEYOND), "{epoch}");
        assert!(tables.has_ended(row.primary.unwrap()), "nobody acts by it");
        let promote = RowOp::Promote {
            epoch,
            promoted: process,
            last: LogPosition::new(5, 9),
            sealed: BTreeSet::from([process.copy()]),
        };
        harness.change(shard, promote).unwrap();
        let row = harness.tables.shard(shard).unwrap();
        assert_eq!((row.primary, row.open_cuts.len()), (Some(process), 0));
    }
}

#[test]
fn clients_and_bindings_go_on_and_ids_are_not_given_again() {
    let (mut saved, shard) = backup(ReplicationMode::Lazy);
    saved.owners.push((client(1), "alice".into()));
    let (mut harness, process) = empty();
    let epoch = Epoch(1);
    let last = begin(&mut harness, &saved, RestoredCopy { epoch, process });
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
    let made = harness.create("later", 1).unwrap();
    assert!(made.first_shard.0 > shard.0 + 1_000 && made.id.0 > id.0 + 1_000);
}

#[test]
fn what_was_known_last_stays_so_in_a_restore_of_an_earlier_time() {
    let (earlier, shard) = backup(ReplicationMode::Lazy);
    let mut newest = SavedTables {
        namespaces: Vec::new(),
        sessions: vec![(client(1), false), (client(2), false)],
        last_shard: ShardId(500),
        revision: Revision(earlier.revision.0 + 1_000),
        ..earlier.clone()
    };
    newest.shards[0].1.epoch = Epoch(9);
    let saved = earlier.beside_newest(newest);
    let (mut harness, process) = empty();
    let epoch = Epoch(1);
    let last = begin(&mut harness, &saved, RestoredCopy { epoch, process });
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
fn a_restore_is_refused_beside_data_after_another_one_and_after_a_restart() {
    let (saved, _) = backup(ReplicationMode::Lazy);
    let (mut harness, process) = empty();
    let copy = RestoredCopy {
        epoch: Epoch(1),
        process,
    };
    let overtaken = begin(&mut harness, &saved, copy);
    let newest = begin(&mut harness, &saved, copy);
    let why = run(&mut harness, overtaken).unwrap_err().to_string();
    assert!(why.contains("another restore"), "{why}");
    harness.register("other", 77, "b").unwrap();
    let why = run(&mut harness, newest).unwrap_err().to_string();
    assert!(why.contains("started again"), "{why}");
    assert!(harness.tables.shards().is_empty());
    harness.create("main", 1).unwrap();
    let why = run(&mut harness, saved.begin()).unwrap_err().to_string();
    assert!(why.contains("without namespaces"), "{why}");
}

#[test]
fn what_no_backup_has_is_refused_and_changes_nothing() {
    let (saved, _) = backup(ReplicationMode::Lazy);
    let (mut harness, process) = empty();
    let far = SavedTables {
        revision: Revision(u64::MAX),
        ..saved.clone()
    };
    assert!(run(&mut harness, far.begin()).is_err());
    let epoch = Epoch(1);
    let RestoreStep::Namespaces {
        restore,
        copies,
        namespaces,
    } = begin(&mut harness, &saved, RestoredCopy { epoch, process })
    else {
        panic!("the last step has the namespaces");
    };
    let (namespace, rows) = namespaces[0].clone();
    let beside = Namespace {
        id: NamespaceId(namespace.id.0 + 1),
        name: "other".to_string(),
        ..namespace.clone()
    };
    let with = |row| vec![(namespace.clone(), vec![row])];
    let step = |namespaces| RestoreStep::Namespaces {
        restore,
        copies: copies.clone(),
        namespaces,
    };
    for wrong in [
        vec![(namespace.clone(), rows.clone()), (beside, rows.clone())],
        with(RestoredRow(Epoch(u64::MAX), 0, false)),
        with(RestoredRow(epoch, 9, false)),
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
    let last = begin(&mut harness, &saved, RestoredCopy { epoch, process });
    run(&mut harness, last).unwrap();
    let shard = harness.create("deleted", 1).unwrap().first_shard;
    let place = RowOp::Place {
        primary: process,
        secondaries: Vec::new(),
    };
    harness.change(shard, place).unwrap();
    let row = harness.tables.shard(shard).unwrap();
    assert!(row.epoch > Epoch(saved.revision.0), "{row:?}");
}

/// The cluster that was restored first is lost, too, or was restored as of the wrong time. Its clients have log positions.
#[test]
fn a_backup_that_is_restored_again_begins_above_the_epochs_of_the_first_restore() {
    let (saved, shard) = backup(ReplicationMode::Lazy);
    for epoch in [Epoch(5), Epoch(BEYOND - 5)] {
        let [first, second] = [2_000, 600_000].map(|ms| {
            let (mut harness, process) = empty();
            clock(&mut harness, NOW + ms);
            let last = begin(&mut harness, &saved, RestoredCopy { epoch, process });
            run(&mut harness, last).unwrap();
            harness.tables.shard(shard).unwrap().begun.unwrap().epoch
        });
        assert!(first.0 >= epoch.0 + BEYOND, "{first}");
        assert!(second.0 > first.0 + 500, "{second} after {first}");
    }
}

/// It may know names that were bound after the backup, and nothing will ever unbind them.
#[test]
fn who_watched_the_lost_cluster_is_told_to_read_anew() {
    let (saved, _) = backup(ReplicationMode::Lazy);
    let (mut harness, process) = empty();
    let epoch = Epoch(1);
    let last = begin(&mut harness, &saved, RestoredCopy { epoch, process });
    run(&mut harness, last).unwrap();
    let tables = &harness.tables;
    // The last one is of managers that were recovered after the backup.
    for seen in [1, saved.revision.0 + 7, NOW * 100] {
        let refused = tables.changes_to_watch(Revision(seen)).err();
        let first = refused.expect("the watch would miss something").first;
        assert!(tables.changes_to_watch(Revision(first.0 - 1)).is_ok());
    }
    let read = tables.revision();
    harness.bind("svc/new", None).unwrap();
    assert_eq!(harness.tables.changes_to_watch(read).unwrap().count(), 1);
}

/// Clients of the cluster that was restored first have its revisions, and log positions of namespaces that were made there.
#[test]
fn a_backup_that_is_restored_again_gives_no_revision_and_no_first_epoch_twice() {
    let (saved, _) = backup(ReplicationMode::Lazy);
    let [first, second] = [2_000, 600_000].map(|ms| {
        let (mut harness, process) = empty();
        clock(&mut harness, NOW + ms);
        let epoch = Epoch(1);
        let last = begin(&mut harness, &saved, RestoredCopy { epoch, process });
        run(&mut harness, last).unwrap();
        harness.bind(&format!("svc/{ms}"), None).unwrap();
        let shard = harness.create("later", 1).unwrap().first_shard;
        let place = RowOp::Place {
            primary: process,
            secondaries: Vec::new(),
        };
        harness.change(shard, place).unwrap();
        (harness.tables.shard(shard).unwrap().epoch, harness.tables)
    });
    let watch = second.1.changes_to_watch(first.1.revision());
    assert!(watch.is_err(), "it would never hear of the other name");
    assert!(
        second.0.0 > first.0.0 + 500,
        "{} after {}",
        second.0,
        first.0
    );
}

/// After a restore or a recovery revisions go by the time already, and a backup that is made then has them.
#[test]
fn a_young_backup_of_a_restored_cluster_gives_no_revision_twice() {
    let restored = |saved: &SavedTables, ms| {
        let (mut harness, process) = empty();
        clock(&mut harness, NOW + ms);
        let epoch = Epoch(1);
        let last = begin(&mut harness, saved, RestoredCopy { epoch, process });
        run(&mut harness, last).unwrap();
        harness.bind(&format!("svc/{ms}"), None).unwrap();
        harness.tables
    };
    let mut tables = restored(&backup(ReplicationMode::Lazy).0, 2_000);
    for round in 1..=3 {
        let saved = tables.saved(&tables.namespaces().map(|it| it.id).collect());
        let [first, second] = [0, 600_000].map(|ms| restored(&saved, round * 1_000_000 + ms));
        let watch = second.changes_to_watch(first.revision()).is_ok();
        assert!(!watch, "it would never hear of the other name");
        tables = second;
    }
}
