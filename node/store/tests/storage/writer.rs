//! Tests the writer: ordering, one report per submitter and round, full and failed disks, probes, and the queue limit.

use crate::world::{Disk, Node, SHARD, Store, batch, open, puts, small, submitter};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;
use understudy_proto::ShardId;
use understudy_proto::failure::Reason;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::store::{Batch, StoreChange, Stored};
use understudy_protocol::testing::History;
use understudy_protocol::time::Instant;
use understudy_store::storage::{
    Clock, Database, Hook, Options, Report, Sink, Stage, State, WriteFailure, Writer,
};

/// A hook that blocks the writer at the start of each round while closed, and injects write failures.
#[derive(Default)]
struct Gate {
    inner: Mutex<GateState>,
    changed: Condvar,
}

#[derive(Default)]
struct GateState {
    closed: bool,
    /// The number of rounds that have reached the gate.
    arrived: u64,
    failure: Option<(Stage, WriteFailure)>,
}

impl Gate {
    fn set(&self, change: impl FnOnce(&mut GateState)) {
        change(&mut self.inner.lock().unwrap());
        self.changed.notify_all();
    }

    /// Waits until `count` rounds have reached the gate.
    fn wait_arrived(&self, count: u64) {
        let state = self.inner.lock().unwrap();
        let not_yet = |state: &mut GateState| state.arrived < count;
        let waited = self
            .changed
            .wait_timeout_while(state, Duration::from_secs(30), not_yet);
        assert!(!waited.unwrap().1.timed_out(), "the writer takes a round");
    }

    fn pass(&self, stage: Stage) -> Result<(), WriteFailure> {
        let mut state = self.inner.lock().unwrap();
        if stage == Stage::Taken {
            state.arrived += 1;
            self.changed.notify_all();
            state = self.changed.wait_while(state, |s| s.closed).unwrap();
        }
        match &state.failure {
            Some((at, failure)) if *at == stage => Err(failure.clone()),
            _ => Ok(()),
        }
    }
}

fn gated() -> (Arc<Gate>, Disk) {
    let gate = Arc::new(Gate::default());
    let of_hook = gate.clone();
    let hook: Hook = Arc::new(move |stage| of_hook.pass(stage));
    let disk = Disk::with_hook(tempfile::tempdir().unwrap(), hook);
    (gate, disk)
}

fn failure(reason: Reason) -> WriteFailure {
    WriteFailure {
        reason,
        message: "as asked".into(),
    }
}

#[test]
fn queued_batches_share_a_round_and_each_submitter_gets_one_report() {
    let (gate, disk) = gated();
    let (other, other_reports) = submitter(&disk.node.writer);
    gate.set(|g| g.closed = true);
    let probe = batch(ShardId(99), 1, vec![]);
    disk.submit(probe);
    gate.wait_arrived(1);
    for shard in 1..=3 {
        let by = if shard == 3 {
            &other
        } else {
            &disk.node.submitter
        };
        by.submit(puts(ShardId(shard), 4).1).unwrap();
    }
    gate.set(|g| g.closed = false);
    assert_eq!(
        disk.node.report(),
        Report::Persisted(vec![(ShardId(99), 1)])
    );
    let both = vec![(ShardId(1), 5), (ShardId(2), 5)];
    assert_eq!(disk.node.report(), Report::Persisted(both));
    let third = other_reports.recv_timeout(Duration::from_secs(30));
    assert_eq!(third, Ok(Report::Persisted(vec![(ShardId(3), 5)])));
    let progress = disk.node.writer.progress();
    assert_eq!(progress.rounds.load(Relaxed), 2);
    assert_eq!(progress.batches.load(Relaxed), 16);
    assert_eq!(progress.records.load(Relaxed), 15);
    assert!(progress.last_synced().is_some());
}

#[test]
fn reported_batches_are_readable_and_in_order() {
    let disk = Disk::new();
    let (history, batches) = puts(SHARD, 200);
    for batch in batches {
        disk.submit(batch);
    }
    let mut seen = 0;
    while seen < 201 {
        let Report::Persisted(list) = disk.node.report() else {
            panic!("only writes are reported");
        };
        let (_, number) = list[0];
        assert!(number > seen);
        seen = number;
        let record = disk.database.record(SHARD, 0, seen.into()).unwrap();
        assert_eq!(record.as_ref(), history.records.get(seen as usize - 1));
    }
}

#[test]
fn round_is_bounded_and_submitter_is_notified_of_free_capacity() {
    let (gate, disk) = gated();
    let mut history = History::new(SHARD);
    let mut number = 1;
    let mut next = |changes: Vec<StoreChange>| {
        number += 1;
        batch(SHARD, number - 1, changes)
    };
    gate.set(|g| g.closed = true);
    disk.submit(next(history.start_epoch()));
    gate.wait_arrived(1);
    assert!(disk.node.submitter.has_capacity());
    while disk.node.submitter.has_capacity() {
        let value = vec![7; 1 << 20];
        disk.submit(next(history.put("large", value)));
    }
    gate.set(|g| g.closed = false);
    let mut capacity_reports = 0;
    let mut rounds = 0;
    loop {
        match disk.node.report() {
            Report::Capacity => capacity_reports += 1,
            Report::Persisted(list) => {
                rounds += 1;
                if list[0].1 == number - 1 {
                    break;
                }
            }
            Report::State(_) => {}
        }
    }
    assert!(rounds >= 3, "64 MiB of large values in rounds of 32 MiB");
    assert!(capacity_reports == 1 && disk.node.submitter.has_capacity());
}

#[test]
fn a_full_disk_is_tried_again_in_the_same_order() {
    let (gate, mut disk) = gated();
    let (history, batches) = puts(SHARD, 3);
    gate.set(|g| g.failure = Some((Stage::Taken, failure(Reason::StorageFull))));
    for batch in batches {
        disk.submit(batch);
    }
    disk.node.wait_for(&State::Full);
    assert_eq!(disk.database.open_shard(SHARD).unwrap().last, None);
    // Probes still show the writer's progress.
    let before = disk.node.writer.progress().syncs.load(Relaxed);
    disk.node.writer.probe();
    let synced = || disk.node.writer.progress().syncs.load(Relaxed) > before;
    assert!(eventually(synced), "a probe is written while a round waits");
    gate.set(|g| g.failure = None);
    disk.node.wait_for(&State::Writing);
    disk.node.wait_persisted(SHARD, 4);
    let saved = disk.open_shard(SHARD).unwrap();
    assert_eq!(saved.last, history.records.last().cloned());
}

/// As with a quota: the disk has free space, but RocksDB never accepts a write again.
#[test]
fn store_fails_if_writes_report_a_full_disk_despite_free_space() {
    let dir = tempfile::tempdir().unwrap();
    let seconds = AtomicU64::new(1);
    let clock: Clock = Arc::new(move || Instant(seconds.fetch_add(10, Relaxed) * 1_000_000));
    let hook: Hook = Arc::new(|_| Err(failure(Reason::StorageFull)));
    let writer = Writer::start_with_hook(open(dir.path()), clock, hook);
    let (submitter, _reports) = submitter(&writer);
    submitter.submit(puts(SHARD, 1).1).unwrap();
    let failed = || match writer.state() {
        State::Failed(failure) => failure.reason == Reason::StorageFailed,
        _ => false,
    };
    assert!(eventually(failed), "{:?}", writer.state());
}

#[test]
fn after_a_failed_write_nothing_is_reported_and_reads_continue() {
    for (stage, landed) in [(Stage::Writing, false), (Stage::Written, true)] {
        for reason in [Reason::StorageFailed, Reason::StorageCorrupt] {
            let (gate, disk) = gated();
            let (_, mut batches) = puts(SHARD, 3);
            disk.submit(batches.remove(0));
            disk.node.wait_persisted(SHARD, 1);
            gate.set(|g| {
                g.closed = true;
                g.failure = Some((stage, failure(reason)));
            });
            disk.submit(batches.remove(0));
            gate.wait_arrived(2);
            disk.submit(batches.remove(0));
            gate.set(|g| g.closed = false);
            let failed = State::Failed(failure(reason));
            assert_eq!(disk.node.report(), Report::State(failed.clone()));
            gate.set(|g| g.failure = None);
            let refused = disk.node.submitter.submit(batches);
            assert_eq!(refused, Err(failure(reason)));
            assert_eq!(disk.node.writer.state(), failed);
            let (_later, reports) = submitter(&disk.node.writer);
            assert_eq!(reports.try_recv(), Ok(Report::State(failed)));
            assert_eq!(disk.database.object(SHARD, 0, b"k2"), Ok(None));
            // The failed write itself may have landed: unacknowledged data may be readable.
            let found = disk.database.object(SHARD, 0, b"k1").unwrap().is_some();
            assert_eq!(found, landed);
        }
    }
}

#[test]
fn a_probe_is_a_synced_write_of_its_own_when_nothing_waits() {
    let disk = Disk::new();
    assert_eq!(disk.node.writer.progress().last_synced(), None);
    disk.node.writer.probe();
    let progress = disk.node.writer.progress();
    assert!(eventually(|| progress.last_synced().is_some()));
    assert_eq!(progress.rounds.load(Relaxed), 0);
    assert_eq!(disk.database.shards(), Ok(vec![]));
}

#[test]
fn queue_is_written_before_the_writer_ends_and_later_batches_are_refused() {
    let (gate, disk) = gated();
    gate.set(|g| g.closed = true);
    let (history, batches) = puts(SHARD, 50);
    disk.node.submitter.submit(batches).unwrap();
    let submitter = disk.node.submitter.clone();
    gate.set(|g| g.closed = false);
    let Disk { node, database, .. } = disk;
    drop(node.writer);
    let last = database.open_shard(SHARD).unwrap().last;
    assert_eq!(last, history.records.last().cloned());
    let late: Vec<Batch> = vec![batch(SHARD, 99, vec![])];
    assert!(submitter.submit(late).is_err());
}

fn eventually(mut holds: impl FnMut() -> bool) -> bool {
    let deadline = std::time::Instant::now() + Duration::from_secs(30);
    while !holds() {
        if std::time::Instant::now() > deadline {
            return false;
        }
        std::thread::yield_now();
    }
    true
}

/// The disk space that a directory's files use, including preallocated blocks.
fn disk_usage(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir).unwrap();
    let of = |file: std::io::Result<std::fs::DirEntry>| {
        let file = file.unwrap();
        match file.metadata().unwrap() {
            inner if inner.is_dir() => disk_usage(&file.path()),
            inner => inner.blocks() * 512,
        }
    };
    files.map(of).sum()
}

#[test]
fn disk_usage_is_proportional_to_the_data() {
    let mut disk = Disk::new();
    for batch in puts(SHARD, 100).1 {
        disk.write(batch);
    }
    let taken = disk_usage(disk.dir());
    assert!(taken < 1 << 20, "{taken} bytes for a hundred objects");
    disk.reopen();
    let taken = disk_usage(disk.dir());
    assert!(taken < 1 << 20, "{taken} bytes after a restart");
}

#[test]
fn idle_store_eventually_flushes_its_write_ahead_log() {
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    let minutes = Arc::new(AtomicU64::new(1));
    let of_clock = minutes.clone();
    let clock: Clock = Arc::new(move || Instant(of_clock.load(Relaxed) * 60_000_000));
    let writer = Writer::start(database, clock);
    let (submitter, _reports) = submitter(&writer);
    let mut history = History::new(SHARD);
    submitter
        .submit(vec![
            batch(SHARD, 1, history.start_epoch()),
            batch(SHARD, 2, history.put("k", vec![7; 1 << 20])),
        ])
        .unwrap();
    let logged = || {
        let files = std::fs::read_dir(dir.path().join("store")).unwrap();
        let logs = files.filter_map(|file| {
            let file = file.unwrap();
            let is_log = file.file_name().to_str().unwrap().ends_with(".log");
            is_log.then(|| file.metadata().map_or(0, |found| found.len()))
        });
        logs.sum::<u64>()
    };
    assert!(eventually(|| logged() > 1 << 20));
    minutes.store(12, Relaxed);
    writer.probe();
    assert!(eventually(|| logged() < 1 << 20), "{} bytes", logged());
}

/// With tiny memtables and files, writes always outpace flushes and compactions.
#[test]
fn load_slows_writes_down_and_rocksdb_never_stops_them() {
    let options = Options {
        write_buffer_bytes: 256 << 10,
        ..small()
    };
    let dir = tempfile::tempdir().unwrap();
    let database = Arc::new(Database::open(dir.path(), &options).unwrap());
    let node = Node::start(&database, Arc::new(|_| Ok(())));
    let mut history = History::new(SHARD);
    let begin = batch(SHARD, 1, history.start_epoch());
    node.submitter.submit(vec![begin]).unwrap();
    for number in 2..=1_000_u64 {
        let key = format!("k{}", number * 7_919 % 1_000);
        let value: Vec<u8> = (0..16_000).map(|at| (number * at) as u8).collect();
        let next = batch(SHARD, number, history.put(key, value));
        node.submitter.submit(vec![next]).unwrap();
        if number % 50 == 0 {
            node.wait_persisted(SHARD, number);
        }
    }
    let held_back = node.writer.progress().throttled_us.load(Relaxed);
    assert!(held_back > 0, "{:?}", database.backlog());
    assert_eq!(database.stalls(), 0);
}

#[test]
fn a_higher_feature_level_is_kept_with_the_next_round() {
    let disk = Disk::new();
    let (released, known) = (FeatureLevel::RELEASED, FeatureLevel::KNOWN);
    disk.database.raise_feature_level(known);
    assert_eq!(disk.database.feature_level(), released, "not durable yet");
    // The second level comes from a caller that has not seen the raise.
    for (number, level) in [(1, known), (2, released)] {
        disk.database.raise_feature_level(level);
        disk.submit(batch(SHARD, number, vec![]));
        disk.node.wait_persisted(SHARD, number);
        assert_eq!(disk.database.feature_level(), known);
    }
    let dir = disk.close();
    assert_eq!(open(dir.path()).feature_level(), known);
}

/// Starts a writer whose clock stands still, so that its disk seems infinitely fast, and writes some empty batches of another
/// shard.
fn on_a_quick_disk(dir: &Path, hook: Hook) -> (Arc<Database>, Node) {
    let database = open(dir);
    database.raise_feature_level(FeatureLevel::KNOWN);
    let writer = Writer::start_with_hook(database.clone(), Arc::new(|| Instant(1)), hook);
    let (submitter, reports) = submitter(&writer);
    let node = Node {
        submitter,
        reports,
        writer,
    };
    for number in 1..=20 {
        node.submitter
            .submit([batch(ShardId(99), number, vec![])])
            .unwrap();
        node.wait_persisted(ShardId(99), number);
    }
    (database, node)
}

#[test]
fn concurrent_submitters_keep_the_order_of_their_batches() {
    let dir = tempfile::tempdir().unwrap();
    let (database, node) = on_a_quick_disk(dir.path(), Arc::new(|_| Ok(())));
    let write = |shard: ShardId| {
        let (submitter, reports) = submitter(&node.writer);
        let (history, batches) = puts(shard, 300);
        let mut durable = 0;
        for batch in batches {
            let number = batch.number;
            match (number + shard.0) % 4 {
                1 => submitter.submit_in_background(vec![batch]),
                _ => submitter.submit(vec![batch]),
            }
            .unwrap();
            // At most two batches are in flight.
            while durable + u64::from(number < 301) < number {
                let Ok(Report::Persisted(list)) = reports.recv_timeout(Duration::from_secs(30))
                else {
                    panic!("batch {number} is reported");
                };
                assert!(list[0].1 > durable);
                durable = list[0].1;
                let records = database.records(shard, 0, 1.into(), usize::MAX).unwrap();
                assert!(records.starts_with(&history.records[..durable as usize]));
            }
        }
    };
    std::thread::scope(|scope| {
        for shard in (1..=3).map(ShardId) {
            scope.spawn(move || write(shard));
        }
    });
}

#[test]
fn a_submitter_waits_for_no_full_disk_and_its_failed_write_is_final() {
    let dir = tempfile::tempdir().unwrap();
    let gate = Arc::new(Gate::default());
    let of_hook = gate.clone();
    let hook: Hook = Arc::new(move |stage| of_hook.pass(stage));
    let (database, node) = on_a_quick_disk(dir.path(), hook);
    let mut batches = puts(SHARD, 2).1.into_iter().map(|batch| vec![batch]);
    let mut next = || node.submitter.submit(batches.next().unwrap());
    gate.set(|g| g.failure = Some((Stage::Taken, failure(Reason::StorageFull))));
    next().unwrap();
    node.wait_for(&State::Full);
    gate.set(|g| g.failure = None);
    node.wait_persisted(SHARD, 1);

    let failed = failure(Reason::StorageFailed);
    gate.set(|g| g.failure = Some((Stage::Writing, failed.clone())));
    next().unwrap();
    node.wait_for(&State::Failed(failed.clone()));
    gate.set(|g| g.failure = None);
    assert_eq!(next(), Err(failed));
    drop(node);
    assert_eq!(
        database.records(SHARD, 0, 1.into(), 1 << 20).unwrap().len(),
        1
    );
}

/// A sink that stalls on the report that the disk is full, as if its thread were descheduled.
struct SlowSink;

impl Sink for SlowSink {
    fn report(&self, report: Report) {
        if report == Report::State(State::Full) {
            // Longer than the writer's thread takes to check the free space again.
            std::thread::sleep(Duration::from_secs(3));
        }
    }
}

#[test]
fn last_reported_state_is_the_current_one() {
    let dir = tempfile::tempdir().unwrap();
    let once = Arc::new(Mutex::new(None));
    let of_hook = once.clone();
    // The previous round may still reach `Reported`, which ignores an error.
    let hook: Hook = Arc::new(move |stage| match stage {
        Stage::Taken => of_hook.lock().unwrap().take().map_or(Ok(()), Err),
        _ => Ok(()),
    });
    let (_, node) = on_a_quick_disk(dir.path(), hook);
    let _late = node.writer.submitter(SlowSink);
    let (_other, reports) = submitter(&node.writer);
    *once.lock().unwrap() = Some(failure(Reason::StorageFull));
    node.submitter.submit(puts(SHARD, 0).1).unwrap();
    node.wait_persisted(SHARD, 1);
    drop(node);
    let reported = Vec::from_iter(reports.try_iter());
    assert_eq!(reported, [State::Full, State::Writing].map(Report::State));
}

#[test]
fn a_stalled_sync_does_not_hold_the_submitter() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(std::sync::Mutex::new(()));
    let hook: Hook = {
        let disk = disk.clone();
        Arc::new(move |stage| {
            if stage == Stage::Writing {
                drop(disk.lock());
            }
            Ok(())
        })
    };
    let (_, node) = on_a_quick_disk(dir.path(), hook);
    let stall = disk.lock();
    node.submitter
        .submit(vec![batch(SHARD, 1, vec![])])
        .unwrap();
    drop(stall);
    node.wait_persisted(SHARD, 1);
}
