//! Tests that the log is written once, that its garbage is collected, and that damaged blob files are noticed.

use super::*;
use crate::storage::database::Database;
use crate::storage::disk_space::DiskUsage;
use crate::storage::options::{MIB, Options};
use crate::storage::reclaim::Reclaimer;
use crate::storage::reclaim::log_files::{collect_garbage, compact_dropped_logs};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use understudy_proto::{ShardId, Version};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::store::{Batch, StoreChange, StoreError, Stored};
use understudy_protocol::testing::History;

const BUFFER_BYTES: usize = MIB;
const RESERVE_BYTES: u64 = MIB as u64;
const BUSY: ShardId = ShardId(5);
const QUIET: ShardId = ShardId(6);

fn try_open(dir: &Path) -> Result<Database, OpenError> {
    let options = Options {
        cache_bytes: 8 * MIB,
        write_buffer_bytes: BUFFER_BYTES,
        reserve_bytes: RESERVE_BYTES,
        ..Options::default()
    };
    Database::open(dir, &options)
}

fn open(dir: &Path) -> Database {
    let database = try_open(dir).unwrap();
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

/// Writes two shards so that each flush has 200 kB of the busy one, and 10 kB of the quiet one.
fn fill(database: &Database, flushes: u8) -> [History; 2] {
    let mut histories = [BUSY, QUIET].map(History::new);
    for history in &mut histories {
        write(database, history.shard, history.start_epoch());
    }
    for flush in 0..flushes {
        for (history, count) in histories.iter_mut().zip([20, 1]) {
            let put = |_| history.apply_put("key", vec![flush; 5_000]);
            let changes = (0..count).flat_map(put).collect();
            write(database, history.shard, changes);
        }
        assert!(database.flush_all().unwrap());
    }
    histories
}

fn compact(database: &Database) {
    assert!(database.flush_all().unwrap());
    super::compact(&database.db).unwrap();
}

fn garbage(database: &Database) -> u64 {
    let files = LogFiles::list(&database.db).blobs;
    files.iter().map(|file| file.garbage).sum()
}

fn trim(database: &Database, history: &mut History, count: usize) {
    let last = history.records.drain(..count).next_back().unwrap();
    let (generation, upto) = (0, last.position.version);
    let trim = StoreChange::TrimLog { generation, upto };
    write(database, history.shard, vec![trim]);
    compact(database);
}

fn files(dir: &Path) -> BTreeSet<PathBuf> {
    let entries = std::fs::read_dir(dir.join("store")).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    let is_blob = |path: &PathBuf| path.extension().is_some_and(|it| it == "blob");
    paths.filter(is_blob).collect()
}

fn assert_logs(database: &Database, histories: &[History]) {
    for history in histories {
        let records = database.records(history.shard, 0, Version(0), usize::MAX);
        assert!(records.unwrap() == history.records, "{}", history.shard);
    }
}

#[test]
fn compactions_rewrite_no_records_and_trims_delete_whole_files() {
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    let mut histories = fill(&database, 10);
    let written = files(dir.path());
    compact(&database);
    assert_eq!(files(dir.path()), written);
    let listed = LogFiles::list(&database.db);
    assert!(listed.blob_bytes() > 2_000_000, "{listed:?}");
    assert!(listed.table_bytes < 40_000, "{listed:?}");
    assert_logs(&database, &histories);

    for history in &mut histories {
        let count = history.records.len();
        trim(&database, history, count);
    }
    assert_eq!(files(dir.path()), BTreeSet::new());
}

#[test]
fn the_files_that_a_quiet_shard_keeps_are_collected() {
    let dir = tempfile::tempdir().unwrap();
    let database = Arc::new(open(dir.path()));
    let mut histories = fill(&database, 30);
    trim(&database, &mut histories[0], 590);
    let garbage = || garbage(&database);
    assert!(garbage() > 5_000_000);

    let reclaimer = Reclaimer::start(database.clone());
    let began = Instant::now();
    while garbage() > 3 * BUFFER_BYTES as u64 {
        assert!(began.elapsed() < Duration::from_secs(60), "{}", garbage());
        assert_logs(&database, &histories);
        std::thread::sleep(Duration::from_millis(20));
    }
    drop((reclaimer, database));
    assert_logs(&open(dir.path()), &histories);
}

#[test]
fn a_little_garbage_is_collected_only_when_space_is_low() {
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    let mut histories = fill(&database, 10);
    trim(&database, &mut histories[0], 100);
    let before = files(dir.path());
    assert!(!collect_garbage(&database, false).unwrap());
    assert_eq!(files(dir.path()), before);

    let (free, total) = (RESERVE_BYTES, 1 << 30);
    database.disk.gauge.set(DiskUsage { free, total });
    assert!(collect_garbage(&database, false).unwrap());
    // The newer files have no garbage, and stay.
    let after = files(dir.path());
    assert_eq!(before.difference(&after).count(), 5);
    assert_eq!(garbage(&database), 0);
    assert_logs(&database, &histories);

    // Later compactions move nothing.
    compact(&database);
    assert_eq!(files(dir.path()), after);
}

#[test]
fn a_collection_is_limited_by_the_bytes_that_it_moves_and_not_by_files() {
    let covered = |sizes: &[(u64, u64)]| {
        let file = |&(bytes, garbage)| BlobFile {
            number: 0,
            bytes,
            garbage,
        };
        let files = LogFiles {
            blobs: sizes.iter().map(file).collect(),
            table_bytes: 0,
        };
        (files.share_to_collect(100) * sizes.len() as f64) as usize
    };
    assert_eq!(covered(&[(25, 24); 60]), 60);
    assert_eq!(covered(&[(25, 5); 60]), 5);
    assert_eq!(covered(&[(500, 0), (25, 24)]), 1);
    assert_eq!(covered(&[(1, 0), (1, 0), (25, 24), (25, 0)]), 3);
}

#[test]
fn an_idle_store_frees_the_files_of_dropped_logs() {
    for restarts in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut database = open(dir.path());
        fill(&database, 10);
        compact(&database);
        compact_dropped_logs(&database).unwrap();
        for shard in [BUSY, QUIET] {
            write(&database, shard, vec![StoreChange::DropReplica]);
        }
        if restarts {
            assert!(database.flush_all().unwrap());
            drop(database);
            database = open(dir.path());
        }
        compact_dropped_logs(&database).unwrap();
        assert_eq!(LogFiles::list(&database.db).blob_bytes(), 0);
    }
}

#[test]
fn a_failed_compaction_of_dropped_logs_stays_due() {
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    fill(&database, 1);
    let table = database.db.table_files(Family::Log).unwrap().remove(0);
    let path = dir.path().join(format!("store{}", table.name));
    let mut contents = std::fs::read(&path).unwrap();
    contents[10] ^= 0xff;
    std::fs::write(&path, contents).unwrap();
    write(&database, QUIET, vec![StoreChange::DropReplica]);
    assert!(compact_dropped_logs(&database).is_err());
    assert!(
        database
            .has_dropped_logs
            .load(std::sync::atomic::Ordering::Relaxed)
    );
}

#[test]
fn a_missing_or_truncated_file_is_damage_at_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let histories = fill(&open(dir.path()), 3);
    let file = files(dir.path()).pop_first().unwrap();
    let contents = std::fs::read(&file).unwrap();
    let assert_damaged = |problem: &str| match try_open(dir.path()) {
        Err(OpenError::Damaged(what)) => assert!(what.contains(problem), "{what}"),
        other => panic!("{other:?}"),
    };
    std::fs::remove_file(&file).unwrap();
    assert_damaged(".blob is missing");
    std::fs::write(&file, &contents[1..]).unwrap();
    assert_damaged("bytes instead of");
    std::fs::write(&file, &contents).unwrap();
    assert_logs(&open(dir.path()), &histories);
}

#[test]
fn a_collection_never_copies_a_corrupt_run() {
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    let mut histories = fill(&database, 30);
    trim(&database, &mut histories[0], 590);
    let file = files(dir.path()).pop_first().unwrap();
    let mut contents = std::fs::read(&file).unwrap();
    // The quiet shard's run is the last in the file.
    let at = contents.len() - 100;
    contents[at] ^= 0xff;
    std::fs::write(&file, contents).unwrap();

    drop(collect_garbage(&database, false));
    assert!(file.exists());
    let read = database.records(QUIET, 0, Version(0), usize::MAX);
    assert!(matches!(read, Err(StoreError::Corrupt(_))));
    let failure = database.write_synced(std::iter::empty()).unwrap_err();
    assert_eq!(
        failure.reason,
        understudy_proto::failure::Reason::StorageCorrupt
    );
}
