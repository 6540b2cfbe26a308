//! Tests the deferred layers and RocksDB against a map, across drains, flushes and kills.

use crate::panics::Panics;
use crate::storage::changes::{Changes, LogChange};
use crate::storage::disk_space::DiskUsage;
use crate::storage::drainer::Drainer;
use crate::storage::keys::{self, Family, KeyRange};
use crate::storage::open::{Database, Options};
use crate::storage::view::{Order, ReadView};
use crate::storage::writer::WriteFailure;
use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use tempfile::TempDir;
use understudy_proto::failure::Reason;
use understudy_proto::{ShardId, Version};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::store::Stored;

const SHARD: ShardId = ShardId(5);
const SHARDS: [ShardId; 2] = [SHARD, ShardId(6)];
const FAMILIES: [Family; 2] = [Family::Objects, Family::Dedup];
/// Has an effect only after a test sets the gauge's disk size.
const RESERVE_BYTES: u64 = 1 << 20;

/// Opens a store with a journal. Without a [`Drainer`], dropping the store is like a kill.
pub(in crate::storage) fn open(dir: &Path) -> Database {
    open_at(dir, FeatureLevel::KNOWN)
}

pub(in crate::storage) fn open_at(dir: &Path, level: FeatureLevel) -> Database {
    let options = Options {
        cache_bytes: 8 << 20,
        write_buffer_bytes: 1 << 20,
        reserve_bytes: RESERVE_BYTES,
        ..Options::default()
    };
    let database = Database::open(dir, &options).unwrap();
    database.raise_feature_level(level);
    database.write_synced(std::iter::empty()).unwrap();
    database
}

pub(super) fn open_new() -> (TempDir, Database) {
    let dir = tempfile::tempdir().unwrap();
    let database = open(dir.path());
    (dir, database)
}

pub(in crate::storage) fn write(database: &Database, fill: impl FnOnce(&mut Changes)) {
    let mut changes = Changes::default();
    fill(&mut changes);
    database.sync(changes, database.feature_level()).unwrap();
}

fn write_key(database: &Database, family: Family, number: u16, value: Bytes) {
    write(database, |it| it.put(family, &key(SHARD, number), value));
}

fn key(shard: ShardId, number: u16) -> Vec<u8> {
    keys::object(shard, 0, &number.to_be_bytes())
}

type Model = BTreeMap<(Family, Vec<u8>), Bytes>;

fn some_range(shard: ShardId, rng: &mut ChaCha8Rng) -> KeyRange {
    let from = rng.random_range(0..24);
    KeyRange {
        from: key(shard, from),
        to: key(shard, from + rng.random_range(1..16)),
    }
}

fn change_both(changes: &mut Changes, model: &mut Model, rng: &mut ChaCha8Rng) {
    let shard = SHARDS[rng.random_range(0..2)];
    let family = FAMILIES[rng.random_range(0..2)];
    let at = key(shard, rng.random_range(0..24));
    match rng.random_range(0..12) {
        0 => {
            let range = some_range(shard, rng);
            model.retain(|(of, key), _| *of != family || !(&range.from..&range.to).contains(&key));
            changes.delete_range(family, range);
        }
        1..5 => {
            changes.delete(family, &at);
            model.remove(&(family, at));
        }
        _ => {
            let length = [0, 3, 3, 5_000][rng.random_range(0..4)];
            let value = Bytes::from(vec![rng.random::<u8>(); length]);
            changes.put(family, &at, value.clone());
            model.insert((family, at), value);
        }
    }
}

fn assert_matches(view: &ReadView<'_>, model: &Model, rng: &mut ChaCha8Rng) {
    let both = |key: &[u8], value: &[u8]| (key.to_vec(), Bytes::copy_from_slice(value));
    for family in FAMILIES {
        let shard = view.shard();
        for range in [keys::of_shard(shard), some_range(shard, rng)] {
            let expected = model.range((family, range.from.clone())..(family, range.to.clone()));
            let expected = Vec::from_iter(expected.map(|((_, key), value)| both(key, value)));
            let read = |key: &[u8], value: &[u8]| Ok((0, both(key, value)));
            let page = view.page(family, &range, 0, usize::MAX, read).unwrap();
            assert!(page.done && page.items == expected);
            let last = view.first(family, &range, Order::Descending, |k, v| Ok(both(k, v)));
            assert!(last.unwrap().as_ref() == expected.last());
        }
        let at = key(shard, rng.random_range(0..24));
        assert!(view.get(family, &at).unwrap().as_ref() == model.get(&(family, at)));
    }
}

#[test]
fn a_store_reads_like_a_map_wherever_its_changes_are() {
    let dir = tempfile::tempdir().unwrap();
    let (mut rng, mut model) = (ChaCha8Rng::seed_from_u64(1), Model::new());
    for _ in 0..12 {
        let database = open(dir.path());
        let mut held = (database.view(SHARD, &FAMILIES), model.clone());
        for _ in 0..60 {
            write(&database, |changes| {
                for _ in 0..rng.random_range(1..12) {
                    change_both(changes, &mut model, &mut rng);
                }
            });
            match rng.random_range(0..12) {
                0 => database.drain().unwrap(),
                // Simulates a drain in progress.
                1 | 2 => drop(database.deferred.next_to_drain()),
                3 => assert!(database.flush(true).unwrap()),
                4 => held = (database.view(SHARD, &FAMILIES), model.clone()),
                // Skip the reads, so that the changes stay unsorted.
                5..8 => continue,
                _ => {}
            }
            assert_matches(&held.0, &held.1, &mut rng);
            for shard in SHARDS {
                assert_matches(&database.view(shard, &FAMILIES), &model, &mut rng);
                for (family, at) in (0..48).map(|n| (FAMILIES[n % 2], key(shard, n as u16 / 2))) {
                    assert!(
                        database.find(family, &at).unwrap().as_ref() == model.get(&(family, at))
                    );
                }
            }
            let shards = model.keys().map(|(_, key)| keys::shard_of(key).unwrap());
            let shards = BTreeSet::from_iter(shards.flatten());
            assert_eq!(database.shards().unwrap(), Vec::from_iter(shards));
        }
    }
}

#[test]
fn a_shard_whose_deletion_is_deferred_is_not_listed() {
    let (_dir, database) = open_new();
    let put = |changes: &mut Changes| {
        changes.change_log(SHARD, 0, LogChange::Append(Version(1), &[7; 40]))
    };
    write(&database, put);
    assert_eq!(database.shards().unwrap(), [SHARD]);
    database.drain().unwrap();
    write(&database, |changes| {
        changes.drop_logs(SHARD);
    });
    assert_eq!(database.shards().unwrap(), []);
}

#[test]
fn a_damaged_block_is_not_read_once_its_deletion_is_deferred() {
    let dir = tempfile::tempdir().unwrap();
    let put = |database: &Database, number| {
        write_key(database, Family::Dedup, number, vec![7; 100].into())
    };
    let database = open(dir.path());
    put(&database, 1);
    database.drain().unwrap();
    database.flush(true).unwrap();
    let tables = database.db.live_files().unwrap();
    let table = tables.iter().find(|it| it.column_family_name == "dedup");
    let path = database.disk.dir.join(&table.unwrap().name[1..]);
    drop(database);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[40] ^= 0xff;
    std::fs::write(&path, bytes).unwrap();

    let database = open(dir.path());
    let all = keys::of_generation(SHARD, 0);
    let ends = || {
        let view = database.view(SHARD, &[Family::Dedup]);
        let first = |order| view.first(Family::Dedup, &all, order, |key, _| Ok(key.to_vec()));
        [Order::Ascending, Order::Descending].map(|order| first(order).ok())
    };
    assert_eq!(ends(), [None, None]);
    write(&database, |it| it.delete_range(Family::Dedup, all.clone()));
    put(&database, 2);
    assert_eq!(ends(), [2, 2].map(|at| Some(Some(key(SHARD, at)))));
}

#[test]
fn overwritten_and_trimmed_keys_never_reach_rocksdb() {
    let (_dir, database) = open_new();
    for number in 1..100 {
        write(&database, |changes| {
            changes.put(Family::Objects, &key(SHARD, 0), Bytes::new());
            let version = Version(number);
            changes.change_log(SHARD, 0, LogChange::Append(version, &[7; 40]));
            changes.change_log(SHARD, 0, LogChange::Trim(Version(number - 1)));
        });
    }
    database.drain().unwrap();
    let in_memory = |family| {
        let name = "rocksdb.num-entries-active-mem-table";
        let found = database
            .db
            .property_int_value_cf(database.family(family), name);
        found.unwrap().unwrap()
    };
    // The last record, and one range for all before it.
    assert_eq!([Family::Objects, Family::Log].map(in_memory), [1, 2]);
}

#[test]
fn a_layer_is_drained_before_it_outgrows_its_bound_though_the_thread_lags() {
    let (_dir, database) = open_new();
    let value = Bytes::from(vec![0; 50_000]);
    for number in 0..40 {
        write_key(&database, Family::Objects, number, value.clone());
        let bytes = database.deferred.layers.read().young.bytes;
        assert!(bytes < 2 * database.deferred.bytes_max + 2 * value.len());
    }
}

#[test]
fn a_round_as_large_as_a_layer_is_drained_at_once() {
    let (_dir, database) = open_new();
    for (bytes, is_kept) in [(100, true), (database.deferred.bytes_max, false)] {
        write_key(&database, Family::Objects, 0, vec![0; bytes].into());
        assert_eq!(database.deferred.is_empty(), !is_kept);
    }
}

#[test]
fn an_oversized_layer_is_not_kept_as_a_cache() {
    let (_dir, database) = open_new();
    let value = Bytes::from(vec![0; 4 * database.deferred.bytes_max]);
    write_key(&database, Family::Objects, 0, value.clone());
    assert!(database.deferred.layers.read().old.is_none());
    let found = database.find(Family::Objects, &key(SHARD, 0)).unwrap();
    assert!(found == Some(value));
}

/// Each round replaces a key by the next one, and records the new key in another family.
#[test]
fn a_concurrent_reader_sees_a_consistent_view_with_all_reported_rounds() {
    const ROUNDS: u16 = 500;
    let dir = tempfile::tempdir().unwrap();
    let database = Arc::new(open(dir.path()));
    let _drainer = Drainer::start(database.clone(), &Panics::default());
    let (reported, note) = (AtomicU64::new(0), key(SHARD, 0));
    let round = |number: u16| {
        write(&database, |changes| {
            changes.delete(Family::Dedup, &key(SHARD, number - 1));
            changes.put(Family::Dedup, &key(SHARD, number), Bytes::new());
            changes.put(Family::Objects, &note, key(SHARD, number).into());
        });
        reported.store(number.into(), SeqCst);
        database.deferred.drain.request(|work| work.drain = true);
    };
    round(1);
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| (2..=ROUNDS).for_each(round));
        while !writing.is_finished() {
            let least = key(SHARD, reported.load(SeqCst) as u16);
            assert!(database.find(Family::Objects, &note).unwrap().unwrap() >= least);
            let view = database.view(SHARD, &FAMILIES);
            let noted = view.get(Family::Objects, &note).unwrap().unwrap();
            let (all, read) = (keys::of_shard(SHARD), |key: &[u8], _: &[u8]| {
                Ok((0, key.to_vec()))
            });
            let page = view.page(Family::Dedup, &all, 0, usize::MAX, read);
            assert!(noted >= least);
            assert_eq!(page.unwrap().items, [noted]);
        }
    });
}

/// The tables and the snapshot are taken one after the other, and a drain may run in between.
#[test]
fn tables_are_never_combined_with_a_newer_snapshot() {
    let (_dir, database) = open_new();
    let put = |value: &'static str| write_key(&database, Family::Objects, 0, value.into());
    put("earlier");
    let snapshots = AtomicU64::new(0);
    let (overlay, ()) = database
        .deferred
        .overlay_with(SHARD, &[Family::Objects], || {
            if snapshots.fetch_add(1, SeqCst) == 0 {
                put("later");
                database.drain().unwrap();
            }
        });
    assert!(overlay.tables(Family::Objects).is_empty());
}

fn assert_has(database: &Database, model: &Model, rng: &mut ChaCha8Rng) {
    for shard in SHARDS {
        assert_matches(&database.view(shard, &FAMILIES), model, rng);
    }
}

/// Writes random changes, and values that need several chunks of a drain.
fn write_chunks(database: &Database, model: &mut Model, rng: &mut ChaCha8Rng) {
    write(database, |changes| {
        (0..20).for_each(|_| change_both(changes, model, rng));
    });
    for (shard, family) in SHARDS.into_iter().zip(FAMILIES) {
        write(database, |changes| {
            for at in [3, 11, 19].map(|number| key(shard, number)) {
                let value = Bytes::from(vec![rng.random::<u8>(); 35_000]);
                changes.put(family, &at, value.clone());
                model.insert((family, at), value);
            }
        });
    }
}

#[test]
fn a_kill_during_a_partly_flushed_drain_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (mut rng, mut model) = (ChaCha8Rng::seed_from_u64(2), Model::new());
    for flushed in [1, 2, 1, 2] {
        let database = open(dir.path());
        assert_has(&database, &model, &mut rng);
        write_chunks(&database, &mut model, &mut rng);
        let (old, _) = database.deferred.next_to_drain().unwrap();
        write_chunks(&database, &mut model, &mut rng);
        let mut chunks = 0;
        let drained = database
            .draining()
            .write_layer(&old, &mut |chunk, checkpoint| {
                if chunks == flushed {
                    let (reason, message) = (Reason::StorageFailed, "killed".into());
                    return Err(WriteFailure { reason, message });
                }
                chunks += 1;
                database.draining().write_chunk(chunk, checkpoint)
            });
        assert_eq!(drained.unwrap_err().message, "killed");
        database.flush(true).unwrap();
        assert_has(&database, &model, &mut rng);
    }
    assert_has(&open(dir.path()), &model, &mut rng);
}

/// The journal's files are open and accept frames, while RocksDB cannot create an SST file.
#[test]
fn a_drain_that_rocksdb_refuses_stops_the_journal_and_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (mut rng, mut model) = (ChaCha8Rng::seed_from_u64(3), Model::new());
    let database = open(dir.path());
    let (store, away) = (database.disk.dir.clone(), dir.path().join("away"));
    database.flush(true).unwrap();
    write(&database, |it| change_both(it, &mut model, &mut rng));
    database.drain().unwrap();
    write_chunks(&database, &mut model, &mut rng);
    std::fs::rename(&store, &away).unwrap();
    database.flush(true).unwrap_err();
    std::fs::rename(&away, &store).unwrap();

    let refusal = database.drain().unwrap_err();
    assert_eq!(refusal.reason, Reason::StorageFailed);
    let mut late = Changes::default();
    late.put(Family::Objects, &key(SHARD, 3), "late".into());
    assert_eq!(database.sync(late, database.feature_level()), Err(refusal));
    assert_has(&database, &model, &mut rng);
    drop(database);
    assert_has(&open(dir.path()), &model, &mut rng);
}

#[test]
fn with_little_disk_space_each_round_is_drained_before_the_next() {
    let (_dir, database) = open_new();
    for (number, reserves, is_drained) in [(1, 2, false), (2, 1, true), (3, 0, true), (4, 2, false)]
    {
        let (free, total) = (reserves * RESERVE_BYTES, 100 * RESERVE_BYTES);
        database.disk.gauge.set(DiskUsage { free, total });
        for at in [key(SHARD, number), key(SHARD, 0)] {
            write(&database, |it| it.put(Family::Objects, &at, Bytes::new()));
        }
        let objects = database.family(Family::Objects);
        let stored = database.db.get_cf(objects, key(SHARD, number)).unwrap();
        assert_eq!(stored.is_some(), is_drained, "{number}");
    }
}

/// The reclaimer compacts a range only once, which frees nothing before RocksDB has the deletion.
#[test]
fn a_dead_range_is_recorded_only_after_rocksdb_has_the_deletion() {
    let deletions: [fn(&mut Changes); 2] = [
        |changes| changes.delete(Family::Objects, &key(SHARD, 1)),
        |changes| changes.drop_logs(SHARD),
    ];
    for deletion in deletions {
        let (_dir, database) = open_new();
        write(&database, deletion);
        let (old, _) = database.deferred.next_to_drain().unwrap();
        let drained = database
            .draining()
            .write_layer(&old, &mut |chunk, checkpoint| {
                assert!(database.dead.is_empty());
                database.draining().write_chunk(chunk, checkpoint)
            });
        assert!(drained.is_ok() && !database.dead.is_empty());
    }
}

#[test]
fn on_a_full_disk_the_journal_accepts_one_more_layer_than_rocksdb() {
    let (_dir, database) = open_new();
    let (free, total) = (RESERVE_BYTES / 2, 100 * RESERVE_BYTES);
    database.disk.gauge.set(DiskUsage { free, total });
    let (reason, message) = (Reason::StorageFull, "no space".into());
    *database.deferred.drain.refusal.lock() = Some(super::Refusal {
        failure: WriteFailure { reason, message },
        young_bytes: 0,
    });
    let value = Bytes::from(vec![0; database.deferred.bytes_max / 4]);
    let is_accepted = |number: &u16| {
        let mut changes = Changes::default();
        changes.put(Family::Objects, &key(SHARD, *number), value.clone());
        database.sync(changes, database.feature_level()).is_ok()
    };
    assert_eq!((0..10).take_while(is_accepted).count(), 4);
}

#[test]
fn an_absent_object_is_read_once_and_found_after_it_was_written() {
    let (_dir, database) = open_new();
    let (family, at) = (Family::Objects, key(SHARD, 1));
    assert_eq!(database.find(family, &at).unwrap(), None);
    let cached = database.deferred.get_or(family, &at, || Err("read again"));
    assert!(matches!(cached, Ok(None)));
    write_key(&database, family, 1, "new".into());
    // The object is in the young layer, then in the old one, and then only in RocksDB.
    for _ in 0..3 {
        assert_eq!(database.find(family, &at).unwrap(), Some("new".into()));
        write_key(&database, family, 2, "other".into());
        database.drain().unwrap();
    }
}

#[test]
fn a_read_that_drains_overtake_does_not_hide_the_object() {
    let (_dir, database) = open_new();
    let (family, at) = (Family::Objects, key(SHARD, 1));
    let overtaken = database.deferred.get_or(family, &at, || {
        for number in [1, 2] {
            write_key(&database, family, number, "new".into());
            database.drain().unwrap();
        }
        Ok::<_, ()>(None)
    });
    assert!(matches!(overtaken, Ok(None)));
    assert_eq!(database.find(family, &at).unwrap(), Some("new".into()));
}
