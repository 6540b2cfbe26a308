//! What is left of dropped copies costs the others nothing. RocksDB counts the entries that a read steps over; no time is measured.
//!
//! The copies are dropped without a writer, so that their remains are certainly in memory when a test begins.

use crate::world::{Node, batch, open};
use bytes::Bytes;
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use understudy_proto::{ClientId, ShardId};
use understudy_protocol::store::{StoreChange, Stored};
use understudy_protocol::testing::History;
use understudy_store::storage::Database;

const DROPPED: Range<u64> = 10..30;
/// In each of them.
const WRITES: u64 = 100;
const DEAD: u64 = (DROPPED.end - DROPPED.start) * WRITES;
/// Shards that are made later have higher ids.
const NEW: ShardId = ShardId(DROPPED.end);
/// For a flush, which runs beside the reads.
const PATIENCE: Duration = Duration::from_secs(60);

fn fill_and_drop(database: &Database) {
    for shard in DROPPED.map(ShardId) {
        let mut history = History::new(shard);
        let mut changes = history.start_epoch();
        changes.extend((0..WRITES).flat_map(|n| history.put(format!("k{n}"), Bytes::new())));
        database.repair(&batch(shard, 1, changes)).unwrap();
    }
    for shard in DROPPED.map(ShardId) {
        let drop = batch(shard, 2, vec![StoreChange::DropCopy]);
        database.repair(&drop).unwrap();
    }
}

/// Entries that this thread's reads step over, in memory and in tables.
fn steps(reads: impl Fn()) -> u64 {
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut context = PerfContext::default();
    context.reset();
    reads();
    let counted = [
        PerfMetric::NextOnMemtableCount,
        PerfMetric::PrevOnMemtableCount,
        PerfMetric::InternalKeySkippedCount,
        PerfMetric::InternalDeleteSkippedCount,
    ];
    counted.map(|metric| context.metric(metric)).iter().sum()
}

/// Waits until the reads take fewer steps than one dropped copy had writes.
fn become_short(reads: impl Fn()) {
    let began = Instant::now();
    loop {
        let steps = steps(&reads);
        if steps < WRITES {
            return;
        }
        assert!(began.elapsed() < PATIENCE, "still {steps} steps");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// What a node reads to find its copies.
fn start(database: &Database) {
    assert_eq!(database.shards().unwrap(), []);
}

/// What it reads to open a new copy, and before the first write of a client there.
fn first_write(database: &Database) {
    database.open_shard(NEW).unwrap();
    database.newest_request(NEW, 0, ClientId(1)).unwrap();
}

#[test]
fn a_start_does_not_walk_over_dropped_copies() {
    let folder = tempfile::tempdir().unwrap();
    let database = open(folder.path());
    fill_and_drop(&database);
    let before = steps(|| start(&database));
    assert!(before >= DEAD, "the count misses the walk: {before}");
    drop(database);
    let database = open(folder.path());
    become_short(|| start(&database));
}

#[test]
fn first_writes_do_not_walk_over_dropped_copies() {
    let folder = tempfile::tempdir().unwrap();
    let database = open(folder.path());
    fill_and_drop(&database);
    let before = steps(|| first_write(&database));
    assert!(before >= DEAD, "the count misses the walk: {before}");
    let _writing = Node::start(&database, Arc::new(|_| Ok(())));
    become_short(|| first_write(&database));
}
