//! Tests a store with a journal: recovery after a kill, disk usage, and detection of corruption.

use crate::machines::on_each_machine;
use crate::unreadable;
use crate::world::{Disk, SHARD, Store, UNPACKED, batch, copied, open, small};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::fs;
use std::path::Path;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::store::Stored;
use understudy_protocol::testing::History;
use understudy_store::storage::keys::{self, Family, StoreKey};
use understudy_store::storage::{Database, OpenError, Options};

on_each_machine! {
    repeated_kills_lose_nothing_across_journal_rotations,
    a_power_cut_during_flushes_loses_at_most_the_write_in_progress,
    journal_recovers_a_flush_interrupted_by_a_crash,
    an_older_version_never_meets_packed_data_during_the_rise,
}

/// A store, and the history that it must contain.
struct Journaled {
    disk: Disk,
    history: History,
    number: u64,
}

impl Journaled {
    /// The first batches go to RocksDB's write-ahead log.
    fn new() -> Journaled {
        Journaled::at(FeatureLevel::KNOWN)
    }

    fn at(level: FeatureLevel) -> Journaled {
        let (mut disk, mut history) = (Disk::new(), History::new(SHARD));
        disk.write(batch(SHARD, 1, history.start_epoch()));
        disk.database.raise_feature_level(level);
        let mut journaled = Journaled {
            disk,
            history,
            number: 1,
        };
        journaled.put(1, 10);
        journaled
    }

    /// Writes `count` rounds to a few keys.
    fn put(&mut self, count: u64, value_bytes: usize) {
        for _ in 0..count {
            self.number += 1;
            let value = vec![self.number as u8; value_bytes];
            let key = format!("k{}", self.number % 7);
            let changes = match self.number % 3 {
                0 => self.history.put(key, value),
                _ => self.history.apply_put(key, value),
            };
            self.disk.write(batch(SHARD, self.number, changes));
        }
    }

    fn killed(&self) -> tempfile::TempDir {
        copied(self.disk.dir())
    }

    fn assert_stored_in(&self, database: &Database) {
        let records = database.records(SHARD, 0, 1.into(), usize::MAX).unwrap();
        assert!(records == self.history.records, "{}", records.len());
        let objects = database.objects_after(SHARD, 0, None, usize::MAX).unwrap();
        assert!(objects.items == Vec::from_iter(self.history.objects.clone()));
        let entries = database.dedup_after(SHARD, 0, None, usize::MAX).unwrap();
        assert_eq!(entries.items.len() as u64, self.number - 1);
    }
}

fn bytes_of(dir: &Path, matches: impl Fn(&str) -> bool) -> u64 {
    let files = fs::read_dir(dir.join("store")).unwrap().flatten();
    let files = files.filter(|file| matches(file.file_name().to_str().unwrap()));
    files
        .filter_map(|file| Some(file.metadata().ok()?.len()))
        .sum()
}

fn repeated_kills_lose_nothing_across_journal_rotations() {
    let mut store = Journaled::new();
    for _ in 0..12 {
        store.put(13, 30_000);
        // Each start replays frames, and the process is killed again before it writes a new one.
        for _ in 0..2 {
            store.disk = Disk::of(store.killed());
            store.assert_stored_in(&store.disk.database);
        }
    }
    assert!(bytes_of(store.disk.dir(), |name| name.ends_with(".sst")) > 0);
}

/// The values are so large that most flushes begin in the middle of a drain, and are still running when the power fails.
fn a_power_cut_during_flushes_loses_at_most_the_write_in_progress() {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let mut store = Journaled::new();
    for _ in 0..5 {
        store.put(2, 700_000);
        let image = store.killed();
        let mut acknowledged = store.history.records.clone();
        store.put(1, 20_000);
        for name in ["store/journal.0", "store/journal.1"] {
            let written = fs::read(store.disk.dir().join(name)).unwrap();
            tear(&image.path().join(name), &written, &mut rng);
        }
        let records = open(image.path()).records(SHARD, 0, 1.into(), usize::MAX);
        let records = records.unwrap();
        if records.len() > acknowledged.len() {
            acknowledged.clone_from(&store.history.records);
        }
        assert!(records == acknowledged, "{} records", records.len());
    }
    store.assert_stored_in(&open(store.killed().path()));
}

/// Returns the format that a start reads before its replay, and whether the store has a packed frame or a run of several
/// records. Each frame must fit into one block.
fn format_and_packing(dir: &Path) -> (u32, bool) {
    let (store, names) = (dir.join("store"), Family::ALL.map(Family::name));
    let db = rocksdb::DB::open_cf_for_read_only(&Default::default(), &store, names, false).unwrap();
    let family = |family: Family| db.cf_handle(family.name()).unwrap();
    let format = db.get_cf(family(Family::Meta), keys::store(StoreKey::Format));
    let number = |bytes: &[u8]| u32::from_be_bytes(bytes[..4].try_into().unwrap());
    let mut runs = db.iterator_cf(family(Family::Log), rocksdb::IteratorMode::Start);
    let has_run = runs.any(|run| run.is_ok_and(|(_, run)| number(&run) as usize + 4 != run.len()));
    let frames = fs::read(store.join("journal.0")).unwrap();
    let has_frame = frames.chunks(4096).any(|block| block[20] != 0);
    (number(&format.unwrap().unwrap()), has_run || has_frame)
}

fn an_older_version_never_meets_packed_data_during_the_rise() {
    let mut store = Journaled::at(UNPACKED);
    store.put(3, 10);
    store.disk.database.flush_all().unwrap();
    assert_eq!(format_and_packing(store.killed().path()), (12, false));
    // Without a writer nothing is drained, so the new format is at first only in the journal.
    let mut dir = store.killed();
    for step in 0..8 {
        let database = open(dir.path());
        database.raise_feature_level(FeatureLevel::KNOWN);
        for _ in 0..2 {
            store.number += 1;
            let changes = store.history.apply_put("key", "value");
            database
                .repair(&batch(SHARD, store.number, changes))
                .unwrap();
            let image = copied(dir.path());
            let (format, is_packed) = format_and_packing(image.path());
            assert!(format >= 13 || !is_packed, "step {step}");
            let restarted = open(image.path());
            assert_eq!(restarted.feature_level(), FeatureLevel::KNOWN);
            store.assert_stored_in(&restarted);
        }
        if step == 3 {
            database.flush_all().unwrap();
        }
        let image = copied(dir.path());
        drop(database);
        dir = image;
    }
    assert_eq!(
        format_and_packing(dir.path()),
        (FeatureLevel::KNOWN.0, true)
    );
}

/// Copies some sectors of a later write into a journal file.
fn tear(path: &Path, written: &[u8], rng: &mut ChaCha8Rng) {
    let mut bytes = fs::read(path).unwrap();
    // The journal has switched to this file, after a flush that the image may not have.
    if bytes.get(..512) != written.get(..512) {
        return;
    }
    bytes.resize(written.len(), 0);
    for (old, new) in bytes.chunks_mut(512).zip(written.chunks(512)) {
        if old != new && rng.random_bool(0.97) {
            old.copy_from_slice(new);
        }
    }
    fs::write(path, bytes).unwrap();
}

/// An earlier version can leave this state: it raised the format on such a disk, and then could not write the journal.
#[test]
fn a_store_with_an_empty_journal_starts_where_direct_writes_need_large_blocks() {
    let mut store = Journaled::new();
    let dir = store.killed();
    assert_eq!(bytes_of(dir.path(), |name| name == "journal.0"), 0);
    let options = Options {
        block_bytes: Some(16 << 10),
        ..small()
    };
    let database = Database::open(dir.path(), &options).unwrap();
    for number in 3..10 {
        let changes = store.history.put("key", "value");
        database.repair(&batch(SHARD, number, changes)).unwrap();
        store.number = number;
    }
    store.assert_stored_in(&open(copied(dir.path()).path()));
}

#[test]
fn journal_files_are_reused_and_rocksdb_logs_nothing() {
    let mut store = Journaled::new();
    store.put(1_000, 30_000);
    let dir = store.disk.dir();
    let journal = bytes_of(dir, |name| name.starts_with("journal."));
    // 60 MB were written. The journal's size depends on how far flushes lagged.
    assert!(journal < 6 * small().write_buffer_bytes as u64, "{journal}");
    assert_eq!(bytes_of(dir, |name| name.ends_with(".log")), 0);
    store.assert_stored_in(&open(store.killed().path()));
}

fn damage_of(dir: &Path) -> String {
    match Database::open(dir, &small()) {
        Err(OpenError::Damaged(what)) => what,
        other => panic!("not damaged: {other:?}"),
    }
}

#[test]
fn a_journal_that_lost_its_last_frame_does_not_open_shorter() {
    let mut store = Journaled::new();
    store.put(3, 10);
    let dir = store.killed();
    let path = dir.path().join("store/journal.0");
    let mut bytes = fs::read(&path).unwrap();
    bytes[2 * 4096 + 30] ^= 1;
    fs::write(&path, &bytes).unwrap();
    assert!(damage_of(dir.path()).contains("frame 3 cannot be read"));
    assert_eq!(fs::read(&path).unwrap(), bytes, "nothing is changed");
}

/// Without the `REACHED` file, a truncated write-ahead log looks like the result of a power cut.
#[test]
fn a_store_that_lost_the_beginning_of_its_journal_does_not_open_as_an_older_one() {
    let mut store = Journaled::new();
    store.put(3, 10);
    let dir = store.killed();
    fs::remove_file(dir.path().join("store/REACHED")).unwrap();
    for file in fs::read_dir(dir.path().join("store")).unwrap() {
        let path = file.unwrap().path();
        let bytes = fs::read(&path).unwrap();
        if path.extension().is_some_and(|it| it == "log") && bytes.len() > 300 {
            fs::write(path, &bytes[..bytes.len() - 1]).unwrap();
        }
    }
    assert!(damage_of(dir.path()).contains("no checkpoint"));
}

/// A flush ends with several manifest entries, which apply atomically.
fn journal_recovers_a_flush_interrupted_by_a_crash() {
    let mut store = Journaled::new();
    store.put(5, 10);
    let before = store.killed();
    let disk = std::mem::replace(&mut store.disk, Disk::new());
    // A store flushes when it is closed.
    let after = disk.close();
    let name = fs::read_to_string(after.path().join("store/CURRENT")).unwrap();
    let manifest = Path::new("store").join(name.trim());
    let complete = fs::read(after.path().join(&manifest)).unwrap();
    let begun = fs::read(before.path().join(&manifest)).unwrap().len();
    assert!(complete.len() > begun + 200);
    for end in (begun..=complete.len()).step_by(23) {
        let left = copied(before.path());
        for file in fs::read_dir(after.path().join("store")).unwrap() {
            let file = file.unwrap();
            let to = left.path().join("store").join(file.file_name());
            if !to.exists() {
                fs::copy(file.path(), to).unwrap();
            }
        }
        fs::write(left.path().join(&manifest), &complete[..end]).unwrap();
        for _ in 0..2 {
            store.assert_stored_in(&open(left.path()));
        }
    }
}

/// The process was killed before a compaction reached the corrupt block, or before that was recorded.
#[test]
fn corrupt_block_found_by_a_compaction_at_startup_does_not_lose_the_store() {
    let mut store = Journaled::new();
    // Recording the corruption disables compactions while the journal is written.
    store.disk.database.mark_damaged("a block").unwrap();
    let dir = std::mem::replace(&mut store.disk, Disk::new()).close();
    unreadable::plant(dir.path());
    store.disk = Disk::of(dir);
    store.put(400, 1_000);
    let dir = store.killed();
    fs::remove_file(dir.path().join("store/DAMAGED")).unwrap();
    store.assert_stored_in(&open(dir.path()));
}

/// RocksDB deletes SST files that the manifest does not list, and only the journal shows that they were durable.
#[test]
fn a_store_with_a_damaged_manifest_keeps_its_tables() {
    let mut store = Journaled::new();
    // Disable compactions, so that the files listed at the start of the manifest remain.
    store.disk.database.mark_damaged("a block").unwrap();
    store.disk.reopen();
    let name = fs::read_to_string(store.disk.dir().join("store/CURRENT")).unwrap();
    let manifest = store.disk.dir().join("store").join(name.trim());
    let begun = fs::read(&manifest).unwrap().len();
    store.put(200, 30_000);
    let dir = store.disk.close();
    let mut bytes = fs::read(&manifest).unwrap();
    bytes[begun + 10] ^= 1;
    fs::write(&manifest, bytes).unwrap();
    let tables = bytes_of(dir.path(), |name| name.ends_with(".sst"));
    assert!(damage_of(dir.path()).contains("journal"));
    let kept = bytes_of(dir.path(), |name| name.contains(".sst"));
    assert!(kept >= tables, "{kept} of {tables} bytes");
}
