//! The order of flushes on machines of every size, and flushes that do not fit on the disk.

use crate::storage::changes::{Changes, LogChange};
use crate::storage::database::Database;
use crate::storage::keys::{self, Family};
use crate::storage::options::{MIB, Options};
use rocksdb::WriteBatch;
use std::path::Path;
use std::time::{Duration, Instant};
use understudy_proto::{ShardId, Version};
use understudy_protocol::features::FeatureLevel;

const SHARD: ShardId = ShardId(5);

/// Opens a store with a journal and empty memtables.
fn open(directory: &Path, options: &Options) -> Database {
    let database = Database::open(directory, options).unwrap();
    database.raise_feature_level(FeatureLevel::KNOWN);
    database.write_synced(std::iter::empty()).unwrap();
    assert!(database.flush_all().unwrap());
    database
}

fn wait_until(condition: impl Fn() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < Duration::from_secs(60), "timed out");
        std::thread::sleep(Duration::from_micros(200));
    }
}

fn property(database: &Database, family: Family, name: &str) -> u64 {
    database.db.int_properties(name)[family as usize]
}

fn record_key(version: u64) -> Vec<u8> {
    keys::record(SHARD, 0, Version(version)).to_vec()
}

fn table_files(database: &Database) -> usize {
    let files = std::fs::read_dir(&database.disk.dir).unwrap().flatten();
    let is_table = |file: &std::fs::DirEntry| file.path().extension().is_some_and(|it| it == "sst");
    files.filter(is_table).count()
}

/// A large flush begins in the middle of a drain. A second flush, with only the checkpoint, follows while the first one
/// still runs.
#[test]
fn a_checkpoint_is_never_flushed_before_earlier_data() {
    for processors in [2, 16, 128] {
        let directory = tempfile::tempdir().unwrap();
        let options = Options {
            processors,
            ..Options::default()
        };
        let database = open(directory.path(), &options);
        let (old_checkpoint, old_files) = (
            database.syncing().flushed_checkpoint(),
            table_files(&database),
        );

        let mut piece = WriteBatch::default();
        for version in 0..50_000 {
            piece.put_cf(database.family(Family::Log), record_key(version), [7; 300]);
        }
        database.db.write_to_memory(piece, None).unwrap();
        let mut last = Changes::default();
        last.put(Family::Meta, &keys::meta(SHARD), "meta".into());
        database.sync(last, FeatureLevel::KNOWN).unwrap();
        assert!(database.flush(false).unwrap());
        wait_until(|| table_files(&database) > old_files);
        database.drain().unwrap();
        assert!(database.flush(false).unwrap());

        wait_until(|| database.syncing().flushed_checkpoint() != old_checkpoint);
        let tables = property(&database, Family::Log, "rocksdb.num-files-at-level0");
        assert_eq!(
            tables, 1,
            "the checkpoint overtook data on {processors} CPUs"
        );
    }
}

#[test]
fn every_write_that_bypasses_the_log_changes_meta() {
    let directory = tempfile::tempdir().unwrap();
    let database = open(directory.path(), &Options::default());
    let mut piece = WriteBatch::default();
    piece.put_cf(database.family(Family::Log), record_key(1), "record");
    database.db.write_to_memory(piece, None).unwrap();
    let entries = "rocksdb.num-entries-active-mem-table";
    assert_eq!(property(&database, Family::Meta, entries), 1);
}

/// The journal fills a file and requests a flush. The reclaimer, a clean stop and closing the store request one, too.
#[test]
fn no_flush_is_requested_that_does_not_fit() {
    let directory = tempfile::tempdir().unwrap();
    let options = Options {
        disk_bytes: Some(MIB as u64),
        ..Options::default()
    };
    let database = open(directory.path(), &options);
    let old_files = table_files(&database);
    for (version, bytes) in [(1, 2 * MIB), (2, 10)] {
        let mut changes = Changes::default();
        changes.change_log(
            SHARD,
            0,
            LogChange::Append(Version(version), &vec![7; bytes]),
        );
        database.sync(changes, FeatureLevel::KNOWN).unwrap();
        database.drain().unwrap();
        database.begin_flush();
    }
    assert!(!database.flush_all().unwrap());
    database.stop_background_work();
    let entries = "rocksdb.num-entries-active-mem-table";
    assert_eq!(property(&database, Family::Log, entries), 2);
    assert_eq!(table_files(&database), old_files);
    drop(database);

    let database = Database::open(directory.path(), &Options::default()).unwrap();
    let replayed = database
        .db
        .get_cf(database.family(Family::Log), record_key(2))
        .unwrap();
    assert_eq!(replayed.unwrap().len(), 10);
}
