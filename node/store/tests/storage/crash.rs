//! Tests process crashes at every stage of a write round, and torn write-ahead logs. Batches reported as durable must
//! survive, each batch is atomic, and only the newest batches may be lost.

use crate::machines::{on_each_machine, processors, set_processors};
use crate::world::{Disk, SHARD, Store, UNPACKED, batch, contents, copied, open, puts, small};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::store::Stored;
use understudy_store::storage::{Database, Hook, Stage};

const STAGES: [Stage; 4] = [
    Stage::Taken,
    Stage::Writing,
    Stage::Written,
    Stage::Reported,
];
/// The child process's instructions: the stage and round at which it aborts, the feature level, the processor count and
/// the directory.
const CHILD: &str = "UNDERSTUDY_TEST_STORAGE_CHILD";
const BATCHES: u64 = 6;

on_each_machine! {
    crash_at_any_stage_leaves_only_complete_batches,
    a_torn_end_of_the_log_loses_only_batches_that_were_not_complete,
    pages_of_the_last_batch_may_reach_the_disk_in_any_order,
}

fn crash_at_any_stage_leaves_only_complete_batches() {
    if let Ok(instructions) = std::env::var(CHILD) {
        return run_child(&instructions);
    }
    let this_test = std::thread::current();
    let levels = [FeatureLevel::RELEASED, UNPACKED, FeatureLevel::KNOWN];
    for (level, round) in levels
        .into_iter()
        .flat_map(|it| [(it, 1), (it, 2), (it, 6)])
    {
        for (at, stage) in STAGES.into_iter().enumerate() {
            let dir = tempfile::tempdir().unwrap();
            let instructions = format!(
                "{at} {round} {level} {} {}",
                processors(),
                dir.path().display()
            );
            let child = Command::new(std::env::current_exe().unwrap())
                .args(["--exact", this_test.name().unwrap(), "--nocapture"])
                .env(CHILD, instructions)
                .output()
                .unwrap();
            assert!(!child.status.success(), "the child dies");
            let reported = std::fs::read_to_string(dir.path().join("reported"));
            let reported: u64 = reported.unwrap_or_default().parse().unwrap_or(0);
            let held = stored_batches(&open(dir.path()));
            let landed = matches!(stage, Stage::Written | Stage::Reported);
            assert_eq!(held, round - u64::from(!landed), "{stage:?} of {round}");
            assert!(held >= reported && reported >= round - 1);
        }
    }
}

/// Runs in the child process, and aborts it.
fn run_child(instructions: &str) {
    let mut instructions = instructions.splitn(5, ' ');
    let mut next = || instructions.next().unwrap();
    let stage = STAGES[next().parse::<usize>().unwrap()];
    let round: u64 = next().parse().unwrap();
    let level = FeatureLevel(next().parse().unwrap());
    set_processors(next().parse().unwrap());
    let dir = PathBuf::from(next());
    let rounds = AtomicU64::new(0);
    let hook: Hook = Arc::new(move |now| {
        if now == Stage::Taken {
            rounds.fetch_add(1, Relaxed);
        }
        if now == stage && rounds.load(Relaxed) == round {
            std::process::abort();
        }
        Ok(())
    });
    let database = open(&dir);
    database.raise_feature_level(level);
    let node = crate::world::Node::start(&database, hook);
    for batch in puts(SHARD, BATCHES - 1).1 {
        let number = batch.number;
        node.submitter.submit(vec![batch]).unwrap();
        node.wait_persisted(SHARD, number);
        // Write and rename, because the writer thread may abort the process at any moment.
        std::fs::write(dir.join("reported.new"), number.to_string()).unwrap();
        std::fs::rename(dir.join("reported.new"), dir.join("reported")).unwrap();
    }
    // The last `Reported` stage may come after the loop, so wait for the abort.
    std::thread::park();
}

/// Returns how many batches of [`puts`] the store has, and asserts that none is partial.
fn stored_batches(database: &Database) -> u64 {
    let (history, _) = puts(SHARD, BATCHES - 1);
    let (objects, records, dedup) = contents(database, SHARD, 0);
    let count = records.len();
    assert_eq!(objects.len(), count.saturating_sub(1));
    assert_eq!(dedup, count.saturating_sub(1));
    let expected = &history.records[..count];
    assert_eq!(
        database.records(SHARD, 0, 1.into(), usize::MAX).unwrap(),
        expected
    );
    let saved = database.open_shard(SHARD).unwrap();
    assert_eq!(saved.last.as_ref(), expected.last());
    count as u64
}

/// Returns a store with all batches in its write-ahead log, the log's name, and its length after each batch. The
/// `REACHED` file, which records how far the store was durable, is removed as if by a power cut.
fn store_with_log() -> (tempfile::TempDir, PathBuf, Vec<u64>) {
    let mut disk = Disk::new();
    let log = write_ahead_log(disk.dir());
    let length = || std::fs::metadata(&log).unwrap().len();
    let mut ends = vec![length()];
    for batch in puts(SHARD, BATCHES - 1).1 {
        disk.write(batch);
        ends.push(length());
    }
    let dir = disk.close();
    std::fs::remove_file(dir.path().join("store/REACHED")).unwrap();
    (dir, log.file_name().unwrap().into(), ends)
}

fn write_ahead_log(dir: &Path) -> PathBuf {
    let files = std::fs::read_dir(dir.join("store")).unwrap();
    let is_log = |path: &PathBuf| path.extension().is_some_and(|e| e == "log");
    let logs = files.map(|file| file.unwrap().path()).filter(is_log);
    logs.max().expect("there is a write-ahead log")
}

fn a_torn_end_of_the_log_loses_only_batches_that_were_not_complete() {
    let (dir, log, ends) = store_with_log();
    let (start, end) = (ends[0], ends[BATCHES as usize]);
    let around = ends.iter().flat_map(|e| [e.saturating_sub(1), *e, e + 1]);
    let cuts = (start..end).step_by(97).chain(around);
    for cut in cuts.filter(|cut| *cut <= end) {
        let copy = copied(dir.path());
        let file = std::fs::File::options()
            .write(true)
            .open(copy.path().join("store").join(&log))
            .unwrap();
        file.set_len(cut).unwrap();
        let complete = ends[1..].iter().filter(|end| **end <= cut).count() as u64;
        assert_eq!(
            stored_batches(&open(copy.path())),
            complete,
            "cut at {cut} of {end}"
        );
    }
}

/// The last batch spans many pages. A power cut may lose any one of them, or all pages from one on.
fn pages_of_the_last_batch_may_reach_the_disk_in_any_order() {
    let mut disk = Disk::new();
    let (mut history, batches) = puts(SHARD, BATCHES - 1);
    for batch in batches {
        disk.write(batch);
    }
    let noted = std::fs::read(disk.dir().join("store/REACHED")).unwrap();
    let log = write_ahead_log(disk.dir());
    let synced = std::fs::metadata(&log).unwrap().len() as usize;
    let large = history.put("large", vec![7; 100_000]);
    disk.write(batch(SHARD, BATCHES + 1, large));
    let dir = disk.close();
    let name = log.file_name().unwrap();
    let intact = std::fs::read(dir.path().join("store").join(name)).unwrap();
    for page in (synced / 4096..intact.len().div_ceil(4096)).map(|page| page * 4096) {
        for rest in [false, true] {
            let end = if rest {
                intact.len()
            } else {
                intact.len().min(page + 4096)
            };
            let mut torn = intact.clone();
            torn[page.max(synced)..end].fill(0);
            let copy = copied(dir.path());
            std::fs::write(copy.path().join("store/REACHED"), &noted).unwrap();
            std::fs::write(copy.path().join("store").join(name), torn).unwrap();
            assert_eq!(
                stored_batches(&open(copy.path())),
                BATCHES,
                "page at {page}"
            );
        }
    }
}

#[test]
fn log_that_lost_durable_batches_fails_to_open() {
    let (_, log, ends) = store_with_log();
    let mut disk = Disk::new();
    for batch in puts(SHARD, BATCHES - 1).1 {
        disk.write(batch);
    }
    let dir = disk.close();
    for cut in [0, ends[1], ends[3], ends[BATCHES as usize] - 1] {
        let copy = copied(dir.path());
        let path = copy.path().join("store").join(&log);
        let file = std::fs::File::options().write(true).open(path).unwrap();
        file.set_len(cut).unwrap();
        let error = Database::open(copy.path(), &small()).unwrap_err();
        assert!(error.to_string().contains("damaged"), "{error}");
    }
    let copy = copied(dir.path());
    std::fs::remove_file(copy.path().join("store").join(&log)).unwrap();
    assert!(Database::open(copy.path(), &small()).is_err());
}

#[test]
fn flipped_bit_in_the_log_never_truncates_it_silently() {
    let mut disk = Disk::new();
    let log = write_ahead_log(disk.dir());
    for batch in puts(SHARD, BATCHES - 1).1 {
        disk.write(batch);
    }
    let dir = disk.close();
    let name = log.file_name().unwrap();
    let bytes = std::fs::read(dir.path().join("store").join(name)).unwrap();
    let mut refused = 0;
    let offsets: Vec<usize> = (0..bytes.len()).step_by(53).collect();
    for at in &offsets {
        let copy = copied(dir.path());
        let mut damaged = bytes.clone();
        damaged[*at] ^= 0x40;
        std::fs::write(copy.path().join("store").join(name), damaged).unwrap();
        match Database::open(copy.path(), &small()) {
            Err(_) => refused += 1,
            Ok(database) => assert_eq!(stored_batches(&database), BATCHES, "byte {at}"),
        }
    }
    assert!(
        refused * 2 > offsets.len(),
        "{refused} of {}",
        offsets.len()
    );
}
