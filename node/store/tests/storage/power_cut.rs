//! Simulates power cuts: any unsynced page of any file may or may not have reached the disk. All synced data must
//! survive without a corruption error, and a loss of synced data must always be reported.
//!
//! The test writes the logs itself, in RocksDB's format, so that it knows which bytes were synced.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rocksdb::{DB, DBRecoveryMode, Options, WriteBatch, WriteOptions};
use std::fs;
use std::path::Path;
use tempfile::TempDir;
use understudy_store::wal::{self, RecoveryError};

const FAMILIES: [&str; 2] = ["even", "odd"];
const PAGE: usize = 4096;
const BLOCK: usize = 32 * 1024;

/// A write-ahead log and how much of it was synced.
#[derive(Clone, Default)]
struct Log {
    bytes: Vec<u8>,
    synced: usize,
}

impl Log {
    /// Appends an entry as RocksDB's `db/log_writer.cc` does.
    fn append(&mut self, mut entry: &[u8]) {
        let mut begun = false;
        loop {
            let left = BLOCK - self.bytes.len() % BLOCK;
            if left < 7 {
                self.bytes.resize(self.bytes.len() + left, 0);
                continue;
            }
            let (part, rest) = entry.split_at(entry.len().min(left - 7));
            let kind = match (begun, rest.is_empty()) {
                (false, true) => 1,
                (false, false) => 2,
                (true, false) => 3,
                (true, true) => 4,
            };
            let crc = crc32c::crc32c_append(crc32c::crc32c(&[kind]), part);
            let masked = crc.rotate_right(15).wrapping_add(0xa282_ead8);
            self.bytes.extend(masked.to_le_bytes());
            self.bytes.extend((part.len() as u16).to_le_bytes());
            self.bytes.push(kind);
            self.bytes.extend(part);
            (begun, entry) = (true, rest);
            if rest.is_empty() {
                return;
            }
        }
    }

    /// Returns a possible disk state: the synced bytes, a random subset of the other pages, and a random file length.
    fn after_power_cut(&self, rng: &mut ChaCha8Rng) -> Vec<u8> {
        let mut left = self.bytes[..self.synced].to_vec();
        let kept = rng.random_range(0.0..=1.0);
        for start in (self.synced / PAGE * PAGE..self.bytes.len()).step_by(PAGE) {
            let end = (start + PAGE).min(self.bytes.len());
            if rng.random_bool(kept) {
                left.resize(left.len().max(end), 0);
                left[start..end].copy_from_slice(&self.bytes[start..end]);
            }
        }
        let grown = rng.random_range(left.len()..=self.bytes.len());
        left.resize(grown, 0);
        left
    }
}

/// A store whose logs are written by the test.
struct Store {
    dir: TempDir,
    /// The serialized RocksDB batch of each write, without its sequence number.
    batches: Vec<Vec<u8>>,
    first: u64,
    next_file: u64,
    logs: Vec<Log>,
    written: usize,
    durable: usize,
}

const WRITES: usize = 40;

fn options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_track_and_verify_wals_in_manifest(true);
    options.set_disable_auto_compactions(true);
    options
}

fn open(dir: &Path) -> DB {
    let families = FAMILIES.map(|name| (name, options()));
    DB::open_cf_with_opts(&options(), dir, families).unwrap()
}

impl Store {
    fn new(rng: &mut ChaCha8Rng) -> Store {
        let dir = tempfile::tempdir().unwrap();
        let db = open(dir.path());
        let batches = (0..WRITES).map(|write| batch(&db, write, rng)).collect();
        let first = db.latest_sequence_number() + 1;
        drop(db);
        let numbers = fs::read_dir(dir.path()).unwrap().filter_map(|file| {
            let name = file.unwrap().file_name().into_string().unwrap();
            name.split(['-', '.'])
                .find_map(|part| part.parse::<u64>().ok())
        });
        let next_file = numbers.max().unwrap() + 1;
        Store {
            dir,
            batches,
            first,
            next_file,
            logs: vec![Log::default()],
            written: 0,
            durable: 0,
        }
    }

    /// Appends one write. With `marked` it records the last synced sequence number, as writes that are synced in groups
    /// do.
    fn write(&mut self, marked: bool) {
        let mut batch = self.batches[self.written].clone();
        let number = |write: usize| self.first + 2 * write as u64;
        batch[..8].copy_from_slice(&number(self.written).to_le_bytes());
        if marked {
            let mark = wal::mark(number(self.durable) - 1);
            let mark = [&[3, mark.len() as u8][..], &mark].concat();
            drop(batch.splice(12..12, mark));
        }
        self.logs.last_mut().unwrap().append(&batch);
        self.written += 1;
    }

    fn sync(&mut self) {
        for log in &mut self.logs {
            log.synced = log.bytes.len();
        }
        self.durable = self.written;
    }

    fn write_reached(&self, durable: usize) {
        let sequence = (self.first + 2 * durable as u64 - 1).to_be_bytes();
        let crc = crc32c::crc32c(&sequence).to_be_bytes();
        fs::write(
            self.dir.path().join("REACHED"),
            [&sequence[..], &crc].concat(),
        )
        .unwrap();
    }

    fn write_logs(&self, logs: impl Iterator<Item = Vec<u8>>) {
        for (number, bytes) in (self.next_file..).zip(logs) {
            fs::write(self.dir.path().join(format!("{number:06}.log")), bytes).unwrap();
        }
    }

    /// Opens the store as at startup, and returns the number of writes in it. Asserts that they are a prefix, and
    /// atomic.
    fn open(&self) -> Result<usize, RecoveryError> {
        let logs = wal::recover(self.dir.path())?;
        let db = open(self.dir.path());
        let _reached = logs.on_opened(db.latest_sequence_number())?;
        let holds = |write: &usize| {
            FAMILIES.map(|name| {
                let family = db.cf_handle(name).unwrap();
                db.get_cf(family, write.to_be_bytes()).unwrap().is_some()
            })
        };
        let held = (0..WRITES)
            .take_while(|write| holds(write) == [true; 2])
            .count();
        assert!((held..WRITES).all(|write| holds(&write) == [false; 2]));
        Ok(held)
    }

    /// Like `open`, and asserts that the store opens and has every synced write.
    fn open_with_all_synced(&self, seed: u64) -> usize {
        let opened = self.open();
        let held = opened.unwrap_or_else(|why| panic!("seed {seed}: {why}"));
        assert!((self.durable..=self.written).contains(&held), "seed {seed}");
        held
    }
}

fn batch(db: &DB, write: usize, rng: &mut ChaCha8Rng) -> Vec<u8> {
    let mut batch = WriteBatch::default();
    let length = match rng.random_range(0..10) {
        0 => rng.random_range(0..100_000),
        1..3 => rng.random_range(0..9_000),
        _ => rng.random_range(0..600),
    };
    let value: Vec<u8> = (0..length).map(|_| rng.random()).collect();
    for name in FAMILIES {
        batch.put_cf(db.cf_handle(name).unwrap(), write.to_be_bytes(), &value);
    }
    batch.data().to_vec()
}

/// Returns a store with random writes in one or more logs, and whether they were synced in groups.
fn written(rng: &mut ChaCha8Rng) -> (Store, bool) {
    let mut store = Store::new(rng);
    let together: bool = rng.random();
    for _ in 0..rng.random_range(2..WRITES) {
        if !together {
            store.sync();
        }
        if rng.random_bool(0.1) {
            store.logs.push(Log::default());
        }
        store.write(together);
        if together && rng.random_bool(0.2) {
            store.sync();
        }
    }
    (store, together)
}

#[test]
fn power_cut_keeps_all_synced_writes_and_is_not_corruption() {
    for seed in 0..150 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let (store, _) = written(&mut rng);
        store.write_reached(rng.random_range(0..=store.durable));
        let left: Vec<_> = store
            .logs
            .iter()
            .map(|log| log.after_power_cut(&mut rng))
            .collect();
        store.write_logs(left.into_iter());
        let held = store.open_with_all_synced(seed);
        assert_eq!(store.open().unwrap(), held, "seed {seed}: and again");
    }
}

/// In half of the cases `REACHED` is as stale as possible. Then a later write must reveal the loss.
#[test]
fn loss_of_synced_data_is_always_corruption() {
    for seed in 0..150 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let (mut store, marked) = written(&mut rng);
        store.sync();
        let pages = |(log, of): (usize, &Log)| {
            let end = of.synced;
            (0..end)
                .step_by(PAGE)
                .map(move |page| (log, page..end.min(page + PAGE)))
        };
        let pages: Vec<_> = store.logs.iter().enumerate().flat_map(pages).collect();
        match rng.random() {
            true => store.write_reached(store.durable),
            false => {
                store.write_reached(0);
                store.write(marked);
            }
        }
        let mut logs: Vec<_> = store.logs.iter().map(|log| log.bytes.clone()).collect();
        let (log, page) = pages[rng.random_range(0..pages.len())].clone();
        match rng.random() {
            true => logs[log][page].fill(0),
            false => rng.fill(&mut logs[log][page]),
        }
        store.write_logs(logs.into_iter());
        let opened = store.open();
        assert!(
            matches!(opened, Err(RecoveryError::Damaged(_))),
            "seed {seed}: {opened:?}"
        );
    }
}

/// Managers of release 558b942 synced writes in groups, with no marks and no `REACHED` file.
#[test]
fn a_store_without_a_note_may_end_in_unmarked_writes_that_were_not_synced() {
    for seed in 0..50 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut store = Store::new(&mut rng);
        for _ in 0..rng.random_range(2..WRITES) {
            store.write(false);
            if rng.random_bool(0.2) {
                store.sync();
            }
        }
        let left = store.logs[0].after_power_cut(&mut rng);
        store.write_logs(std::iter::once(left));
        store.open_with_all_synced(seed);
    }
}

/// A restart keeps the old logs and continues in a new one. The manifest is then newer than everything in the old logs.
#[test]
fn logs_of_an_earlier_start_that_lost_their_beginning_are_damage() {
    let dir = tempfile::tempdir().unwrap();
    let keeping = options().get_options_from_string("avoid_flush_during_recovery=true");
    let keeping = keeping.unwrap();
    let mut synced = WriteOptions::default();
    synced.set_sync(true);
    for writes in [0..5_u64, 5..6] {
        let logs = wal::recover(dir.path()).unwrap();
        let families = FAMILIES.map(|name| (name, options()));
        let db = DB::open_cf_with_opts(&keeping, dir.path(), families).unwrap();
        let reached = logs.on_opened(db.latest_sequence_number()).unwrap();
        for write in writes {
            let family = db.cf_handle(FAMILIES[0]).unwrap();
            db.put_cf_opt(family, write.to_be_bytes(), "x", &synced)
                .unwrap();
            reached.write(db.latest_sequence_number());
        }
    }
    let files = fs::read_dir(dir.path()).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    let first = names.filter(|name| name.ends_with(".log")).min().unwrap();
    let intact = fs::read(dir.path().join(&first)).unwrap();
    assert!(wal::recover(copied(dir.path()).path()).is_ok());
    for lost in [1, intact.len()] {
        let copy = copied(dir.path());
        let mut log = intact.clone();
        log[..lost].fill(0xaa);
        fs::write(copy.path().join(&first), log).unwrap();
        let repaired = wal::recover(copy.path());
        assert!(
            matches!(repaired, Err(RecoveryError::Damaged(_))),
            "{repaired:?}"
        );
    }
}

/// Each flush adds an edit to the manifest. A power cut can tear an edit that crosses a page boundary.
#[test]
fn torn_last_manifest_edit_is_truncated_and_recovered_from_the_logs() {
    let live = tempfile::tempdir().unwrap();
    let db = open(live.path());
    let mut torn = 0;
    for write in 0..60_usize {
        for name in FAMILIES {
            db.put_cf(db.cf_handle(name).unwrap(), write.to_be_bytes(), "x")
                .unwrap();
        }
        db.flush_wal(true).unwrap();
        let before = copied(live.path());
        let name = fs::read_to_string(live.path().join("CURRENT")).unwrap();
        let name = name.trim_end();
        let old = fs::read(live.path().join(name)).unwrap();
        db.flush_cf(db.cf_handle("even").unwrap()).unwrap();
        let new = fs::read(live.path().join(name)).unwrap();
        let boundary = new.len() / PAGE * PAGE;
        if boundary <= old.len() {
            continue;
        }
        torn += 1;
        for first_kept in [true, false] {
            let image = copied(before.path());
            let mut manifest = new.clone();
            match first_kept {
                true => manifest[boundary..].fill(0),
                false => manifest[old.len()..boundary].fill(0),
            }
            fs::write(image.path().join(name), manifest).unwrap();
            let logs = wal::recover(image.path()).unwrap();
            let opened = open(image.path());
            logs.on_opened(opened.latest_sequence_number()).unwrap();
            for name in FAMILIES {
                let family = opened.cf_handle(name).unwrap();
                let all =
                    (0..=write).all(|w| opened.get_cf(family, w.to_be_bytes()).unwrap().is_some());
                assert!(all, "{name} after {write}");
            }
        }
    }
    assert!(torn > 1);
}

fn copied(dir: &Path) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    for file in fs::read_dir(dir).unwrap() {
        let from = file.unwrap().path();
        fs::copy(&from, copy.path().join(from.file_name().unwrap())).unwrap();
    }
    copy
}
