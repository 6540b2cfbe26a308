//! Tests on a disk that is really full: a small tmpfs. They are skipped if mounting is not permitted.

use crate::world::{Node, SHARD, batch, copied, open, puts, small, trim_log};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::store::{DiskSpace, StoreChange, Stored};
use understudy_protocol::testing::History;
use understudy_store::storage::{Database, Hook, Options, Report, Stage, State};

/// A small tmpfs, unmounted when dropped.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn mount(mib: u32) -> Option<SmallDisk> {
        let dir = tempfile::tempdir().unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={mib}m"), "tmpfs"])
            .arg(dir.path())
            .output()
            .is_ok_and(|output| output.status.success());
        if !mounted {
            eprintln!("skipped: no right to mount a file system here");
        }
        mounted.then_some(SmallDisk(dir))
    }

    fn data(&self) -> PathBuf {
        self.0.path().join("data")
    }

    /// Fills the disk until `leave` bytes are free, and returns the filler file.
    fn fill(&self, leave: u64) -> PathBuf {
        let filler = self.0.path().join("filler");
        let free = rustix::fs::statvfs(self.0.path()).unwrap();
        let free = free.f_bavail * free.f_frsize;
        let filled = std::fs::write(&filler, vec![1; (free - leave) as usize]);
        // RocksDB may have used some of the space meanwhile. Then the disk is completely full anyway.
        assert!(filled.is_ok() || leave == 0, "{filled:?}");
        filler
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).output();
    }
}

/// Runs a test with a store that writes to RocksDB's log, and with one that has a journal.
macro_rules! with_log_and_journal {
    ($($test:ident,)*) => {$(
        mod $test {
            use understudy_protocol::features::FeatureLevel;

            #[test]
            fn log() {
                super::$test(FeatureLevel::RELEASED);
            }

            #[test]
            fn journal() {
                super::$test(FeatureLevel::KNOWN);
            }
        }
    )*};
}

with_log_and_journal! {
    store_reports_full_below_its_reserve_and_resumes_with_free_space,
    a_disk_that_fills_up_during_a_write_loses_nothing,
    little_free_space_is_enough_to_resume,
    deleted_data_is_reclaimed_on_a_full_disk,
    killed_store_opens_with_space_only_for_a_manifest,
    a_store_that_was_killed_with_its_memory_full_opens_on_a_full_disk,
}

fn opened(data: &Path, options: &Options, level: FeatureLevel) -> Arc<Database> {
    let database = Database::open(data, options).unwrap();
    database.raise_feature_level(level);
    Arc::new(database)
}

fn started(data: &Path, options: &Options, level: FeatureLevel) -> (Arc<Database>, Node) {
    let database = opened(data, options, level);
    let node = Node::start(&database, Arc::new(|_| Ok(())));
    (database, node)
}

/// Returns a flag and a hook. Once the flag is set, the hook fills the disk just before the next round is written.
fn filled_while_writing(disk: &Arc<SmallDisk>) -> (Arc<AtomicBool>, Hook) {
    let (disk, fill) = (disk.clone(), Arc::new(AtomicBool::new(false)));
    let fill_now = fill.clone();
    let hook: Hook = Arc::new(move |stage| {
        if stage == Stage::Writing && fill_now.swap(false, Relaxed) {
            disk.fill(0);
        }
        Ok(())
    });
    (fill, hook)
}

fn store_reports_full_below_its_reserve_and_resumes_with_free_space(level: FeatureLevel) {
    let Some(disk) = SmallDisk::mount(64) else {
        return;
    };
    let options = Options {
        reserve_bytes: 8 << 20,
        ..small()
    };
    let (database, node) = started(&disk.data(), &options, level);
    let (history, mut batches) = puts(SHARD, 20);
    let late = batches.split_off(10);
    node.submitter.submit(batches).unwrap();
    node.wait_persisted(SHARD, 10);
    // Less than the space that small writes such as promises may use.
    let filler = disk.fill(100_000);
    node.submitter.submit(late).unwrap();
    node.wait_for(&State::Full);
    assert!(database.object(SHARD, 0, b"k9").unwrap().is_some());
    assert!(database.object(SHARD, 0, b"k10").unwrap().is_none());
    std::fs::remove_file(filler).unwrap();
    node.wait_persisted(SHARD, 21);
    assert_eq!(node.submitter.state(), State::Writing);
    let last = database.open_shard(SHARD).unwrap().last;
    assert_eq!(last, history.records.last().cloned());
}

/// The disk fills up between the free-space check and the write, so the write itself fails.
fn a_disk_that_fills_up_during_a_write_loses_nothing(level: FeatureLevel) {
    let Some(disk) = SmallDisk::mount(256) else {
        return;
    };
    let disk = Arc::new(disk);
    let (fill, hook) = filled_while_writing(&disk);
    let database = opened(&disk.data(), &small(), level);
    let node = Node::start(&database, hook);
    let (mut history, batches) = puts(SHARD, 9);
    // More than the space preallocated for the log.
    let large = |n: u64| history.put(format!("large{n}"), vec![n as u8; 1 << 20]);
    let changes = (0..20).map(large);
    let late: Vec<_> = (11..)
        .zip(changes)
        .map(|(n, c)| batch(SHARD, n, c))
        .collect();
    node.submitter.submit(batches).unwrap();
    node.wait_persisted(SHARD, 10);
    fill.store(true, Relaxed);
    node.submitter.submit(late).unwrap();
    node.wait_for(&State::Full);
    assert!(database.object(SHARD, 0, b"k9").unwrap().is_some());
    std::fs::remove_file(disk.0.path().join("filler")).unwrap();
    node.wait_persisted(SHARD, 30);
    drop(node);
    drop(database);
    let database = open(&disk.data());
    let records = database.records(SHARD, 0, 1.into(), usize::MAX).unwrap();
    assert_eq!(records, history.records);
    assert_eq!(database.shards(), Ok(vec![SHARD]));
}

/// RocksDB resumes with a little free space, even while the store is still reclaiming more.
fn little_free_space_is_enough_to_resume(level: FeatureLevel) {
    const RESERVE: u64 = 32 << 20;
    let Some(disk) = SmallDisk::mount(256) else {
        return;
    };
    let disk = Arc::new(disk);
    let (fill, hook) = filled_while_writing(&disk);
    let options = Options {
        reserve_bytes: RESERVE,
        ..small()
    };
    let database = opened(&disk.data(), &options, level);
    let node = Node::start(&database, hook);
    let (mut history, batches) = puts(SHARD, 1);
    node.submitter.submit(batches).unwrap();
    let mut large = |n: u64| {
        let changes = history.put(format!("large{n}"), noise(n));
        node.submitter.submit(vec![batch(SHARD, n, changes)])
    };
    // Fill write-ahead logs that a flush would release.
    (3..11).for_each(|n| large(n).unwrap());
    node.wait_persisted(SHARD, 10);
    fill.store(true, Relaxed);
    (11..14).for_each(|n| large(n).unwrap());
    node.wait_for(&State::Full);
    std::fs::remove_file(disk.0.path().join("filler")).unwrap();
    disk.fill(RESERVE + RESERVE / 2);
    node.wait_persisted(SHARD, 13);
}

/// One MiB that does not compress.
fn noise(seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(2) | 1;
    let next_byte = || {
        state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        state.to_be_bytes()[0]
    };
    std::iter::repeat_with(next_byte).take(1 << 20).collect()
}

/// The store's own data fills the disk. Deleted and trimmed data must then be reclaimed without a further write.
fn deleted_data_is_reclaimed_on_a_full_disk(level: FeatureLevel) {
    let Some(disk) = SmallDisk::mount(128) else {
        return;
    };
    let options = Options {
        reserve_bytes: 16 << 20,
        ..small()
    };
    let (_, node) = started(&disk.data(), &options, level);
    let (mut history, batches) = puts(SHARD, 1);
    node.submitter.submit(batches).unwrap();
    let mut number = 2;
    while node.writer.state() != State::Full {
        number += 1;
        assert!(number < 200, "the disk gets full");
        let changes = history.put(format!("large{number}"), noise(number));
        let written = batch(SHARD, number, changes);
        node.submitter.submit(vec![written]).unwrap();
        node.wait_persisted(SHARD, number);
    }
    let mut dead: Vec<StoreChange> = (3..=number)
        .map(|n| StoreChange::PutObject {
            generation: 0,
            key: format!("large{n}").into(),
            object: None,
        })
        .collect();
    let upto = history.position().version.0 - 1;
    dead.push(trim_log(upto.into()));
    let removed = batch(SHARD, number + 1, dead);
    node.submitter.submit(vec![removed]).unwrap();
    node.wait_for(&State::Writing);
}

fn killed_store_opens_with_space_only_for_a_manifest(level: FeatureLevel) {
    let Some(disk) = SmallDisk::mount(64) else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let (_database, node) = started(dir.path(), &small(), level);
    let (mut history, batches) = puts(SHARD, 1);
    node.submitter.submit(batches).unwrap();
    node.wait_persisted(SHARD, 2);
    let large = batch(SHARD, 3, history.put("large", noise(1)[..500_000].to_vec()));
    node.submitter.submit(vec![large]).unwrap();
    node.wait_persisted(SHARD, 3);
    let mut copy = Command::new("cp");
    let killed = copied(dir.path());
    copy.arg("-r").arg(killed.path()).arg(disk.data());
    assert!(copy.status().unwrap().success());
    disk.fill(200_000);
    let records = open(&disk.data()).records(SHARD, 0, 1.into(), usize::MAX);
    assert!(records.unwrap() == history.records);
}

/// The process was killed before a due flush had finished. No single family exceeds its memtable limit.
fn a_store_that_was_killed_with_its_memory_full_opens_on_a_full_disk(level: FeatureLevel) {
    let Some(disk) = SmallDisk::mount(64) else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let flushes_later = Options {
        reserve_bytes: 0,
        ..Options::default()
    };
    let (_database, node) = started(dir.path(), &flushes_later, level);
    let (mut history, batches) = puts(SHARD, 1);
    node.submitter.submit(batches).unwrap();
    node.wait_persisted(SHARD, 2);
    for number in 3..400 {
        let changes = history.put(format!("k{number}"), vec![7; 3_600]);
        let written = batch(SHARD, number, changes);
        node.submitter.submit(vec![written]).unwrap();
        node.wait_persisted(SHARD, number);
    }
    let mut copy = Command::new("cp");
    let killed = copied(dir.path());
    copy.arg("-r").arg(killed.path()).arg(disk.data());
    assert!(copy.status().unwrap().success());
    disk.fill(200_000);
    let records = open(&disk.data()).records(SHARD, 0, 1.into(), usize::MAX);
    assert!(records.unwrap() == history.records);
}

/// Opens a store whose replayed journal overfills the memtables, on a disk that has no space to flush them. RocksDB starts that flush by
/// itself at the next write, and then rejects all writes. Returns the filler too. The next batch has the number 5.
fn with_a_flush_that_fails(
    disk: &SmallDisk,
    reserve_bytes: u64,
) -> (Arc<Database>, Node, History, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let (_database, node) = started(dir.path(), &Options::default(), FeatureLevel::KNOWN);
    let (mut history, mut batches) = puts(SHARD, 0);
    let large = |n| batch(SHARD, n, history.put(format!("large{n}"), noise(n)));
    batches.extend((2..5).map(large));
    for written in batches {
        let number = written.number;
        node.submitter.submit(vec![written]).unwrap();
        node.wait_persisted(SHARD, number);
    }
    let killed = copied(dir.path());
    let mut copy = Command::new("cp");
    copy.arg("-r").arg(killed.path()).arg(disk.data());
    assert!(copy.status().unwrap().success());
    let filler = disk.fill(2 << 20);
    let options = Options {
        reserve_bytes,
        ..small()
    };
    let (database, node) = started(&disk.data(), &options, FeatureLevel::KNOWN);
    (database, node, history, filler)
}

/// A failover needs small writes and a probe that succeeds.
#[test]
fn below_the_reserve_small_writes_continue_after_a_flush_ran_out_of_space() {
    let Some(disk) = SmallDisk::mount(64) else {
        return;
    };
    let (database, node, mut history, _filler) = with_a_flush_that_fails(&disk, 8 << 20);
    let mut number = 4;
    let mut write = || {
        number += 1;
        let written = batch(SHARD, number, history.put("small", "value"));
        node.submitter.submit(vec![written]).unwrap();
        node.wait_persisted(SHARD, number);
    };
    let info_log = || std::fs::read_to_string(disk.data().join("store/LOG")).unwrap();
    let failed = (0..200).any(|_| {
        write();
        std::thread::sleep(Duration::from_millis(50));
        info_log().contains("No space left")
    });
    assert!(failed, "the flush did not fail");
    (0..10).for_each(|_| write());
    let syncs = || node.writer.progress().syncs.load(Relaxed);
    let before = syncs();
    node.writer.probe();
    let probed = (0..3_000).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        syncs() > before
    });
    assert!(probed, "no probe succeeded");
    let records = |of: &Database| of.records(SHARD, 0, 1.into(), usize::MAX).unwrap();
    assert!(records(&database) == history.records);
    assert!(records(&open(copied(&disk.data()).path())) == history.records);
}

/// The disk has space for the reserve and for write rounds, but not for a flush.
#[test]
fn rounds_wait_while_only_rocksdb_lacks_space() {
    let Some(disk) = SmallDisk::mount(64) else {
        return;
    };
    let (database, node, mut history, filler) = with_a_flush_that_fails(&disk, 0);
    let waits = |number: &u64| {
        let written = batch(SHARD, *number, history.put("small", number.to_string()));
        node.submitter.submit(vec![written]).unwrap();
        // The draining thread polls RocksDB once a second.
        std::thread::sleep(Duration::from_millis(100));
        loop {
            match node.reports.recv_timeout(Duration::from_secs(1)) {
                Ok(Report::Persisted(_)) => return false,
                Err(_) if node.writer.state() != State::Writing => return true,
                _ => {}
            }
        }
    };
    let waiting = (5..200).find(waits).expect("a round is refused");
    assert_eq!(node.writer.state(), State::Full);
    let records = |of: &Database| of.records(SHARD, 0, 1.into(), usize::MAX).unwrap();
    let reported = &history.records[..history.records.len() - 1];
    assert!(records(&database).starts_with(reported));
    assert!(records(&open(copied(&disk.data()).path())).starts_with(reported));
    std::fs::remove_file(filler).unwrap();
    node.wait_persisted(SHARD, waiting);
    assert!(records(&open(copied(&disk.data()).path())) == history.records);
}

/// Writes more than the free space, while flushes, compactions and journal truncation run.
#[test]
fn kill_loses_nothing_while_space_is_reclaimed_on_a_tight_disk() {
    const RESERVE: u64 = 16 << 20;
    let Some(disk) = SmallDisk::mount(128) else {
        return;
    };
    let options = Options {
        reserve_bytes: RESERVE,
        ..small()
    };
    disk.fill(2 * RESERVE);
    let (database, node) = started(&disk.data(), &options, FeatureLevel::KNOWN);
    let (mut history, batches) = puts(SHARD, 0);
    node.submitter.submit(batches).unwrap();
    let noise = noise(1);
    for number in 2..=800_u64 {
        let value = noise[number as usize * 1_000..][..30_000].to_vec();
        let mut changes = history.put(format!("k{}", number % 7), value);
        let kept = number.saturating_sub(20);
        changes.push(trim_log(kept.into()));
        node.submitter
            .submit(vec![batch(SHARD, number, changes)])
            .unwrap();
        node.wait_persisted(SHARD, number);
        assert_ne!(database.disk_space(), DiskSpace::Enough);
        if number % 100 == 0 {
            let dir = copied(&disk.data());
            let killed = open(dir.path());
            let records = killed.records(SHARD, 0, 1.into(), usize::MAX).unwrap();
            assert!(records == history.records[kept as usize..]);
            let objects = killed.objects_after(SHARD, 0, None, usize::MAX).unwrap();
            assert!(objects.items == Vec::from_iter(history.objects.clone()));
            let entries = killed.dedup_after(SHARD, 0, None, usize::MAX).unwrap();
            assert_eq!(entries.items.len() as u64, number - 1);
        }
    }
}
