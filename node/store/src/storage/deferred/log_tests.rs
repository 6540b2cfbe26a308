//! Tests whole batches against the in-memory store, with logs in runs: in several shards and generations, across
//! undos, trims, drops, partial drains, kills and the rise to format 13.

mod corruption;

use super::tests::{open, open_at};
use crate::panics::Panics;
use crate::storage::drainer::Drainer;
use crate::storage::keys::{self, Family};
use crate::storage::open::Database;
use crate::storage::view::{ReadView, STATE_FAMILIES};
use crate::storage::writer::WriteFailure;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rocksdb::perf::{PerfContext, PerfStatsLevel, set_perf_stats};
use std::sync::Arc;
use understudy_proto::failure::Reason;
use understudy_proto::{ShardId, Version};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::record::{EncodedRecord, Record};
use understudy_protocol::request::Op;
use understudy_protocol::store::{Batch, Generation, StoreChange, StoreError, Stored};
use understudy_protocol::testing::{History, MemoryStore};

const SHARD: ShardId = ShardId(5);
const GENERATIONS: Generation = 3;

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

/// Generates the batches of one shard.
struct Replica {
    rng: ChaCha8Rng,
    /// The history at the live log's base, and after each later record.
    states: Vec<History>,
    /// The same for the generation that a rebuild fills. Empty without a rebuild.
    staged: Vec<History>,
    has_meta: bool,
    batches: u64,
}

/// Adds a record to the history, and returns its changes.
fn append(states: &mut Vec<History>, rng: &mut ChaCha8Rng, is_live: bool) -> Vec<StoreChange> {
    let mut history = states.last().unwrap().clone();
    history.records.clear();
    let key = format!("k{}", rng.random_range(0..9));
    let length = match rng.random_range(0..40) {
        0 => 34_000,
        1..20 => 1_500,
        _ => 5,
    };
    let value = vec![rng.random::<u8>(); length];
    let changes = match rng.random_range(0..6) {
        0 => history.run(vec![Op::Delete { key: key.into() }], vec![]),
        2.. if is_live => history.apply_put(key, value),
        _ => history.put(key, value),
    };
    states.push(history);
    changes
}

impl Replica {
    fn newest(&self) -> &History {
        self.states.last().unwrap()
    }

    fn end(&self) -> u64 {
        self.newest().position().version.0
    }

    fn append(&mut self, count: usize) -> Vec<StoreChange> {
        let one = |_| append(&mut self.states, &mut self.rng, true);
        (0..count).flat_map(one).collect()
    }

    /// Removes the last record, and restores its object and dedup entry.
    fn undo(&mut self) -> Vec<StoreChange> {
        let undone = self.states.pop().unwrap();
        let (generation, record) = (undone.generation, undone.records[0].clone());
        let (decoded, _) = Record::decode(&record.bytes).unwrap();
        let mut changes = Vec::new();
        for (id, entry) in decoded.dedup_before() {
            changes.push(StoreChange::PutDedup {
                generation,
                id,
                entry,
            });
        }
        let before = &self.newest().objects;
        for key in undone.objects.keys().chain(before.keys()) {
            if before.get(key) != undone.objects.get(key) {
                changes.push(StoreChange::PutObject {
                    generation,
                    key: key.clone(),
                    object: before.get(key).cloned(),
                });
            }
        }
        changes.push(match self.rng.random_bool(0.2) {
            true => StoreChange::MoveToOrphans {
                generation,
                record,
                epoch_starts: undone.epoch_starts,
            },
            false => StoreChange::RemoveRecord {
                generation,
                version: record.position.version,
            },
        });
        changes
    }

    fn put_meta(&mut self) -> StoreChange {
        self.has_meta = true;
        StoreChange::PutMeta(self.newest().meta().into())
    }

    /// Starts, continues, abandons or completes a rebuild. Generation numbers are reused.
    fn rebuild(&mut self) -> Vec<StoreChange> {
        let live = self.newest().generation;
        let generation = (live + 1) % GENERATIONS;
        if self.staged.is_empty() {
            let base = self.states[0].clone();
            self.staged.push(base);
            self.staged[0].generation = generation;
            return vec![StoreChange::DropGeneration { generation }];
        }
        match self.rng.random_range(0..6) {
            0 => {
                self.staged.clear();
                vec![StoreChange::DropGeneration { generation }]
            }
            1 | 2 => {
                self.states = std::mem::take(&mut self.staged);
                let drop = StoreChange::DropGeneration { generation: live };
                vec![self.put_meta(), drop]
            }
            _ => (0..20)
                .flat_map(|_| append(&mut self.staged, &mut self.rng, false))
                .collect(),
        }
    }

    fn changes(&mut self) -> Vec<StoreChange> {
        if !self.has_meta {
            return vec![self.put_meta()];
        }
        let (end, records) = (self.end(), self.states.len() - 1);
        let generation = self.newest().generation;
        let trim = |upto| StoreChange::TrimLog { generation, upto };
        match self.rng.random_range(0..48) {
            0..7 => (0..self.rng.random_range(0..=records.min(30)))
                .flat_map(|_| self.undo())
                .collect(),
            7..14 => {
                let most = if self.rng.random_bool(0.2) {
                    records
                } else {
                    records.min(9)
                };
                self.states.drain(..self.rng.random_range(0..=most));
                vec![trim(self.states[0].position().version)]
            }
            // As after a delta, the log continues at a later version, or at an earlier one.
            14 => {
                self.append(3);
                self.states.drain(..records + 3);
                vec![trim(Version(end))]
            }
            15 => {
                self.states.truncate(1);
                let mut changes = vec![trim(Version(end))];
                let count = self.rng.random_range(0..3);
                changes.extend(self.append(count));
                changes
            }
            16 => {
                self.states.drain(..records);
                vec![StoreChange::DropGeneration { generation }]
            }
            17 => {
                self.states.truncate(1);
                self.staged.clear();
                self.has_meta = false;
                vec![StoreChange::DropReplica]
            }
            18..26 => self.rebuild(),
            _ => {
                let count = self.rng.random_range(1..25);
                self.append(count)
            }
        }
    }

    fn batch(&mut self, changes: Vec<StoreChange>) -> Batch {
        self.batches += 1;
        Batch {
            shard: self.newest().shard,
            number: self.batches,
            changes,
        }
    }
}

struct World {
    rng: ChaCha8Rng,
    /// Adjacent shards, of which the first is [`SHARD`].
    replicas: Vec<Replica>,
    model: MemoryStore,
}

impl World {
    fn new(seed: u64, shards: u64, database: &Database) -> World {
        let mut world = World {
            rng: ChaCha8Rng::seed_from_u64(seed),
            replicas: Vec::new(),
            model: MemoryStore::new(),
        };
        for shard in SHARD.0..SHARD.0 + shards {
            let mut history = History::new(ShardId(shard));
            let start = history.start_epoch();
            let mut replica = Replica {
                rng: ChaCha8Rng::seed_from_u64(world.rng.random()),
                states: vec![history],
                staged: Vec::new(),
                has_meta: true,
                batches: 0,
            };
            world.write(database, vec![replica.batch(start)]);
            world.replicas.push(replica);
        }
        world
    }

    /// Writes one batch of the first shard.
    fn change(&mut self, database: &Database, make: impl Fn(&mut Replica) -> Vec<StoreChange>) {
        let changes = make(&mut self.replicas[0]);
        let batch = self.replicas[0].batch(changes);
        self.write(database, vec![batch]);
    }

    fn write_some(&mut self, database: &Database) {
        let mut round = Vec::new();
        for _ in 0..self.rng.random_range(1..=self.replicas.len()) {
            let at = self.rng.random_range(0..self.replicas.len());
            let changes = self.replicas[at].changes();
            round.push(self.replicas[at].batch(changes));
        }
        self.write(database, round);
    }

    fn write(&mut self, database: &Database, round: Vec<Batch>) {
        database.write_synced(round.iter()).unwrap();
        for batch in round {
            self.model.write(batch).unwrap();
        }
        self.model.sync();
    }

    fn compare(&mut self, database: &Database) {
        for replica in &self.replicas {
            let (shard, end) = (replica.newest().shard, replica.end());
            let base = replica.states[0].position().version.0;
            let mut version = || Version(self.rng.random_range(base.saturating_sub(3)..end + 3));
            let (from, one) = (version(), version());
            let key = format!("k{}", self.rng.random_range(0..9));
            for generation in 0..GENERATIONS {
                let read = |stored: &dyn Stored| {
                    let records = |from, bytes| stored.records(shard, generation, from, bytes);
                    let record = |at| stored.record(shard, generation, Version(at));
                    (
                        [records(Version(0), usize::MAX), records(from, 40_000)],
                        [one.0, base, end, end + 1].map(record),
                        stored.objects_after(shard, generation, None, usize::MAX),
                        stored.object(shard, generation, key.as_bytes()),
                        stored.dedup_after(shard, generation, None, usize::MAX),
                    )
                };
                let (actual, expected) = (read(database), read(&self.model));
                assert!(actual.0 == expected.0 && actual.1 == expected.1, "the log");
                assert!(actual.4 == expected.4, "the dedup entries");
                assert!(actual == expected, "the objects");
            }
            assert!(database.open_shard(shard) == self.model.open_shard(shard));
            assert_end_is_last_record(&database.view(shard, STATE_FAMILIES));
            assert_eq!(database.log_damage(shard), None);
        }
    }
}

/// Compares the cached end of the live log with its last record, which is always read.
fn assert_end_is_last_record(view: &ReadView<'_>) {
    let meta = view.meta().unwrap();
    let last = view.last_record(meta.live.generation).unwrap();
    let last = last.map_or(meta.live.base, |record| record.position);
    // A log without its epoch starts has no position.
    if !meta.live.epoch_starts.is_empty() {
        assert_eq!(view.end(&meta).unwrap().version, last.version);
    }
}

/// Closes the store without a flush, so that the memtables are lost too.
fn kill(database: Database) {
    database.db.cancel_all_background_work(true);
    let flushed = database.syncing().flushed_checkpoint();
    drop(database.flush(true));
    assert_eq!(database.syncing().flushed_checkpoint(), flushed);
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
    let mut world = World::new(seed, 1 + seed % 3, &database);
    for step in 0..90 {
        if step == 20 + seed {
            level = FeatureLevel::KNOWN;
            database.raise_feature_level(level);
        }
        world.write_some(&database);
        match world.rng.random_range(0..24) {
            0..3 => database.drain().unwrap(),
            3..7 => drain_partly(&database, world.rng.random_range(0..3)),
            7 | 20 | 21 => assert!(database.flush(true).unwrap()),
            22.. => {
                kill(database);
                database = open_at(dir.path(), level);
            }
            // Closing flushes what RocksDB has, and drops the layers.
            8..10 => {
                drop(database);
                database = open_at(dir.path(), level);
            }
            10..15 => continue,
            _ => {}
        }
        // Only a store with a journal probes in this way.
        if first_level == FeatureLevel::KNOWN.0 {
            database.draining().probe_rocksdb().unwrap();
        }
        world.compare(&database);
    }
}

#[test]
fn a_packed_store_reads_like_the_in_memory_store() {
    (0..6).for_each(|seed| run(seed, FeatureLevel::KNOWN.0));
}

#[test]
fn a_store_reads_like_the_in_memory_store_across_the_rise() {
    (12..16).for_each(|seed| run(seed, 12));
    (20..22).for_each(|seed| run(seed, 9));
}

/// Each round moves a window of objects along a ring of keys, so that puts land in recorded gaps.
#[test]
fn a_reader_that_races_with_drains_sees_the_objects_and_records_of_one_round() {
    const RING: u64 = 300;
    const WINDOW: u64 = 5;
    const KEPT: u64 = 50;
    let dir = tempfile::tempdir().unwrap();
    let database = Arc::new(open(dir.path()));
    let _drainer = Drainer::start(database.clone(), &Panics::default());
    let key = |step: u64| format!("{:03}", step % RING);
    let mut history = History::new(SHARD);
    database.repair(&batch(1, history.start_epoch())).unwrap();
    let mut round = |step: u64| {
        let mut changes = history.apply_put(key(step), vec![7; 900]);
        let key = key(step + RING - WINDOW).into();
        changes.extend(history.run(vec![Op::Delete { key }], vec![]));
        changes.push(trim((2 * step + 1).saturating_sub(KEPT)));
        database.repair(&batch(1, changes)).unwrap();
        database.draining().probe_rocksdb().unwrap();
        if step.is_multiple_of(17) {
            database.deferred.drain.request(|work| work.drain = true);
        }
    };
    (1..=KEPT).for_each(&mut round);
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| (KEPT + 1..4 * RING).for_each(round));
        while !writing.is_finished() {
            let view = database.view(SHARD, STATE_FAMILIES);
            assert_end_is_last_record(&view);
            let end = view.last_record(0).unwrap().unwrap().position.version.0;
            let records = view.records(0, Version(0), usize::MAX).unwrap();
            let versions = records.iter().map(|it| it.position.version.0);
            assert!(versions.eq(end + 1 - KEPT..=end));
            let read = |key: &[u8], _: &[u8]| Ok((0, keys::parse_object(key).unwrap().to_vec()));
            let found = view.page(Family::Objects, &keys::of_shard(SHARD), 0, usize::MAX, read);
            let mut expected = Vec::from_iter((0..WINDOW).map(|n| key(end / 2 - n).into_bytes()));
            expected.sort();
            assert_eq!(found.unwrap().items, expected);
        }
    });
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

#[test]
fn only_the_first_page_of_a_scan_reads_the_last_run() {
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    let history = fill(&database, 20);
    let reads_blob = || {
        // A node probes its disk with every heartbeat.
        database.draining().probe_rocksdb().unwrap();
        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut context = PerfContext::default();
        context.reset();
        let scanned = database.scan(SHARD, &Default::default(), None, 1, 1);
        assert_eq!(scanned.unwrap().position, history.position());
        context.report(true).contains("blob_")
    };
    assert_eq!([reads_blob(), reads_blob()], [true, false]);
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
    let mut world = World::new(1, 1, &database);
    database.drain().unwrap();
    for undone in [0, 7, 40] {
        world.change(&database, |it| it.append(60));
        drain_partly(&database, usize::MAX);
        world.change(&database, |it| {
            (0..undone).flat_map(|_| it.undo()).collect()
        });
    }
    world.replicas[0].states.drain(..5);
    world.change(&database, |_| vec![trim(6)]);
    drop(database);
    world.compare(&open(dir.path()));
}

/// An undo leaves an empty run after the last record. That key must not cut a later run short.
#[test]
fn a_log_that_was_undone_and_emptied_continues_at_an_earlier_version() {
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    let history = fill(&database, 9);
    let append = |record: &EncodedRecord| StoreChange::AppendRecord {
        generation: 0,
        record: record.clone(),
    };
    let again = &history.records[4..];
    let appends = again.iter().map(append).collect();
    for changes in [vec![remove(10), remove(9)], vec![trim(8)], appends] {
        database.repair(&batch(2, changes)).unwrap();
        database.drain().unwrap();
    }
    let records = database.records(SHARD, 0, Version(0), usize::MAX).unwrap();
    assert_eq!(records.len(), again.len());
    assert!(records == again);
}
