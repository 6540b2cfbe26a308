//! The tombstones of dropped replicas must not slow down other reads. The tests use RocksDB's counts of skipped
//! entries, not time.
//!
//! The replicas are dropped without a writer, so their tombstones are certainly in the memtables when a test begins.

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
/// The number of writes in each dropped replica.
const WRITES: u64 = 100;
const DEAD: u64 = (DROPPED.end - DROPPED.start) * WRITES;
/// Shards that are made later have higher ids.
const NEW: ShardId = ShardId(DROPPED.end);
/// The timeout for a background flush.
const TIMEOUT: Duration = Duration::from_secs(60);

fn fill_and_drop(database: &Database) {
    for shard in DROPPED.map(ShardId) {
        let mut history = History::new(shard);
        let mut changes = history.start_epoch();
        changes.extend((0..WRITES).flat_map(|n| history.put(format!("k{n}"), Bytes::new())));
        database.repair(&batch(shard, 1, changes)).unwrap();
    }
    for shard in DROPPED.map(ShardId) {
        let drop = batch(shard, 2, vec![StoreChange::DropReplica]);
        database.repair(&drop).unwrap();
    }
}

/// Runs `reads` and returns the number of entries that they skipped, in memtables and SST files.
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

/// Waits until the reads skip fewer entries than one dropped replica had writes.
fn wait_until_cheap(reads: impl Fn()) {
    let began = Instant::now();
    loop {
        let steps = steps(&reads);
        if steps < WRITES {
            return;
        }
        assert!(began.elapsed() < TIMEOUT, "still {steps} steps");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// The reads with which a node finds its replicas at startup.
fn start(database: &Database) {
    assert_eq!(database.shards().unwrap(), []);
}

/// The reads for opening a new replica, and for a client's first write to it.
fn first_write(database: &Database) {
    database.open_shard(NEW).unwrap();
    database.newest_request(NEW, 0, ClientId(1)).unwrap();
}

#[test]
fn a_start_does_not_walk_over_dropped_replicas() {
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    fill_and_drop(&database);
    let before = steps(|| start(&database));
    assert!(before >= DEAD, "the count misses the walk: {before}");
    drop(database);
    let database = open(dir.path());
    wait_until_cheap(|| start(&database));
}

#[test]
fn first_writes_do_not_walk_over_dropped_replicas() {
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    fill_and_drop(&database);
    let before = steps(|| first_write(&database));
    assert!(before >= DEAD, "the count misses the walk: {before}");
    let _writing = Node::start(&database, Arc::new(|_| Ok(())));
    wait_until_cheap(|| first_write(&database));
}
