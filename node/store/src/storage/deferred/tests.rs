//! The layers over RocksDB against a map, through drains, flushes and kills.

use super::Drainer;
use crate::panics::Panics;
use crate::storage::changes::Changes;
use crate::storage::keys::{self, Family, KeyRange};
use crate::storage::open::{Database, Options};
use crate::storage::reader::{Frozen, Order};
use crate::storage::room::Room;
use crate::storage::writer::WriteFailure;
use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use understudy_proto::ShardId;
use understudy_proto::failure::Reason;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::store::Stored;

const SHARD: ShardId = ShardId(5);
const SHARDS: [ShardId; 2] = [SHARD, ShardId(6)];
const FAMILIES: [Family; 2] = [Family::Objects, Family::Dedup];
/// It counts only once a test tells the gauge of a disk.
const RESERVE_BYTES: u64 = 1 << 20;

/// With a journal. Without a [`Drainer`] it is left as a kill leaves it.
fn open(folder: &Path) -> Database {
    let options = Options {
        cache_bytes: 8 << 20,
        write_buffer_bytes: 1 << 20,
        reserve_bytes: RESERVE_BYTES,
        ..Options::default()
    };
    let database = Database::open(folder, &options).unwrap();
    database.raise_feature_level(FeatureLevel::KNOWN);
    database.write_synced(std::iter::empty()).unwrap();
    database
}

fn write(database: &Database, fill: impl FnOnce(&mut Changes)) {
    let mut changes = Changes::default();
    fill(&mut changes);
    database.sync(changes, database.feature_level()).unwrap();
}

fn key(shard: ShardId, number: u16) -> Vec<u8> {
    keys::object(shard, 0, &number.to_be_bytes())
}

type Model = BTreeMap<(Family, Vec<u8>), Bytes>;

fn some_range(shard: ShardId, dice: &mut ChaCha8Rng) -> KeyRange {
    let from = dice.random_range(0..24);
    KeyRange {
        from: key(shard, from),
        to: key(shard, from + dice.random_range(1..16)),
    }
}

fn change_both(changes: &mut Changes, model: &mut Model, dice: &mut ChaCha8Rng) {
    let shard = SHARDS[dice.random_range(0..2)];
    let family = FAMILIES[dice.random_range(0..2)];
    let at = key(shard, dice.random_range(0..24));
    match dice.random_range(0..12) {
        0 => {
            let range = some_range(shard, dice);
            model.retain(|(of, key), _| *of != family || !(&range.from..&range.to).contains(&key));
            changes.delete_range(family, range);
        }
        1..5 => {
            changes.delete(family, &at);
            model.remove(&(family, at));
        }
        _ => {
            let length = [0, 3, 3, 5_000][dice.random_range(0..4)];
            let value = Bytes::from(vec![dice.random::<u8>(); length]);
            changes.put(family, &at, value.clone());
            model.insert((family, at), value);
        }
    }
}

fn assert_is(frozen: &Frozen<'_>, model: &Model, dice: &mut ChaCha8Rng) {
    let both = |key: &[u8], value: &[u8]| (key.to_vec(), Bytes::copy_from_slice(value));
    for family in FAMILIES {
        let shard = frozen.shard();
        for range in [keys::of_shard(shard), some_range(shard, dice)] {
            let wanted = model.range((family, range.from.clone())..(family, range.to.clone()));
            let wanted = Vec::from_iter(wanted.map(|((_, key), value)| both(key, value)));
            let read = |key: &[u8], value: &[u8]| Ok((0, both(key, value)));
            let page = frozen.page(family, &range, 0, usize::MAX, read).unwrap();
            assert!(page.done && page.items == wanted);
            let last = frozen.first(family, &range, Order::Falling, |k, v| Ok(both(k, v)));
            assert!(last.unwrap().as_ref() == wanted.last());
        }
        let at = key(shard, dice.random_range(0..24));
        assert!(frozen.get(family, &at).unwrap().as_ref() == model.get(&(family, at)));
    }
}

#[test]
fn a_store_reads_like_a_map_wherever_its_changes_are() {
    let folder = tempfile::tempdir().unwrap();
    let (mut dice, mut model) = (ChaCha8Rng::seed_from_u64(1), Model::new());
    for _ in 0..12 {
        let database = open(folder.path());
        let mut held = (database.frozen(SHARD, &FAMILIES), model.clone());
        for _ in 0..60 {
            write(&database, |changes| {
                for _ in 0..dice.random_range(1..12) {
                    change_both(changes, &mut model, &mut dice);
                }
            });
            match dice.random_range(0..12) {
                0 => database.drain().unwrap(),
                // As a drain that is under way.
                1 | 2 => drop(database.deferred.next_to_drain()),
                3 => assert!(database.flush(true).unwrap()),
                4 => held = (database.frozen(SHARD, &FAMILIES), model.clone()),
                // What is not read stays appended.
                5..8 => continue,
                _ => {}
            }
            assert_is(&held.0, &held.1, &mut dice);
            for shard in SHARDS {
                assert_is(&database.frozen(shard, &FAMILIES), &model, &mut dice);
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
    let folder = tempfile::tempdir().unwrap();
    let database = open(folder.path());
    let put = |changes: &mut Changes| changes.put(Family::Log, &key(SHARD, 1), Bytes::new());
    write(&database, put);
    assert_eq!(database.shards().unwrap(), [SHARD]);
    database.drain().unwrap();
    write(&database, |changes| {
        changes.delete_range(Family::Log, keys::of_shard(SHARD));
    });
    assert_eq!(database.shards().unwrap(), []);
}

#[test]
fn a_damaged_block_is_not_read_once_its_deletion_is_deferred() {
    let folder = tempfile::tempdir().unwrap();
    let put = |database: &Database, number| {
        write(database, |changes| {
            changes.put(Family::Log, &key(SHARD, number), vec![7; 100].into());
        });
    };
    let database = open(folder.path());
    put(&database, 1);
    database.drain().unwrap();
    database.flush(true).unwrap();
    let tables = database.db.live_files().unwrap();
    let table = tables.iter().find(|it| it.column_family_name == "log");
    let path = database.folder.join(&table.unwrap().name[1..]);
    drop(database);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[40] ^= 0xff;
    std::fs::write(&path, bytes).unwrap();

    let database = open(folder.path());
    let all = keys::of_generation(SHARD, 0);
    let ends = || {
        let frozen = database.frozen(SHARD, &[Family::Log]);
        let first = |order| frozen.first(Family::Log, &all, order, |key, _| Ok(key.to_vec()));
        [Order::Rising, Order::Falling].map(|order| first(order).ok())
    };
    assert_eq!(ends(), [None, None]);
    write(&database, |it| it.delete_range(Family::Log, all.clone()));
    put(&database, 2);
    assert_eq!(ends(), [2, 2].map(|at| Some(Some(key(SHARD, at)))));
}

#[test]
fn what_is_replaced_or_trimmed_before_a_drain_never_gets_to_rocksdb() {
    let folder = tempfile::tempdir().unwrap();
    let database = open(folder.path());
    for number in 1..100 {
        write(&database, |changes| {
            changes.put(Family::Objects, &key(SHARD, 0), Bytes::new());
            changes.put(Family::Log, &key(SHARD, number), Bytes::new());
            let (from, to) = (key(SHARD, 0), key(SHARD, number));
            changes.delete_range(Family::Log, KeyRange { from, to });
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
    let folder = tempfile::tempdir().unwrap();
    let database = open(folder.path());
    let value = Bytes::from(vec![0; 50_000]);
    for number in 0..40 {
        write(&database, |changes| {
            changes.put(Family::Objects, &key(SHARD, number), value.clone());
        });
        let bytes = database.deferred.layers.read().young.bytes;
        assert!(bytes < 2 * database.deferred.bytes_max + 2 * value.len());
    }
}

#[test]
fn a_round_as_large_as_a_layer_is_not_kept() {
    let folder = tempfile::tempdir().unwrap();
    let database = open(folder.path());
    for (bytes, is_kept) in [(100, true), (database.deferred.bytes_max, false)] {
        write(&database, |changes| {
            changes.put(Family::Objects, &key(SHARD, 0), vec![0; bytes].into());
        });
        assert_eq!(database.deferred.is_empty(), !is_kept);
    }
}

/// Each round replaces a key by the next one, and notes that in another family.
#[test]
fn a_reader_beside_rounds_and_drains_sees_one_moment_and_all_that_was_reported() {
    const ROUNDS: u16 = 500;
    let folder = tempfile::tempdir().unwrap();
    let database = Arc::new(open(folder.path()));
    let _drainer = Drainer::start(database.clone(), &Panics::default());
    let (reported, note) = (AtomicU64::new(0), key(SHARD, 0));
    let round = |number: u16| {
        write(&database, |changes| {
            changes.delete(Family::Dedup, &key(SHARD, number - 1));
            changes.put(Family::Dedup, &key(SHARD, number), Bytes::new());
            changes.put(Family::Objects, &note, key(SHARD, number).into());
        });
        reported.store(number.into(), SeqCst);
        database.deferred.drain.ask(|wanted| wanted.drain = true);
    };
    round(1);
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| (2..=ROUNDS).for_each(round));
        while !writing.is_finished() {
            let least = key(SHARD, reported.load(SeqCst) as u16);
            assert!(database.find(Family::Objects, &note).unwrap().unwrap() >= least);
            let frozen = database.frozen(SHARD, &FAMILIES);
            let noted = frozen.get(Family::Objects, &note).unwrap().unwrap();
            let (all, read) = (keys::of_shard(SHARD), |key: &[u8], _: &[u8]| {
                Ok((0, key.to_vec()))
            });
            let page = frozen.page(Family::Dedup, &all, 0, usize::MAX, read);
            assert!(noted >= least);
            assert_eq!(page.unwrap().items, [noted]);
        }
    });
}

/// The two are taken one after the other, and a drain may come between them.
#[test]
fn tables_never_lie_over_a_snapshot_that_is_newer_than_they_are() {
    let folder = tempfile::tempdir().unwrap();
    let database = open(folder.path());
    let put = |value: &'static str| {
        write(&database, |changes| {
            changes.put(Family::Objects, &key(SHARD, 0), value.into());
        });
    };
    put("earlier");
    let snapshots = AtomicU64::new(0);
    let (tables, ()) = database
        .deferred
        .tables_with(SHARD, &[Family::Objects], || {
            if snapshots.fetch_add(1, SeqCst) == 0 {
                put("later");
                database.drain().unwrap();
            }
        });
    assert!(tables[0].1.is_empty());
}

fn assert_has(database: &Database, model: &Model, dice: &mut ChaCha8Rng) {
    for shard in SHARDS {
        assert_is(&database.frozen(shard, &FAMILIES), model, dice);
    }
}

/// Some changes at random, and values that take several pieces of a drain.
fn write_pieces(database: &Database, model: &mut Model, dice: &mut ChaCha8Rng) {
    write(database, |changes| {
        (0..20).for_each(|_| change_both(changes, model, dice));
    });
    for (shard, family) in SHARDS.into_iter().zip(FAMILIES) {
        write(database, |changes| {
            for at in [3, 11, 19].map(|number| key(shard, number)) {
                let value = Bytes::from(vec![dice.random::<u8>(); 35_000]);
                changes.put(family, &at, value.clone());
                model.insert((family, at), value);
            }
        });
    }
}

#[test]
fn a_kill_between_two_pieces_of_a_drain_loses_nothing_though_the_first_were_flushed() {
    let folder = tempfile::tempdir().unwrap();
    let (mut dice, mut model) = (ChaCha8Rng::seed_from_u64(2), Model::new());
    for flushed in [1, 2, 1, 2] {
        let database = open(folder.path());
        assert_has(&database, &model, &mut dice);
        write_pieces(&database, &mut model, &mut dice);
        let (old, _) = database.deferred.next_to_drain().unwrap();
        write_pieces(&database, &mut model, &mut dice);
        let mut pieces = 0;
        let drained = database.write_layer(&old, &mut |piece, mark| {
            if pieces == flushed {
                let (reason, message) = (Reason::StorageFailed, "killed".into());
                return Err(WriteFailure { reason, message });
            }
            pieces += 1;
            database.write_piece(piece, mark)
        });
        assert_eq!(drained.unwrap_err().message, "killed");
        database.flush(true).unwrap();
        assert_has(&database, &model, &mut dice);
    }
    assert_has(&open(folder.path()), &model, &mut dice);
}

/// The files of the journal are open and take frames, while RocksDB cannot make a table.
#[test]
fn a_drain_that_rocksdb_refuses_stops_the_journal_and_loses_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let (mut dice, mut model) = (ChaCha8Rng::seed_from_u64(3), Model::new());
    let database = open(folder.path());
    let (store, away) = (database.folder.clone(), folder.path().join("away"));
    database.flush(true).unwrap();
    write(&database, |it| change_both(it, &mut model, &mut dice));
    database.drain().unwrap();
    write_pieces(&database, &mut model, &mut dice);
    std::fs::rename(&store, &away).unwrap();
    database.flush(true).unwrap_err();
    std::fs::rename(&away, &store).unwrap();

    let refusal = database.drain().unwrap_err();
    assert_eq!(refusal.reason, Reason::StorageFailed);
    let mut late = Changes::default();
    late.put(Family::Objects, &key(SHARD, 3), "late".into());
    assert_eq!(database.sync(late, database.feature_level()), Err(refusal));
    assert_has(&database, &model, &mut dice);
    drop(database);
    assert_has(&open(folder.path()), &model, &mut dice);
}

#[test]
fn on_a_disk_with_little_room_rocksdb_gets_each_round_before_the_next() {
    let folder = tempfile::tempdir().unwrap();
    let database = open(folder.path());
    for (number, reserves, is_drained) in [(1, 2, false), (2, 1, true), (3, 0, true), (4, 2, false)]
    {
        let (free, total) = (reserves * RESERVE_BYTES, 100 * RESERVE_BYTES);
        database.gauge.set(Room { free, total });
        for at in [key(SHARD, number), key(SHARD, 0)] {
            write(&database, |it| it.put(Family::Objects, &at, Bytes::new()));
        }
        let objects = database.family(Family::Objects);
        let stored = database.db.get_cf(objects, key(SHARD, number)).unwrap();
        assert_eq!(stored.is_some(), is_drained, "{number}");
    }
}

/// Who makes room compacts a range once. Before RocksDB has the deletion, that gives nothing.
#[test]
fn what_died_is_noted_only_when_rocksdb_has_its_deletion() {
    let deletions: [fn(&mut Changes); 2] = [
        |changes| changes.delete(Family::Objects, &key(SHARD, 1)),
        |changes| changes.delete_range(Family::Log, keys::of_shard(SHARD)),
    ];
    for deletion in deletions {
        let folder = tempfile::tempdir().unwrap();
        let database = open(folder.path());
        write(&database, deletion);
        let (old, _) = database.deferred.next_to_drain().unwrap();
        let drained = database.write_layer(&old, &mut |piece, mark| {
            assert!(database.dead.is_empty());
            database.write_piece(piece, mark)
        });
        assert!(drained.is_ok() && !database.dead.is_empty());
    }
}

#[test]
fn on_a_full_disk_the_journal_accepts_one_more_layer_than_rocksdb() {
    let folder = tempfile::tempdir().unwrap();
    let database = open(folder.path());
    let (free, total) = (RESERVE_BYTES / 2, 100 * RESERVE_BYTES);
    database.gauge.set(Room { free, total });
    let (reason, message) = (Reason::StorageFull, "no space".into());
    *database.deferred.drain.refusal.lock() = Some(super::drain::Refusal {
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
