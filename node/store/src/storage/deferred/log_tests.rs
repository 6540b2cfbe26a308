//! Tests whole batches against the in-memory store, with logs in runs: across undos, trims, drops, partial drains,
//! kills and the rise to format 13.

use super::tests::{open, open_at};
use crate::storage::keys::Family;
use crate::storage::open::Database;
use crate::storage::writer::WriteFailure;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use understudy_proto::failure::Reason;
use understudy_proto::{ShardId, Version};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::request::Op;
use understudy_protocol::store::{Batch, StoreChange, StoreError, Stored};
use understudy_protocol::testing::{History, MemoryStore};

const SHARD: ShardId = ShardId(5);

fn batch(number: u64, changes: Vec<StoreChange>) -> Batch {
    Batch {
        shard: SHARD,
        number,
        changes,
    }
}

fn trim(upto: u64) -> StoreChange {
    StoreChange::TrimLog {
        generation: 0,
        upto: Version(upto),
    }
}

fn remove(version: u64) -> StoreChange {
    StoreChange::RemoveRecord {
        generation: 0,
        version: Version(version),
    }
}

struct World {
    rng: ChaCha8Rng,
    /// The history at the log's base, and after each later record.
    states: Vec<History>,
    model: MemoryStore,
    batches: u64,
}

impl World {
    fn new(seed: u64, database: &Database) -> World {
        let mut history = History::new(SHARD);
        let start = history.start_epoch();
        let mut world = World {
            rng: ChaCha8Rng::seed_from_u64(seed),
            states: vec![history],
            model: MemoryStore::new(),
            batches: 0,
        };
        world.write(database, start);
        world
    }

    fn end(&self) -> u64 {
        self.states.last().unwrap().position().version.0
    }

    fn append(&mut self) -> Vec<StoreChange> {
        let mut history = self.states.last().unwrap().clone();
        history.records.clear();
        let key = format!("k{}", self.rng.random_range(0..9));
        let length = match self.rng.random_range(0..40) {
            0 => 34_000,
            1..20 => 1_500,
            _ => 5,
        };
        let value = vec![self.rng.random::<u8>(); length];
        let changes = match self.rng.random_range(0..6) {
            0 => history.run(vec![Op::Delete { key: key.into() }], vec![]),
            1 => history.put(key, value),
            _ => history.apply_put(key, value),
        };
        self.states.push(history);
        changes
    }

    fn changes(&mut self) -> Vec<StoreChange> {
        let (end, records) = (self.end(), self.states.len() - 1);
        match self.rng.random_range(0..40) {
            0..7 => {
                let count = self.rng.random_range(0..=records.min(30));
                self.states.truncate(records + 1 - count);
                (0..count as u64).map(|at| remove(end - at)).collect()
            }
            7..14 => {
                let most = if self.rng.random_bool(0.2) {
                    records
                } else {
                    records.min(9)
                };
                self.states.drain(..self.rng.random_range(0..=most));
                vec![trim(self.states[0].position().version.0)]
            }
            // As after a delta, the log continues at a later version.
            14 => {
                (0..3).for_each(|_| drop(self.append()));
                self.states.drain(..records + 3);
                vec![trim(end)]
            }
            15 => {
                self.states.drain(..records);
                let drops = [
                    StoreChange::DropCopy,
                    StoreChange::DropGeneration { generation: 0 },
                ];
                let meta = StoreChange::PutMeta(self.states[0].meta().into());
                vec![drops[self.rng.random_range(0..2)].clone(), meta]
            }
            _ => (0..self.rng.random_range(1..25))
                .flat_map(|_| self.append())
                .collect(),
        }
    }

    fn write(&mut self, database: &Database, changes: Vec<StoreChange>) {
        self.batches += 1;
        let batch = batch(self.batches, changes);
        database.repair(&batch).unwrap();
        self.model.write(batch).unwrap();
        self.model.sync();
    }

    fn compare(&mut self, database: &Database) {
        let end = self.end();
        let base = self.states[0].position().version.0;
        let mut version = || Version(self.rng.random_range(base.saturating_sub(3)..end + 3));
        let (from, one) = (version(), version());
        let key = format!("k{}", self.rng.random_range(0..9));
        let read = |stored: &dyn Stored| {
            let records = |from, bytes| stored.records(SHARD, 0, from, bytes).unwrap();
            (
                [records(Version(0), usize::MAX), records(from, 40_000)],
                [one.0, base, end, end + 1].map(|at| stored.record(SHARD, 0, Version(at))),
                stored.objects_after(SHARD, 0, None, usize::MAX),
                stored.object(SHARD, 0, key.as_bytes()),
                stored.dedup_after(SHARD, 0, None, usize::MAX),
            )
        };
        let (actual, expected) = (read(database), read(&self.model));
        assert!(actual.0 == expected.0 && actual.1 == expected.1, "the log");
        assert!(actual == expected, "the objects or dedup entries");
        assert!(database.open_shard(SHARD) == self.model.open_shard(SHARD));
    }
}

/// Writes at most this many chunks of the next layer, and never its checkpoint.
fn drain_partly(database: &Database, mut chunks: usize) {
    let Some((old, _)) = database.deferred.next_to_drain() else {
        return;
    };
    let stopped = database.draining().write_layer(&old, &mut |chunk, _| {
        if chunks == 0 {
            let (reason, message) = (Reason::StorageFailed, "killed".into());
            return Err(WriteFailure { reason, message });
        }
        chunks -= 1;
        database.draining().write_chunk(chunk, None)
    });
    drop(stopped);
}

fn run(seed: u64, first_level: u32) {
    let dir = tempfile::tempdir().unwrap();
    let mut level = FeatureLevel(first_level);
    let mut database = open_at(dir.path(), level);
    let mut world = World::new(seed, &database);
    for step in 0..90 {
        if step == 20 + seed {
            level = FeatureLevel::KNOWN;
            database.raise_feature_level(level);
        }
        let changes = world.changes();
        world.write(&database, changes);
        match world.rng.random_range(0..20) {
            0..3 => database.drain().unwrap(),
            3..7 => drain_partly(&database, world.rng.random_range(0..3)),
            7 => assert!(database.flush(true).unwrap()),
            // Closing flushes what RocksDB has, and drops the layers.
            8..11 => {
                drop(database);
                database = open_at(dir.path(), level);
            }
            11..15 => continue,
            _ => {}
        }
        world.compare(&database);
    }
}

#[test]
fn a_packed_store_reads_like_the_in_memory_store() {
    (0..12).for_each(|seed| run(seed, FeatureLevel::KNOWN.0));
}

#[test]
fn a_store_reads_like_the_in_memory_store_across_the_rise() {
    (12..20).for_each(|seed| run(seed, 12));
    (20..22).for_each(|seed| run(seed, 9));
}

/// Writes `count` puts in one round after an epoch start, and flushes them.
fn fill(database: &Database, count: u64) -> History {
    let mut history = History::new(SHARD);
    let mut changes = history.start_epoch();
    changes.extend((0..count).flat_map(|n| history.apply_put(format!("k{n}"), vec![7; 900])));
    database.repair(&batch(1, changes)).unwrap();
    assert!(database.flush_all().unwrap());
    history
}

fn runs(database: &Database) -> usize {
    let log = database.family(Family::Log);
    database
        .db
        .iterator_cf(log, rocksdb::IteratorMode::Start)
        .count()
}

#[test]
fn records_reach_rocksdb_in_runs_only_from_format_13_on() {
    for (level, expected) in [(12, 101), (13, 4)] {
        let dir = tempfile::tempdir().unwrap();
        let database = open_at(dir.path(), FeatureLevel(level));
        fill(&database, 100);
        assert_eq!(runs(&database), expected);
    }
}

/// The replay begins its runs elsewhere than the interrupted drain, because of the trim.
#[test]
fn runs_of_an_interrupted_drain_do_not_shadow_the_replayed_ones() {
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    let mut world = World::new(1, &database);
    database.drain().unwrap();
    for undone in [0, 7, 40] {
        let changes = (0..60).flat_map(|_| world.append()).collect();
        world.write(&database, changes);
        drain_partly(&database, usize::MAX);
        let end = world.end();
        world.states.truncate(world.states.len() - undone);
        world.write(
            &database,
            (0..undone as u64).map(|at| remove(end - at)).collect(),
        );
    }
    world.states.drain(..5);
    world.write(&database, vec![trim(6)]);
    drop(database);
    world.compare(&open(dir.path()));
}

#[test]
fn a_corrupt_run_stops_neither_trims_nor_undos() {
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    let history = fill(&database, 200);
    // Trimming flushes the dedup entries, so that no start reads the log.
    database.repair(&batch(2, vec![trim(1)])).unwrap();
    let tables = database.db.live_files().unwrap();
    let table = tables.iter().find(|it| it.column_family_name == "log");
    let path = database.disk.dir.join(&table.unwrap().name[1..]);
    database.mark_damaged("a block").unwrap();
    drop(database);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[20_000] ^= 0xff;
    std::fs::write(&path, bytes).unwrap();

    for _ in 0..2 {
        let database = open(dir.path());
        database
            .repair(&batch(3, vec![trim(10), remove(201)]))
            .unwrap();
        database.drain().unwrap();
        let record = |version| database.record(SHARD, 0, Version(version));
        assert!(matches!(record(11), Err(StoreError::Corrupt(_))));
        assert_eq!(record(200), Ok(Some(history.records[199].clone())));
        assert_eq!(record(201), Ok(None));
    }
    let database = open(dir.path());
    database.repair(&batch(4, vec![trim(150)])).unwrap();
    database.drain().unwrap();
    let rest = database
        .records(SHARD, 0, Version(151), usize::MAX)
        .unwrap();
    assert!(rest == history.records[150..200]);
}
