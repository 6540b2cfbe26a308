//! Tests that deleted data leaves the disk without further writes, and that little is rewritten in vain.

use super::*;
use crate::storage::changes::Changes;
use crate::storage::disk_space::DiskUsage;
use crate::storage::keys::{self, Family};
use crate::storage::options::{MIB, Options};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use understudy_proto::failure::Reason;
use understudy_proto::{ShardId, Version};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::request::Op;
use understudy_protocol::store::{Batch, StoreChange, Stored};
use understudy_protocol::testing::History;

const SHARD: ShardId = ShardId(5);
const OBJECTS: u32 = 1_200;

fn open(dir: &Path) -> Database {
    let options = Options {
        write_buffer_bytes: 16 * MIB,
        reserve_bytes: MIB as u64,
        ..Options::default()
    };
    let mut database = Database::open(dir, &options).unwrap();
    // Jobs get several steps.
    database.compaction_bytes = MIB as u64;
    database.raise_feature_level(FeatureLevel::KNOWN);
    database.write_synced(std::iter::empty()).unwrap();
    database
}

fn write(database: &Database, shard: ShardId, changes: Vec<StoreChange>) {
    let batch = Batch {
        shard,
        number: 1,
        changes,
    };
    database.repair(&batch).unwrap();
}

fn key(number: u32) -> Vec<u8> {
    keys::object(SHARD, 0, &number.to_be_bytes())
}

/// Opens a store with 12 MB of incompressible objects in its last level.
fn filled(dir: &Path) -> Database {
    let (database, mut changes) = (open(dir), Changes::default());
    let mut value = vec![0; 10_000];
    ChaCha8Rng::seed_from_u64(1).fill_bytes(&mut value);
    for number in 0..OBJECTS {
        changes.put(Family::Objects, &key(number), value.clone().into());
    }
    database.sync(changes, FeatureLevel::KNOWN).unwrap();
    assert!(database.flush_all().unwrap());
    database.db.rewrite(Family::Objects, None, None).unwrap();
    assert!(object_bytes(&database) > 12_000_000);
    database
}

fn delete(database: &Database, numbers: Range<u32>) {
    let delete = |number: u32| StoreChange::PutObject {
        generation: 0,
        key: number.to_be_bytes().to_vec().into(),
        object: None,
    };
    write(database, SHARD, numbers.map(delete).collect());
}

fn object_bytes(database: &Database) -> u64 {
    let name = "rocksdb.live-sst-files-size";
    database.db.int_property(Family::Objects, name)
}

/// Runs a reclaimer for this simulated time, with the probes that an idle node writes.
fn pass_seconds(database: &Database, seconds: u64) {
    let start = Instant::now();
    let mut schedule = Schedule::new(database, start);
    for second in 0..seconds {
        database.write_synced(std::iter::empty()).unwrap();
        schedule.tick(&|| start + Duration::from_secs(second), &|| false);
    }
}

#[test]
fn a_quiet_store_frees_deleted_objects_and_its_journal() {
    for restarts in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut database = filled(dir.path());
        delete(&database, 12..OBJECTS);
        if restarts {
            assert!(database.flush_all().unwrap());
            drop(database);
            database = open(dir.path());
        }
        pass_seconds(&database, 40);
        assert!(object_bytes(&database) < 200_000);
        // If RocksDB has compacted by itself, the journal is shrunk only after a long pause.
        pass_seconds(&database, 100);
        assert!(database.disk.logs_bytes() < low_space::LOGS_BYTES_MIN);
        for number in 0..OBJECTS {
            let value = database.get(Family::Objects, &key(number)).unwrap();
            assert_eq!(value.is_some(), number < 12);
        }
    }
}

#[test]
fn the_journal_keeps_its_space_during_a_short_pause() {
    let dir = tempfile::tempdir().unwrap();
    let database = filled(dir.path());
    pass_seconds(&database, 40);
    assert!(database.disk.logs_bytes() > low_space::LOGS_BYTES_MIN);
    pass_seconds(&database, 100);
    assert!(database.disk.logs_bytes() < low_space::LOGS_BYTES_MIN);
}

#[test]
fn a_quiet_store_frees_a_dropped_replica() {
    let dir = tempfile::tempdir().unwrap();
    let database = filled(dir.path());
    write(&database, SHARD, vec![StoreChange::DropReplica]);
    // A job that does not run to its end leaves its ranges to the next one.
    let abandoned = QuietPlanner::default().check(&database, QUIET_INTERVAL);
    assert!(abandoned.unwrap().is_some());
    pass_seconds(&database, 20);
    assert_eq!(database.dead.cleared(Family::Objects), []);
    assert_eq!(object_bytes(&database), 0);
}

#[test]
fn a_few_deletions_cause_a_compaction_only_after_a_long_time() {
    let dir = tempfile::tempdir().unwrap();
    let database = filled(dir.path());
    delete(&database, 0..10);
    let before = object_bytes(&database);
    pass_seconds(&database, 30);
    assert!(object_bytes(&database) >= before);
    pass_seconds(&database, 200);
    assert!(object_bytes(&database) < before);
}

/// A store that is written with records, as by a primary, and its reclaimer's planner.
struct Logged {
    database: Database,
    history: History,
    planner: QuietPlanner,
    rng: ChaCha8Rng,
}

impl Logged {
    fn new(dir: &Path) -> Logged {
        let (database, mut history) = (open(dir), History::new(SHARD));
        write(&database, SHARD, history.start_epoch());
        Logged {
            database,
            history,
            planner: QuietPlanner::default(),
            rng: ChaCha8Rng::seed_from_u64(1),
        }
    }

    fn put(&mut self, numbers: Range<u32>, bytes: usize) {
        let mut changes = Vec::new();
        for number in numbers {
            let mut value = vec![0; bytes];
            self.rng.fill_bytes(&mut value);
            changes.extend(self.history.put(format!("k{number}"), value));
        }
        write(&self.database, SHARD, changes);
        assert!(self.database.flush_all().unwrap());
    }

    fn delete(&mut self, numbers: Range<u32>) {
        let keys = numbers.map(|number| format!("k{number}").into());
        let ops = keys.map(|key| Op::Delete { key }).collect();
        write(&self.database, SHARD, self.history.run(ops, Vec::new()));
    }

    /// Lets the planner check this often. Returns whether its jobs compacted the objects.
    fn compacts_within(&mut self, checks: usize) -> bool {
        assert!(self.database.flush_all().unwrap());
        let before = object_files(&self.database);
        for _ in 0..checks {
            let job = self.planner.check(&self.database, QUIET_INTERVAL).unwrap();
            if let Some(job) = job {
                finish(job, &self.database);
                self.planner.on_job_finished(&self.database);
            }
        }
        !before.is_subset(&object_files(&self.database))
    }
}

fn finish(mut job: Job, database: &Database) {
    while job.advance(database).unwrap().is_some() {}
}

fn object_files(database: &Database) -> BTreeSet<String> {
    let files = database.db.table_files(Family::Objects).unwrap();
    files.into_iter().map(|file| file.name).collect()
}

#[test]
fn neither_inserts_nor_earlier_idle_time_pay_for_a_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Logged::new(dir.path());
    store.put(0..100, 40_000);
    assert!(!store.compacts_within(50));
    store.put(100..200, 40_000);
    store.delete(0..3);
    assert!(!store.compacts_within(3));
    assert!(store.compacts_within(10));
    // No credit is left for a second compaction.
    store.delete(3..4);
    assert!(!store.compacts_within(3));
}

#[test]
fn deletions_count_with_their_own_size() {
    for deletes_large in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut store = Logged::new(dir.path());
        store.put(0..10, 500_000);
        store.put(10..500, 10);
        assert!(!store.compacts_within(1));
        store.delete(if deletes_large { 0..8 } else { 10..500 });
        assert_eq!(store.compacts_within(2), deletes_large);
    }
}

#[test]
fn deletions_keep_their_size_if_a_job_fails() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Logged::new(dir.path());
    store.put(0..10, 500_000);
    store.put(10..500, 10);
    assert!(!store.compacts_within(1));
    store.delete(0..8);
    assert!(store.database.flush_all().unwrap());
    let abandoned = store.planner.check(&store.database, QUIET_INTERVAL);
    assert!(abandoned.unwrap().is_some());
    assert!(store.compacts_within(1));
}

#[test]
fn an_automatic_job_leaves_out_the_parts_without_deletions() {
    let dir = tempfile::tempdir().unwrap();
    let database = filled(dir.path());
    let small = [("target_file_size_base", "1048576")];
    let family = database.family(Family::Objects);
    database.db.set_options_cf(family, &small).unwrap();
    database.db.rewrite(Family::Objects, None, None).unwrap();
    let before = object_files(&database);
    delete(&database, 0..100);
    let job = Job::of_deletions(&database, &[Family::Objects]).unwrap();
    finish(job, &database);
    assert!(object_bytes(&database) < 11_200_000);
    let kept = before.intersection(&object_files(&database)).count();
    assert!(kept >= before.len() / 2, "{kept} of {}", before.len());
}

#[test]
fn a_requested_compaction_frees_even_a_little() {
    let dir = tempfile::tempdir().unwrap();
    let database = filled(dir.path());
    let mut history = History::new(ShardId(6));
    let mut changes = history.start_epoch();
    changes.extend((0..10).flat_map(|n| history.put(format!("k{n}"), vec![n; 20_000])));
    write(&database, history.shard, changes);
    assert!(database.flush_all().unwrap());
    let blob_bytes = || crate::storage::blobs::LogFiles::list(&database.db).blob_bytes();
    let before = blob_bytes();
    let (generation, upto) = (0, Version(3));
    let trim = StoreChange::TrimLog { generation, upto };
    write(&database, history.shard, vec![trim]);
    delete(&database, 0..50);

    let run = database.compactions.request();
    assert_eq!(database.compactions.request(), run);
    assert_eq!(database.compactions.result(run), None);
    assert!(!database.compactions.is_known(run + 1));
    pass_seconds(&database, 30);
    assert_eq!(database.compactions.result(run), Some(Ok(())));
    assert!(object_bytes(&database) < 11_700_000);
    assert!(blob_bytes() <= before - 40_000);
    let records = database.records(history.shard, 0, Version(4), usize::MAX);
    assert!(records.unwrap() == history.records[3..]);
}

#[test]
fn a_requested_compaction_is_refused_on_a_damaged_store_or_a_full_disk() {
    for reason in [Reason::StorageCorrupt, Reason::StorageFull] {
        let dir = tempfile::tempdir().unwrap();
        let mut database = open(dir.path());
        match reason {
            Reason::StorageFull => {
                database.disk = crate::storage::disk_space::Disk::new(
                    &database.disk.dir,
                    &Options {
                        disk_bytes: Some(1),
                        ..Options::default()
                    },
                )
            }
            _ => database.damage = Some("a block".into()),
        }
        let run = database.compactions.request();
        pass_seconds(&database, 2);
        let result = database.compactions.result(run).unwrap();
        assert_eq!(result.unwrap_err().reason, reason);
    }
}

#[test]
fn a_rewrite_reaches_the_files_behind_those_with_deletions() {
    let dir = tempfile::tempdir().unwrap();
    let database = filled(dir.path());
    let small = [
        ("target_file_size_base", "262144"),
        ("max_compaction_bytes", "2097152"),
    ];
    database
        .db
        .set_options_cf(database.family(Family::Objects), &small)
        .unwrap();
    database.db.rewrite(Family::Objects, None, None).unwrap();
    delete(&database, 0..1);
    delete(&database, 600..601);
    assert!(database.flush_all().unwrap());
    assert_eq!(database.db.rewrite(Family::Objects, None, None), Ok(()));
}

#[test]
fn a_rest_ends_when_the_disk_fills() {
    let dir = tempfile::tempdir().unwrap();
    let database = filled(dir.path());
    delete(&database, 12..OBJECTS);
    let now = Instant::now();
    let mut schedule = Schedule::new(&database, now);
    schedule.rest_until = now + Duration::from_secs(3_600);
    schedule.tick(&|| now, &|| false);
    assert!(object_bytes(&database) > 12_000_000);

    let (free, total) = (MIB as u64, 1 << 30);
    database.disk.gauge.set(DiskUsage { free, total });
    schedule.tick(&|| now, &|| false);
    assert!(object_bytes(&database) < 200_000);
}

#[test]
fn a_small_family_is_compacted_although_the_largest_compaction_would_not_fit() {
    let dir = tempfile::tempdir().unwrap();
    let mut database = filled(dir.path());
    database.compaction_bytes = 1 << 60;
    let mut changes = Changes::default();
    (0..OBJECTS).for_each(|number| changes.delete(Family::Objects, &key(number)));
    database.sync(changes, FeatureLevel::KNOWN).unwrap();
    database
        .dead
        .add(Family::Objects, keys::starting_with(&keys::meta(SHARD)));
    low_space::reclaim(&database, &|| false).unwrap();
    assert!(object_bytes(&database) < 1_000_000);
}

#[test]
fn the_manifest_is_replaced_when_it_has_grown() {
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    let current = || std::fs::read(dir.path().join("store/CURRENT")).unwrap();
    // The manifest names the first and the last key of each file.
    let (first, key) = (current(), keys::object(SHARD, 0, &[7; 4_000]));
    for round in 0..60 {
        let mut changes = Changes::default();
        changes.put(Family::Objects, &key, vec![round].into());
        database.sync(changes, FeatureLevel::KNOWN).unwrap();
        database.flush_all().unwrap();
    }
    assert_ne!(current(), first);
    drop(database);
    assert_eq!(
        open(dir.path())
            .find(Family::Objects, &key)
            .unwrap()
            .unwrap()[..],
        [59]
    );
}
