//! Tests corrupt, foreign and locked stores. Each must give an error that names the problem, and never panic or
//! silently lose data.

use crate::unreadable;
use crate::world::{Disk, Killed, KilledUnpacked, SHARD, Store, batch, copied, open, puts, small};
use bytes::Bytes;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use understudy_proto::failure::Reason;
use understudy_proto::{ClientId, LogPosition, RequestId, Sequence, Version};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::lost_outcomes::LOST_OUTCOMES;
use understudy_protocol::store::{StoreChange, StoreError, Stored};
use understudy_protocol::testing::{MemoryStore, Part};
use understudy_store::storage::keys::{self, Family, StoreKey};
use understudy_store::storage::{Database, OpenError, State, WriteFailure};

/// Opens the store directly with RocksDB, bypassing `Database`.
fn raw(dir: &Path, act: impl FnOnce(&rocksdb::DB)) {
    let names = Family::ALL.map(Family::name);
    let options = rocksdb::Options::default();
    act(&rocksdb::DB::open_cf(&options, dir.join("store"), names).unwrap());
}

/// A closed store with ten puts, the last of which was moved to the orphan log.
fn filled() -> tempfile::TempDir {
    let mut disk = Disk::new();
    fill(&mut disk);
    disk.close()
}

fn fill<S: Store>(store: &mut S) {
    let (history, batches) = puts(SHARD, 10);
    for batch in batches {
        store.write(batch);
    }
    let record = history.records[10].clone();
    let undo = crate::world::undo(&record);
    store.write(crate::world::batch(SHARD, 12, vec![undo]));
}

fn id() -> RequestId {
    RequestId {
        client: ClientId(u128::from(SHARD.0) + 1),
        sequence: Sequence(3),
    }
}

/// One stored value per column family: its RocksDB key, and its name in the in-memory store.
fn sample_values() -> Vec<(Family, Vec<u8>, Part)> {
    let orphan = LogPosition::new(1, 11);
    vec![
        (
            Family::Objects,
            keys::object(SHARD, 0, b"k3"),
            Part::Object(0, Bytes::from_static(b"k3")),
        ),
        (
            Family::Log,
            keys::record(SHARD, 0, Version(10)).to_vec(),
            Part::Record(0, Version(10)),
        ),
        (
            Family::Dedup,
            keys::dedup(SHARD, 0, id()).to_vec(),
            Part::Dedup(0, id()),
        ),
        (
            Family::Orphans,
            keys::orphan(SHARD, orphan).to_vec(),
            Part::Orphan(orphan),
        ),
        (Family::Meta, keys::meta(SHARD).to_vec(), Part::Meta),
    ]
}

/// Runs every read that touches the family's sample value: point lookups and scans.
fn reads<S: Stored>(
    store: &S,
    family: Family,
    open_shard: impl FnOnce() -> Result<(), StoreError>,
    orphans: impl FnOnce() -> Result<(), StoreError>,
) -> Vec<Result<(), StoreError>> {
    match family {
        Family::Objects => vec![
            store.object(SHARD, 0, b"k3").map(drop),
            store.objects_after(SHARD, 0, None, usize::MAX).map(drop),
        ],
        Family::Log => vec![
            store.record(SHARD, 0, Version(10)).map(drop),
            store.records(SHARD, 0, Version(1), usize::MAX).map(drop),
            open_shard(),
        ],
        Family::Dedup => vec![
            store.dedup(SHARD, 0, id()).map(drop),
            store.dedup_after(SHARD, 0, None, usize::MAX).map(drop),
        ],
        Family::Orphans => vec![orphans()],
        Family::Meta => vec![open_shard()],
    }
}

/// Invalid encodings.
const GARBAGE: [&[u8]; 5] = [b"", b"\x01", b"\x02garbage", &[0xff; 40], &[0; 40]];

#[test]
fn garbage_values_are_corruption_in_every_family() {
    for garbage in GARBAGE {
        for (family, key, _) in sample_values() {
            let dir = filled();
            raw(dir.path(), |db| {
                db.put_cf(db.cf_handle(family.name()).unwrap(), &key, garbage)
                    .unwrap();
            });
            let database = open(dir.path());
            let open_shard = || database.open_shard(SHARD).map(drop);
            let orphans = || database.orphans(SHARD, None, usize::MAX).map(drop);
            for read in reads(&*database, family, open_shard, orphans) {
                let Err(StoreError::Corrupt(what)) = read else {
                    panic!("{family:?} {garbage:?}: {read:?}");
                };
                assert!(what.starts_with(family.name()), "{what}");
            }
        }
    }
}

#[test]
fn garbage_values_are_corruption_in_the_memory_store() {
    for garbage in GARBAGE {
        for (family, _, part) in sample_values() {
            let mut store = MemoryStore::new();
            fill(&mut store);
            assert!(store.damage(SHARD, &part, |bytes| *bytes = garbage.to_vec()));
            let mut opened = store.clone();
            let open_shard = || opened.open_shard(SHARD).map(drop);
            let orphans = || store.orphans(SHARD, None, usize::MAX).map(drop);
            for read in reads(&store, family, open_shard, orphans) {
                assert!(matches!(read, Err(StoreError::Corrupt(_))), "{family:?}");
            }
        }
    }
}

#[test]
fn garbage_keys_are_corruption_and_not_skipped() {
    let prefix = keys::object(SHARD, 0, b"");
    for (family, key) in [
        (Family::Log, [&prefix[..], b"short"].concat()),
        (Family::Dedup, [&prefix[..], b"short"].concat()),
        (Family::Orphans, [&prefix[..8], b"short"].concat()),
    ] {
        let dir = filled();
        raw(dir.path(), |db| {
            db.put_cf(db.cf_handle(family.name()).unwrap(), &key, b"x")
                .unwrap();
        });
        let database = open(dir.path());
        let found = match family {
            Family::Log => database.records(SHARD, 0, Version(0), usize::MAX).map(drop),
            Family::Dedup => database.dedup_after(SHARD, 0, None, usize::MAX).map(drop),
            _ => database.orphans(SHARD, None, usize::MAX).map(drop),
        };
        assert!(matches!(found, Err(StoreError::Corrupt(_))), "{family:?}");
    }
    let dir = filled();
    raw(dir.path(), |db| {
        db.put_cf(db.cf_handle("meta").unwrap(), b"x", b"x")
            .unwrap();
    });
    assert!(open(dir.path()).shards().is_err());
}

#[test]
fn missing_record_is_corruption_and_not_the_end_of_the_log() {
    let dir = filled();
    raw(dir.path(), |db| {
        let key = keys::record(SHARD, 0, Version(4));
        db.delete_cf(db.cf_handle("log").unwrap(), key).unwrap();
    });
    let database = open(dir.path());
    let records = database.records(SHARD, 0, Version(1), usize::MAX);
    assert!(matches!(records, Err(StoreError::Corrupt(_))));
}

/// A corrupt replica may be the only one and keep serving. A request whose dedup entry is lost would run again.
#[test]
fn corrupt_record_does_not_lose_other_dedup_entries() {
    let mut killed = KilledUnpacked::new();
    for batch in puts(SHARD, 10).1 {
        killed.write(batch);
    }
    // Closing moves the data from the journal into RocksDB's files.
    let closed = killed.0.close();
    for (versions, vanish) in [(4..=4, false), (2..=6, false), (4..=5, true)] {
        let dir = copied(closed.path());
        raw(dir.path(), |db| {
            let log = db.cf_handle("log").unwrap();
            for version in versions.clone() {
                let key = keys::record(SHARD, 0, Version(version));
                match vanish {
                    true => db.delete_cf(log, key).unwrap(),
                    false => db.put_cf(log, key, b"\x02garbage").unwrap(),
                }
            }
        });
        let database = open(dir.path());
        assert!(database.log_damage(SHARD).is_some());
        let known = database.dedup_after(SHARD, 0, None, usize::MAX).unwrap();
        assert_eq!(known.items[0].0, LOST_OUTCOMES);
        let known = known.items[1..]
            .iter()
            .map(|(_, entry)| entry.position.version.0);
        let readable = (2..=11).filter(|version| !versions.contains(version));
        assert_eq!(known.collect::<Vec<_>>(), readable.collect::<Vec<_>>());
    }
}

#[test]
fn a_corrupt_record_in_a_run_hides_no_other_record() {
    let (mut killed, (history, batches)) = (Killed::new(), puts(SHARD, 10));
    batches.into_iter().for_each(|batch| killed.write(batch));
    let dir = killed.0.close();
    raw(dir.path(), |db| {
        let log = db.cf_handle("log").unwrap();
        // The first record came with the rise of the level, and has its own key.
        let key = keys::record(SHARD, 0, Version(2));
        let mut run = db.get_cf(log, key).unwrap().unwrap();
        let before = history.records[1..4].iter().map(|it| it.bytes.len());
        run[before.sum::<usize>() + 40] ^= 1;
        db.put_cf(log, key, run).unwrap();
    });
    let database = open(dir.path());
    assert!(database.log_damage(SHARD).is_some());
    for record in &history.records {
        match database.record(SHARD, 0, record.position.version) {
            Err(StoreError::Corrupt(_)) => assert_eq!(record.position.version, Version(5)),
            read => assert_eq!(read, Ok(Some(record.clone()))),
        }
    }
    let known = database.dedup_after(SHARD, 0, None, usize::MAX).unwrap();
    assert_eq!(
        (known.items[0].0, known.items[1..].len()),
        (LOST_OUTCOMES, 9)
    );
}

#[test]
fn an_orphan_of_another_shard_is_damage() {
    let dir = filled();
    let key = |shard| keys::orphan(shard, LogPosition::new(1, 11));
    let other = understudy_proto::ShardId(SHARD.0 + 1);
    raw(dir.path(), |db| {
        let orphans = db.cf_handle("orphans").unwrap();
        let value = db.get_cf(orphans, key(SHARD)).unwrap().unwrap();
        db.put_cf(orphans, key(other), value).unwrap();
    });
    let found = open(dir.path()).orphans(other, None, usize::MAX);
    assert!(matches!(found, Err(StoreError::Corrupt(_))));
}

#[test]
fn a_damaged_block_is_an_error_for_every_read_that_needs_it() {
    for family in Family::ALL {
        let dir = filled();
        damage_first_blocks(dir.path(), family);
        let database = match (family, Database::open(dir.path(), &small())) {
            // Opening reads all metadata.
            (Family::Meta, Err(OpenError::Damaged(_))) => continue,
            (_, opened) => opened.unwrap(),
        };
        let reads = match family {
            Family::Objects => vec![
                database.object(SHARD, 0, b"k3").map(drop),
                database.objects_after(SHARD, 0, None, usize::MAX).map(drop),
            ],
            Family::Log => vec![database.records(SHARD, 0, Version(1), usize::MAX).map(drop)],
            Family::Dedup => vec![database.dedup_after(SHARD, 0, None, usize::MAX).map(drop)],
            Family::Orphans => vec![database.orphans(SHARD, None, usize::MAX).map(drop)],
            Family::Meta => panic!("a store with corrupt metadata was opened"),
        };
        for read in reads {
            assert!(
                matches!(read, Err(StoreError::Corrupt(_))),
                "{}: {read:?}",
                family.name()
            );
        }
    }
}

/// Corrupts the first data block in each of the family's files.
fn damage_first_blocks(dir: &Path, family: Family) {
    let mut files = Vec::new();
    raw(dir, |db| {
        db.flush_cf(db.cf_handle(family.name()).unwrap()).unwrap();
        files = db.live_files().unwrap();
    });
    files.retain(|file| file.column_family_name == family.name());
    assert!(!files.is_empty(), "{} has no file", family.name());
    for file in files {
        let path = dir.join("store").join(file.name.trim_start_matches('/'));
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[20] ^= 0xff;
        std::fs::write(&path, bytes).unwrap();
    }
}

/// Probes until RocksDB rejects writes, and returns the writer's failure.
fn wait_for_failure(disk: &Disk) -> WriteFailure {
    let until = Instant::now() + Duration::from_secs(30);
    loop {
        disk.node.writer.probe();
        // RocksDB's compaction reaches the block in the background.
        let _ = disk.node.reports.recv_timeout(Duration::from_millis(20));
        match disk.node.writer.state() {
            State::Failed(failure) => return failure,
            state => assert!(Instant::now() < until, "{state:?}"),
        }
    }
}

#[test]
fn store_accepts_writes_again_once_a_corrupt_block_is_recorded() {
    let dir = filled();
    unreadable::plant(dir.path());
    let disk = Disk::of(dir);
    let failure = wait_for_failure(&disk);
    assert_eq!(failure.reason, Reason::StorageCorrupt, "{failure}");
    assert_eq!(disk.database.damage(), None);
    disk.database.mark_damaged(&failure.message).unwrap();

    let mut disk = Disk::of(disk.close());
    assert_eq!(disk.database.damage(), Some(failure.message.trim()));
    let (mut history, _) = puts(SHARD, 9);
    let changes = history.put("k11", "later");
    let put = changes
        .into_iter()
        .filter(|change| matches!(change, StoreChange::PutObject { .. }));
    disk.write(batch(SHARD, 1, put.collect()));
    assert!(disk.database.object(SHARD, 0, b"k11").unwrap().is_some());
    assert_eq!(disk.node.writer.state(), State::Writing);
    let left = disk.database.backlog().files;
    assert!(left >= unreadable::TABLES, "they are left alone: {left}");
}

fn tables(dir: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(dir.join("store")).unwrap();
    let is_table = |path: &PathBuf| path.extension().is_some_and(|e| e == "sst");
    files.map(|f| f.unwrap().path()).filter(is_table).collect()
}

fn corruption_error(dir: &Path) -> String {
    match Database::open(dir, &small()) {
        Err(OpenError::Damaged(what)) => what,
        other => panic!("not damaged: {other:?}"),
    }
}

#[test]
fn store_with_missing_parts_is_never_treated_as_new() {
    let dir = filled();
    std::fs::remove_file(dir.path().join("store/CURRENT")).unwrap();
    corruption_error(dir.path());

    let dir = filled();
    raw(dir.path(), |db| {
        db.flush_cf(db.cf_handle("objects").unwrap()).unwrap()
    });
    std::fs::remove_file(&tables(dir.path())[0]).unwrap();
    corruption_error(dir.path());

    let dir = filled();
    let names = Family::ALL.map(Family::name);
    let options = rocksdb::Options::default();
    let mut db = rocksdb::DB::open_cf(&options, dir.path().join("store"), names).unwrap();
    db.drop_cf("dedup").unwrap();
    drop(db);
    assert!(corruption_error(dir.path()).contains("families"));

    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("store")).unwrap();
    let opened = Database::open(dir.path(), &small());
    assert!(
        matches!(&opened, Err(OpenError::Io(why)) if why.contains("volume")),
        "{opened:?}"
    );
}

#[test]
fn store_that_is_set_aside_is_replaced_by_an_empty_one() {
    let dir = filled();
    std::fs::remove_file(dir.path().join("store/CURRENT")).unwrap();
    let path = Database::set_aside(dir.path()).unwrap();
    assert!(path.ends_with("store.damaged-1") && path.exists());
    assert_eq!(open(dir.path()).shards(), Ok(vec![]));
}

#[test]
fn a_store_of_a_later_format_is_refused() {
    let dir = filled();
    let later = FeatureLevel::KNOWN.0 + 1;
    raw(dir.path(), |db| {
        let meta = db.cf_handle("meta").unwrap();
        db.put_cf(meta, keys::store(StoreKey::Format), later.to_be_bytes())
            .unwrap();
    });
    let error = Database::open(dir.path(), &small()).unwrap_err();
    assert!(
        matches!(error, OpenError::Format { found } if found == later),
        "{error}"
    );
}

#[test]
fn interrupted_store_creation_starts_over() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("store.creating")).unwrap();
    std::fs::write(dir.path().join("store.creating/IDENTITY"), "half").unwrap();
    assert_eq!(open(dir.path()).shards(), Ok(vec![]));
    assert!(!dir.path().join("store.creating").exists());
}

#[test]
fn a_dir_belongs_to_one_process() {
    let disk = Disk::new();
    let error = Database::open(disk.dir(), &small()).unwrap_err();
    let pid = format!("pid {}", std::process::id());
    assert!(matches!(error, OpenError::Locked { .. }));
    assert!(error.to_string().contains(&pid), "{error}");
    let dir = disk.close();
    drop(open(dir.path()));
}
